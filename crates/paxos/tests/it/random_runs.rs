//! Seeded simulations with random faults.

use std::time::Duration;

use paxos::{Mode, Value, core::RoleChangeReason};
use simulator::{FaultPlan, World};

use crate::sim_cluster::{SimCluster, WORKLOAD_COMMANDS, check_logs};

/// The number of runs per mode.
const SEEDS: u64 = 200;
/// States that a long run (`cargo xtask soak`) must reach, to show that the faults exercise
/// recovery.
const RARE_STATES: [&str; 7] = [
    "a value was chosen by a second leader",
    "a gap was filled with a no-op",
    "a promise had several pages",
    "the current leader was refused",
    "a leader's catch-up stalled",
    "a node caught up by fetching",
    "a campaign failed",
];

fn plan(seed: u64) -> FaultPlan {
    FaultPlan::random(seed, &new_cluster(seed, Mode::Append).nodes, Duration::from_secs(4))
}

fn new_cluster(seed: u64, mode: Mode) -> SimCluster {
    let node_count = [1, 3, 3, 3, 5][(seed % 5) as usize];
    let mut cluster = SimCluster::new(node_count, mode);
    cluster.remaining_commands = WORKLOAD_COMMANDS;
    // Half of the runs use a short election timeout, so leaders often change during replication.
    let has_short_timeout = (seed / 5) % 2 == 1;
    cluster.election_timeout = has_short_timeout
        .then(|| Duration::from_millis([20, 40, 80, 160][(seed / 10 % 4) as usize]));
    if seed.is_multiple_of(3) {
        // Provoke paged promises and stalled catch-ups.
        cluster.configure = |config| {
            config.tuning.max_page_bytes = 40;
            config.tuning.stall_timeout = Duration::from_millis(8);
        };
    } else if node_count > 1 && seed % 7 == 6 {
        cluster.configure = |config| config.can_lead = config.me.0 % 2 == 0;
    }
    cluster
}

/// Runs one simulation, checking the invariants after every step.
fn run(seed: u64, mode: Mode) -> World<SimCluster> {
    let mut world = new_cluster(seed, mode).into_world(plan(seed));
    world.run(Duration::from_secs(30)).unwrap_or_else(|error| panic!("{error}"));
    check_validity(&world);
    if mode == Mode::Append {
        check_logs(&world);
    }
    world
}

/// Asserts that in `Explicit` mode each chosen value comes from a `Start` request for its slot.
pub fn check_validity(world: &World<SimCluster>) {
    let cluster = &world.system;
    if cluster.mode != Mode::Explicit {
        return;
    }
    for (slot, value) in cluster.checker.decisions() {
        let Value::Data(bytes) = value else { panic!("validity: a no-op in slot {slot}") };
        assert!(
            cluster.started.contains(&(slot, bytes.clone())),
            "validity: {value:?} was chosen in slot {slot}, but never started there"
        );
    }
}

/// Asserts that at least half of the runs did enough work to be meaningful.
fn assert_enough_work(runs: &[bool]) {
    let is_enough = 2 * runs.iter().filter(|did_work| **did_work).count() >= runs.len();
    simulator::assert_choice(
        simulator::is_replay() || is_enough,
        "most runs get much done despite the faults",
    );
}

#[test]
fn log_survives_random_faults() {
    let mut missing = RARE_STATES.map(Some);
    let runs = simulator::seeds(SEEDS, |seed| {
        let World { system: cluster, events, .. } = run(seed, Mode::Append);

        let has_role_change =
            |reason| cluster.role_changes.iter().any(|(_, actual)| *actual == reason);
        // In the order of `RARE_STATES`.
        let reached = [
            cluster.checker.recovered_slots > 0,
            cluster.checker.decisions().any(|(_, value)| *value == Value::Noop),
            cluster.paged_promises > 0,
            cluster.refused_slots > 0,
            has_role_change(RoleChangeReason::CatchUpStalled),
            cluster.successful_fetches > 0,
            has_role_change(RoleChangeReason::CampaignFailed),
        ];
        for (state, is_reached) in missing.iter_mut().zip(reached) {
            state.take_if(|_| is_reached);
        }

        // Whether this run did enough work.
        events >= 2000 && cluster.acknowledged.len() >= 50
    });

    assert_enough_work(&runs);
    assert!(
        !simulator::is_soak() || simulator::is_replay() || missing == [None; 7],
        "never reached: {missing:?}"
    );
}

#[test]
fn instances_survive_random_faults() {
    assert_enough_work(&simulator::seeds(SEEDS, |seed| run(seed, Mode::Explicit).events >= 2000));
}

/// Fails if a core reads a clock or iterates over a hash map.
#[test]
fn same_seed_gives_same_run() {
    simulator::seeds(5, |seed| {
        for mode in [Mode::Append, Mode::Explicit] {
            assert_eq!(run(seed, mode).hash(), run(seed, mode).hash(), "{mode:?}");
        }
    });
}
