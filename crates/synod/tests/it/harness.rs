//! H-07, H-08 and H-09 with real processes, sockets and files.

use std::fs;

use sim::register::Scenario;

use crate::tool::{NODES, ask, code, equal, refused, stderr, store, synod, told};

fn recorded(name: &str, acknowledged: u64, figure: String) {
    Scenario { seeds: 1, events: 0, acknowledged, figure }.write(name);
}

#[test]
fn real_processes_are_killed_and_nothing_is_lost() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut store = store(dir.path());
    let mut expected = String::new();
    for (round, node) in NODES.into_iter().cycle().take(6).enumerate() {
        let token = format!("[{round}]");
        told(&store, &["append", "k", &token]);
        expected.push_str(&token);
        let before = store.ids();
        store.kill(node).expect("killed");
        let after = store.ids();
        assert_eq!(after.len() + 1, before.len(), "a process is gone");
        assert_eq!(told(&store, &["get", "k"]), expected);
        store.start(node).expect("started");
    }
    equal(&store);
    assert_eq!(told(&store, &["get", "k"]), expected);
    recorded("h_07_real_processes_are_killed_and_nothing_is_lost", 6, "6 times SIGKILL".into());
}

#[test]
fn a_node_whose_disk_was_wiped_refuses_to_run() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut store = store(dir.path());
    told(&store, &["put", "k", "v"]);
    let (node, data) = (NODES[1], store.data(NODES[1]));
    store.kill(node).expect("killed");
    fs::remove_dir_all(&data).expect("wiped");
    fs::create_dir(&data).expect("an empty disk in its place");
    let (peers, name) = (store.peers.to_string(), data.to_str().expect("a name"));
    for _ in 0..2 {
        // Not even the second time: it must not have made itself at home.
        let output = synod(&["kv", "--id", "2", "--peers", &peers, "--data", name]);
        assert!(matches!(code(&output), 6 | 7), "{} {}", code(&output), stderr(&output));
        assert!(!stderr(&output).contains("panicked"), "{}", stderr(&output));
    }
    let files = fs::read_dir(&data).expect("still there").filter_map(Result::ok);
    let bytes: u64 = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
    assert_eq!(bytes, 0, "it wrote something of its own");
    assert_eq!(told(&store, &["get", "k"]), "v");
    // With one more down there is no majority, whatever the wiped one would say.
    store.kill(NODES[2]).expect("killed");
    let output = ask(&store, &["put", "k", "w", "--timeout", "1500"]);
    assert_ne!(code(&output), 0, "a majority of one");
    recorded("h_07_a_node_whose_disk_was_wiped_refuses_to_run", 2, stderr_line(&output));
}

fn stderr_line(output: &std::process::Output) -> String {
    stderr(output).lines().next().unwrap_or_default().chars().take(60).collect()
}

/// A demo's history, drawn: what was done to the replicas is on the page.
#[test]
fn a_history_with_marks_is_drawn() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("history.jsonl");
    let page = dir.path().join("history.html");
    let lines = concat!(
        r#"{"synod_history":1,"seed":7,"command":"synod demo"}"#,
        "\n",
        r#"{"mark":"killed replica 2","at":2,"until":9,"kind":"kill"}"#,
        "\n",
        r#"{"id":1,"client":1,"call":1,"return":2,"op":"put","key":"a","value":"x","outcome":"ok"}"#,
        "\n",
        r#"{"id":2,"client":1,"call":3,"return":4,"op":"get","key":"a","outcome":"ok","result":null}"#,
        "\n",
    );
    fs::write(&file, lines).expect("written");
    let (name, html) = (file.to_str().expect("a name"), page.to_str().expect("a name"));
    let output = synod(&["check", "history", name, "--html", html]);
    assert_eq!(code(&output), 1, "{}", stderr(&output));
    let drawn = fs::read_to_string(&page).expect("drawn");
    assert!(drawn.contains("killed replica 2") && drawn.contains("no order explains"));
    refused(&synod(&["check", "history", name, "--html", "/nowhere/x.html"]), 6, "/nowhere/x.html");
    recorded("h_06_a_history_with_marks_is_drawn", 0, "one page".into());
}
