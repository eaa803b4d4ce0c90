//! `cargo xtask test-all`: builds everything once, then runs checks and test programs side by side.

use std::{
    fs::{self, File},
    path::Path,
    process::Command,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant, SystemTime},
};

use anyhow::Result;

use crate::{
    Workspace,
    process::{ProcessOutput, cargo, run_with_timeout},
    programs::{self, Program, TIMING_PREFIX},
    tidy,
};

/// The timeout of one step.
const TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// How many lines of a failed program's output are shown. The reason is at the end.
const SHOWN_LINES: usize = 200;

/// The start of a line by which a test says that this machine lacks a program that it needs.
const SKIPPED: &str = "skipped: ";

/// The test program that mostly waits for child processes.
const IO_BOUND_PROGRAM: &str = "synod";

/// The number of tests that run at once in the program that waits for child processes. With more,
/// their nodes keep each other from running for seconds on two cores.
const IO_BOUND_THREADS: &str = "5";

/// The programs that take longest, which therefore start first.
const SLOWEST_PROGRAMS: [&str; 2] = ["synod", "tests"];

/// The checks that cargo runs, with its arguments.
const CHECKS: [(&str, &str); 5] = [
    ("fmt", "fmt --all --check"),
    ("fmt-peers", "fmt --check --manifest-path xtask/peers/Cargo.toml"),
    ("clippy", "clippy --quiet --workspace --all-targets -- -D warnings"),
    ("rustdoc", "doc --quiet --workspace --no-deps"),
    ("doctests", "test --quiet --workspace --doc"),
];

/// A name, and the command that must succeed.
type Step<'a> = (&'a str, Command);

/// The results so far, and the steps that remain.
#[derive(Debug, Default)]
struct Progress<'a> {
    left: Vec<&'a str>,
    passed: u64,
    failed: u64,
    failures: Vec<&'a str>,
}

/// Runs all steps, even after a failure. Returns false if anything failed.
pub(crate) fn run(workspace: &Workspace, skips_unchanged: bool) -> Result<bool> {
    let started = Instant::now();
    println!("building the tests; then they run beside the checks, and timing tests run last");
    let mut programs = programs::build(workspace)?;
    let built = SystemTime::now();
    println!("ok     {:>6.1} s  build", started.elapsed().as_secs_f64());
    programs.sort_by_key(|program| !SLOWEST_PROGRAMS.contains(&&*program.name));

    // Each program has a stamp file, whose modification time is that of the last build that passed
    // all tests of the program.
    let stamps = workspace.target.join("test-all");
    fs::create_dir_all(&stamps)?;
    let stamp = |program: &Program| stamps.join(program.path.file_name().unwrap_or_default());
    let (mut tests, mut timing) = (Vec::new(), Vec::new());
    for program in &programs {
        if skips_unchanged && is_unchanged(workspace, program, &stamp(program)).unwrap_or(false) {
            println!("ok               {}: unchanged since it passed", program.name);
            continue;
        }
        File::create(stamp(program))?.set_modified(SystemTime::UNIX_EPOCH)?;
        tests.push(test_step(program, ["--skip", TIMING_PREFIX]));
        if program.count(&[TIMING_PREFIX])? > 0 {
            timing.push(test_step(program, [TIMING_PREFIX, "--test-threads=1"]));
        }
    }
    let mut progress = run_steps(workspace, tests, timing);
    if !tidy::run(workspace)? {
        progress.record("tidy", Duration::ZERO, 0, 1);
    }
    for program in programs.iter().filter(|program| !progress.failures.contains(&&*program.name)) {
        File::create(stamp(program))?.set_modified(built)?;
    }
    if !progress.failures.is_empty() {
        println!("failed: {}", progress.failures.join(", "));
    }
    println!("took {} s", started.elapsed().as_secs());
    println!("{} passed, {} failed", progress.passed, progress.failed);
    Ok(progress.failed == 0)
}

fn test_step<'a>(program: &'a Program, filter: [&str; 2]) -> Step<'a> {
    let mut command = program.command();
    command.args(filter).envs(
        (program.name == IO_BOUND_PROGRAM).then_some(("RUST_TEST_THREADS", IO_BOUND_THREADS)),
    );
    (&program.name, command)
}

