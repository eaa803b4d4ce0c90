//! `synod demo` and `synod chaos`: their verdicts, their histories, and their cleanup.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};

use protocol::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use synod::{
    processes::Processes,
    store::Client,
    trial::{Recorder, Workload, cluster, proxy::Partition, verdict},
};

use crate::tool::{Background, SYNOD, code, ok, refused, stderr, stdout, tempdir, until};

#[path = "../../examples/tour.rs"]
mod tour;

/// The fewest operations in a short run: more than 1000 for the default of 16 clients.
const MIN_OPS_PER_CLIENT: u64 = 63;

/// The binary with these arguments, and `dir` as its working and temporary directory.
fn command(dir: &Path, arguments: &str) -> Command {
    let mut command = crate::tool::command(arguments);
    command.current_dir(dir).env("TMPDIR", dir).stdin(Stdio::null());
    command
}

pub(crate) fn run(dir: &Path, arguments: &str) -> Output {
    command(dir, arguments).output().expect("the binary starts")
}

/// The JSON report of a run that must pass.
#[track_caller]
pub(crate) fn passed(output: &Output) -> Value {
    let report: Value = serde_json::from_str(&ok(output)).expect("one object");
    assert_eq!(report["verdict"], "pass", "{report}");
    report
}

/// The processes whose command line names `dir`.
fn processes_in(dir: &Path) -> Vec<Pid> {
    let matching = |entry: fs::DirEntry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let id = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        line.contains(dir.to_str()?).then_some(id)
    };
    fs::read_dir("/proc").expect("procfs").flatten().filter_map(matching).collect()
}

#[track_caller]
pub(crate) fn assert_nothing_is_left(dir: &Path) {
    assert_eq!(processes_in(dir), []);
    assert_eq!(fs::read_dir(dir).expect("it exists").count(), 0);
}

/// Runs a short demo and compares its output with a documented session, except numbers and paths.
fn assert_demo_is_as_documented(dir: &Path, flags: &str, page: &str, session: &str) {
    let output = run(dir, &format!("demo --no-shell --seed 1 --clients 2 --pause 200ms {flags}"));
    let printed = format!("{}\n{}", stderr(&output), stdout(&output));
    assert_eq!(code(&output), 0, "{printed}");
    let ops = printed.rsplit_once("pass: ").and_then(|(_, it)| it.split(' ').next()?.parse().ok());
    assert!(ops >= Some(2 * MIN_OPS_PER_CLIENT), "{printed}");
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(page));
    let text = text.expect("the page exists");
    let (_, rest) = text.split_once(&format!("<!-- session: {session} -->")).expect("a session");
    let documented = rest.split("```").nth(1).and_then(|block| block.splitn(3, '\n').nth(2));
    let words = |text: &str| -> Vec<String> {
        let is_stable = |word: &&str| !word.contains(|c: char| c == '/' || c.is_ascii_digit());
        text.split_whitespace().filter(is_stable).map(str::to_owned).collect()
    };
    assert!(documented.map(words) == Some(words(&printed)), "update {page}:\n{printed}");
}

#[test]
fn sharded_demo_passes_as_in_the_readme() {
    let dir = tempdir();
    assert_demo_is_as_documented(dir.path(), "--layer shard", "README.md", "demo");
    assert_nothing_is_left(dir.path());
}

