//! End-to-end tests with real servers and log files.

use std::{assert_matches, sync::Arc, time::Duration};

use futures_util::FutureExt;
use layer_suites::{Layer, Parts, TestCluster};
use net::TcpNetwork;
use protocol::NodeId;
use shardkv::{Error, Expect, Gid};
use simulator::b;

#[tokio::test]
async fn keys_stay_available_as_groups_join_and_leave() {
    let parts = Parts::fast().network(Arc::new(TcpNetwork));
    let mut cluster = TestCluster::sharded_on(parts, Layer::Shardkv, &[&[1, 2], &[3]]).await;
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
    let mut cluster = TestCluster::sharded(Layer::Shardkv, &[&[1], &[2]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);

    let append = |number: u32| {
        let client = client.clone();
        let key = b(&format!("k{}", number % 8));
        async move { client.append(key, b(&format!("[{number}]"))).await }
    };
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..200 {
        tasks.spawn(append(number));
    }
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
    let mut cluster = TestCluster::sharded(Layer::Shardkv, &[&[1, 2]]).await;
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
    assert_matches!(reader.get(b("k1")).await, Err(Error::Unreachable(_)));

    for node in nodes {
        cluster.start(node).await;
    }
    for number in 0..40 {
        assert!(client.get(b(&format!("k{number}"))).await.expect("get").is_some());
    }
    cluster.stop_all().await;
}

async fn skip_minutes(minutes: u64) {
    tokio::time::advance(Duration::from_secs(60 * minutes)).await;
}

#[virtual_time::test]
async fn client_id_renewal_waits_out_shardmaster_outage() {
    let mut cluster =
        TestCluster::sharded_on(Parts::default().without_threads(), Layer::Shardkv, &[&[1]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);
    let current_id = async || client.open_request().await.expect("an id").id().client;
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

#[virtual_time::test]
async fn active_client_renews_id_in_background() {
    let mut cluster =
        TestCluster::sharded_on(Parts::default().without_threads(), Layer::Shardkv, &[&[1]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);
    let current_id = async || client.open_request().await.expect("an id").id().client;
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
    let mut cluster = TestCluster::sharded(Layer::Shardkv, &[&[1]]).await;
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
    let mut cluster = TestCluster::sharded(Layer::Shardkv, &[&[1], &[2]]).await;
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
