//! What a sharded store says to whoever asks for something that cannot be.

use crate::tool::{SYNOD, code, refused, stderr, stdout, synod, until};
use std::process::{Child, Command, Stdio};

/// A shardmaster of one and a node with two groups, each a process of its own.
struct Town {
    running: Vec<Child>,
    master: String,
    node: String,
    dir: tempfile::TempDir,
}

impl Town {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let free = synod::processes::free_addresses([1, 11]).expect("ports");
        let addrs: Vec<String> =
            free.0.iter().map(|(node, addr)| format!("{}={addr}", node.0)).collect();
        let (master, node) = (addrs[0].clone(), addrs[1].clone());
        let start = |verb: &str, id: &str, peers: &str, more: &[&str]| {
            let data = dir.path().join(id);
            let mut command = Command::new(SYNOD);
            command.args([verb, "--id", id, "--peers", peers, "--bootstrap", "--data"]).arg(data);
            command.args(more).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            command.spawn().expect("it can be started")
        };
        let running = vec![
            start("master", "1", &master, &[]),
            start("shard", "11", &node, &["--groups", "1,2", "--master", &master]),
        ];
        Self { running, master, node, dir }
    }

    /// A node of another installation, which answers whoever knows its number. Where it is.
    fn another_installation(&mut self) -> String {
        let free = synod::processes::free_addresses([31]).expect("a port");
        let peers = format!("31={}", free.0.values().next().expect("one"));
        let (data, said) = (self.dir.path().join("31"), self.dir.path().join("said"));
        let mut other = Command::new(SYNOD);
        other.args(["shard", "--id", "31", "--groups", "4", "--cluster", "8", "--bootstrap"]);
        other.args(["--peers", &peers, "--master", &self.master, "--data"]).arg(data);
        other.stdin(Stdio::null()).stderr(std::fs::File::create(&said).expect("a file"));
        self.running.push(other.spawn().expect("it can be started"));
        let serves = || std::fs::read_to_string(&said).is_ok_and(|said| said.contains("serves"));
        until("it serves", serves);
        peers
    }

    fn ask(&self, words: &[&str]) -> std::process::Output {
        synod(&[words, &["--master", &self.master]].concat())
    }
}

