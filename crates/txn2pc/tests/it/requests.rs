//! Single requests to real servers: updates of one key, blocked reads and batches of decisions.

use std::{assert_matches, time::Duration};

use futures_util::future::join_all;
use layer_suites::{Layer, Parts, SHARDS, TestCluster};
use shardkv::{Gid, SeqNum};
use shardmaster::{Change, Scheme, limits::MAX_SHARDS};
use simulator::b;
use table::MAX_VALUE;
use txn2pc::{
    AbortReason, Client, Command, Compare, Decision, Error, MAX_PARTICIPANTS, MiniTransaction, Op,
    OpResult, Query, QueryResult, Response, ShardId, TxnId, Version,
    internals::QUEUE_TIMEOUT,
    layer::{ShardReply, ShardRequest, TxnStatus},
};

use crate::fixture::{append, prepare_command};

#[tokio::test]
async fn update_applies_all_operations_or_none() {
    let mut cluster = TestCluster::sharded(Layer::Txn2pc, &[&[1]]).await;
    cluster.join(1).await;
    let client = cluster.txn_client(1);
    let version = client.shardkv().put(b("n"), b("1")).await.expect("put");
    let add = |delta| Op::Add { delta, min: 0, max: 9 };
    let update = |ops| client.update(b("n"), vec![Compare::Version(version)], ops);
    assert_eq!(update(vec![add(2), add(7)]).await, Ok(Err(AbortReason::OutOfBounds(b("n")))));
    assert_eq!(
        update(vec![add(2), add(3)]).await,
        Ok(Ok(vec![OpResult::Sum(3), OpResult::Sum(6)]))
    );
    assert_eq!(
        update(vec![Op::Delete]).await,
        Ok(Err(AbortReason::CompareFailed { key: b("n"), version: Some(Version(2)) }))
    );
    let large = Op::Put(vec![0; MAX_VALUE + 1].into());
    assert_eq!(update(vec![large]).await, Err(shardkv::Error::TooLarge));
    assert_eq!(client.shardkv().get(b("n")).await, Ok(Some((b("6"), Version(2)))));
    cluster.stop_all().await;
}

#[virtual_time::test]
async fn update_that_reaches_no_replica_is_not_applied() {
    let mut cluster =
        TestCluster::sharded_on(Parts::default().without_threads(), Layer::Txn2pc, &[&[1]]).await;
    cluster.join(1).await;
    let client = cluster.txn_client(1);
    client.shardkv().open_request().await.expect("a map and an id");
    cluster.stop_all().await;
    let result = client.update(b("k"), Vec::new(), vec![Op::Delete]).await;
    assert_matches!(result, Err(shardkv::Error::Unreachable(_)));
}

#[tokio::test]
async fn request_over_too_many_shards_is_too_large() {
    let mut cluster = TestCluster::sharded(Layer::Txn2pc, &[&[1]]).await;
    cluster
        .master()
        .change(Change::SetSharding { scheme: Scheme::HashTag, shards: MAX_SHARDS })
        .await
        .expect("set");
    cluster.join(1).await;
    let ops = (0..2 * MAX_PARTICIPANTS).map(|key| (key.to_string().into(), Op::Get)).collect();
    let body = MiniTransaction { compares: Vec::new(), ops };
    assert_eq!(cluster.txn_client(1).txn(body).await, Err(Error::TooLarge));
    cluster.stop_all().await;
}

/// Starts two groups, stops the one that does not serve `a`, and returns one of its shards. Recovery
/// cannot resolve a transaction of that shard, so its locks stay until the test decides.
async fn cluster_with_stopped_shard() -> (TestCluster, ShardId) {
    let mut cluster = TestCluster::sharded(Layer::Txn2pc, &[&[1], &[2]]).await;
    cluster.join(1).await;
    cluster.join(2).await;
    let map = cluster.master().map(None).await.expect("a map");
    let other = 3 - map.owner(map.shard_of(b"a")).0;
    for node in cluster.members(other).into_keys() {
        cluster.stop(node).await;
    }
    (cluster, map.shards_of(Gid(other)).next().expect("a shard"))
}

