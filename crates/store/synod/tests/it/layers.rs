//! Layers that run without those above them: what they serve, and how they refuse the rest.

use process_cluster::Topology;
use protocol::NodeId;

use crate::{
    harness::{
        EXIT_ENVIRONMENT, EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_USAGE, TestCluster, assert_fails,
        assert_ok, exit_code, stderr, wait_until,
    },
    sharded::{join_flags, start_two_groups_of},
};

/// Asserts that each of `lines` gets the one sentence, on the command line and in the shell.
#[track_caller]
fn assert_lacks(store: &TestCluster, layer: &str, feature: &str, lines: &[&str]) {
    let sentence = format!("`synod serve {layer}` does not support {feature}: use `synod start`");
    for line in lines {
        let output = store.run(line);
        let expected = (EXIT_USAGE, format!("synod: {sentence}"));
        assert_eq!((exit_code(&output), stderr(&output)), expected, "{line}");
        assert_fails(&store.run_with_stdin("shell", line), EXIT_USAGE, &sentence);
    }
}

fn assert_lacks_expiry_watches_and_backups(store: &TestCluster, layer: &str) {
    let expiry = ["put k v --ttl 1h", "cas k v --if-absent --ttl 1h", "expire k 1h", "ttl k"];
    assert_lacks(store, layer, "expiry", &expiry);
    let line = r#"{"key": "k", "value": "v", "expires_at": "2999-01-01T00:00:00Z"}"#;
    let load = store.run_with_stdin("load - --format json", line);
    assert_fails(&load, EXIT_USAGE, "does not support expiry");
    assert_lacks(store, layer, "watches", &["watch"]);
    let saved = store.dir.path().join("saved");
    TestCluster::one_node().run_ok(&format!("backup {saved:?}"));
    assert_lacks(store, layer, "backups", &["backup other", "restore saved"]);
    assert_fails(&store.run("get k"), EXIT_NOT_FOUND, "key not found");
}

/// Puts the shard of `key` into a group, where it may be already.
fn place(store: &TestCluster, key: &str, gid: u32) {
    store.run_ok(&format!("shard move --key {key} --group {gid} --wait"));
}

#[test]
fn shardkv_serves_single_keys_while_shards_move() {
    let store = start_two_groups_of("shardkv");
    assert_ok(&store.run_with_stdin("load -", "a\t0\nb\t0\n"));
    for gid in [1, 2, 1] {
        place(&store, "a", gid);
        store.run_ok(&format!("append a {gid}"));
    }
    store.run_ok("shard leave --group 1 --drain");
    assert_eq!(store.run_ok("get a"), "0121");
    let version = store.run_ok("put a x");
    assert_fails(&store.run("cas a y --if-absent"), EXIT_REFUSED, "comparison failed");
    store.run_ok(&format!("cas a y --if-version {version}"));
    store.run_ok("delete b");
    assert_fails(&store.run("get b"), EXIT_NOT_FOUND, "key not found");
    store.run_ok("status --wait 1m");
}

#[test]
fn txn2pc_commits_across_groups_while_shards_move() {
    let store = start_two_groups_of("txn2pc");
    assert_ok(&store.run_with_stdin("load -", "ada\t100\nbob\t0\n"));
    for gid in [1, 2] {
        place(&store, "ada", gid);
        place(&store, "bob", 3 - gid);
        store.run_ok("txn run 'add ada -40 0' 'add bob 40'");
    }
    assert_fails(&store.run("txn run 'add ada -40 0' 'add bob 40'"), EXIT_REFUSED, "out of range");
    assert_eq!(store.run_ok("mget ada bob"), "ada\t20\nbob\t80");
    // Only a transaction within one group learns its versions.
    assert_eq!(store.run_ok("mset ada 1 bob 2"), "");
    store.run_ok("append bob 3");
    assert_eq!(store.run_ok("get bob"), "23");
    store.run_ok("status --wait 1m");
}