/// Runs `tests` beside the checks, then `timing` one by one.
fn run_steps<'a>(
    workspace: &Workspace,
    tests: Vec<Step<'a>>,
    timing: Vec<Step<'a>>,
) -> Progress<'a> {
    let checks = CHECKS.map(|(name, arguments)| {
        let mut command = cargo(&workspace.root);
        command.args(arguments.split(' ')).env("RUSTDOCFLAGS", "-D warnings");
        (name, command)
    });
    let left = tests.iter().chain(&checks).chain(&timing).map(|(name, _)| *name).collect();
    let progress = Mutex::new(Progress { left, ..Progress::default() });
    let run = |(name, mut command): Step<'a>| match run_with_timeout(&mut command, TIMEOUT) {
        Ok(result) => {
            show_if_failed(&result);
            let skipped = result.stderr.lines().filter(|line| line.starts_with(SKIPPED));
            skipped.for_each(|line| println!("{line}"));
            let (passed, failed) = count_results(&result.stdout);
            // A test that exits its process with status 0 would hide all tests after it.
            let is_cut_off = result.stdout.contains("running ") && passed == 0;
            let failed = failed.max((is_cut_off || !result.succeeded()).into());
            lock(&progress).record(name, result.elapsed, passed, failed);
        }
        Err(error) => {
            eprintln!("{error:#}");
            lock(&progress).record(name, Duration::ZERO, 0, 1);
        }
    };
    let queue = Mutex::new(tests.into_iter());
    let work = || std::iter::from_fn(|| lock(&queue).next()).for_each(run);
    // One test program can use all cores, but its tests often wait. Running up to three programs at
    // once fills that idle time.
    thread::scope(|scope| {
        scope.spawn(work);
        scope.spawn(work);
        checks.into_iter().for_each(run);
        work();
    });
    timing.into_iter().for_each(run);
    progress.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Whether the program, its package and the pages that tests read are older than `stamp`.
fn is_unchanged(workspace: &Workspace, program: &Program, stamp: &Path) -> Result<bool> {
    let pages = last_modified(&workspace.root.join("README.md"))?
        .max(last_modified(&workspace.root.join("docs"))?);
    Ok(last_modified(&program.path)?.max(last_modified(&program.folder)?).max(pages)
        < last_modified(stamp)?)
}

/// Returns the latest modification time of a file or of anything in a folder.
fn last_modified(path: &Path) -> Result<SystemTime> {
    let mut changed = fs::metadata(path)?.modified()?;
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            changed = changed.max(last_modified(&entry?.path())?);
        }
    }
    Ok(changed)
}

impl<'a> Progress<'a> {
    fn record(&mut self, name: &'a str, elapsed: Duration, passed: u64, failed: u64) {
        if let Some(index) = self.left.iter().position(|step| *step == name) {
            self.left.remove(index);
        }
        let verdict = if failed == 0 { "ok    " } else { "FAILED" };
        let step = if passed == 0 { name.into() } else { format!("{name}: {passed} passed") };
        let next = self.left[..self.left.len().min(4)].join(" ");
        println!(
            "{verdict} {:>6.1} s  {step:<26}{:>2} left  {next}",
            elapsed.as_secs_f64(),
            self.left.len()
        );
        self.passed += passed;
        self.failed += failed;
        self.failures.extend((failed > 0).then_some(name));
    }
}

/// Sums the passed and failed tests of all `test result:` lines.
fn count_results(output: &str) -> (u64, u64) {
    let results = output.lines().filter(|line| line.starts_with("test result: "));
    let number = |line: &str, label: &str| {
        let before = line.split(label).next().and_then(|before| before.split(' ').next_back());
        before.and_then(|number| number.parse::<u64>().ok()).unwrap_or(0)
    };
    results.fold((0, 0), |(passed, failed), line| {
        (passed + number(line, " passed"), failed + number(line, " failed"))
    })
}

/// Shows the end of what a failed program printed.
fn show_if_failed(result: &ProcessOutput) {
    if !result.succeeded() {
        let output = result.combined();
        let lines: Vec<&str> = output.lines().collect();
        for line in &lines[lines.len().saturating_sub(SHOWN_LINES)..] {
            eprintln!("    {line}");
        }
    }
}

/// Locks `mutex`, ignoring poisoning: the panic has already been printed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::count_results;

    #[test]
    fn results_are_added_up() {
        let line = "test result: FAILED. 3 passed; 2 failed; 1 ignored; 0 measured\n";
        assert_eq!(count_results(&line.repeat(2)), (6, 4));
    }
}
