//! Upgrades running nodes of the last release to today's binary, as the manual says.
//!
//! `cargo xtask upgrade cluster` builds the programs of both releases, and runs this one. Each
//! scenario prints its steps, and fails at the first expectation that does not hold.
//!
//! # Where to start reading
//!
//! `store.rs` is the main scenario, and `operator.rs` has its steps. `workload.rs` runs the clients
//! meanwhile, and each of its children has one kind of client with its check. `restore.rs` and
//! `serve.rs` are two short scenarios.

mod client;
mod nodes;
mod operator;
mod outages;
mod programs;
mod restore;
mod serve;
mod snapshots;
mod stalls;
mod status;
mod store;
mod wait;
mod workload;

use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, Result};
use clap::Parser;
use programs::Programs;

/// Upgrade running nodes of the last release to today's binary.
#[derive(Parser)]
struct Options {
    /// Take the last release's `synod` and `upgrade-client` from this folder.
    #[arg(long)]
    old: PathBuf,
    /// Take today's `synod` and `upgrade-client` from this folder.
    #[arg(long)]
    new: PathBuf,
    /// Put the nodes' data and logs into this new folder, which stays only after a failure.
    #[arg(long)]
    data: PathBuf,
}

/// A scenario gets an empty folder, and returns the lines of its summary.
type Scenario = fn(&Programs, &Path) -> Result<Vec<String>>;

const SCENARIOS: [(&str, Scenario); 3] =
    [("store", store::run), ("restore", restore::run), ("serve", serve::run)];

fn main() -> ExitCode {
    let options = Options::parse();
    match run(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("FAILED: {error:#}");
            println!("the nodes' logs and data are in {}", options.data.display());
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> Result<()> {
    let programs = Programs::new(&options.old, &options.new)?;
    fs::create_dir(&options.data).context(format!("cannot create {:?}", options.data))?;

    let mut summary = Vec::new();
    for (name, scenario) in SCENARIOS {
        let dir = options.data.join(name);
        fs::create_dir(&dir)?;
        summary.extend(scenario(&programs, &dir).context(format!("scenario `{name}`"))?);
    }

    fs::remove_dir_all(&options.data)?;
    println!("pass: the upgrade has lost nothing and stopped nothing");
    for line in summary {
        println!("  {line}");
    }
    Ok(())
}
