//! A replicated counter on tokio and the crate's own TCP server, with three nodes in one process.
//!
//! ```text
//! cargo run -p paxos --example async
//! ```

use std::{collections::BTreeMap, error::Error, net::TcpListener};

use paxos::{
    Config, Event, MemoryStorage, NodeId, RequestError,
    server::{self, Events, Handle},
};
use tokio::sync::oneshot;

type Client = oneshot::Sender<Result<u64, RequestError>>;

/// Applies the commands of one node and answers its clients, until the node stops.
async fn apply(mut events: Events<Client>) -> Result<(), paxos::Error> {
    let mut total = 0;
    while let Some(event) = events.recv().await? {
        match event {
            Event::Committed { command, client, .. } => {
                total += u64::from_le_bytes(command[..].try_into().expect("eight bytes"));
                client.map(|client| client.send(Ok(total)));
            }
            Event::Failed { client, error } => _ = client.send(Err(error)),
            _ => {} // For reads and snapshots, see `counter_tcp`.
        }
    }
    Ok(())
}

/// Adds `n` at the leader, and returns the new total.
async fn add(nodes: &BTreeMap<NodeId, Handle<Client>>, n: u64) -> Result<u64, Box<dyn Error>> {
    let mut leader = NodeId(1);
    loop {
        let (client, reply) = oneshot::channel();
        nodes[&leader].propose(n.to_le_bytes(), client)?;
        match reply.await? {
            Err(RequestError::NotLeader(Some(hint))) => leader = hint,
            total => return Ok(total?),
        }
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let ids = [1, 2, 3].map(NodeId);
    // Find three free ports.
    let mut addrs = Vec::new();
    for (id, listener) in ids.map(|id| (id, TcpListener::bind("127.0.0.1:0"))) {
        addrs.push((id, listener?.local_addr()?));
    }
    let (mut nodes, mut tasks) = (BTreeMap::new(), Vec::new());
    for id in ids {
        let (config, storage) = (Config::new(id, ids), MemoryStorage::default());
        let (handle, events) =
            server::start(config.with_addresses(addrs.clone()), None, storage, 0).await?;
        nodes.insert(id, handle);
        tasks.push(tokio::spawn(apply(events)));
    }

    for n in [5, 7] {
        println!("added {n}: the total is {}", add(&nodes, n).await?);
    }

    nodes.values().for_each(Handle::stop);
    for task in tasks {
        task.await??;
    }
    Ok(())
}
