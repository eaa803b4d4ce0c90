//! Runs whose sizes, workload and faults are drawn from the seed.

use std::{
    env,
    panic::{self, AssertUnwindSafe},
    time::Duration,
};

use protocol::{NodeId, Rng, Time};
use sim::{Fault, Plan};

use crate::{
    kv::{self, Kv},
    pb::{self, Pair},
    rare::Rare,
    scene::{Scene, System, scenario},
    shard::{self, Sharded},
};

/// How many runs may be spent on shrinking a failed plan.
const SHRINK_RUNS: usize = 300;

// The rare states that a soak round must reach: in every simulation, and in each of the four.
const COMMON: &[&str] = &[
    "log shortened",
    "all nodes down at once and back",
    "client gave up",
    "message lost",
    "message on a path of 4-5 s",
    "write torn by a power cut",
    "event waited at a slow node",
];
const STORE: &[&str] = &[
    "value chosen by a second leader",
    "hole filled with a no-op",
    "snapshot taken",
    "snapshot installed from a peer",
    "snapshot not written",
    "transfer resumed",
    "retry answered from the session",
    "session expired, outcome unknown",
    "forwarded to the leader",
    "refused as busy",
    "leader deposed with commands in flight",
    "read came during a takeover",
    "leader with a slow disk replaced",
    "caught up by entries",
    "message lost between three groups",
    "message missed by a deaf node",
    "start refused without a disk",
    "state compared with a twin's",
    "repeated message changed nothing",
];
const PAIR: &[&str] = &[
    "primary fenced by its backup",
    "client interrupted",
    "refused as not primary",
    "transfer cut and resumed",
    "primary gone with the last piece on its way",
    "backup promoted right behind the last piece",
    "retry answered from the session",
    "retry answered from transferred sessions",
    "primary resumed with its disk",
    "backup back with its disk took over",
    "primary came back empty, backup promoted",
    "backup reported lost",
    "forward of an old view refused",
    "power lost during a checkpoint of the state",
    "view service restarted",
    "only copy of the data lost",
    "start refused without a disk",
    "state compared with a twin's",
    "repeated message changed nothing",
];
const SHARDS: &[&str] = &[
    "client used an old map",
    "client expired",
    "outcome unknown",
    "shard came back to an earlier owner",
    "leader replaced while a shard came",
    "leader replaced while a shard went",
    "retry answered after a move",
    "snapshot restored with a shard half there",
    "shard waited for a group",
    "handed-over shard freed",
    "value chosen by a second leader",
    "snapshot taken",
    "snapshot installed from a peer",
];
const TRANSACTIONS: &[&str] = &[
    "client died in a transaction",
    "transaction ended by others",
    "prepared transaction moved",
    "transactions conflicted",
    "leader replaced with something prepared",
    "unknown outcome told later: done",
    "unknown outcome told later: not done",
    "client expired",
    "shard came back to an earlier owner",
];

/// The counts of a run, and the hash of its events.
type Run = (Rare, u64);

/// Runs a plan. If a replay fails, it prints the fewest faults that cause the same failure.
fn run<S: System>(shape: &S::Shape, plan: Plan) -> Run {
    let attempt = |plan: &Plan| {
        panic::catch_unwind(AssertUnwindSafe(|| {
            let mut scene = Scene::<S>::new(shape.clone(), plan.clone());
            scene.pass(plan.storm_until.since(Time::ZERO));
            (scene.end(), scene.world.hash())
        }))
    };
    attempt(&plan).unwrap_or_else(|failure| {
        if sim::is_replay() && !sim::is_tracing() {
            println!("{shape:?}");
            shrink(plan, &|plan| {
                let message = attempt(plan).err()?.downcast::<String>().unwrap_or_default();
                message.split([':', '\n']).next().map(str::to_owned)
            });
        }
        panic::resume_unwind(failure)
    })
}

/// Prints the smallest plan found for which `violation` names the same invariant.
fn shrink(plan: Plan, violation: &dyn Fn(&Plan) -> Option<String>) {
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let original = violation(&plan);
    let plan = sim::shrink(plan, SHRINK_RUNS, |plan| violation(plan) == original);
    panic::set_hook(hook);
    println!("{:?}\nit fails the same way with these faults alone:", plan.climate);
    for (at, fault) in &plan.faults {
        println!("{:>12}  {fault:?}", at.to_string());
    }
}