/// Prepares an append of `x` to `a`, in a transaction that also has the shards `others`. Returns its
/// id and the request that commits it.
async fn lock_key_a(client: &Client, others: &[ShardId]) -> (TxnId, ShardRequest) {
    let id = client.shardkv().open_request().await.expect("an id").id();
    let shard = client.shardkv().map().expect("a map").shard_of(b"a");
    let mut participants = [&[shard], others].concat();
    participants.sort();
    let numbers: Vec<_> = participants.iter().map(|shard| shard.0).collect();
    let prepare = prepare_command(id, append("a", "x"), &numbers);
    client.request(ShardRequest::Command(vec![shard], prepare)).await.expect("a vote");
    let decisions = vec![Decision { id, shard, commit: true, participants }];
    (id, ShardRequest::Command(vec![shard], Command::Decide { decisions, can_wait: true }))
}

#[tokio::test]
async fn blocked_read_falls_back_to_command_then_read() {
    let (mut cluster, stopped) = cluster_with_stopped_shard().await;
    let client = cluster.txn_client(1).with_timeout(Duration::from_secs(30));
    let large = b(&"v".repeat(MAX_VALUE / 16));
    client.shardkv().put(b("{a}b"), large.clone()).await.expect("put");

    // Twenty copies of it fit into a query result, but not into the response to a command.
    for (copies, committed) in [(1, "x"), (20, "xx")] {
        let (id, commit) = lock_key_a(&client, &[stopped]).await;
        let keys = [vec![b("a")], vec![b("{a}b"); copies]].concat();
        let (found, _) = tokio::join!(client.get_many(keys), async {
            // The fallback command shows up as a gap in the client's sequence numbers.
            for next in id.seq.0 + 1.. {
                if client.shardkv().open_request().await.expect("an id").id().seq.0 != next {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
                assert!(next < 2000, "the read was never repeated");
            }
            client.request(commit).await
        });

        let values = found.expect("the values").into_iter().filter_map(|read| read.value);
        assert!(values.eq([vec![b(committed)], vec![large.clone(); copies]].concat()));
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn blocked_read_succeeds_while_shardmaster_is_down() {
    let (mut cluster, stopped) = cluster_with_stopped_shard().await;
    let writer = cluster.txn_client(1);
    let mut reader = cluster.shard_client(2);
    reader.timeout = Duration::from_secs(6);
    assert_eq!(reader.get(b("a")).await, Ok(None));
    let (_, commit) = lock_key_a(&writer, &[stopped]).await;
    cluster.stop_masters().await;
    let (found, _) = tokio::join!(reader.get(b("a")), async {
        tokio::time::sleep(2 * QUEUE_TIMEOUT).await;
        writer.request(commit).await
    });
    assert_eq!(found, Ok(Some((b("x"), Version(1)))));
    cluster.stop_all().await;
}

/// The coordinator cannot deliver the abort to the stopped group, so the id must stay open.
#[tokio::test]
async fn refused_transaction_is_not_closed_while_its_coordinator_runs() {
    let (mut cluster, stopped) = cluster_with_stopped_shard().await;
    let client = cluster.txn_client(1);

    let previous = client.shardkv().open_request().await.expect("an id");
    let id = TxnId { seq: SeqNum(previous.id().seq.0 + 1), ..previous.id() };
    client.shardkv().close_request(previous);
    let map = client.shardkv().map().expect("a map");
    let far =
        (0..).map(|key: u32| key.to_string()).find(|key| map.shard_of(key.as_ref()) == stopped);

    // The status query to the stopped group times out long before the transaction does.
    let mut writer = client.clone().with_timeout(Duration::from_secs(2));
    writer.timeout = Duration::from_secs(30);
    let txn = writer.begin();
    txn.get_for_update("a").await.expect("the lock");
    txn.put(format!("{{a}}{}", "x".repeat(table::MAX_KEY)), "v");
    txn.put(far.expect("a key"), "v");
    assert_eq!(txn.commit().await, Err(Error::TooLarge));

    // Each of these writes tells the shard which earlier requests are closed.
    for _ in 0..10 {
        client.txn(append("a", "x")).await.expect("a commit");
    }

    let shard = map.shard_of(b"a");
    let status = client.request(ShardRequest::Query(vec![shard], Query::TxnStatus(id, shard)));
    let not_closed = ShardReply::QueryResult(QueryResult::TxnStatus(TxnStatus::Absent));
    assert_eq!(status.await, Ok(not_closed));
    cluster.stop_all().await;
}

/// Returns a request that aborts a new transaction in `shard`.
async fn abort_request(client: &Client, shard: ShardId) -> ShardRequest {
    let id = client.shardkv().open_request().await.expect("an id").id();
    let decision = Decision { id, shard, commit: false, participants: vec![shard] };
    let decide = Command::Decide { decisions: vec![decision], can_wait: true };
    ShardRequest::Command(vec![shard], decide)
}

#[tokio::test]
async fn each_decision_of_a_batch_gets_the_status_from_its_owner() {
    let mut cluster = TestCluster::sharded(Layer::Txn2pc, &[&[1, 2]]).await;
    cluster.join(1).await;
    let client = cluster.txn_client(1);

    for has_moved in [false, true] {
        let (_, commit) = lock_key_a(&client, &[]).await;
        let mut requests = vec![commit];
        for shard in 0..SHARDS {
            requests.push(abort_request(&client, ShardId(shard)).await);
        }

        if has_moved {
            // Half of the shards move, and the client's map becomes outdated.
            cluster.join(2).await;
        }

        let replies = join_all(requests.into_iter().map(|request| client.request(request))).await;
        for (index, reply) in replies.into_iter().enumerate() {
            let status = if index == 0 { TxnStatus::Committed } else { TxnStatus::Aborted };
            let expected = ShardReply::Response(Response::TxnStatus(vec![status]));
            assert_eq!(reply, Ok(expected), "decision {index}");
        }
    }
    cluster.stop_all().await;
}

/// A coordinator closes its transaction when the decision is confirmed.
#[virtual_time::test]
async fn decision_is_not_confirmed_while_its_group_is_down() {
    let mut cluster =
        TestCluster::sharded_on(Parts::default().without_threads(), Layer::Txn2pc, &[&[1]]).await;
    cluster.join(1).await;
    let client = cluster.txn_client(1);
    let request = abort_request(&client, ShardId(0)).await;
    cluster.stop_all().await;
    let reply = client.request(request).await;
    assert!(reply.is_err(), "{reply:?}");
}

#[tokio::test]
async fn only_its_own_client_closes_earlier_requests_with_a_forced_vote() {
    let mut cluster = TestCluster::sharded(Layer::Txn2pc, &[&[1]]).await;
    cluster.join(1).await;
    let [issuer, other] = [1, 2].map(|seed| cluster.txn_client(seed));

    let force_vote = async |client: &Client, id| {
        let first_incomplete = SeqNum(0);
        let shard = ShardId(0);
        let participants = vec![ShardId(0)];
        let force_vote = Command::ForceVote { id, first_incomplete, shard, participants };
        client.request(ShardRequest::Command(vec![shard], force_vote)).await
    };

    let open = issuer.shardkv().open_request().await.expect("an id");
    let first = open.id();
    let second = issuer.shardkv().open_request().await.expect("an id").id();
    issuer.shardkv().close_request(open);

    for (client, status) in [(&other, TxnStatus::Aborted), (&issuer, TxnStatus::Closed)] {
        force_vote(client, second).await.expect("a status");
        let expected = ShardReply::Response(Response::TxnStatus(vec![status]));
        assert_eq!(force_vote(&other, first).await, Ok(expected));
    }
    cluster.stop_all().await;
}
