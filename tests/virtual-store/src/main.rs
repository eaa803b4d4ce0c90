//! Runs the whole store in virtual time: real nodes and clients on simulated links, disks and clocks.
//!
//! Each seed needs its own process, because a run overrides the process's clock and randomness.
//! Start reading at `run`.
#![allow(unreachable_pub, reason = "a binary exports nothing")]

// What happens, and what is required
mod acts;
mod checks;
mod claims;
mod faults;
mod founding;
mod gateway;
mod operator;
mod placement;
mod run;
mod slow_disks;
mod workload;

// The machines
mod machine;
// The tests of `cluster` run their nodes on the same volumes.
#[path = "../../../crates/store/cluster/tests/it/storage.rs"]
mod storage;
mod world;

use std::{
    env,
    error::Error,
    panic,
    process::{self, Command},
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use virtual_time::event_log;

use crate::run::Scenario;

const USAGE: &str = "usage: virtual-store --seed N [--slow-disks MILLIS] [--trace] | --seeds A..B";

fn main() -> Result<(), Box<dyn Error>> {
    // The runtime would otherwise catch the panic of a task.
    panic::set_hook(Box::new(|panic| {
        eprintln!("{}at {:.3} s: {panic}", event_log::story(), virtual_time::now().as_secs_f64());
        process::exit(1);
    }));

    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--seed", seed] | ["--seed", seed, "--trace"] => {
            event_log::IS_TRACING.store(arguments.len() == 3, Relaxed);
            run::run(seed.parse()?, Scenario::Episodes)
        }
        ["--seed", seed, "--slow-disks", millis]
        | ["--seed", seed, "--slow-disks", millis, "--trace"] => {
            event_log::IS_TRACING.store(arguments.len() == 5, Relaxed);
            run::run(seed.parse()?, Scenario::SlowDisks(Duration::from_millis(millis.parse()?)))
        }
        ["--seeds", range] => {
            let (first, end) = range.split_once("..").ok_or(USAGE)?;
            for seed in first.parse::<u64>()?..end.parse()? {
                let mut run = Command::new(env::current_exe()?);
                if !run.args(["--seed", &seed.to_string()]).status()?.success() {
                    return Err(format!("replay: cargo xtask virtual --seed {seed} --trace").into());
                }
            }
            Ok(())
        }
        _ => Err(USAGE.into()),
    }
}
