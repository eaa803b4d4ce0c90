//! Builds the last release's `synod`, and the test's client against that release's crates.
//!
//! In its own workspace, the release would build most crates from the registry a second time. It is
//! therefore built in a generated workspace with today's lock file, profile, features and build folder.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use toml::{Table, Value, toml};

use crate::{
    Workspace, metadata,
    process::{cargo, run_inherited},
};

/// Builds both programs from the sources in `release`, and returns their folder.
pub(super) fn build(workspace: &Workspace, release: &Path) -> Result<PathBuf> {
    let root = workspace.target.join("upgrade/binaries");
    fs::create_dir_all(root.join("features"))?;
    fs::write(root.join("Cargo.toml"), manifest(workspace, release)?.to_string())?;
    fs::write(root.join("features/Cargo.toml"), features_manifest(workspace).to_string())?;
    fs::copy(workspace.root.join("Cargo.lock"), root.join("Cargo.lock"))?;

    // Without `--quiet`, cargo warns of each package that today's profile names and this build lacks.
    println!("upgrade: building the last release, which takes a minute or two the first time");
    let mut build = cargo(&root);
    build.args(["build", "--quiet", "--workspace", "--bins"]);
    build.env("CARGO_BUILD_BUILD_DIR", &workspace.target).env("CARGO_INCREMENTAL", "0");
    // The binaries go to a folder of their own, so that they do not replace today's.
    build.arg("--target-dir").arg(root.join("target"));
    ensure!(run_inherited(&mut build)?, "cannot build the last release");
    Ok(root.join("target/debug"))
}

/// Returns the manifest of the workspace, and of its package with the two programs.
fn manifest(workspace: &Workspace, release: &Path) -> Result<Table> {
    let client = |file| text(workspace.root.join("tests/upgrade/client/src").join(file));
    let store = |path| text(release.join("crates/store").join(path));
    let mut manifest = toml! {
        [workspace]
        // The release's crates must be read first. They lie below today's workspace, and would inherit
        // from that if cargo knew it already.
        members = [".", "features"]

        [package]
        name = "upgrade-client"
        edition = "2024"

        [lib]
        path = (client("lib.rs"))

        [[bin]]
        name = "upgrade-client"
        path = (client("main.rs"))

        [[bin]]
        name = "synod"
        path = (store("synod/src/main.rs"))

        [dependencies]
        synod = { path = (store("synod")) }
        cluster = { path = (store("cluster")) }
        anyhow = "*"
        mimalloc = { version = "*", default-features = false }
        serde = "*"
        serde_json = "*"
        tokio = "*"
    };
    manifest.insert("profile".to_owned(), profile(workspace, release)?);
    Ok(manifest)
}

/// Returns the manifest of a package that only asks for today's features. It has no binary, so neither
/// it nor today's crates are compiled.
fn features_manifest(workspace: &Workspace) -> Table {
    let features = workspace.root.join("xtask/features");
    toml! {
        [package]
        name = "features"
        edition = "2024"

        [lib]
        path = (text(features.join("src/lib.rs")))

        [dependencies]
        shared-features = { path = (text(features)) }
    }
}

/// Returns today's profiles, in which the release's own crates are not optimized. Optimizing them would
/// take longer than the whole run.
fn profile(workspace: &Workspace, release: &Path) -> Result<Value> {
    let mut today: Table = fs::read_to_string(workspace.root.join("Cargo.toml"))?.parse()?;
    let mut profile = today.remove("profile").context("Cargo.toml has no profile")?;
    let packages = profile.get_mut("dev").and_then(|dev| dev.get_mut("package")?.as_table_mut());
    let packages = packages.context("Cargo.toml has no `profile.dev.package`")?;

    for package in metadata::packages(release)? {
        let settings = toml! {
            opt-level = 0
            codegen-units = 16
        };
        packages.insert(package.name.to_string(), settings.into());
    }
    Ok(profile)
}

fn text(path: PathBuf) -> String {
    path.display().to_string()
}
