//! The conformance suite for [`Network`] implementations, and helpers for test addresses.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use protocol::NodeId;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use crate::{Addr, Connection, Listener, Network, Retries};

/// The time limit for each operation in the suite.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The number of bytes in the backpressure check. Larger than any buffer in the network.
const LARGE_TRANSFER: usize = 16 * 1024 * 1024;

/// Finds a free address for each node of a test cluster.
pub async fn free_addrs(network: &dyn Network, nodes: &[NodeId]) -> BTreeMap<NodeId, Addr> {
    // All listeners stay open until the end, so that no two nodes get the same address.
    let mut listeners = Vec::new();
    for node in nodes {
        listeners.push((*node, listen(network).await));
    }
    listeners.iter().map(|(node, listener)| (*node, listener.addr())).collect()
}

/// Starts a server on one of the [`free_addrs`].
///
/// Retries for a minute while `is_addr_in_use` matches the error, because an outgoing connection of
/// another test may briefly occupy the port.
///
/// # Errors
///
/// The last error of `open`.
pub async fn open_when_free<T, E, F: Future<Output = Result<T, E>>>(
    mut open: impl FnMut() -> F,
    is_addr_in_use: fn(&E) -> bool,
) -> Result<T, E> {
    let retries = Retries::new(Duration::from_secs(60));
    loop {
        let opened = open().await;
        let is_in_use = opened.as_ref().is_err_and(is_addr_in_use);
        if !is_in_use || !retries.back_off(Duration::from_millis(50)).await {
            return opened;
        }
    }
}

/// Runs the conformance suite against `network`.
///
/// # Panics
///
/// If a check fails.
pub async fn network(network: Arc<dyn Network>) {
    port_zero_allocates_free_port(&*network).await;
    bytes_arrive_in_order_both_ways(&*network).await;
    connect_without_listener_is_refused(&*network).await;
    address_cannot_be_bound_twice(&*network).await;
    dropped_listener_frees_its_address(&*network).await;
    eof_follows_last_byte(&*network).await;
    slow_reader_applies_backpressure(&*network).await;
    concurrent_connections_are_independent(&*network).await;
    accept_is_cancel_safe(&*network).await;
}

async fn with_timeout<T>(operation: &str, future: impl Future<Output = T>) -> T {
    match timeout(TIMEOUT, future).await {
        Ok(value) => value,
        Err(_) => panic!("timed out: {operation}"),
    }
}

async fn listen(network: &dyn Network) -> Box<dyn Listener> {
    with_timeout("listen", network.listen(&Addr::any())).await.expect("a free port")
}

/// Returns the client and server ends of a new connection.
async fn connect_pair(
    network: &dyn Network,
    listener: &mut dyn Listener,
) -> (Connection, Connection) {
    let addr = listener.addr();
    let (client, server) =
        with_timeout("connect", async { tokio::join!(network.connect(&addr), listener.accept()) })
            .await;
    (client.expect("connect"), server.expect("accept"))
}

async fn port_zero_allocates_free_port(network: &dyn Network) {
    let first = listen(network).await;
    let second = listen(network).await;
    assert_ne!(first.addr(), second.addr());
    assert_ne!(first.addr(), Addr::any());
}

async fn bytes_arrive_in_order_both_ways(network: &dyn Network) {
    let mut listener = listen(network).await;
    let (mut client, mut server) = connect_pair(network, &mut *listener).await;
    for round in 0..100u8 {
        let sent = [round; 10];
        let mut received = [0; 10];
        client.write_all(&sent).await.expect("write");
        client.flush().await.expect("flush");
        with_timeout("read", server.read_exact(&mut received)).await.expect("read");
        assert_eq!(received, sent);

        server.write_all(&received).await.expect("write");
        server.flush().await.expect("flush");
        with_timeout("read", client.read_exact(&mut received)).await.expect("read");
        assert_eq!(received, sent);
    }
}

