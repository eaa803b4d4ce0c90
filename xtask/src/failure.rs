//! Explains a failed test: the broken rule, the events that led there, and the commands that replay it.
//!
//! The rule is the invariant that the panic names, or else the test's name. The events come from a
//! second run, in which the test prints them with `simulator::event!`.

use std::{fmt, fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result};
use serde::Serialize;
use syn::{
    Stmt,
    spanned::Spanned,
    visit::{self, Visit},
};

use crate::{
    depth::Depth,
    markdown::Page,
    process::{ProcessOutput, run_with_timeout, with_cpu_limit},
    programs::{MUTANT_VARIABLE, Program},
    rust,
};

// What `simulator` prints at the start of a line.
const EVENT: &str = "| ";
const NEW_RUN: &str = "|-- a new run";
const REPLAY: &str = "replay: ";
const LAB: &str = "watch it in the lab: ";
pub(crate) const DIFFERS: &str = "differs: ";

/// The page whose tables say what each invariant requires.
const INVARIANTS: &str = "docs/reference/invariants.md";

/// The CPU time of the run that prints the events.
const TRACE_CPU_LIMIT: Duration = Duration::from_secs(60);
/// The timeout of that run. Only a run that waits, or that gets little of a busy machine, reaches it.
const TRACE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The number of events that a verdict shows. A random run has many thousands.
const SHOWN_EVENTS: usize = 100;
/// The most lines that are shown of a statement.
const MAX_STATEMENT_LINES: usize = 8;
/// How often a piece of a line must repeat to be written with a count.
const MIN_REPEATS: usize = 24;
/// The length of the longest such piece, in characters.
const MAX_PIECE_CHARS: usize = 6;

/// One test, and the settings with which it runs.
#[derive(Clone, Copy)]
pub(crate) struct TestRun<'a> {
    pub(crate) program: &'a Program,
    pub(crate) name: &'a str,
    pub(crate) seed: Option<u64>,
    pub(crate) depth: Depth,
    pub(crate) mutant: Option<&'a str>,
}

/// Why a test has failed.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Failure {
    /// The broken rule, as a sentence.
    pub(crate) rule: String,
    /// What was found instead.
    pub(crate) message: String,
    /// The test and the failed assertion, unless the rule is an invariant.
    source: String,
    /// The number of events before `events`.
    earlier_events: usize,
    events: Vec<String>,
    pub(crate) replay: String,
    lab: Option<String>,
    /// Why this failure does not show that the code is wrong.
    pub(crate) doubt: Option<Doubt>,
}

/// A sign that a busy machine may have caused a failure.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Doubt {
    /// The test passed when it ran again. Tests of real servers depend on timing.
    PassedAgain,
    /// The test was killed at its timeout, before it had used up its CPU time.
    TimedOut,
}

impl<'a> TestRun<'a> {
    pub(crate) fn new(program: &'a Program, name: &'a str) -> Self {
        Self { program, name, seed: None, depth: Depth::Full, mutant: None }
    }

    pub(crate) fn command(&self) -> Command {
        let mut command = self.program.test_command(self.name);
        self.depth.apply(&mut command);
        if let Some(seed) = self.seed {
            command.env("SYNOD_SEED", seed.to_string());
        }
        match self.mutant {
            // A golden script catches some mutants.
            Some(name) => command.env(MUTANT_VARIABLE, name),
            None => command.env("SYNOD_OTHER_CHOICES", "1"),
        };
        command
    }

    /// Describes the failure in `output`. Unless that has events, runs the test again to get them.
    pub(crate) fn explain(&self, output: &ProcessOutput) -> Result<Failure> {
        let mut failure = self.describe(output);
        if !failure.events.is_empty() || output.was_cut_off() {
            return Ok(failure);
        }

        let mut command = Self { seed: failed_seed(output).or(self.seed), ..*self }.command();
        // A recorded simulation tells its events in the words of the lab.
        command.env("SYNOD_TRACE", "1").env("SYNOD_RECORDING", "/dev/null");
        let mut command = with_cpu_limit(&command, TRACE_CPU_LIMIT);
        let traced = run_with_timeout(&mut command, TRACE_TIMEOUT)?;

        if has_passed(&traced) {
            failure.doubt = Some(Doubt::PassedAgain);
        } else if traced.status.is_none() {
            failure.doubt = Some(Doubt::TimedOut);
        } else if traced.has_reached_cpu_limit() {
            // The run is too long to record.
            failure.replay += " --trace";
            failure.lab = None;
        } else {
            failure = Failure { lab: failure.lab, ..self.describe(&traced) };
        }
        Ok(failure)
    }

