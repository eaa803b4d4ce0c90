//! Tests of the handshake: refusals, version mismatches and timeout.

use std::{assert_matches, sync::Arc, time::Duration};

use net::{
    Addr, Connection, ConnectionLimits, MemoryNetwork, Network, PeerStatus, PeerTransport, Server,
    handshake::{self, ConnectionRefusal, HandshakeError, Hello, VersionRange},
    limits::{HANDSHAKE_TIMEOUT, MAX_SERVICE_NAME},
};
use protocol::{ClusterId, ClusterVersion, NodeId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::echo_service::{self, CLUSTER, CountersExt, Request, SERVER};

async fn start_server(network: &MemoryNetwork) -> net::RunningNode {
    let server = Server::new(net::Identity::fixed(ClusterId(CLUSTER), SERVER))
        .mount("echo", echo_service::service(ConnectionLimits::CLIENT))
        .mount(
            "members",
            echo_service::service(ConnectionLimits::PEER).admit(|hello| {
                if hello.node != Some(NodeId(3)) {
                    return Err(ConnectionRefusal::NotAMember);
                }
                Ok(())
            }),
        );
    echo_service::serve_with(network, &Addr::any(), server).await
}

async fn try_handshake(
    network: &MemoryNetwork,
    server: &net::RunningNode,
    hello: &Hello,
) -> Result<NodeId, HandshakeError> {
    let mut stream = network.connect(&server.addr).await.unwrap();
    handshake::client_handshake(&mut stream, hello).await.map(|info| info.node)
}

/// Connects and sends `bytes` instead of a handshake.
async fn send_raw(network: &MemoryNetwork, server: &net::RunningNode, bytes: &[u8]) -> Connection {
    let mut stream = network.connect(&server.addr).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    stream
}

#[track_caller]
fn expect_refusal(result: Result<impl std::fmt::Debug, HandshakeError>) -> ConnectionRefusal {
    match result {
        Err(HandshakeError::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn refusals_carry_reason_and_are_counted() {
    let network = MemoryNetwork::new();
    let server = start_server(&network).await;
    let valid = echo_service::hello();

    let wrong = Hello { cluster: Some(ClusterId(7)), ..valid.clone() };
    let refusal = expect_refusal(try_handshake(&network, &server, &wrong).await);
    assert_eq!(refusal, ConnectionRefusal::WrongCluster { expected: ClusterId(CLUSTER) });

    let wrong = Hello { service: "nothing".into(), ..valid.clone() };
    assert_eq!(
        expect_refusal(try_handshake(&network, &server, &wrong).await),
        ConnectionRefusal::UnknownService
    );

    let members = Hello { service: "members".into(), ..valid.clone() };
    assert_eq!(
        expect_refusal(try_handshake(&network, &server, &members).await),
        ConnectionRefusal::NotAMember
    );
    let client = Hello { node: None, ..members.clone() };
    assert_eq!(
        expect_refusal(try_handshake(&network, &server, &client).await),
        ConnectionRefusal::NotAMember
    );
    let member = Hello { node: Some(NodeId(3)), ..members };
    assert_eq!(try_handshake(&network, &server, &member).await.unwrap(), SERVER);

    server.wait_for_count("refused_cluster", 1).await;
    server.wait_for_count("refused_service", 1).await;
    server.wait_for_count("refused_member", 2).await;
}

#[tokio::test]
async fn server_reports_its_version_on_mismatch() {
    let network = MemoryNetwork::new();
    let server = start_server(&network).await;
    // Magic, versions 98 to 99, length 3, payload.
    let mut stream = send_raw(&network, &server, b"SYNODnet\x00\x62\x00\x63\x00\x03abc").await;
    let mut header = [0; 12];
    stream.read_exact(&mut header).await.unwrap();
    assert_eq!(&header, b"SYNODnet\x00\x01\x00\x02");
    server.wait_for_count("refused_version", 1).await;
}

#[tokio::test]
async fn client_reports_server_version_on_mismatch() {
    let network = MemoryNetwork::new();
    let mut listener = network.listen(&Addr::any()).await.unwrap();
    let mut stream = network.connect(&listener.addr()).await.unwrap();
    let mut accepted = listener.accept().await.unwrap();
    // Magic, versions 98 to 99, length 1, payload.
    accepted.write_all(b"SYNODnet\x00\x62\x00\x63\x00\x01?").await.unwrap();
    let refusal =
        expect_refusal(handshake::client_handshake(&mut stream, &echo_service::hello()).await);
    assert!(refusal.to_string().contains("wire version 98-99 and this program 1-2:"), "{refusal}");
}

#[test]
fn both_sides_agree_on_the_newest_common_version() {
    for (ranges, agreed) in [
        ([(1, 1), (1, 2)], Some(1)),
        ([(1, 3), (2, 5)], Some(3)),
        ([(1, 1), (2, 3)], None),
        ([(1, 3), (3, 1)], None),
    ] {
        let [a, b] = ranges.map(|(oldest, newest)| VersionRange { oldest, newest });
        assert_eq!([a.agree(b), b.agree(a)], [agreed; 2], "{a} and {b}");
    }
}

#[tokio::test]
async fn server_and_client_accept_a_wider_range() {
    let network = MemoryNetwork::new();
    let server = start_server(&network).await;
    // Versions 1 to 99, length 7, a client's hello.
    let hello = b"SYNODnet\x00\x01\x00\x63\x00\x07\x00\x00\x04info";
    let mut reply = Vec::new();
    send_raw(&network, &server, hello).await.read_to_end(&mut reply).await.unwrap();

    reply[..12].copy_from_slice(&hello[..12]);
    let mut stream = tokio::io::join(&reply[..], Vec::new());
    let info = handshake::client_handshake(&mut stream, &echo_service::hello()).await;
    assert_eq!(info.unwrap().node, SERVER);
}

/// The wire versions of release 0.1.
const OLD: VersionRange = VersionRange { oldest: 1, newest: 1 };

#[tokio::test]
async fn raised_server_refuses_an_old_node_and_serves_an_old_client() {
    let network = MemoryNetwork::new();
    let server = start_server(&network).await;
    let old_node = Hello { versions: OLD, ..echo_service::hello() };
    let old_client = Hello { node: None, ..old_node.clone() };
    assert_eq!(try_handshake(&network, &server, &old_node).await.unwrap(), SERVER);

    server.identity.raise_version(ClusterVersion::V2);
    let expected = VersionRange { oldest: 2, newest: 2 };
    let refusal = expect_refusal(try_handshake(&network, &server, &old_node).await);
    assert_eq!(refusal, ConnectionRefusal::WrongVersion { expected });
    for admitted in [old_client, echo_service::hello()] {
        assert_eq!(try_handshake(&network, &server, &admitted).await.unwrap(), SERVER);
    }
}

#[tokio::test]
async fn raised_node_does_not_call_an_old_server() {
    let node = net::Identity::fixed(ClusterId(CLUSTER), NodeId(2));
    let mut accepted = Vec::new();
    let info = handshake::NodeInfo { versions: OLD, ..Default::default() };
    handshake::write_reply(&mut accepted, Ok(info)).await.unwrap();
    let call = async || {
        let mut stream = tokio::io::join(&accepted[..], Vec::new());
        handshake::client_handshake(&mut stream, &node.hello("echo")).await
    };
    call().await.unwrap();

    node.raise_version(ClusterVersion::V2);
    assert_eq!(expect_refusal(call().await), ConnectionRefusal::WrongVersion { expected: OLD });
}

#[tokio::test]
async fn open_connection_gets_the_version_that_the_server_turns_on() {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let tell_version = |caller: net::Caller, (): ()| std::future::ready(Ok(caller.version));
    let limits = ConnectionLimits::CLIENT;
    let service = net::RpcService::with_roles(limits, |()| net::Role::Client, tell_version);
    let server = Server::new(net::Identity::fixed(ClusterId(CLUSTER), SERVER))
        .mount("version", service)
        .start(network.listen(&Addr::any()).await.unwrap());
    let config = net::PeersConfig {
        identity: net::Identity::client(),
        service: "version".to_owned(),
        addrs: [(SERVER, server.addr.clone())].into(),
        limits,
        call_timeout: |()| Duration::from_secs(60),
        seed: 1,
    };
    let client = net::Peers::<(), ClusterVersion>::new(network, config);
    assert_eq!(client.call(SERVER, ()).await.unwrap(), ClusterVersion::V1);

    server.identity.raise_version(ClusterVersion::V2);
    assert_eq!(client.call(SERVER, ()).await.unwrap(), ClusterVersion::V2);
    server.wait_for_count("accepted", 1).await;
}

#[tokio::test]
async fn invalid_handshake_gets_no_reply() {
    let network = MemoryNetwork::new();
    let server = start_server(&network).await;
    let mut stream = send_raw(&network, &server, b"GET / HTTP/1.1\r\n\r\n").await;
    let mut received = Vec::new();
    stream.read_to_end(&mut received).await.unwrap();
    assert!(received.is_empty());
    server.wait_for_count("bad_magic", 1).await;

    // A length above the limit, and a payload that cannot be decoded.
    for bad in
        [&b"SYNODnet\x00\x01\x00\x01\x20\x01"[..], b"SYNODnet\x00\x01\x00\x01\x00\x02\xff\xff"]
    {
        let mut stream = send_raw(&network, &server, bad).await;
        stream.read_to_end(&mut received).await.unwrap();
        assert!(received.is_empty());
    }
    server.wait_for_count("bad_hello", 2).await;
    let too_long = Hello { service: "x".repeat(MAX_SERVICE_NAME + 1), ..echo_service::hello() };
    assert_matches!(try_handshake(&network, &server, &too_long).await, Err(HandshakeError::Io(_)));
    let longest = Hello { service: "x".repeat(MAX_SERVICE_NAME), ..echo_service::hello() };
    assert_eq!(
        expect_refusal(try_handshake(&network, &server, &longest).await),
        ConnectionRefusal::UnknownService
    );
}

#[virtual_time::test]
async fn incomplete_handshake_times_out() {
    let network = MemoryNetwork::new();
    let server = start_server(&network).await;
    let mut silent = network.connect(&server.addr).await.unwrap();
    let mut slow = network.connect(&server.addr).await.unwrap();
    slow.write_all(b"SYNOD").await.unwrap();
    tokio::time::sleep(HANDSHAKE_TIMEOUT - Duration::from_millis(10)).await;
    assert_eq!((server.count("open"), server.count("slow_hello")), (2, 0));
    tokio::time::sleep(Duration::from_millis(20)).await;
    let mut received = Vec::new();
    silent.read_to_end(&mut received).await.unwrap();
    slow.read_to_end(&mut received).await.unwrap();
    assert!(received.is_empty());
    assert_eq!((server.count("open"), server.count("slow_hello")), (0, 2));
}

#[tokio::test]
async fn refusal_appears_in_call_error_and_peer_status() {
    let network = Arc::new(MemoryNetwork::new());
    let server = start_server(&network).await;
    let wrong_cluster = net::Identity::fixed(ClusterId(7), NodeId(2));
    let peers = echo_service::peers_with(network, &server.addr, wrong_cluster);
    let refused = echo_service::call(&peers, Request::WhoAmI).await;
    let expected = ConnectionRefusal::WrongCluster { expected: ClusterId(CLUSTER) };
    assert!(refused.unwrap_err().to_string().ends_with(&expected.to_string()));
    let PeerStatus::Down { failures: 1, last_error: Some(error) } = &peers.status()[&SERVER] else {
        panic!("{:?}", peers.status());
    };
    assert!(error.contains("cluster (000000000000002a)"), "{error}");
}

#[tokio::test]
async fn peer_with_wrong_node_id_is_rejected() {
    let network = Arc::new(MemoryNetwork::new());
    let server = echo_service::serve_with(
        &*network,
        &Addr::any(),
        Server::new(net::Identity::fixed(ClusterId(CLUSTER), NodeId(9)))
            .mount("echo", echo_service::service(ConnectionLimits::CLIENT)),
    )
    .await;
    let peers = echo_service::peers(network, &server.addr);
    let error = echo_service::call(&peers, Request::WhoAmI).await.unwrap_err();
    assert!(error.to_string().ends_with("the node there is n9, not n1"), "{error}");
    assert!(peers.is_misconfigured());
}
