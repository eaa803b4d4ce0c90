//! `cargo xtask test LAYER`: gives a verdict on a layer that was rewritten in place.
//!
//! The layer's tests run from the simplest to the hardest, then those of the layers above, until
//! one finds a broken guarantee. Each test has its own process, so one that hangs can be killed.

mod outline;

use std::{
    path::Path,
    sync::{
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::{
    Workspace,
    process::{ProcessOutput, cargo, run_until, stdout},
    programs::{self, Program, TIMING_PREFIX},
};

/// The layers, each after those that it depends on.
pub(crate) const LAYERS: [&str; 10] = [
    "wal",
    "paxos",
    "paxosrsm",
    "kvpaxos",
    "lockmgr",
    "shardmaster",
    "shardkv",
    "txn2pc",
    "viewservice",
    "pbservice",
];

/// Returns the crates that get a verdict: the layers, the map below them and the store above.
pub(crate) fn judged_crates() -> Vec<&'static str> {
    [&["table"][..], &LAYERS, &["datastore"]].concat()
}

/// The packages that test several layers together.
const TEST_PACKAGES: [&str; 2] = ["synod-tests", "synod-virtual"];

/// Starts the line that `sim` prints for a golden file that differs, if nothing else has failed.
const DIFFERS: &str = "recorded output differs: ";

/// How many lines are shown from each end of a long failure message.
const SHOWN_LINES: usize = 15;

/// How many characters are shown of each line of a failure message.
const SHOWN_CHARS: usize = 400;

/// The arguments of `cargo xtask test`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Run the tests of this layer, such as `paxos`.
    layer: String,
    /// Run no tests of the layers above.
    #[arg(long)]
    only: bool,
    /// Kill a test after this long.
    #[arg(long, default_value = "2m", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// One test of a program.
#[derive(Debug)]
struct Test<'a> {
    program: &'a Program,
    name: String,
    stage: String,
    /// The file and line, if they are known.
    place: Option<String>,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Passed,
    /// The test failed only because these golden files differ.
    Differs(Vec<String>),
    /// A guarantee is broken, with this message.
    Failed(String),
}

/// Runs the command. Returns false if the verdict is *wrong* or *incomplete*.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<bool> {
    let layer = &*options.layer;
    let known = judged_crates();
    ensure!(known.contains(&layer), "there is no layer {layer}; use one of {}", known.join(", "));
    let mut run = Run { workspace, options, differing: 0 };
    let mut fault = match run.build(&[layer]) {
        Some(programs) => run.test_packages(&[layer], &programs)?,
        None => Some(format!("the tests of {layer} do not compile")),
    };
    if fault.is_none() && !options.only {
        let mut metadata = cargo(&workspace.root);
        metadata.args(["metadata", "--format-version", "1", "--no-deps"]);
        let metadata = serde_json::from_str(&stdout(&mut metadata)?)?;
        let above = packages_above(layer, &metadata);
        if !above.is_empty() {
            println!("\n{layer} passes its own tests. The layers above: {}", above.join(", "));
            // The cause may be a changed interface of this layer, or unfinished work in another.
            let Some(programs) = run.build(&above) else {
                println!(
                    "\nVerdict: incomplete: {layer} passes its own tests, but those of the layers \
                     above do not compile (--only leaves them out)"
                );
                return Ok(false);
            };
            fault = run.test_packages(&above, &programs)?;
        }
    }
    match (&fault, run.differing) {
        (Some(fault), _) => println!("\nVerdict: wrong: {fault}"),
        (None, 0) => println!("\nVerdict: correct"),
        (None, count) => println!(
            "\nVerdict: correct, but {count} of the recorded traces and byte formats differ \
             (harmless unless formats must stay compatible; `cargo xtask golden` records them anew)"
        ),
    }
    Ok(fault.is_none())
}

/// Returns the layers that are built on `layer`, then the test packages that use any of them.
fn packages_above<'a>(layer: &'a str, metadata: &'a Value) -> Vec<&'a str> {
    let packages = || metadata["packages"].as_array().into_iter().flatten();
    let by_name = |name: &str| packages().find(|found| found["name"] == name);
    let layers = judged_crates().into_iter().filter_map(by_name);
    let simulations = TEST_PACKAGES.into_iter().filter_map(by_name);
    let mut found = vec![layer];
    for package in layers.chain(simulations) {
        let name = package["name"].as_str().unwrap_or_default();
        let mut dependencies = package["dependencies"].as_array().into_iter().flatten();
        // What only a layer's tests use is not below that layer.
        if dependencies.any(|dependency| {
            (dependency["kind"].is_null() || TEST_PACKAGES.contains(&name))
                && found.iter().any(|below| dependency["name"] == *below)
        }) {
            found.push(name);
        }
    }
    found.split_off(1)
}