    /// Describes the failure in `output`.
    pub(crate) fn describe(&self, output: &ProcessOutput) -> Failure {
        let Printed { events, mut message, place } = Printed::parse(output);
        let page = fs::read_to_string(self.program.root().join(INVARIANTS)).unwrap_or_default();
        let (rule, source) = match invariant(&page, &message) {
            Some((rule, rest)) => {
                message = rest;
                (rule, String::new())
            }
            None => {
                let source = self.source(place);
                let source = source.unwrap_or_else(|error| format!("cannot quote {error:#}\n"));
                (format!("{}.", behavior(self.name)), source)
            }
        };

        let replay = self.replay_command(output);
        let lab = output.stderr.contains(LAB).then(|| format!("{replay} --lab"));
        let doubt = output.status.is_none().then_some(Doubt::TimedOut);
        Failure { rule, message, source, earlier_events: 0, events, replay, lab, doubt }
    }

    /// Returns the command that repeats the run which has printed `output`.
    fn replay_command(&self, output: &ProcessOutput) -> String {
        let mut replay = format!("cargo xtask replay -p {} {}", self.program.package, self.name);
        if let Some(seed) = failed_seed(output).or(self.seed) {
            replay += &format!(" --seed {seed}");
        }
        replay += &self.depth.replay_option();
        if let Some(name) = self.mutant {
            replay += &format!(" --mutant {name}");
        }
        // Otherwise a replay prints nothing before the test ends.
        if output.was_cut_off() {
            replay += " --trace";
        }
        replay
    }

    /// Quotes the test as far as it has run, and the statement at `place` if that is elsewhere.
    fn source(&self, place: Option<Place<'_>>) -> Result<String> {
        let root = self.program.root();
        let mut text = String::new();
        if let Some(test) = self.program.outline()?.iter().find(|test| test.name == self.name) {
            let file = File::read(root, &test.file);
            let first = test.first_line;
            let last = test.last_line;
            if let Some(Place { path, line }) = place
                && path == test.file
                && (first..last).contains(&line)
            {
                return Ok(file.quote(first, file.statement_end(line)?, Some(line)));
            }
            text = file.quote(first, last, None);
        }

        if let Some(Place { path, line }) = place
            && !path.starts_with("crates/tools/simulator/")
        {
            let file = File::read(root, path);
            text += &file.quote(line, file.statement_end(line)?, Some(line));
        }
        Ok(text)
    }
}

/// Returns whether a single test has passed. One that exits its process with status 0 has not.
pub(crate) fn has_passed(output: &ProcessOutput) -> bool {
    output.succeeded() && output.stdout.contains(" 1 passed;")
}

/// Returns the behavior that the name of a test states.
pub(crate) fn behavior(test: &str) -> String {
    test.rsplit("::").next().unwrap_or_default().replace('_', " ")
}

fn failed_seed(output: &ProcessOutput) -> Option<u64> {
    let (_, rest) = output.stderr.rsplit_once(" --seed ")?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Returns the invariant whose name starts `message`, as a sentence, and the rest of the message.
fn invariant(page: &str, message: &str) -> Option<(String, String)> {
    let (name, rest) = message.split_once(": ")?;
    let parsed = Page::parse(page);
    let row =
        parsed.rows(&(0..page.len())).into_iter().find(|row| parsed.content(row[0]) == name)?;
    Some((format!("{} ({name}).", parsed.content(row.get(1)?)), rest.to_owned()))
}

/// What a test has printed in the run that failed.
struct Printed<'a> {
    events: Vec<String>,
    /// The message of the first panic, and how the test ended if not by that.
    message: String,
    /// The place of that panic.
    place: Option<Place<'a>>,
}

/// A line of a source file.
#[derive(Clone, Copy)]
struct Place<'a> {
    path: &'a str,
    line: usize,
}

