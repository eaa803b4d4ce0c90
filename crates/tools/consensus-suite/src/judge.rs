//! The suite as a program that makes one run at a time, for `cargo xtask project consensus`.

use std::{
    env, panic,
    process::{self, ExitCode},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use paxosrsm::ConsensusEngine;
use protocol::NodeId;
use signal_hook::consts::SIGXCPU;

use crate::{
    journal::seconds,
    observer::{Call, Observer, RunningCall, note_panic},
    report,
    rules::{self, Failure},
    run::Run,
    simulation::{self, Start},
    stages::TESTS,
};

/// The sizes of the groups in a verdict.
const SIZES: &[u16] = &[1, 3, 5];
/// The interval at which the judge looks whether its CPU time is used up.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);
/// The exit codes of a failed run, and of wrong arguments.
const FAILED: u8 = 1;
const USAGE: u8 = 2;

/// The `main` of a judge: a program that runs the tests of [`check_consensus`](crate::check_consensus)
/// on groups of 1, 3 and 5 members. `new_engine` gets a node's id and the members of its group.
///
/// | arguments | effect |
/// |---|---|
/// | `--list` | prints the stage, the name and the number of seeds of each test, separated by tabs |
/// | `TEST SEED` | makes one run; prints its fingerprint, or explains its failure in at most 45 lines |
/// | `TEST SEED --trace` | prints all events of the run first |
///
/// Returns 0 if the run passes, 1 if it fails, and 2 for wrong arguments. On the signal `SIGXCPU`, the
/// judge names the call that has not returned, and exits with 1.
pub fn judge_consensus<E: ConsensusEngine>(new_engine: fn(NodeId, &[NodeId]) -> E) -> ExitCode {
    judge(&simulation::starter(new_engine))
}

fn judge(start: Start<'_>) -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (name, seed) = match arguments[..] {
        ["--list"] => {
            for test in TESTS {
                println!("{}\t{}\t{}", test.stage.title(), test.name, test.seeds(SIZES));
            }
            return ExitCode::SUCCESS;
        }
        [name, seed] | [name, seed, "--trace"] => (name, seed),
        _ => return refuse("pass `--list`, or `TEST SEED`, or `TEST SEED --trace`"),
    };
    let Some(test) = TESTS.iter().find(|test| test.name == name) else {
        return refuse(&format!("there is no test {name}; `--list` shows the tests"));
    };
    let Ok(seed) = seed.parse() else {
        return refuse(&format!("the seed must be a number, not {seed}"));
    };
    let print: fn(&str) = |line| println!("{line}");
    let print = arguments.ends_with(&["--trace"]).then_some(print);

    let run = Run { test, sizes: SIZES, seed, start, running: RunningCall::default() };
    report_spinning(run.running.clone(), run.describe());

    // A panic of the core is part of the explanation, so the hook only notes its place.
    let default_hook = panic::take_hook();
    let running = run.running.clone();
    panic::set_hook(Box::new(move |info| {
        if running.get().is_some() {
            note_panic(info.location().map(ToString::to_string));
        } else {
            default_hook(info);
        }
    }));

    match run.check() {
        Ok(fingerprint) => {
            if print.is_some() {
                let _ = run.trace(print);
            }
            println!("Passed: fingerprint {fingerprint:016x}");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("{}", run.explain(&failure, print));
            ExitCode::from(FAILED)
        }
    }
}

fn refuse(reason: &str) -> ExitCode {
    eprintln!("error: {reason}");
    ExitCode::from(USAGE)
}

/// Starts a thread that ends the process with an explanation once its CPU time is used up.
fn report_spinning(running: RunningCall, run: String) {
    let is_out_of_time = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(SIGXCPU, Arc::clone(&is_out_of_time))
        .expect("a program may handle SIGXCPU");

    thread::spawn(move || {
        while !is_out_of_time.load(Ordering::Relaxed) {
            thread::sleep(SIGNAL_INTERVAL);
        }

        let failure = match running.get() {
            Some(Call { node, method, after }) => Failure::new(
                rules::RETURNS,
                format!(
                    "The run has used up its CPU time while {node} was in {method}, after {} of \
                     virtual time. Look for a loop there that spins, or that is very slow.",
                    seconds(after)
                ),
            ),
            None => Failure::new(
                rules::BOUNDED_WORK,
                "The run has used up its CPU time between two calls of the core. Look for messages \
                 that are very many or very large.",
            ),
        };
        println!("{}", report::screen(&failure, &run, &Observer::default()));
        process::exit(FAILED.into());
    });
}