/// A group gets its share of the keys while its disk is full: nothing is lost, everybody else goes on, and
/// it comes back when there is room.
#[test]
fn a_disk_that_fills_while_shards_arrive_loses_nothing() {
    let mut town = Town::new();
    let join = town.ask(&["cluster", "join", "--group", "1", "--wait", "--peers", &town.node]);
    assert_eq!(code(&join), 0, "{}", stderr(&join));
    let value = "v".repeat(100_000);
    let keys: Vec<String> = (0..80).map(|number| format!("k{number}")).collect();
    let store = |town: &Town, words: &[&str]| town.ask(&[words, &["--store", "shard"]].concat());
    for key in &keys {
        assert_eq!(code(&store(&town, &["put", key, &value])), 0);
    }
    let free = synod::processes::free_addresses([21]).expect("a port");
    let peers = format!("21={}", free.0.values().next().expect("one"));
    let data = town.dir.path().join("21");
    let said = town.dir.path().join("said");
    let start = |first: bool| {
        let init = if first { " --bootstrap" } else { "" };
        // Whoever writes beyond the limit hears that there is no room, and gets no signal.
        let script = format!(
            "trap '' XFSZ; exec {SYNOD} shard --id 21 --groups 3 --peers {peers} --master {} --data {}{init}",
            town.master,
            data.display()
        );
        let said = std::fs::File::create(&said).expect("a file");
        let mut command = Command::new("sh");
        command.args(["-c", &script]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(said);
        command.spawn().expect("a shell")
    };
    let mut full = start(true);
    until("it serves", || std::fs::read_to_string(&said).is_ok_and(|said| said.contains("serves")));
    let id = full.id().to_string();
    let limited = Command::new("prlimit").args(["--pid", &id, "--fsize=2000000"]).status();
    if !limited.is_ok_and(|status| status.success()) {
        let _ = (full.kill(), full.wait());
        eprintln!("there is no prlimit here: the disk cannot be filled, and nothing was tested");
        return;
    }
    let join = town.ask(&["cluster", "join", "--group", "3", "--peers", &peers]);
    assert_eq!(code(&join), 0, "{}", stderr(&join));
    let ended = full.wait().expect("it can be waited for");
    let why = std::fs::read_to_string(&said).expect("what it said");
    assert_eq!(ended.code(), Some(7), "{why}");
    assert!(why.contains("nothing acknowledged is lost"), "{why}");
    // What group 1 still has is served all the while.
    let served = keys.iter().filter(|key| {
        let words = ["get", key.as_str(), "--store", "shard", "--timeout", "300"];
        stdout(&town.ask(&words)).trim_end() == value
    });
    assert!(served.count() > 20, "hardly anything is served");
    town.running.push(start(false));
    for key in &keys {
        let words = ["get", key.as_str(), "--store", "shard", "--timeout", "20000"];
        let got = town.ask(&words);
        assert_eq!(stdout(&got).trim_end(), value, "{key}: {}", stderr(&got));
    }
}

#[test]
fn several_things_happen_at_one_moment_or_none() {
    let town = Town::new();
    for group in ["1", "2"] {
        let join =
            town.ask(&["cluster", "join", "--group", group, "--wait", "--peers", &town.node]);
        assert_eq!(code(&join), 0, "{}", stderr(&join));
    }
    let txn = |steps: &[&str]| town.ask(&[&["txn", "run"], steps].concat());
    let open = txn(&["put ada 100", "put bob 100"]);
    assert_eq!(code(&open), 0, "{}", stderr(&open));
    let moved = txn(&["add ada -30 0", "add bob 30", "get ada"]);
    assert_eq!(stdout(&moved), "ada\t70\nbob\t130\nada\t70", "{}", stderr(&moved));
    refused(&txn(&["add ada -90 0", "add bob 90"]), 4, "would leave its bounds");
    refused(&txn(&["if ada is 100", "put bob 0"]), 4, "a condition on `ada` does not hold");
    let other = txn(&["if ada is 100", "put bob 0", "else", "get bob", "-o", "json"]);
    let other: serde_json::Value = serde_json::from_str(&stdout(&other)).expect("one object");
    assert_eq!((&other["held"], &other["results"][0]["value"]), (&false.into(), &"130".into()));
    refused(&txn(&["put ada"]), 2, "a step is");
    assert_eq!(code(&txn(&["if ada is 70"])), 0);
    assert_eq!(code(&town.ask(&["txn", "status", "99.1"])), 3);
    refused(&town.ask(&["txn", "status", "nonsense"]), 2, "names no transaction");
    assert_eq!(code(&town.ask(&["txn", "pending"])), 0);
    assert_eq!(code(&town.ask(&["txn", "resolve", "99.1@0,1"])), 4, "it never will be");
    assert_eq!(code(&txn(&["token door 7", "put inside me"])), 0);
    refused(&txn(&["token door 6", "put inside late"]), 4, "door");

    let mut shell = Command::new(SYNOD);
    shell.args(["shell", "--store", "shard", "--master", &town.master]);
    shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut shell = shell.spawn().expect("a shell");
    let script = "timing\nbegin\nget ada\nput ada 1\nget ada\nabort\n\
        begin\nput ada 2\nput bob 3\nadd ada 5 0\ncommit\nmget ada bob\n\
        txn 'if ada is 7' 'add ada -3 0' 'get bob'\nadd bob -1\n";
    std::io::Write::write_all(&mut shell.stdin.take().expect("a pipe"), script.as_bytes())
        .expect("written");
    let said = shell.wait_with_output().expect("it ends");
    let wanted = "70\n1\nada\t7\nbob\t3\nada\t4\nbob\t3\nbob\t2";
    assert_eq!(stdout(&said), wanted, "{}", stderr(&said));
    // Whoever forgets the commit is told so.
    let mut shell = Command::new(SYNOD);
    shell.args(["shell", "--store", "shard", "--master", &town.master]);
    shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut shell = shell.spawn().expect("a shell");
    std::io::Write::write_all(&mut shell.stdin.take().expect("a pipe"), b"begin\nput ada 9\n")
        .expect("written");
    refused(&shell.wait_with_output().expect("it ends"), 4, "is not committed");
    // Every command says how long it took, within a transaction as well.
    assert_eq!(stderr(&said).matches(" ms").count(), 13, "{}", stderr(&said));
}

impl Drop for Town {
    fn drop(&mut self) {
        for child in &mut self.running {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Every verb about groups, from the first to the last.
#[test]
fn groups_are_let_in_balanced_and_sent_away() {
    let town = Town::new();
    let cluster = |words: &[&str]| {
        let said = town.ask(&[&["cluster"], words, &["-o", "json"]].concat());
        assert_eq!(code(&said), 0, "{words:?}: {}", stderr(&said));
        let last = stdout(&said).lines().last().unwrap_or("null").to_owned();
        serde_json::from_str::<serde_json::Value>(&last).expect("an object")
    };
    refused(&town.ask(&["cluster", "found", "--shards", "5000"]), 2, "5000");
    refused(&town.ask(&["cluster", "found", "--shards", "0"]), 2, "0");
    assert_eq!(cluster(&["found", "--shards", "8"])["config"], 1);
    let both =
        ["join", "--group", "1", "--peers", &town.node, "--group", "2", "--peers", &town.node];
    refused(
        &town.ask(&[&["cluster"], &both[..7]].concat()),
        2,
        "each --group needs its own --peers",
    );
    assert_eq!(cluster(&[&both[..], &["--wait"]].concat())["config"], 2);
    let seen = cluster(&["members"]);
    assert_eq!(
        (&seen["groups"], &seen["shards"], &seen["installed"]),
        (&2.into(), &8.into(), &true.into())
    );
    let shards = cluster(&["config"])["shards"].clone();
    let from = shards[3].as_u64().expect("a group");
    let to = (3 - from).to_string();
    assert_eq!(cluster(&["move", "--shard", "3", "--group", &to, "--wait"])["config"], 3);
    assert_eq!(cluster(&["config"])["shards"][3].to_string(), to);
    assert_eq!(cluster(&["config", "--number", "2"])["shards"], shards);
    // Nobody has anything to do, so there is nothing to balance.
    refused(&town.ask(&["cluster", "rebalance", "--dry-run"]), 4, "");
    assert_eq!(cluster(&["rebalance", "--automatic", "on"])["automatic"], true);
    assert_eq!(cluster(&["members"])["automatic"], true);
    refused(&town.ask(&["cluster", "leave", "--group", "1", "--group", "7"]), 3, "no group 7");
    assert_eq!(cluster(&["leave", "--group", "1"])["config"], 4);
    // Whoever wants to wait for it after all says so again.
    assert_eq!(cluster(&["leave", "--group", "1", "--drain"])["config"], 4);
    let status = town.ask(&["status", "--store", "shard"]);
    assert!(stdout(&status).starts_with("healthy: 1 group"), "{}", stdout(&status));
    refused(&town.ask(&["cluster", "leave", "--group", "2"]), 4, "nobody would be left");
    assert_eq!(cluster(&["leave", "--group", "2", "--last"])["config"], 5);
}

/// More keys at once than a group takes shards, by way of a file and back.
#[test]
fn a_file_is_loaded_into_many_shards_and_comes_out_whole() {
    let town = Town::new();
    let join = town.ask(&["cluster", "join", "--group", "1", "--wait", "--peers", &town.node]);
    assert_eq!(code(&join), 0, "{}", stderr(&join));
    let pairs: String = (0..3000).map(|number| format!("key/{number}\t{number}\n")).collect();
    let file = town.dir.path().join("pairs.tsv");
    std::fs::write(&file, pairs).expect("written");
    let name = file.to_str().expect("a name");
    let loaded = town.ask(&["load", name, "--store", "shard"]);
    assert_eq!(code(&loaded), 0, "{}", stderr(&loaded));
    let join = town.ask(&["cluster", "join", "--group", "2", "--wait", "--peers", &town.node]);
    assert_eq!(code(&join), 0, "{}", stderr(&join));
    let all = town.ask(&["scan-all", "--prefix", "key/", "--store", "shard"]);
    assert_eq!(stdout(&all).lines().count(), 3000, "{}", stderr(&all));
    // Looking at more shards than a transaction may touch.
    let keys: Vec<String> = (0..200).map(|number| format!("key/{number}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let many = town.ask(&[&["mget", "--store", "shard"], &keys[..]].concat());
    assert_eq!(stdout(&many).lines().count(), 200, "{}", stderr(&many));
    let pairs: Vec<&str> = keys.iter().flat_map(|key| [*key, "x"]).collect();
    refused(
        &town.ask(&[&["mset", "--store", "shard"], &pairs[..]].concat()),
        4,
        "at most 64 shards",
    );
}

#[test]
fn what_cannot_be_is_refused_and_the_store_goes_on() {
    let mut town = Town::new();
    let theirs = town.another_installation();
    let nobody =
        ["cluster", "join", "--group", "7", "--timeout", "500", "--peers", "71=127.0.0.1:1"];
    refused(&town.ask(&nobody), 6, "group 7 was not let in");
    let join = town.ask(&["cluster", "join", "--group", "1", "--wait", "--peers", &town.node]);
    assert_eq!(code(&join), 0, "{}", stderr(&join));
    let store = |words: &[&str]| town.ask(&[words, &["--store", "shard"]].concat());
    assert_eq!(code(&store(&["put", "k", "v"])), 0);

    let foreign = ["cluster", "join", "--group", "4", "--timeout", "500", "--peers", &theirs];
    refused(&town.ask(&foreign), 6, "group 4 was not let in");
    assert_eq!(stdout(&store(&["get", "k"])).trim(), "v");

    let shard = ["cluster", "move", "--shard", "0", "--group", "9"];
    refused(&town.ask(&shard), 3, "there is no group 9");
    refused(
        &town.ask(&["cluster", "move", "--shard", "9999", "--group", "1"]),
        3,
        "there is no shard 9999",
    );
    refused(&town.ask(&["cluster", "leave", "--group", "5"]), 3, "there is no group 5");
    refused(&town.ask(&["cluster", "found", "--shards", "8"]), 4, "before the first group joins");
    // A client of another installation is told so, and changes nothing.
    let stranger = ["put", "k", "w", "--cluster", "77", "--timeout", "500"];
    refused(&store(&stranger), 6, "it did not happen");
    // Keys of different groups are written at one moment.
    let many: Vec<String> = (0..20).map(|n| format!("key{n}")).collect();
    let pairs: Vec<&str> = many.iter().flat_map(|key| [key.as_str(), "x"]).collect();
    let join = town.ask(&["cluster", "join", "--group", "2", "--wait", "--peers", &town.node]);
    assert_eq!(code(&join), 0, "{}", stderr(&join));
    let set = store(&[&["mset"], &pairs[..]].concat());
    assert_eq!(code(&set), 0, "{}", stderr(&set));
    let keys: Vec<&str> = many.iter().map(String::as_str).collect();
    let got = store(&[&["mget"], &keys[..]].concat());
    assert_eq!(stdout(&got).matches("\tx").count(), 20, "{}", stderr(&got));
    assert_eq!(stdout(&store(&["get", "k"])).trim(), "v");
}
