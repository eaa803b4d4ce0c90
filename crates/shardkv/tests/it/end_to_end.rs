//! End-to-end tests with real servers and log files.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, future::join_all};
use kvpaxos::{Expect, MAX_VALUE};
use net::TcpNetwork;
use protocol::NodeId;
use shardkv::{
    Client, Command, Decision, Error, Gid, KeyRange, MiniTransaction, Op, ParticipantCommand,
    QUEUE_TIMEOUT, Response, Scan, ShardId, ShardReply, ShardRequest, TxnId, TxnStatus,
    server::NoResolver,
};
use testkit::{Parts, SHARDS, TestCluster, b};

use crate::fixture::{append, prepare_command};

#[tokio::test]
async fn keys_stay_available_as_groups_join_and_leave() {
    let parts = Parts::fast().network(Arc::new(TcpNetwork));
    let mut cluster = TestCluster::sharded_on(parts, &[&[1, 2], &[3]], Arc::new(NoResolver)).await;
    let client = cluster.shard_client(1);
    cluster.join(1).await;
    for number in 0..50 {
        let key = b(&format!("key/{number}"));
        client.put(key.clone(), b(&format!("v{number}"))).await.expect("put");
        client.append(key, b("+")).await.expect("append");
    }
    let first = client.map().expect("a cached map");
    cluster.join(2).await;
    cluster.join(3).await;
    for number in 0..50 {
        let found = client.get(b(&format!("key/{number}"))).await.expect("get");
        assert_eq!(found.map(|(value, _)| value), Some(b(&format!("v{number}+"))));
    }
    let current = client.latest_map().await.expect("a map");
    assert!(current.num > first.num);
    assert!((5..=6).contains(&current.shards_of(Gid(1)).count()));
    let keys = |text: &str| (0..20).map(|number| b(&format!("{text}{number}"))).collect::<Vec<_>>();
    assert_eq!(client.get_many(keys("key/")).await, Err(Error::Refused(shardkv::MultipleGroups)));
    for key in keys("{7}/") {
        client.put(key, b("v")).await.expect("put");
    }
    let found = client.get_many(keys("{7}/")).await.expect("tagged keys share a group");
    assert!(found.iter().all(Option::is_some));
    // The first prefix is in one shard, and the second in all groups.
    for (prefix, count) in [("{7}", 20), ("key/", 50)] {
        let page = client.scan(Scan::new(KeyRange::prefix(prefix))).await.expect("a page");
        assert_eq!((page.entries.len(), page.next), (count, None));
        assert!(page.entries.is_sorted_by(|(a, _), (b, _)| a < b));
    }
    cluster.leave(1).await;
    let key = b("key/7");
    let (_, version) = client.get(key.clone()).await.expect("get").expect("the key exists");
    let swapped = client.cas(key.clone(), Expect::Version(version), b("new")).await;
    assert!(swapped.expect("cas").is_ok());
    let again = client.cas(key.clone(), Expect::Version(version), b("newer")).await.expect("cas");
    assert!(again.is_err_and(|current| current > Some(version)));
    assert_eq!(client.delete(key.clone()).await, Ok(true));
    assert_eq!(client.cas(key, Expect::Value(b("new")), b("x")).await, Ok(Err(None)));
    cluster.stop_all().await;
}

