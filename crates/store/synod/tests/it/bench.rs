//! `synod bench`: every workload and flag. Times are only checked against lower bounds.

use std::{path::Path, process::Output, time::Duration};

use process_cluster::{Latencies, check_failed, measure};
use serde_json::{Value, json};

use crate::{
    demo::{assert_cleaned_up, assert_passed, run},
    harness::{EXIT_USAGE, TestCluster, assert_fails, assert_ok, stderr, tempdir},
};

/// The durations in seconds to try in turn. On a busy machine, a short run may complete no request.
const DURATIONS: [f64; 3] = [0.4, 2.0, 10.0];
const TOO_SHORT: &str = "the run was too short";

/// Asserts that `synod bench` succeeds against a running store. `run` executes a command line.
#[track_caller]
pub(crate) fn assert_bench_ok(arguments: &str, run: impl Fn(&str) -> Output) {
    let output = DURATIONS
        .iter()
        .map(|seconds| run(&format!("bench {arguments} --duration {seconds}s --warmup 0s")))
        .find(|output| !stderr(output).contains(TOO_SHORT));
    assert_ok(&output.expect("the longest run completes a request"));
}

/// Returns the report of a short run. On a busy machine, retries with longer runs until one
/// completes `min_ops` operations.
fn bench(arguments: &str, min_ops: u64) -> Value {
    for seconds in DURATIONS {
        let dir = tempdir();
        let flags = format!("--duration {seconds}s --warmup 0s --clients 4 --seed 1 -o json");
        let output = run(dir.path(), &format!("bench {arguments} {flags}"));
        if stderr(&output).contains(TOO_SHORT) {
            continue;
        }
        let report = assert_passed(&output);
        assert_cleaned_up(dir.path());
        if report["ops"].as_u64() >= Some(min_ops) {
            return report;
        }
    }
    panic!("bench {arguments} did fewer than {min_ops} operations");
}

fn kinds(report: &Value) -> Vec<&String> {
    report["by_kind"].as_object().expect("kinds").keys().collect()
}

#[test]
fn single_key_workloads_run_on_existing_store() {
    let store = TestCluster::store();
    store.run_ok("put key-00000000 mine");
    for (workload, expected) in
        [("get", &["get"][..]), ("append", &["append"]), ("mixed", &["get", "put"])]
    {
        let report = bench(
            &format!("{workload} --keys 20 --connections 2 --addr {}", store.client_addr()),
            20,
        );
        assert_eq!(kinds(&report), expected);
        assert_eq!(store.run_ok("scan"), "key-00000000\tmine");
    }
}

#[test]
fn lease_setting_of_nodes_does_not_apply_to_bench() {
    let store = TestCluster::store();
    let dir = tempdir();
    let config = dir.path().join("shared.toml");
    std::fs::write(&config, "leader-lease = true").expect("a writable directory");
    let arguments =
        format!("put --keys 20 --config {} --addr {}", config.display(), store.client_addr());
    assert_eq!(bench(&arguments, 1)["leader_lease"], Value::Null);
}

#[test]
fn primary_backup_and_lock_workloads_run() {
    for (arguments, kind) in [
        ("put --store pb", "put"),
        ("put --store pb --in-memory", "put"),
        ("lock --keys 2", "lock"),
    ] {
        let report = bench(arguments, 1);
        assert_eq!(kinds(&report), [kind]);
        assert!(report["server_cpu_us_per_op"].is_number(), "{report}");
    }
}

#[test]
fn cross_flag_sets_share_of_cross_group_transactions() {
    let report = bench("bank --groups 2 --shards 8 --cross 50", 20);
    assert_eq!(report["groups"], 2);
    assert_eq!(report["shards"], 8);
    assert_eq!(kinds(&report), ["cross_group", "one_group"]);
    assert_eq!(kinds(&bench("txn --colocated --cross 0", 20)), ["one_group"]);
}

#[test]
fn span_flag_sets_number_of_groups_in_transaction() {
    let flags = "txn --groups 3 --colocated --cross 100 --writes 4 --zipf 0.99";
    assert_eq!(kinds(&bench(&format!("{flags} --span 1"), 20)), ["one_group"]);
    assert_eq!(kinds(&bench(&format!("{flags} --span 3"), 20)), ["cross_group"]);
}

