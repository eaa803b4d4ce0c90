//! `synod demo` and `synod chaos`: their verdicts, their histories, and their cleanup.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};

use history_checker::{Invocation, Operation, ReturnValue};
use process_cluster::{Partition, Processes, REPLICAS, Recorder, Workload, cluster};
use protocol::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use synod::Client;

use crate::{
    harness::{
        BackgroundProcess, EXIT_ENVIRONMENT, MAX_OUTAGE, assert_fails, assert_ok, exit_code,
        lacks_linux, stderr, stdout, synod_path, tempdir, wait_until,
    },
    monitoring::get,
};

#[path = "../../examples/quickstart.rs"]
mod quickstart;

/// The fewest operations that a short run must complete per client: about 1,000 for 16 clients.
const MIN_OPS_PER_CLIENT: u64 = 63;
const SEED: u64 = 1;

/// Lets `demo` and `chaos` tolerate [`MAX_OUTAGE`], except in a soak run.
fn with_max_outage(line: &str) -> String {
    let has_faults = line.starts_with("demo") || line.starts_with("chaos");
    if has_faults && !line.contains("--max-outage") && !simulator::is_soak() {
        format!("{line} --max-outage {MAX_OUTAGE:?}")
    } else {
        line.to_owned()
    }
}

/// Builds a `synod` command with `dir` as its working and temporary directory.
fn command(dir: &Path, arguments: &str) -> Command {
    let mut command = crate::harness::command(&with_max_outage(arguments));
    command.current_dir(dir).env("TMPDIR", dir).stdin(Stdio::null());
    command
}

pub(crate) fn run(dir: &Path, arguments: &str) -> Output {
    command(dir, arguments).output().expect("the binary starts")
}

/// Asserts that a run passed, and returns its JSON report.
#[track_caller]
pub(crate) fn assert_passed(output: &Output) -> Value {
    let report: Value = serde_json::from_str(&assert_ok(output)).expect("one object");
    assert_eq!(report["verdict"], "pass", "{report}");
    report
}

/// Returns the processes whose command line contains `dir`. Finds none without `/proc`.
fn processes_in(dir: &Path) -> Vec<Pid> {
    let matching = |entry: fs::DirEntry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let id = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        line.contains(dir.to_str()?).then_some(id)
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(matching).collect()
}

#[track_caller]
pub(crate) fn assert_cleaned_up(dir: &Path) {
    assert_eq!(processes_in(dir), []);
    assert_eq!(fs::read_dir(dir).expect("the directory exists").count(), 0);
}

/// Runs a short demo and compares its output with a documented session, except numbers and paths.
fn assert_demo_matches_docs(dir: &Path, flags: &str, page: &str, session: &str) {
    let output = run(dir, &format!("demo --no-shell --seed 1 --clients 2 --pause 200ms {flags}"));
    let printed = format!("{}\n{}", stderr(&output), stdout(&output));
    assert_eq!(exit_code(&output), 0, "{printed}");
    let ops = printed
        .rsplit_once("pass: ")
        .and_then(|(_, summary)| summary.split(' ').next()?.parse().ok());
    assert!(ops.is_some_and(|ops: u64| ops >= 2 * MIN_OPS_PER_CLIENT), "{printed}");

    let text = fs::read_to_string(Path::new("../../..").join(page)).expect("the page exists");
    let (_, rest) = text.split_once(&format!("<!-- session: {session} -->")).expect("a session");
    // Take the code block without its language tag and its command line.
    let documented = rest.split("```").nth(1).and_then(|block| block.splitn(3, '\n').nth(2));

    let stable_words = |text: &str| -> Vec<String> {
        let is_stable = |word: &&str| !word.contains(|c: char| c == '/' || c.is_ascii_digit());
        text.split_whitespace().filter(is_stable).map(str::to_owned).collect()
    };
    assert!(
        documented.map(stable_words) == Some(stable_words(&printed)),
        "update {page}:\n{printed}"
    );
}

/// The demo's verdict includes how long a key was unavailable, and seven nodes need both cores.
#[test]
#[ignore = "long"]
fn timing_sharded_demo_matches_docs() {
    let dir = tempdir();
    assert_demo_matches_docs(dir.path(), "--store shard", "docs/reference/tools.md", "demo");
    assert_cleaned_up(dir.path());
}

