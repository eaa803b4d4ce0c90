//! Nodes with wrong directories, busy ports, full disks, malformed input and config files.

use std::{
    fs,
    future::pending,
    io::Write,
    net::{TcpListener, TcpStream},
    sync::Arc,
    time::{Duration, Instant},
};

use process_cluster::Topology;
use rustix::process::Signal;
use synod::{Format, NodeFlags};
use tokio::sync::oneshot;

use crate::harness::{
    BackgroundProcess, EXIT_ENVIRONMENT, EXIT_REFUSED, EXIT_STORAGE, EXIT_USAGE, NODES,
    TestCluster, assert_fails, assert_not_serving, assert_ok, command, exit_code, lacks_linux,
    program, run, signal,
};

#[test]
fn every_role_rejects_wrong_directory_and_busy_port() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap().to_string();
    let host = TestCluster::unstarted(Topology::Kv);
    let unrelated_file = host.dir.path().join("foreign/notes");
    fs::create_dir(unrelated_file.parent().unwrap()).unwrap();
    fs::write(&unrelated_file, "text").unwrap();
    host.create_node(NODES[1]);

    for (role, flags) in [
        ("kvpaxos", "--id 1 --peers 1="),
        ("shardmaster", "--id 1 --peers 1="),
        ("lockmgr", "--id 1 --peers 1="),
        ("shardkv", "--groups 1 --master 9=127.0.0.1:1 --id 1 --peers 1="),
        ("viewservice", "--listen "),
        ("pbservice", "--id 1 --view 127.0.0.1:1 --durable --listen "),
    ] {
        let start = |data: &str| host.run(&format!("serve {role} {flags}{addr} --data {data}"));
        assert_fails(&start("absent"), EXIT_ENVIRONMENT, "--bootstrap");
        assert_fails(&start("foreign"), EXIT_ENVIRONMENT, "foreign");
        assert_fails(&start("node-2"), EXIT_ENVIRONMENT, "belongs");
        assert_fails(&start(&format!("{role} --bootstrap")), EXIT_ENVIRONMENT, &addr);

        let line = format!("serve {role} {flags}{} --data {role} --bootstrap", host.addr(NODES[0]));
        BackgroundProcess::start(&mut host.command(&line)).wait_for_output("is listening on");
        assert_fails(
            &start(&format!("{role} --bootstrap")),
            EXIT_ENVIRONMENT,
            "start it without --bootstrap",
        );
    }

    assert_eq!(fs::read(unrelated_file).unwrap(), b"text");
    assert_fails(
        &host.run("serve shardmaster --id 1 --data kvpaxos"),
        EXIT_ENVIRONMENT,
        "belongs to `synod serve kvpaxos`",
    );
    for data in ["shardmaster", "lockmgr", "pbservice"] {
        assert_fails(
            &host.run(&format!("serve kvpaxos --id 1 --peers 1={addr} --data {data}")),
            EXIT_ENVIRONMENT,
            "belongs",
        );
    }

    // Corrupt the identity: overwrite every file except the large log segments.
    for file in fs::read_dir(host.dir.path().join("node-2")).unwrap().flatten() {
        let length = file.metadata().unwrap().len();
        if length < 100_000 {
            fs::write(file.path(), vec![0x55; length as usize]).unwrap();
        }
    }
    assert_fails(&host.run("serve kvpaxos --id 2 --data node-2"), EXIT_STORAGE, "node-2");
}

