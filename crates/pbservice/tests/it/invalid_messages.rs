//! Malformed, oversized and forged messages over the network. They must not affect other clients.

use std::{assert_matches, sync::Arc, time::Duration};

use bytes::Bytes;
use layer_suites::{TestCluster, wait_until};
use net::{
    CallError, Connection, ConnectionLimits, MemoryNetwork, Network, PeerTransport, Peers,
    PeersConfig, handshake,
    handshake::ConnectionRefusal,
    limits::{MAX_CLIENT_FRAME, MAX_PEER_FRAME},
};
use pbservice::{
    Command, ForwardAck, ForwardBatch, ForwardError, MAX_KEY, MAX_VALUE, OpNum, Reply, Request,
    RequestError, ServerRole, SessionId, StreamItem, Submit,
    internals::MAX_BATCH_ITEMS,
    server::{PEER_SERVICE, SERVICE},
};
use protocol::NodeId;
use protocol::SeqNum;
use simulator::b;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use viewservice::{Incarnation, Member, ViewNum};

/// A running pair and a well-behaved client.
struct Fixture {
    network: Arc<MemoryNetwork>,
    cluster: TestCluster,
    client: pbservice::Client,
    appends: usize,
}

impl Fixture {
    async fn new() -> Self {
        let network = Arc::new(MemoryNetwork::new());
        let cluster = TestCluster::pair(network.clone()).await;
        let mut client = cluster.pb_client(1);
        client.put(b("k"), b("")).await.expect("put");
        Self { network, cluster, client, appends: 0 }
    }

    /// Asserts that the client is still served, the roles are unchanged, and no task has panicked.
    async fn assert_healthy(&mut self) {
        self.client.append(b("k"), b("x")).await.expect("append");
        self.appends += 1;
        let expected = b(&"x".repeat(self.appends));
        assert_eq!(self.client.get(b("k")).await, Ok(Some(expected)));
        for (id, role) in [(1, ServerRole::PairedPrimary), (2, ServerRole::Backup)] {
            assert_eq!(self.cluster.pb_status(id).await.role, role);
            let counters = self.cluster.running[&NodeId(id)].counters.snapshot();
            assert_eq!((counters["panics"], counters["decoder_panics"]), (0, 0));
        }
    }

    async fn handshake(&self, id: u16, node: Option<u16>, service: &str) -> Connection {
        let addr = &self.cluster.running[&NodeId(id)].addr;
        let mut stream = self.network.connect(addr).await.expect("connect");
        handshake::client_handshake(
            &mut stream,
            &net::Identity::caller(node.map(NodeId)).hello(service),
        )
        .await
        .expect("handshake");
        stream
    }

    /// Sends `bytes` to n1, which must close the connection and increment `counter`.
    async fn send_garbage(&mut self, service: &str, bytes: &[u8], counter: &'static str) {
        let before = self.cluster.running[&NodeId(1)].counters.snapshot()[counter];
        let mut stream = self.handshake(1, Some(2), service).await;
        // The server may close the connection before reading everything.
        let _ = stream.write_all(bytes).await;
        let _ = stream.shutdown().await;
        let _ = stream.read_to_end(&mut Vec::new()).await;
        wait_until(counter, async || {
            self.cluster.running[&NodeId(1)].counters.snapshot()[counter] == before + 1
        })
        .await;
        self.assert_healthy().await;
    }

    /// Connects to the peer service of both servers as `node`.
    fn connect_as_peer(&self, node: Option<u16>) -> FakePrimary {
        self.connect(node, PEER_SERVICE)
    }

    fn connect(&self, node: Option<u16>, service: &str) -> FakePrimary {
        let addr = |id: u16| (NodeId(id), self.cluster.running[&NodeId(id)].addr.clone());
        let config = PeersConfig {
            identity: net::Identity::caller(node.map(NodeId)),
            service: service.to_owned(),
            addrs: [addr(1), addr(2)].into(),
            limits: ConnectionLimits::PEER,
            call_timeout: |_| Duration::from_secs(5),
            seed: 1,
        };
        FakePrimary(Peers::new(self.network.clone(), config))
    }
}

/// Sends hand-built forwards, the batches that a primary replicates to its backup.
struct FakePrimary(Peers<Request, Reply>);

