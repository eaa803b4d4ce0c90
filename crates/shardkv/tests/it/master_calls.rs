//! A client's calls to the shardmaster, for maps and client ids.

use std::time::Duration;

use futures_util::future::join_all;
use layer_suites::{Layer, Parts, TestCluster};
use shardkv::Client;
use tokio::time::{Instant, sleep};

/// Lets a client fetch a map and an id, then stops the shardmaster and returns the client.
async fn cut_off_client() -> Client {
    let mut cluster =
        TestCluster::sharded_on(Parts::default().without_threads(), Layer::Shardkv, &[]).await;
    let mut client = cluster.shard_client(1);
    client.timeout = Duration::from_secs(60);
    client.open_request().await.expect("an id");
    cluster.stop_all().await;
    client
}

#[virtual_time::test]
async fn waiting_requests_share_a_failure() {
    let client = cut_off_client().await;
    let started = Instant::now();
    assert!(join_all((0..20).map(|_| client.latest_map())).await.iter().all(Result::is_err));
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
}

#[virtual_time::test]
async fn failed_renewal_does_not_make_id_younger() {
    let client = cut_off_client().await;
    sleep(Duration::from_secs(29 * 60)).await;
    client.open_request().await.expect("the old id");
    // After a failed renewal, requests do not wait for the following renewal attempts.
    for _ in 0..15 {
        let started = Instant::now();
        client.open_request().await.expect("the old id");
        assert_eq!(started.elapsed(), Duration::ZERO);
        sleep(Duration::from_secs(1)).await;
    }
    sleep(Duration::from_secs(30)).await;
    assert!(client.is_stale(), "the id is about to expire, but counts as fresh");
}

/// A stale map may name a group that is powered off. Requests to it time out before the clerk asks
/// for a newer map, so the timeout itself must start the fetch.
#[tokio::test]
async fn request_that_times_out_refreshes_map() {
    let mut cluster = TestCluster::sharded(Layer::Shardkv, &[&[1]]).await;
    let mut client = cluster.shard_client(1);
    let stale = client.latest_map().await.expect("a map").num;
    cluster.join(1).await;
    client.timeout = Duration::ZERO;
    let started = Instant::now();
    while client.map().is_some_and(|map| map.num == stale) {
        assert!(started.elapsed() < Duration::from_secs(10), "the client keeps its stale map");
        assert!(client.get("key".into()).await.is_err());
        sleep(Duration::from_millis(10)).await;
    }
    cluster.stop_all().await;
}

/// A caller may act on the failure at its deadline, so no pause between two attempts may outlast it.
#[virtual_time::test]
async fn request_ends_at_its_deadline_while_its_group_and_the_shardmaster_are_down() {
    let mut cluster =
        TestCluster::sharded_on(Parts::default().without_threads(), Layer::Shardkv, &[&[1]]).await;
    cluster.join(1).await;
    let with_map = cluster.shard_client(1);
    with_map.put("key".into(), "value".into()).await.expect("the store works");
    let without_map = cluster.shard_client(2);
    cluster.stop_all().await;

    // Tokio's timers count whole milliseconds.
    let rounding = Duration::from_millis(2);
    for mut client in [with_map, without_map] {
        for millis in (10..1500).step_by(30) {
            client.timeout = Duration::from_millis(millis);
            let started = Instant::now();
            assert!(client.get("key".into()).await.is_err());
            let elapsed = started.elapsed();
            assert!(elapsed <= client.timeout + rounding, "{elapsed:?} for {millis} ms");
        }
    }
}
