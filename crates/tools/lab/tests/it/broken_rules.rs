//! The runs of *Break a rule*. Here they keep all invariants. `cargo xtask mutants` requires that
//! each fails with the mutant after which it is named.
//!
//! That command first runs each test with no mutant enabled, in a build that has them all. A worker
//! can then enable one, so the checks that need a violation take place there.

use std::fs;

use lab::Worker;
use serde_json::{Value, json};

use crate::runs::{check_script, course};

/// So many steps that the lab does not explain those up to the violation.
const LONG_STEP: u64 = 100_000;

fn check(name: &str) {
    let path = format!("runs/broken/{name}.txt");
    let intact = check_script(&path);
    let (_, broken) = course();
    let script = broken.into_iter().find(|script| script.name == name).unwrap();
    let mut worker = Worker::new(simulator::binary_path("lab").into());
    let run = worker.execute(&script.text, None).unwrap();
    if run["frames"] == json!(intact) {
        // This build lacks the mutant.
        return;
    }
    let end = last_frame(&run);
    assert!(end["violation"]["cause"].is_string(), "{path} must end in a violation, with a cause");

    let lines: Vec<String> = serde_json::from_value(run["lines"].clone()).unwrap();
    let start = lines[..end["lines"].as_u64().unwrap() as usize].join("\n");
    let branch = worker.execute(&start, Some(format!("step {LONG_STEP}"))).unwrap();
    let frame = last_frame(&branch);
    assert_eq!(frame["violation"]["message"], end["violation"]["message"]);
    assert_eq!(
        (&frame["follows_gap"], &frame["violation"]["cause"]),
        (&json!(true), &Value::Null),
        "stepping back must fetch the skipped events, and a branch must not inherit the cause"
    );

    let read =
        |file: &str| fs::read_to_string(format!("../../../docs/lab/{file}")).unwrap_or_default();
    let is_current = read(&format!("broken/{name}.html")) == lab::export_broken(&script, run);
    assert!(is_current, "its page is outdated; run `cargo xtask lab --export-broken`");
    let link = format!("{name}.html\">{}<", script.title);
    assert!(read("index.html").contains(&link), "docs/lab/index.html lacks {link}");
}

fn last_frame(run: &Value) -> &Value {
    run["frames"].as_array().unwrap().last().unwrap()
}

macro_rules! runs {
    ($($mutant:ident),*) => {$(
        #[test]
        fn $mutant() {
            check(&stringify!($mutant).replace('_', "-"));
        }
    )*};
}

runs!(
    ignores_reported_votes,
    runs_duplicates,
    answers_a_get_without_its_backup,
    promotes_without_acknowledgement,
    serves_after_freeze,
    commits_before_the_last_vote,
    upgrade_ignores_holders
);
