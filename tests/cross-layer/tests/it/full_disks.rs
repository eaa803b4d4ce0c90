//! Key/value servers whose simulated disks fill up, in virtual time.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use bytes::Bytes;
use kvpaxos::{Client, Connections, Store};
use net::{Addr, ClientError, MemoryNetwork, Network, RunningNode};
use paxos::Tuning;
use paxosrsm::{Builder, MultiPaxos, NodeAddrs, Server, server::ReplicaNode};
use protocol::{Gid, NodeId};
use shardmaster::{Scheme, ShardMaster};
use wal::{Disk, DiskFile, DiskUsage, NodeStorage, SimDisk, storage::SnapshotExecutor};

const NODES: [u16; 3] = [1, 2, 3];
const MASTER: u16 = 9;
const SMALL_DISK_BYTES: u64 = 600 << 10;
const UNLIMITED_BYTES: u64 = 1 << 40;
const VALUE: Bytes = Bytes::from_static(&[7; 2000]);

fn log_config() -> wal::Config {
    wal::Config { segment_bytes: 64 << 10, inline: true, ..wal::Config::default() }
}

fn addrs(ids: &[u16]) -> BTreeMap<NodeId, Addr> {
    ids.iter().map(|id| (NodeId(*id), Addr::from(format!("n{id}")))).collect()
}

fn builder(network: &Arc<dyn Network>, me: NodeId, members: &[u16]) -> Builder {
    let builder = Server::builder(me, NodeAddrs(addrs(members))).network(Arc::clone(network));
    builder.consensus(|me, founders| {
        let tuning = Tuning { trailing_bytes: 16 << 10, ..Tuning::default() };
        MultiPaxos::new(me, founders).tuning(tuning)
    })
}

