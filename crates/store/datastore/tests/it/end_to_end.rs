//! Listing, expiry, watches and backups on real servers.

use std::{
    assert_matches,
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use datastore::{
    Client, Command, Error, Expect, Expiry, KeyRange, MAX_HISTORY_BYTES, MAX_VALUE, Query,
    QueryResult, Scan, Store, Timestamp, Version, Write,
    internals::BackupFailed,
    watch::{ChangesQuery, WatchEnded},
};
use futures_util::future::try_join_all;
use layer_suites::{Layer, Parts, TestCluster};
use net::{MemoryNetwork, Network};
use paxosrsm::{
    Codec, NodeAddrs, Server, StateMachine,
    client::{Connections, RetryingClient},
    message::Request,
    wal::{NodeStorage, storage::SnapshotExecutor},
};
use protocol::{Gid, NodeId};
use shardkv::ShardId;
use simulator::b;
use table::MAX_PAGE_KEYS;
use txn2pc::{MiniTransaction, Op};

use crate::fixture::{Harness, put, write};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a store in which group 1 serves all shards.
async fn one_group(parts: Parts) -> TestCluster {
    let cluster = TestCluster::sharded_on(parts, Layer::Datastore, &[&[1]]).await;
    cluster.join(1).await;
    cluster
}

async fn connect(cluster: &TestCluster, gid: u32) -> Connections<shardkv::Group> {
    let map = cluster.master().map(None).await.expect("a map");
    cluster.shard_connections(2).group(Gid(gid), &map)
}

async fn leader(group: Connections<impl StateMachine>) -> NodeId {
    let status = group.status(group.servers()[0]).await.expect("a status");
    status.replica.consensus.leader.expect("a leader")
}

/// Returns `count` keys in ascending order.
fn keys(prefix: &str, count: usize) -> Vec<Bytes> {
    (0..count).map(|number| b(&format!("{prefix}{number:05}"))).collect()
}

async fn put_all(client: &Client, keys: &[Bytes], value: &str) {
    for part in keys.chunks(512) {
        let ops = part.iter().map(|key| (key.clone(), Op::Put(b(value)))).collect();
        client.txn2pc().txn(MiniTransaction { compares: Vec::new(), ops }).await.expect("a commit");
    }
}

#[tokio::test]
async fn listing_is_in_order_within_one_shard_and_across_groups() {
    let cluster = TestCluster::sharded(Layer::Datastore, &[&[1, 2], &[3]]).await;
    for gid in 1..=3 {
        cluster.join(gid).await;
    }
    let client = cluster.datastore_client(1);
    for (prefix, count) in [("{7}", 20), ("key/", 50)] {
        for key in keys(prefix, count) {
            client.shardkv().put(key, b("v")).await.expect("put");
        }
        let page = client.scan(Scan::new(KeyRange::prefix(prefix))).await.expect("a page");
        let listed: Vec<_> = page.entries.into_iter().map(|(key, _)| key).collect();
        assert_eq!((listed, page.next), (keys(prefix, count), None));
    }
}

#[tokio::test]
async fn listing_returns_each_key_once_while_its_shard_moves() {
    let cluster = TestCluster::sharded(Layer::Datastore, &[&[1], &[2, 3]]).await;
    cluster.join(1).await;
    let client = cluster.datastore_client(1);
    let keys = keys("key/", 3 * MAX_PAGE_KEYS);
    put_all(&client, &keys, "v").await;

    let is_moved = std::cell::Cell::new(false);
    let move_shards = async {
        cluster.join(2).await;
        cluster.join(3).await;
        cluster.leave(1).await;
        is_moved.set(true);
    };
    let list_repeatedly = async {
        while !is_moved.get() {
            let mut listed = Vec::new();
            let mut scan = Scan::new(KeyRange::prefix("key/"));
            loop {
                let page = client.scan(scan.clone()).await.expect("a page");
                listed.extend(page.entries.into_iter().map(|(key, _)| key));
                let Some(next) = page.next else { break };
                scan.range.start = next;
            }
            assert!(listed == keys, "{} of {} keys", listed.len(), keys.len());
        }
    };
    tokio::join!(move_shards, list_repeatedly);
}

#[tokio::test]
async fn prefix_with_a_hash_tag_needs_only_its_own_group() {
    let mut cluster = TestCluster::sharded(Layer::Datastore, &[&[1], &[2]]).await;
    cluster.join(1).await;
    cluster.join(2).await;
    let client = cluster.datastore_client(1);
    client.shardkv().put(b("user{7}/a"), b("v")).await.expect("put");
    let map = client.shardkv().latest_map().await.expect("a map");
    let other = 3 - map.owner(map.shard_of(b"{7}")).0;
    for node in cluster.members(other).into_keys() {
        cluster.kill(node);
    }
    let page = client.scan(Scan::new(KeyRange::prefix("user{7}"))).await.expect("a page");
    assert_eq!((page.entries.len(), page.next), (1, None));
    assert_eq!(page.entries[0].0, "user{7}/a");
}

/// The shard changes owner after each of the first two pages.
#[tokio::test]
async fn scan_finds_every_key_once_despite_migration() {
    let mut cluster = TestCluster::sharded(Layer::Datastore, &[&[1, 2]]).await;
    cluster.join(1).await;
    cluster.join(2).await;
    let client = cluster.datastore_client(1);
    let map = client.shardkv().latest_map().await.expect("a map");
    let shard = map.shard_of(b"{7}");
    put_all(&client, &keys("{7}/", 10_000), "v").await;

    let mut found = Vec::new();
    let mut next = Some(b("{7}"));
    for moves in 0.. {
        let Some(start) = next else { break };
        let range = KeyRange { start, ..KeyRange::prefix("{7}") };
        let page = client.scan(Scan::new(range)).await.expect("a page");
        found.extend(page.entries.into_iter().map(|(key, _)| key));
        next = page.next;

        // The shard changes its group after each of the first two pages.
        if moves < 2 {
            let mut master = cluster.master();
            let owner = master.map(None).await.expect("a map").owner(shard);
            let to = if owner == Gid(1) { Gid(2) } else { Gid(1) };
            let num = master.move_shard(shard, to).await.expect("move");
            assert_eq!(master.wait_until_installed(num, TIMEOUT).await, Ok(true));
        }
    }

    assert_eq!(found.len(), 10_000);
    assert!(found.is_sorted_by(|a, b| a < b), "the keys must ascend");
    cluster.stop_all().await;
}

#[tokio::test]
async fn key_expires_after_a_failover_and_not_early() {
    let mut cluster = one_group(Parts::fast()).await;
    let client = cluster.datastore_client(1);
    let mut watch = client.watch(KeyRange::default(), None).await.expect("a watch");
    let expiry = Expiry::In(Duration::from_millis(600));
    let written = client.cas_expiring(b("leader"), Expect::Absent, b("me"), expiry).await;
    written.expect("a reply").expect("the key was absent");
    cluster.kill(leader(connect(&cluster, 1).await).await);
    let Write::Set { deadline: Some(deadline), .. } = watch.next().await.expect("the put").write
    else {
        panic!("the put has no deadline")
    };
    assert_eq!(watch.next().await.expect("the expiry").write, Write::Delete);
    assert!(SystemTime::now() >= SystemTime::from(deadline));
    assert_eq!(client.shardkv().get(b("leader")).await, Ok(None));
}

#[tokio::test]
async fn client_cannot_send_a_tick() {
    let cluster = one_group(Parts::fast()).await;
    let mut client = RetryingClient::new(connect(&cluster, 1).await, 1);
    let tick = Command::Tick(Timestamp(u64::MAX)).to_bytes();
    let reply = client.submit_without_session(tick, TIMEOUT).await;
    assert_eq!(reply, Err(Error::Malformed));
}

#[tokio::test]
async fn watch_follows_moves_and_a_failover_and_resumes_from_its_position() {
    let mut cluster = TestCluster::sharded(Layer::Datastore, &[&[1], &[2, 3]]).await;
    cluster.join(1).await;
    let client = cluster.datastore_client(1);
    let mut watch = client.watch(KeyRange::prefix("key/"), None).await.expect("a watch");

    for round in 0..5 {
        let mut written = Vec::new();
        let write = async {
            for number in 0..40 {
                let key = b(&format!("key/{number:02}"));
                written.push((key.clone(), client.shardkv().put(key, b("v")).await.expect("put")));
                client.shardkv().put(b(&format!("other/{number}")), b("v")).await.expect("put");
            }
        };
        let mut seen = Vec::new();
        let read = async {
            while seen.len() < 40 {
                let change = watch.next().await.expect("a change");
                seen.push((change.key, change.version));
            }
        };
        let disturb = async {
            match round {
                0 | 1 => cluster.join(round + 2).await,
                2 => cluster.leave(1).await,
                _ => {}
            }
        };
        tokio::join!(write, read, disturb);

        seen.sort();
        assert_eq!(seen, written);

        if round == 2 {
            cluster.kill(leader(connect(&cluster, 2).await).await);
        } else if round == 3 {
            let saved = watch.position().to_string().parse().ok();
            watch = client.watch(KeyRange::prefix("key/"), saved).await.expect("a watch");
        }
    }
}

#[tokio::test]
async fn many_watches_of_one_client_get_their_changes() {
    let cluster = one_group(Parts::fast()).await;
    let client = cluster.datastore_client(1);
    let mut watches = Vec::new();
    for _ in 0..3 * net::limits::MAX_CLIENT_IN_FLIGHT {
        watches.push(client.watch(KeyRange::prefix("a"), None).await.expect("a watch"));
    }
    let changes = try_join_all(watches.iter_mut().map(|watch| watch.next()));
    let (changes, version) = tokio::join!(changes, client.shardkv().put(b("a"), b("v")));
    let version = version.expect("put");
    assert!(changes.expect("changes").iter().all(|change| change.version == version));
}

#[tokio::test]
async fn new_watch_uses_the_current_map_while_the_old_owner_is_down() {
    let mut cluster = TestCluster::sharded(Layer::Datastore, &[&[1], &[2]]).await;
    cluster.join(1).await;
    let client = cluster.datastore_client(1);
    let _earlier = client.watch(KeyRange::prefix("{other}"), None).await.expect("a watch");
    cluster.join(2).await;
    cluster.leave(1).await;
    client.shardkv().put(b("{new}"), b("old")).await.expect("put");
    client.shardkv().latest_map().await.expect("a map");

    cluster.stop_masters().await;
    for node in cluster.members(1).into_keys() {
        cluster.stop(node).await;
    }
    let mut watch = client.watch(KeyRange::prefix("{new}"), None).await.expect("a watch");
    let version = client.shardkv().put(b("{new}"), b("v")).await.expect("put");
    assert_eq!(watch.next().await.map(|change| change.version), Ok(version));
}

#[tokio::test]
async fn watcher_that_falls_behind_is_told_so() {
    let cluster = one_group(Parts::fast().snapshot_bytes(u64::MAX)).await;
    let client = cluster.datastore_client(1);
    let mut watch = client.watch(KeyRange::default(), None).await.expect("a watch");
    for _ in 0..MAX_HISTORY_BYTES / MAX_VALUE {
        client.shardkv().put(b("a"), Bytes::from(vec![7; MAX_VALUE])).await.expect("put");
    }
    assert_eq!(watch.next().await, Err(WatchEnded::Compacted.into()));
}

/// The replicas are opened here, because the handle of a sharded node takes no report of its space.
#[virtual_time::test]
async fn full_leader_keeps_the_history_until_the_others_could_report_their_space() {
    let mut store = Harness::new(1, &[1]).group(1).clone();
    store.apply(Command::StartWatch(vec![ShardId(0)]));
    put(&mut store, 1, "k", "v");
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let ids = [1, 2, 3].map(NodeId);
    let addrs = BTreeMap::from(ids.map(|id| (id, id.to_string().into())));
    let mut servers = BTreeMap::new();
    for me in ids {
        let builder = Server::builder(me, NodeAddrs(addrs.clone())).network(network.clone());
        let snapshot_executor = SnapshotExecutor::Task(Arc::new(|| Box::pin(async {})));
        let storage = NodeStorage { snapshot_executor, ..NodeStorage::in_memory(me.0.into()) };
        let opened = paxosrsm::server::open(builder.storage(storage), |_| store.clone()).await;
        let (node, replicas) = opened.expect("a server");
        servers.insert(me, node.with_handle(replicas[0].handle.clone()));
    }
    let group = Connections::<Store>::new(network, addrs, 1);
    let mut client = RetryingClient::new(group.clone(), 1);
    let delete = |client| write(client, kvpaxos::Command::Delete(b("k"))).to_bytes();
    client.submit_without_session(delete(2), TIMEOUT).await.expect("a leader is elected");

    let full = &servers[&leader(group).await];
    full.handle
        .request(None, Request::Headroom { disk: 0, memory: None })
        .await
        .expect("the leader is running");
    // A `Shrink` would be applied before this command.
    client.submit_without_session(delete(3), TIMEOUT).await.expect("delete");
    let after = vec![(ShardId(0), Version(0))];
    let query = Query::Changes(ChangesQuery { range: KeyRange::default(), after, can_wait: false });
    let result =
        QueryResult::decode(&client.query(query.to_bytes(), TIMEOUT).await.expect("a reply"));
    assert_matches!(&result, Some(QueryResult::Changes(it)) if it.changes.len() == 2);
}

/// Writes two pages of keys, all in one shard.
async fn put_two_pages(client: &Client, value: &str) {
    put_all(client, &keys("{7}/", 2 * MAX_PAGE_KEYS), value).await;
}

#[tokio::test]
async fn backup_is_the_store_at_its_start_while_writes_go_on() {
    let cluster = one_group(Parts::fast()).await;
    let reader = cluster.datastore_client(1);
    let writer = cluster.datastore_client(2);
    put_two_pages(&writer, "old").await;
    let mut backup = reader.backup().await.expect("a backup");
    let mut values = Vec::new();
    assert_eq!(backup.summary().last_version, Version(2 * MAX_PAGE_KEYS as u64));
    while let Some(page) = backup.next_page().await.expect("a page") {
        values.extend(page.into_iter().map(|(_, entry)| entry.value));
        put_two_pages(&writer, "new").await;
    }
    assert_eq!(values, vec![b("old"); 2 * MAX_PAGE_KEYS]);
}

#[tokio::test]
async fn later_backup_fails_a_download_instead_of_mixing_two_moments() {
    let cluster = one_group(Parts::fast()).await;
    let reader = cluster.datastore_client(1);
    let writer = cluster.datastore_client(2);
    put_two_pages(&writer, "old").await;
    let mut backup = reader.backup().await.expect("a backup");
    backup.next_page().await.expect("a page");
    put_two_pages(&writer, "new").await;
    writer.backup().await.expect("a later backup");
    assert_eq!(backup.next_page().await, Err(BackupFailed::ImageLost.into()));
}
