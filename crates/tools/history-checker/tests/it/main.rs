//! Tests of the history checkers, the file format and the timeline.

mod anomalies;
mod brute_force;
mod differential;
mod exactly_once;
mod format;
mod generator;
mod large_histories;
mod serializable;
mod timeline;
mod verdicts;

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_example_runs() {
    quickstart::main().unwrap();
}
