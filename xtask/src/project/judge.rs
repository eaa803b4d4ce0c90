//! Starts the judge of a design, with one process for each run, and reads its answers.
//!
//! | arguments | answer |
//! |---|---|
//! | `--list` | a line `STAGE<tab>TEST<tab>SEEDS` for each test, in order |
//! | `TEST SEED` | exit code 0 and a line with `Passed` and the run's fingerprint, or 1 and an explanation that starts with `Broken rule: ` |
//! | `TEST SEED --trace` | the same, after all events of the run |
//!
//! The design runs in the judge's process. So it can print among these answers, end the process, or
//! never let it end.

use std::{path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};

use super::DESIGN_VARIABLE;
use crate::{
    failure::{Doubt, Failure, behavior},
    process::{
        ProcessOutput, catch_interrupt, is_interrupted, isolated, run_keeping, with_cpu_limit,
    },
};

/// The start of a judge's explanation.
const BROKEN_RULE: &str = "Broken rule: ";

/// How much of the end of a run's output is kept, at least.
const KEPT_BYTES: usize = 1 << 20;

/// The most lines of an explanation. Any further ones are the design's.
const MAX_EXPLANATION_LINES: usize = 45;

/// The most lines of standard error that are shown of a run that has ended its process.
const MAX_ERROR_LINES: usize = 8;

/// The most characters that are shown of a line.
const MAX_LINE_CHARS: usize = 240;

/// A built judge, and the limits of each of its runs.
#[derive(Debug)]
pub(super) struct Judge {
    pub(super) path: PathBuf,
    /// One of Synod's designs, or `None` for the reader's.
    pub(super) design: Option<String>,
    /// The start of the command that replays a run.
    pub(super) invocation: String,
    pub(super) cpu_limit: Duration,
    pub(super) timeout: Duration,
}

#[derive(Debug)]
pub(super) struct Stage {
    pub(super) title: String,
    pub(super) tests: Vec<Test>,
}

#[derive(Debug)]
pub(super) struct Test {
    pub(super) name: String,
    /// A verdict runs the seeds below this number.
    pub(super) seeds: u64,
}

/// How a run has ended.
#[derive(Debug)]
pub(super) enum RunOutcome {
    Passed {
        fingerprint: String,
    },
    Failed(Failure),
    /// The run was not wanted any more, or the user has pressed Ctrl-C.
    Cancelled,
}

impl Judge {
    /// Returns the stages in order. Each has a test, and each test has a seed.
    pub(super) fn list(&self) -> Result<Vec<Stage>> {
        let mut command = self.command(&["--list"]);
        let output = run_keeping(&mut command, KEPT_BYTES, |elapsed| elapsed >= self.timeout)?;
        ensure!(output.succeeded(), "the judge lists no tests: {}", output.combined().trim());

        let mut stages = Vec::<Stage>::new();
        for line in output.stdout.lines() {
            let (title, test) = parse_test(line).with_context(|| {
                format!("the judge has listed {line:?} instead of a stage, a test and its seeds")
            })?;
            match stages.last_mut() {
                Some(stage) if stage.title == title => stage.tests.push(test),
                _ => stages.push(Stage { title: title.to_owned(), tests: vec![test] }),
            }
        }
        ensure!(!stages.is_empty(), "the judge lists no tests");
        Ok(stages)
    }

    /// Makes one run, and ends it early once `is_unwanted` is true.
    pub(super) fn run(
        &self,
        test: &str,
        seed: u64,
        is_unwanted: impl Fn() -> bool,
    ) -> Result<RunOutcome> {
        let is_cancelled = || is_unwanted() || is_interrupted();
        if is_cancelled() {
            return Ok(RunOutcome::Cancelled);
        }

        let mut command = self.command(&[test, &seed.to_string()]);
        let must_stop = |elapsed| elapsed >= self.timeout || is_cancelled();
        let output = run_keeping(&mut command, KEPT_BYTES, must_stop)?;
        if is_cancelled() {
            return Ok(RunOutcome::Cancelled);
        }

        // Without a fingerprint, the design has ended the process itself.
        if output.succeeded()
            && let Some(fingerprint) = output.stdout.lines().next_back()
        {
            return Ok(RunOutcome::Passed { fingerprint: shortened(fingerprint) });
        }
        let replay = format!("{} --replay {test} --seed {seed}", self.invocation);
        Ok(RunOutcome::Failed(self.failure(&output, replay)))
    }

