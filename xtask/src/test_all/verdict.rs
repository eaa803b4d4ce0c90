//! The results of `cargo xtask test-all`, and the table with which it ends.

use std::{collections::BTreeMap, fmt, time::Duration};

use crate::{depth::Depth, process::ProcessOutput, programs::LONG};

/// The width of the column with the packages, which is that of the longest name.
const NAME_COLUMNS: usize = "project-replicated-store".len();

/// The number of tests that the verdict names as its slowest.
const SLOWEST_TESTS: usize = 10;

/// The results of one package.
#[derive(Debug, Default)]
pub(super) struct Row {
    pub(super) name: String,
    /// The number of results that are still missing.
    pub(super) pending: usize,
    passed: usize,
    /// The names of the failed tests, or what has happened to their program.
    failed: Vec<String>,
    /// The number of skipped tests for each reason.
    skipped: BTreeMap<String, usize>,
    times: Vec<TestTime>,
}

/// How long a test has run.
#[derive(Debug)]
struct TestTime {
    name: String,
    elapsed: Duration,
}

impl Row {
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    pub(super) fn has_passed(&self) -> bool {
        self.failed.is_empty()
    }

    pub(super) fn fail(&mut self, what: String) {
        self.failed.push(what);
    }

    pub(super) fn skip(&mut self, reason: &str, count: usize) {
        if count > 0 {
            *self.skipped.entry(reason.to_owned()).or_default() += count;
        }
    }

    /// Returns the numbers of passed, failed and skipped tests.
    pub(super) fn counts(&self) -> [usize; 3] {
        [self.passed, self.failed.len(), self.skipped.values().sum()]
    }

    /// Adds the results of the process that has run the test `name`, or all doctests.
    pub(super) fn add(&mut self, name: &str, output: &ProcessOutput) {
        // The harness takes a test for passed that calls `simulator::report_skipped` and returns.
        let reports = output.stderr.lines().filter_map(|line| line.strip_prefix("skipped: "));
        let reasons: BTreeMap<_, _> = reports.filter_map(|line| line.split_once(": ")).collect();

        // Two such lines enclose the output of the failed tests, which may have run others.
        let lines = output.stdout.split("\nfailures:\n").step_by(2).flat_map(str::lines);
        let results = lines.filter_map(|line| line.strip_prefix("test "));
        let earlier_failures = self.failed.len();
        for (test, result) in results.filter_map(|line| line.split_once(" ... ")) {
            match (result, reasons.get(test)) {
                ("ok", Some(reason)) => self.skip(reason, 1),
                ("ok", None) => self.passed += 1,
                ("FAILED", _) => self.fail(test.to_owned()),
                _ if result.starts_with("ignored") => {
                    self.skip(result.trim_start_matches("ignored, "), 1);
                }
                _ => {}
            }
        }

        // A test that exits its process with status 0 has not passed.
        let is_complete = output.succeeded() && output.stdout.contains("test result: ");
        if !is_complete && self.failed.len() == earlier_failures {
            let end = output.status.map_or("timeout".to_owned(), |status| status.to_string());
            self.fail(format!("{name} (ended early: {end})"));
        }
        self.times.push(TestTime { name: name.to_owned(), elapsed: output.elapsed });
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [passed, failed, skipped] = self.counts();
        let seconds = self.times.iter().map(|test| test.elapsed).sum::<Duration>().as_secs_f64();
        let cells =
            format!("{:NAME_COLUMNS$}{passed:8}{failed:8}{skipped:9}{seconds:9.1}", self.name);
        let failures = self.failed.iter().map(|test| format!("  FAILED: {test}"));
        let reasons = self.skipped.iter().map(|(why, count)| format!("  {count} skipped: {why}"));
        let indent = format!("\n{}", " ".repeat(cells.len()));
        writeln!(f, "{cells}{}", failures.chain(reasons).collect::<Vec<_>>().join(&indent))
    }
}

pub(super) fn header() -> String {
    format!("{:NAME_COLUMNS$}  passed  failed  skipped  seconds\n", "")
}

