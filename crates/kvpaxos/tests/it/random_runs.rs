//! Runs whose sizes, workload and faults are drawn from the seed.

use std::time::Duration;

use group_simulation::{GroupParams, with_drift};
use layer_simulations::{
    kv::{
        Params,
        random_run::{run_kv, setup},
    },
    random_runs::{run, run_seeds},
    replacements,
    sim_cluster::{StoreParams, scenario},
    slow_hardware::{self, workload},
};
use simulator::{FaultPlan, power_cut_plan};

/// The rare states that `cargo xtask soak` must reach, as labels of code probes.
const PROBES: &[&str] = &[
    "value chosen by a second leader",
    "gap filled with a no-op",
    "snapshot taken",
    "snapshot installed from a peer",
    "snapshot write failed",
    "transfer resumed",
    "retry answered from the session",
    "session expired, outcome unknown",
    "forwarded to the leader",
    "refused as busy",
    "leader deposed with commands in flight",
    "read arrived during leader recovery",
    "leader with a slow disk replaced",
    "caught up from the log",
    "message lost in a three-way partition",
    "message missed by a deaf node",
    "start refused without a disk",
    "state compared with a twin node",
    "duplicate request was idempotent",
];

#[test]
fn kv_survives_faults() {
    run_seeds(200, run_kv, PROBES);
}

#[test]
fn kv_survives_replaced_replicas() {
    replacements::run_seeds(16, replacements::run_kv, &["client learned new members"]);
}

#[test]
fn kv_survives_power_cuts() {
    scenario(20, |seed| {
        let (mut params, _) = setup(seed);
        params.group.election_timeout = Some(Duration::from_millis(20 << (seed % 3)));
        run(&params, power_cut_plan(seed, &params.nodes()));
    });
}

#[test]
fn kv_with_leader_leases_survives_faults() {
    scenario(10, |seed| {
        let (mut params, plan) = setup(seed);
        params.group.leader_lease = true;
        run(&params, with_drift(plan));
    });
}

#[test]
fn kv_makes_progress_on_slow_hardware() {
    scenario(30, |seed| {
        let replicas = if seed.is_multiple_of(5) { 5 } else { 3 };
        let group = GroupParams::for_slow_hardware(seed, replicas);
        let workload = workload(seed);
        let params = Params { group, workload, ..Params::new(replicas) };
        let plan = FaultPlan::random(seed, &params.nodes(), Duration::from_secs(2));
        slow_hardware::run(&params, plan);
    });
}

#[test]
fn kv_survives_faults_with_a_slow_state_machine() {
    let run_slowly = |seed| {
        let (mut params, plan) = setup(seed);
        params.group.slow_call_rate = 4 << (seed % 5);
        run(&params, plan)
    };
    run_seeds(30, run_slowly, &["entry waited for a slow state machine"]);
}

#[test]
fn reads_on_followers_are_linearizable_despite_faults() {
    let run_with_local_reads = |seed| {
        let (mut params, plan) = setup(seed);
        params.has_local_reads = true;
        params.group.slow_call_rate = 20 * (seed % 2);
        params.group.leader_lease = seed % 5 == 4;
        run(&params, plan)
    };
    run_seeds(50, run_with_local_reads, &["read answered locally"]);
}