impl<'a> Place<'a> {
    /// Parses `path:line:column`.
    fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.split(':');
        Some(Self { path: parts.next()?, line: parts.next()?.parse().ok()? })
    }
}

impl<'a> Printed<'a> {
    fn parse(output: &'a ProcessOutput) -> Self {
        let run = output.stderr.rsplit(NEW_RUN).next().unwrap_or_default();
        let events = run.lines().filter_map(|line| line.strip_prefix(EVENT));
        let (place, text) = match run.split_once(" panicked at ") {
            Some((_, rest)) => rest.split_once('\n').unwrap_or((rest, "")),
            None => ("", run),
        };

        // A test in a process of its own repeats the output of that process.
        let is_nested = text.trim_start().starts_with("running 1 test");
        let is_message = |line: &&str| {
            let others = [EVENT, REPLAY, LAB, DIFFERS, "note: run with `RUST_BACKTRACE"];
            !line.is_empty() && !others.iter().any(|start| line.starts_with(start))
        };
        let lines = text.lines().take_while(|line| is_nested || !line.contains(" panicked at "));
        let mut lines: Vec<_> = lines.filter(is_message).map(abbreviate).collect();

        match output.status {
            None => lines.push(format!(
                "The test was killed after {} s. Look for a deadlock, a request without a reply, or \
                 an endless loop that got too little of the machine to reach --cpu-limit.",
                output.elapsed.as_secs()
            )),
            Some(_) if output.has_reached_cpu_limit() => lines.push(
                "The test has used up its CPU time. Look for an endless loop. If the code is only \
                 slow, raise --cpu-limit."
                    .to_owned(),
            ),
            Some(status) if !output.stdout.contains(" 1 failed;") => {
                lines.push(format!("The test ended its process: {status}."));
            }
            Some(_) => {}
        }
        if output.was_cut_off() {
            lines.push(
                "The replay has no limit. Read its last events, and end it with Ctrl-C.".into(),
            );
        }

        Self {
            events: events.map(str::to_owned).collect(),
            message: lines.join("\n"),
            place: Place::parse(place),
        }
    }
}

/// Writes each long repetition, such as the bytes of a large value, as `(piece × count)`.
fn abbreviate(line: &str) -> String {
    let mut text = String::new();
    let mut rest = line;
    while let Some(first) = rest.chars().next() {
        match leading_repetition(rest) {
            Some(Repetition { piece, count }) => {
                text += &format!("({piece} × {count})");
                rest = &rest[piece.len() * count..];
            }
            None => {
                text.push(first);
                rest = &rest[first.len_utf8()..];
            }
        }
    }
    text
}

/// A piece of text that occurs `count` times in a row.
struct Repetition<'a> {
    piece: &'a str,
    count: usize,
}

/// Returns the shortest piece that the start of `text` repeats at least [`MIN_REPEATS`] times.
fn leading_repetition(text: &str) -> Option<Repetition<'_>> {
    for (end, _) in text.char_indices().skip(1).take(MAX_PIECE_CHARS) {
        let piece = &text[..end];
        let chunks = text.as_bytes().chunks(piece.len());
        let count = chunks.take_while(|chunk| *chunk == piece.as_bytes()).count();
        if count >= MIN_REPEATS {
            return Some(Repetition { piece, count });
        }
    }
    None
}

/// A source file. Its lines are numbered from 1.
struct File<'a> {
    path: &'a str,
    text: String,
}

impl<'a> File<'a> {
    fn read(root: &Path, path: &'a str) -> Self {
        Self { path, text: fs::read_to_string(root.join(path)).unwrap_or_default() }
    }

    /// Returns the last line that is shown of the statement at `line`.
    fn statement_end(&self, line: usize) -> Result<usize> {
        let mut statement = StatementEnd { line, end: line };
        let source = rust::Source::parse(&self.text).context(self.path.to_owned())?;
        statement.visit_file(&source.syntax);
        Ok(statement.end.min(line + MAX_STATEMENT_LINES - 1))
    }

