//! The results of `cargo xtask test`, as text and as JSON. The verdict on a project has the same form.

use std::{
    collections::BTreeSet,
    fmt,
    io::{self, Write},
};

use serde::Serialize;

use crate::{
    failure::{Doubt, Failure, behavior},
    process::is_interrupted,
};

/// The number of failed tests that the text names in each stage.
const NAMED_FAILURES: usize = 2;

/// How the report is printed at the end.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Format {
    #[default]
    Text,
    /// Standard output has only the JSON, so the progress goes to standard error.
    Json,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verdict {
    /// No rule is broken. Choices may differ.
    Correct,
    /// A rule is broken.
    Wrong,
    /// No rule is broken so far, but some tests could not run, have timed out, or have failed only once.
    #[default]
    Incomplete,
}

#[derive(Debug, Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub(crate) enum Outcome {
    Passed,
    /// The test has passed, but the layer chooses differently from Synod.
    Differs {
        differences: BTreeSet<String>,
    },
    Failed(Failure),
    NotRun,
}

#[derive(Debug, Serialize)]
struct TestResult {
    name: String,
    #[serde(flatten)]
    outcome: Outcome,
}

/// A group of the layer's tests, or all tests of a package above it.
#[derive(Debug, Default, Serialize)]
struct Stage {
    package: String,
    title: String,
    passed: usize,
    differ: usize,
    failed: usize,
    not_run: usize,
    tests: Vec<TestResult>,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(super) layer: String,
    pub(crate) verdict: Verdict,
    pub(crate) reason: String,
    stages: Vec<Stage>,
    /// The packages above the layer whose tests were not built.
    untested: Vec<String>,
    /// The packages of a build that has failed.
    #[serde(skip)]
    pub(crate) uncompiled: Vec<String>,
    /// The layers whose exercises have functions without bodies.
    unwritten: Vec<String>,
    #[serde(skip)]
    format: Format,
}

impl Report {
    pub(crate) fn new(layer: &str, format: Format) -> Self {
        Self { layer: layer.to_owned(), format, ..Self::default() }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.first_failure().is_some()
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.failures().any(|failure| failure.doubt == Some(Doubt::TimedOut))
    }

    fn first_failure(&self) -> Option<&Failure> {
        self.failures().find(|failure| failure.doubt.is_none())
    }

    fn failures(&self) -> impl Iterator<Item = &Failure> {
        self.stages.iter().flat_map(|stage| &stage.tests).filter_map(|test| match &test.outcome {
            Outcome::Failed(failure) => Some(failure),
            _ => None,
        })
    }

    /// Adds the next result, and prints it.
    pub(super) fn add(&mut self, package: &str, stage: &str, test: &str, outcome: Outcome) {
        let title =
            if package == self.layer { stage.to_owned() } else { format!("Above: {package}") };
        if self.enter_stage(package, &title) && !matches!(outcome, Outcome::NotRun) {
            self.print(&format!("\n{title}\n"));
        }
        self.print(&self.describe(package, test, &outcome));
        self.count(test, outcome);
    }

    /// Adds the next result of the judged package itself, and prints nothing.
    pub(crate) fn record(&mut self, stage: &str, test: &str, outcome: Outcome) {
        self.enter_stage(&self.layer.clone(), stage);
        self.count(test, outcome);
    }

    /// Prints progress at once, even a part of a line.
    pub(crate) fn print(&self, text: &str) {
        match self.format {
            Format::Text => print!("{text}"),
            Format::Json => eprint!("{text}"),
        }
        let _ = io::stdout().flush();
    }

    /// Makes `title` the last stage. Returns whether that stage is new.
    fn enter_stage(&mut self, package: &str, title: &str) -> bool {
        let is_new = self.stages.last().is_none_or(|last| last.title != title);
        if is_new {
            let package = package.to_owned();
            self.stages.push(Stage { package, title: title.to_owned(), ..Stage::default() });
        }
        is_new
    }

    /// Adds a result to the last stage.
    fn count(&mut self, test: &str, outcome: Outcome) {
        let stage = self.stages.last_mut().expect("the stage was added");
        match outcome {
            Outcome::Passed => stage.passed += 1,
            Outcome::Differs { .. } => stage.differ += 1,
            Outcome::Failed(_) => stage.failed += 1,
            Outcome::NotRun => stage.not_run += 1,
        }
        stage.tests.push(TestResult { name: test.to_owned(), outcome });
    }

