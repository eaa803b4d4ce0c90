//! How often a server decodes a client's request.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use bytes::Bytes;
use paxosrsm::{Codec, NodeId, Server, Service, net::MemoryNetwork};
use serde::{Deserialize, Serialize};

static DECODED: AtomicU32 = AtomicU32::new(0);

/// A request of this many bytes.
struct Counted(usize);

impl Codec for Counted {
    fn encode(&self, buf: &mut Vec<u8>) {
        buf.resize(buf.len() + self.0, 0);
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        DECODED.fetch_add(1, Relaxed);
        Some(Self(bytes.len()))
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Nothing;

impl Service for Nothing {
    type Command = Counted;
    type Response = ();
    type Query = Counted;
    type QueryResult = ();

    fn apply(&mut self, _: Counted) {}

    fn query(&self, _: Counted) {}
}

#[virtual_time::test]
async fn small_request_is_decoded_once_on_arrival_and_once_for_the_state_machine() {
    let builder = Server::builder(NodeId(1), "1=node:1".parse().unwrap()).in_memory();
    let server = builder.network(Arc::new(MemoryNetwork::new())).start(Nothing).await.unwrap();
    let client = server.client();
    // The first request may be repeated until there is a leader.
    client.submit(Counted(100)).await.unwrap();
    DECODED.store(0, Relaxed);
    client.submit(Counted(100)).await.unwrap();
    assert_eq!(DECODED.swap(0, Relaxed), 2, "the command");
    client.query(Counted(100)).await.unwrap();
    assert_eq!(DECODED.swap(0, Relaxed), 2, "the query");
    client.query(Counted(5000)).await.unwrap();
    assert_eq!(DECODED.load(Relaxed), 3, "a large request is also checked outside the replica");
}
