//! Three key/value servers whose simulated disks fill up, in virtual time.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use kvpaxos::{Client, Connections};
use net::{Addr, ClientError, MemoryNetwork, Network};
use paxosrsm::{
    Config,
    consensus::{MultiPaxos, NetworkConfig},
    server::ReplicaNode,
};
use protocol::NodeId;
use wal::{SimDisk, Storage, storage::SnapshotExecutor};

const SMALL_DISK_BYTES: u64 = 600 << 10;
const UNLIMITED_BYTES: u64 = 1 << 40;
const VALUE: Bytes = Bytes::from_static(&[7; 2000]);

fn log_config() -> wal::Config {
    wal::Config { segment_bytes: 64 << 10, inline: true, ..wal::Config::default() }
}

async fn start(disks: &[SimDisk], quota_bytes: u64) -> (Vec<ReplicaNode<MultiPaxos>>, Client) {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let addrs = BTreeMap::from([1, 2, 3].map(|id| (NodeId(id), Addr::from(format!("n{id}")))));
    let mut nodes = Vec::new();
    for (&me, disk) in addrs.keys().zip(disks) {
        let mut storage = Storage::open_on(Arc::new(disk.clone()), me, log_config()).unwrap();
        storage.quota_bytes = quota_bytes;
        storage.snapshot_executor = SnapshotExecutor::Task(Arc::new(|| Box::pin(async {})));
        let members = addrs.keys().copied().collect();
        let engine = MultiPaxos { trailing_bytes: 16 << 10, ..MultiPaxos::new(me, members) };
        let (network, addrs) = (network.clone(), addrs.clone());
        let network = NetworkConfig { network, parent: None, me, addrs, seed: storage.seed };
        nodes.push(kvpaxos::server::open(engine, Config::new(me), storage, network).await.unwrap());
    }
    (nodes, Client::new(Connections::new(network, addrs, 1), 1))
}

/// Fills the store, restarts it, deletes half of the keys, and then overwrites one key many times.
async fn fill_and_recover(disk_bytes: [u64; 3], quota_bytes: u64) {
    let disks = [1, 2, 3].map(|id| {
        let disk = SimDisk::new();
        disk.set_quota(Some(disk_bytes[usize::from(id) - 1]));
        wal::init(&disk, protocol::DiskId(id.into()), NodeId(id), &log_config()).unwrap();
        disk
    });
    let key = |number: u32| Bytes::from(number.to_string());
    let (nodes, mut client) = start(&disks, quota_bytes).await;
    client.get(key(0)).await.unwrap();
    // Let the followers report their free space to the new leader.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut count = 0;
    while count < 100 && client.put(key(count), VALUE).await.is_ok() {
        count += 1;
    }
    assert!((50..75).contains(&count), "the store was full after {count} values");
    assert_eq!(client.put(key(count), VALUE).await, Err(ClientError::NoSpace));
    for node in nodes {
        node.shutdown().await.expect("the log has not failed");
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
        node.shutdown().await.expect("the log has not failed");
    }
}

#[tokio::test(start_paused = true)]
async fn full_disks_refuse_puts_until_keys_are_deleted() {
    fill_and_recover([SMALL_DISK_BYTES; 3], UNLIMITED_BYTES).await;
}

#[tokio::test(start_paused = true)]
async fn smallest_disk_limits_group() {
    for small in 0..3 {
        let mut disk_bytes = [UNLIMITED_BYTES; 3];
        disk_bytes[small] = SMALL_DISK_BYTES;
        fill_and_recover(disk_bytes, UNLIMITED_BYTES).await;
    }
}

#[tokio::test(start_paused = true)]
async fn quota_refuses_puts_until_keys_are_deleted() {
    fill_and_recover([UNLIMITED_BYTES; 3], 120_000).await;
}
