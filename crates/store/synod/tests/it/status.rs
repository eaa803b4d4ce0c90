//! `synod status`: its verdict and its exit code.

use std::process::Output;

use process_cluster::Topology;
use protocol::{Gid, NodeId};
use tokio::net::{TcpListener, TcpStream};

use crate::{
    harness::{
        BackgroundProcess, EXIT_CHECK_FAILED, NODES, TestCluster, assert_fails, assert_not_serving,
        json_lines, stderr, stdout, wait_until,
    },
    primary_backup::{IN_MEMORY, start_pb_store},
    sharded::start_two_groups,
};

/// Asserts that `status` gives one verdict, and has no line of more than 100 columns. Returns its
/// table.
#[track_caller]
pub(crate) fn assert_fits(output: &Output) -> String {
    let text = stdout(output);
    assert_eq!(stderr(output), "", "{text}");
    assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
    let verdicts = ["healthy:", "degraded:", "not serving:", "alarm:"];
    assert_eq!(
        verdicts.map(|verdict| text.matches(verdict).count()).iter().sum::<usize>(),
        1,
        "{text}"
    );
    text
}

#[test]
fn table_has_addresses_and_fits_however_many_nodes_are_dead() {
    let locks = || TestCluster::launch(Topology::Locks);
    let pair = || start_pb_store(IN_MEMORY);
    let stores: [(&dyn Fn() -> TestCluster, &[u16]); 4] = [
        (&TestCluster::kv, &[3, 2]),
        (&locks, &[3, 2]),
        (&start_two_groups, &[13, 3, 12, 2]),
        (&pair, &[2, 1]),
    ];

    for (launch, victims) in stores {
        let mut store = launch();
        store.wait_for_status("healthy");

        for &id in victims {
            store.kill(NodeId(id)).unwrap();
            let addr = store.addr(NodeId(id)).as_str();
            let mut text = String::new();
            // For a moment, the others still report to be in contact with the node.
            wait_until("the node is called down", || {
                text = assert_fits(&store.run("status -o table"));
                text.lines().find(|line| line.ends_with(addr)).expect(&text).contains(" down ")
            });
            let cause = format!("\nno reply from node {id} at {addr}: ");
            assert_eq!(text.matches(&cause).count(), 1, "{text}");
        }

        for node in store.running() {
            store.kill(node).unwrap();
        }
        let text = assert_fits(&store.run("status -o table"));
        assert!(text.starts_with("not serving: cannot reach"));
    }
}

#[test]
fn log_columns_need_verbose() {
    let store = TestCluster::kv();
    store.wait_for_status("healthy");
    assert!(!store.run_ok("status --wait 1m -o table").contains("HASH"));
    let text = store.run_ok("status --wait 1m -o table --verbose");
    let cells: Vec<_> = text.lines().skip(1).map(|line| line.split_whitespace().count()).collect();
    assert!(text.contains("HASH") && cells[..4] == [16; 4], "{text}");
}

#[test]
fn exit_code_tells_whether_store_serves() {
    let mut store = TestCluster::kv();
    store.wait_for_status("healthy");
    for node in NODES {
        let text =
            store.run_ok(&format!("status --wait 1m --addr {}={}", node.0, store.addr(node)));
        assert!(text.contains("3 of 3 nodes up"), "{text}");
    }
    store.kill(NODES[0]).unwrap();
    assert_eq!(store.run_json("status --wait 1m")["state"], "degraded");
    store.kill(NODES[1]).unwrap();
    let waiting = BackgroundProcess::start(&mut store.command("status --wait 1m"));
    assert_not_serving(&store.run("status --wait 300ms"), "not serving: no majority");
    let output = store.run_with_closed_stdout("status", "");
    assert_fails(&output, EXIT_CHECK_FAILED, "not serving");
    store.start(NODES[0]).unwrap();
    assert_eq!(waiting.wait_for_exit().0, 0);
}

#[test]
fn nodes_are_listed_while_shardmaster_has_no_majority() {
    let mut store = start_two_groups();
    for node in &NODES[..2] {
        store.kill(*node).unwrap();
    }
    let output = store.run("status");
    assert_not_serving(&output, "not serving: the shardmaster has no majority");
    for row in ["\nshardmaster\t1\t-\tdown", "\nshardmaster\t3\t", "\n2\t13\t"] {
        assert!(stdout(&output).contains(row), "{}", stdout(&output));
    }
}

