//! A core that has passed the verdict needs nothing more to carry the stores, as real processes.

use std::process::Command;

use simulator::{binary_path, scratch_dir};

/// The flags of `demo` and `chaos`. Other tests can keep a node from running for seconds.
const RUN_FLAGS: &str = "--clients 2 --seed 1 --max-outage 20s";

/// Runs a command that exits with 0 only if all checks of its history pass.
fn assert_passes(line: &str) {
    let mut command = Command::new(binary_path("node-consensus"));
    command.args(line.split(' ')).args(RUN_FLAGS.split(' '));
    command.env_clear().env("TMPDIR", scratch_dir());
    let output = command.output().expect("the node starts");

    let report = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {errors}{report}");
}

#[test]
fn demo_passes_on_the_solution() {
    assert_passes("demo --store kv --no-shell --pause 50ms");
}

#[test]
fn transactions_pass_chaos_on_the_solution() {
    assert_passes("chaos --duration 2s");
}