/// The leader sends each value to two followers. With a limit for each connection, or only for the
/// connections that a node accepts, the rate would be twice as high or more.
#[test]
fn bandwidth_is_shared_by_all_connections_of_node() {
    for workload in ["put", "get --keys 4"] {
        let report =
            bench(&format!("{workload} --size 4KiB --bandwidth 256KiB --connections 4"), 8);
        let limit = if workload == "put" { 32.0 } else { 64.0 };
        // The margin is for a follower that lags behind.
        assert!(report["per_second"].as_f64() < Some(1.25 * limit), "{report}");
        let busy = report["busiest_link_percent"].as_f64().expect("a number");
        assert!(0.0 < busy && busy < 101.0, "{report}");
    }
}

#[test]
#[ignore = "long"]
fn contended_transactions_commit() {
    let report = bench("contended --groups 2 --keys 20", 10);
    assert!(report["groups"] == 2 && report["store"] == "shard", "{report}");
    // Without locks, clients that have read the same version conflict.
    let report = bench("contended --groups 1 --keys 1 --read plain", 10);
    assert!(report["attempts_per_commit"].as_f64() > Some(1.0), "{report}");
}

/// A round of consensus takes two round trips: client to leader, and leader to followers.
#[test]
fn commit_takes_two_round_trips_or_four_if_classic() {
    for (commit, min_micros) in [("votes", 40_000), ("classic", 80_000)] {
        let flags = "--groups 2 --colocated --cross 100 --round-trip 20ms";
        let report = bench(&format!("txn {flags} --commit {commit}"), 8);
        assert_eq!(kinds(&report), ["cross_group"]);
        let fastest_micros = report["histogram_us"][0][0].as_u64();
        assert!(fastest_micros >= Some(min_micros), "{report}");
    }
}

#[test]
fn flags_without_effect_are_refused() {
    for (arguments, message) in [
        ("txn --store pb", "no transactions"),
        ("lock --groups 2", "no groups"),
        ("put --in-memory", "needs --store pb"),
        ("put --cross 10", "txn or bank"),
        ("txn --groups 2 --cross 100 --span 3 --writes 3", "as many as --span"),
        ("txn --groups 4 --cross 100 --span 3", "at least --span"),
        ("put --zipf 1", "of transactions"),
        ("put --bandwidth 0B", "more than 0B"),
        ("txn --read plain", "workload contended"),
        ("put --commit classic", "of transactions"),
        ("txn --groups 1 --cross 10", "two groups"),
        ("put --addr 1=host:1 --round-trip 2ms", "cannot be used with"),
        ("txn --store kv", "no transactions"),
        ("put --addr host:1 --store kv", "cannot be used with"),
        ("put --size 8GiB", "largest value"),
    ] {
        assert_fails(&run(Path::new("/"), &format!("bench {arguments}")), EXIT_USAGE, message);
    }
}

#[test]
fn histogram_rounds_up_to_two_digits() {
    let report =
        Latencies::new([1300, 7, 1201, 99_001].map(Duration::from_micros).into()).to_json();
    assert_eq!(report["histogram_us"], json!([[7, 1], [1300, 2], [100_000, 1]]));
    assert_eq!([&report["p50_ms"], &report["max_ms"]], [1.3, 99.001]);
    assert_eq!(Latencies::new(Vec::new()).quantile_ms(0.5), None);
}

#[tokio::test]
async fn requests_that_outlast_measurement_are_counted() {
    let duration = Duration::from_secs(1);
    // Each client has one instant request, and one that ends after the measurement.
    let client = |late_result: Result<&'static str, &'static str>| {
        let mut is_first = true;
        async move || {
            if std::mem::take(&mut is_first) {
                return Ok("put");
            }
            tokio::time::sleep(duration * 3 / 2).await;
            late_result.map_err(check_failed)
        }
    };
    let clients = vec![client(Err("timeout")), client(Ok("put"))];
    let measuring = measure(clients, (Duration::ZERO, duration), &[]);
    let report = tokio::task::LocalSet::new().run_until(measuring).await.expect("a report");
    assert_eq!([&report["ops"], &report["errors"], &report["unknown"]], [3, 1, 0]);
    assert!(report["max_ms"].as_f64() >= Some(1500.0), "{report}");
}
