//! `cargo xtask test-all`: builds and tests the ten layers, and only then all other crates.
//!
//! The plain run is shallow, and shows that a checkout works on this machine. With `--long`, it has
//! the full depth and the long scenarios, and shows that a change is right.
//!
//! Each test has a process of its own. So it has the whole limit of open files to itself, its time is
//! known, and the cores need not wait for the last test of each crate.

mod stamps;
mod verdict;

use std::{
    collections::BTreeMap,
    env, fs,
    path::PathBuf,
    sync::{
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Result, ensure};
use verdict::Row;

use crate::{
    BASE, LAYERS, STORE, Workspace,
    depth::{Depth, MATTERS_VARIABLE},
    parallel::{self, Threads},
    process::{ProcessOutput, catch_interrupt, is_interrupted, isolate, run_with_timeout},
    programs::{self, LONG, Program, TIMING_PREFIX, Warnings},
};

/// The timeout of one test.
const TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The time between two lines that count the finished tests.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);

/// How many lines of a failed test's output are shown. The reason is at the end.
const SHOWN_LINES: usize = 200;

/// The name of the row for the examples in the docs of all crates.
const DOCTESTS: &str = "doctests";

/// The number of tests that run at once on each core, unless `RUST_TEST_THREADS` gives a total. Tests
/// of real servers wait most of the time.
const TESTS_PER_CORE: usize = 4;

/// The arguments of `cargo xtask test-all`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Options {
    /// Run all seeds and full model checks, and the long scenarios: rolling restarts, chaos, the browser.
    #[arg(long)]
    long: bool,
    /// Skip the tests that are unchanged since they passed. After a plain run, `--long --changed` runs
    /// only the tests that it has skipped or that have more to do at the full depth.
    #[arg(long)]
    changed: bool,
}

impl Options {
    fn depth(&self) -> Depth {
        if self.long { Depth::Full } else { Depth::Shallow }
    }
}

/// What runs in one process.
struct Job<'a> {
    /// The index of the row that gets the result.
    row: usize,
    /// `None` for the doctests, which cargo runs.
    program: Option<&'a Program>,
    name: String,
}

/// The result of a [`Job`].
struct Finished {
    output: ProcessOutput,
    /// Whether the test would do more with `--long`.
    has_more_to_do: bool,
}

/// Runs all tests, even after a failure. Returns false if one has failed.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<bool> {
    catch_interrupt()?;
    let started = Instant::now();
    let rows = test_workspace(workspace, options)?;

    println!("\n{}", verdict::slowest(&rows));
    println!(
        "The verdict, after {} s (a row sums the seconds of its tests):",
        started.elapsed().as_secs()
    );
    print!("{}", verdict::table(&rows, LAYERS.len(), options.depth()));
    Ok(rows.iter().all(Row::has_passed))
}

fn test_workspace(workspace: &Workspace, options: &Options) -> Result<Vec<Row>> {
    let packages = programs::packages_with_tests(workspace)?;
    let mut names: Vec<_> = packages.iter().map(String::as_str).chain([DOCTESTS]).collect();
    names.sort_by_key(|name| {
        let place = LAYERS.iter().chain(&BASE).chain(&STORE).position(|known| known == name);
        (place.unwrap_or(usize::MAX), *name)
    });
    let mut rows: Vec<_> = names.into_iter().map(Row::new).collect();
    let layer_count = rows.partition_point(|row| LAYERS.contains(&&*row.name));
    let (layers, others) = rows.split_at_mut(layer_count);

    let count = env::var("RUST_TEST_THREADS").ok().and_then(|text| text.parse().ok());
    let count = count.unwrap_or(TESTS_PER_CORE * parallel::cores());
    // The layers run in the order of their rows. Of the other tests, the first are simulations that
    // keep a core busy, and the last wait for real servers. Starting at both ends lets them overlap.
    let from_front = count / TESTS_PER_CORE;
    let from_both_ends = Threads { from_front, from_back: count - from_front };

    for (title, rows, threads) in [
        ("the layers", layers, Threads::from_front(count)),
        ("the other crates", others, from_both_ends),
    ] {
        println!("\nBuilding the tests of {title}");
        let programs = build(workspace, rows)?;
        println!("\nTesting {title}");
        test_programs(workspace, options, &programs, rows, threads)?;
    }
    Ok(rows)
}

