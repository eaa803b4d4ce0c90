//! Gives a verdict on a consensus core, from a test in your own crate.
//!
//! ```no_run
//! use paxosrsm::single_node::SingleNodeEngine;
//!
//! consensus_suite::check_consensus(&[1], |me, _| SingleNodeEngine(me));
//! ```
//!
//! [`check_consensus`] checks the contract of [`paxosrsm::consensus::Consensus`] in stages, in a
//! deterministic simulation. [`judge_consensus`] offers the same tests as a program, for
//! `cargo xtask project consensus`. `docs/guides/swap.md` says how to write a core.
//!
//! # Limits
//!
//! A suite that passes has found no bug in its runs, which is no proof. The runs are short enough
//! for every commit; with `SYNOD_DEPTH=soak:N` in the environment, a test takes twenty times
//! the seeds, and others for each `N`.
//!
//! # Where to start reading
//!
//! A test runs real replicas on the core under test, in the simulator:
//!
//! - `stages` lists the tests. They are `scenarios`, and runs of the adversary in `competing_leaders`.
//! - A test drives a `group`, whose replicas and disks are in `simulation`.
//! - Each call of a core passes through `watched`, which has it checked against the `contract`.
//! - A run that breaks one of the `rules` is repeated with a `journal`, from which `report` picks the
//!   events that explain the failure.

mod competing_leaders;
mod contract;
mod group;
mod journal;
mod judge;
mod observer;
mod report;
mod rules;
mod run;
mod scenarios;
mod simulation;
mod stages;
mod watched;

use std::{panic, thread};

use paxosrsm::ConsensusEngine;
use protocol::NodeId;

pub use judge::judge_consensus;
use observer::RunningCall;
use run::Run;
use stages::TESTS;

/// The most entries that the core under test may keep below the index of a snapshot. The suite
/// relies on this limit to force snapshot transfers.
pub const MAX_TRAILING_ENTRIES: u64 = 8;

/// Checks a consensus core against the [contract](paxosrsm::consensus::Consensus#contract), in a
/// deterministic simulation. Prints a line for each test, from the simplest to the hardest.
///
/// `sizes` are the numbers of members to try, such as `[1, 3, 5]`; some bugs show only with five.
/// `new_engine` gets a node's id and the members of its group.
///
/// The stages are: elect, replicate, restart, competing leaders, reads, snapshots, and random faults.
/// No stage calls a method that belongs to a later one. `docs/projects/consensus.md` has their
/// requirements and time limits. The suite checks each call and each output of a core, and no verdict
/// depends on what is in a message or a record.
///
/// # Panics
///
/// At the first failure. The message starts with the broken rule, shows the events that have led to
/// the failure, and ends with the command that repeats the run.
pub fn check_consensus<E: ConsensusEngine>(sizes: &[u16], new_engine: fn(NodeId, &[NodeId]) -> E) {
    assert!(!sizes.is_empty(), "nothing would be checked: pass the size of at least one group");

    let start = simulation::starter(new_engine);
    for test in TESTS {
        let seeds = test.seeds(sizes);
        if seeds == 0 {
            continue;
        }

        for seed in simulator::seed_range(seeds) {
            let run = Run { test, sizes, seed, start: &start, running: RunningCall::default() };
            if let Err(panic) = simulator::try_seed(seed, |_| assert_passes(&run)) {
                panic::resume_unwind(panic);
            }
        }
        println!("Stage {}: {} ... Passed", test.stage, test.name);
    }
}

fn assert_passes(run: &Run<'_>) {
    let Err(failure) = run.check() else { return };

    let print: fn(&str) = |line| simulator::event!("{line}");
    let explanation = run.explain(&failure, simulator::is_tracing().then_some(print));
    panic!(
        "{explanation}\nfailed with --seed {seed}; to see every event: \
         SYNOD_SEED={seed} SYNOD_TRACE=1 cargo test {}",
        thread::current().name().unwrap_or_default(),
        seed = run.seed,
    );
}
