//! `cargo xtask test LAYER`: gives a verdict on a layer that was rewritten in place.
//!
//! All of the layer's tests run, from the simplest to the hardest. If they pass, those of the layers
//! above follow. Each test has its own process, so one that hangs can be killed.
//!
//! The load of the machine must not make a layer *wrong*. So a test counts as endless only when it
//! has used up its CPU time. A test that reaches its timeout first makes the verdict *incomplete*.

pub(crate) mod report;

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};

use anyhow::{Result, ensure};
use cargo_metadata::{DependencyKind, Package};
use report::{Format, Outcome, Report, Verdict};

use crate::{
    LAYERS, Workspace, exercise,
    failure::{DIFFERS, Doubt, TestRun, has_passed},
    metadata,
    parallel::{self, Threads},
    process::{ProcessOutput, catch_interrupt, is_interrupted, run_until, with_cpu_limit},
    programs::{self, Program, TIMING_PREFIX, Warnings},
};

/// Returns the crates that get a verdict: the layers, the map below them and the store above.
/// Each comes after those that it depends on.
pub(crate) fn judged_crates() -> Vec<&'static str> {
    let mut layers = LAYERS;
    // The book explains the log only after the first layers that use it.
    layers.sort_by_key(|layer| *layer != "wal");
    [&["table"][..], &layers, &["datastore"]].concat()
}

/// The packages that test several layers together.
const TEST_PACKAGES: [&str; 2] = ["cross-layer", "virtual-store"];

/// Starts the title of a stage whose tests follow Synod step by step. If one fails, it only differs.
const CHOICES: &str = "Choices: ";

/// The default CPU time of one test.
const CPU_LIMIT: &str = "2m";

/// The default timeout of one test.
const TIMEOUT: &str = "10m";

/// Multiplies both limits for the tests of the layers above, some of which take over a minute.
const FACTOR_ABOVE: u32 = 5;

/// The arguments of `cargo xtask test`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Run the tests of this layer, such as `paxos`.
    layer: String,
    /// Run no tests of the layers above.
    #[arg(long)]
    only: bool,
    /// Stop at the first broken rule.
    #[arg(long)]
    fail_fast: bool,
    /// Print the verdict as JSON, and the progress to standard error.
    #[arg(long)]
    json: bool,
    /// Kill a test after this much CPU time, and count it as wrong. Above the layer, five times as much.
    #[arg(long, default_value = CPU_LIMIT, value_parser = humantime::parse_duration)]
    cpu_limit: Duration,
    /// Kill a test after this long, and leave the verdict incomplete. Above the layer, five times as long.
    #[arg(long, default_value = TIMEOUT, value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// One test of a program.
#[derive(Debug)]
struct Test<'a> {
    program: &'a Program,
    name: String,
    stage: String,
    is_skipped: AtomicBool,
}

/// Runs the command. Returns false unless the verdict is *correct*.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<bool> {
    let layer = &*options.layer;
    let known = judged_crates();
    ensure!(known.contains(&layer), "there is no layer {layer}; use one of {}", known.join(", "));

    catch_interrupt()?;
    let report = judge_layer(workspace, options)?;
    if options.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print!("\n{report}");
    }
    Ok(report.verdict == Verdict::Correct)
}

/// Checks that each exercise compiles as it is handed out, and is judged *wrong*. Unless `only` is
/// empty, checks only the layers in it.
pub(crate) fn check_exercises(workspace: &Workspace, only: &[String]) -> Result<bool> {
    let mut has_passed = true;
    for layer in LAYERS.map(String::from) {
        if !only.is_empty() && !only.contains(&layer) {
            continue;
        }

        let copy = exercise::build_copy(workspace, &layer)?;
        let cpu_limit = humantime::parse_duration(CPU_LIMIT)?;
        let timeout = humantime::parse_duration(TIMEOUT)?;
        let options =
            Options { layer, only: true, fail_fast: true, json: true, cpu_limit, timeout };
        let Report { layer, verdict, reason, .. } = judge_layer(&copy, &options)?;

        let result = if verdict == Verdict::Wrong { "ok    " } else { "FAILED" };
        println!("{result} the unsolved exercise of {layer} is {verdict}: {reason}");
        if verdict != Verdict::Wrong {
            has_passed = false;
        }
    }
    Ok(has_passed)
}

