//! Runs each seed of an async test in a process of its own, and checks that a second process repeats it.
//!
//! The test program starts itself again for that one test. In this child process the test comes to the same
//! call, which then makes the run, prints an [`Outcome`] and exits.

mod logs;

use std::{
    cell::Cell,
    env,
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, BufRead, BufReader, Write},
    os::unix::process::ExitStatusExt,
    panic::{self, AssertUnwindSafe},
    pin::Pin,
    process::{self, Command},
    sync::atomic::Ordering::Relaxed,
    thread,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    begin_run, c_library::STARTED_THREADS, event_log::HASH, new_runtime, take_over_process,
};

/// The variable that gives a child process its seed.
const CHILD_SEED: &str = "SYNOD_VIRTUAL_TIME_SEED";
/// The start of the line in which a child process reports its outcome.
const OUTCOME: &str = "outcome in virtual time: ";
/// One run in this many is repeated. A soak and a replay repeat each.
const RUNS_PER_REPEAT: u64 = 8;

/// What a run that has passed tells its parent.
#[derive(PartialEq, Serialize, Deserialize)]
struct Outcome {
    /// The hash of the run's trace.
    hash: u64,
    started_threads: usize,
    result: Value,
}

/// What becomes of the output of a run that passes.
#[derive(Clone, Copy, PartialEq)]
enum Output {
    Shown,
    Hidden,
}

/// Runs `test` in virtual time with `count` seeds, as [`simulator::seeds`] does, and returns its results.
///
/// What a test does before this call, it does again in each child process.
///
/// # Panics
///
/// If `test` panics, starts a thread, or does not [repeat](assert_repeats). Outside a soak or a replay, the last is
/// checked only for a sample of the runs. Also if a test calls this function a second time.
pub fn seeds<T, F>(count: u64, test: impl FnOnce(u64) -> F) -> Vec<T>
where
    F: Future<Output = T>,
    T: Serialize + DeserializeOwned,
{
    run_if_child(test);
    let parse = |result| serde_json::from_value(result).expect("the result of this same test");
    start_seeds(count).into_iter().map(parse).collect()
}

/// Runs `test` with `seed` in two processes, at any depth, and compares their traces.
///
/// A trace has the run's `tracing` events and the bytes that it sends over `net::MemoryNetwork`, each with its time.
/// It ends with the time at which the test ends, and the test's result.
///
/// # Panics
///
/// If `test` panics or starts a thread, or if the traces differ.
pub fn assert_repeats<F: Future<Output: Serialize>>(seed: u64, test: impl FnOnce(u64) -> F) {
    run_if_child(test);
    assert_same_again(seed, &start_child(seed, Output::Shown));
}

fn start_seeds(count: u64) -> Vec<Value> {
    let mut hasher = DefaultHasher::new();
    test_name().hash(&mut hasher);
    let is_in_sample =
        |seed: u64| hasher.finish().wrapping_add(seed).is_multiple_of(RUNS_PER_REPEAT);

    simulator::seeds(count, |seed| {
        let outcome = start_child(seed, Output::Shown);
        if is_in_sample(seed) || simulator::is_soak() || simulator::is_replay() {
            assert_same_again(seed, &outcome);
        }
        outcome.result
    })
}

fn assert_same_again(seed: u64, first: &Outcome) {
    assert!(
        start_child(seed, Output::Hidden) == *first,
        "two runs of seed {seed} differ, so the test or the code uses something that no seed decides, such \
         as a file, a process id or a raw system call. Replay it twice with --trace, and compare the lines that begin with `|`"
    );
}

/// Runs the present test in a child process, and fails as that does.
fn start_child(seed: u64, output: Output) -> Outcome {
    let (reader, writer) = io::pipe().expect("a pipe");
    let mut child = Command::new(env::current_exe().expect("the path of the test program"))
        .args([&test_name(), "--exact", "--include-ignored", "--nocapture", "--quiet"])
        .arg("--test-threads=1")
        .env(CHILD_SEED, seed.to_string())
        .stdout(writer.try_clone().expect("a pipe"))
        .stderr(writer)
        .spawn()
        .expect("the test program starts");

    // Each line is passed on at once, because a run with an endless loop gets no further.
    let mut outcome: Option<Outcome> = None;
    for line in BufReader::new(reader).split(b'\n') {
        let line = String::from_utf8_lossy_owned(line.expect("the child's output"));
        if let Some(json) = line.strip_prefix(OUTCOME) {
            outcome = Some(serde_json::from_str(json).expect("an outcome"));
        } else if output == Output::Shown && !["", "running 1 test"].contains(&&*line) {
            eprintln!("{line}");
        }
    }

    let status = child.wait().expect("the child can be awaited");
    if let Some(signal) = status.signal() {
        // The harness would lose what `eprintln!` has given it.
        let _ = writeln!(
            io::stderr(),
            "{} has ended with {status}; --nocapture shows its output",
            test_name()
        );
        // The signal tells `cargo xtask` whether the run has aborted or used up its CPU time.
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
    let Some(outcome) = outcome else {
        assert!(output == Output::Shown, "seed {seed} has passed once, and then failed");
        // The child has printed the panic already.
        panic::resume_unwind(Box::new(format!("the run has failed: {status}")))
    };
    assert!(
        outcome.started_threads == 0,
        "the test has started a thread, whose progress no seed decides. Give servers storage without threads, \
         as `layer_suites::Parts::without_threads` does, or test in real time"
    );
    outcome
}

/// In a child process, makes the run and exits.
fn run_if_child<F: Future<Output: Serialize>>(test: impl FnOnce(u64) -> F) {
    thread_local! {
        static HAS_RUN: Cell<bool> = const { Cell::new(false) };
    }
    // A child exits at the first call, so it would make the first run again in place of the second.
    assert!(
        !HAS_RUN.replace(true),
        "a test may start only one run in virtual time: call `seeds` once, in a plain `#[test] fn`"
    );

    let Ok(seed) = env::var(CHILD_SEED) else { return };
    let seed = seed.parse().expect("the parent passes a number");
    let test = async { serde_json::to_value(test(seed).await).expect("a plain result") };
    run(seed, Box::pin(test))
}

/// Takes the test in a box, so that the runtime is not compiled again for each test.
fn run(seed: u64, test: Pin<Box<dyn Future<Output = Value> + '_>>) -> ! {
    take_over_process(seed);
    logs::add_to_trace();

    let run = async {
        begin_run().await;
        let result = test.await;
        tracing::debug!("the test has ended");
        let started_threads = STARTED_THREADS.load(Relaxed);
        Outcome { hash: HASH.load(Relaxed), started_threads, result }
    };
    // The harness must not report the result, because the parent's harness does.
    let Ok(outcome) = panic::catch_unwind(AssertUnwindSafe(|| new_runtime().block_on(run))) else {
        process::exit(1)
    };
    println!("\n{OUTCOME}{}", serde_json::to_string(&outcome).expect("plain data"));
    process::exit(0)
}

/// Returns the path of the running test, which the harness uses as the name of its thread.
fn test_name() -> String {
    thread::current().name().expect("called from the test's own thread").to_owned()
}
