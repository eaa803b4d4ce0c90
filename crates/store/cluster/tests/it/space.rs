//! The quota and the memory limit. What counts toward them besides the keys gives way to the keys.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use cluster::{
    Client, Config, KeyRange, Node,
    backup::Put,
    probe::{Hosted, Prober, client_obstacle},
    room::Room,
};
use futures_util::future::join_all;
use paxosrsm::memory::MemoryLimit;
use protocol::Gid;
use tokio::time::{Instant, sleep, timeout};
use txn2pc::Op;

use crate::{
    simulation::{Simulation, TIMEOUT, addr},
    stopping::restart_each,
};

const QUOTA_BYTES: usize = 200_000;
/// A limit that leaves as much for the data as the quota does.
const MEMORY_BYTES: u64 = (128 << 20) + 300_000;
const VALUE: &[u8] = &[7; QUOTA_BYTES / 20];

async fn start() -> (Simulation, Client) {
    start_with(|_, config| config.quota_bytes = QUOTA_BYTES as u64).await
}

async fn start_with(adjust: impl Fn(u16, &mut Config)) -> (Simulation, Client) {
    let mut simulation = Simulation::new();
    for machine in 1..=3 {
        let mut config = simulation.config(machine);
        adjust(machine, &mut config);
        simulation.nodes.insert(machine, Node::start(config).await.unwrap());
    }
    simulation.init().await.unwrap();
    simulation.wait_for_layout(3, 1).await;
    let client = simulation.client().await;
    (simulation, client)
}

#[virtual_time::test]
async fn change_history_does_not_fill_the_quota() {
    let (_simulation, client) = start().await;
    let mut watch = client.watch(KeyRange::prefix("k"), None).await.unwrap();
    for _ in 0..60 {
        let version = client.put("k", VALUE).await.expect("the store has one key");
        assert_eq!(watch.next().await.unwrap().version, version, "a current watch goes on");
    }
}

#[virtual_time::test]
async fn values_kept_for_retries_do_not_fill_the_quota() {
    let (_simulation, client) = start().await;
    for number in 0..60 {
        let key = bytes::Bytes::from(number.to_string());
        client.put(key.clone(), VALUE).await.expect("the store has no keys");
        let ops = vec![Op::Get, Op::Delete];
        client.transactions().update(key, Vec::new(), ops).await.unwrap().unwrap();
    }
}

/// Starts nodes of which only that on machine `small` has a memory limit. Its resident memory is the
/// returned number.
async fn start_with_memory(small: u16) -> (Simulation, Client, Arc<AtomicU64>) {
    let resident = Arc::new(AtomicU64::new(0));
    let gauge = Arc::clone(&resident);
    let limit = MemoryLimit {
        bytes: Arc::new(|| MEMORY_BYTES),
        resident_bytes: Arc::new(move || gauge.load(Relaxed)),
    };
    let (simulation, client) =
        start_with(|machine, config| config.memory = (machine == small).then(|| limit.clone()))
            .await;
    (simulation, client, resident)
}

async fn assert_full(simulation: &Simulation, client: &Client, machine: u16) {
    let alarm = format!("node {} is out of space", simulation.id(machine).await.0);
    sleep(Duration::from_secs(2)).await;
    let error = client.put("new key", "v").await.unwrap_err();
    let status = simulation.status().await;
    assert!(error.to_string().contains(&alarm), "{error}");
    assert!(status.starts_with("alarm") && status.contains(&alarm), "{status}");
}

#[virtual_time::test]
async fn node_with_the_least_memory_limits_the_data_until_keys_are_deleted() {
    for small in 1..=3 {
        let (simulation, client, _) = start_with_memory(small).await;
        let mut count = 0;
        while count < 40 && client.put(count.to_string(), VALUE).await.is_ok() {
            count += 1;
        }
        assert!((18..=22).contains(&count), "the store was full after {count} values");
        assert_full(&simulation, &client, small).await;
        for key in 0..5 {
            assert!(client.delete(key.to_string()).await.unwrap());
        }
        sleep(Duration::from_millis(300)).await;
        let _watch = client.watch(KeyRange::prefix("k"), None).await.unwrap();
        for _ in 0..40 {
            client.put("k", VALUE).await.expect("neither overwrites nor their history add up");
        }
    }
}