#[test]
fn flags_override_environment_which_overrides_config_file() {
    let host = TestCluster::unstarted(Topology::Kv);
    let file = host.dir.path().join("node.toml");
    let data = host.data_dir(NODES[0]);
    let command = |line: &str| {
        let mut command = command(line);
        command.env_remove("SYNOD_ADDR");
        command
    };
    let with_file = |line: &str| command(&format!("{line} --config {file:?}"));

    // The second start uses another address, which a replica may do.
    for (addr, bootstrap) in host.peers.0.values().zip([true, false]) {
        let settings = format!("id = 1\ndata = {data:?}\nbootstrap = {bootstrap}\naddr = '{addr}'");
        fs::write(&file, format!("{settings}\ngroups = [1]\npeers.1 = '{addr}'")).unwrap();
        let node = BackgroundProcess::start(&mut with_file("serve kvpaxos"));
        assert_ok(&with_file("append k v").output().unwrap());

        let get = |line: &str| with_file(line).env("SYNOD_ADDR", "127.0.0.1:1").output().unwrap();
        assert_fails(&get("get k --timeout 50ms"), EXIT_ENVIRONMENT, "127.0.0.1:1");
        let expected = if bootstrap { "v" } else { "vv" };
        assert_eq!(assert_ok(&get(&format!("get k --addr {addr}"))), expected);

        assert_ok(&command("get -- k").env("SYNOD_CONFIG", &file).output().unwrap());
        let cas = |line| command(line).env("SYNOD_CONFIG", &file).output().unwrap();
        assert_fails(&cas("cas k w --if-value"), EXIT_USAGE, "a value is required");
        assert_fails(&cas("cas k w --if-value --"), EXIT_REFUSED, "the comparison failed");

        signal(node.child.id(), if bootstrap { Signal::TERM } else { Signal::INT });
        assert_eq!(node.wait_for_exit().0, 0);
    }

    fs::write(&file, "addr = '127.0.0.1:1'").unwrap();
    for line in ["shard --timeout 50ms groups", "txn run 'get k' --timeout 50ms"] {
        assert_fails(&with_file(line).output().unwrap(), EXIT_ENVIRONMENT, "not applied");
    }

    for (text, message) in [("idd = 1", "`idd`"), ("id =", "line 1"), ("groups = [1, 0]", "'0'")] {
        fs::write(&file, text).unwrap();
        assert_fails(&with_file("serve shardkv").output().unwrap(), EXIT_USAGE, message);
    }
    assert_fails(&run("serve kvpaxos --config absent.toml"), EXIT_ENVIRONMENT, "absent.toml");
}

#[test]
fn writes_survive_full_crash_and_wiped_node_cannot_vote() {
    let mut store = TestCluster::kv();
    store.run_ok("append k a");
    assert_fails(
        &store.run("serve kvpaxos --id 1 --data node-1"),
        EXIT_ENVIRONMENT,
        "in use by another process",
    );
    assert_fails(
        &store.run("serve kvpaxos --id 1 --data node-1 --bootstrap"),
        EXIT_ENVIRONMENT,
        "in use by another process",
    );
    store.run_ok("append k b");
    for node in &NODES {
        store.kill(*node).unwrap();
    }
    let start = Instant::now();
    assert_fails(&store.run("append k never --timeout 500ms"), EXIT_ENVIRONMENT, "not applied");
    assert!(start.elapsed() >= Duration::from_millis(500), "the client gave up early");
    assert_not_serving(&store.run("status"), "cannot reach");

    let wiped = store.data_dir(NODES[1]);
    fs::remove_dir_all(&wiped).and_then(|()| fs::create_dir(&wiped)).unwrap();
    store.start_all().unwrap();
    assert_eq!(store.wait_for_exit(NODES[1]), Some(EXIT_ENVIRONMENT));
    assert_fails(
        &store.run("serve kvpaxos --id 2 --data node-2"),
        EXIT_ENVIRONMENT,
        "holds no node",
    );
    assert!(fs::read_dir(wiped).unwrap().flatten().all(|file| file.metadata().unwrap().len() == 0));
    assert_eq!(store.run_ok("get k"), "ab");
    store.kill(NODES[2]).unwrap();
    assert_ne!(exit_code(&store.run("put k w --timeout 1s")), 0);
    store.wait_for_status("not serving: no majority, 1 of 3 nodes up");
}

