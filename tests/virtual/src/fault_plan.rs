//! What goes wrong in a run, and when: all of it from the seed.

use std::time::Duration;

use protocol::{NodeId, Rng};

use crate::{client, server};

/// The storm ends so long after the start, and everything is mended.
pub(crate) const FAULTS_END: Duration = Duration::from_secs(20);

/// Nothing goes wrong before.
const FAULTS_START: Duration = Duration::from_secs(2);

/// Something that happens to hosts, links or disks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Nothing passes between the two sides, and what is on its way is lost.
    Partition(Vec<String>, Vec<String>),
    /// Nothing passes from the first to the second.
    PartitionOneWay(Vec<String>, Vec<String>),
    /// What is sent between the two sides waits.
    Hold(Vec<String>, Vec<String>),
    /// Every link between these is whole again, and what was held arrives.
    Heal(Vec<String>, Vec<String>),
    /// The power of these nodes goes.
    Crash(Vec<NodeId>),
    /// It comes back.
    Restart(Vec<NodeId>),
    /// A node's disk does nothing for so long.
    StallDisk(NodeId, Duration),
}

/// The events of a run in their order. Those of links never overlap each other; nodes crash
/// whatever the links do.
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

/// One thing after the other goes wrong with links and disks.
fn add_link_and_disk_faults(rng: &mut Rng, faults: &mut Vec<(Duration, Fault)>) {
    let mut at = FAULTS_START + random_millis(rng, 0, 2000);
    while at < FAULTS_END {
        let duration = random_millis(rng, 200, 3000);
        let victim = random_node(rng);
        let mut minority = vec![server::host_name(victim)];
        let mut majority: Vec<String> =
            server::nodes().filter(|node| *node != victim).map(server::host_name).collect();
        // Clients see one side, the other, or both.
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

/// Nodes lose their power: one, two, or all at once, now and then again while they recover.
fn add_power_cuts(rng: &mut Rng, faults: &mut Vec<(Duration, Fault)>) {
    let mut at = FAULTS_START + random_millis(rng, 0, 3000);
    while at < FAULTS_END {
        let victims: Vec<NodeId> = match rng.below(10) {
            0..3 => server::nodes().collect(),
            3..5 => {
                let spared = random_node(rng);
                server::nodes().filter(|node| *node != spared).collect()
            }
            _ => vec![random_node(rng)],
        };
        faults.push((at, Fault::Crash(victims.clone())));
        let mut up = (at + random_millis(rng, 10, 2500)).min(FAULTS_END);
        faults.push((up, Fault::Restart(victims.clone())));
        if rng.chance(300) {
            let second_crash = up + random_millis(rng, 1, 30);
            if second_crash < FAULTS_END {
                faults.push((second_crash, Fault::Crash(victims.clone())));
                up = (second_crash + random_millis(rng, 10, 500)).min(FAULTS_END);
                faults.push((up, Fault::Restart(victims)));
            }
        }
        at = up + random_millis(rng, 200, 3000);
    }
}