#[virtual_time::test]
async fn full_store_is_ready_and_is_restarted_with_more_room() {
    let (mut simulation, client) = start().await;
    for key in 0..40 {
        drop(client.put(key.to_string(), VALUE).await);
    }
    for machine in 1..=3 {
        sleep(Duration::from_secs(2)).await;
        assert!(simulation.status().await.starts_with("alarm"));
        let network = simulation.network("admin");
        let probe = Prober::new(Arc::clone(&network), addr(machine), Hosted::ByRegistry)
            .ask()
            .await
            .unwrap();
        assert_eq!((probe.obstacles().await, client_obstacle(&client).await), (vec![], None));
        restart_each(&mut simulation, &[machine]).await;
    }
    simulation.wait_for_layout(3, 1).await;
    client.put("k", VALUE).await.unwrap();
}

#[virtual_time::test]
async fn resident_memory_stops_writes_and_locks_whatever_takes_it() {
    let (simulation, client, resident) = start_with_memory(2).await;
    resident.store(MEMORY_BYTES / 10 * 9, Relaxed);
    assert_full(&simulation, &client, 2).await;
    assert!(client.lock_session(Duration::from_secs(10)).await.is_err());
    resident.store(MEMORY_BYTES / 10 * 8, Relaxed);
    sleep(Duration::from_secs(1)).await;
    client.put("k", "v").await.unwrap();
    client.lock_session(Duration::from_secs(10)).await.unwrap();
}

/// Each refusal once left the status of its abort, until the client's session was full.
#[virtual_time::test]
async fn refused_transactions_leave_neither_statuses_nor_locks() {
    let (mut simulation, _, resident) = start_with_memory(1).await;
    for machine in 4..=6 {
        simulation.start(machine).await;
    }
    simulation.wait_for_layout(6, 2).await;

    let client = simulation.client().await;
    let store = client.store().shardkv();
    let map = store.latest_map().await.unwrap();
    let [full, other] = [Gid(1), Gid(2)].map(|gid| {
        let mut keys = (0..100).map(|number| number.to_string());
        keys.find(|key| map.owner(map.shard_of(key.as_bytes())) == gid).unwrap()
    });

    resident.store(MEMORY_BYTES, Relaxed);
    sleep(Duration::from_secs(2)).await;

    let assert_refused = async |keys: &[&String]| {
        let write = async |txn: txn2pc::Txn| {
            txn.get_for_update(full.clone()).await?;
            for key in keys {
                txn.put((*key).clone(), "v");
            }
            Ok(())
        };
        let error = client.transaction(write).await.unwrap_err().to_string();
        assert!(error.contains("out of space"), "{error}");
    };

    let group = store.environment().connections().unwrap().group(Gid(1), &map);
    let node = simulation.id(1).await;
    let commands = async || group.status(node).await.unwrap().replica.commands;

    let before = commands().await;
    let started = Instant::now();
    for _ in 0..10 {
        assert_refused(&[&full]).await;
    }
    assert!(started.elapsed() < Duration::from_millis(500), "a lock has outlived its transaction");
    assert!(commands().await < before + 5, "a refusal within one group needs no command");

    for _ in 0..2 * shardkv::Limits::DEFAULT.max_responses + 10 {
        assert_refused(&[&full, &other]).await;
    }
}

/// The memory that a backup frees stays resident.
#[virtual_time::test]
async fn writes_that_a_backup_has_stopped_resume_after_it() {
    let (simulation, client, resident) = start_with_memory(3).await;
    client.put("k", "v").await.unwrap();
    let mut backup = client.store().backup().await.unwrap();
    resident.store(MEMORY_BYTES / 100 * 85, Relaxed);
    assert_full(&simulation, &client, 3).await;
    while backup.next_page().await.unwrap().is_some() {}
    sleep(Duration::from_secs(1)).await;
    client.put("k", "v").await.unwrap();
}

