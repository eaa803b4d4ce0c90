//! Simulations of leader leases and transfers.

use std::time::Duration;

use paxos::{
    Bytes, Config, Mode, RequestError,
    core::{LocalRequest, MAX_CLOCK_DRIFT_PERCENT, RoleChangeReason},
};
use protocol::{NodeId, Rng};
use simulator::{Fault, FaultPlan, World};

use crate::sim_cluster::{SimCluster, WORKLOAD_COMMANDS, check_logs};

/// The id of all requests that are not part of the workload.
const REQUEST_ID: u64 = 0;
/// The largest `Fault::Drift` that leases tolerate.
const MAX_DRIFT: u32 = 1000 * MAX_CLOCK_DRIFT_PERCENT / (100 - MAX_CLOCK_DRIFT_PERCENT);

fn run_millis(world: &mut World<SimCluster>, millis: u64) {
    let end = world.now().plus(Duration::from_millis(millis));
    world.run_until(end).unwrap_or_else(|error| panic!("{error}"));
}

/// Returns the leader with the highest ballot.
fn leader(world: &World<SimCluster>) -> Option<NodeId> {
    let view = world.view();
    let leaders = view.cores().filter(|(_, core)| core.is_leader());
    leaders.max_by_key(|(_, core)| core.role().ballot()).map(|(node, _)| node)
}

/// Runs five nodes under load for a second.
fn start(seed: u64, configure: fn(&mut Config)) -> World<SimCluster> {
    let mut cluster = SimCluster::new(5, Mode::Append);
    cluster.configure = configure;
    cluster.remaining_commands = WORKLOAD_COMMANDS;
    let mut world = cluster.into_world(FaultPlan::fault_free(seed, Duration::ZERO));
    world.start();
    run_millis(&mut world, 1000);
    world
}

#[test]
fn transfer_waits_for_no_lease_and_leaves_no_outcome_unknown() {
    simulator::seeds(5, |seed| {
        let mut world = start(seed, |config| config.leader_lease = true);
        for successor in (1..=5).map(NodeId) {
            let old = leader(&world).expect("a leader");
            world.submit(old, REQUEST_ID, LocalRequest::Transfer(successor).into());
            run_millis(&mut world, 30);
            assert_eq!(leader(&world), Some(successor));
            run_millis(&mut world, 200);
        }
        assert!(!world.system.errors.contains(&RequestError::OutcomeUnknown));
    });
}

/// The leader's heartbeats are still answered, but no request reaches it.
#[test]
fn deaf_leader_loses_its_lease() {
    simulator::seeds(5, |seed| {
        let mut world = start(seed, |config| config.leader_lease = true);
        let old = leader(&world).expect("a leader");
        world.inject(&Fault::Deaf(old));
        run_millis(&mut world, 3000);
        assert!(leader(&world).is_some_and(|new| new != old));
    });
}

/// Sometimes injects a fault that is aimed at the lease of `leader`, or starts a transfer.
fn disturb(world: &mut World<SimCluster>, rng: &mut Rng, leader: NodeId) {
    let peers: Vec<_> = world.system.nodes.iter().copied().filter(|node| *node != leader).collect();
    let peer = rng.pick(&peers);

    match rng.below(120) {
        0 => world.inject(&Fault::Pause(leader, Duration::from_millis(rng.range(50, 800)))),
        1 | 2 => {
            world.inject(&Fault::Drift { node: leader, millis: MAX_DRIFT });
            world.inject(&Fault::Partition(vec![vec![leader], peers.clone()]));
            for peer in peers {
                if !rng.chance(600) {
                    continue;
                }
                world.inject(&Fault::Drift { node: peer, millis: 0 });
                world.inject(&Fault::Crash(peer));
                world.inject(&Fault::Restart(peer));
            }
        }
        3 | 4 => world.submit(leader, REQUEST_ID, LocalRequest::Transfer(peer).into()),
        5 | 6 => world.inject(&Fault::Heal),
        7 => world.inject(&Fault::Drift { node: peer, millis: rng.below(MAX_DRIFT.into()) as u32 }),
        _ => {}
    }
}

#[test]
fn leases_and_transfers_survive_random_faults() {
    let runs = simulator::seeds(40, |seed| {
        let mut rng = Rng::new(seed);
        let mut cluster = SimCluster::new([3, 3, 5][(seed % 3) as usize], Mode::Append);
        cluster.remaining_commands = WORKLOAD_COMMANDS;
        cluster.has_random_leases = true;
        cluster.election_timeout = Some(Duration::from_millis(100 << rng.below(3)));

        let nodes = cluster.nodes.clone();
        let mut plan = FaultPlan::random(seed, &nodes, Duration::from_secs(4));
        // The clock of a slow node is beyond the drift that leases tolerate.
        plan.faults.retain(|(_, fault)| !matches!(fault, Fault::Slow { .. }));
        let end = plan.fault_phase_end;
        let mut world = cluster.into_world(plan);
        world.start();

        while world.now() < end {
            run_millis(&mut world, 10);
            for node in &nodes {
                world.submit(*node, REQUEST_ID, LocalRequest::ReadIndex(Bytes::new()).into());
            }
            if let Some(leader) = leader(&world) {
                disturb(&mut world, &mut rng, leader);
            }
        }

        world.run(Duration::from_secs(30)).unwrap_or_else(|error| panic!("{error}"));
        check_logs(&world);
        let mut reasons = world.system.role_changes.iter().map(|(_, reason)| *reason);
        world.system.lease_reads.values().sum::<u64>() >= 50
            && reasons.any(|reason| reason == RoleChangeReason::Transferred)
    });

    let useful = runs.iter().filter(|is_useful| **is_useful).count();
    let enough = if simulator::is_shallow() { 1 } else { runs.len().div_ceil(2) };
    let is_enough = simulator::is_replay() || useful >= enough;
    simulator::assert_choice(is_enough, "most runs have leases and transfers");
}
