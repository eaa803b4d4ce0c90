//! The way out of a store whose reserve of memory is used up.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use gateway::users::Users;
use paxosrsm::memory::MemoryLimit;

use crate::{
    fixture::{Cluster, within_timeout},
    http::client::Http,
    redis_client::Redis,
};

/// A limit that leaves two bytes for data, and none for the reserve.
const EXHAUSTED_BYTES: u64 = (128 << 20) + 3;

#[tokio::test]
async fn refused_delete_says_how_long_to_wait_and_a_flush_passes() {
    let limit = Arc::new(AtomicU64::new(MemoryLimit::MIN_BYTES));
    let gauge = Arc::clone(&limit);
    let memory = MemoryLimit {
        bytes: Arc::new(move || gauge.load(Relaxed)),
        resident_bytes: Arc::new(|| 0),
    };
    let cluster = Cluster::start_with_memory(Some(memory)).await;
    let served = cluster.gateway(Users::everybody());
    let mut redis = Redis::connect(served.redis).await;
    assert_eq!(redis.call("mset a 1 b 2").await, "+OK");

    limit.store(EXHAUSTED_BYTES, Relaxed);
    within_timeout(async { while !redis.call("append a x").await.contains("OOM") {} }).await;
    let refusal = redis.call("del a").await;
    assert!(
        refusal.contains("out of space") && refusal.contains("30 minutes; FLUSHDB"),
        "{refusal}"
    );
    let mut http = Http::connect(served.http).await;
    http.call("DELETE /v1/kv/a", "").await.assert_error(503, "30 minutes; `synod delete --prefix`");

    assert_eq!(redis.call("flushall").await, "+OK");
    assert_eq!(redis.call("dbsize").await, ":0");
}
