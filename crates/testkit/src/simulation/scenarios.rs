//! The setups of simulations that follow a script, each over several seeds.
//!
//! The first argument of `scenario` and `scenario_on` is the number of seeds. Loss rates are per
//! mille. The argument of `Rng::fork` is an arbitrary label for an independent random sequence.

use crate::simulation::{
    kv::script::KvCluster,
    pb::script::PbCluster,
    shard::ShardedStore,
    sim_cluster::{SimCluster, SimStore, reliable_plan},
};

/// The loss rate of reliable links.
pub const NO_LOSS: u64 = 0;

/// Builds a store from a seed.
pub type Setup<S> = Box<dyn Fn(u64) -> S>;

/// Runs `script` on a new cluster for each of `count` seeds, and verifies each run.
pub fn scenario_on<S: SimStore>(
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

pub fn kv_replicas(replicas: u16) -> Setup<KvCluster> {
    Box::new(move |seed| KvCluster::reliable(replicas, seed))
}

/// Sets up servers that have no view yet.
pub fn pb_servers(servers: u16) -> Setup<PbCluster> {
    Box::new(move |seed| PbCluster::reliable(servers, seed))
}

/// Sets up servers with server 1 as the primary and server 2 as the backup.
pub fn pb_pair(servers: u16) -> Setup<PbCluster> {
    Box::new(move |seed| {
        PbCluster::paired(crate::simulation::pb::Params::new(servers), reliable_plan(seed))
    })
}

/// Sets up groups that have not joined yet. `loss` is the message loss rate, per mille.
pub fn unjoined_groups(groups: u32, loss: u64) -> Setup<SimCluster<ShardedStore>> {
    Box::new(move |seed| SimCluster::with_groups(groups, 3, seed, loss))
}

/// Sets up groups that have all joined and installed their shards.
pub fn serving_groups(groups: u32, loss: u64) -> Setup<SimCluster<ShardedStore>> {
    Box::new(move |seed| SimCluster::with_joined_groups(groups, seed, loss))
}

/// Sets up groups that have not joined yet, with reliable links and custom log compaction.
pub fn compacting_groups(
    groups: u32,
    snapshot_bytes: u64,
    trailing_slots: u64,
) -> Setup<SimCluster<ShardedStore>> {
    Box::new(move |seed| {
        let mut params = crate::simulation::shard::Params::new(groups, 3, 10);
        params.group.snapshot_bytes = snapshot_bytes;
        params.group.trailing_slots = trailing_slots;
        SimCluster::with_params(params, seed)
    })
}
