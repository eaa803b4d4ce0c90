//! A group of three loses its leader with all its data, and replaces it by a new node.
//!
//! ```text
//! cargo run -p paxos --features net --example replace
//! ```

use std::{
    collections::BTreeMap,
    error::Error,
    io,
    net::{SocketAddr, TcpListener},
    time::Duration,
};

use paxos::{
    Applied, Config, Event, MemoryStorage, NodeId, RequestError,
    server::{self, Events, Handle},
};
use tokio::{sync::oneshot, task::JoinHandle, time::sleep};

/// The time between two looks at a node's status.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time that the replacement may take.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The channel on which a client waits for the new total.
type Client = oneshot::Sender<Result<u64, RequestError>>;

/// A running node, and the task that applies its commands.
struct Replica {
    node: Handle<Client>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Group {
    replicas: BTreeMap<NodeId, Replica>,
}

impl Group {
    async fn start(&mut self, config: Config) -> Result<(), Box<dyn Error>> {
        let id = config.me;
        let (node, events) =
            server::start(config, None, MemoryStorage::default(), Applied::NOTHING).await?;
        let task = tokio::spawn(apply_commands(events));
        self.replicas.insert(id, Replica { node, task });
        Ok(())
    }

    /// Ends a node without notice. Its log was in memory, so it can never return.
    fn kill(&mut self, id: NodeId) {
        let replica = self.replicas.remove(&id).expect("the node runs");
        // The task owns the node's `Events`, and dropping those stops the node at once.
        replica.task.abort();
        println!("{id} is dead");
    }

    fn node(&self, id: NodeId) -> &Handle<Client> {
        &self.replicas[&id].node
    }

    /// Waits until a node leads.
    async fn leader(&self) -> NodeId {
        loop {
            for (id, replica) in &self.replicas {
                if replica.node.leader() == Some(*id) {
                    return *id;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Adds `amount` at the leader, and returns the new total.
    async fn add(&self, amount: u8) -> Result<u64, Box<dyn Error>> {
        loop {
            let leader = self.leader().await;
            let (client, reply) = oneshot::channel();
            self.node(leader).propose([amount], client)?;
            match reply.await? {
                Ok(total) => return Ok(total),
                Err(RequestError::NotLeader(_)) => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Keeps one node's copy of the total, and answers that node's clients.
async fn apply_commands(mut events: Events<Client>) {
    let mut total = 0;
    while let Some(event) = events.recv().await.expect("the node runs") {
        match event {
            Event::Committed { command, client, .. } => {
                total += u64::from(command[0]);
                if let Some(client) = client {
                    _ = client.send(Ok(total));
                }
            }
            Event::Failed { client, error } => _ = client.send(Err(error)),
            _ => {} // Once logs are compacted, a new node needs a snapshot: see `async`.
        }
    }
}

/// Returns a free port for each node.
fn free_addrs(ids: &[NodeId]) -> io::Result<BTreeMap<NodeId, SocketAddr>> {
    let mut addrs = BTreeMap::new();
    // The listeners stay open until the end, so that no port is returned twice.
    let mut listeners = Vec::new();
    for id in ids {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        addrs.insert(*id, listener.local_addr()?);
        listeners.push(listener);
    }
    Ok(addrs)
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let addrs = free_addrs(&[1, 2, 3, 4].map(NodeId))?;
    let founders = [1, 2, 3].map(NodeId);
    let mut group = Group::default();
    for id in founders {
        let addresses = founders.map(|id| (id, addrs[&id]));
        group.start(Config::new(id, founders).with_addresses(addresses)).await?;
    }
    println!("added 5: the total is {}", group.add(5).await?);

    let dead = group.leader().await;
    group.kill(dead);

    // The new node needs only its own address. It learns the others when the group adds it.
    let new = NodeId(4);
    let new_addr = addrs[&new];
    group.start(Config::join(new).with_addresses([(new, new_addr)])).await?;

    // Any member takes the call, and finds the leader.
    let survivor = founders.into_iter().find(|id| *id != dead).expect("two founders are left");
    group.node(survivor).replace(dead, new, &new_addr.to_string(), TIMEOUT).await?;
    println!("{new} has replaced {dead}");

    // The group survives another loss, which takes the vote of the new node.
    group.kill(survivor);
    println!("added 7: the total is {}", group.add(7).await?);
    Ok(())
}
