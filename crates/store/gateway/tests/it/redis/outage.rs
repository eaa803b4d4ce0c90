//! Scripts go on while one group is down. All else about outages is tested in virtual time, where no
//! script can run.

use std::{sync::Arc, time::Duration};

use cluster::{Config, Node, registry::FIRST_SET};
use gateway::{Limits, users::Users};
use net::{FaultInjector, TcpNetwork};
use tokio::time::sleep;

use crate::{
    fixture::{Cluster, within_timeout},
    redis_client::Redis,
};

/// The time between two looks at a condition that is awaited.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Adds a second set of nodes. Returns a key in the group of the empty key, and one in the other group.
async fn add_second_set(cluster: &mut Cluster) -> [String; 2] {
    for name in ["4", "5", "6"] {
        let join = vec![cluster.nodes[0].addr().into()];
        let defaults = Config::new(cluster.dir.path().join(name));
        let config = Config { listen: "127.0.0.1:0".into(), join, ..defaults };
        cluster.nodes.push(Node::start(config).await.unwrap());
    }
    loop {
        let map = cluster.client.store().shardkv().latest_map().await.unwrap();
        if map.groups.len() == 2 {
            let owner = |key: &str| map.owner(map.shard_of(key.as_bytes()));
            assert_eq!(owner(""), FIRST_SET, "the first shard stays where it was");
            return [true, false].map(|is_first| {
                let mut keys = (0..).map(|number| format!("key{number}"));
                keys.find(|key| (owner(key) == FIRST_SET) == is_first).unwrap()
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test]
#[ignore = "long"]
async fn scripts_fail_only_if_they_need_the_group_that_is_down() {
    let mut cluster = Cluster::start().await;
    let [down, up] = within_timeout(add_second_set(&mut cluster)).await;
    let faults = FaultInjector::new();
    let network = Arc::new(faults.wrap(Arc::new(TcpNetwork), "gateway"));
    let served = cluster.gateway_over(network, Users::everybody(), Limits::default());
    let mut redis = Redis::connect(served.redis).await;
    within_timeout(async { while redis.call(&format!("set {up} 0")).await != "+OK" {} }).await;

    // The groups still reach each other, so the second one gets all its shards.
    for node in &cluster.nodes[..3] {
        faults.cut("gateway", node.addr());
    }
    let is_refusal = |reply: &str| reply.starts_with("-TRYAGAIN") && reply.contains("1 is down");
    let is_known = async {
        while !is_refusal(&redis.call(&format!("get {down}")).await)
            || redis.call(&format!("get {up}")).await != "$0"
        {
            sleep(POLL_INTERVAL).await;
        }
    };
    within_timeout(is_known).await;

    let count = format!("eval \"redis.call('time') return redis.call('incr', KEYS[1])\" 1 {up}");
    assert_eq!(redis.call(&count).await, ":1");
    assert_eq!(redis.call("eval \"return #redis.call('time')\" 0").await, ":2");

    // These scripts declare no key, so they share a transaction with the rest of their pipeline.
    let read = format!("eval \"return redis.call('get', '{down}')\" 0");
    let expire = format!("eval \"return redis.call('set', '{down}', 1, 'pxat', 1)\" 0");
    let replies = redis.pipeline(&[&count, &read, &count, &expire, &count]).await;
    assert!(is_refusal(&replies[1]) && is_refusal(&replies[3]), "{replies:?}");
    assert_eq!([&replies[0], &replies[2], &replies[4]], [":2", ":3", ":4"]);
}