#[test]
fn node_survives_malformed_network_input() {
    let store = TestCluster::kv();
    let fixed: [&[u8]; 6] =
        [b"GET / HTTP/1.1\r\n\r\n", &[0xFF; 64], &[0; 64], &[0xFF; 4], b"\0\0\0\x10short", b""];
    simulator::seeds(4, |seed| {
        let mut rng = protocol::Rng::new(seed);
        let random =
            (0..8).map(|_| (0..rng.range(1, 4096)).map(|_| rng.next_u64() as u8).collect());
        for bytes in random.chain(fixed.map(<[u8]>::to_vec)) {
            for addr in store.peers.0.values() {
                // The node may close the connection before it has read everything.
                let _ = TcpStream::connect(addr.as_str()).unwrap().write_all(&bytes);
            }
        }
        store.run_ok(&format!("append {seed} v"));
        assert_eq!(store.run_ok(&format!("get {seed}")), "v");
        store.wait_for_status("3 of 3 nodes up");
    });
}

#[test]
fn full_disk_stops_node_without_data_loss() {
    if lacks_linux("prlimit") {
        return;
    }

    let mut store = TestCluster::store();
    let value = "v".repeat(100_000);
    store.run_ok(&format!("put 0 {value}"));

    // With node 3 down, every write needs node 1. Node 2 is killed before the final reads, so they
    // see only what node 1 has stored.
    store.kill(NODES[2]).unwrap();
    store.limit_file_size(NODES[0], 600_000);
    let mut acknowledged = vec![0];
    for key in 1..100 {
        let output = store.run(&format!("put {key} {value} --timeout 1500ms"));
        if exit_code(&output) == 0 {
            acknowledged.push(key);
        } else if store.exit_status(NODES[0]).is_some() {
            break;
        }
    }
    assert_eq!(store.wait_for_exit(NODES[0]), Some(EXIT_STORAGE));
    assert!(store.log(NODES[0]).contains("the disk has failed"));

    store.kill(NODES[1]).unwrap();
    store.start(NODES[0]).unwrap();
    store.start(NODES[2]).unwrap();
    for key in acknowledged {
        assert!(store.run_ok(&format!("get {key}")) == value, "{key}");
    }
}

/// Runs a node in this process whose shutdown hangs or fails.
async fn run_node_with_faulty_shutdown(hangs: bool) {
    let mut tasks = net::Tasks::default();
    // Shutdown cancels the first task. That drops `alive`, which wakes the second task.
    let (alive, stopped) = oneshot::channel::<()>();
    tasks.spawn(async move {
        let _alive = alive;
        pending::<()>().await;
    });
    tasks.spawn_uncancelled(Box::pin(async move {
        let _ = stopped.await;
        eprintln!("stopping");
        if hangs {
            loop {
                std::thread::park();
            }
        }
        Err(std::io::Error::other("no space"))
    }));

    let server = net::RunningNode {
        handle: (),
        addr: net::Addr::any(),
        identity: net::Identity::client(),
        counters: Arc::default(),
        tasks,
    };
    let node = NodeFlags { data: Some("data/1".into()), ..NodeFlags::default() };
    let error = node.run_until_signal(1, server, Format::Plain).await.unwrap_err();
    error.report();
    std::process::exit(error.exit as i32);
}

#[tokio::test]
async fn shutdown_reports_log_failure_and_second_signal_forces_exit() {
    // The test runs itself as a child process, which plays the node.
    if let Ok(hangs) = std::env::var("TEST_NODE_STOP_HANGS") {
        return run_node_with_faulty_shutdown(hangs == "true").await;
    }
    let mut this_test = program(std::env::current_exe().unwrap().to_str().unwrap());
    this_test.args(["nodes::shutdown_reports_log_failure", "--nocapture"]);
    for (second, exit) in [(None, 7), (Some(Signal::TERM), 143), (Some(Signal::INT), 130)] {
        let hangs = second.is_some().to_string();
        let mut node = BackgroundProcess::start(this_test.env("TEST_NODE_STOP_HANGS", hangs));
        node.wait_for_output("is listening on");
        signal(node.child.id(), Signal::TERM);
        node.wait_for_output("is stopping");
        node.wait_for_output("stopping");
        match second {
            Some(second) => signal(node.child.id(), second),
            None => node.wait_for_output("the log in data/1 failed (no space)"),
        }
        assert_eq!(node.wait_for_exit().0, exit);
    }
}
