//! Runs whose sizes, workload and faults are drawn from the seed.

use std::time::Duration;

use group_simulation::{GroupParams, with_drift};
use layer_simulations::{
    Layer,
    random_runs::{run, run_seeds},
    replacements,
    shard::{
        Params,
        params::random_plan,
        random_run::{run_outage, run_transactions},
    },
    sim_cluster::scenario,
    slow_hardware::{self, workload},
};

/// The rare states that `cargo xtask soak` must reach, as labels of code probes.
const PROBES: &[&str] = &[
    "client crashed during a transaction",
    "transaction resolved by recovery",
    "prepared transaction moved",
    "transactions conflicted",
    "leader replaced with a prepared transaction",
    "in-doubt transaction committed",
    "in-doubt transaction aborted",
    "plain write met a lock",
    "plain get met a lock",
    "client expired",
    "transaction refused for space",
    "limit of a chunk reached",
    "limit of waiting calls reached",
    "shard returned to an earlier owner",
];

#[test]
fn transactions_survive_faults() {
    run_seeds(150, run_transactions, PROBES);
}

/// The limits and timeouts that the outages must reach, and what their clients must have done.
const OUTAGE_PROBES: &[&str] = &[
    "limit of responses reached",
    "limit of results reached",
    "limit of resolvers reached",
    "limit of unfinished transactions reached",
    "limit of unknown outcomes reached",
    "caller got no outcome in time",
    "transaction aborted without a vote",
    "transaction in doubt during an outage",
    "coordinator gave up",
    "recovery timed out",
    "request of a migrator failed",
    "client id not renewed in time",
    "client expired",
    "200 requests under one client id",
    "future of a transaction dropped",
    "transaction refused for its size",
    "write succeeded during an outage",
];

#[test]
fn transactions_survive_outages_that_outlast_every_timeout() {
    let runs = run_seeds(20, run_outage, OUTAGE_PROBES);
    for label in OUTAGE_PROBES.iter().filter(|_| !simulator::has_few_seeds()) {
        let is_reached = runs.iter().any(|(probes, _)| probes.count(label) > 0);
        simulator::assert_choice(is_reached, &format!("some run counts `{label}`"));
    }
}

#[test]
fn large_transactions_keep_replicas_within_a_limit_of_memory() {
    let run_seed = |seed| {
        let params = Params::with_transactions(seed).with_memory_limit(seed, None);
        run(&params, random_plan(seed, &params))
    };
    let probes =
        ["limit of memory reached", "transaction refused for space", "client closed its requests"];
    run_seeds(20, run_seed, &probes);
}

#[test]
fn transactions_survive_replaced_replicas() {
    let probes = [
        "client learned new members",
        "transaction resolved by recovery",
        "prepared transaction moved",
        "migrated shard dropped",
    ];
    replacements::run_seeds(10, replacements::run_transactions, &probes);
}

#[test]
fn transactions_with_leader_leases_survive_faults() {
    scenario(10, |seed| {
        let mut params = Params::with_transactions(seed);
        params.group.leader_lease = true;
        run(&params, with_drift(random_plan(seed, &params)));
    });
}

#[test]
fn shards_and_transactions_make_progress_on_slow_hardware() {
    scenario(10, |seed| {
        let params = Params {
            group: GroupParams::for_slow_hardware(seed, 3),
            workload: workload(seed),
            change_interval: Some(Duration::from_secs(4)),
            txn_clients: 2,
            layer: Layer::Txn2pc,
            ..Params::new(2, 3, 4)
        };
        slow_hardware::run(&params, random_plan(seed, &params));
    });
}

#[test]
fn transactions_survive_faults_with_a_slow_state_machine() {
    scenario(10, |seed| {
        let mut params = Params::with_transactions(seed);
        params.group.slow_call_rate = 2 << (seed % 4);
        run(&params, random_plan(seed, &params));
    });
}