#[tokio::test]
async fn concurrent_appends_apply_exactly_once_during_migration() {
    let mut cluster = TestCluster::sharded(&[&[1], &[2]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);
    let append = |number: u32| {
        let client = client.clone();
        let key = b(&format!("k{}", number % 8));
        async move { client.append(key, b(&format!("[{number}]"))).await }
    };
    let mut tasks = tokio::task::JoinSet::new();
    (0..200).for_each(|number| drop(tasks.spawn(append(number))));
    cluster.join(2).await;
    while let Some(result) = tasks.join_next().await {
        result.expect("no panic").expect("appended");
    }
    for key in 0..8 {
        let (value, _) = client.get(b(&format!("k{key}"))).await.expect("get").expect("a value");
        let text = String::from_utf8_lossy(&value);
        for number in (0..200).filter(|number| number % 8 == key) {
            assert_eq!(text.matches(&format!("[{number}]")).count(), 1, "{number} in {text}");
        }
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn data_survives_restart_of_all_groups() {
    let mut cluster = TestCluster::sharded(&[&[1, 2]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);
    for number in 0..40 {
        client.put(b(&format!("k{number}")), b("v")).await.expect("put");
    }
    cluster.join(2).await;
    let nodes = [11, 12, 13].map(NodeId);
    for node in nodes {
        cluster.stop(node).await;
    }
    let mut reader = cluster.shard_client(2);
    reader.timeout = Duration::from_millis(300);
    assert!(matches!(reader.get(b("k1")).await, Err(Error::Unreachable(_))));
    for node in nodes {
        cluster.start(node).await;
    }
    for number in 0..40 {
        assert!(client.get(b(&format!("k{number}"))).await.expect("get").is_some());
    }
    cluster.stop_all().await;
}

/// The shard changes owner after each of the first two pages.
#[tokio::test]
async fn scan_finds_every_key_once_despite_migration() {
    let mut cluster = TestCluster::sharded(&[&[1, 2]]).await;
    cluster.join(1).await;
    cluster.join(2).await;
    let client = cluster.shard_client(1);
    let map = client.latest_map().await.expect("a map");
    let shard = map.shard_of(b"{7}");
    for batch in 0..10 {
        let pair = |number| (b(&format!("{{7}}/{number}")), Op::Put(b("v")));
        let ops = (batch * 1000..(batch + 1) * 1000).map(pair).collect();
        client
            .exec(MiniTransaction { compares: Vec::new(), ops })
            .await
            .expect("a reply")
            .expect("applied");
    }
    let (mut found, mut next) = (Vec::new(), Some(b("{7}")));
    for moves in 0.. {
        let Some(start) = next else { break };
        let range = KeyRange { start, ..KeyRange::prefix("{7}") };
        let page = client.scan(Scan::new(range)).await.expect("a page");
        found.extend(page.entries.into_iter().map(|(key, _)| key));
        next = page.next;
        if moves < 2 {
            let mut master = cluster.master();
            let owner = master.map(None).await.expect("a map").owner(shard);
            let to = if owner == Gid(1) { Gid(2) } else { Gid(1) };
            let num = master.move_shard(shard, to).await.expect("move");
            assert_eq!(master.wait_until_installed(num, Duration::from_secs(20)).await, Ok(true));
        }
    }
    assert_eq!(found.len(), 10_000);
    assert!(found.is_sorted_by(|a, b| a < b), "the keys must ascend");
    cluster.stop_all().await;
}

/// Prepares an append of `x` to `a`. Returns the transaction id and the request that commits it.
async fn lock_key_a(client: &Client) -> (TxnId, ShardRequest) {
    let id = client.open_txn().await.expect("an id");
    let shard = client.map().expect("a map").shard_of(b"a");
    let prepare = prepare_command(id, append("a", "x"), &[shard.0]);
    client.request(ShardRequest::Command(vec![shard], prepare)).await.expect("a vote");
    let decision = Decision { id, shard, commit: true, participants: vec![shard] };
    (
        id,
        ShardRequest::Command(
            vec![shard],
            Command::Participant(ParticipantCommand::Decide {
                decisions: vec![decision],
                can_wait: true,
            }),
        ),
    )
}

#[tokio::test]
async fn blocked_read_falls_back_to_command_then_read() {
    let mut cluster = TestCluster::sharded(&[&[1]]).await;
    cluster.join(1).await;
    let mut client = cluster.shard_client(1);
    client.timeout = Duration::from_secs(30);
    let large = b(&"v".repeat(MAX_VALUE / 16));
    client.put(b("b"), large.clone()).await.expect("put");
    // Twenty copies of `b` fit into a query result, but not into the response to a command.
    for (copies, committed) in [(1, "x"), (20, "xx")] {
        let (id, commit) = lock_key_a(&client).await;
        let keys = [vec![b("a")], vec![b("b"); copies]].concat();
        let (found, _) = tokio::join!(client.get_many(keys), async {
            // The fallback command shows up as a gap in the client's sequence numbers.
            for next in id.seq.0 + 1.. {
                if client.open_txn().await.expect("an id").seq.0 != next {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
                assert!(next < 2000, "the read was never repeated");
            }
            client.request(commit).await
        });
        let values = found.expect("the values").into_iter().flatten().map(|(value, _)| value);
        assert!(values.eq([vec![b(committed)], vec![large.clone(); copies]].concat()));
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn blocked_read_succeeds_while_shardmaster_is_down() {
    let mut cluster = TestCluster::sharded(&[&[1]]).await;
    cluster.join(1).await;
    let (writer, mut reader) = (cluster.shard_client(1), cluster.shard_client(2));
    reader.timeout = Duration::from_secs(6);
    assert_eq!(reader.get(b("a")).await, Ok(None));
    let (_, commit) = lock_key_a(&writer).await;
    cluster.stop_masters().await;
    let (found, _) = tokio::join!(reader.get_many(vec![b("a"), b("b")]), async {
        tokio::time::sleep(2 * QUEUE_TIMEOUT).await;
        writer.request(commit).await
    });
    assert_eq!(found, Ok(vec![Some((b("x"), shardkv::Version(1))), None]));
    cluster.stop_all().await;
}

async fn skip_minutes(minutes: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60 * minutes)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn client_id_renewal_waits_out_shardmaster_outage() {
    let mut cluster = TestCluster::sharded(&[&[1]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);
    let current_id = async || client.open_txn().await.expect("an id").client;
    let first = current_id().await;
    cluster.stop_masters().await;
    skip_minutes(40).await;
    client.put(b("k"), b("v")).await.expect("put");
    assert_eq!(current_id().await, first);
    for node in 1..=3 {
        cluster.start(NodeId(node)).await;
    }
    for tries in 0.. {
        skip_minutes(10).await;
        if current_id().await != first {
            break;
        }
        assert!(tries < 20, "the id was never renewed");
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn active_client_renews_id_in_background() {
    let mut cluster = TestCluster::sharded(&[&[1]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);
    let current_id = async || client.open_txn().await.expect("an id").client;
    let first = current_id().await;
    skip_minutes(16).await;
    assert_eq!(current_id().await, first);
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
    while current_id().await == first {
        assert!(tokio::time::Instant::now() < deadline, "the id was never renewed");
        assert!(!client.is_stale());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn reply_polled_after_deadline_is_returned() {
    let mut cluster = TestCluster::sharded(&[&[1]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);
    client.put(b("k"), b("v")).await.expect("the first put registers and connects");
    let mut late = client.clone();
    for tries in 1.. {
        late.timeout = Duration::from_millis(50 * tries);
        let key = b(&format!("k{tries}"));
        // The first poll sends the request, and the next one comes after the deadline.
        let mut put = Box::pin(late.put(key.clone(), b("v")));
        let early = (&mut put).now_or_never();
        tokio::time::sleep(late.timeout).await;
        let applied = client.get(key).await.expect("get").is_some();
        let result = match early {
            Some(result) => result,
            None => put.await,
        };
        match result {
            Ok(_) => break,
            Err(error) => {
                assert!(!applied || error == Error::OutcomeUnknown, "applied, but: {error}");
            }
        }
        assert!(tries < 20, "no reply was returned");
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn group_on_new_addresses_is_reachable_after_repeated_join() {
    let mut cluster = TestCluster::sharded(&[&[1], &[2]]).await;
    let mut client = cluster.shard_client(1);
    client.timeout = Duration::from_secs(20);
    cluster.join(1).await;
    client.put(b("k"), b("a")).await.expect("put");
    cluster.relocate(1).await;
    cluster.join(1).await;
    client.append(b("k"), b("b")).await.expect("the client learns the new addresses");
    // Group 2 must pull its shards from the new addresses.
    cluster.join(2).await;
    assert_eq!(client.get(b("k")).await.expect("get").map(|(value, _)| value), Some(b("ab")));
    cluster.stop_all().await;
}

/// Returns a request that aborts a new transaction in `shard`.
async fn abort_request(client: &Client, shard: ShardId) -> ShardRequest {
    let id = client.open_txn().await.expect("an id");
    let decision = Decision { id, shard, commit: false, participants: vec![shard] };
    let decide = ParticipantCommand::Decide { decisions: vec![decision], can_wait: true };
    ShardRequest::Command(vec![shard], Command::Participant(decide))
}

#[tokio::test]
async fn each_decision_of_a_batch_gets_the_status_from_its_owner() {
    let mut cluster = TestCluster::sharded(&[&[1, 2]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);
    for has_moved in [false, true] {
        let (_, commit) = lock_key_a(&client).await;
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
#[tokio::test]
async fn decision_is_not_confirmed_while_its_group_is_down() {
    let mut cluster = TestCluster::sharded(&[&[1]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);
    let request = abort_request(&client, ShardId(0)).await;
    cluster.stop_all().await;
    tokio::time::pause();
    let reply = client.request(request).await;
    assert!(reply.is_err(), "{reply:?}");
}
