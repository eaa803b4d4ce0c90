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

/// Runs `script` on a new cluster for each of `count` seeds, and verifies each run.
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

/// Sets up servers that have no view yet.
fn pb_servers(servers: u16) -> Setup<PbScene> {
    Box::new(move |seed| PbScene::reliable(servers, seed))
}

/// Sets up servers with server 1 as the primary and server 2 as the backup.
fn pb_pair(servers: u16) -> Setup<PbScene> {
    Box::new(move |seed| PbScene::paired(crate::pb::Params::new(servers), reliable_plan(seed)))
}

/// Sets up groups that have not joined yet. `loss` is the message loss rate, per mille.
fn shard_store(groups: u32, loss: u64) -> Setup<SimCluster<ShardedStore>> {
    Box::new(move |seed| SimCluster::with_groups(groups, 3, seed, loss))
}

/// Sets up groups that have all joined and installed their shards.
fn txn_store(groups: u32, loss: u64) -> Setup<SimCluster<ShardedStore>> {
    Box::new(move |seed| SimCluster::with_joined_groups(groups, seed, loss))
}

/// Sets up groups that have not joined yet, with reliable links and custom log compaction.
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