#[test]
fn pb_demo_passes_and_tampered_history_fails() {
    let dir = tempdir();
    let dir = dir.path();
    let check = "check history history -o json";
    assert_demo_matches_docs(
        dir,
        "--store pb --history history",
        "docs/guides/serve.md",
        "demo pb",
    );
    assert_eq!(assert_passed(&run(dir, check))["seed"], 1);

    let history = fs::read_to_string(dir.join("history")).expect("a history");
    for mark in ["from the clients", "killed node 0", "is primary"] {
        assert!(history.contains(mark), "{mark} is not recorded");
    }
    // Remove the last append from the final read of client 1, whose values start with "1.".
    let final_read = history.lines().rfind(|line| line.contains("client/001")).expect("a read");
    let mut forged: Value = serde_json::from_str(final_read).expect("an object");
    let appends = forged["result"].as_str().and_then(|value| value.rsplit_once("1."));
    forged["result"] = appends.expect("appends").0.into();
    let history = history.replace(final_read, &forged.to_string());
    fs::write(dir.join("history"), history).expect("written");
    let output = run(dir, check);
    assert_eq!(exit_code(&output), 1);
    assert!(stdout(&output).contains(r#""linearizable":"fail""#), "{}", stdout(&output));
    assert!(stderr(&output).contains("client/001"), "{}", stderr(&output));
    assert_fails(&run(dir, "check history missing.jsonl"), EXIT_ENVIRONMENT, "missing.jsonl");
}

#[test]
fn demo_opens_shell_after_verdict() {
    let dir = tempdir();
    let variables =
        [("TMPDIR", dir.path().to_str().expect("UTF-8")), ("SYNOD_CONFIG", "ignored.toml")];
    let arguments = "demo --store kv --clients 2 --pause 100ms";
    let Some(mut demo) =
        BackgroundProcess::start_on_terminal(&with_max_outage(arguments), &variables)
    else {
        return;
    };

    for text in ["killed node", "restarted", "cut off", "took over", "never unavailable", "synod> "]
    {
        demo.wait_for_output(text);
    }

    demo.send_input("put key left\rappend key right\rget key\r");
    demo.wait_for_output("leftright");
    demo.wait_for_output("synod> ");

    demo.send_input("quit\r");
    let (exit, output) = demo.wait_for_exit();
    assert_eq!(exit, 0, "{output}");
    assert_cleaned_up(dir.path());
}

#[test]
#[ignore = "long"]
fn timing_shard_moves_and_node_leaves_at_prompt_of_sharded_demo() {
    let dir = tempdir();
    let variables = [("TMPDIR", dir.path().to_str().expect("UTF-8"))];
    let arguments = "demo --clients 2 --pause 100ms";
    let Some(mut demo) =
        BackgroundProcess::start_on_terminal(&with_max_outage(arguments), &variables)
    else {
        return;
    };

    // Each step has its own time limit.
    for text in [
        "run on nodes",
        "for good",
        "replaced",
        "formed group 2",
        "moved to",
        "restarted",
        "took over",
        "synod> ",
    ] {
        demo.wait_for_output(text);
    }

    let output = demo.output();
    let url = output.split_once("http://").and_then(|(_, rest)| rest.split_once('/'));
    let (console, _) = url.expect("an address");
    wait_until("the console has outlasted the faults", || {
        get(console, "/v1/status").body.contains("healthy: 6 of 6")
    });

    for line in [
        "shard move --shard 0 --group 2 --wait",
        "shard move --shard 0 --group 1 --wait",
        "node remove 5",
        "node list",
    ] {
        demo.send_input(&format!("{line}\r"));
        demo.wait_for_output(line);
        demo.wait_for_output("\n");
        demo.wait_for_output("synod> ");
    }

    demo.send_input("quit\r");
    let (exit, output) = demo.wait_for_exit();
    assert!(exit == 0 && !output.contains("error") && output.contains("spare"), "{output}");
    assert_cleaned_up(dir.path());
}

#[test]
fn bank_workload_survives_kills_and_shard_moves() {
    let dir = tempdir();
    let (seconds, clients) = if simulator::is_soak() { (60, 16) } else { (10, 4) };
    let chaos = format!("chaos --store shard --duration {seconds}s --clients {clients} --seed 3");
    let report = assert_passed(&run(dir.path(), &format!("{chaos} --history history -o json")));
    assert_eq!(report["repeat"], format!("synod {chaos}"));
    for check in ["one_owner", "conserved", "serializable", "settled"] {
        assert_eq!(report["checks"][check], "pass", "{report}");
    }

    for (name, short_minimum, soak_minimum) in [
        // Six of the kills hit the new groups.
        ("kills", 7, 16),
        ("moves", 2, 15),
        ("ops", 1001, 1001),
        ("transfers", 84, 501),
        ("interactive_transfers", 5, 30),
        ("audits", 11, 11),
    ] {
        let minimum = if simulator::is_soak() { soak_minimum } else { short_minimum };
        assert!(report[name].as_u64().is_some_and(|count| count >= minimum), "{name}: {report}");
    }

    // After 32 list transactions, list 8 replaces list 0, so that no list grows long.
    let history = fs::read_to_string(dir.path().join("history")).expect("a history");
    let list_txns: Vec<_> = history.lines().filter(|line| line.contains("ledger/")).collect();
    let late_uses = list_txns.iter().skip(32).filter(|line| line.contains("ledger/0")).count();
    // Half as many clients run transactions, and all but one of them may have had one in flight.
    assert!(!list_txns.is_empty() && late_uses < clients / 2, "{late_uses} of {}", list_txns.len());
}

#[tokio::test]
async fn replica_check_includes_shardmaster() {
    let mut store = crate::sharded::start_two_groups();
    let connections = cluster::connect(&store, SEED);
    let process_cluster::Connections::Shard(sharded) = &connections else { unreachable!() };
    let leader =
        cluster::wait_for_leader(sharded.shardkv().master(), None).await.expect("a leader");
    let follower = NodeId(leader.0 % REPLICAS + 1);
    store.kill(follower).expect("killed");
    let mut check = std::pin::pin!(cluster::check_replicas_equal(&connections));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut check).await.is_err());
    store.start(follower).expect("restarted");
    check.await.expect("equal states");
}

