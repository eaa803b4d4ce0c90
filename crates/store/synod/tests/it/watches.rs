//! `synod watch`: its output, its position file, and the ways in which it ends.

use std::fs;

use protocol::NodeId;
use rustix::process::Signal;
use serde_json::json;

use crate::{
    harness::{
        BackgroundProcess, EXIT_REFUSED, EXIT_USAGE, NODES, TestCluster, assert_fails, assert_ok,
        json_lines, signal, wait_until,
    },
    sharded::start_two_groups,
};

const EXIT_TERMINATED: i32 = 143;

fn start_watch(store: &TestCluster, flags: &str) -> BackgroundProcess {
    let mut watch = BackgroundProcess::start(&mut store.command(&format!("watch {flags}")));
    watch.wait_for_output("watching the prefix");
    watch
}

fn check_output(store: &TestCluster) {
    store.run_ok("watch s/ --position start --count 0");
    let first: u64 = store.run_ok("put s/a 'x\ny'").parse().unwrap();
    for line in ["append s/a z", "expire s/a 1h", "expire s/a --never", "put s/a v --ttl 200ms"] {
        store.run_ok(line);
    }
    let replay = |format: &str| {
        fs::copy(store.dir.path().join("start"), store.dir.path().join("copy")).unwrap();
        store.run_ok(&format!("watch s/ --position copy --count 6 -o {format}"))
    };

    let changes = json_lines(&replay("json"));
    let kinds: Vec<_> = changes.iter().map(|change| change["change"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["put", "append", "expire", "expire", "put", "delete"]);
    let version = first.to_string();
    assert_eq!(
        changes[0],
        json!({"change": "put", "key": "s/a", "value": "x\ny", "version": version})
    );

    let deadline = changes[2]["expires_at"].as_str().unwrap();
    let expected = [
        "put\ts/a\tx\\ny",
        "append\ts/a\tz",
        &format!("expire\ts/a\t{deadline}"),
        "expire\ts/a\tnever",
        "put\ts/a\tv",
        "delete\ts/a\t",
    ];
    let expected: Vec<_> =
        expected.iter().zip(first..).map(|(line, version)| format!("{line}\t{version}")).collect();
    assert_eq!(replay("plain"), expected.join("\n"));

    let table = replay("table");
    assert!(table.contains("append s/a += z  (") && table.contains("does not expire"), "{table}");
}

fn check_resumption(store: &mut TestCluster, replicas: [NodeId; 3]) {
    let put = |store: &TestCluster, value: &str| {
        store.run_ok("put other v");
        format!("put\tr/k\t{value}\t{}", store.run_ok(&format!("put r/k {value}")))
    };
    let line = "r/ --initial --position saved";
    let existing = put(store, "0");
    let mut watch = start_watch(store, line);
    assert!(watch.output().starts_with(&existing), "{}", watch.output());
    for node in replicas {
        store.kill(node).unwrap();
        watch.wait_for_output(&put(store, "1"));
        store.start(node).unwrap();
    }
    // The position follows the other keys while nothing is printed.
    let position = || fs::read(store.dir.path().join("saved")).ok();
    for _ in 0..2 {
        let before = position();
        store.run_ok("put other v");
        wait_until("the position is saved", || position() != before);
    }
    watch.wait_for_output(&put(store, "2"));
    signal(watch.child.id(), Signal::TERM);
    let (exit, output) = watch.wait_for_exit();
    assert_eq!((exit, output.matches("put\t").count()), (EXIT_TERMINATED, 5), "{output}");

    let missed = ["3", "4", "5"].map(|value| put(store, value));
    assert_eq!(store.run_ok(&format!("watch {line} --count 1")), missed[0]);
    assert_ok(&store.run_with_closed_stdout(&format!("watch {line}"), ""));
    assert_eq!(store.run_ok(&format!("watch {line} --count 2")), missed[1..].join("\n"));
}

#[test]
fn datastore_alone_prints_each_change_and_resumes() {
    let mut store = start_two_groups();
    check_output(&store);
    check_resumption(&mut store, [11, 12, 13].map(NodeId));
}

#[test]
fn cluster_prints_each_change_and_resumes() {
    let mut store = TestCluster::store();
    check_output(&store);
    check_resumption(&mut store, NODES);
}

#[test]
fn initial_listing_is_not_repeated_by_changes() {
    let store = TestCluster::one_node();
    // The first page fills the pipe, so the second is listed only after the writes below.
    let value = "v".repeat(datastore::MAX_PAGE_BYTES);
    assert_ok(&store.run_with_stdin("load -", format!("a\t{value}\nb\t1\nc\t1\n")));
    let mut command = store.command("watch --initial --count 1 -o json");
    let mut watch = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
    let mut first_byte = [0];
    std::io::Read::read_exact(watch.stdout.as_mut().unwrap(), &mut first_byte).unwrap();
    for line in ["append b 2", "append c 2", "delete c", "delete a"] {
        store.run_ok(line);
    }
    let changes = json_lines(&format!("{{{}", assert_ok(&watch.wait_with_output().unwrap())));
    let keys: Vec<_> =
        changes.iter().map(|change| json!([change["change"], change["key"]])).collect();
    assert_eq!(json!(keys), json!([["put", "a"], ["put", "b"], ["delete", "a"]]));
    assert_eq!(changes[1]["value"], "12");
}

#[test]
fn watch_goes_on_after_an_outage() {
    let mut store = TestCluster::store();
    store.run_ok("watch --count 0");
    let mut watch = start_watch(&store, "--timeout 2s");
    for node in &NODES {
        store.kill(*node).unwrap();
    }
    watch.wait_for_output("still watching");
    store.start_all().unwrap();
    watch.wait_for_output(&format!("put\tk\tv\t{}", store.run_ok("put k v")));
}

#[test]
fn foreign_invalid_or_discarded_position_is_refused_and_kept() {
    let store = TestCluster::one_node();
    let other = TestCluster::one_node();
    let path = store.dir.path().join("saved");
    store.run_ok("watch --position saved --count 0");
    let saved = fs::read(&path).unwrap();
    assert_fails(&other.run(&format!("watch --position {path:?}")), EXIT_REFUSED, "another store");
    assert_fails(&store.run("watch other/ --position saved"), EXIT_REFUSED, "or prefix");

    // A restore skips versions, which discards the history.
    store.run_ok("backup empty");
    store.run_ok("restore empty");
    let (exit, output) = start_watch(&store, "--position saved").wait_for_exit();
    assert!(exit == EXIT_REFUSED && output.contains("no longer has the changes"), "{output}");
    assert_eq!(fs::read(&path).unwrap(), saved);

    fs::write(&path, &saved[..saved.len() - 2]).unwrap();
    assert_fails(&store.run("watch --position saved"), EXIT_USAGE, "does not hold the position");
    assert_fails(&store.run("watch --position -"), EXIT_USAGE, "cannot hold a position");
}
