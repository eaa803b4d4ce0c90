//! The pools of a budget, and callers that do not read their replies.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use net::{
    Addr, Connection, ConnectionLimits, Identity, MemoryNetwork, Network, RpcService, RunningNode,
    Server,
    budget::{MessageBudget, Pool},
    handshake::{self, Hello},
    limits::{MAX_POOL_BYTES, MAX_UNWRITTEN_REPLIES, STALL_TIMEOUT},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{sleep, timeout},
};

use crate::echo_service::{self, CLUSTER, CountersExt, SERVER};

const MIB: usize = 1 << 20;
const MOMENT: Duration = Duration::from_millis(10);

/// A server that answers a number with that many bytes. Its pools begin with 1 MiB.
struct Fixture {
    network: MemoryNetwork,
    server: RunningNode,
    budget: MessageBudget,
    pool_bytes: Arc<AtomicUsize>,
    handled: Arc<AtomicUsize>,
}

impl Fixture {
    async fn new() -> Self {
        let pool_bytes = Arc::new(AtomicUsize::new(MIB));
        let handled = Arc::<AtomicUsize>::default();
        let size = Arc::clone(&pool_bytes);
        let count = Arc::clone(&handled);
        let network = MemoryNetwork::new();
        let budget = MessageBudget::new(move || size.load(Relaxed));
        let service = RpcService::from_fn(ConnectionLimits::PEER, move |_, bytes: usize| {
            count.fetch_add(1, Relaxed);
            std::future::ready(Ok(bytes::Bytes::from(vec![0; bytes])))
        });
        let server = Server::new(Identity::fixed(protocol::ClusterId(CLUSTER), SERVER));
        let server = server.budget(budget.clone()).mount("echo", service);
        let server = echo_service::serve_with(&network, &Addr::any(), server).await;
        Self { network, server, budget, pool_bytes, handled }
    }

    /// Opens a client's connection, and asks for `count` replies of `bytes` each.
    async fn ask(&self, count: u64, bytes: usize) -> Connection {
        let mut stream = self.network.connect(&self.server.addr).await.unwrap();
        let hello = Hello { node: None, ..echo_service::hello() };
        handshake::client_handshake(&mut stream, &hello).await.unwrap();
        for id in 0..count {
            // Variant, time left, id, message.
            let call = (0_u8, Duration::from_secs(60), id, bytes);
            let frame = protocol::codec::encode(&call, 100).unwrap();
            stream.write_u32(frame.len() as u32).await.unwrap();
            stream.write_all(&frame).await.unwrap();
        }
        sleep(MOMENT).await;
        stream
    }

    fn has_room_for_reply(&self) -> bool {
        self.budget.try_charge(Pool::Replies, MIB, || false).is_some()
    }
}

#[test]
fn only_an_urgent_message_gets_past_a_full_pool() {
    let budget = MessageBudget::new(|| 100);
    let take = |pool, bytes| budget.try_charge(pool, bytes, || false);
    let take_urgently = |pool, bytes| budget.try_charge(pool, bytes, || true);

    let first = take(Pool::Requests, 60).unwrap();
    assert!(take(Pool::Requests, 41).is_none());
    let _second = take(Pool::Requests, 40).unwrap();
    let _reply = take(Pool::Replies, 500).expect("an empty pool admits any size");

    let _urgent = take_urgently(Pool::Requests, 100).expect("the reserve is free");
    assert!(take_urgently(Pool::Replies, 1).is_none(), "the reserve has a limit too");

    drop(first);
    assert!(take(Pool::Requests, 60).is_some());
    assert_eq!(budget.refusals(), 2);

    let unlimited = MessageBudget::new(|| usize::MAX);
    let _all = unlimited.try_charge(Pool::Requests, MAX_POOL_BYTES, || false).unwrap();
    assert!(unlimited.try_charge(Pool::Requests, 1, || false).is_none());
}

#[virtual_time::test]
async fn caller_that_reads_nothing_is_closed_once_its_memory_is_needed() {
    let fixture = Fixture::new().await;
    let _paused = fixture.ask(1, MIB).await;
    sleep(10 * STALL_TIMEOUT).await;
    assert_eq!(fixture.server.count("open"), 1, "nobody has needed the memory");
    assert!(!fixture.has_room_for_reply());
    sleep(STALL_TIMEOUT).await;
    assert_eq!(fixture.server.count("stalled"), 1);
    assert!(fixture.has_room_for_reply());
}

#[virtual_time::test]
async fn slow_reader_gets_its_reply_although_others_are_refused() {
    let fixture = Fixture::new().await;
    let mut slow = fixture.ask(1, MIB).await;
    let mut part = vec![0; MIB / 16];
    assert!(!fixture.has_room_for_reply());
    for _ in 0..16 {
        sleep(STALL_TIMEOUT * 3 / 4).await;
        fixture.has_room_for_reply();
        slow.read_exact(&mut part).await.unwrap();
    }
    assert_eq!(fixture.server.count("open"), 1);
    assert!(fixture.has_room_for_reply(), "an idle connection holds nothing");
}

#[virtual_time::test]
async fn requests_are_not_read_while_replies_pile_up() {
    let fixture = Fixture::new().await;
    let _paused = fixture.ask(1000, 64 << 10).await;
    // The network and the write buffer take a few.
    let handled = fixture.handled.load(Relaxed);
    assert!((MAX_UNWRITTEN_REPLIES..MAX_UNWRITTEN_REPLIES + 8).contains(&handled), "{handled}");
}

#[virtual_time::test]
async fn pool_for_frames_follows_the_size_of_the_budget() {
    let fixture = Fixture::new().await;
    let mut senders = Vec::new();
    // More than the network buffers, so a write completes only if the server reads it.
    let data = vec![0; MIB / 2];
    for (pool_bytes, is_read) in [(4 * MIB, true), (4 * MIB, true), (MIB, false)] {
        fixture.pool_bytes.store(pool_bytes, Relaxed);
        let mut stream = fixture.ask(0, 0).await;
        stream.write_u32(MIB as u32).await.unwrap();
        assert_eq!(timeout(MOMENT, stream.write_all(&data)).await.is_ok(), is_read);
        senders.push(stream);
    }
}

#[virtual_time::test]
async fn sender_that_pauses_inside_a_frame_is_closed_once_another_frame_waits() {
    let fixture = Fixture::new().await;
    let data = vec![0; MIB / 2];
    fixture.pool_bytes.store(3 * MIB / 2, Relaxed);
    let mut paused = fixture.ask(0, 0).await;
    paused.write_u32(MIB as u32).await.unwrap();
    sleep(5 * STALL_TIMEOUT).await;
    assert_eq!(fixture.server.count("open"), 1, "nobody has needed the memory");
    let mut next = fixture.ask(0, 0).await;
    next.write_u32(MIB as u32).await.unwrap();
    timeout(STALL_TIMEOUT + MOMENT, next.write_all(&data)).await.unwrap().unwrap();
    assert_eq!(fixture.server.count("stalled"), 1);
}