struct Run<'a> {
    workspace: &'a Workspace,
    options: &'a Options,
    /// The number of golden files that differ so far.
    differing: usize,
}

impl Run<'_> {
    /// Builds the tests of `packages`. Returns `None` if they do not compile.
    fn build(&self, packages: &[&str]) -> Option<Vec<Program>> {
        let mut build = cargo(&self.workspace.root);
        build.arg("test").args(packages.iter().flat_map(|package| ["--package", package]));
        programs::build_with(build).ok()
    }

    /// Tests `packages` in order. Returns the first fault.
    fn test_packages(&mut self, packages: &[&str], programs: &[Program]) -> Result<Option<String>> {
        for package in packages {
            let programs = programs.iter().filter(|program| program.package == *package);
            let tests = ordered_tests(&self.workspace.root, programs)?;
            ensure!(!tests.is_empty(), "{package} has no tests");
            let is_verbose = *package == self.options.layer;
            if let Some(test) = self.run_tests(&tests, is_verbose)? {
                return Ok(Some(format!("{package} fails {}", test.name)));
            }
            if !is_verbose {
                println!("Test: {package}, {} tests ... Passed", tests.len());
            }
        }
        Ok(None)
    }

    /// Runs `tests` on all cores and reports them in order. Returns the first that fails.
    fn run_tests<'a>(
        &mut self,
        tests: &'a [Test<'a>],
        is_verbose: bool,
    ) -> Result<Option<&'a Test<'a>>> {
        let timeout = self.options.timeout;
        let (next, has_ended) = (AtomicUsize::new(0), AtomicBool::new(false));
        let (senders, receivers): (Vec<_>, Vec<_>) = tests.iter().map(|_| mpsc::channel()).unzip();
        let work = || {
            while let index = next.fetch_add(1, SeqCst)
                && let Some(test) = tests.get(index)
                && !has_ended.load(SeqCst)
            {
                let mut command = test.program.command();
                command.args([&test.name, "--exact", "--nocapture"]).env("RUST_BACKTRACE", "0");
                let must_stop = |elapsed| elapsed >= timeout || has_ended.load(SeqCst);
                _ = senders[index].send(run_until(&mut command, must_stop));
            }
        };
        let mut report_all = || {
            let mut stage = "";
            for (test, receiver) in tests.iter().zip(&receivers) {
                if is_verbose && stage != test.stage {
                    stage = &test.stage;
                    println!("\n{stage}");
                }
                let outcome = judge(&receiver.recv()??);
                self.report(test, &outcome, is_verbose);
                if matches!(outcome, Outcome::Failed(_)) {
                    return Ok(Some(test));
                }
            }
            Ok(None)
        };
        thread::scope(|scope| {
            for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
                scope.spawn(work);
            }
            let result = report_all();
            has_ended.store(true, SeqCst);
            result
        })
    }

    fn report(&mut self, test: &Test, outcome: &Outcome, is_verbose: bool) {
        let behavior = test.name.rsplit("::").next().unwrap_or_default().replace('_', " ");
        let Program { package, folder, .. } = test.program;
        match outcome {
            Outcome::Passed if is_verbose => return println!("Test: {behavior} ... Passed"),
            Outcome::Passed => return,
            Outcome::Differs(files) => {
                self.differing += files.len();
                println!("Test: {behavior} ... Differs");
                for file in files.iter().map(|file| folder.join(file)) {
                    let file = file.strip_prefix(&self.workspace.root).unwrap_or(&file);
                    println!("    {}", file.display());
                }
            }
            Outcome::Failed(message) => {
                println!("Test: {behavior} ... FAILED\n");
                message.lines().for_each(|line| println!("    {line}"));
                println!();
                test.place.iter().for_each(|place| println!("    the test: {place}"));
            }
        }
        println!("    run it alone: cargo test -p {package} --tests -- --exact {}", test.name);
    }
}

