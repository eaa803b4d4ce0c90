//! Runs whose sizes, workload and faults are drawn from the seed.

use std::{
    env,
    panic::{self, AssertUnwindSafe},
    time::Duration,
};

use protocol::{NodeId, Rng, Time};
use sim::{Fault, FaultPlan};

use crate::{
    code_probes::CodeProbes,
    kv::{self, KvStore},
    pb::{self, PbStore},
    shard::{self, ShardedStore},
    sim_cluster::{SimCluster, SimStore, scenario},
};

/// How many runs may be spent on shrinking a failed plan.
const MAX_SHRINK_RUNS: usize = 300;

// The rare states that `cargo xtask soak` must reach, as labels of code probes (see `CodeProbes`).
const COMMON_PROBES: &[&str] = &[
    "log truncated",
    "restart after all nodes were down",
    "client gave up",
    "message lost",
    "message delayed by 4-5 s",
    "write torn by a power cut",
    "event waited at a slow node",
];
const KV_PROBES: &[&str] = &[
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
const PB_PROBES: &[&str] = &[
    "primary fenced by its backup",
    "client interrupted",
    "refused as not primary",
    "state transfer resumed",
    "primary crashed with the last chunk in flight",
    "backup promoted right after the last chunk",
    "retry answered from the session",
    "retry answered from transferred sessions",
    "primary recovered from disk",
    "backup recovered from disk and took over",
    "primary restarted empty, backup promoted",
    "backup reported lost",
    "forward of an old view refused",
    "power lost during a checkpoint",
    "view service restarted",
    "last copy of the data lost",
    "start refused without a disk",
    "state compared with a twin node",
    "duplicate request was idempotent",
];
const SHARD_PROBES: &[&str] = &[
    "client used a stale shard map",
    "client expired",
    "outcome unknown",
    "shard returned to an earlier owner",
    "leader replaced while receiving a shard",
    "leader replaced while sending a shard",
    "retry answered after a move",
    "snapshot restored with a partially received shard",
    "frozen shard had no new owner",
    "migrated shard dropped",
    "value chosen by a second leader",
    "snapshot taken",
    "snapshot installed from a peer",
];
const TXN_PROBES: &[&str] = &[
    "client crashed during a transaction",
    "transaction resolved by recovery",
    "prepared transaction moved",
    "transactions conflicted",
    "leader replaced with a prepared transaction",
    "in-doubt transaction committed",
    "in-doubt transaction aborted",
    "client expired",
    "shard returned to an earlier owner",
];

/// The probe counts of a run, and the hash of its events.
type RunSummary = (CodeProbes, u64);

/// Runs a fault plan. When replaying a failure, also prints a minimal plan that reproduces it.
pub fn run<S: SimStore>(params: &S::Params, plan: FaultPlan) -> RunSummary {
    let attempt = |plan: &FaultPlan| {
        panic::catch_unwind(AssertUnwindSafe(|| {
            let mut cluster = SimCluster::<S>::new(params.clone(), plan.clone());
            cluster.run_for(plan.fault_phase_end.since(Time::ZERO));
            (cluster.quiesce_and_verify(), cluster.world.hash())
        }))
    };
    attempt(&plan).unwrap_or_else(|failure| {
        if sim::is_replay() && !sim::is_tracing() {
            println!("{params:?}");
            shrink(plan, &|plan| {
                let message = attempt(plan).err()?.downcast::<String>().unwrap_or_default();
                // A failure message starts with the name of the violated invariant.
                message.split([':', '\n']).next().map(str::to_owned)
            });
        }
        panic::resume_unwind(failure)
    })
}

/// Prints the smallest plan found that violates the same invariant as `plan`. `violation` runs a
/// plan and returns the name of the violated invariant.
fn shrink(plan: FaultPlan, violation: &dyn Fn(&FaultPlan) -> Option<String>) {
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let original = violation(&plan);
    let plan = sim::shrink(plan, MAX_SHRINK_RUNS, |plan| violation(plan) == original);
    panic::set_hook(hook);
    println!("{:?}\nthese faults suffice to reproduce the failure:", plan.profile);
    for (at, fault) in &plan.faults {
        println!("{:>12}  {fault:?}", at.to_string());
    }
}

/// Runs `count` seeds, and asserts that the runs did enough work to be meaningful.
fn run_seeds(count: u64, run: fn(u64) -> RunSummary, required_probes: &[&str]) -> Vec<RunSummary> {
    let runs = sim::seeds(count, run);
    if sim::is_replay() {
        return runs;
    }
    let runs_reaching =
        |label, min| runs.iter().filter(|(probes, _)| probes.count(label) >= min).count();
    assert!(2 * runs_reaching("event", 2000) >= runs.len(), "too few events");
    assert!(2 * runs_reaching("acknowledged", 50) >= runs.len(), "too few acknowledged operations");
    for label in COMMON_PROBES.iter().chain(required_probes) {
        println!("{:>6} runs: {label}", runs_reaching(label, 1));
        assert!(!sim::is_soak() || runs_reaching(label, 1) > 0, "never reached: {label}");
    }
    runs
}

fn run_kv(seed: u64) -> RunSummary {
    let (params, plan) = kv::random_run::setup(seed);
    run::<KvStore>(&params, plan)
}

fn run_pb(seed: u64) -> RunSummary {
    let params = pb::Params::from_seed(seed);
    run::<PbStore>(&params, pb::params::random_plan(seed, &params))
}

fn run_shards(seed: u64) -> RunSummary {
    let params = shard::Params::from_seed(seed);
    run::<ShardedStore>(&params, shard::params::random_plan(seed, &params))
}

fn run_transactions(seed: u64) -> RunSummary {
    let params = shard::Params::with_transactions(seed);
    run::<ShardedStore>(&params, shard::params::random_plan(seed, &params))
}

#[test]
fn kv_survives_faults() {
    run_seeds(200, run_kv, KV_PROBES);
}

#[test]
fn pb_survives_faults() {
    let runs = run_seeds(200, run_pb, PB_PROBES);
    let lost =
        runs.iter().filter(|(probes, _)| probes.count("last copy of the data lost") > 0).count();
    assert!(sim::is_replay() || lost * 5 < runs.len(), "{lost} runs ended without data");
}

#[test]
fn shards_survive_faults() {
    run_seeds(100, run_shards, SHARD_PROBES);
}

#[test]
fn transactions_survive_faults() {
    run_seeds(150, run_transactions, TXN_PROBES);
}

#[test]
fn stores_with_leader_leases_survive_faults() {
    // The clock of a slow node is beyond the drift that leases tolerate.
    fn with_drift(mut plan: FaultPlan) -> FaultPlan {
        for (_, fault) in &mut plan.faults {
            if let Fault::Slow(node, _) = *fault {
                *fault = Fault::Drift(node, 10 * paxos::core::MAX_CLOCK_DRIFT_PERCENT);
            }
        }
        plan
    }
    scenario(10, |seed| {
        let (mut params, plan) = kv::random_run::setup(seed);
        params.group.leader_lease = true;
        run::<KvStore>(&params, with_drift(plan));
        let mut params = shard::Params::with_transactions(seed);
        params.group.leader_lease = true;
        run::<ShardedStore>(&params, with_drift(shard::params::random_plan(seed, &params)));
    });
}

/// Draws a plan of frequent power cuts, some of which hit all nodes at once.
fn power_cut_plan(seed: u64, nodes: &[NodeId]) -> FaultPlan {
    let mut rng = Rng::new(seed).fork(0x8909);
    let mut plan = FaultPlan::fault_free(seed, Duration::from_secs(3));
    plan.profile.sync_latency.1 = Duration::from_millis(1 << rng.below(6));
    let mut crash_at = Time::ZERO.plus(Duration::from_millis(50));
    while crash_at < plan.fault_phase_end {
        let restart_at =
            crash_at.plus(rng.between(Duration::from_millis(1), Duration::from_millis(60)));
        if rng.chance(200) {
            plan.faults.push((crash_at, Fault::CrashAll));
            plan.faults.extend(nodes.iter().map(|node| (restart_at, Fault::Restart(*node))));
        } else {
            let node = nodes[rng.below(nodes.len() as u64) as usize];
            plan.faults.push((crash_at, Fault::Crash(node)));
            plan.faults.push((restart_at, Fault::Restart(node)));
        }
        crash_at = crash_at.plus(rng.between(Duration::from_millis(5), Duration::from_millis(120)));
    }
    plan.faults.sort_by_key(|(time, _)| *time);
    plan
}

#[test]
fn kv_survives_power_cuts() {
    scenario(20, |seed| {
        let (mut params, _) = kv::random_run::setup(seed);
        params.group.election_timeout = Some(Duration::from_millis(20 << (seed % 3)));
        run::<KvStore>(&params, power_cut_plan(seed, &params.nodes()));
    });
}

#[test]
fn durable_pb_survives_power_cuts() {
    scenario(20, |seed| {
        let params = pb::Params { is_durable: true, ..pb::Params::from_seed(seed) };
        let mut plan = power_cut_plan(seed, &params.nodes());
        // The first view needs time to form.
        plan.faults.retain(|(at, _)| at.since(Time::ZERO) > Duration::from_millis(300));
        run::<PbStore>(&params, plan);
    });
}

#[test]
fn eight_groups_survive_faults() {
    scenario(10, |seed| {
        let params = shard::Params { groups: 8, shards: 10, ..shard::Params::from_seed(seed) };
        run::<ShardedStore>(&params, shard::params::random_plan(seed, &params));
    });
}

/// Memory addresses and the order of hash maps differ between processes, and must not affect a run.
#[test]
fn same_seed_gives_same_run_in_another_process() {
    const EXPECTED: &str = "SYNOD_EXPECTED_RUNS";
    let runs = [run_kv, run_pb, run_shards, run_transactions].map(|run| [0, 1, 2, 3, 4].map(run));
    let runs = format!("{runs:?}");
    if let Ok(expected) = env::var(EXPECTED) {
        return assert_eq!(runs, expected);
    }
    let test = "random_runs::same_seed_gives_same_run_in_another_process";
    let (passed, printed) = sim::run_test(test, EXPECTED, &runs);
    assert!(passed, "{printed}");
}
