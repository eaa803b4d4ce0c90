//! A group of three loses its leader with all its data, and replaces it by a new node.
//!
//! ```text
//! cargo run -p paxos --features net --example replace
//! ```

use std::{collections::BTreeMap, error::Error, net::TcpListener, time::Duration};

use paxos::{
    Config, Event, MemoryStorage, NodeId, RequestError,
    server::{self, Handle},
};
use tokio::{sync::oneshot, task::JoinHandle, time::sleep};

/// The time between two looks at a node's status.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time that the replacement may take.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Gets the new total.
type Client = oneshot::Sender<Result<u64, RequestError>>;

/// The running nodes, each with the task that applies its commands.
#[derive(Default)]
struct Group(BTreeMap<NodeId, (Handle<Client>, JoinHandle<()>)>);

impl Group {
    async fn start(&mut self, config: Config) -> Result<(), Box<dyn Error>> {
        let id = config.me;
        let storage = MemoryStorage::default();
        let (handle, mut events) = server::start::<Client>(config, None, storage, 0).await?;
        let task = tokio::spawn(async move {
            let mut total = 0;
            while let Some(event) = events.recv().await.expect("the node runs") {
                match event {
                    Event::Committed { command, client, .. } => {
                        total += u64::from(command[0]);
                        client.map(|client| client.send(Ok(total)));
                    }
                    Event::Failed { client, error } => _ = client.send(Err(error)),
                    _ => {} // Once logs are compacted, a new node needs a snapshot: see `async`.
                }
            }
        });
        self.0.insert(id, (handle, task));
        Ok(())
    }

    /// Ends a node without notice. Its log was in memory, so it can never return.
    fn kill(&mut self, id: NodeId) {
        self.0.remove(&id).expect("the node runs").1.abort();
        println!("{id} is dead");
    }

    /// Waits until a node leads.
    async fn leader(&self) -> (NodeId, &Handle<Client>) {
        loop {
            match self.0.iter().find(|(id, (node, _))| node.leader() == Some(**id)) {
                Some((id, (node, _))) => return (*id, node),
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn add(&self, n: u8) -> Result<u64, Box<dyn Error>> {
        loop {
            let (client, reply) = oneshot::channel();
            self.leader().await.1.propose([n], client)?;
            match reply.await? {
                Err(RequestError::NotLeader(_)) => sleep(POLL_INTERVAL).await,
                total => return Ok(total?),
            }
        }
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let founders = [1, 2, 3].map(NodeId);
    let new = NodeId(4);
    // Find four free ports.
    let mut addrs = BTreeMap::new();
    for (id, listener) in [1, 2, 3, 4].map(|id| (NodeId(id), TcpListener::bind("127.0.0.1:0"))) {
        addrs.insert(id, listener?.local_addr()?);
    }
    let mut group = Group::default();
    for id in founders {
        let addresses = founders.map(|id| (id, addrs[&id]));
        group.start(Config::new(id, founders).with_addresses(addresses)).await?;
    }
    println!("added 5: the total is {}", group.add(5).await?);

    let (dead, _) = group.leader().await;
    group.kill(dead);
    // The new node needs only its own address. It learns the others when the group adds it.
    group.start(Config::join(new).with_addresses([(new, addrs[&new])])).await?;
    let survivor = founders.into_iter().find(|id| *id != dead).expect("two founders are left");
    group.0[&survivor].0.replace(dead, new, &addrs[&new].to_string(), TIMEOUT).await?;
    println!("{new} has replaced {dead}");

    // The group survives another loss, which takes the vote of the new node.
    group.kill(survivor);
    println!("added 7: the total is {}", group.add(7).await?);
    Ok(())
}
