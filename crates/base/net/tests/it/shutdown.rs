//! Shutdown must leak no tasks or sockets.

use std::{sync::Arc, time::Duration};

use net::{FaultInjector, Network, TcpNetwork};
use tokio::runtime::Handle;

use crate::{
    echo_service::{self, Request, wait_until},
    test_node::{self, N2},
};

fn alive_tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

#[tokio::test]
async fn stopped_server_and_clients_leak_no_tasks() {
    let faults = FaultInjector::new();
    let remote = faults.wrap(Arc::new(TcpNetwork), "n1");
    let local: Arc<dyn Network> = Arc::new(faults.wrap(Arc::new(TcpNetwork), "n2"));
    let before = alive_tasks();

    let server = echo_service::serve(&remote).await;
    let clients: Vec<_> =
        (0..10).map(|_| echo_service::peers(Arc::clone(&local), &server.addr)).collect();
    for peers in &clients {
        echo_service::echo(peers, "hello").await;
    }

    // Shut down during a partition, with calls in flight.
    let hanging = clients.iter().map(|peers| {
        let peers = peers.clone();
        tokio::spawn(async move { echo_service::call(&peers, Request::Hang).await })
    });
    let hanging: Vec<_> = hanging.collect();
    tokio::task::yield_now().await;
    faults.isolate("n2");
    let counters = Arc::clone(&server.counters);
    server.shutdown().await.unwrap();

    assert_eq!((counters.snapshot()["open"], counters.snapshot()["panics"]), (0, 0));
    for call in hanging {
        assert!(call.await.unwrap().is_err());
    }

    drop(clients);
    wait_until("all tasks have ended", || alive_tasks() == before).await;
}

#[tokio::test]
async fn peers_dropped_during_partition_leak_no_tasks() {
    let faults = FaultInjector::new();
    let server = echo_service::serve(&faults.wrap(Arc::new(TcpNetwork), "n1")).await;
    let before = alive_tasks();
    let peers =
        echo_service::peers(Arc::new(faults.wrap(Arc::new(TcpNetwork), "n2")), &server.addr);
    echo_service::echo(&peers, "hello").await;

    faults.isolate("n2");
    let big = echo_service::call(&peers, Request::Echo(vec![0; 1 << 20].into()));
    let result = tokio::time::timeout(Duration::from_millis(20), big).await;
    assert!(result.is_err(), "the call hangs during the partition");

    // A new connection attempt hangs as well.
    let connecting =
        echo_service::peers(Arc::new(faults.wrap(Arc::new(TcpNetwork), "n2")), &server.addr);
    let attempt = tokio::time::timeout(
        Duration::from_millis(20),
        echo_service::call(&connecting, Request::WhoAmI),
    );
    assert!(attempt.await.is_err());

    drop((peers, connecting));
    // The partition hides the close from the server, so its connection task remains.
    wait_until("the client tasks have ended", || alive_tasks() == before + 1).await;
    faults.clear();
    wait_until("the server's connection task has ended", || alive_tasks() == before).await;
}

#[tokio::test]
async fn stopped_node_leaks_no_tasks() {
    let before = alive_tasks();
    let (local, remote) = test_node::start_pair(Arc::new(TcpNetwork), &TcpNetwork).await;
    // Make the local node call the remote one, so that a connection is open at shutdown.
    let reply = local.handle.request(None, test_node::Request::ReadFrom(N2)).await;
    assert_eq!(reply, Ok(test_node::Reply::Read(0)));
    local.running.shutdown().await.unwrap();
    remote.running.shutdown().await.unwrap();
    wait_until("all tasks have ended", || alive_tasks() == before).await;
}

#[tokio::test]
async fn dropping_server_and_client_aborts_their_tasks() {
    let before = alive_tasks();
    let server = echo_service::serve(&TcpNetwork).await;
    let peers = echo_service::peers(Arc::new(TcpNetwork), &server.addr);
    echo_service::echo(&peers, "hello").await;
    drop((server, peers));
    wait_until("all tasks have ended", || alive_tasks() == before).await;
}

#[test]
fn shutdown_closes_all_server_sockets() {
    #[tokio::main(flavor = "current_thread")]
    async fn test() {
        let descriptors = || std::fs::read_dir("/proc/self/fd").unwrap().count();
        let before = descriptors();
        let server = echo_service::serve(&TcpNetwork).await;
        let _silent = TcpNetwork.connect(&server.addr).await.unwrap();
        let mut established = TcpNetwork.connect(&server.addr).await.unwrap();
        net::handshake::client_handshake(&mut established, &echo_service::hello()).await.unwrap();
        // The listener and both ends of two connections.
        assert_eq!(descriptors(), before + 5);
        server.shutdown().await.unwrap();
        assert_eq!(descriptors(), before + 2, "only the clients' sockets remain");
    }
    if cfg!(not(target_os = "linux")) {
        return simulator::report_skipped("needs the `/proc` of Linux");
    }
    simulator::in_own_process(test);
}

#[virtual_time::test]
async fn shutdown_waits_a_limited_time_for_the_handover_and_stop_does_not_wait() {
    for (is_orderly, expected) in [(true, net::limits::HANDOVER_TIMEOUT), (false, Duration::ZERO)] {
        let mut server = echo_service::serve(&net::MemoryNetwork::new()).await;
        server.tasks.set_handover(|| Box::pin(std::future::pending()));
        let start = tokio::time::Instant::now();
        if is_orderly { server.shutdown() } else { server.stop() }.await.unwrap();
        assert_eq!(start.elapsed(), expected);
    }
}
