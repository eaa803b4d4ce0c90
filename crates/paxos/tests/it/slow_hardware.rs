//! Groups with the production timeouts on slow disks, *long* links (high latency) and *narrow*
//! links (low bandwidth).

use std::time::Duration;

use bytes::Bytes;
use paxos::{
    Mode, Slot,
    core::{LocalRequest, Request},
};
use protocol::NodeId;
use simulator::{Fault, FaultPlan, Hardware, World};

use crate::sim_cluster::SimCluster;

type Group = World<SimCluster>;

/// Returns the time allowed for an election, which waits for several syncs in a row.
fn election_seconds(sync_millis: u64) -> u64 {
    5.max(6 * sync_millis / 1000)
}

/// Starts three nodes and waits for their leader.
fn start(seed: u64, round_trip_millis: u64, link_mbits: u64, sync_millis: u64) -> (Group, NodeId) {
    let mut plan = FaultPlan::fault_free(seed, Duration::from_secs(3600));
    plan.hardware = Some(Hardware {
        round_trip: Duration::from_millis(round_trip_millis),
        link_rate: link_mbits * 1_000_000 / 8,
        sync_time: Duration::from_millis(sync_millis),
        disk_rate: 200_000_000,
        slowest_disk: None,
        has_silent_crashes: true,
        machine: None,
    });
    let mut group = SimCluster::new(3, Mode::Append).into_world(plan);
    group.start();
    let leader = wait_for_leader(&mut group, election_seconds(sync_millis));
    (group, leader)
}

#[track_caller]
fn wait_until(group: &mut Group, seconds: u64, condition: &dyn Fn(&Group) -> bool) {
    let deadline = group.now().plus(Duration::from_secs(seconds));
    while !condition(group) {
        assert!(
            group.now() < deadline,
            "no progress in {seconds} s: {:?}",
            group.system.role_changes
        );
        group
            .run_until(group.now().plus(Duration::from_millis(2)))
            .unwrap_or_else(|error| panic!("{error}"));
    }
}

/// Waits for a leader that all live nodes follow.
#[track_caller]
fn wait_for_leader(group: &mut Group, seconds: u64) -> NodeId {
    let leader = |group: &Group| {
        let view = group.view();
        let (leader, _) = view.cores().find(|(_, core)| core.is_leader())?;
        view.cores().all(|(_, core)| core.leader() == Some(leader)).then_some(leader)
    };
    wait_until(group, seconds, &|group| leader(group).is_some());
    leader(group).expect("a leader")
}

fn large_command() -> Request {
    LocalRequest::Propose(Bytes::from(vec![0; 1 << 20])).into()
}

fn has_delivered(group: &Group, slots: u64) -> bool {
    group.view().cores().all(|(_, core)| core.delivered() >= Slot(slots))
}

#[test]
fn dead_leader_is_replaced_over_long_links_and_slow_disks() {
    simulator::seeds(10, |seed| {
        for (round_trip, sync) in [(175, 1), (300, 1), (0, 300), (300, 300)] {
            let (mut group, leader) = start(seed, round_trip, 1000, sync);
            group.inject(&Fault::Crash(leader));
            let leader = wait_for_leader(&mut group, 5);
            group.submit(leader, 1, LocalRequest::Propose(Bytes::new()).into());
            wait_until(&mut group, 2, &|group| has_delivered(group, 1));
        }
    });
}

/// Proposes `count` commands, one each 300 ms.
fn propose_steadily(group: &mut Group, leader: NodeId, count: u64) {
    for request_id in 1..=count {
        group.submit(leader, request_id, LocalRequest::Propose(Bytes::new()).into());
        let next = group.now().plus(Duration::from_millis(300));
        group.run_until(next).unwrap_or_else(|error| panic!("{error}"));
    }
}

#[test]
fn leader_stays_if_all_disks_are_slow() {
    simulator::seeds(10, |seed| {
        for sync in [400, 700, 2000] {
            let (mut group, leader) = start(seed, 2, 1000, sync);
            let role_changes = group.system.role_changes.len();
            propose_steadily(&mut group, leader, 100);

            assert_eq!(group.system.errors, []);
            assert_eq!(group.system.role_changes[role_changes..], [], "syncs of {sync} ms");
            assert!(has_delivered(&group, 20), "syncs of {sync} ms");
        }
    });
}

#[test]
fn slow_nodes_elect_a_leader_after_a_crash() {
    simulator::seeds(10, |seed| {
        for sync in [400, 700, 2000] {
            let (mut group, leader) = start(seed, 2, 1000, sync);
            propose_steadily(&mut group, leader, 20);
            group.inject(&Fault::Crash(leader));
            wait_for_leader(&mut group, election_seconds(sync));

            group.inject(&Fault::CrashAll);
            for node in 1..=3 {
                group.inject(&Fault::Restart(NodeId(node)));
            }
            wait_for_leader(&mut group, election_seconds(sync));
        }
    });
}

#[test]
fn large_promise_arrives_over_a_narrow_link() {
    simulator::seeds(10, |seed| {
        let (mut group, leader) = start(seed, 20, 8, 1);
        group.submit(leader, 1, large_command());
        wait_until(&mut group, 2, &|group| {
            group.view().cores().all(|(_, core)| {
                core.acceptor().vote(Slot(0)).is_some() || core.delivered() > Slot(0)
            })
        });
        group.inject(&Fault::Crash(leader));
        wait_until(&mut group, 10, &|group| has_delivered(group, 1));
    });
}

#[test]
fn large_values_on_a_narrow_link_do_not_depose_the_leader() {
    simulator::seeds(3, |seed| {
        let (mut group, leader) = start(seed, 20, 8, 1);
        let elections = group.system.elections;
        for request_id in 1..=10 {
            group.submit(leader, request_id, large_command());
        }
        // Sending the ten values takes 10.5 s, so the limit leaves almost no time for resending.
        wait_until(&mut group, 12, &|group| has_delivered(group, 10));
        assert!(group.system.errors.is_empty(), "no command has failed");
        assert_eq!(group.system.elections, elections);
    });
}

#[test]
fn lagging_node_fetches_a_large_value_over_a_narrow_link() {
    simulator::seeds(3, |seed| {
        let (mut group, leader) = start(seed, 20, 3, 1);
        let follower = NodeId(leader.0 % 3 + 1);
        group.inject(&Fault::Crash(follower));
        group.submit(leader, 1, large_command());
        wait_until(&mut group, 4, &|group| has_delivered(group, 1));
        group.inject(&Fault::Restart(follower));
        wait_until(&mut group, 6, &|group| has_delivered(group, 1));
    });
}
