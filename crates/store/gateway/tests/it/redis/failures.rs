//! What a client is told when the store does not answer, and when the gateway stops.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use cluster::{Config, Node};
use gateway::{Limits, users::Users};
use net::{FaultInjector, TcpNetwork};
use tokio::{net::TcpStream, time::sleep};

use super::check;
use crate::{
    fixture::{Cluster, Served, within_timeout},
    redis_client::Redis,
};

/// Starts a gateway whose links to the nodes have the label `gateway`.
async fn start() -> (Cluster, Served, FaultInjector, Redis) {
    let cluster = Cluster::start().await;
    let faults = FaultInjector::new();
    let network = Arc::new(faults.wrap(Arc::new(TcpNetwork), "gateway"));
    let served = cluster.gateway_over(network, Users::everybody(), Limits::default());
    let mut redis = Redis::connect(served.redis).await;
    check(&mut redis, "set a first => +OK").await;
    (cluster, served, faults, redis)
}

#[tokio::test]
async fn write_without_an_answer_is_unknown_and_cannot_overtake_a_later_one() {
    let (cluster, _served, faults, mut redis) = start().await;
    faults.isolate("gateway");
    check(
        &mut redis,
        "
        set a old => -UNKNOWN may have been applied: ...
        ping => +PONG
        set a never => -TRYAGAIN not applied: the outcome of the earlier transaction ...",
    )
    .await;
    faults.rejoin("gateway");
    within_timeout(async { while redis.call("set a new").await != "+OK" {} }).await;
    assert_eq!(cluster.client.get("a").await.unwrap().unwrap(), "new");
}

#[tokio::test]
async fn read_without_an_answer_is_not_unknown() {
    let (_cluster, _served, faults, mut redis) = start().await;
    faults.isolate("gateway");
    for reply in redis.pipeline(&["get a", "exists a"]).await {
        assert!(reply.starts_with("-TRYAGAIN not applied"), "{reply}");
    }
}

#[cfg(feature = "scripts")]
#[tokio::test]
async fn timing_listing_ends_at_the_time_limit_of_its_script() {
    let (cluster, _served, faults, mut redis) = start().await;
    // The 40 pages would take 12 s.
    let pairs: String = (0..10_000).map(|key| format!("{key} x ")).collect();
    check(&mut redis, &format!("mset {pairs}=> +OK")).await;
    for node in &cluster.nodes {
        faults.delay("gateway", node.addr(), Duration::from_millis(300));
    }
    let started_at = std::time::Instant::now();
    let reply = redis.call("eval \"return redis.pcall('keys', '*')\" 0").await;
    assert_eq!(reply, "-ERR not applied: the script exceeds 3s");
    assert!(started_at.elapsed().as_secs() < 8);
}

#[tokio::test]
async fn group_without_a_time_refuses_the_keys_that_may_have_expired() {
    let (mut cluster, _served, _, mut redis) = start().await;
    check(&mut redis, "expire a 600 => :1").await;

    let mut join = vec![cluster.nodes[0].addr().into()];
    for node in cluster.nodes.drain(..) {
        node.shutdown().await.unwrap();
    }
    // Two nodes are a majority, but no third clock says which of theirs is right.
    for (name, error) in [("1", Duration::ZERO), ("2", Duration::from_secs(3600))] {
        let clock = Arc::new(move || SystemTime::now() + error);
        let defaults = Config::new(cluster.dir.path().join(name));
        let config = Config { listen: "127.0.0.1:0".into(), join, clock, ..defaults };
        cluster.nodes.push(Node::start(config).await.unwrap());
        join = vec![cluster.nodes[0].addr().into()];
    }

    let served = cluster.gateway(Users::everybody());
    let mut redis = Redis::connect(served.redis).await;
    within_timeout(async { while redis.call("set count 0").await != "+OK" {} }).await;
    check(
        &mut redis,
        "
        ttl a => -TRYAGAIN not applied: the group has no time...
        multi => +OK
        incr count => +QUEUED
        ttl a => +QUEUED
        exec => -TRYAGAIN not applied: the group has no time...
        get a => -TRYAGAIN not applied: the group has no time...
        get count => $0",
    )
    .await;
}

#[tokio::test]
async fn shutdown_answers_the_running_pipeline() {
    let (cluster, served, faults, mut redis) = start().await;
    for node in &cluster.nodes {
        faults.cut(node.addr(), "gateway");
    }
    redis.send(b"set a second\r\nselect 0\r\nincr n\r\n").await;
    let applied = async {
        while cluster.client.get("a").await.unwrap().unwrap() != "second" {
            sleep(Duration::from_millis(5)).await;
        }
    };
    within_timeout(applied).await;
    let answer_once_the_port_is_closed = async {
        while TcpStream::connect(served.redis).await.is_ok() {
            sleep(Duration::from_millis(5)).await;
        }
        faults.clear();
    };
    tokio::join!(served.gateway.shutdown(), within_timeout(answer_once_the_port_is_closed));
    for expected in ["+OK", "+OK", ":1"] {
        assert_eq!(redis.reply().await.unwrap(), expected);
    }
    assert_eq!(redis.reply().await, None);
}