#[virtual_time::test]
async fn node_follows_a_change_of_its_memory_limit() {
    let bytes = Arc::new(AtomicU64::new(MemoryLimit::MIN_BYTES));
    let current = Arc::clone(&bytes);
    let limit = MemoryLimit {
        bytes: Arc::new(move || current.load(Relaxed)),
        resident_bytes: Arc::new(|| 0),
    };
    let (simulation, client) =
        start_with(|machine, config| config.memory = (machine == 2).then(|| limit.clone())).await;
    for key in 0..30 {
        client.put(key.to_string(), VALUE).await.unwrap();
    }
    bytes.store(MEMORY_BYTES, Relaxed);
    assert_full(&simulation, &client, 2).await;
    bytes.store(MemoryLimit::MIN_BYTES, Relaxed);
    sleep(Duration::from_secs(1)).await;
    client.put("k", "v").await.unwrap();
}

/// Starts three nodes whose data is limited by their memory, or else by their quota.
async fn start_limited(by_memory: bool) -> (Simulation, Client) {
    let memory = MemoryLimit { bytes: Arc::new(|| MEMORY_BYTES), resident_bytes: Arc::new(|| 0) };
    if by_memory {
        start_with(|_, config| config.memory = Some(memory.clone())).await
    } else {
        start().await
    }
}

/// The writes wait for a slow link, so the leader's measurements lack them.
#[virtual_time::test]
async fn keys_of_a_store_that_many_clients_have_filled_fit_into_its_nodes() {
    for by_memory in [true, false] {
        let (simulation, client) = start_limited(by_memory).await;
        for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
            let delay = Duration::from_millis(200);
            simulation.delay(&format!("db{from}"), &format!("db{to}"), delay);
        }
        sleep(Duration::from_secs(5)).await;
        let client = client.with_timeout(TIMEOUT);
        join_all((0..45).map(|key| client.put(key.to_string(), &VALUE[..7000]))).await;
        simulation.hardware.repair();
        let mut needed = Room::default();
        for (key, entry) in client.list(KeyRange::default()).await.unwrap() {
            needed += Room::for_key(&Put { key, value: entry.value, deadline: None });
        }
        assert!(needed.memory_bytes > QUOTA_BYTES as u64 * 9 / 10, "{needed:?}");
        let view = simulation.admin().await.overview().await;
        assert_eq!(view.room(simulation.id(1).await).shortage(needed), None);
    }
}

#[virtual_time::test]
async fn limits_of_the_data_are_lifted_only_while_a_restore_runs() {
    for by_memory in [true, false] {
        let (simulation, client) = start_limited(by_memory).await;
        let restore = async {
            for key in 0..22 {
                client.put(key.to_string(), VALUE).await.unwrap();
            }
        };
        simulation.admin().await.while_restoring(restore).await;
        sleep(Duration::from_secs(2)).await;
        assert!(client.put("k", "v").await.is_err());
    }
}

#[virtual_time::test]
async fn limits_stay_lifted_during_a_long_restore_and_return_after_it_is_killed() {
    const BEYOND_LEASE: Duration = Duration::from_secs(32);
    let mut simulation = Simulation::new();
    let config =
        Config { join: Vec::new(), is_single_node: true, quota_bytes: 1, ..simulation.config(1) };
    simulation.nodes.insert(1, Node::start(config).await.unwrap());
    simulation.wait_for_layout(1, 1).await;
    let mut admin = simulation.admin().await;
    let client = simulation.client().await;
    timeout(BEYOND_LEASE, admin.while_restoring(std::future::pending::<()>())).await.unwrap_err();
    client.put("k", "v").await.unwrap();
    sleep(BEYOND_LEASE).await;
    assert!(client.put("new key", "v").await.is_err());
}

#[virtual_time::test]
async fn spare_reports_that_its_disk_is_too_small() {
    let (mut simulation, client) = start().await;
    for key in 0..10 {
        client.put(key.to_string(), VALUE).await.unwrap();
    }
    simulation.volume(4).disk("").set_quota(Some(100_000));
    simulation.start(4).await;
    simulation.wait_for_layout(4, 1).await;
    sleep(Duration::from_secs(1)).await;
    let status = simulation.status().await;
    assert!(status.starts_with("healthy") && status.contains("a spare, is too small"), "{status}");
    let error = simulation.admin().await.remove(simulation.id(3).await).await.unwrap_err();
    assert!(error.to_string().contains("of disk space"), "{error}");
}
