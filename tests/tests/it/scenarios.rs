//! Scripted scenarios. The invariants are checked after every event, the history at the end.

mod kv;
mod kv_compaction;
mod kv_durability;
mod kv_faults;
mod pb;
mod pb_faults;
mod pb_scripts;
mod shardmaster;
mod shards;
mod shards_circles;
mod shards_faults;
mod txns;
mod txns_faults;
mod txns_marks;

use crate::{
    kv::script::KvCluster as KvScene,
    pb::script::PbCluster as PbScene,
    shard::ShardedStore,
    sim_cluster::{SimCluster, SimStore, reliable_plan},
};

/// Builds a store from a seed.
type Setup<S> = Box<dyn Fn(u64) -> S>;

/// For each of `count` seeds: builds a store, runs `script` with it and the seed, verifies the run.
fn scenario_on<S: SimStore>(
    count: u64,
    setup: Setup<SimCluster<S>>,
    script: fn(&mut SimCluster<S>, u64),
) {
    sim::seeds(count, |seed| {
        let mut cluster = setup(seed);
        script(&mut cluster, seed);
        cluster.quiesce_and_verify();
    });
}

fn kv_store(replicas: u16) -> Setup<KvScene> {
    Box::new(move |seed| KvScene::reliable(replicas, seed))
}

/// Servers that have no view yet.
fn pb_servers(servers: u16) -> Setup<PbScene> {
    Box::new(move |seed| PbScene::reliable(servers, seed))
}

/// Server 1 is primary and server 2 is backup.
fn pb_pair(servers: u16) -> Setup<PbScene> {
    Box::new(move |seed| PbScene::paired(crate::pb::Params::new(servers), reliable_plan(seed)))
}

/// Groups that have not joined yet. `loss` per mille of the messages are lost.
fn shard_store(groups: u32, loss: u64) -> Setup<SimCluster<ShardedStore>> {
    Box::new(move |seed| SimCluster::with_groups(groups, 3, seed, loss))
}

/// Like `shard_store`, but all groups have joined.
fn txn_store(groups: u32, loss: u64) -> Setup<SimCluster<ShardedStore>> {
    Box::new(move |seed| SimCluster::with_joined_groups(groups, seed, loss))
}

/// Like `shard_store`, without loss and with these settings for log compaction.
fn compacting_store(
    groups: u32,
    snapshot_bytes: u64,
    trailing: u64,
) -> Setup<SimCluster<ShardedStore>> {
    Box::new(move |seed| {
        let mut params = crate::shard::Params::new(groups, 3, 10);
        (params.group.snapshot_bytes, params.group.trailing_slots) = (snapshot_bytes, trailing);
        SimCluster::with_params(params, seed)
    })
}
