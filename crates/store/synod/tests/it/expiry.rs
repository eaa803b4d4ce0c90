//! Keys that expire: `--ttl`, `synod expire` and `synod ttl`.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::{
    harness::{
        EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_USAGE, TIMEOUT, TestCluster, assert_fails, assert_ok,
        exit_code, run, wait_until,
    },
    sharded::start_two_groups,
};

const HOUR_SECONDS: u64 = 3600;

/// Asserts that `key` got a time to live of this many hours within the last [`TIMEOUT`].
#[track_caller]
fn assert_expires_in(store: &TestCluster, key: &str, hours: u64) {
    let seconds: u64 = store.run_ok(&format!("ttl {key}")).parse().unwrap();
    assert!(seconds.abs_diff(hours * HOUR_SECONDS) <= TIMEOUT.as_secs(), "{seconds}");
}

fn check_expiry(store: &TestCluster) {
    store.run_ok("put k v --ttl 1h");
    store.run_ok("append k w");
    assert_expires_in(store, "k", 1);
    assert!(store.run_ok("scan -o table").contains(", expires in "));
    store.run_ok("expire k 2h");
    assert_expires_in(store, "k", 2);
    assert_fails(&store.run("cas k x --if-absent --ttl 3h"), EXIT_REFUSED, "comparison failed");
    assert_expires_in(store, "k", 2);
    store.run_ok("cas k x --if-value vw --ttl 3h");
    assert_expires_in(store, "k", 3);
    store.run_ok("expire k --never");
    assert_eq!([store.run_ok("ttl k"), store.run_ok("get k")], ["never", "x"]);
    assert_eq!(store.run_json("ttl k")["expires_at"], Value::Null);
    let script = "expire k 1h\nput k y\nttl k\nput k z --ttl 4h\n";
    assert!(assert_ok(&store.run_with_stdin("shell", script)).contains("\nnever\n"));
    assert_expires_in(store, "k", 4);

    // An export keeps the deadline, even the last one that can be written.
    let last = "9999-12-31T23:59:59.999999Z";
    let line = format!(r#"{{"key": "late", "value": "v", "expires_at": "{last}"}}"#);
    assert_ok(&store.run_with_stdin("load - --format json", line));
    assert_eq!(store.run_json("scan --prefix late")["expires_at"], last);
    assert!(store.run_ok("ttl late -o table").contains("years"));

    let start = Instant::now();
    store.run_ok("put brief v --ttl 500ms");
    wait_until("the key expires", || exit_code(&store.run("get brief")) == EXIT_NOT_FOUND);
    assert!(start.elapsed() >= Duration::from_millis(500));
    // `lat` is the start of a key, but not a key.
    for line in ["ttl brief", "ttl lat", "expire brief 1h", "expire brief --never"] {
        assert_fails(&store.run(line), EXIT_NOT_FOUND, "key not found");
    }
    assert_eq!(store.run_ok("scan --keys-only"), "k\nlate");
}

#[test]
fn datastore_alone_sets_renews_and_removes_deadlines() {
    check_expiry(&start_two_groups());
}

#[test]
fn cluster_sets_renews_and_removes_deadlines() {
    let store = TestCluster::store();
    check_expiry(&store);
    store.run_ok("txn run 'put a 1' 'expire a 1h' 'expire k never'");
    assert_expires_in(&store, "a", 1);
    assert_eq!(store.run_ok("ttl k"), "never");
    store.run_ok("txn run 'if a absent' 'put a 2' else 'expire a 2h'");
    assert_expires_in(&store, "a", 2);
}

#[test]
fn zero_missing_ambiguous_or_contradictory_time_to_live_is_a_usage_error() {
    for (line, message) in [
        ("put k v --ttl 0s", "would delete the key"),
        ("cas k v --if-absent --ttl 0", "would delete the key"),
        ("expire k 0s", "would delete the key"),
        ("expire k 30M", "m for minutes"),
        ("expire k", "<DURATION>"),
        ("expire k 1s --never", "cannot be used with"),
        ("append k v --ttl 1s", "synod expire"),
    ] {
        assert_fails(&run(line), EXIT_USAGE, message);
    }
}