    /// Returns the lines for one test. Only the first failure is explained, because the later ones
    /// mostly follow from it. Little is printed after it, so that it stays on the screen.
    fn describe(&self, package: &str, test: &str, outcome: &Outcome) -> String {
        let (word, details) = match outcome {
            Outcome::Passed | Outcome::Differs { .. } if self.has_failed() => return String::new(),
            Outcome::Failed(_)
                if self.has_failed()
                    && self.stages.last().is_some_and(|stage| stage.failed >= NAMED_FAILURES) =>
            {
                return String::new();
            }
            Outcome::Passed if package == self.layer => ("Passed", String::new()),
            Outcome::Passed | Outcome::NotRun => return String::new(),
            Outcome::Differs { differences } => (
                "Passed, but differs",
                differences.iter().map(|text| format!("{text}\n")).collect(),
            ),
            Outcome::Failed(failure) if self.has_failed() => ("FAILED", failure.replay.clone()),
            Outcome::Failed(failure) => ("FAILED", format!("\n{failure}\n")),
        };

        let details =
            details.lines().map(|line| format!("    {line}").trim_end().to_owned() + "\n");
        format!("Test: {} ... {word}\n{}", behavior(test), details.collect::<String>())
    }

    /// Decides the verdict. `above` are all packages above the layer.
    pub(crate) fn conclude(&mut self, above: &[&str], unwritten: &[&str]) {
        let untested = above
            .iter()
            .filter(|package| self.stages.iter().all(|stage| stage.package != **package));
        self.untested = untested.map(ToString::to_string).collect();
        self.unwritten = unwritten.iter().map(ToString::to_string).collect();
        (self.verdict, self.reason) = self.judge();
    }

    /// Returns the verdict on the results so far, and its reason.
    fn judge(&self) -> (Verdict, String) {
        let sum = |count: fn(&Stage) -> usize| self.stages.iter().map(count).sum::<usize>();
        let passed = sum(|stage| stage.passed + stage.differ);
        let differ = sum(|stage| stage.differ);
        let failed = sum(|stage| stage.failed);
        let all = sum(|stage| stage.tests.len());
        let count = match sum(|stage| stage.not_run) {
            0 => format!("{passed} of {all} tests pass"),
            not_run => format!("{passed} of {all} tests pass, and {not_run} have not run"),
        };

        if let Some(Failure { rule, message, .. }) = self.first_failure() {
            let first = match message.lines().next() {
                Some(line) if line.starts_with("not yet implemented") => line.to_owned(),
                _ => format!("the first broken rule: {rule}"),
            };
            (Verdict::Wrong, format!("{count}; {first}"))
        } else if !self.uncompiled.is_empty() {
            (Verdict::Incomplete, format!("the build of {} has failed", self.uncompiled.join(", ")))
        } else if self.has_timed_out() {
            let advice =
                "look for a deadlock, or try on an idle machine or with a longer --timeout";
            (Verdict::Incomplete, format!("{count}; a test has timed out, so {advice}"))
        } else if failed > 0 {
            (
                Verdict::Incomplete,
                format!("{count}; no failure has repeated, so try on an idle machine"),
            )
        } else if passed < all || is_interrupted() {
            (Verdict::Incomplete, format!("{count}; the run was interrupted"))
        } else if self.unwritten.contains(&self.layer) {
            (Verdict::Incomplete, format!("{count}, but a `todo!` is left"))
        } else if differ > 0 {
            (
                Verdict::Correct,
                format!("{count}; in {differ} of them, a choice differs from Synod's"),
            )
        } else {
            (Verdict::Correct, count)
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "passed  differ  failed  not run")?;
        for Stage { title, passed, differ, failed, not_run, .. } in &self.stages {
            writeln!(f, "{passed:6}{differ:8}{failed:8}{not_run:9}  {title}")?;
        }
        writeln!(f)?;

        if !self.untested.is_empty() {
            writeln!(f, "Not tested above {}: {}", self.layer, self.untested.join(", "))?;
        }
        if !self.unwritten.is_empty() {
            writeln!(f, "Exercises with a `todo!` left: {}", self.unwritten.join(", "))?;
        }
        if self.verdict == Verdict::Correct {
            let when = if self.unwritten.is_empty() { "" } else { ", once those are written" };
            writeln!(f, "Run the demo on your code{when}: {}", demo(&self.layer))?;
        }
        writeln!(f, "Verdict: {}: {}", self.verdict, self.reason)
    }
}

/// Returns the command of a demo whose store uses `layer`.
fn demo(layer: &str) -> &'static str {
    match layer {
        "viewservice" | "pbservice" => "cargo xtask demo --store pb",
        "kvpaxos" => "cargo xtask demo --store kv",
        _ => "cargo xtask demo",
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}