#[test]
fn primary_backup_demo_passes_and_its_history_fails_once_an_append_is_removed() {
    let dir = tempdir();
    let (dir, check) = (dir.path(), "check history history -o json");
    assert_demo_is_as_documented(dir, "--layer pb --history history", "docs/tools.md", "demo pb");
    assert_eq!(passed(&run(dir, check))["seed"], 1);

    let history = fs::read_to_string(dir.join("history")).expect("a history");
    for mark in ["from the clients", "killed node 0", "is primary"] {
        assert!(history.contains(mark), "{mark} is not recorded");
    }
    let final_read = history.lines().rfind(|line| line.contains("client/001")).expect("a read");
    let mut forged: Value = serde_json::from_str(final_read).expect("an object");
    let appends = forged["result"].as_str().and_then(|value| value.rsplit_once("1."));
    forged["result"] = appends.expect("appends").0.into();
    let history = history.replace(final_read, &forged.to_string());
    fs::write(dir.join("history"), history).expect("written");
    let output = run(dir, check);
    assert_eq!(code(&output), 1);
    assert!(stdout(&output).contains(r#""linearizable":"fail""#), "{}", stdout(&output));
    assert!(stderr(&output).contains("client/001"), "{}", stderr(&output));
    refused(&run(dir, "check history missing.jsonl"), 6, "missing.jsonl");
}

#[test]
fn demo_opens_a_shell_after_its_verdict() {
    let dir = tempdir();
    let variables = [("TMPDIR", dir.path().to_str().expect("UTF-8"))];
    let arguments = "demo --layer kv --clients 2 --pause 100ms";
    let Some(mut demo) = Background::terminal(arguments, &variables) else { return };
    for text in ["killed node", "restarted", "cut off", "took over", "never unavailable", "synod> "]
    {
        demo.shows(text);
    }
    demo.types("put key left\rappend key right\rget key\r");
    demo.shows("leftright");
    demo.shows("synod> ");
    demo.types("quit\r");
    let (exit, shown) = demo.ends();
    assert_eq!(exit, 0, "{shown}");
    assert_nothing_is_left(dir.path());
}

#[test]
fn bank_survives_kills_and_moves() {
    let dir = tempdir();
    let (seconds, clients) = if sim::is_soak() { (60, 16) } else { (10, 4) };
    let chaos = format!("chaos --store shard --seconds {seconds} --clients {clients} --seed 3");
    let report = passed(&run(dir.path(), &format!("{chaos} -o json")));
    assert_eq!(report["repeat"], format!("synod {chaos}"));
    for check in ["one_owner", "conserved", "serializable", "settled"] {
        assert_eq!(report["checks"][check], "pass", "{report}");
    }
    for (name, in_ten_seconds, in_a_minute) in [
        ("kills", 1, 10),
        ("moves", 2, 15),
        ("ops", 1001, 1001),
        ("transfers", 84, 501),
        ("interactive_transfers", 5, 30),
        ("audits", 11, 11),
    ] {
        let least = if sim::is_soak() { in_a_minute } else { in_ten_seconds };
        assert!(report[name].as_u64() >= Some(least), "{name}: {report}");
    }
}

#[test]
fn chaos_on_one_group_keeps_its_data_and_history_on_request() {
    let dir = tempdir();
    let chaos = "chaos --seconds 3 --clients 4 --seed 3 --dir data --history history -o json";
    let report = passed(&run(dir.path(), chaos));
    assert!(report["kills"].as_u64() >= Some(1), "{report}");
    assert!(report["ops"].as_u64() >= Some(4 * MIN_OPS_PER_CLIENT), "{report}");
    assert_eq!(passed(&run(dir.path(), "check history history -o json"))["ops"], report["ops"]);
    refused(&run(dir.path(), chaos), 6, "is not empty");
}

#[test]
fn ctrl_c_ends_the_demo_and_its_nodes() {
    let dir = tempdir();
    let variables = [("TMPDIR", dir.path().to_str().expect("UTF-8"))];
    let arguments = "demo --layer kv --pause 1m";
    let Some(mut demo) = Background::terminal(arguments, &variables) else { return };
    demo.shows("clients read and write");
    demo.types("\u{3}");
    assert_eq!(demo.ends().0, 130);
    assert_nothing_is_left(dir.path());
}

#[test]
fn signal_leaves_no_process_and_no_file() {
    let dir = tempdir();
    for (arguments, signal, exit) in
        [("chaos", Signal::TERM, 143), ("bench --seconds 60", Signal::HUP, 129)]
    {
        let child = command(dir.path(), arguments).stderr(Stdio::piped()).spawn().expect("started");
        until("the nodes run", || processes_in(dir.path()).len() == 3);
        kill_process(Pid::from_child(&child), signal).expect("sent");
        assert_eq!(code(&child.wait_with_output().expect("it ends")), exit);
        assert_nothing_is_left(dir.path());
    }
}

#[test]
fn nodes_exit_when_the_demo_is_killed() {
    let dir = tempdir();
    let mut demo = Background::start(&mut command(dir.path(), "demo --layer kv --pause 1m"));
    until("the nodes run", || processes_in(dir.path()).len() == 3);
    demo.child.kill().expect("sent");
    until("the nodes have exited", || processes_in(dir.path()).is_empty());
}

#[test]
fn unexpected_exit_of_a_node_fails_the_run_and_keeps_the_logs() {
    let dir = tempdir();
    let child = command(dir.path(), "chaos --clients 1").stderr(Stdio::piped()).spawn();
    until("the nodes run", || processes_in(dir.path()).len() == 3);
    kill_process(processes_in(dir.path())[0], Signal::KILL).expect("sent");
    let output = child.and_then(|child| child.wait_with_output()).expect("it ends");
    let errors = stderr(&output);
    assert!(code(&output) == 1 && errors.contains("ended with signal"), "{errors}");
    let kept = errors.lines().find_map(|line| line.split_once("logs and data are in "));
    assert!(Path::new(kept.expect("a hint").1).join("node-1.log").exists());
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_dead_cluster_times_out() {
    let nodes = Processes::new(Path::new("unused"), 3, 1).expect("ports");
    let synod::store::Connections::Kv(group) = cluster::connect(&nodes, 1) else { unreachable!() };
    let failure = cluster::leader(&group, None).await.expect_err("no node runs");
    assert!(failure.why.contains("waiting for a leader"), "{failure}");
}

#[tokio::test]
async fn unrecorded_write_fails_the_checks() {
    let dir = tempdir();
    let mut nodes = Processes::new(dir.path(), 3, 1).expect("ports").program(Path::new(SYNOD));
    cluster::start(&mut nodes, 1).await.expect("a store");
    let (connections, recorder) = (cluster::connect(&nodes, 1), Recorder::new());
    let load = async {
        let workload = Workload::start(&recorder, &connections, 1, 4);
        while recorder.operations().len() < 100 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        workload.stop().await
    };
    tokio::task::LocalSet::new().run_until(load).await;
    let mut unrecorded = Client::new(&connections, 2, cluster::TIMEOUT);
    for (key, expected) in
        [("unused", ""), ("shared/07", "linearizable"), ("client/002", "linearizable durable")]
    {
        unrecorded.put(key.into(), "other".into()).await.expect("written");
        let checks = verdict::check(&recorder, &connections, 4).await;
        let failed: Vec<_> = checks.iter().filter(|it| it.2.is_err()).map(|it| it.0).collect();
        assert_eq!(failed.join(" "), expected);
    }
}

/// The demos wait for the failovers that the other kinds of partition cause.
#[tokio::test]
async fn partition_stalls_clients_until_it_heals() {
    let dir = tempdir();
    let mut nodes = Processes::new(dir.path(), 1, 1).expect("a port").program(Path::new(SYNOD));
    nodes.use_proxy(Duration::ZERO).expect("a proxy");
    cluster::start(&mut nodes, 1).await.expect("a store");
    let mut client = Client::new(&cluster::connect(&nodes, 1), 1, cluster::TIMEOUT);
    client.get("key".into()).await.expect("connected");
    nodes.partition(Partition::FromClients(NodeId(1)));
    let mut get = std::pin::pin!(client.get("key".into()));
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut get).await.is_err());
    nodes.partition(Partition::None);
    get.await.expect("healed");
}

#[test]
fn unavailability_is_the_longest_gap_while_clients_run() {
    assert_eq!(verdict::longest_gap(&[1, 12, 15, 40], &(10..30)), 15);
    assert_eq!(verdict::longest_gap(&[], &(10..30)), 20);
}

#[test]
fn tour_runs() {
    tour::tour(Path::new(SYNOD)).expect("the tour succeeds");
}
