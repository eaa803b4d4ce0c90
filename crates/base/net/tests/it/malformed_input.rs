//! Malformed, oversized and slow input must affect only the sender's own connection.

use std::{assert_matches, sync::Arc, time::Duration};

use net::{
    Addr, CallError, Connection, ConnectionLimits, MemoryNetwork, Network, Server, TcpNetwork,
    handshake,
    limits::{FRAME_TIMEOUT, MAX_DEADLINE},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::Instant,
};

use crate::echo_service::{self, CLUSTER, CountersExt, EchoClient, Reply, Request, SERVER};

struct Fixture {
    network: Arc<MemoryNetwork>,
    server: net::RunningNode,
    /// A well-behaved client whose calls must keep succeeding.
    healthy_client: EchoClient,
}

impl Fixture {
    async fn new(limits: ConnectionLimits) -> Self {
        let network = Arc::new(MemoryNetwork::new());
        let builder = Server::new(net::Identity::fixed(protocol::ClusterId(CLUSTER), SERVER))
            .mount("echo", echo_service::service(limits));
        let server = echo_service::serve_with(&*network, &Addr::any(), builder).await;
        let healthy_client = echo_service::peers(network.clone(), &server.addr);
        echo_service::echo(&healthy_client, "before").await;
        Self { network, server, healthy_client }
    }

    async fn connect(&self) -> Connection {
        let mut stream = self.network.connect(&self.server.addr).await.unwrap();
        handshake::client_handshake(&mut stream, &echo_service::hello()).await.unwrap();
        stream
    }

    /// Sends `bytes` on a new connection, and asserts that the server increments `counter`.
    async fn assert_rejected(&self, bytes: &[u8], counter: &str) {
        let before = self.server.count(counter);
        let mut stream = self.connect().await;
        // The server may close the connection before it has read everything.
        let _ = stream.write_all(bytes).await;
        let _ = stream.shutdown().await;
        let _ = stream.read_to_end(&mut Vec::new()).await;
        self.server.wait_for_count(counter, before + 1).await;
        echo_service::echo(&self.healthy_client, "still here").await;
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert_eq!(self.server.count("panics"), 0, "a server task panicked");
        }
    }
}

fn framed(payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes().to_vec();
    frame.extend_from_slice(payload);
    frame
}

/// Encodes a valid request frame.
fn request(message: Request) -> Vec<u8> {
    // Variant, time left, id, message.
    let call = (0u8, Duration::from_secs(5), 1u64, message);
    framed(&protocol::codec::encode(&call, 1 << 20).unwrap())
}