async fn connect_without_listener_is_refused(network: &dyn Network) {
    let listener = listen(network).await;
    let addr = listener.addr();
    drop(listener);
    let refused =
        with_timeout("refusal", network.connect(&addr)).await.err().expect("must be refused");
    assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
}

async fn address_cannot_be_bound_twice(network: &dyn Network) {
    let listener = listen(network).await;
    let rebound = with_timeout("listen", network.listen(&listener.addr())).await;
    assert_eq!(rebound.err().expect("must be in use").kind(), io::ErrorKind::AddrInUse);
}

async fn dropped_listener_frees_its_address(network: &dyn Network) {
    let listener = listen(network).await;
    let addr = listener.addr();
    drop(listener);
    assert!(with_timeout("refusal", network.connect(&addr)).await.is_err());
    let mut rebound = with_timeout("listen", network.listen(&addr)).await.expect("a free address");
    connect_pair(network, &mut *rebound).await;
}

async fn eof_follows_last_byte(network: &dyn Network) {
    let mut listener = listen(network).await;
    let (mut client, mut server) = connect_pair(network, &mut *listener).await;

    client.write_all(b"request").await.expect("write");
    client.shutdown().await.expect("shutdown");
    let mut received = Vec::new();
    with_timeout("read to EOF", server.read_to_end(&mut received)).await.expect("read");
    assert_eq!(received, b"request");

    // The other direction is still open.
    server.write_all(b"reply").await.expect("write after half-close");
    server.flush().await.expect("flush after half-close");
    drop(server);
    received.clear();
    with_timeout("read to EOF", client.read_to_end(&mut received)).await.expect("read");
    assert_eq!(received, b"reply");
}

async fn slow_reader_applies_backpressure(network: &dyn Network) {
    let mut listener = listen(network).await;
    let (mut client, mut server) = connect_pair(network, &mut *listener).await;
    let sent: Vec<u8> = (0..LARGE_TRANSFER).map(|n| (n % 251) as u8).collect();

    let write = async {
        client.write_all(&sent).await.expect("write");
        client.shutdown().await.expect("shutdown");
    };
    let mut write = std::pin::pin!(write);

    // The write must block until the other side reads.
    assert!(timeout(Duration::from_millis(50), &mut write).await.is_err(), "unbounded buffer");

    let mut received = Vec::with_capacity(LARGE_TRANSFER);
    let read = async { server.read_to_end(&mut received).await.expect("read") };
    with_timeout("transfer", async { tokio::join!(write, read) }).await;
    assert!(received == sent, "bytes were lost or changed");
}

async fn concurrent_connections_are_independent(network: &dyn Network) {
    // A few suites at once would exceed the 256 open files that macOS allows by default.
    crate::raise_open_file_limit();
    let mut listener = listen(network).await;
    let mut pairs = Vec::new();
    for _ in 0..32 {
        pairs.push(connect_pair(network, &mut *listener).await);
    }

    for (n, (client, _)) in (0u8..).zip(&mut pairs) {
        client.write_all(&[n; 3]).await.expect("write");
        client.flush().await.expect("flush");
    }

    for (n, (_, server)) in (0u8..).zip(&mut pairs) {
        let mut received = [0; 3];
        with_timeout("read", server.read_exact(&mut received)).await.expect("read");
        assert_eq!(received, [n; 3]);
    }
}

async fn accept_is_cancel_safe(network: &dyn Network) {
    let mut listener = listen(network).await;
    assert!(timeout(Duration::from_millis(1), listener.accept()).await.is_err(), "no client yet");

    let addr = listener.addr();
    for _ in 0..8 {
        // Cancel `accept` repeatedly while a client is connecting.
        let accept = async {
            loop {
                if let Ok(server) = timeout(Duration::from_millis(1), listener.accept()).await {
                    return server;
                }
            }
        };
        let both = async { tokio::join!(network.connect(&addr), accept) };
        let (client, server) = with_timeout("connect", both).await;
        drop((client.expect("connect"), server.expect("accept")));
    }
}
