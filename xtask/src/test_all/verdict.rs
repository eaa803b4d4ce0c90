//! The results of `cargo xtask test-all`, and the table with which it ends.

use std::{collections::BTreeMap, time::Duration};

use crate::process::ProcessOutput;

/// The results of one package.
#[derive(Debug, Default)]
pub(super) struct Row {
    pub(super) name: String,
    passed: usize,
    /// The names of the failed tests, or what has happened to their program.
    failed: Vec<String>,
    /// The number of skipped tests for each reason.
    skipped: BTreeMap<String, usize>,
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
        *self.skipped.entry(reason.to_owned()).or_default() += count;
    }

    /// Adds the results of one run of a test program.
    pub(super) fn add(&mut self, output: &ProcessOutput) {
        // The harness takes a test for passed that calls `sim::report_skipped` and returns.
        let reports = output.stderr.lines().filter_map(|line| line.strip_prefix("skipped: "));
        let reasons = BTreeMap::from_iter(reports.filter_map(|line| line.split_once(": ")));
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
        // A test that exits its process with status 0 would hide all tests after it.
        let is_complete = output.succeeded() && output.stdout.contains("test result: ");
        if !is_complete && self.failed.len() == earlier_failures {
            let end = output.status.map_or("timeout".to_owned(), |status| status.to_string());
            self.fail(format!("the test program has ended early ({end})"));
        }
        self.elapsed += output.elapsed;
    }
}

/// Formats `rows`, of which the first `layers` are set apart. The last line has the totals.
pub(super) fn table(rows: &[Row], layers: usize) -> String {
    let mut text = format!("{:12}  passed  failed  skipped  seconds\n", "");
    let mut totals = [0; 3];
    for (index, row) in rows.iter().enumerate() {
        let counts @ [passed, failed, skipped] =
            [row.passed, row.failed.len(), row.skipped.values().sum()];
        totals.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
        let (name, seconds) = (&row.name, row.elapsed.as_secs_f64());
        let cells = format!("{name:12}{passed:8}{failed:8}{skipped:9}{seconds:9.1}");
        let failures = row.failed.iter().map(|test| format!("  FAILED: {test}"));
        let reasons = row.skipped.iter().map(|(why, count)| format!("  {count} skipped: {why}"));
        let indent = format!("\n{}", " ".repeat(cells.len()));
        let notes = Vec::from_iter(failures.chain(reasons)).join(&indent);
        text += &format!("{}{cells}{notes}\n", if index == layers { "\n" } else { "" });
    }
    let [passed, failed, skipped] = totals;
    format!("{text}\n{passed} passed, {failed} failed, {skipped} skipped\n")
}

#[cfg(test)]
mod tests {
    use std::{os::unix::process::ExitStatusExt, process::ExitStatus};

    use super::*;

    fn row(name: &str, code: Option<i32>, stdout: &str, stderr: &str) -> Row {
        let status = code.map(|code| ExitStatus::from_raw(code << 8));
        let (mut row, elapsed) = (Row::new(name), Duration::from_secs(2));
        row.add(&ProcessOutput { status, stdout: stdout.into(), stderr: stderr.into(), elapsed });
        row
    }

    #[test]
    fn skipped_test_does_not_count_as_passed() {
        let low = "test a ... ok\ntest m::b ... ok\ntest c ... ignored, long\ntest result: ok.";
        let rows = [
            row("low", Some(0), low, "skipped: m::b: no curl\n"),
            row("tool", Some(101), "test d ... FAILED\nfailures:\ntest e ... ok\nfailures:\n", ""),
        ];
        let expected = "              passed  failed  skipped  seconds
low                1       0        2      2.0  1 skipped: long
                                                1 skipped: no curl

tool               0       1        0      2.0  FAILED: d

1 passed, 1 failed, 2 skipped
";
        assert_eq!(table(&rows, 1), expected);
    }

    #[test]
    fn program_that_ends_early_fails() {
        for code in [Some(0), Some(1), None] {
            assert!(!row("a", code, "running 2 tests\ntest a ... ok\n", "").has_passed());
        }
    }
}
