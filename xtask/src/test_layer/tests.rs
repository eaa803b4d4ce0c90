//! Verdicts on a shell script that answers like a test program.

use std::fs;

use serde_json::{Value, json};

use super::*;

/// `sh` runs the file that has the name of the test.
const TESTS: [(&str, &str); 9] = [
    ("fails_once", "test $SYNOD_TRACE && echo ' 1 passed;'"),
    ("passes", "echo ' 1 passed;'"),
    ("differs", "test $SYNOD_OTHER_CHOICES && echo 'differs: a tie' >&2 && echo ' 1 passed;'"),
    ("exits_early", "exit 0"),
    ("hangs", "echo 'differs: a tie' >&2; sleep 1000"),
    ("spins", "while :; do :; done"),
    ("waits_longer_than_its_cpu_limit", "sleep 2; echo ' 1 passed;'"),
    ("sum_is_kept", "printf 't panicked at tests/it/main.rs:3:5:\\nno\\n' >&2; echo ' 1 failed;'; false"),
    (
        "random",
        "exec 3>&1 >&2
        test \"$SYNOD_TRACE $SYNOD_SEED\" = '1 7' && printf '| old\\n|-- a new run\\n| a\\n| %s\\n' \"$(echo $(seq 300))\"
        printf 't panicked at a.rs:1:1:\\nquorum: one vote\\nwatch it in the lab: x\\n'
        printf 't panicked at seeds.rs:1:1:\\nreplay: x --seed 7\\n'
        echo ' 1 failed;' >&3; false",
    ),
];

/// Runs the `(stage, test)`s, and returns the verdict as JSON.
fn verdict(tests: &[(&str, &str)], timeout_ms: u64) -> Result<Value> {
    let root = tempfile::tempdir()?;
    let others = [
        ("docs/reference/invariants.md", "| a | b |\n|---|---|\n| quorum | a majority votes |\n"),
        ("tests/it/main.rs", "/// Why.\nfn sum_is_kept() {\n    fails();\n    later();\n}\n"),
    ];
    for (path, text) in TESTS.iter().chain(&others) {
        let path = root.path().join(path);
        fs::create_dir_all(path.with_file_name(""))?;
        fs::write(path, text)?;
    }

    let program = &Program::of_scripts(root.path());
    let test = |&(stage, name): &(&str, &str)| Test {
        program,
        name: name.into(),
        stage: stage.into(),
        is_skipped: false.into(),
    };
    let options = Options {
        layer: "wal".into(),
        only: true,
        fail_fast: false,
        json: true,
        cpu_limit: Duration::from_secs(1),
        timeout: Duration::from_millis(timeout_ms),
    };

    let mut report = Report::new("wal", Format::Json);
    run_tests(&tests.iter().map(test).collect::<Vec<_>>(), &options, &mut report)?;
    report.conclude(&[], &[]);
    Ok(serde_json::to_value(report)?)
}

#[test]
fn stages_after_a_failure_are_counted() -> Result<()> {
    let found = verdict(&[("a", "sum_is_kept"), ("a", "passes"), ("b", "differs")], 60_000)?;
    let counts = [0, 1]
        .map(|stage| ["passed", "differ", "failed"].map(|count| &found["stages"][stage][count]));
    assert_eq!(json!(counts), json!([[1, 0, 1], [0, 1, 0]]));
    assert_eq!(found["verdict"], "wrong");
    assert_eq!(found["reason"], "2 of 3 tests pass; the first broken rule: sum is kept.");
    let source = "tests/it/main.rs:3\n  /// Why.\n  fn sum_is_kept() {\n>     fails();\n";
    assert_eq!(found["stages"][0]["tests"][0]["source"], source);
    Ok(())
}

#[test]
fn only_a_finished_test_passes_or_differs() -> Result<()> {
    assert_eq!(verdict(&[("a", "passes"), ("a", "differs")], 60_000)?["verdict"], "correct");
    assert_eq!(verdict(&[("a", "exits_early")], 60_000)?["verdict"], "wrong");
    Ok(())
}

#[test]
fn test_that_uses_up_its_cpu_time_is_wrong_even_in_a_stage_of_choices() -> Result<()> {
    let found = verdict(&[("Choices: sums", "spins")], 600_000)?;
    assert_eq!(found["verdict"], "wrong");
    let message = found["stages"][0]["tests"][0]["message"].to_string();
    assert!(message.contains("has used up its CPU time"), "{message}");
    Ok(())
}

#[test]
fn waiting_uses_no_cpu_time() -> Result<()> {
    let found = verdict(&[("a", "waits_longer_than_its_cpu_limit")], 60_000)?;
    assert_eq!(found["verdict"], "correct");
    Ok(())
}

#[test]
fn test_that_times_out_ends_the_run_and_is_neither_wrong_nor_correct() -> Result<()> {
    // Far more stages than run at once.
    let stages: Vec<String> = (0..200).map(|number| number.to_string()).collect();
    let tests: Vec<_> = stages.iter().map(|stage| (stage.as_str(), "hangs")).collect();
    let found = verdict(&tests, 200)?;
    assert_eq!(found["stages"][199]["not_run"], 1);
    assert_eq!(found["verdict"], "incomplete");
    assert_eq!(found["stages"][0]["tests"][0]["doubt"], "timed_out");
    assert!(found["reason"].to_string().contains("a test has timed out"), "{}", found["reason"]);
    Ok(())
}

#[test]
fn failure_in_a_stage_of_choices_only_differs() -> Result<()> {
    assert_eq!(verdict(&[("Choices: sums", "sum_is_kept")], 60_000)?["stages"][0]["differ"], 1);
    Ok(())
}

#[test]
fn failure_that_does_not_repeat_is_neither_wrong_nor_correct() -> Result<()> {
    assert_eq!(verdict(&[("a", "fails_once")], 60_000)?["verdict"], "incomplete");
    assert_eq!(verdict(&[("a", "fails_once"), ("a", "random")], 60_000)?["verdict"], "wrong");
    Ok(())
}

#[test]
fn failure_has_its_invariant_the_whole_events_of_its_seed_and_its_commands() -> Result<()> {
    let found = &verdict(&[("a", "random")], 60_000)?["stages"][0]["tests"][0];
    assert_eq!([&found["rule"], &found["message"]], ["a majority votes (quorum).", "one vote"]);
    let long = (1..=300).map(|number| number.to_string()).collect::<Vec<_>>().join(" ");
    assert_eq!(found["events"], json!(["a", long]));
    assert_eq!(found["lab"], "cargo xtask replay -p wal random --seed 7 --lab");
    Ok(())
}

#[test]
fn layers_above_follow_dependencies_but_not_those_of_a_layers_tests() {
    let packages = [
        metadata::example("cross-layer", "kvpaxos", Some("dev")),
        metadata::example("kvpaxos", "paxosrsm", None),
        metadata::example("paxosrsm", "paxos", None),
        metadata::example("pbservice", "paxos", Some("dev")),
        metadata::example("synod", "paxos", None),
        metadata::example("datastore", "txn2pc", None),
    ];
    assert_eq!(packages_above("paxos", &packages), ["paxosrsm", "kvpaxos", "cross-layer"]);
    assert_eq!(packages_above("txn2pc", &packages), ["datastore"]);
    assert!(packages_above("pbservice", &packages).is_empty());
}