/// Builds the test programs for `rows`, and fails the rows of those that do not compile.
fn build(workspace: &Workspace, rows: &mut [Row]) -> Result<Vec<Program>> {
    let rows: Vec<_> = rows.iter_mut().filter(|row| row.name != DOCTESTS).collect();
    let packages: Vec<_> = rows.iter().map(|row| &*row.name).collect();
    if let Ok(programs) = programs::build_packages(workspace, &packages, Warnings::Shown) {
        return Ok(programs);
    }

    // Alone, a package builds only what lies below it, so it may still get its verdict.
    let mut programs = Vec::new();
    for row in rows {
        ensure!(!is_interrupted(), "interrupted");
        println!("Building the tests of {} alone", row.name);
        match programs::build_packages(workspace, &[&row.name], Warnings::Hidden) {
            Ok(built) => programs.extend(built),
            Err(error) => row.fail(format!("{error:#}")),
        }
    }
    Ok(programs)
}

/// Runs the tests of `programs`, and prints each row as soon as it and those before it are complete.
fn test_programs(
    workspace: &Workspace,
    options: &Options,
    programs: &[Program],
    rows: &mut [Row],
    threads: Threads,
) -> Result<()> {
    let built_at = SystemTime::now();
    let Plan { mut jobs, mut complete } = plan(workspace, options, programs, rows)?;
    // The tools have a few long simulations, which must not be the last to start.
    jobs.sort_by_key(|job| BASE.iter().chain(&STORE).any(|name| *name == rows[job.row].name));
    let (timing, others): (Vec<_>, Vec<_>) =
        jobs.iter().partition(|job| job.name.contains(TIMING_PREFIX));

    print!("{}", verdict::header());
    let finished = AtomicUsize::new(0);
    let work = |job: &&Job<'_>| {
        let output = run_job(workspace, options, job);
        finished.fetch_add(1, Relaxed);
        output
    };
    let mut printed = 0;
    let mut report = |job: &&Job<'_>, finished: Result<Finished>| {
        ensure!(!is_interrupted(), "interrupted");
        let row = &mut rows[job.row];
        let [passed_before, ..] = row.counts();
        let has_more_to_do = finished.as_ref().is_ok_and(|finished| finished.has_more_to_do);
        add_result(row, job, options.depth(), finished.map(|finished| finished.output));

        let has_passed = row.counts()[0] > passed_before;
        if has_passed
            && !has_more_to_do
            && let Some(program) = job.program
        {
            complete.entry(program.path.clone()).or_default().push(job.name.clone());
        }
        for row in rows.iter().skip(printed).take_while(|row| row.pending == 0) {
            print!("{row}");
            printed += 1;
        }
        Ok(())
    };
    with_progress(&finished, jobs.len(), || {
        // A test that measures time needs the machine to itself.
        parallel::in_order(&timing, Threads::from_front(1), work, &mut report)?;
        parallel::in_order(&others, threads, work, &mut report)
    })?;
    // If there was no job, nothing has been printed yet.
    for row in &rows[printed..] {
        print!("{row}");
    }

    for program in programs {
        if rows.iter().any(|row| row.name == program.package && row.has_passed()) {
            let complete = complete.remove(&program.path).unwrap_or_default();
            stamps::write(workspace, program, built_at, &complete)?;
        }
    }
    Ok(())
}