fn open(
    disk: &(impl Disk + Clone + 'static),
    me: NodeId,
    gid: Gid,
    quota_bytes: u64,
) -> NodeStorage {
    let opened = NodeStorage::open_group(Arc::new(disk.clone()), me, gid, log_config());
    let snapshot_executor = SnapshotExecutor::Task(Arc::new(|| Box::pin(async {})));
    NodeStorage { quota_bytes, snapshot_executor, ..opened.unwrap() }
}

async fn start(disks: &[SimDisk], quota_bytes: u64) -> (Vec<ReplicaNode<MultiPaxos>>, Client) {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let mut nodes = Vec::new();
    for (me, disk) in NODES.map(NodeId).into_iter().zip(disks) {
        let storage = open(disk, me, Gid::NONE, quota_bytes);
        let server = builder(&network, me, &NODES).storage(storage).start(Store::default());
        nodes.push(server.await.unwrap().into_node());
    }
    (nodes, Client::new(Connections::new(network, addrs(&NODES), 1), 1))
}

async fn start_shardmaster(network: &Arc<dyn Network>, shards: u16) -> RunningNode {
    let me = NodeId(MASTER);
    let storage = open(&new_disk(MASTER, UNLIMITED_BYTES), me, Gid::NONE, UNLIMITED_BYTES);
    let builder = builder(network, me, &[MASTER]).storage(storage);
    shardmaster::server::open(builder, ShardMaster::new(Scheme::default(), shards)).await.unwrap()
}

/// Like [`start`], for one group of `datastore` with one shard.
async fn start_datastore(
    disks: &[SimDisk],
    quota_bytes: u64,
) -> (Vec<RunningNode>, datastore::Client) {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let gid = Gid(1);
    let master = addrs(&[MASTER]);
    let mut nodes = vec![start_shardmaster(&network, 1).await];
    for (me, disk) in NODES.map(NodeId).into_iter().zip(disks) {
        let builder = builder(&network, me, &NODES).storage(open(disk, me, gid, quota_bytes));
        nodes.push(datastore::server::open(builder, master.clone()).await.unwrap().with_handle(()));
    }
    let store = shardkv::Connections::new(network, master, 1);
    let group = store.identify(gid, addrs(&NODES), Duration::from_secs(60)).await.unwrap();
    shardmaster::Client::new(store.master().clone(), 1).join(gid, group).await.unwrap();
    (nodes, datastore::Client::new(store.into(), 1))
}

fn new_disk(id: u16, bytes: u64) -> SimDisk {
    let disk = SimDisk::new();
    disk.set_quota(Some(bytes));
    wal::init(&disk, protocol::DiskId(id.into()), NodeId(id), &log_config()).unwrap();
    disk
}

fn new_disks(disk_bytes: [u64; 3]) -> [SimDisk; 3] {
    NODES.map(|id| new_disk(id, disk_bytes[usize::from(id) - 1]))
}

fn key(number: u32) -> Bytes {
    Bytes::from(number.to_string())
}

/// Puts new keys until one is refused. Returns how many fit, and the node that the refusal names.
async fn fill(client: &mut Client) -> (u32, NodeId) {
    client.get(key(0)).await.unwrap();
    // Let the leader learn which followers are up, and how much space they have.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut count = 0;
    while count < 100 && client.put(key(count), VALUE).await.is_ok() {
        count += 1;
    }
    assert!((50..75).contains(&count), "the store was full after {count} values");
    match client.put(key(count), VALUE).await {
        Err(ClientError::NoSpace(node)) => (count, node),
        other => panic!("the put was not refused: {other:?}"),
    }
}

/// Fills the store, restarts it, deletes half of the keys, and then overwrites one key many times.
async fn fill_and_recover(disk_bytes: [u64; 3], quota_bytes: u64) {
    let disks = new_disks(disk_bytes);
    let (nodes, mut client) = start(&disks, quota_bytes).await;
    let (count, _) = fill(&mut client).await;
    for node in nodes {
        node.stop().await.expect("the log has not failed");
    }

    let (nodes, mut client) = start(&disks, quota_bytes).await;
    assert_eq!(client.get(key(count)).await, Ok(None));
    for number in 0..count / 2 {
        assert_eq!(client.delete(key(number)).await, Ok(true));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    for _ in 0..400 {
        client
            .put(key(0), VALUE)
            .await
            .expect("snapshots free the log as fast as overwrites fill it");
    }
    for node in nodes {
        node.stop().await.expect("the log has not failed");
    }
}

#[virtual_time::test]
async fn full_disks_refuse_puts_until_keys_are_deleted() {
    fill_and_recover([SMALL_DISK_BYTES; 3], UNLIMITED_BYTES).await;
}

#[virtual_time::test]
async fn change_history_fills_neither_disk_nor_quota() {
    for (disk_bytes, quota) in [(SMALL_DISK_BYTES, UNLIMITED_BYTES), (UNLIMITED_BYTES, 100_000)] {
        let (_nodes, client) = start_datastore(&new_disks([disk_bytes; 3]), quota).await;
        client.watch(datastore::KeyRange::prefix("other"), None).await.unwrap();
        for _ in 0..200 {
            client.shardkv().put(key(0), VALUE).await.expect("the store has one key");
        }
    }
}

#[virtual_time::test]
async fn smallest_of_nearly_full_disks_limits_group_until_its_node_stops() {
    for small in 0..3 {
        let mut disk_bytes = [SMALL_DISK_BYTES + 50_000; 3];
        disk_bytes[small] = SMALL_DISK_BYTES;
        let (mut nodes, mut client) = start(&new_disks(disk_bytes), UNLIMITED_BYTES).await;
        let (_, full_node) = fill(&mut client).await;
        assert_eq!(full_node, NodeId(small as u16 + 1));
        nodes.remove(small).stop().await.expect("the log has not failed");
        tokio::time::sleep(Duration::from_secs(2)).await;
        client.put(key(0), VALUE).await.expect("the other nodes have space");
    }
}

#[virtual_time::test]
async fn majority_on_large_disks_accepts_all_puts() {
    for small in 0..3 {
        let mut disk_bytes = [UNLIMITED_BYTES; 3];
        disk_bytes[small] = SMALL_DISK_BYTES;
        let disks = new_disks(disk_bytes);
        let (nodes, mut client) = start(&disks, UNLIMITED_BYTES).await;
        for number in 0..400 {
            client.put(key(number), VALUE).await.expect("a majority has space");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        for (index, node) in nodes.into_iter().enumerate() {
            assert_eq!(node.stop().await.is_err(), index == small, "only the full node fails");
        }
        // With a larger disk, the failed node can be part of a majority again.
        disks[small].set_quota(Some(UNLIMITED_BYTES));
        let (mut nodes, mut client) = start(&disks, UNLIMITED_BYTES).await;
        nodes.remove((small + 1) % 3).stop().await.unwrap();
        assert_eq!(client.delete(key(399)).await, Ok(true));
    }
}

#[virtual_time::test]
async fn full_node_keeps_its_reserve_if_majority_needs_it() {
    let disks = new_disks([UNLIMITED_BYTES, SMALL_DISK_BYTES, UNLIMITED_BYTES]);
    let (mut nodes, mut client) = start(&disks, UNLIMITED_BYTES).await;
    client.get(key(0)).await.unwrap();
    nodes.remove(2).stop().await.unwrap();
    let (_, full_node) = fill(&mut client).await;
    assert_eq!(full_node, NodeId(2));
    assert_eq!(client.delete(key(0)).await, Ok(true));
}

#[virtual_time::test]
async fn quota_refuses_puts_until_keys_are_deleted() {
    fill_and_recover([UNLIMITED_BYTES; 3], 120_000).await;
}

/// One of several directories on a simulated disk, which share its free space.
#[derive(Clone)]
struct Subdirectory {
    disk: SimDisk,
    group: Gid,
}

impl Subdirectory {
    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.group.0)
    }

    /// Returns the name of the file at `path`, if it is in this directory.
    fn name(&self, path: &str) -> Option<String> {
        path.strip_prefix(&self.path("")).map(str::to_owned)
    }
}

impl Disk for Subdirectory {
    fn location(&self) -> String {
        self.path("")
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disk.list()?.iter().filter_map(|path| self.name(path)).collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(&self.path(name))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.create(&self.path(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(&self.path(from), &self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(&self.path(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }

    fn usage(&self) -> Option<DiskUsage> {
        let DiskUsage { free_bytes, files: all_files } = self.disk.usage()?;
        let mut files = Vec::new();
        for file in all_files {
            if let Some(name) = self.name(&file.name) {
                files.push(wal::FileUsage { name, len: file.len });
            }
        }
        Some(DiskUsage { free_bytes, files })
    }
}

/// Starts node 1 of a sharded store, as the only member of the group of each of `dirs`.
async fn start_groups(network: &Arc<dyn Network>, dirs: &[Subdirectory]) -> shardkv::server::Node {
    let me = NodeId(1);
    let mut builder = builder(network, me, &[me.0]);
    for dir in dirs {
        builder = builder.storage(open(dir, me, dir.group, UNLIMITED_BYTES));
    }
    shardkv::server::open(builder, addrs(&[MASTER])).await.unwrap()
}

#[virtual_time::test]
async fn logs_that_fill_one_disk_each_keep_their_reserve() {
    let disk = SimDisk::new();
    disk.set_quota(Some(2 * SMALL_DISK_BYTES));
    let dirs = [1, 2, 3, 4].map(|gid| Subdirectory { disk: disk.clone(), group: Gid(gid) });
    for dir in &dirs {
        wal::init(dir, protocol::DiskId(dir.group.0.into()), NodeId(1), &log_config()).unwrap();
    }

    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let _master = start_shardmaster(&network, 4).await;
    let node = start_groups(&network, &dirs).await;
    let store = shardkv::Connections::new(Arc::clone(&network), addrs(&[MASTER]), 1);
    let mut master = shardmaster::Client::new(store.master().clone(), 1);
    for dir in &dirs {
        let group = store.identify(dir.group, addrs(&[1]), Duration::from_secs(60)).await.unwrap();
        master.join(dir.group, group).await.unwrap();
    }

    let client = shardkv::Client::new(store, 1);
    let mut count = 0;
    let refusal = loop {
        match client.put(key(count), VALUE).await {
            Ok(_) => count += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(refusal, shardkv::Error::NoSpace(NodeId(1)));
    // The four reserves take half of the disk. If only one of them counted, about 90 values would fit.
    assert!((25..50).contains(&count), "the store was full after {count} values");
    node.stop().await.expect("no log has failed");

    // Each log needs space to open, and to log the deletes.
    let node = start_groups(&network, &dirs).await;
    for number in 0..count / 2 {
        assert_eq!(client.delete(key(number)).await, Ok(true));
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    for number in 0..400 {
        let overwritten = count / 2 + number % 8;
        client.put(key(overwritten), VALUE).await.expect("the deletes have made room");
    }
    node.stop().await.expect("no log has failed");
}
