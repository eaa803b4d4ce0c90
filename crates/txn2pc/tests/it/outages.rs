//! Groups that are unreachable for a long time. With the `Harness`, a key's first digit is its
//! shard.

use std::assert_matches;

use futures_util::FutureExt;
use layer_simulations::direct::{deliver, shards_of};
use layer_suites::{Layer, Parts, TestCluster};
use paxosrsm::StateMachine;
use shardkv::{
    ClientId, Gid,
    task::{Input, Task},
};
use shardmaster::{Change, Scheme};
use simulator::b;
use tokio::time::Instant;
use txn2pc::{
    AckAt, Error, GlobalTxnStatus, Op, Query, QueryResult, ShardId, StartTimestamp, StuckTxn,
    TxnHandle, TxnId,
    commit::{Call, Coordinator, RecoveryManager, RequestResult},
    layer::{ShardRequest, TxnStatus},
};

use crate::{
    end_to_end::start_cluster_on,
    fixture::{Harness, expire, id, on_each_key},
};

/// The only shard of group 3, the group that becomes unreachable.
const AWAY: ShardId = ShardId(2);

/// Begins the first transaction of `client`, and delivers `count` of its requests: first the two
/// prepares, then the two decisions.
fn run_txn(harness: &mut Harness, client: u64, keys: [&str; 2], count: usize) {
    let body = on_each_key(&keys, Op::Append(b("x")));
    let map = harness.master.latest();
    let mut coordinator =
        Coordinator::new(id(client, 1), StartTimestamp(1), body, map, AckAt::Votes);
    let mut requests = coordinator.start(&|shards| harness.group_by_owner(shards));
    for _ in 0..count {
        let Call { id: request_id, request, .. } = requests.remove(0);
        let result = harness.route(request);
        requests.extend(
            coordinator.on_result(request_id, result, &|shards| harness.group_by_owner(shards)),
        );
    }
}

/// Runs the recovery of a group for ten scans, and reports its prepared transactions as stuck.
/// Requests for the shard `away` time out.
fn recover(harness: &mut Harness, gid: u32, away: Option<ShardId>) {
    let mut manager = RecoveryManager::new(Gid(gid), txn2pc::Limits::DEFAULT);
    manager.is_leader = true;
    for _ in 0..10 {
        let now = manager.deadline().expect("a next scan");
        for id in harness.group(gid).prepared() {
            let stuck =
                StuckTxn { id, participants: vec![ShardId(0), AWAY], should_force_vote: true };
            manager.report(stuck);
        }

        let mut requests = manager.step(now, Input::Wake, &|shards| harness.group_by_owner(shards));
        for sent in 0.. {
            assert!(sent < 1000, "recovery keeps retrying");
            let Some(Call { id: request_id, request, .. }) = requests.pop() else {
                break;
            };
            let result = match request {
                ShardRequest::GroupQuery(..) => deliver(harness.group(gid), request),
                _ if away == Some(shards_of(&request)[0]) => RequestResult::Timeout,
                _ => harness.route(request),
            };
            requests.extend(manager.step(now, Input::Reply(request_id, result), &|shards| {
                harness.group_by_owner(shards)
            }));
        }
    }
}

fn is_forgotten_by_group_1(harness: &mut Harness, client: u64) -> bool {
    harness.group(1).query(Query::TxnStatus(id(client, 1), ShardId(0)))
        == QueryResult::TxnStatus(TxnStatus::ClientExpired)
}

#[test]
fn unreachable_group_does_not_hide_other_orphans() {
    let mut harness = Harness::new(3, &[1, 2, 3]);
    for client in 1..=100 {
        run_txn(&mut harness, client, ["0", if client <= 50 { "2" } else { "1" }], 4);
    }
    for group in harness.groups.values_mut() {
        expire(group, ClientId::lowest(100));
    }
    recover(&mut harness, 1, Some(AWAY));
    for client in 1..=100 {
        assert_eq!(is_forgotten_by_group_1(&mut harness, client), client > 50, "client {client}");
    }
    recover(&mut harness, 1, None);
    assert!((1..=50).all(|client| is_forgotten_by_group_1(&mut harness, client)));
}