/// Lists the tests of one package: its unit tests, then the others in the order of the outline.
///
/// Leaves out the tests that measure real time, since a slow layer is not a wrong one.
fn ordered_tests<'a>(
    root: &Path,
    programs: impl Iterator<Item = &'a Program>,
) -> Result<Vec<Test<'a>>> {
    let mut tests = Vec::new();
    for program in programs {
        let folder = program.folder.strip_prefix(root).unwrap_or(&program.folder);
        let outline = outline::read(root, &folder.join("tests/it"));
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
            let place = exact.map(|at| outline[at].place.clone());
            tests.push((rank, Test { program, name, stage: stage.to_owned(), place }));
        }
    }
    tests.sort_by_key(|(rank, _)| *rank);
    Ok(tests.into_iter().map(|(_, test)| test).collect())
}

/// Tells from the output of a single test how it ended.
fn judge(output: &ProcessOutput) -> Outcome {
    // A test that exits its process with status 0 has not passed.
    if output.succeeded() && output.stdout.contains(" 1 passed;") {
        return Outcome::Passed;
    }
    let files = output.stderr.lines().filter_map(|line| line.strip_prefix(DIFFERS));
    let files = Vec::from_iter(files.map(str::to_owned));
    if output.status.is_some() && !files.is_empty() {
        return Outcome::Differs(files);
    }
    let lines =
        output.stderr.lines().filter(|line| !line.is_empty() && !line.contains("BACKTRACE"));
    let mut lines = Vec::from_iter(lines.map(|line| line.chars().take(SHOWN_CHARS).collect()));
    if lines.len() > 2 * SHOWN_LINES {
        lines.splice(SHOWN_LINES..lines.len() - SHOWN_LINES, ["...".to_owned()]);
    }
    match output.status {
        None => lines.push(format!(
            "The test did not end within {} s and was killed. On a slow machine, raise --timeout.",
            output.elapsed.as_secs()
        )),
        Some(status) if !output.stdout.contains(" 1 failed;") => {
            lines.push(format!("The test ended its process: {status}."));
        }
        Some(_) => {}
    }
    Outcome::Failed(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use std::{process::Command, time::Duration};

    use serde_json::json;

    use super::{DIFFERS, Outcome, judge, packages_above};
    use crate::process::run_with_timeout;

    #[test]
    fn only_a_finished_test_passes_or_differs() {
        let outcome = |script: &str, millis| {
            let mut command = Command::new("sh");
            let output =
                run_with_timeout(command.args(["-c", script]), Duration::from_millis(millis));
            judge(&output.expect("sh runs"))
        };
        let differs = format!("echo '{DIFFERS}a.txt' >&2");
        assert_eq!(outcome("echo 'ok. 1 passed;'", 60_000), Outcome::Passed);
        let files = vec!["a.txt".to_owned()];
        assert_eq!(outcome(&format!("{differs}; exit 101"), 60_000), Outcome::Differs(files));
        for (script, millis, expected) in [
            ("echo ' 1 failed;'; echo 'quorum: no' >&2; exit 101", 60_000, "quorum: no"),
            ("exit 0", 60_000, "ended its process"),
            (&format!("{differs}; sleep 1000"), 50, "was killed"),
        ] {
            let found = outcome(script, millis);
            assert!(
                matches!(&found, Outcome::Failed(text) if text.contains(expected)),
                "{found:?}"
            );
        }
    }

    #[test]
    fn sim_prints_the_line_that_marks_a_difference() {
        assert!(include_str!("../../crates/sim/src/golden.rs").contains(DIFFERS));
    }

    #[test]
    fn layers_above_follow_dependencies_but_not_those_of_a_layers_tests() {
        let package = |name: &str, dependency: &str, kind: Option<&str>| {
            json!({
                "name": name,
                "dependencies": [{ "name": dependency, "kind": kind }],
            })
        };
        let packages = [
            package("synod-tests", "kvpaxos", Some("dev")),
            package("kvpaxos", "paxosrsm", None),
            package("paxosrsm", "paxos", None),
            package("pbservice", "paxos", Some("dev")),
            package("synod", "paxos", None),
            package("datastore", "txn2pc", None),
        ];
        let metadata = json!({ "packages": packages });
        assert_eq!(packages_above("paxos", &metadata), ["paxosrsm", "kvpaxos", "synod-tests"]);
        assert_eq!(packages_above("txn2pc", &metadata), ["datastore"]);
        assert!(packages_above("pbservice", &metadata).is_empty());
    }
}
