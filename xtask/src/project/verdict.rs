//! Runs the stages of a project in order, up to the first failure.
//!
//! Many runs are under way at once, yet the same design always gets the same verdict. A failure
//! cancels only the runs after it, so the one that is reported is the first test's lowest seed.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use anyhow::{Result, ensure};

use super::judge::{Judge, RunOutcome, Stage, Test, explanation};
use crate::{
    failure::behavior,
    parallel::{self, Threads},
    test_layer::report::{Outcome, Report, Verdict},
};

/// One test with one seed.
struct Run<'a> {
    /// The place in the order of all runs of the stage.
    index: usize,
    test: &'a Test,
    seed: u64,
}

/// Runs all stages, or `only_stage`, and concludes `report`. `unwritten` are given layers with a `todo!`.
pub(super) fn run_stages(
    judge: &Judge,
    only_stage: Option<usize>,
    unwritten: &[&str],
    report: &mut Report,
) -> Result<()> {
    let stages = judge.list()?;
    let count = stages.len();
    ensure!(
        only_stage.is_none_or(|number| (1..=count).contains(&number)),
        "there is no such stage; use a number from 1 to {count}"
    );

    let mut has_passed = true;
    for (number, stage) in (1..).zip(&stages) {
        let mut outcomes = Vec::new();
        if has_passed && only_stage.is_none_or(|only| only == number) {
            report.print(&format!("Stage {number} of {count}: {} ... ", stage.title));
            outcomes = run_stage(judge, stage, report)?;
            has_passed = matches!(outcomes.last(), Some(Outcome::Passed));
        }

        let mut outcomes = outcomes.into_iter();
        for test in &stage.tests {
            let outcome = outcomes.next().unwrap_or(Outcome::NotRun);
            report.record(&stage.title, &test.name, outcome);
        }
    }

    report.conclude(&[], unwritten);
    if report.verdict == Verdict::Wrong
        && let Some(advice) = write_first(unwritten)
    {
        // The failure may be that of the given layer.
        report.verdict = Verdict::Incomplete;
        report.reason = format!("a test has failed, but {advice}");
    } else if has_passed && let Some(number) = only_stage {
        report.verdict = Verdict::Incomplete;
        report.reason = format!("stage {number} passes, and the other stages have not run");
    }
    Ok(())
}

/// Says that the exercises of these given layers come first. Returns `None` if there is none.
pub(super) fn write_first(unwritten: &[&str]) -> Option<String> {
    let first = unwritten.first()?;
    Some(format!(
        "this project runs on {}, where a `todo!` is left; begin with `cargo xtask exercise {first}`",
        unwritten.join(", ")
    ))
}

/// Runs a stage on all cores, and prints how it has ended. Returns the outcomes of its tests, up to
/// the first that has not passed.
fn run_stage(judge: &Judge, stage: &Stage, report: &Report) -> Result<Vec<Outcome>> {
    let mut runs = Vec::new();
    for test in &stage.tests {
        for seed in 0..test.seeds {
            runs.push(Run { index: runs.len(), test, seed });
        }
    }

    let first_failed = AtomicUsize::new(usize::MAX);
    let work = |run: &Run<'_>| {
        let outcome = judge.run(&run.test.name, run.seed, || first_failed.load(SeqCst) < run.index);
        if !matches!(outcome, Ok(RunOutcome::Passed { .. })) {
            first_failed.fetch_min(run.index, SeqCst);
        }
        outcome
    };

    let mut outcomes = Vec::new();
    let mut has_ended = false;
    parallel::in_order(&runs, Threads::from_front(parallel::cores()), work, |run, outcome| {
        match outcome? {
            _ if has_ended => {}
            RunOutcome::Passed { .. } if run.seed + 1 < run.test.seeds => {}
            RunOutcome::Passed { .. } => outcomes.push(Outcome::Passed),
            RunOutcome::Failed(failure) => {
                let test = behavior(&run.test.name);
                report.print(&format!("FAILED\nTest: {test}, with seed {}\n\n", run.seed));
                report.print(&format!(
                    "{}\nReplay it: {}\n",
                    explanation(&failure),
                    failure.replay
                ));
                outcomes.push(Outcome::Failed(failure));
                has_ended = true;
            }
            RunOutcome::Cancelled => {
                report.print("interrupted\n");
                outcomes.push(Outcome::NotRun);
                has_ended = true;
            }
        }
        Ok(())
    })?;

    if !has_ended {
        report.print("Passed\n");
    }
    Ok(outcomes)
}
