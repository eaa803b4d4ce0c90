//! Nodes with wrong directories, taken ports, full disks, hostile peers and settings files.

use std::{
    fs,
    io::Write,
    net::{TcpListener, TcpStream},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::json;
use synod::processes::Topology;

use crate::tool::{Background, Cluster, NODES, code, command, ok, refused, run, signal};

#[test]
fn every_role_refuses_a_wrong_directory_and_a_taken_port() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap().to_string();
    let host = Cluster::plan(Topology::Kv, 1);
    let letter = host.dir.path().join("foreign/letter");
    fs::create_dir(letter.parent().unwrap()).and_then(|()| fs::write(&letter, "text")).unwrap();
    let made = host.json("init --id 2 --data other");
    assert_eq!(made, json!({"node": 2, "cluster": "1", "data": "other"}));
    for (role, flags) in [
        ("kv", "--id 1 --peers 1="),
        ("master", "--id 1 --peers 1="),
        ("lock", "serve --id 1 --peers 1="),
        ("shard", "--groups 1 --master 9=127.0.0.1:1 --id 1 --peers 1="),
        ("view", "--listen "),
        ("pb", "--id 1 --view 127.0.0.1:1 --durable --listen "),
    ] {
        let start = |data: &str| host.run(&format!("{role} {flags}{addr} --data {data}"));
        refused(&start("absent"), 6, "synod init");
        refused(&start("foreign"), 6, "foreign");
        refused(&start("other"), 6, "belongs");
        refused(&start(&format!("{role} --bootstrap")), 6, &addr);
        refused(&start(&format!("{role} --bootstrap")), 6, "already holds a node");
        refused(&start(&format!("{role} --cluster 9")), 6, "belongs");
    }
    assert_eq!(fs::read(letter).unwrap(), b"text");
    refused(&host.run("kv --id 1 --data kv"), 6, "cannot change whom it votes with");
    for data in ["master", "lock", "pb"] {
        refused(&host.run(&format!("kv --id 1 --peers 1={addr} --data {data}")), 6, "belongs");
    }
    // The small files of a new node hold its identity.
    for file in fs::read_dir(host.dir.path().join("other")).unwrap().flatten() {
        if let length @ ..100_000 = file.metadata().unwrap().len() {
            fs::write(file.path(), vec![0x55; length as usize]).unwrap();
        }
    }
    refused(&host.run("kv --id 2 --data other"), 7, "other");
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let host = Cluster::plan(Topology::Kv, 1);
    let (file, data) = (host.dir.path().join("node.toml"), host.data(NODES[0]));
    let with_file = |line: &str| command(&format!("{line} --config {file:?}"));
    // The second start uses another address, which a replica may do.
    for (addr, bootstrap) in host.peers.0.values().zip([true, false]) {
        let node = format!("id = 1\ndata = {data:?}\nbootstrap = {bootstrap}\ncluster = 7");
        fs::write(&file, format!("{node}\noutput = 'table'\ngroups = [1]\npeers.1 = '{addr}'"))
            .unwrap();
        let node = Background::start(&mut with_file("kv"));
        assert!(ok(&with_file("append k v").output().unwrap()).starts_with("ok, version"));
        let get = |line| ok(&with_file(line).env("SYNOD_OUTPUT", "json").output().unwrap());
        assert!(get("get k").starts_with('{'));
        assert_eq!(get("-o plain get k"), if bootstrap { "v" } else { "vv" });
        ok(&command("get -- k").env("SYNOD_CONFIG", &file).output().unwrap());
        signal(node.child.id(), if bootstrap { Signal::TERM } else { Signal::INT });
        assert_eq!(node.ends().0, 0);
    }
    for (text, words) in [("idd = 1", "`idd`"), ("id =", "line 1"), ("groups = [1, 0]", "'0'")] {
        fs::write(&file, text).unwrap();
        refused(&with_file("shard").output().unwrap(), 2, words);
    }
    refused(&run("kv --config absent.toml"), 6, "absent.toml");
}

#[test]
fn writes_survive_the_crash_of_all_nodes_and_a_wiped_node_does_not_vote() {
    let mut store = Cluster::kv();
    store.ok("append k a");
    refused(&store.run("kv --id 1 --data node-1"), 6, "in use by another process");
    refused(&store.run("init --id 1 --data node-1"), 6, "in use by another process");
    store.ok("append k b");
    NODES.iter().for_each(|node| store.kill(*node).unwrap());
    let start = Instant::now();
    refused(&store.run("append k never --timeout 500"), 6, "it did not happen");
    assert!(start.elapsed() >= Duration::from_millis(500), "the client gave up early");
    refused(&store.run("status"), 6, "cannot reach");

    let wiped = store.data(NODES[1]);
    fs::remove_dir_all(&wiped).and_then(|()| fs::create_dir(&wiped)).unwrap();
    store.start_all().unwrap();
    assert_eq!(store.await_exit(NODES[1]), Some(6));
    refused(&store.run("kv --id 2 --data node-2"), 6, "holds no node");
    assert!(fs::read_dir(wiped).unwrap().flatten().all(|it| it.metadata().unwrap().len() == 0));
    assert_eq!(store.ok("get k"), "ab");
    store.kill(NODES[2]).unwrap();
    assert_ne!(code(&store.run("put k w --timeout 1000")), 0);
    store.await_status("not serving: no majority, 1 of 3 nodes up");
}

#[test]
fn hostile_bytes_do_not_disturb_a_node() {
    let store = Cluster::kv();
    let fixed: [&[u8]; 6] =
        [b"GET / HTTP/1.1\r\n\r\n", &[0xFF; 64], &[0; 64], &[0xFF; 4], b"\0\0\0\x10short", b""];
    sim::seeds(4, |seed| {
        let mut rng = protocol::Rng::new(seed);
        let random =
            (0..8).map(|_| (0..rng.range(1, 4096)).map(|_| rng.next_u64() as u8).collect());
        for bytes in random.chain(fixed.map(<[u8]>::to_vec)) {
            for addr in store.peers.0.values() {
                // The node may close the connection before it has read everything.
                let _ = TcpStream::connect(addr.as_str()).unwrap().write_all(&bytes);
            }
        }
        store.ok(&format!("append {seed} v"));
        assert_eq!(store.ok(&format!("get {seed}")), "v");
        store.await_status("3 of 3 nodes up");
    });
}

#[test]
fn full_disk_stops_the_node_and_loses_nothing() {
    let mut store = Cluster::kv();
    let value = "v".repeat(100_000);
    store.ok(&format!("put 0 {value}"));
    // Every later write needs node 1, and node 1 alone has it at the end.
    store.kill(NODES[2]).unwrap();
    store.limit_files(NODES[0], 600_000);
    let mut acknowledged = vec![0];
    for key in 1..100 {
        match code(&store.run(&format!("put {key} {value} --timeout 1500"))) {
            0 => acknowledged.push(key),
            _ if store.ended(NODES[0]).is_some() => break,
            _ => {}
        }
    }
    assert_eq!(store.await_exit(NODES[0]), Some(7));
    assert!(store.log(NODES[0]).contains("nothing acknowledged is lost"));
    store.kill(NODES[1]).unwrap();
    store.start(NODES[0]).and_then(|()| store.start(NODES[2])).unwrap();
    for key in acknowledged {
        assert!(store.ok(&format!("get {key}")) == value, "{key}");
    }
}