/// Runs `count` seeds, and asserts that they did enough work to prove something.
fn survive(count: u64, run: fn(u64) -> Run, rare_states: &[&str]) -> Vec<Run> {
    let runs = sim::seeds(count, run);
    if sim::is_replay() {
        return runs;
    }
    let reaching = |label, least| runs.iter().filter(|run| run.0.count(label) >= least).count();
    assert!(2 * reaching("event", 2000) >= runs.len(), "too few events");
    assert!(2 * reaching("acknowledged", 50) >= runs.len(), "too few acknowledged operations");
    for label in COMMON.iter().chain(rare_states) {
        println!("{:>6} runs: {label}", reaching(label, 1));
        assert!(!sim::is_soak() || reaching(label, 1) > 0, "never reached: {label}");
    }
    runs
}

fn store(seed: u64) -> Run {
    let (shape, plan) = kv::random::setup(seed);
    run::<Kv>(&shape, plan)
}

fn pair(seed: u64) -> Run {
    let shape = pb::Shape::of_seed(seed);
    run::<Pair>(&shape, pb::day::plan(seed, &shape))
}

fn shards(seed: u64) -> Run {
    let shape = shard::Shape::of_seed(seed);
    run::<Sharded>(&shape, shard::day::plan(seed, &shape))
}

fn transactions(seed: u64) -> Run {
    let shape = shard::Shape::trading(seed);
    run::<Sharded>(&shape, shard::day::plan(seed, &shape))
}

#[test]
fn store_survives_faults() {
    survive(200, store, STORE);
}

#[test]
fn pair_survives_faults() {
    let runs = survive(200, pair, PAIR);
    let lost = runs.iter().filter(|run| run.0.count("only copy of the data lost") > 0).count();
    assert!(sim::is_replay() || lost * 5 < runs.len(), "{lost} runs ended without data");
}

#[test]
fn shards_survive_faults() {
    survive(100, shards, SHARDS);
}

#[test]
fn transactions_survive_faults() {
    survive(150, transactions, TRANSACTIONS);
}

/// A plan in which nodes do little but lose power, often all of them at once.
fn power_cuts(seed: u64, nodes: &[NodeId]) -> Plan {
    let mut rng = Rng::new(seed).fork(0x8909);
    let mut plan = Plan::calm(seed, Duration::from_secs(3));
    plan.climate.sync.1 = Duration::from_millis(1 << rng.below(6));
    let mut at = Time::ZERO.plus(Duration::from_millis(50));
    while at < plan.storm_until {
        let up = at.plus(rng.between(Duration::from_millis(1), Duration::from_millis(60)));
        if rng.chance(200) {
            plan.faults.push((at, Fault::CrashAll));
            plan.faults.extend(nodes.iter().map(|node| (up, Fault::Restart(*node))));
        } else {
            let node = nodes[rng.below(nodes.len() as u64) as usize];
            plan.faults.push((at, Fault::Crash(node)));
            plan.faults.push((up, Fault::Restart(node)));
        }
        at = at.plus(rng.between(Duration::from_millis(5), Duration::from_millis(120)));
    }
    plan.faults.sort_by_key(|(at, _)| *at);
    plan
}

#[test]
fn store_survives_power_cuts() {
    scenario(20, |seed| {
        let (mut shape, _) = kv::random::setup(seed);
        shape.group.timeout = Some(Duration::from_millis(20 << (seed % 3)));
        run::<Kv>(&shape, power_cuts(seed, &shape.nodes()));
    });
}

#[test]
fn durable_pair_survives_power_cuts() {
    scenario(20, |seed| {
        let shape = pb::Shape { durable: true, ..pb::Shape::of_seed(seed) };
        let mut plan = power_cuts(seed, &shape.nodes());
        // The first view needs time to form.
        plan.faults.retain(|(at, _)| at.since(Time::ZERO) > Duration::from_millis(300));
        run::<Pair>(&shape, plan);
    });
}

#[test]
fn eight_groups_survive_faults() {
    scenario(10, |seed| {
        let shape = shard::Shape { groups: 8, shards: 10, ..shard::Shape::of_seed(seed) };
        run::<Sharded>(&shape, shard::day::plan(seed, &shape));
    });
}

/// Addresses and the order of hash maps differ between processes, and must not affect a run.
#[test]
fn same_seed_gives_same_run_in_another_process() {
    const EXPECTED: &str = "SYNOD_EXPECTED_RUNS";
    let runs = [store, pair, shards, transactions].map(|run| [0, 1, 2, 3, 4].map(run));
    let runs = format!("{runs:?}");
    if let Ok(expected) = env::var(EXPECTED) {
        return assert_eq!(runs, expected);
    }
    let test = "random_runs::same_seed_gives_same_run_in_another_process";
    let (passed, printed) = sim::runner::run_test(test, EXPECTED, &runs);
    assert!(passed, "{printed}");
}
