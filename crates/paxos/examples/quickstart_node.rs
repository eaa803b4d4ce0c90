//! Three standalone nodes over loopback TCP propose different values for one slot and agree on one.
//!
//! ```text
//! cargo run -p paxos --example quickstart_node
//! ```

use std::{collections::BTreeMap, error::Error, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{Addr, Network, TcpNetwork};
use paxos::server::{NodeOptions, PaxosServer};
use paxos::{
    Config, Fate, Slot,
    core::{LocalReply, Output, Reply, Request},
};
use protocol::NodeId;
use wal::Storage;

/// Sends a local request to `node` and returns its reply.
async fn call(node: &PaxosServer, request: Request) -> Result<LocalReply, Box<dyn Error>> {
    match node.handle.request(None, request).await? {
        Reply::LocalReply(reply) => Ok(reply),
        other => Err(format!("expected a local reply, got {other:?}").into()),
    }
}

/// Repeats `request` until the reply satisfies `predicate`.
async fn poll_until(
    node: &PaxosServer,
    request: Request,
    predicate: fn(&LocalReply) -> bool,
) -> Result<LocalReply, Box<dyn Error>> {
    loop {
        let reply = call(node, request.clone()).await?;
        if predicate(&reply) {
            return Ok(reply);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let network: Arc<dyn Network> = Arc::new(TcpNetwork);
    let members: Vec<NodeId> = (1..=3).map(NodeId).collect();
    // Find three free ports.
    let (mut addrs, mut listeners) = (BTreeMap::new(), Vec::new());
    for id in &members {
        let listener = network.listen(&Addr::any()).await?;
        addrs.insert(*id, listener.addr());
        listeners.push(listener);
    }
    drop(listeners);
    let mut nodes = Vec::new();
    for me in &members {
        let options = NodeOptions {
            network: Arc::clone(&network),
            addrs: addrs.clone(),
            storage: Storage::in_memory(u64::from(me.0)),
        };
        let output = |_: Output| (); // An application would receive the decisions here.
        nodes.push(
            paxos::server::open(Config::explicit(*me, members.clone()), options, Slot(0), output)
                .await?,
        );
    }
    let slot = Slot(4);
    for (node, value) in nodes.iter().zip(["red", "green", "blue"]) {
        let reply = call(node, Request::Start(slot, Bytes::from(value))).await?;
        println!("{} proposes {value} for slot {slot}: {reply:?}", node.addr);
    }
    for node in &nodes {
        let is_decided = |reply: &LocalReply| matches!(reply, LocalReply::Fate(Fate::Decided(_)));
        println!(
            "{} learned: {:?}",
            node.addr,
            poll_until(node, Request::Fate(slot), is_decided).await?
        );
        call(node, Request::Done(slot)).await?;
    }
    // `min` is the lowest slot that is not forgotten. It advances once all nodes are done.
    let has_min_advanced =
        |reply: &LocalReply| !matches!(reply, LocalReply::Bounds { min: Slot(0), .. });
    let bounds = poll_until(&nodes[0], Request::Bounds, has_min_advanced).await?;
    println!("all nodes are done with the slot, so it is forgotten: {bounds:?}");
    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}
