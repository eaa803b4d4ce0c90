//! A replicated counter on tokio and the crate's own TCP server, with three nodes in one process.
//!
//! One node stops while the others compact their logs. It returns, and catches up from a snapshot.
//!
//! ```text
//! cargo run -p paxos --features net --example async
//! ```

use std::{
    collections::BTreeMap,
    io::{self, Read},
    net::{SocketAddr, TcpListener},
    path::Path,
};

use paxos::{
    Applied, Config, Event, FileStorage, NodeId, RequestError, SnapshotFile,
    server::{self, Events, Handle},
};
use tokio::{
    runtime,
    sync::{oneshot, watch},
    task::{JoinHandle, spawn_blocking},
};

type Error = Box<dyn std::error::Error + Send + Sync>;
/// The channel on which a client waits for the new total.
type Client = oneshot::Sender<Result<u64, RequestError>>;

/// A running node, and the task that applies its commands.
struct Replica {
    node: Handle<Client>,
    /// The total that the task has reached.
    total: watch::Receiver<u64>,
    task: JoinHandle<Result<(), Error>>,
}

/// The replicated state.
#[derive(Default)]
struct Counter {
    /// The last command in `total`.
    applied: Applied,
    total: u64,
}

/// Starts the node `id` from its files in `dir`.
async fn start(
    id: NodeId,
    addrs: &BTreeMap<NodeId, SocketAddr>,
    dir: &Path,
) -> Result<Replica, Error> {
    let mut config = Config::new(id, addrs.keys().copied()).with_addresses(addrs.clone());
    // Far below the defaults, so that a few dozen additions show a snapshot.
    config.compact_after = 512;
    config.tuning.trailing_slots = 4;

    let storage = FileStorage::open(dir.join(format!("{id}/log")), id)?;
    let snapshots = SnapshotFile::open(dir.join(format!("{id}/snapshot")))?;
    let counter = restore(&snapshots)?;
    let (node, events) = server::start(config, None, storage, counter.applied).await?;

    // Snapshots wait for the disk, so this task stays off the threads that run the connections.
    let (totals, total) = watch::channel(counter.total);
    let task = spawn_blocking({
        let node = node.clone();
        move || handle_events(id, &node, events, counter, snapshots, &totals)
    });
    Ok(Replica { node, total, task })
}

/// Applies the node's commands and keeps its snapshots, until the node stops. Publishes each new
/// total in `totals`.
fn handle_events(
    id: NodeId,
    node: &Handle<Client>,
    mut events: Events<Client>,
    mut counter: Counter,
    mut snapshots: SnapshotFile,
    totals: &watch::Sender<u64>,
) -> Result<(), Error> {
    let runtime = runtime::Handle::current();
    while let Some(event) = runtime.block_on(events.recv())? {
        match event {
            Event::Committed { group, index, command, client } => {
                counter.total += u64::from_le_bytes(command[..].try_into()?);
                counter.applied = Applied { group, index };
                if let Some(client) = client {
                    _ = client.send(Ok(counter.total));
                }
            }
            Event::Failed { client, error } => _ = client.send(Err(error)),
            // The log may drop commands only once a durable snapshot holds them.
            Event::CompactionDue => {
                let bytes = counter.total.to_le_bytes();
                snapshots.write(counter.applied, |file| file.write_all(&bytes))?;
                node.compact(counter.applied.index);
            }
            Event::SnapshotRequested { by } => {
                if let Some((saved, file)) = snapshots.read()? {
                    node.send_snapshot(by, saved.index, file);
                }
            }
            Event::SnapshotChunk(chunk) => {
                let is_complete = snapshots.receive(chunk)?;
                if is_complete {
                    counter = restore(&snapshots)?;
                    node.snapshot_installed(counter.applied.index);
                    println!("{id} installed a snapshot with the total {}", counter.total);
                }
            }
            _ => {} // For reads, see `counter_tcp`.
        }

        totals.send_replace(counter.total);
    }
    Ok(())
}

/// Returns the state in the latest snapshot, or the initial state if there is none.
fn restore(snapshots: &SnapshotFile) -> io::Result<Counter> {
    let Some((applied, mut file)) = snapshots.read()? else { return Ok(Counter::default()) };
    let mut bytes = [0; 8];
    file.read_exact(&mut bytes)?;
    Ok(Counter { applied, total: u64::from_le_bytes(bytes) })
}

/// Stops a node, and waits until it has released its files and its port.
async fn stop(replica: Replica) -> Result<(), Error> {
    replica.node.stop();
    replica.task.await?
}

/// Tries the nodes in turn until the leader has added `amount`, and returns the new total.
async fn add(replicas: &BTreeMap<NodeId, Replica>, amount: u64) -> Result<u64, Error> {
    for replica in replicas.values().cycle() {
        let (client, reply) = oneshot::channel();
        replica.node.propose(amount.to_le_bytes(), client)?;
        match reply.await? {
            Ok(total) => return Ok(total),
            Err(RequestError::NotLeader(_)) => {}
            // To retry after other errors, see `retries`.
            Err(error) => return Err(error.into()),
        }
    }
    Err("no node is running".into())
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
pub(crate) async fn main() -> Result<(), Error> {
    let dir = tempfile::tempdir()?;
    let ids = [1, 2, 3].map(NodeId);
    let addrs = free_addrs(&ids)?;
    let mut replicas = BTreeMap::new();
    for id in ids {
        replicas.insert(id, start(id, &addrs, dir.path()).await?);
    }

    let total = add(&replicas, 5).await?;
    println!("added 5: the total is {total}");
    // The leader keeps its log for a node that is catching up, and then no snapshot would be needed.
    for replica in replicas.values_mut() {
        replica.total.wait_for(|total| *total == 5).await?;
    }

    // One node misses so many commands that the others compact them.
    let (id, stopping) = replicas.pop_last().expect("three nodes run");
    stop(stopping).await?;
    for _ in 0..50 {
        add(&replicas, 1).await?;
    }

    let mut restarted = start(id, &addrs, dir.path()).await?;
    let total = *restarted.total.wait_for(|total| *total >= 55).await?;
    println!("{id} is back with the total {total}");
    replicas.insert(id, restarted);

    for replica in replicas.into_values() {
        stop(replica).await?;
    }
    Ok(())
}