    /// Makes one run as a verdict does, and prints its outcome. Returns whether it has passed.
    pub(super) fn replay(&self, test: &str, seed: u64) -> Result<bool> {
        catch_interrupt()?;
        let outcome = self.run(test, seed, || false)?;

        let heading = format!("Test: {}, with seed {seed} ...", behavior(test));
        match &outcome {
            RunOutcome::Passed { fingerprint } => println!("{heading} {fingerprint}"),
            RunOutcome::Failed(failure) => {
                println!("{heading} FAILED\n\n{}", explanation(failure));
                println!("All events, and what the design prints: {} --trace", failure.replay);
            }
            RunOutcome::Cancelled => println!("{heading} interrupted"),
        }
        Ok(matches!(outcome, RunOutcome::Passed { .. }))
    }

    /// Makes one run in the foreground, with all its events and no timeout. Returns whether it has passed.
    pub(super) fn trace(&self, test: &str, seed: u64) -> Result<bool> {
        let mut command = self.command(&[test, &seed.to_string(), "--trace"]);
        let status = command.status().with_context(|| format!("cannot run {command:?}"))?;
        if status.code().is_none() {
            eprintln!("The run was killed: {status}.");
        }
        Ok(status.success())
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = isolated(&self.path);
        command.args(arguments);
        if let Some(design) = &self.design {
            command.env(DESIGN_VARIABLE, design);
        }
        with_cpu_limit(&command, self.cpu_limit)
    }

    /// Describes a run that has not passed: in the judge's words, or else by how its process has ended.
    fn failure(&self, output: &ProcessOutput, replay: String) -> Failure {
        let Some(status) = output.status else {
            let message = format!(
                "  The run was killed after {}, before it had used up its CPU time. A run has one thread,\n  \
                 so look for `std::thread::sleep`, a blocking call, or a `std::sync::Mutex` that is locked\n  \
                 twice or held across an `.await`. A very busy machine can cause this too.",
                humantime::format_duration(self.timeout)
            );
            let mut failure = Failure::new("a design never blocks its thread.", &message, replay);
            failure.doubt = Some(Doubt::TimedOut);
            return failure;
        };

        if status.code() == Some(1)
            && let Some(text) = find_explanation(&output.stdout)
        {
            let mut lines = text.lines().take(MAX_EXPLANATION_LINES).map(shortened);
            let rule = lines.next().unwrap_or_default();
            return Failure::new(&rule, lines.collect::<Vec<_>>().join("\n").trim_end(), replay);
        }

        if output.has_reached_cpu_limit() {
            let limit = humantime::format_duration(self.cpu_limit);
            let rule = format!("a run needs at most {limit} of CPU time.");
            let message =
                "  Look for an endless loop. If the design is only slow, raise --cpu-limit.";
            return Failure::new(&rule, message, replay);
        }

        // Rust names a stack overflow or a failed allocation on standard error.
        let mut message = format!("  The process has ended before the run: {status}.");
        let errors: Vec<_> = output.stderr.lines().filter(|line| !line.is_empty()).collect();
        for line in &errors[errors.len().saturating_sub(MAX_ERROR_LINES)..] {
            message += &format!("\n  {}", shortened(line));
        }
        Failure::new("a design never ends its process.", &message, replay)
    }
}

/// Returns the broken rule and what the judge says about it. The judge has laid the lines out.
pub(super) fn explanation(failure: &Failure) -> String {
    let text = format!("{}: {}\n{}", failure.label(), failure.rule, failure.message);
    format!("{}\n", text.trim_end())
}

/// Parses a line of `--list` into the title of a stage and a test.
fn parse_test(line: &str) -> Option<(&str, Test)> {
    let (title, rest) = line.split_once('\t')?;
    let (name, seeds) = rest.split_once('\t')?;
    let seeds = seeds.parse().ok().filter(|seeds| *seeds > 0)?;
    Some((title, Test { name: name.to_owned(), seeds }))
}

/// Returns what follows the last [`BROKEN_RULE`]. What precedes it is the design's own output.
fn find_explanation(stdout: &str) -> Option<&str> {
    Some(stdout.rsplit_once(BROKEN_RULE)?.1)
}

fn shortened(line: &str) -> String {
    match line.char_indices().nth(MAX_LINE_CHARS) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line.to_owned(),
    }
}
