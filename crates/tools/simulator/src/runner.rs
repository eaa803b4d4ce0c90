//! Reads the settings of a test from its environment, and runs a test in a separate process.
//!
//! Tests are ordinary `#[test]` functions. `cargo xtask` controls them through environment
//! variables.

use std::{
    any::Any,
    env,
    io::{self, Write},
    panic::{self, AssertUnwindSafe},
    path::PathBuf,
    process::Command,
    thread,
};

use crate::depth::{Depth, depth, is_soak};

/// Set if a test continues where the code chooses differently from Synod.
const OTHER_CHOICES: &str = "SYNOD_OTHER_CHOICES";
/// Set in the process that [`in_own_process`] starts.
const CHILD: &str = "SYNOD_TEST_CHILD";

/// The free space that `/dev/shm` must have for the tests to use it.
const MIN_TMPFS_BYTES: u64 = 8 << 30;

/// Asserts a `choice` of Synod that no guarantee requires, such as "the lowest id wins a tie".
///
/// `cargo xtask test` lists another choice under *differs*, and the test continues. So the rest of
/// the test must not depend on the choice.
///
/// # Panics
///
/// In any other run, unless `is_same`.
#[track_caller]
pub fn assert_choice(is_same: bool, choice: &str) {
    if !is_same {
        report_other_choice(choice);
    }
}

/// Says that the code under test does not make this `choice` of Synod. See [`assert_choice`].
///
/// # Panics
///
/// Unless `cargo xtask test` runs the test.
#[track_caller]
pub fn report_other_choice(choice: &str) {
    let is_tolerated = tolerate(&format!("in Synod, {choice}"));
    assert!(is_tolerated, "a choice has changed: {choice}");
}

/// Reports a difference to `cargo xtask test`. Returns false if something else runs the test.
pub(crate) fn tolerate(difference: &str) -> bool {
    let is_tolerated = env::var_os(OTHER_CHOICES).is_some();
    if is_tolerated {
        eprintln!("differs: {difference}");
    }
    is_tolerated
}

/// Returns the directory for test data: `/dev/shm` if it has enough space, but a real disk in a
/// soak round.
///
/// On a disk, the syncs of one test stall the nodes of all others. Data in `/dev/shm`
/// survives SIGKILL just as it does on a disk.
#[must_use]
pub fn scratch_dir() -> PathBuf {
    let free = rustix::fs::statvfs("/dev/shm").map_or(0, |fs| fs.f_bavail * fs.f_frsize);
    if free < MIN_TMPFS_BYTES || is_soak() { env::temp_dir() } else { "/dev/shm".into() }
}

/// Returns the path of the binary `name` of the package under test.
///
/// The path is read when the test runs. If it were compiled in, a copy of a built tree would test
/// the binary of the original, because cargo builds nothing again for the copy.
///
/// # Panics
///
/// If the test was not started by cargo or xtask, which set the variable.
#[must_use]
pub fn binary_path(name: &str) -> String {
    let variable = format!("CARGO_BIN_EXE_{name}");
    env::var(&variable).unwrap_or_else(|_| {
        panic!("{variable} is not set; start the test with cargo, or set it to the path of {name}")
    })
}

/// Returns the path of the running test, which the test harness uses as the thread name.
fn test_name() -> String {
    thread::current().name().expect("called from the test's own thread").to_owned()
}

/// Returns the command that repeats the running test with this seed. `None` outside a test.
pub(crate) fn replay_command(seed: Option<u64>) -> Option<String> {
    let test = thread::current().name().filter(|name| *name != "main")?.to_owned();
    let depth = match depth() {
        Depth::Shallow => " --depth shallow",
        Depth::Full => "",
        Depth::Soak { .. } => " --depth soak",
    };
    let seed = seed.map(|seed| format!(" --seed {seed}")).unwrap_or_default();
    // Without the package, a replay builds all tests to search them. Cargo and xtask set the variable.
    let package = env::var("CARGO_PKG_NAME").map(|name| format!(" -p {name}")).unwrap_or_default();
    Some(format!("cargo xtask replay{package} {test}{seed}{depth}"))
}

/// The result of [`run_test`].
#[derive(Debug)]
pub struct TestRun {
    /// Whether the test has passed.
    pub has_passed: bool,
    /// The test's standard output, followed by its standard error.
    pub printed: String,
}

/// Runs one test of this program in a new process, with `variable` set to `value`.
///
/// # Panics
///
/// If there is no such test.
#[must_use]
pub fn run_test(test: &str, variable: &str, value: &str) -> TestRun {
    let mut command = Command::new(env::current_exe().expect("the path of the test program"));
    command
        .args([test, "--exact", "--include-ignored", "--nocapture"])
        .env(variable, value)
        .env("RUST_BACKTRACE", "0");
    let output = command.output().expect("the test program starts");

    let printed = String::from_utf8_lossy_owned([output.stdout, output.stderr].concat());
    assert!(printed.contains("running 1 test\n"), "there is no test {test}:\n{printed}");
    TestRun { has_passed: output.status.success(), printed }
}

/// Runs `test` in a process without other tests, so that it can count memory, threads or sockets.
///
/// # Panics
///
/// If `test` panics.
pub fn in_own_process(test: impl FnOnce()) {
    if env::var_os(CHILD).is_some() {
        test();
        return;
    }
    let run = run_test(&test_name(), CHILD, "1");
    assert!(run.has_passed, "{}", run.printed);
}

/// Runs a `suite` that must fail, and returns its panic message. `flaw` names the bug that the
/// suite should detect.
///
/// # Panics
///
/// If the suite passes.
pub fn panic_message(flaw: &str, suite: impl FnOnce()) -> String {
    let Err(panic) = panic::catch_unwind(AssertUnwindSafe(suite)) else {
        panic!("the suite does not detect: {flaw}")
    };
    crate::begin_run();
    panic_text(&*panic)
}

/// Says that the running test cannot be done on this machine. `cargo xtask test-all` shows the line.
pub fn report_skipped(reason: &str) {
    // The test harness would hide the output of `eprintln!`.
    let _ = io::stderr().write_all(format!("skipped: {}: {reason}\n", test_name()).as_bytes());
}

/// Returns the message of a caught panic.
#[must_use]
pub fn panic_text(panic: &dyn Any) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        return (*text).to_owned();
    }
    panic.downcast_ref::<String>().cloned().unwrap_or_default()
}
