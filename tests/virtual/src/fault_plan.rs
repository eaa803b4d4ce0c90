//! Draws the fault plan of a run from its seed.

use std::time::Duration;

use protocol::{NodeId, Rng};

use crate::{client, server};

/// The time by which all faults are repaired.
pub(crate) const FAULTS_END: Duration = Duration::from_secs(20);

/// The earliest time of a fault.
const FAULTS_START: Duration = Duration::from_secs(2);

/// A fault of hosts, links or disks, or its repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Drops all traffic between two sets of hosts, including messages in flight.
    Partition(Vec<String>, Vec<String>),
    /// Drops all traffic from the first set to the second.
    PartitionOneWay(Vec<String>, Vec<String>),
    /// Delays all traffic between the two sets until `Heal`.
    Hold(Vec<String>, Vec<String>),
    /// Restores the links between the two sets and delivers held messages.
    Heal(Vec<String>, Vec<String>),
    /// Cuts the power of these nodes.
    Crash(Vec<NodeId>),
    /// Restarts these nodes from their disks.
    Restart(Vec<NodeId>),
    /// Stalls a node's disk for this long.
    StallDisk(NodeId, Duration),
}

/// Draws the faults of a run, sorted by time. Only one link fault is active at a time, but nodes
/// may crash during it.
pub(crate) fn random_plan(rng: &mut Rng) -> Vec<(Duration, Fault)> {
    let mut faults = Vec::new();
    add_link_and_disk_faults(&mut rng.fork(1), &mut faults);
    add_power_cuts(&mut rng.fork(2), &mut faults);
    faults.sort_by_key(|(at, _)| *at);
    faults
}

fn random_millis(rng: &mut Rng, low: u64, high: u64) -> Duration {
    Duration::from_millis(rng.range(low, high))
}

fn random_node(rng: &mut Rng) -> NodeId {
    NodeId(1 + rng.below(u64::from(server::NODES)) as u16)
}

fn add_link_and_disk_faults(rng: &mut Rng, faults: &mut Vec<(Duration, Fault)>) {
    let mut at = FAULTS_START + random_millis(rng, 0, 2000);
    while at < FAULTS_END {
        let duration = random_millis(rng, 200, 3000);
        let victim = random_node(rng);
        let mut minority = vec![server::host_name(victim)];
        let mut majority: Vec<String> =
            server::nodes().filter(|node| *node != victim).map(server::host_name).collect();
        // Each client host reaches the minority, the majority or both.
        for client in 0..client::HOSTS {
            match rng.below(3) {
                0 => minority.push(client::host_name(client)),
                1 => majority.push(client::host_name(client)),
                _ => {}
            }
        }
        let (a, b) = (minority.clone(), majority.clone());
        let fault = match rng.below(6) {
            0 | 1 => Fault::Partition(a, b),
            2 => Fault::PartitionOneWay(a, b),
            3 => Fault::PartitionOneWay(b, a),
            4 => Fault::Hold(a, b),
            _ => Fault::StallDisk(victim, duration.min(Duration::from_millis(1500))),
        };
        faults.push((at, fault));
        let end = (at + duration).min(FAULTS_END);
        faults.push((end, Fault::Heal(minority, majority)));
        at = end + random_millis(rng, 100, 1500);
    }
}

/// Adds power cuts of one, two or all nodes. Some nodes crash again during recovery.
fn add_power_cuts(rng: &mut Rng, faults: &mut Vec<(Duration, Fault)>) {
    let mut crash_at = FAULTS_START + random_millis(rng, 0, 3000);
    while crash_at < FAULTS_END {
        let victims: Vec<NodeId> = match rng.below(10) {
            0..3 => server::nodes().collect(),
            3..5 => {
                let spared = random_node(rng);
                server::nodes().filter(|node| *node != spared).collect()
            }
            _ => vec![random_node(rng)],
        };
        faults.push((crash_at, Fault::Crash(victims.clone())));
        let mut restart_at = (crash_at + random_millis(rng, 10, 2500)).min(FAULTS_END);
        faults.push((restart_at, Fault::Restart(victims.clone())));
        if rng.chance(300) {
            let second_crash = restart_at + random_millis(rng, 1, 30);
            if second_crash < FAULTS_END {
                faults.push((second_crash, Fault::Crash(victims.clone())));
                restart_at = (second_crash + random_millis(rng, 10, 500)).min(FAULTS_END);
                faults.push((restart_at, Fault::Restart(victims)));
            }
        }
        crash_at = restart_at + random_millis(rng, 200, 3000);
    }
}
