//! The output and the exit codes of the commands for a store with one group.

use std::process::Stdio;

use serde_json::json;

use crate::harness::{
    BackgroundProcess, EXIT_ENVIRONMENT, EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_USAGE, NODES,
    TestCluster, assert_fails, assert_ok, exit_code, json_lines, program, run, stderr, stdout,
};

#[test]
fn commands_print_plain_text_and_json() {
    let store = TestCluster::kv();
    let first: u64 = store.run_ok("put a -1").parse().unwrap();
    let version = |writes: u64| (first + writes).to_string();
    assert_eq!(store.run_json("append a 2")["version"], version(1));
    assert_eq!(store.run_ok("get a"), "-12");
    assert_eq!(store.run_json("get a"), json!({"key": "a", "value": "-12", "version": version(1)}));
    assert_fails(&store.run("cas a 4 --if-value x"), EXIT_REFUSED, "the comparison failed");
    assert_fails(&store.run("cas a 4 --if-absent"), EXIT_REFUSED, "the comparison failed");
    assert_eq!(store.run_ok("cas a 4 --if-value -12"), version(2));
    assert_eq!(store.run_ok(&format!("cas a 5 --if-version {}", version(2))), version(3));
    assert_eq!(store.run_json("cas b 6 --if-absent")["version"], version(4));
    assert_eq!(store.run_ok("mset c 7 d 8"), format!("{}\n{}", version(5), version(6)));
    assert_eq!(
        store.run_json("mset c 'ö\n\x1b[2J' d 9"),
        json!({"key": "d", "version": version(8)})
    );
    assert_fails(&store.run("mset a 1 b"), EXIT_USAGE, "has no value");
    assert_eq!(store.run_ok("mget d a"), "d\t9\na\t5");
    assert_eq!(store.run_json("mget d a")["value"], "5");
    assert!(store.run_ok("mget c -o table").starts_with(r"c = ö\n\u{1b}[2J "));
    let missing = store.run("mget x a y -o json");
    assert_fails(&missing, EXIT_NOT_FOUND, r#"key not found: "x", "y""#);
    assert_eq!(json_lines(&stdout(&missing))[0], json!({"key": "x", "value": null}));
    assert_eq!(store.run_ok("scan --prefix b"), "b\t6");
    assert_eq!(store.run_ok("scan --limit 2 --keys-only").len(), "a\nb".len());
    assert_eq!(store.run_ok("delete a"), "");
    assert_eq!(store.run_json("delete b")["deleted"], true);
    check_limits(&store, kvpaxos::MAX_VALUE);

    // As in `synod scan | head`: a closed pipe is not an error.
    let mut scan = store.command("scan");
    let mut scan = scan.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(scan.stdout.take());
    let output = scan.wait_with_output().unwrap();
    assert_eq!((exit_code(&output), stderr(&output)), (0, String::new()));
}

/// Checks the errors that all stores share: missing keys and size limits. The key `a` must not
/// exist.
pub(crate) fn check_limits(store: &TestCluster, max_value: usize) {
    assert_fails(&store.run("get a"), EXIT_NOT_FOUND, "key not found");
    assert_fails(&store.run("delete a"), EXIT_NOT_FOUND, "key not found");
    for (excess, exit) in [(0, 0), (1, 4)] {
        assert_eq!(exit_code(&store.run(&format!("put {} v", "k".repeat(1024 + excess)))), exit);
        assert_eq!(
            exit_code(&store.run_with_stdin("put long -", "v".repeat(max_value + excess))),
            exit
        );
    }
    assert_fails(&store.run("append long v"), EXIT_REFUSED, "not applied");
    assert_eq!(store.run_ok("get long").len(), max_value);
}

#[test]
fn status_is_colored_only_if_terminal_allows() {
    let store = TestCluster::kv();
    store.wait_for_status("leads, 3 of 3 nodes up, 1 more can fail");
    let text = store.run_ok("status");
    let json = json_lines(&store.run_ok("status -o json"));
    assert!(text.starts_with("healthy: node ") && text.lines().count() == 7, "{text}");
    assert!(json[2]["replica"]["me"] == 3 && json[3]["healthy"] == true, "{json:?}");
    // An empty NO_COLOR counts as unset, so only the first case is colored.
    for (name, value) in [("NO_COLOR", ""), ("NO_COLOR", "1"), ("TERM", "dumb")] {
        let line = format!("status --addr {}", store.peers);
        let Some(terminal) = BackgroundProcess::start_on_terminal(&line, &[(name, value)]) else {
            return;
        };
        let (exit, output) = terminal.wait_for_exit();
        assert_eq!((exit, output.contains('\x1b')), (0, value.is_empty()), "{output:?}");
    }
}

#[test]
fn group_without_leader_is_unhealthy() {
    let mut store = TestCluster::kv();
    let _nodes = store.isolate("serve kvpaxos", NODES);
    store.wait_for_status("not serving: no leader, 3 of 3 nodes up");
    assert_eq!(store.status()["healthy"], false);
}

#[test]
fn consecutive_numbers_are_printed_as_ranges() {
    assert_eq!(cluster::overview::format_ranges([0, 1, 2, 5, 7, 8]), "0-2,5,7-8");
    assert_eq!(cluster::overview::format_ranges([]), "");
}

#[test]
fn version_and_completions_need_no_store() {
    assert_eq!(assert_ok(&run("version")), env!("CARGO_PKG_VERSION"));
    assert!(assert_ok(&run("version --verbose")).contains("log_format"));
    assert_eq!(json_lines(&assert_ok(&run("version -o json")))[0]["max_key_bytes"], 1024);
    for shell in ["bash", "zsh", "fish"] {
        let script = assert_ok(&run(&format!("completions {shell}")));
        assert!(["scan", "snapshot-size"].iter().all(|word| script.contains(word)), "{shell}");
    }
    let check = ["-c", r#""$0" completions bash | bash -n"#, crate::harness::synod_path()];
    assert_ok(&program("bash").args(check).output().unwrap());
}

#[test]
fn invalid_command_lines_are_usage_errors() {
    for (line, message) in [
        ("--nonsense", "--nonsense"),
        ("get k --addr db1:port", "db1:port"),
        ("get k --addr 7001", "expected HOST or HOST:PORT"),
        ("serve kvpaxos --id 1", "--peers"),
        ("serve kvpaxos --id 1 --peers 2=h:1 --data d", "lacks node 1"),
        ("serve shardkv --groups 1,0", "'0'"),
        ("shard init --shards 5000", "5000"),
        ("chaos --replace --store kv", "--replace"),
        ("txn status nonsense", "nonsense"),
        ("serve viewservice --listen h:1", "--data is missing"),
        ("serve pbservice --view h:1 --id 0", "'0'"),
        ("serve pbservice --view h:1 --id 1", "either --durable with --data, or --in-memory"),
        ("serve pbservice --view h:1 --id 1 --durable --in-memory", "either --durable"),
        ("serve pbservice --view h:1 --id 1 --in-memory --data d", "need --durable"),
        ("serve pbservice --view h:1 --id 1 --in-memory --bootstrap", "need --durable"),
        ("serve pbservice --view h:1 --id 1 --durable", "--data is missing"),
        ("serve pbservice --view h:1 --id 1 --listen 0.0.0.0:0", "set --advertise"),
        ("serve pbservice --view h --id 1 --advertise h", "--advertise has no port"),
        ("serve pbservice --view h:1 --id 1 --advertise [::]:7101", "set --advertise"),
    ] {
        assert_fails(&run(line), EXIT_USAGE, message);
    }
}

#[test]
fn check_renders_history_and_faults_as_html() {
    let host = TestCluster::unstarted(process_cluster::Topology::Kv);
    let history = r#"{"mark":"killed replica 2","at":2,"until":9,"kind":"kill"}
{"id":1,"client":1,"call":1,"return":2,"op":"put","key":"a","value":"x","outcome":"ok"}
{"id":2,"client":1,"call":3,"return":4,"op":"get","key":"a","outcome":"ok","result":null}"#;
    assert_eq!(exit_code(&host.run_with_stdin("check history /dev/stdin --html page", history)), 1);
    let page = std::fs::read_to_string(host.dir.path().join("page")).unwrap();
    assert!(page.contains("killed replica 2") && page.contains("not linearizable"));
    assert_fails(
        &host.run_with_stdin("check history /dev/stdin --html absent/page", history),
        EXIT_ENVIRONMENT,
        "absent/page",
    );
}
