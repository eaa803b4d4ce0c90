//! Builds the binary and a client of both releases, and runs the driver in `tests/upgrade` on them.

mod release;

use std::{fs, path::Path, time::Instant};

use anyhow::{Context, Result, ensure};

use crate::{
    Workspace,
    process::{isolated, run_inherited},
};

const DRIVER: &str = "upgrade-driver";

/// Upgrades nodes of the `release`, whose sources are in that folder. Returns false if a check fails.
pub(super) fn run(workspace: &Workspace, release: &Path) -> Result<bool> {
    let started = Instant::now();
    let mut build = workspace.cargo("build");
    for name in ["synod", "upgrade-client", DRIVER] {
        build.args(["--package", name, "--bin", name]);
    }
    ensure!(run_inherited(&mut build)?, "cannot build {DRIVER}");
    let new = workspace.target.join("debug");
    let old = release::build(workspace, release)?;
    let build_time = started.elapsed();

    // An earlier run leaves its folder if it has failed.
    let data = workspace.target.join("upgrade/nodes");
    if data.exists() {
        fs::remove_dir_all(&data).context(format!("cannot remove {data:?}"))?;
    }
    // While the system writes the builds to the disk, one sync of a node can take ten seconds.
    rustix::fs::sync();
    let mut driver = isolated(&new.join(DRIVER));
    driver.arg("--old").arg(old).arg("--new").arg(new).arg("--data").arg(data);
    let has_passed = run_inherited(&mut driver)?;

    let run_time = started.elapsed() - build_time;
    println!("upgrade: built in {} s, ran in {} s", build_time.as_secs(), run_time.as_secs());
    Ok(has_passed)
}