fn judge_layer(workspace: &Workspace, options: &Options) -> Result<Report> {
    let layer = &*options.layer;
    let unwritten = exercise::unwritten_layers(workspace)?;
    // Missing bodies cause pages of warnings about unused code.
    let warnings = if unwritten.is_empty() { Warnings::Shown } else { Warnings::Hidden };

    // An unwritten layer would fail its tests, and so would the packages above it.
    let packages = metadata::packages(&workspace.root)?;
    let mut blocked = unwritten.clone();
    for layer in &unwritten {
        blocked.extend(packages_above(layer, &packages));
    }
    let all_above = packages_above(layer, &packages);
    let above: Vec<_> =
        all_above.iter().copied().filter(|package| !blocked.contains(package)).collect();

    let mut report = Report::new(layer, if options.json { Format::Json } else { Format::Text });
    let has_passed = test_packages(workspace, options, &[layer], warnings, &mut report)?;
    if has_passed && !options.only && !above.is_empty() {
        eprintln!("\n{layer} passes its own tests. The layers above: {}", above.join(", "));
        test_packages(workspace, options, &above, warnings, &mut report)?;
    }
    report.conclude(&all_above, &unwritten);
    Ok(report)
}

/// Builds and runs the tests of `packages`. Returns whether it is worth testing those above them.
fn test_packages(
    workspace: &Workspace,
    options: &Options,
    packages: &[&str],
    warnings: Warnings,
    report: &mut Report,
) -> Result<bool> {
    let Ok(programs) = programs::build_packages(workspace, packages, warnings) else {
        report.uncompiled = packages.iter().map(ToString::to_string).collect();
        return Ok(false);
    };

    for package in packages {
        let tests = ordered_tests(programs.iter().filter(|program| program.package == *package))?;
        ensure!(!tests.is_empty(), "{package} has no tests");
        // The layers above a failure or a deadlock would only repeat it.
        let is_skipped = report.has_failed() || report.has_timed_out();
        for test in &tests {
            test.is_skipped.store(is_skipped, SeqCst);
        }
        run_tests(&tests, options, report)?;
    }
    Ok(!report.has_failed() && !report.has_timed_out() && !is_interrupted())
}

/// Returns the layers that are built on `layer`, then the test packages that use any of them.
fn packages_above<'a>(layer: &'a str, packages: &'a [Package]) -> Vec<&'a str> {
    let by_name = |name: &str| packages.iter().find(|found| found.name == name);
    let layers = judged_crates().into_iter().filter_map(by_name);
    let simulations = TEST_PACKAGES.into_iter().filter_map(by_name);

    let mut found = vec![layer];
    for package in layers.chain(simulations) {
        let name = package.name.as_str();
        // What only a layer's tests use is not below that layer.
        if package.dependencies.iter().any(|dependency| {
            (dependency.kind == DependencyKind::Normal || TEST_PACKAGES.contains(&name))
                && found.contains(&dependency.name.as_str())
        }) {
            found.push(name);
        }
    }
    found.split_off(1)
}