#[test]
fn chaos_keeps_data_history_and_page_on_request() {
    let dir = tempdir();
    let chaos =
        "chaos --store kv --duration 3s --clients 4 --seed 3 --dir data --history history -o json";
    let report = assert_passed(&run(dir.path(), &format!("{chaos} --html page")));
    let page = fs::read_to_string(dir.path().join("page")).expect("a page");
    let checked = format!("{} single-key operations: linearizable", report["ops"]);
    for text in [&checked, "killed node", "--seed 3"] {
        assert!(page.contains(text), "the page lacks {text}");
    }
    assert!(report["kills"].as_u64() >= Some(1), "{report}");
    assert!(report["ops"].as_u64() >= Some(4 * MIN_OPS_PER_CLIENT), "{report}");
    assert_eq!(
        assert_passed(&run(dir.path(), "check history history -o json"))["ops"],
        report["ops"]
    );
    assert_fails(&run(dir.path(), chaos), EXIT_ENVIRONMENT, "is not empty");
}

#[test]
fn ctrl_c_stops_demo_and_nodes() {
    let dir = tempdir();
    let variables = [("TMPDIR", dir.path().to_str().expect("UTF-8"))];
    let arguments = "demo --store kv --pause 1m";
    let Some(mut demo) =
        BackgroundProcess::start_on_terminal(&with_max_outage(arguments), &variables)
    else {
        return;
    };
    demo.wait_for_output("clients read and write");
    demo.send_input("\u{3}");
    assert_eq!(demo.wait_for_exit().0, 130);
    assert_cleaned_up(dir.path());
}

#[test]
fn signal_leaves_no_process_and_no_file() {
    if lacks_linux("/proc") {
        return;
    }
    let dir = tempdir();
    for (arguments, nodes, signal, exit) in
        [("chaos", 9, Signal::TERM, 143), ("bench --duration 60s", 3, Signal::HUP, 129)]
    {
        let child = command(dir.path(), arguments).stderr(Stdio::piped()).spawn().expect("started");
        wait_until("the nodes run", || processes_in(dir.path()).len() == nodes);
        kill_process(Pid::from_child(&child), signal).expect("sent");
        assert_eq!(exit_code(&child.wait_with_output().expect("the process exits")), exit);
        assert_cleaned_up(dir.path());
    }
}

#[test]
fn nodes_exit_when_demo_is_killed() {
    if lacks_linux("/proc") {
        return;
    }
    let dir = tempdir();
    let mut demo = BackgroundProcess::start(&mut command(dir.path(), "demo --store kv --pause 1m"));
    wait_until("the nodes run", || processes_in(dir.path()).len() == 3);
    demo.child.kill().expect("sent");
    wait_until("the nodes have exited", || processes_in(dir.path()).is_empty());
}

#[test]
fn unexpected_node_exit_fails_run_and_keeps_logs() {
    if lacks_linux("/proc") {
        return;
    }
    let dir = tempdir();
    let child = command(dir.path(), "chaos --store kv --clients 1").stderr(Stdio::piped()).spawn();
    wait_until("the nodes run", || processes_in(dir.path()).len() == 3);
    kill_process(processes_in(dir.path())[0], Signal::KILL).expect("sent");
    let output = child.and_then(|child| child.wait_with_output()).expect("the process exits");
    let errors = stderr(&output);
    assert!(exit_code(&output) == 1 && errors.contains("exited with signal"), "{errors}");
    let kept = errors.lines().find_map(|line| line.split_once("logs and data are in "));
    let (_, dir) = kept.expect("a hint");
    assert!(Path::new(dir).join("node-1.log").exists());
}