impl FakePrimary {
    async fn call(
        &self,
        to: NodeId,
        forward: ForwardBatch,
    ) -> Result<Result<ForwardAck, ForwardError>, CallError> {
        match self.0.call(to, Request::Forward(forward)).await? {
            Reply::Forward(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }
}

/// Prefixes `payload` with its length.
fn framed(payload: &[u8]) -> Vec<u8> {
    let mut frame = u32::try_from(payload.len()).expect("fits in u32").to_be_bytes().to_vec();
    frame.extend_from_slice(payload);
    frame
}

#[virtual_time::test]
async fn garbage_closes_only_offending_connection() {
    let mut fixture = Fixture::new().await;
    for (service, limit) in [(SERVICE, MAX_CLIENT_FRAME), (PEER_SERVICE, MAX_PEER_FRAME)] {
        fixture.send_garbage(service, &framed(b"nonsense"), "malformed").await;
        fixture.send_garbage(service, &framed(&[0xFF; 4096]), "malformed").await;
        fixture.send_garbage(service, &framed(&[]), "malformed").await;
        let announced = u32::try_from(limit + 1).expect("fits in u32").to_be_bytes();
        fixture.send_garbage(service, &announced, "oversize").await;
        fixture.send_garbage(service, &u32::MAX.to_be_bytes(), "oversize").await;
        fixture.send_garbage(service, &[0, 0, 1], "truncated").await;
    }

    // No proper prefix of a valid request decodes.
    let command = Command::Put(b("key"), b("value"));
    let submit = Submit { session: SessionId::lowest(1), seq: SeqNum(1), command };
    let valid = protocol::codec::encode(&Request::Submit(submit), 100).expect("encode");
    for cut in 0..valid.len() {
        assert!(protocol::codec::decode::<Request>(&valid[..cut], 100).is_err(), "cut at {cut}");
    }

    // Garbage instead of a handshake.
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0; 64], &[0xFF; 64]] {
        let addr = fixture.cluster.running[&NodeId(1)].addr.clone();
        let mut stream = fixture.network.connect(&addr).await.expect("connect");
        let _ = stream.write_all(bytes).await;
        let _ = stream.shutdown().await;
        let _ = stream.read_to_end(&mut Vec::new()).await;
        fixture.assert_healthy().await;
    }

    fixture.cluster.stop_all().await;
}

#[virtual_time::test]
async fn oversized_request_is_rejected_without_effect() {
    let mut fixture = Fixture::new().await;
    let config = PeersConfig {
        identity: net::Identity::client(),
        service: SERVICE.to_owned(),
        addrs: [(NodeId(1), fixture.cluster.running[&NodeId(1)].addr.clone())].into(),
        limits: ConnectionLimits::CLIENT,
        call_timeout: |_: &Request| Duration::from_secs(5),
        seed: 1,
    };
    let peers = Peers::<Request, Reply>::new(fixture.network.clone(), config);
    let bytes_of_len = |size: usize| Bytes::from(vec![b'x'; size]);
    let before = fixture.cluster.pb_status(1).await;

    for command in [
        Command::Put(bytes_of_len(MAX_KEY + 1), b("v")),
        Command::Put(b("k"), bytes_of_len(MAX_VALUE + 1)),
        Command::Put(b("k"), bytes_of_len(3 << 20)),
        Command::Append(bytes_of_len(MAX_KEY + 1), b("v")),
        Command::Append(b("k"), bytes_of_len(MAX_VALUE + 1)),
        Command::Delete(bytes_of_len(MAX_KEY + 1)),
    ] {
        // Bypass the client's own size check. Session 1 belongs to the fixture's client.
        let submit = Submit { session: SessionId::lowest(1), seq: SeqNum(1_000), command };
        let result = peers.call(NodeId(1), Request::Submit(submit)).await;
        assert_matches!(result, Ok(Reply::Client(Err(RequestError::TooLarge))));
    }

    // A request larger than a frame is not sent.
    let command = Command::Put(b("k"), bytes_of_len(MAX_CLIENT_FRAME));
    let submit = Submit { session: SessionId::lowest(1), seq: SeqNum(1_000), command };
    let result = peers.call(NodeId(1), Request::Submit(submit)).await;
    assert_matches!(result, Err(CallError::TooLarge));

    // A request for an unknown session has no effect either.
    let command = Command::Put(b("k"), b("v"));
    let submit = Submit { session: SessionId::lowest(77), seq: SeqNum(1), command };
    let result = peers.call(NodeId(1), Request::Submit(submit)).await;
    assert_matches!(result, Ok(Reply::Client(Err(RequestError::SessionExpired))));

    let after = fixture.cluster.pb_status(1).await;
    assert_eq!((after.bytes, after.sessions), (before.bytes, before.sessions));
    fixture.assert_healthy().await;
    fixture.cluster.stop_all().await;
}

