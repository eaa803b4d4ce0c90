//! Three nodes propose different values for one slot and agree on one, as in the 6.824 Paxos lab.
//!
//! ```text
//! cargo run -p paxos --example instances
//! ```

use std::{
    error::Error,
    time::{Duration, Instant},
};

use paxos::{Config, Fate, Instances, MemoryStorage, NodeId, Slot};

type Peer = Instances<MemoryStorage>;

/// The longest wait for the nodes.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Passes messages between the nodes until `condition` holds on each.
fn run_until(nodes: &mut [Peer], condition: impl Fn(&Peer) -> bool) -> Result<(), Box<dyn Error>> {
    let started = Instant::now();
    while !nodes.iter().all(&condition) {
        if started.elapsed() > TIMEOUT {
            return Err(format!("the nodes did not agree within {TIMEOUT:?}").into());
        }

        let next_timer = nodes.iter().map(Peer::timeout).min().unwrap_or_default();
        std::thread::sleep(next_timer);
        for sender in 0..nodes.len() {
            while let Some(message) = nodes[sender].poll()? {
                let recipient = usize::from(message.to().0) - 1;
                nodes[recipient].receive(message);
            }
        }
    }
    Ok(())
}

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    let ids = [1, 2, 3].map(NodeId);
    let slot = Slot(4);
    let mut nodes = Vec::new();
    for (id, value) in ids.into_iter().zip(["red", "green", "blue"]) {
        let mut node = Instances::open(Config::explicit(id, ids), MemoryStorage::default())?;
        println!("{id} proposes {value} for slot {slot}");
        node.start(slot, value)?;
        nodes.push(node);
    }

    run_until(&mut nodes, |node| node.status(slot) != Fate::Pending)?;
    for (id, node) in ids.iter().zip(&nodes) {
        println!("{id}: {:?}", node.status(slot));
        assert_eq!(node.status(slot), nodes[0].status(slot));
    }

    // A slot is forgotten only once every node is done with it.
    for node in &mut nodes {
        node.done(slot);
    }
    run_until(&mut nodes, |node| node.min() > slot)?;
    println!("all nodes are done with the slot: {:?}", nodes[0].status(slot));
    Ok(())
}
