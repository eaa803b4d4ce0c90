//! A seed determines every event of a simulation.

use layer_simulations::{
    kv::random_run::run_kv,
    pb::random_run::run_pb,
    shard::random_run::{run_shards, run_transactions},
};

/// Memory addresses and the order of hash maps differ between processes, and must not affect a run.
#[test]
fn same_seed_gives_same_run_in_another_process() {
    const EXPECTED: &str = "SYNOD_EXPECTED_RUNS";
    let runs = [run_kv, run_pb, run_shards, run_transactions].map(|run| [0, 1, 2, 3, 4].map(run));
    let runs = format!("{runs:?}");
    if let Ok(expected) = std::env::var(EXPECTED) {
        return assert_eq!(runs, expected);
    }
    let test = "determinism::same_seed_gives_same_run_in_another_process";
    let run = simulator::run_test(test, EXPECTED, &runs);
    assert!(run.has_passed, "{}", run.printed);
}