#[tokio::test]
async fn garbage_is_malformed() {
    let fixture = Fixture::new(ConnectionLimits::CLIENT).await;
    fixture.assert_rejected(&framed(b""), "malformed").await;
    fixture.assert_rejected(&framed(&[0xff; 100]), "malformed").await;

    // A deadline whose nanoseconds overflow its seconds. The fields of a request are variant,
    // seconds, nanoseconds, id and message.
    let overflow = (0u8, u64::MAX, u32::MAX, 1u64, 1u8);
    fixture
        .assert_rejected(&framed(&protocol::codec::encode(&overflow, 1024).unwrap()), "malformed")
        .await;

    // A valid request with one extra byte, which the length prefix includes.
    let mut trailing = request(Request::WhoAmI);
    trailing[3] += 1;
    trailing.push(0);
    fixture.assert_rejected(&trailing, "malformed").await;

    // Corrupt each byte of a valid request in turn. The other client must be unaffected.
    let valid = request(Request::Echo("text".into()));
    for offset in 4..valid.len() {
        for byte in [0x00, 0x7f, 0xfb, 0xfc, 0xfd, 0xff] {
            let mut bytes = valid.clone();
            bytes[offset] = byte;
            let mut stream = fixture.connect().await;
            stream.write_all(&bytes).await.unwrap();
            stream.shutdown().await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
    }
    echo_service::echo(&fixture.healthy_client, "still here").await;
}

#[tokio::test]
async fn every_frame_prefix_counts_as_truncated() {
    let fixture = Fixture::new(ConnectionLimits::CLIENT).await;
    let frame = request(Request::WhoAmI);
    for cut in 1..frame.len() {
        fixture.assert_rejected(&frame[..cut], "truncated").await;
    }
}

#[tokio::test]
async fn length_prefix_above_limit_is_rejected() {
    let limits = ConnectionLimits { max_frame: 1000, ..ConnectionLimits::CLIENT };
    let fixture = Fixture::new(limits).await;
    fixture.assert_rejected(&1001u32.to_be_bytes(), "oversize").await;
    fixture.assert_rejected(&u32::MAX.to_be_bytes(), "oversize").await;
    fixture.assert_rejected(&1000u32.to_be_bytes(), "truncated").await;
    fixture.assert_rejected(&999u32.to_be_bytes(), "truncated").await;
}

#[tokio::test]
async fn forged_length_inside_message_is_rejected() {
    let fixture = Fixture::new(ConnectionLimits::CLIENT).await;
    let mut forged = request(Request::Echo("text".into()));
    // Replace the byte string and its one-byte length with a length of 2^63, as a varint.
    forged.truncate(forged.len() - 1 - "text".len());
    forged.extend_from_slice(&[0xfd, 0, 0, 0, 0, 0, 0, 0, 0x80]);
    let forged = framed(&forged[4..]);
    fixture.assert_rejected(&forged, "malformed").await;
}

#[virtual_time::test]
async fn extreme_request_deadlines_are_clamped() {
    let fixture = Fixture::new(ConnectionLimits::CLIENT).await;
    for (secs, nanos) in [(0u64, 0u32), (u64::MAX, 999_999_999), (i64::MAX as u64, 0), (1 << 33, 0)]
    {
        // Variant and deadline, id, message. Message 3 is `Request::Hang`.
        let payload = protocol::codec::encode(&((0u8, secs, nanos), 1u64, 3u8), 1024).unwrap();
        let closed = fixture.server.count("closed");
        let mut stream = fixture.connect().await;
        stream.write_all(&framed(&payload)).await.unwrap();
        stream.shutdown().await.unwrap();
        let start = Instant::now();
        // There is no reply, and the connection closes at the clamped deadline.
        assert_eq!(stream.read_to_end(&mut Vec::new()).await.unwrap(), 0);
        assert!(start.elapsed() <= MAX_DEADLINE + Duration::from_secs(1), "{:?}", start.elapsed());
        fixture.server.wait_for_count("closed", closed + 1).await;
        echo_service::echo_eventually(&fixture.healthy_client).await;
    }
}

#[virtual_time::test]
async fn slowly_sent_frame_times_out() {
    let fixture = Fixture::new(ConnectionLimits::CLIENT).await;
    let frame = framed(&vec![0; 1 << 20]);
    let mut stream = fixture.connect().await;
    let start = Instant::now();
    for chunk in frame.chunks(1024) {
        if stream.write_all(chunk).await.is_err() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(fixture.server.count("slow_frame"), 1);
    let elapsed = start.elapsed();
    assert!(
        elapsed >= FRAME_TIMEOUT && elapsed < FRAME_TIMEOUT + Duration::from_secs(1),
        "{elapsed:?}"
    );
    echo_service::echo_eventually(&fixture.healthy_client).await;
}

#[virtual_time::test]
async fn frame_may_take_as_long_as_its_client_waits() {
    let fixture = Fixture::new(ConnectionLimits::CLIENT).await;
    let mut stream = fixture.connect().await;
    // The pace of one of 30 clients that each send 1 MiB over a shared link of 8 Mbit/s.
    let frame = request(Request::Echo(vec![0; 3000].into()));
    for chunk in frame.chunks(frame.len().div_ceil(30)) {
        tokio::time::sleep(Duration::from_secs(1)).await;
        stream.write_all(chunk).await.expect("the connection stays open");
    }
    stream.read_u32().await.expect("the start of a reply");
}

#[virtual_time::test]
async fn idle_time_does_not_count_toward_frame_timeout() {
    let fixture = Fixture::new(ConnectionLimits::CLIENT).await;
    let mut stream = fixture.connect().await;
    for _ in 0..3 {
        tokio::time::sleep(10 * FRAME_TIMEOUT).await;
        let frame = request(Request::WhoAmI);
        let (first, rest) = frame.split_at(7);
        stream.write_all(first).await.unwrap();
        tokio::time::sleep(FRAME_TIMEOUT / 2).await;
        stream.write_all(rest).await.unwrap();
        let mut header = [0; 4];
        stream.read_exact(&mut header).await.unwrap();
        let mut reply = vec![0; u32::from_be_bytes(header) as usize];
        stream.read_exact(&mut reply).await.unwrap();
    }
}

#[tokio::test]
async fn oversized_reply_fails_only_its_call() {
    let limits = ConnectionLimits { max_frame: 1000, ..ConnectionLimits::CLIENT };
    let fixture = Fixture::new(limits).await;
    // The reply has 6 bytes of overhead: one each for id, `Ok` and variant, and three for the
    // length.
    for (count, fits) in [(993, true), (994, true), (995, false)] {
        let result = echo_service::call(&fixture.healthy_client, Request::Zeros(count)).await;
        match result {
            Ok(Reply::Bytes(bytes)) => assert!(fits && bytes.len() == count),
            Err(CallError::Remote(reason)) => {
                assert!(!fits && reason.contains("fit a frame"), "{reason}");
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(fixture.server.count("accepted"), 1, "all on the same connection");
}

#[tokio::test]
async fn oversized_request_fails_only_its_call() {
    let fixture = Fixture::new(ConnectionLimits::CLIENT).await;
    let hanging = tokio::spawn({
        let peers = fixture.healthy_client.clone();
        async move { echo_service::call(&peers, Request::Hang).await }
    });
    let big = Request::Echo(vec![0; ConnectionLimits::CLIENT.max_frame].into());
    assert_matches!(
        echo_service::call(&fixture.healthy_client, big).await,
        Err(CallError::TooLarge)
    );
    echo_service::echo(&fixture.healthy_client, "fits").await;
    assert_matches!(
        hanging.await.unwrap(),
        Err(CallError::TimedOut),
        "the concurrent call is unaffected"
    );
    assert_eq!(fixture.server.count("accepted"), 1, "all on the same connection");
}

#[tokio::test]
async fn requests_above_in_flight_limit_are_throttled() {
    let limits = ConnectionLimits { max_in_flight: 3, ..ConnectionLimits::CLIENT };
    let fixture = Fixture::new(limits).await;
    // Below, at and above the limit.
    for (calls, excess) in [(2, 0), (3, 0), (4, 1)] {
        let hanging =
            (0..calls).map(|_| echo_service::call(&fixture.healthy_client, Request::Hang));
        let results = futures_util::future::join_all(hanging).await;
        let throttled = |result: &&Result<Reply, CallError>| match result {
            Err(CallError::Remote(reason)) => reason.contains("throttled"),
            _ => false,
        };
        assert_eq!(results.iter().filter(throttled).count(), excess, "{results:?}");
        let timeouts =
            results.iter().filter(|result| matches!(result, Err(CallError::TimedOut))).count();
        assert_eq!(timeouts, calls - excess, "{results:?}");
        echo_service::echo_eventually(&fixture.healthy_client).await;
    }
}

#[tokio::test]
async fn handler_panic_closes_connection_and_is_counted() {
    let network: Arc<dyn Network> = Arc::new(TcpNetwork);
    let server = echo_service::serve(&*network).await;
    let healthy_client = echo_service::peers(Arc::clone(&network), &server.addr);
    echo_service::echo(&healthy_client, "before").await;
    let victim = echo_service::peers(network, &server.addr);
    let result = echo_service::call(&victim, Request::Panic).await;
    assert_matches!(
        result,
        Err(CallError::ConnectionLost),
        "expected an immediate failure: {result:?}"
    );
    server.wait_for_count("panics", 1).await;
    assert_eq!(server.count("accepted"), 2);
    echo_service::echo(&healthy_client, "still here").await;
    echo_service::echo_eventually(&victim).await;
}