#[test]
fn kvpaxos_names_what_it_lacks() {
    let store = TestCluster::kv();
    assert_lacks(&store, "kvpaxos", "transactions", &["txn run 'put k v'", "txn pending"]);
    assert_lacks_expiry_watches_and_backups(&store, "kvpaxos");
}

#[test]
fn shardkv_names_what_it_lacks() {
    let store = start_two_groups_of("shardkv");
    assert_lacks(&store, "shardkv", "listing", &["scan", "delete --prefix k"]);
    assert_lacks(&store, "shardkv", "mget", &["mget k"]);
    assert_lacks(&store, "shardkv", "mset", &["mset k v"]);
    assert_lacks(&store, "shardkv", "transactions", &["txn run 'put k v'", "txn pending"]);
    let bench = store.run(&format!("bench txn --addr {}", store.client_addr()));
    for output in [bench, store.run_with_stdin("shell", "txn 'put k v'")] {
        assert_fails(&output, EXIT_USAGE, "does not support transactions");
    }
    assert_lacks_expiry_watches_and_backups(&store, "shardkv");
}

#[test]
fn txn2pc_names_what_it_lacks() {
    let store = start_two_groups_of("txn2pc");
    assert_lacks(&store, "txn2pc", "listing", &["scan", "delete --prefix k"]);
    let lines = ["txn run 'put k v' 'expire k 1h'", "txn run 'if k exists' else 'expire k 1h'"];
    assert_lacks(&store, "txn2pc", "expiry", &lines);
    assert_lacks_expiry_watches_and_backups(&store, "txn2pc");
}

#[test]
fn layers_share_neither_a_store_nor_a_directory() {
    let mut store = TestCluster::unstarted(Topology::Sharded(vec![vec![1], vec![2]]));
    for (layer, nodes) in [("shardkv", &[1, 2, 3, 11, 12, 13][..]), ("txn2pc", &[21, 22, 23])] {
        store.shard_layer = layer;
        for node in nodes {
            store.start(NodeId(*node)).unwrap();
        }
    }
    let [first, second] = [1, 2].map(|gid| join_flags(&store, gid));
    let refusal = "group 2 runs txn2pc, but the other groups run shardkv";
    assert_fails(&store.run(&format!("shard join {first} {second}")), EXIT_REFUSED, refusal);
    store.run_ok(&format!("shard join --wait {first}"));
    assert_fails(&store.run(&format!("shard join {second}")), EXIT_REFUSED, refusal);
    assert_eq!(store.run_json("shard groups")["groups"], 1);

    let line = store.kill_for_restart(NodeId(21));
    for layer in ["shardkv", "datastore"] {
        let output = store.run(&line.replace("txn2pc", layer));
        assert_fails(&output, EXIT_ENVIRONMENT, "belongs to `synod serve txn2pc`");
    }
}

#[test]
#[ignore = "long"]
fn group_joins_a_silent_store_only_if_the_operator_vouches_for_its_layer() {
    let mut store = TestCluster::launch(Topology::Sharded(vec![vec![1], vec![2]]));
    store.run_ok(&format!("shard join --wait {}", join_flags(&store, 1)));
    for node in 11..=13 {
        store.kill(NodeId(node)).unwrap();
    }

    let join = format!("shard join {}", join_flags(&store, 2));
    assert_fails(&store.run(&join), EXIT_ENVIRONMENT, "its layer is unknown");
    store.run_ok(&format!("{join} --same-layer"));
    store.run_ok("shard leave --group 1 --lost");
    store.run_ok("put k v");
}

#[test]
fn replica_of_another_layer_is_refused_by_its_group() {
    let mut store = TestCluster::unstarted(Topology::Sharded(vec![vec![1]]));
    for (layer, nodes) in [("txn2pc", &[1, 2, 3, 11, 12][..]), ("shardkv", &[13])] {
        store.shard_layer = layer;
        for node in nodes {
            store.start(NodeId(*node)).unwrap();
        }
    }
    let is_refused = || store.log(NodeId(13)).contains("does not provide this service");
    wait_until("the replica is refused", is_refused);
}
