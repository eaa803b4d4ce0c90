//! Startup errors, shutdown, and takeover of a node id.

use std::{assert_matches, sync::Arc, time::Duration};

use layer_suites::{Parts, TestCluster, wait_until};
use net::{Addr, Inbox, MemoryNetwork, Network, TcpNetwork};
use pbservice::{
    Client, Config, Error, NodeStorage, OpenError, Reply, Request,
    server::{NodeOptions, Superseded},
};
use protocol::NodeId;
use simulator::b;
use tokio::runtime::Handle;
use viewservice::ViewRole;

fn alive_tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

/// Asserts that killed and stopped servers leave no task, listener or blocked client.
async fn assert_no_leaks(network: Arc<dyn Network>) {
    let before = alive_tasks();
    for _ in 0..2 {
        let mut cluster = TestCluster::pair(Arc::clone(&network)).await;
        cluster.start(NodeId(3)).await;
        let mut client = cluster.pb_client(1);
        client.put(b("k"), b("v")).await.expect("put");
        let addrs: Vec<Addr> = cluster.running.values().map(|node| node.addr.clone()).collect();
        let handles: Vec<_> =
            (1..=3).map(|id| cluster.handle::<Inbox<Request, Reply>>(NodeId(id))).collect();

        cluster.kill(NodeId(1));
        cluster.stop_all().await;
        for handle in handles {
            wait_until("the core has stopped", async || {
                handle.request(None, Request::Status).await.is_err()
            })
            .await;
        }
        for addr in &addrs {
            wait_until("the listener is closed", async || network.connect(addr).await.is_err())
                .await;
        }

        client.timeout = Duration::from_millis(300);
        let error = client.put(b("k"), b("w")).await.expect_err("all servers are down");
        assert_matches!(error, Error::Unreachable(_) | Error::OutcomeUnknown);

        drop((client, cluster));
        wait_until("no task is left", async || alive_tasks() == before).await;
    }
}

#[virtual_time::test]
async fn shutdown_leaks_nothing_in_memory() {
    assert_no_leaks(Arc::new(MemoryNetwork::new())).await;
}

#[tokio::test]
async fn shutdown_leaks_nothing_over_tcp() {
    assert_no_leaks(Arc::new(TcpNetwork)).await;
}

/// A second process with the same node id waits while the first one pings. Once the first is
/// silent, the second joins, and the first shuts down when it reconnects.
#[virtual_time::test]
async fn newer_incarnation_supersedes_silent_older_one() {
    let mut cluster = TestCluster::pair(Arc::new(MemoryNetwork::new())).await;
    cluster.start(NodeId(3)).await;
    let mut client = cluster.pb_client(1);
    client.put(b("k"), b("v")).await.expect("put");
    let before = cluster.view_status().await.view;
    let second = cluster.open_duplicate(NodeId(2), "second").await;
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        client.append(b("k"), b("+")).await.expect("append");
    }
    assert_eq!(cluster.view_status().await.view, before, "the node id is in use");
    let handle = second.handle.downcast_ref::<Inbox<Request, Reply>>().expect("a server");
    let Ok(Reply::Status(status)) = handle.request(None, Request::Status).await else {
        panic!("the second process should be waiting to join")
    };
    assert_eq!(status.server.member, None);

    // Isolate the first process until the second process has taken over its id.
    cluster.faults.isolate("n2");
    wait_until("the second process has joined", async || {
        let view_status = cluster.view_status().await;
        view_status.servers.iter().any(|entry| entry.server.addr == second.addr.as_str())
    })
    .await;
    cluster.faults.rejoin("n2");
    let error = cluster
        .running
        .get_mut(&NodeId(2))
        .expect("the node is running")
        .wait()
        .await
        .expect_err("superseded");
    let Some(Superseded(by)) = error.get_ref().and_then(|inner| inner.downcast_ref()) else {
        panic!("{error}")
    };
    assert_eq!(by.node, NodeId(2));
    assert_eq!(
        error.to_string(),
        format!("this server was superseded by {by}, which has the same node id")
    );
    let network = cluster.network("observer");
    let addr = cluster.running[&NodeId(2)].addr.clone();
    wait_until("the listener is closed", async || network.connect(&addr).await.is_err()).await;
    cluster.stop(NodeId(2)).await;

    let view = cluster.wait_for_view("there is a backup", |view| view.backup.is_some()).await;
    assert_eq!(view.role(view.member_of(NodeId(1)).expect("n1")), ViewRole::Primary);
    assert_eq!(client.get(b("k")).await, Ok(Some(b(&format!("v{}", "+".repeat(20))))));
    second.shutdown().await.expect("shutdown");
    cluster.stop_all().await;
}

#[tokio::test]
async fn invalid_config_fails_to_open() {
    let cluster = TestCluster::primary_backup(Parts::default().in_memory()).await;
    let options = |addr: &Addr| NodeOptions {
        network: cluster.network("n"),
        addr: addr.clone(),
        view_addr: cluster.view_addr(),
        storage: NodeStorage::in_memory(1),
    };
    let open_error =
        async |config: Config, addr: &Addr| match pbservice::server::open(config, options(addr))
            .await
        {
            Ok(_) => panic!("open should fail"),
            Err(error) => error,
        };

    let error = open_error(Config::new(NodeId(0), ""), &Addr::any()).await;
    assert!(error.to_string().contains("n0 is reserved for the view service"), "{error}");
    let error = open_error(Config::new(NodeId(1), "a".repeat(257)), &Addr::any()).await;
    assert!(error.to_string().contains("the address has 257 bytes"), "{error}");
    let error = open_error(Config::new(NodeId(1), ""), &cluster.view_addr()).await;
    assert_matches!(error, OpenError::Listen { .. });
}

#[virtual_time::test]
async fn new_server_does_not_serve_without_view_service() {
    let mut cluster = TestCluster::primary_backup(Parts::default().in_memory()).await;
    cluster.kill(viewservice::SERVICE_NODE);
    cluster.start(NodeId(1)).await;
    let connections = cluster.pb_connections("c");
    let mut client = Client::new(connections, 1);
    client.timeout = Duration::from_secs(2);
    let error = client.put(b("k"), b("v")).await.expect_err("there is no primary");
    let Error::Unreachable(reason) = &error else { panic!("{error}") };
    assert!(reason.starts_with(": the view service: not connected"), "{reason}");
    cluster.stop_all().await;
}
