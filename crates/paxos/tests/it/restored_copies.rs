//! Seeded simulations in which a node restarts from an older copy of its log. In all other
//! simulations, a node that reports lost votes is a violation.

use std::time::Duration;

use paxos::{Mode, agreement::Record, core::NodeRecord};
use protocol::Rng;
use simulator::{Fault, FaultPlan, World};

use crate::sim_cluster::{SimCluster, check_logs};

fn run_millis(world: &mut World<SimCluster>, millis: u64) {
    let end = world.now().plus(Duration::from_millis(millis));
    world.run_until(end).unwrap_or_else(|error| panic!("{error}"));
}

/// The restored node may be the leader, and a second node may restart at the same time.
#[test]
fn restored_node_stops_and_its_group_continues() {
    simulator::seeds(20, |seed| {
        let mut rng = Rng::new(seed);
        let count = [3, 5][seed as usize % 2];
        let mut cluster = SimCluster::new(count, Mode::Append);
        cluster.remaining_commands = 1000;
        cluster.mean_interval = Duration::from_millis(20);
        let restored = cluster.nodes[rng.below(count.into()) as usize];
        let other = cluster.nodes[rng.below(count.into()) as usize];
        let mut world = cluster.into_world(FaultPlan::fault_free(seed, Duration::from_secs(60)));
        world.start();

        run_millis(&mut world, rng.below(1000));
        let copy = world.view().durable(restored).to_vec();
        run_millis(&mut world, 2000);

        world.replace_log(restored, copy);
        world.system.restored = Some(restored);
        world.inject(&Fault::Crash(other));
        for node in [other, restored] {
            run_millis(&mut world, rng.below(2) * rng.below(1000));
            world.inject(&Fault::Restart(node));
        }

        run_millis(&mut world, 500);
        assert_eq!(world.system.restored, None, "the restored node still runs");

        let acknowledged = world.system.acknowledged.len();
        run_millis(&mut world, 3000);
        assert!(world.system.acknowledged.len() > acknowledged, "the group has stopped");
        check_logs(&world);
    });
}

/// No running node remembers the lost votes, and the restored node may be the first to start.
#[test]
fn restored_node_stops_after_a_restart_of_all_nodes() {
    simulator::seeds(20, |seed| {
        let mut rng = Rng::new(seed);
        let count = [3, 5][seed as usize % 2];
        let mut cluster = SimCluster::new(count, Mode::Append);
        cluster.remaining_commands = 1000;
        cluster.mean_interval = Duration::from_millis(20);
        let mut nodes = cluster.nodes.clone();
        let restored = nodes[rng.below(count.into()) as usize];
        let mut world = cluster.into_world(FaultPlan::fault_free(seed, Duration::from_secs(60)));
        world.start();

        run_millis(&mut world, rng.below(1000));
        let copy = world.view().durable(restored).to_vec();
        run_millis(&mut world, 3000);

        for node in &nodes {
            world.inject(&Fault::Crash(*node));
        }
        world.replace_log(restored, copy.clone());
        world.system.restored = Some(restored);
        nodes.rotate_left(rng.below(count.into()) as usize);
        for node in nodes {
            world.inject(&Fault::Restart(node));
            run_millis(&mut world, rng.below(200));
        }

        run_millis(&mut world, 500);
        assert_eq!(world.system.restored, None, "the restored node still runs");
        let view = world.view();
        let is_vote = |record: &NodeRecord| {
            matches!(
                record,
                NodeRecord::Agreement(Record::Promised { .. } | Record::Accepted { .. })
            )
        };
        assert!(!view.durable(restored)[copy.len()..].iter().any(|(_, record)| is_vote(record)));
        check_logs(&world);
    });
}