/// Group 3 goes away before its vote, after it, or after group 1 has applied the commit.
#[test]
fn transaction_stays_atomic_when_group_returns_after_client_expired() {
    for (delivered, expected) in [(1, None), (2, Some(b("x"))), (3, Some(b("x")))] {
        for order in [[1, 3], [3, 1]] {
            let mut harness = Harness::new(3, &[1, 2, 3]);
            run_txn(&mut harness, 1, ["0", "2"], delivered);
            expire(harness.group(1), ClientId::lowest(1));
            recover(&mut harness, 1, Some(AWAY));
            assert!(!is_forgotten_by_group_1(&mut harness, 1));
            expire(harness.group(3), ClientId::lowest(1));
            for gid in order {
                recover(&mut harness, gid, None);
            }
            assert_eq!([&harness.value("0"), &harness.value("2")], [&expected; 2]);
            assert!(harness.groups.values().all(|group| group.prepared().is_empty()));
            assert!(is_forgotten_by_group_1(&mut harness, 1));
        }
    }
}

/// Group 1 has left, but still serves all shards, because group 2 is dead.
#[tokio::test]
async fn transaction_is_found_at_group_that_has_left() {
    let mut cluster = TestCluster::sharded(Layer::Txn2pc, &[&[1], &[2]]).await;
    cluster.join(1).await;
    let group = cluster.identify(2).await;
    for node in cluster.members(2).into_keys() {
        cluster.stop(node).await;
    }
    let mut master = cluster.master();
    master.join(Gid(2), group).await.expect("join");
    master.leave(Gid(1)).await.expect("leave");
    let client = cluster.txn_client(1);
    let previous = client.shardkv().open_request().await.expect("an id").id();
    client.txn(on_each_key(&["x", "k"], Op::Put(b("v")))).await.expect("a commit");
    let id = TxnId { seq: shardkv::SeqNum(previous.seq.0 + 1), ..previous };
    let status = client.status(&TxnHandle { id, participants: Vec::new() }).await;
    assert_eq!(status, Ok(Some(GlobalTxnStatus::Committed)));
    cluster.stop_all().await;
}

#[virtual_time::test]
async fn status_is_unavailable_while_participants_are_away() {
    let mut cluster = start_cluster_on(Parts::default().without_threads()).await;
    let client = cluster.txn_client(1);
    let handles = ["9.1@0,1", "9.1"].map(|text| text.parse::<TxnHandle>().expect("a handle"));
    assert_eq!(client.status(&handles[0]).await, Ok(None));
    cluster.stop_all().await;
    for handle in &handles {
        for result in [client.status(handle).await, client.resolve(handle).await] {
            assert_matches!(result, Err(Error::StatusUnavailable { .. }));
        }
    }
}

/// With the client's first map, a transaction would name the wrong shards as its participants.
#[tokio::test]
async fn client_that_started_before_first_group_uses_final_sharding() {
    let mut cluster = TestCluster::sharded(Layer::Txn2pc, &[&[1, 2]]).await;
    let client = cluster.txn_client(1);
    client.shardkv().open_request().await.expect("a map and an id");
    cluster
        .master()
        .change(Change::SetSharding { scheme: Scheme::FirstByte, shards: 2 })
        .await
        .expect("two shards");
    cluster.join(1).await;
    cluster.join(2).await;
    client.txn(on_each_key(&["0a", "1a"], Op::Put(b("v")))).await.expect("a commit");
    cluster.stop_all().await;
}

#[virtual_time::test]
async fn new_client_waits_for_shardmaster_until_its_timeout() {
    let mut cluster =
        TestCluster::sharded_on(Parts::default().without_threads(), Layer::Txn2pc, &[]).await;
    let client = cluster.txn_client(1);
    cluster.stop_all().await;
    let started = Instant::now();
    let result = client.get_many(vec![b("k")]).await;
    assert_matches!(result, Err(Error::Store(shardkv::Error::Unreachable(_))));
    assert_eq!(started.elapsed().as_secs(), client.timeout.as_secs());
}

#[tokio::test]
async fn transaction_dropped_before_first_group_leaves_no_id_open() {
    let mut cluster = TestCluster::sharded(Layer::Txn2pc, &[]).await;
    let client = cluster.txn_client(1);
    let before = client.shardkv().open_request().await.expect("an id").id();
    assert_eq!(client.txn(on_each_key(&["k"], Op::Delete)).now_or_never(), None);
    let after = client.shardkv().open_request().await.expect("an id").id();
    assert_eq!(after.seq.0, before.seq.0 + 1, "the dropped transaction took an id");
    cluster.stop_all().await;
}
