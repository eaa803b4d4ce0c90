//! Runs the conformance suite and a service over each network implementation.

use std::{sync::Arc, time::Duration};

use net::{FaultInjector, MemoryNetwork, Network, TcpNetwork, conformance};
use tokio::time::Instant;

use crate::echo_service::{self, Connected, Reply, Request};

fn all_networks() -> [Arc<dyn Network>; 3] {
    let faulty = FaultInjector::new().wrap(Arc::new(MemoryNetwork::new()), "n1");
    [Arc::new(TcpNetwork), Arc::new(MemoryNetwork::new()), Arc::new(faulty)]
}

#[tokio::test]
async fn tcp_network_conforms() {
    conformance::network(Arc::new(TcpNetwork)).await;
}

#[cfg(unix)]
#[tokio::test]
async fn unix_stream_is_a_connection() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let (near, mut far) = tokio::net::UnixStream::pair().unwrap();
    let mut connection: net::Connection = Box::new(near);
    connection.write_u8(7).await.unwrap();
    assert_eq!((far.read_u8().await.unwrap(), connection.role()), (7, net::Role::Node));
}

#[virtual_time::test]
async fn listening_waits_half_a_second_for_an_address_in_use() {
    let network = MemoryNetwork::new();
    let addr = "n1".into();
    let first = network.listen(&addr).await.unwrap();
    let start = Instant::now();
    assert!(net::listen_when_free(&network, &addr).await.is_err());
    assert_eq!(start.elapsed().as_millis() / 100, 5);

    let free = async { drop(first) };
    let (second, ()) = tokio::join!(biased; net::listen_when_free(&network, &addr), free);
    assert_eq!(second.unwrap().addr(), addr);
}

#[tokio::test]
async fn memory_network_conforms() {
    conformance::network(Arc::new(MemoryNetwork::new())).await;
}

#[tokio::test]
async fn faulty_network_without_faults_conforms() {
    conformance::network(Arc::new(FaultInjector::new().wrap(Arc::new(MemoryNetwork::new()), "n1")))
        .await;
    conformance::network(Arc::new(FaultInjector::new().wrap(Arc::new(TcpNetwork), "n1"))).await;
}

#[virtual_time::test]
async fn faulty_network_with_delay_conforms() {
    let faults = FaultInjector::new();
    faults.delay("n1", "n1", Duration::from_millis(3));
    conformance::network(Arc::new(faults.wrap(Arc::new(MemoryNetwork::new()), "n1"))).await;
}

#[tokio::test]
async fn service_replies_over_every_network() {
    for network in all_networks() {
        let server = echo_service::serve(&*network).await;
        let peers = echo_service::peers(Arc::clone(&network), &server.addr);
        echo_service::echo(&peers, "hello").await;
        let me = echo_service::call(&peers, Request::WhoAmI).await.unwrap();
        assert_eq!(
            me,
            Reply::PeerId(Some(echo_service::CLIENT)),
            "the handler sees the id from the handshake"
        );
        let zeros = echo_service::call(&peers, Request::Zeros(3 << 20)).await.unwrap();
        assert_eq!(zeros, Reply::Bytes(vec![0; 3 << 20].into()));
        server.shutdown().await.unwrap();
    }
}

#[virtual_time::test]
async fn delay_applies_in_both_directions() {
    let Connected { faults, server: _server, peers } =
        echo_service::connected(MemoryNetwork::new()).await;

    faults.delay("n2", "n1", Duration::from_millis(30));
    faults.delay("n1", "n2", Duration::from_millis(70));
    for _ in 0..3 {
        let sent_at = Instant::now();
        echo_service::echo(&peers, "delayed").await;
        let elapsed = sent_at.elapsed();
        assert!(
            elapsed >= Duration::from_millis(100) && elapsed < Duration::from_millis(110),
            "{elapsed:?}"
        );
    }
    faults.clear();
    let sent_at = Instant::now();
    echo_service::echo(&peers, "no delay again").await;
    assert!(sent_at.elapsed() < Duration::from_millis(10));
}