    fn quote(&self, first: usize, last: usize, failed: Option<usize>) -> String {
        let mut text = format!("{}:{}\n", self.path, failed.unwrap_or(first));
        for (number, line) in (1..=last).zip(self.text.lines()).skip(first - 1) {
            text += &format!("{} {line}\n", if failed == Some(number) { '>' } else { ' ' });
        }
        text
    }
}

/// Finds the end of the statement that begins on `line`, or else of the innermost one around it.
struct StatementEnd {
    line: usize,
    end: usize,
}

impl Visit<'_> for StatementEnd {
    fn visit_stmt(&mut self, statement: &Stmt) {
        let span = statement.span();
        if (span.start().line..=span.end().line).contains(&self.line) {
            self.end = span.end().line;
            if span.start().line < self.line {
                visit::visit_stmt(self, statement);
            }
        }
    }
}

impl Failure {
    /// Returns a failure whose `message` says all that is known of it.
    pub(crate) fn new(rule: &str, message: &str, replay: String) -> Self {
        Self {
            rule: rule.to_owned(),
            message: message.to_owned(),
            source: String::new(),
            earlier_events: 0,
            events: Vec::new(),
            replay,
            lab: None,
            doubt: None,
        }
    }

    /// Returns the words that precede the rule.
    pub(crate) fn label(&self) -> &'static str {
        if self.doubt.is_some() { "Unconfirmed rule" } else { "Broken rule" }
    }

    /// Keeps only the latest events.
    pub(crate) fn shortened(mut self) -> Self {
        self.earlier_events = self.events.len().saturating_sub(SHOWN_EVENTS);
        self.events =
            self.events[self.earlier_events..].iter().map(|event| abbreviate(event)).collect();
        self
    }
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::PassedAgain => {
                "The test passed when it ran again, so it depends on timing or chance."
            }
            Self::TimedOut => {
                "A run of the test has timed out, which a busy machine can cause too."
            }
        })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}: {}", self.label(), self.rule)?;
        for line in self.message.lines() {
            writeln!(f, "  {line}")?;
        }

        if let Some(doubt) = self.doubt {
            writeln!(f, "  {doubt}")?;
        }
        if !self.source.is_empty() {
            write!(f, "\n{}", self.source)?;
        }

        match self.earlier_events {
            _ if self.events.is_empty() => {}
            0 => writeln!(f, "\nEvents:")?,
            count => {
                writeln!(f, "\nEvents, after {count} earlier ones that the replay prints too:")?;
            }
        }
        for event in &self.events {
            writeln!(f, "  {}", abbreviate(event))?;
        }

        writeln!(f, "\nReplay it: {}", self.replay)?;
        if let Some(command) = &self.lab {
            writeln!(f, "Watch it:  {command}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abbreviation_counts_repetitions_and_keeps_the_rest() {
        let line = format!("é {} and {}, 1000", "x".repeat(500), r"\x07".repeat(30));
        assert_eq!(abbreviate(&line), r"é (x × 500) and (\x07 × 30), 1000");
    }

    #[test]
    fn sim_prints_the_markers_that_are_read_here() {
        let source = [
            include_str!("../../crates/tools/simulator/src/trace.rs"),
            include_str!("../../crates/tools/simulator/src/runner.rs"),
            include_str!("../../crates/tools/simulator/src/seeds.rs"),
            include_str!("../../crates/tools/simulator/src/world/recording.rs"),
        ];
        for marker in [EVENT, NEW_RUN, REPLAY, LAB, DIFFERS] {
            assert!(source.concat().contains(&format!("!(\"{marker}")), "{marker}");
        }
    }

    #[test]
    fn quote_ends_with_the_failed_statement_or_else_with_the_test() -> Result<()> {
        let root = tempfile::tempdir()?;
        let text = "fn a() {\n    check(\"{\n}\n\");\n    later();\n}\n";
        fs::create_dir_all(root.path().join("tests/it"))?;
        fs::write(root.path().join("tests/it/main.rs"), text)?;
        let program = Program::of_scripts(root.path());
        let run = TestRun::new(&program, "a");

        let failed = run.source(Some(Place { path: "tests/it/main.rs", line: 2 }))?;
        assert!(failed.ends_with("\");\n"), "{failed}");
        let whole = run.source(None)?;
        assert!(whole.ends_with("later();\n  }\n"), "{whole}");
        Ok(())
    }
}