/// Runs `tests` on all cores and reports them in order.
fn run_tests(tests: &[Test<'_>], options: &Options, report: &mut Report) -> Result<()> {
    let work = |test: &Test<'_>| run_test(test, options);
    parallel::in_order(tests, Threads::from_front(parallel::cores()), work, |test, output| {
        let outcome = match output? {
            Some(output) => judge(tests, test, &output, options, report)?,
            None => Outcome::NotRun,
        };
        report.add(&test.program.package, &test.stage, &test.name, outcome);
        Ok(())
    })
}

/// Returns the outcome of a test that has run. After a failure, later `tests` may be skipped.
fn judge(
    tests: &[Test<'_>],
    test: &Test<'_>,
    output: &ProcessOutput,
    options: &Options,
    report: &Report,
) -> Result<Outcome> {
    if let Some(outcome) = unless_failed(output) {
        return Ok(outcome);
    }
    if !output.was_cut_off()
        && let Some(what) = test.stage.strip_prefix(CHOICES)
    {
        return Ok(Outcome::Differs { differences: [what.to_owned()].into() });
    }

    let run = TestRun::new(test.program, &test.name);
    let is_first = !report.has_failed();
    let failure = if is_first { run.explain(output)? } else { run.describe(output) };
    skip_after_failure(tests, test, output, failure.doubt, options);

    if is_interrupted() {
        return Ok(Outcome::NotRun);
    }
    Ok(Outcome::Failed(failure.shortened()))
}

/// Runs one test. Returns `None` if the test is skipped before or while it runs.
fn run_test(test: &Test<'_>, options: &Options) -> Result<Option<ProcessOutput>> {
    let is_skipped = || test.is_skipped.load(SeqCst) || is_interrupted();
    if is_skipped() {
        return Ok(None);
    }

    let factor = if test.program.package == options.layer { 1 } else { FACTOR_ABOVE };
    let command = TestRun::new(test.program, &test.name).command();
    let mut command = with_cpu_limit(&command, options.cpu_limit.saturating_mul(factor));
    let output =
        run_until(&mut command, |elapsed| elapsed / factor >= options.timeout || is_skipped());

    if is_skipped() {
        return Ok(None);
    }
    output.map(Some)
}

/// Skips the `tests` that are not worth running after `failed` has ended with `output`.
fn skip_after_failure(
    tests: &[Test<'_>],
    failed: &Test<'_>,
    output: &ProcessOutput,
    doubt: Option<Doubt>,
    options: &Options,
) {
    let must_stop = match doubt {
        None => options.fail_fast,
        Some(Doubt::PassedAgain) => false,
        // A deadlock would cost a whole timeout in each further stage.
        Some(Doubt::TimedOut) => true,
    };
    for test in tests {
        // The other tests of the stage would probably hang too.
        let may_hang = output.was_cut_off() && test.stage == failed.stage;
        if must_stop || may_hang {
            test.is_skipped.store(true, SeqCst);
        }
    }
}

/// Lists the tests of one package: its unit tests, then the others in the order of the outline.
///
/// Leaves out the tests that measure real time, since a slow layer is not a wrong one.
fn ordered_tests<'a>(programs: impl Iterator<Item = &'a Program>) -> Result<Vec<Test<'a>>> {
    let mut tests = Vec::new();
    for program in programs {
        let outline = program.outline()?;
        let ignored = program.list(&["--ignored"])?;
        let names = program.list(&["--skip", TIMING_PREFIX])?;

        for name in names.into_iter().filter(|name| !ignored.contains(name)) {
            let exact = outline.iter().position(|found| found.name == name);
            // A test in an inline module runs after the others of its top-level module.
            let is_sibling = |other: &str| other.split("::").next() == name.split("::").next();
            let sibling = || outline.iter().rposition(|found| is_sibling(&found.name));
            let (rank, stage) = match exact.or_else(sibling) {
                _ if program.is_library => (0, "Unit tests"),
                Some(at) => (1 + at, &*outline[at].stage),
                None => (usize::MAX, "Other tests"),
            };

            let is_skipped = AtomicBool::new(false);
            tests.push((rank, Test { program, name, stage: stage.to_owned(), is_skipped }));
        }
    }

    tests.sort_by_key(|(rank, _)| *rank);
    Ok(tests.into_iter().map(|(_, test)| test).collect())
}

/// Returns the outcome of a single test, or `None` if it has failed.
fn unless_failed(output: &ProcessOutput) -> Option<Outcome> {
    if !has_passed(output) {
        return None;
    }
    let differences: BTreeSet<_> = output
        .stderr
        .lines()
        .filter_map(|line| line.strip_prefix(DIFFERS))
        .map(str::to_owned)
        .collect();
    Some(if differences.is_empty() { Outcome::Passed } else { Outcome::Differs { differences } })
}

#[cfg(test)]
mod tests;