#[virtual_time::test]
async fn waiting_for_dead_cluster_times_out() {
    let nodes = Processes::new(Path::new("unused"), REPLICAS).expect("ports");
    let process_cluster::Connections::Kv(group) = cluster::connect(&nodes, SEED) else {
        unreachable!()
    };
    let error = cluster::wait_for_leader(&group, None).await.expect_err("no node runs");
    assert!(error.message.contains("waiting for a leader"), "{error}");
}

#[tokio::test]
async fn unrecorded_write_fails_checks() {
    let dir = tempdir();
    let mut nodes =
        Processes::new(dir.path(), REPLICAS).expect("ports").with_program(Path::new(synod_path()));
    cluster::start(&mut nodes, 1, None).await.expect("a store");
    let connections = cluster::connect(&nodes, SEED);

    let recorder = Recorder::new();
    let clients = 4;
    let load = async {
        let workload = Workload::start(&recorder, &connections, SEED, clients);
        while recorder.operations().len() < 100 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        workload.stop().await
    };
    tokio::task::LocalSet::new().run_until(load).await;

    let mut unrecorded = Client::new(&connections.clone().into(), SEED + 1, cluster::TIMEOUT);
    for (key, expected_failures) in
        [("unused", ""), ("shared/07", "linearizable"), ("client/002/0", "linearizable durable")]
    {
        unrecorded.put(key.into(), "other".into()).await.expect("written");
        let checks = process_cluster::run_checks(&recorder, &connections, clients).await;
        let failed: Vec<_> =
            checks.iter().filter(|check| check.result.is_err()).map(|check| check.name).collect();
        assert_eq!(failed.join(" "), expected_failures);
    }
}

/// The demo tests cover the other kinds of partition: they wait for the resulting failovers.
#[tokio::test]
async fn partition_stalls_clients_until_it_heals() {
    let dir = tempdir();
    let mut nodes =
        Processes::new(dir.path(), 1).expect("a port").with_program(Path::new(synod_path()));
    nodes.use_proxy(Duration::ZERO, None).expect("a proxy");
    cluster::start(&mut nodes, 1, None).await.expect("a store");
    let mut client = Client::new(&cluster::connect(&nodes, SEED).into(), SEED, cluster::TIMEOUT);
    client.get("key".into()).await.expect("connected");
    nodes.partition(Partition::FromClients(NodeId(1)));
    let mut get = std::pin::pin!(client.get("key".into()));
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut get).await.is_err());
    nodes.partition(Partition::None);
    get.await.expect("healed");
}

#[test]
fn replies_for_other_keys_do_not_hide_outage() {
    let get = |key: &str, at| Operation::invoked(at, at, at, Invocation::Get { key: key.into() });
    let served = |key, at| get(key, at).completed(at + 1, ReturnValue::Value(None));
    let mut history: Vec<_> = (0..100).map(|at| served("up", at)).collect();
    history.extend([served("down", 5), get("down", 10).failed(20), get("down", 20)]);
    assert_eq!(process_cluster::longest_outage(&history, 100, &[]).as_nanos(), 90);
    history.push(served("down", 59));
    assert_eq!(process_cluster::longest_outage(&history, 100, &[]).as_nanos(), 50);
    assert_eq!(process_cluster::longest_outage(&history, 100, &[0..15, 40..70]).as_nanos(), 25);
}

#[test]
fn outage_beyond_limit_fails_run() {
    let dir = tempdir();
    let output =
        run(dir.path(), "chaos --store kv --duration 0s --clients 1 --max-outage 1us -o json");
    let report: Value = serde_json::from_str(&stdout(&output)).expect("one object");
    assert!(report["checks"]["available"] == "fail" && report["kills"] == 1, "{report}");
    assert_eq!(exit_code(&output), 1);
}

#[test]
fn quickstart_example_runs() {
    quickstart::quickstart(Path::new(synod_path())).expect("the example succeeds");
}

/// The first turn is that of the first set, which also holds the registry and the shardmaster.
/// On a busy machine that turn can take up the whole run, so a longer run follows.
#[test]
#[ignore = "long"]
fn chaos_wipes_nodes_of_sharded_store() {
    let dir = tempdir();
    for duration in ["20s", "60s", "180s"] {
        let chaos = format!("chaos --replace --clients 4 -o json --duration {duration}");
        let report = assert_passed(&run(dir.path(), &chaos));
        assert!(report["interruption_ms"]["p99"].as_f64() > Some(0.0), "{report}");
        if report["changes"].as_u64() >= Some(2) {
            return;
        }
    }
    panic!("no run replaced a second node");
}
