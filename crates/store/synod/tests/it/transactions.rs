//! What the commands report about transactions that they cannot reach or cannot check.

use process_cluster::Topology;
use protocol::{Gid, NodeId};
use rustix::process::Signal;

use crate::harness::{
    BackgroundProcess, EXIT_CHECK_FAILED, EXIT_ENVIRONMENT, EXIT_REFUSED, EXIT_UNKNOWN,
    TestCluster, assert_fails, exit_code, json_lines, signal, stderr, stdout, wait_until,
};

#[test]
fn history_passes_exactly_if_all_of_it_was_checked() {
    let host = TestCluster::unstarted(Topology::Kv);
    let append = r#""op":"txn","ops":[["append","list","1"]]"#;
    let read = r#""op":"txn","ops":[["r","list",["1"]]]"#;
    let put = r#""op":"put","key":"a","value":"x""#;
    let get = r#""op":"get","key":"a","result":"x""#;
    let unwritten_read = r#""op":"txn","ops":[["w","b","1"],["r","c","never written"]]"#;
    let unwritten_get = r#""op":"get","key":"list","result":"never written""#;

    for (operations, verdict, exit) in [
        (&[append, read][..], "pass", 0),
        (&[put, get, unwritten_read], "unknown", EXIT_CHECK_FAILED),
        (&[put, get, append, unwritten_get], "unknown", EXIT_CHECK_FAILED),
    ] {
        let line = |(id, operation)| {
            format!(
                r#"{{"id":{id},"client":1,"call":{id}0,"return":{id}1,"outcome":"ok",{operation}}}"#
            )
        };
        let history = (1..).zip(operations).map(line).collect::<Vec<_>>().join("\n");

        let output = host.run_with_stdin("check history /dev/stdin -o json", &history);
        assert_eq!(exit_code(&output), exit, "{history}");
        assert_eq!(json_lines(&stdout(&output))[0]["verdict"], verdict, "{history}");
    }
}

#[test]
fn pending_lists_reachable_groups_while_one_is_away() {
    let mut store = TestCluster::launch(Topology::Sharded(vec![vec![1], vec![2]]));
    store.run_ok("shard init --shards 2");
    let [first, second] = [1, 2].map(|gid| store.members(Gid(gid)));
    store
        .run_ok(&format!("shard join --wait --group 1 --peers {first} --group 2 --peers {second}"));
    let first_group = [11, 12, 13].map(NodeId);
    // The keys cover both shards.
    let steps: String = (0..16).map(|key| format!(" 'add key{key} 1'")).collect();

    // A transaction is in doubt only if it has been sent, so the shell connects before the group stops.
    let mut shell = BackgroundProcess::start(&mut store.command("shell --timeout 2s"));
    shell.send_input(&format!("txn{steps}\n"));
    shell.wait_for_output("key15");
    wait_until("the first transaction is decided", || store.run_ok("txn pending").is_empty());
    for node in first_group {
        signal(store.pid(node).unwrap(), Signal::STOP);
    }
    shell.send_input(&format!("txn{steps}\n"));
    shell.wait_for_output("outcome unknown");
    drop(shell);
    for node in first_group {
        store.kill(node).unwrap();
    }

    // This one cannot have reached group 1, so it aborts.
    let other_steps = steps.replace("key", "other");
    let output = store.run(&format!("txn run --timeout 2s{other_steps}"));
    assert_fails(&output, EXIT_ENVIRONMENT, "not applied");

    let is_listed = || {
        let output = store.run("txn pending --timeout 500ms -o json");
        assert_eq!(exit_code(&output), EXIT_ENVIRONMENT);
        stderr(&output).contains("group 1 did not answer")
            && stdout(&output).contains(r#""group":2"#)
    };
    wait_until("group 2 lists the transaction", is_listed);
    // Group 1 may have committed any of these, so they are neither "pending" nor "not applied".
    let listed = json_lines(&stdout(&store.run("txn pending --timeout 2s -o json")));
    let handle = listed[0]["transaction"].as_str().unwrap();
    for (command, handle) in [("status", handle), ("resolve", handle), ("status", "99.1")] {
        let output = store.run(&format!("txn {command} {handle} --timeout 500ms"));
        assert_fails(&output, EXIT_UNKNOWN, "outcome unknown: a server needed");
    }
    // Group 2 cannot hand its shard over to the dead group, so it keeps the transaction.
    store.run_ok("shard leave --group 2 --drain=false");
    wait_until("the draining group lists the transaction", is_listed);

    // Group 1 has never voted.
    for node in first_group {
        store.start(node).unwrap();
    }
    let resolve = format!("txn resolve {handle}");
    wait_until("the transaction aborts", || exit_code(&store.run(&resolve)) == EXIT_REFUSED);
}

#[test]
fn invented_handle_is_unknown_and_resolving_it_harms_no_later_client() {
    let store = TestCluster::launch(Topology::Sharded(vec![vec![1]]));
    store.run_ok("shard init --shards 1");
    store.run_ok(&format!("shard join --wait --group 1 --peers {}", store.members(Gid(1))));
    for handle in ["1.1", "1.1@0", "1.1@7"] {
        for command in ["status", "resolve"] {
            let output = store.run(&format!("txn {command} {handle}"));
            assert_eq!((exit_code(&output), &stdout(&output)[..]), (EXIT_UNKNOWN, "unknown"));
        }
    }
    // This is request 1 of the client with number 1.
    store.run_ok("put k v");
}