/// What is to run, and what needs not.
#[derive(Default)]
struct Plan<'a> {
    /// The jobs, in the order of the rows.
    jobs: Vec<Job<'a>>,
    /// For the path of each unchanged program, the tests that have passed as they would with `--long`.
    complete: BTreeMap<PathBuf, Vec<String>>,
}

/// Lists the jobs, and counts them in `rows` as pending.
fn plan<'a>(
    workspace: &Workspace,
    options: &Options,
    programs: &'a [Program],
    rows: &mut [Row],
) -> Result<Plan<'a>> {
    let mut plan = Plan::default();
    for (index, row) in rows.iter_mut().enumerate() {
        let job = |program, name| Job { row: index, program, name };
        for program in
            programs.iter().filter(|program| program.package == row.name).collect::<Vec<_>>()
        {
            let mut names = program.list(&[])?;
            if options.changed && stamps::is_unchanged(workspace, program).unwrap_or(false) {
                let complete = stamps::complete_tests(workspace, program)?;
                let count = names.len();
                names.retain(|name| options.long && !complete.contains(name));
                row.skip("unchanged since they passed", count - names.len());
                plan.complete.insert(program.path.clone(), complete);
            }
            if !names.is_empty() {
                // An interrupted run must not leave the stamp of a program that has failed.
                stamps::remove(workspace, program);
            }
            plan.jobs.extend(names.into_iter().map(|name| job(Some(program), name)));
        }
        if row.name == DOCTESTS {
            plan.jobs.push(job(None, "the examples in all docs".to_owned()));
        }
    }

    for job in &plan.jobs {
        rows[job.row].pending += 1;
    }
    Ok(plan)
}

fn run_job(workspace: &Workspace, options: &Options, job: &Job<'_>) -> Result<Finished> {
    let (mut command, arguments) = match job.program {
        Some(program) => (program.command(), vec![&*job.name, "--exact"]),
        None => (isolate(workspace.cargo("test")), vec!["--workspace", "--doc", "--no-fail-fast"]),
    };
    command.args(arguments).env_remove("RUST_TEST_NOCAPTURE");
    options.depth().apply(&mut command);
    let depth_matters = stamps::new_marker(workspace)?;
    command.env(MATTERS_VARIABLE, &depth_matters);
    let mut output = run_with_timeout(&mut command, TIMEOUT)?;

    // A test program tells why it ignores a test only when it is asked to run it.
    if options.long && output.stdout.contains(&format!("{} ... ignored, {LONG}\n", job.name)) {
        output = run_with_timeout(command.arg("--ignored"), TIMEOUT)?;
    }
    let does_depth_matter = fs::remove_file(depth_matters).is_ok();
    Ok(Finished { output, has_more_to_do: does_depth_matter && !options.long })
}

/// Adds the result of `job` to its row. After a failure, shows the end of its output.
fn add_result(row: &mut Row, job: &Job<'_>, depth: Depth, output: Result<ProcessOutput>) {
    row.pending -= 1;
    let output = match output {
        Ok(output) => output,
        Err(error) => {
            row.fail(format!("{error:#}"));
            return;
        }
    };

    row.add(&job.name, &output);
    if !output.succeeded() {
        let output = output.combined();
        let lines: Vec<_> = output.lines().filter(|line| !line.ends_with(" ... ok")).collect();
        eprintln!("    {}", lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n    "));
        if job.program.is_some() {
            let option = depth.replay_option();
            eprintln!("    Replay it: cargo xtask replay -p {} {}{option}", row.name, job.name);
        }
    }
}

/// Calls `run`, and says meanwhile how many of `total` tests have finished.
fn with_progress<T>(finished: &AtomicUsize, total: usize, run: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        // Dropping the sender ends the thread.
        let (_sender, receiver) = mpsc::channel::<()>();
        scope.spawn(move || {
            while receiver.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                eprintln!("  ({} of {total} tests have finished)", finished.load(Relaxed));
            }
        });
        run()
    })
}

#[cfg(test)]
mod tests;
