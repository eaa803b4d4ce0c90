//! The `main` of a judge, which lists the tests of a project or makes one run.
//!
//! ```text
//! JUDGE --list                 prints STAGE, TEST and the number of SEEDS, with tabs, for each test
//! JUDGE TEST SEED [--trace]    exits with 0 and a fingerprint of the run, or with 1 and an explanation
//! ```

use std::{
    env,
    panic::{self, PanicHookInfo},
    process::{self, ExitCode},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use project::{Program, machine::name};
use virtual_time::event_log::HASH;

use crate::{
    failure::Failure,
    trace,
    world::{Judged, World},
};

/// The real time between two looks for the signal that the run has used up its CPU time.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);
/// The real time in which the virtual clock must move after that signal, or else a machine spins.
const SPIN_TIME: Duration = Duration::from_secs(2);

/// What tokio's advice to enable I/O means for a design.
const NO_IO: &str = "A simulated machine has no sockets and no signals. Use its `Host`, and call \
    `paxosrsm::Server::wait` instead of `run`, which waits for Ctrl-C.";

/// A step of a project. A design can pass it without anything that later stages require.
pub(crate) struct Stage<Q: Judged> {
    pub(crate) title: &'static str,
    pub(crate) tests: &'static [Test<Q>],
}

/// A script that is run with each of the seeds `0..seeds`.
pub(crate) struct Test<Q: Judged> {
    pub(crate) name: &'static str,
    pub(crate) seeds: u64,
    pub(crate) script: fn(&mut World<Q>),
}

/// Makes a [`Test`] that has the name of its script: `test_of!(script, seeds: 3)`.
macro_rules! test_of {
    ($script:ident, seeds: $seeds:expr) => {
        $crate::judge::Test { name: stringify!($script), seeds: $seeds, script: $script }
    };
}
pub(crate) use test_of;

/// Does what the arguments of this process ask for.
pub(crate) fn main<Q: Judged>(program: Program<Q>, stages: &[Stage<Q>]) -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--list"] => {
            for Stage { title, tests } in stages {
                for Test { name, seeds, .. } in *tests {
                    println!("{title}\t{name}\t{seeds}");
                }
            }
            ExitCode::SUCCESS
        }
        [name, seed] | [name, seed, "--trace"] => {
            let mut tests = stages.iter().flat_map(|stage| stage.tests);
            match (tests.find(|test| test.name == name), seed.parse()) {
                (Some(test), Ok(seed)) => run(program, test, seed, arguments.len() == 3),
                (None, _) => refuse(&format!("there is no test `{name}`: `--list` names them")),
                (_, Err(_)) => refuse(&format!("the seed `{seed}` is no number")),
            }
        }
        _ => refuse("give `--list` or `TEST SEED [--trace]`, or use `cargo xtask project`"),
    }
}

fn refuse(reason: &str) -> ExitCode {
    eprintln!("error: {reason}");
    ExitCode::from(2)
}

/// Makes one run, and ends the process.
fn run<Q: Judged>(program: Program<Q>, test: &Test<Q>, seed: u64, is_tracing: bool) -> ! {
    watch_cpu_time();
    // A runtime would otherwise catch the panic of a task, and go on without that task.
    panic::set_hook(Box::new(report_panic));
    virtual_time::take_over_process(seed);
    trace::start(is_tracing);

    let mut world = World::new(program, seed);
    (test.script)(&mut world);
    world.check_history();

    let operations = world.history().len();
    let seconds = world.now().as_secs();
    let hash = HASH.load(Relaxed);
    println!(
        "Passed: {operations} operations in {seconds} s of virtual time, fingerprint {hash:016x}"
    );
    process::exit(0)
}

fn report_panic(panic: &PanicHookInfo<'_>) {
    let machine = trace::running_machine();
    let who = machine.map_or("the test".to_owned(), name);
    let place = panic.location().map_or(String::new(), |location| format!(" at {location}"));
    let message = panic.payload_as_str().unwrap_or("(no message)");

    let mut evidence = vec![format!("{who} has panicked{place}:"), message.to_owned()];
    if message.contains("IO is disabled") {
        evidence.push(NO_IO.to_owned());
    }
    Failure::now("a design must not panic", evidence).about(machine).exit()
}

/// Starts a thread that explains a run which has used up its CPU time. The judge's parent sets that limit.
fn watch_cpu_time() {
    let is_exceeded = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(signal_hook::consts::SIGXCPU, Arc::clone(&is_exceeded))
        .expect("SIGXCPU can be caught");

    thread::spawn(move || {
        while !is_exceeded.load(Relaxed) {
            thread::sleep(SIGNAL_INTERVAL);
        }

        let before = trace::now();
        thread::sleep(SPIN_TIME);
        match trace::running_machine() {
            Some(machine) if trace::now() == before => {
                let evidence = format!(
                    "{} spins: one of its tasks never waits, so virtual time stands still. Look for a loop \
                     without an `.await`, or with one that is always ready at once, such as `yield_now` or \
                     `recv` on a closed channel.",
                    name(machine)
                );
                Failure::now("each task must wait sooner or later", [evidence])
                    .about(Some(machine))
                    .exit()
            }
            _ => {
                let evidence = "Time passes, but this run has used up its CPU time, which is many times what \
                     it should need. Look for calls or timers that repeat without a pause, for tasks that \
                     pile up, and for a large state that is copied for each operation.";
                Failure::now("a run must end within its CPU time", [evidence.to_owned()]).exit()
            }
        }
    });
}