#[test]
fn store_does_not_serve_while_its_group_cannot_learn_its_shards() {
    let mut store = TestCluster::launch(Topology::Sharded(vec![vec![1]]));
    let _nodes = [11, 12, 13].map(|id| {
        let line =
            store.kill_for_restart(NodeId(id)).replace(&store.client_addr(), "1=127.0.0.1:1");
        BackgroundProcess::start(&mut store.command(&line))
    });
    store.run_ok(&format!("shard join --group 1 --peers {}", store.members(Gid(1))));
    store.wait_for_status("not serving: no group serves 256 of the shards");
}

#[test]
fn group_created_again_on_empty_disks_raises_alarm() {
    let mut store = start_two_groups();
    let nodes = [11, 12, 13].map(NodeId);
    for node in &nodes {
        store.kill(*node).unwrap();
    }
    for node in nodes {
        std::fs::remove_dir_all(store.data_dir(node)).unwrap();
        store.start(node).unwrap();
    }
    store.wait_for_status("alarm: the group of 256 shards has lost its data");
}

#[test]
fn exit_code_tells_whether_lock_service_serves() {
    let mut service = TestCluster::launch(Topology::Locks);
    service.wait_for_status("healthy");
    assert_eq!(service.run_ok("status").lines().count(), 1 + 2 * NODES.len());
    service.kill(NODES[0]).unwrap();
    assert_eq!(service.run_json("status --wait 1m")["state"], "degraded");
    service.kill(NODES[1]).unwrap();
    assert_not_serving(&service.run("status"), "not serving: no majority");
}

/// Returns the view service's status of a healthy pair, and its primary with that server's reply.
fn healthy_pair() -> (viewservice::Status, NodeId, pbservice::NodeStatus) {
    let store = start_pb_store(IN_MEMORY);
    let mut lines = json_lines(&store.run_ok("status --wait 1m -o json"));
    let status: viewservice::Status = serde_json::from_value(lines.pop().unwrap()).unwrap();
    let primary = status.view.primary.as_ref().unwrap().member.node;
    let line = lines.into_iter().find(|line| line["node"] == primary.0).unwrap();
    let mut reply: pbservice::NodeStatus = serde_json::from_value(line).unwrap();
    reply.server.view = status.view.clone();
    (status, primary, reply)
}

#[test]
fn pair_does_not_serve_while_its_primary_rejects_requests() {
    let (status, primary, mut reply) = healthy_pair();
    for role in [pbservice::ServerRole::Deposed, pbservice::ServerRole::Idle] {
        reply.server.role = role;
        let report = synod::pair_report(&status, &vec![(primary, Ok(reply.clone()))]);
        let sentence = report.health.to_string();
        assert!(sentence.starts_with("not serving"), "{sentence}");
    }
}

#[test]
fn status_waits_for_a_backup_only_if_a_second_server_answers() {
    let (mut status, primary, reply) = healthy_pair();
    let backup = status.view.backup.as_ref().unwrap().member.node;
    let alone = vec![(primary, Ok(reply.clone()))];
    let both = vec![(primary, Ok(reply.clone())), (backup, Ok(reply))];
    assert!(!synod::pair_report(&status, &both).is_changing);

    status.is_acknowledged = false;
    assert!(synod::pair_report(&status, &both).is_changing);

    status.is_acknowledged = true;
    status.view.backup = None;
    assert!(synod::pair_report(&status, &both).is_changing);
    assert!(!synod::pair_report(&status, &alone).is_changing);
}

/// The only given address is that of a proxy, which delays each connection like a slow name server.
#[tokio::test]
async fn node_is_found_and_counts_as_up_although_connecting_is_slow() {
    let mut store = TestCluster::kv();
    store.kill(NODES[1]).unwrap();
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let line = format!("status --wait 30s -o json --addr {}", proxy.local_addr().unwrap());
    let target = store.addr(NODES[0]).to_string();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = proxy.accept().await {
            let node = TcpStream::connect(target.clone());
            tokio::spawn(async move {
                tokio::time::sleep(net::limits::CONNECT_TIMEOUT * 5 / 4).await;
                tokio::io::copy_bidirectional(&mut client, &mut node.await?).await
            });
        }
    });
    let output = tokio::task::spawn_blocking(move || store.run_ok(&line)).await.unwrap();
    assert_eq!(json_lines(&output)[0]["up"], true, "{output}");
}