/// Formats `rows`, of which the first `layers` are set apart. The last lines have the depth and the
/// totals.
pub(super) fn table(rows: &[Row], layers: usize, depth: Depth) -> String {
    let mut text = header();
    let mut totals = [0; 3];
    for (index, row) in rows.iter().enumerate() {
        for (total, count) in totals.iter_mut().zip(row.counts()) {
            *total += count;
        }
        if index == layers {
            text += "\n";
        }
        text += &row.to_string();
    }

    if depth == Depth::Shallow {
        let long: usize = rows.iter().filter_map(|row| row.skipped.get(LONG)).sum();
        text += "\nDepth: shallow, with few seeds and small models. It shows whether this checkout works here.";
        text += &format!(
            "\nTo judge a change, with all seeds and {long} long tests: cargo xtask test-all --long"
        );
    } else {
        text += "\nDepth: full, with all seeds and the long tests.";
        text +=
            "\nFor a quick, shallow run: cargo xtask test-all. For more seeds: cargo xtask soak";
    }

    let [passed, failed, skipped] = totals;
    format!("{text}\n{passed} passed, {failed} failed, {skipped} skipped\n")
}

/// Lists the slowest tests of all `rows`.
pub(super) fn slowest(rows: &[Row]) -> String {
    let mut tests = Vec::new();
    for row in rows {
        tests.extend(row.times.iter().map(|test| (test.elapsed, &row.name, &test.name)));
    }
    tests.sort();
    let mut text = "The slowest tests, which shared the cores with others:\n".to_owned();
    for (time, package, test) in tests.iter().rev().take(SLOWEST_TESTS) {
        text += &format!("{:6.1} s  {package:NAME_COLUMNS$}  {test}\n", time.as_secs_f64());
    }
    text
}

#[cfg(test)]
mod tests {
    use std::{os::unix::process::ExitStatusExt, process::ExitStatus};

    use super::*;

    fn row(name: &str, code: Option<i32>, stdout: &str, stderr: &str) -> Row {
        let status = code.map(|code| ExitStatus::from_raw(code << 8));
        let mut row = Row::new(name);
        let elapsed = Duration::from_secs(2);
        row.add(
            "a",
            &ProcessOutput { status, stdout: stdout.into(), stderr: stderr.into(), elapsed },
        );
        row
    }

    #[test]
    fn skipped_test_does_not_count_as_passed() {
        let low = "test a ... ok\ntest m::b ... ok\ntest c ... ignored, long\ntest result: ok.";
        let rows = [
            row("low", Some(0), low, "skipped: m::b: no curl\n"),
            row("tool", Some(101), "test d ... FAILED\nfailures:\ntest e ... ok\nfailures:\n", ""),
        ];
        let expected = "                          passed  failed  skipped  seconds
low                            1       0        2      2.0  1 skipped: long
                                                            1 skipped: no curl

tool                           0       1        0      2.0  FAILED: d

Depth: shallow, with few seeds and small models. It shows whether this checkout works here.
To judge a change, with all seeds and 1 long tests: cargo xtask test-all --long
1 passed, 1 failed, 2 skipped
";
        assert_eq!(table(&rows, 1, Depth::Shallow), expected);
        assert!(table(&rows, 1, Depth::Full).contains("\nDepth: full, "));
    }

    #[test]
    fn slowest_tests_of_all_rows_are_named() {
        let mut rows = ["even", "odd"].map(Row::new);
        for secs in 0..=20 {
            let test = TestTime { name: format!("t{secs}"), elapsed: Duration::from_secs(secs) };
            rows[secs as usize % 2].times.push(test);
        }
        let text = slowest(&rows);
        let lines: Vec<_> = text.lines().skip(1).collect();
        assert_eq!(
            lines[..2],
            ["  20.0 s  even                      t20", "  19.0 s  odd                       t19"]
        );
        assert_eq!(lines.len(), SLOWEST_TESTS);
    }

    #[test]
    fn program_that_ends_early_fails() {
        for code in [Some(0), Some(1), None] {
            assert!(!row("a", code, "running 2 tests\ntest a ... ok\n", "").has_passed());
        }
    }
}