/// Forwards that do not come from the primary of the view, or that no primary would send.
#[virtual_time::test]
async fn forged_forward_is_rejected() {
    let mut fixture = Fixture::new().await;
    let view = fixture.cluster.view_status().await.view;
    let primary = view.primary.as_ref().expect("a primary").member;
    let op_num = fixture.cluster.pb_status(2).await.last;
    let put = StreamItem::Apply {
        session: SessionId::lowest(1),
        seq: SeqNum(1_000),
        command: Command::Put(b("k"), b("forged")),
    };
    let forged = ForwardBatch {
        view: view.number,
        from: primary,
        first: OpNum(op_num.0 + 1),
        items: vec![put.clone()],
    };
    let n2 = NodeId(2);

    // The client service treats every caller as a client, even one with the primary's node id.
    let as_client = fixture.connect(Some(1), SERVICE).call(n2, forged.clone()).await;
    assert_eq!(as_client.expect("call"), Err(ForwardError::NotFromPrimary));
    // On the peer service, a client fails the handshake. n3 passes it, but is not the primary.
    let anonymous = fixture.connect_as_peer(None).call(n2, forged.clone()).await;
    let Err(CallError::NotConnected(Some(error))) = anonymous else { panic!("{anonymous:?}") };
    assert_matches!(
        error.cause,
        handshake::HandshakeError::Refused(ConnectionRefusal::NotAMember),
        "{error:?}"
    );
    let as_n3 = fixture.connect_as_peer(Some(3));
    let result = as_n3.call(n2, forged.clone()).await.expect("call");
    assert_eq!(result, Err(ForwardError::NotFromPrimary));
    let other_member = Member { node: NodeId(3), incarnation: Incarnation(9) };
    let forward = ForwardBatch { from: other_member, ..forged.clone() };
    assert_eq!(as_n3.call(n2, forward).await.expect("call"), Err(ForwardError::NotFromPrimary));
    // The primary's node id with the wrong incarnation or view.
    let as_primary = fixture.connect_as_peer(Some(1));
    let other_incarnation = Member { incarnation: Incarnation(99), ..primary };
    let forward = ForwardBatch { from: other_incarnation, ..forged.clone() };
    assert_eq!(
        as_primary.call(n2, forward).await.expect("call"),
        Err(ForwardError::NotFromPrimary)
    );
    let stale = ViewNum(view.number.0 - 1);
    let known = view.number;
    let forward = ForwardBatch { view: stale, ..forged.clone() };
    let result = as_primary.call(n2, forward).await.expect("call");
    assert_eq!(result, Err(ForwardError::StaleView { stale, known }));
    let forward = ForwardBatch { view: known.next(), ..forged.clone() };
    assert_eq!(as_primary.call(n2, forward).await.expect("call"), Err(ForwardError::NotBackup));
    // From the backup to the primary.
    let backup = view.backup.as_ref().expect("a backup").member;
    let forward = ForwardBatch { from: backup, ..forged.clone() };
    let result = fixture.connect_as_peer(Some(2)).call(NodeId(1), forward).await;
    let error = result.expect("call").expect_err("the primary accepts no forward");
    simulator::assert_choice(
        error == ForwardError::NotBackup,
        "the role is checked before the sender",
    );

    // The right sender and op number, but over a limit.
    let large =
        |command| StreamItem::Apply { session: SessionId::lowest(1), seq: SeqNum(1_000), command };
    let bytes_of_len = |size: usize| Bytes::from(vec![b'x'; size]);
    for items in [
        vec![put.clone(); MAX_BATCH_ITEMS + 1],
        vec![large(Command::Put(b("k"), bytes_of_len(MAX_VALUE + 1)))],
        vec![large(Command::Put(bytes_of_len(MAX_KEY + 1), b("v")))],
        vec![large(Command::Put(b("k"), bytes_of_len(MAX_VALUE))); 3],
        vec![StreamItem::Keys { pairs: vec![(b("k"), bytes_of_len(MAX_VALUE + 1))], up_to: None }],
    ] {
        let forward = ForwardBatch { items, ..forged.clone() };
        assert_eq!(as_primary.call(n2, forward).await.expect("call"), Err(ForwardError::Malformed));
    }
    let forward = ForwardBatch { first: OpNum(0), ..forged.clone() };
    assert_eq!(as_primary.call(n2, forward).await.expect("call"), Err(ForwardError::Malformed));
    // A forward after a gap has no effect and returns the last op number.
    let forward = ForwardBatch { first: OpNum(op_num.0 + 9), ..forged };
    let result = as_primary.call(n2, forward).await.expect("call").expect("accepted");
    assert_eq!(result, ForwardAck { view: known, up_to: fixture.cluster.pb_status(2).await.last });
    fixture.assert_healthy().await;
    fixture.cluster.stop_all().await;
}
