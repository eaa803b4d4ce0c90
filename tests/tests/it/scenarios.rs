//! Scripted scenarios. The invariants are checked after every event, the history at the end.

mod durable;
mod kv;
mod kv_faults;
mod log_limits;
mod master;
mod pb;
mod pb_faults;
mod pb_scripts;
mod shards;
mod shards_circles;
mod shards_faults;
mod txns;
mod txns_faults;
mod txns_marks;

use crate::{
    kv::scene::Scene as KvScene,
    pb::scene::Scene as PbScene,
    scene::{Scene, System, calm},
    shard::Sharded,
};

/// Builds a store from a seed.
type Setup<S> = Box<dyn Fn(u64) -> S>;

/// For each of `count` seeds: builds a store, runs `script` with it and the seed, verifies the run.
fn scenario_on<S: System>(count: u64, setup: Setup<Scene<S>>, script: fn(&mut Scene<S>, u64)) {
    sim::seeds(count, |seed| {
        let mut scene = setup(seed);
        script(&mut scene, seed);
        scene.end();
    });
}

fn kv_store(replicas: u16) -> Setup<KvScene> {
    Box::new(move |seed| KvScene::calm(replicas, seed))
}

/// Servers that have no view yet.
fn pb_servers(servers: u16) -> Setup<PbScene> {
    Box::new(move |seed| PbScene::calm(servers, seed))
}

/// Server 1 is primary and server 2 is backup.
fn pb_pair(servers: u16) -> Setup<PbScene> {
    Box::new(move |seed| PbScene::one_and_two(crate::pb::Shape::plain(servers), calm(seed)))
}

/// Groups that have not joined yet. `loss` per mille of the messages are lost.
fn shard_store(groups: u32, loss: u64) -> Setup<Scene<Sharded>> {
    Box::new(move |seed| Scene::town(groups, 3, seed, loss))
}

/// Like `shard_store`, but all groups have joined.
fn txn_store(groups: u32, loss: u64) -> Setup<Scene<Sharded>> {
    Box::new(move |seed| Scene::market(groups, seed, loss))
}

/// Like `shard_store`, without loss and with these settings for log compaction.
fn compacting_store(groups: u32, snapshot_bytes: u64, trailing: u64) -> Setup<Scene<Sharded>> {
    Box::new(move |seed| {
        let mut shape = crate::shard::Shape::plain(groups, 3, 10);
        (shape.group.snapshot_bytes, shape.group.trailing) = (snapshot_bytes, trailing);
        Scene::built(shape, seed)
    })
}
