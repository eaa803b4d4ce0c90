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
    Config, Event, FileStorage, NodeId, RequestError, SnapshotFile,
    server::{self, Handle},
};
use tokio::{
    runtime,
    sync::{oneshot, watch},
    task::{JoinHandle, spawn_blocking},
};

type Error = Box<dyn std::error::Error + Send + Sync>;
type Client = oneshot::Sender<Result<u64, RequestError>>;

/// A running node, and the task that applies its commands.
struct Replica {
    node: Handle<Client>,
    total: watch::Receiver<u64>,
    task: JoinHandle<Result<(), Error>>,
}

/// Starts the node `id` from its files in `dir`.
async fn start(id: NodeId, addrs: &[(NodeId, SocketAddr)], dir: &Path) -> Result<Replica, Error> {
    let mut config = Config::new(id, addrs.iter().map(|it| it.0)).with_addresses(addrs.to_vec());
    // Far below the defaults, so that a few dozen additions show a snapshot.
    config.compact_after = 512;
    config.tuning.trailing_slots = 4;
    let storage = FileStorage::open(dir.join(format!("{id}/log")), id)?;
    let mut snapshots = SnapshotFile::open(dir.join(format!("{id}/snapshot")))?;
    let (mut applied, mut total) = restore(&snapshots)?;
    let (node, mut events) = server::start::<Client>(config, None, storage, applied).await?;

    let handle = node.clone();
    let (totals, latest) = watch::channel(total);
    // Snapshots wait for the disk, so this loop stays off the threads that run the connections.
    let task = spawn_blocking(move || {
        while let Some(event) = runtime::Handle::current().block_on(events.recv())? {
            match event {
                Event::Committed { index, command, client } => {
                    total += u64::from_le_bytes(command[..].try_into()?);
                    applied = index;
                    client.map(|client| client.send(Ok(total)));
                }
                Event::Failed { client, error } => _ = client.send(Err(error)),
                Event::CompactionDue => {
                    snapshots.write(applied, |file| file.write_all(&total.to_le_bytes()))?;
                    node.compact(applied);
                }
                Event::SnapshotRequested { by } => {
                    if let Some((index, file)) = snapshots.read()? {
                        node.send_snapshot(by, index, file);
                    }
                }
                Event::SnapshotChunk(chunk) => {
                    let is_complete = snapshots.receive(chunk)?;
                    if is_complete {
                        (applied, total) = restore(&snapshots)?;
                        node.snapshot_installed(applied);
                        println!("{id} installed a snapshot with the total {total}");
                    }
                }
                _ => {} // For reads, see `counter_tcp`.
            }
            totals.send_replace(total);
        }
        Ok(())
    });
    Ok(Replica { node: handle, total: latest, task })
}

/// Returns the index and the total of the latest snapshot.
fn restore(snapshots: &SnapshotFile) -> io::Result<(u64, u64)> {
    let mut total = [0; 8];
    let Some((index, mut file)) = snapshots.read()? else { return Ok((0, 0)) };
    file.read_exact(&mut total).map(|()| (index, u64::from_le_bytes(total)))
}

/// Stops a node, and waits until it has released its files and its port.
async fn stop(replica: Replica) -> Result<(), Error> {
    replica.node.stop();
    replica.task.await?
}

/// Tries the nodes in turn until the leader has added `n`, and returns the new total.
async fn add(replicas: &BTreeMap<NodeId, Replica>, n: u64) -> Result<u64, Error> {
    for replica in replicas.values().cycle() {
        let (client, reply) = oneshot::channel();
        replica.node.propose(n.to_le_bytes(), client)?;
        match reply.await? {
            Err(RequestError::NotLeader(_)) => {}
            total => return Ok(total?), // To retry after other errors, see `retries`.
        }
    }
    Err("no node is running".into())
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Error> {
    let dir = tempfile::tempdir()?;
    let ids = [1, 2, 3].map(NodeId);
    // Find three free ports.
    let mut addrs = Vec::new();
    for (id, listener) in ids.map(|id| (id, TcpListener::bind("127.0.0.1:0"))) {
        addrs.push((id, listener?.local_addr()?));
    }
    let mut replicas = BTreeMap::new();
    for id in ids {
        replicas.insert(id, start(id, &addrs, dir.path()).await?);
    }
    println!("added 5: the total is {}", add(&replicas, 5).await?);
    // The leader keeps its log for a node that is catching up, and then no snapshot would be needed.
    for replica in replicas.values_mut() {
        replica.total.wait_for(|it| *it == 5).await?;
    }

    let (id, replica) = replicas.pop_last().expect("three nodes run");
    stop(replica).await?;
    for _ in 0..50 {
        add(&replicas, 1).await?;
    }
    let mut replica = start(id, &addrs, dir.path()).await?;
    println!("{id} is back with the total {}", *replica.total.wait_for(|it| *it >= 55).await?);

    for replica in replicas.into_values().chain([replica]) {
        stop(replica).await?;
    }
    Ok(())
}
