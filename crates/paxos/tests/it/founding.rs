//! A model check of founding, on the real core.

use std::hash::Hash;

use paxos::{
    Config, NodeId, Slot, Time,
    core::{NodeRecord, Output, Paxos},
    founding::{Answer, Roster},
};
use protocol::{CallId, DurableCore, Lsn};
use simulator::{Driver, Model, explore};

const FOUNDERS: usize = 3;

/// The records of each disk. Disks with the same node id run side by side, and a node may get the
/// answer for any earlier record. This covers lost disks, restarts and delayed replies.
#[derive(Clone)]
struct Disks(Vec<Vec<NodeRecord>>);

fn node(disk: usize) -> NodeId {
    NodeId((disk % FOUNDERS) as u16)
}

fn answer(record: &NodeRecord) -> Answer {
    match record {
        NodeRecord::Roster(roster) => Answer::Roster(roster.clone()),
        NodeRecord::Membership(membership) => Answer::Founded(membership.clone()),
        other => unreachable!("founding does not save {other:?}"),
    }
}

/// What a node does after some answers.
#[derive(PartialEq)]
struct Outcome {
    next_record: Option<NodeRecord>,
    is_refused: bool,
}

/// Starts a node on `records`, and gives it `answers`.
fn run(disk: usize, records: &[NodeRecord], answers: &[(NodeId, Answer)]) -> Outcome {
    let config = Config::new(node(disk), (0..FOUNDERS).map(node));
    let core = Paxos::recover(config, disk as u64, Slot(0), (1..).map(Lsn).zip(records.to_vec()));
    let saved = Lsn(records.len() as u64);
    let mut driver = Driver::new(DurableCore::new(node(disk), core.unwrap(), saved));

    driver.durable_core.wake(Time::ZERO);
    for (from, answer) in answers {
        driver.durable_core.on_reply(Time::ZERO, *from, CallId(0), answer.clone().into());
    }
    driver.sync();

    Outcome {
        next_record: driver.records.first().cloned(),
        is_refused: driver.outputs.iter().any(|output| matches!(output, Output::Refused(_))),
    }
}

impl Disks {
    fn roster(&self, disk: usize) -> &Roster {
        let NodeRecord::Roster(roster) = &self.0[disk][0] else { unreachable!("it comes first") };
        roster
    }

    fn founded(&self, disk: usize) -> Option<&paxos::Membership> {
        match self.0[disk].last() {
            Some(NodeRecord::Membership(membership)) => Some(membership),
            _ => None,
        }
    }

    /// Checks that the founded disk `voter` lets `other` found the same group if it lists that disk,
    /// and refuses it otherwise.
    fn check(&self, voter: usize, other: usize) -> Result<(), String> {
        let Some(membership) = self.founded(voter) else { return Ok(()) };
        let is_member = membership.voters[&node(other)].disk == self.roster(other).member.disk;
        let record = self.0[voter].last().unwrap();
        let is_right = match self.founded(other) {
            Some(own) => is_member == (own == membership),
            None if node(voter) == node(other) => !is_member,
            None => {
                let outcome = run(other, &self.0[other], &[(node(voter), answer(record))]);
                let next_record = is_member.then(|| record.clone());
                outcome == Outcome { next_record, is_refused: !is_member }
            }
        };
        if !is_right {
            return Err(format!("one disk: disk {voter} wrongly accepts or refuses disk {other}"));
        }
        Ok(())
    }
}

impl Model for Disks {
    type Action = (usize, NodeRecord);

    fn actions(&self) -> Vec<Self::Action> {
        let mut steps = Vec::new();
        for disk in (0..self.0.len()).filter(|disk| self.founded(*disk).is_none()) {
            let others = self.0.iter().enumerate().filter(|(other, _)| node(*other) != node(disk));
            let answers: Vec<_> = others
                .flat_map(|(other, records)| {
                    records.iter().map(move |record| (node(other), answer(record)))
                })
                .collect();

            // The node gets either one answer twice, or the answers of two different nodes.
            for first @ (first_node, _) in &answers {
                for second @ (second_node, _) in &answers {
                    if second_node <= first_node && second != first {
                        continue;
                    }
                    let outcome = run(disk, &self.0[disk], &[first.clone(), second.clone()]);
                    if let Some(record) = outcome.next_record {
                        steps.push((disk, record));
                    }
                }
            }
        }
        steps
    }

    fn successor(&self, (disk, record): &Self::Action) -> Self {
        let mut next = self.clone();
        next.0[*disk].push(record.clone());
        next
    }

    fn key(&self) -> impl Hash {
        protocol::codec::encode(&self.0, u64::MAX).unwrap()
    }

    fn describe(&self, (disk, record): &Self::Action) -> String {
        format!("{} gets answers, and saves {record:?} on disk {disk}", node(*disk))
    }
}

#[test]
fn no_order_of_events_lets_two_disks_share_an_id() {
    // Disks 3 and above are second disks for the node ids 0, 1 and 2.
    let disks = if simulator::is_soak() { 6 } else { 5 };
    let first_records = |disk| run(disk, &[], &[]).next_record.into_iter().collect();
    let start = Disks((0..disks).map(first_records).collect());

    let mut most_founded = 0;
    explore(start, 2 * disks, |state| {
        most_founded = most_founded.max((0..disks).filter_map(|disk| state.founded(disk)).count());
        for voter in 0..disks {
            for other in 0..disks {
                state.check(voter, other)?;
            }
        }
        Ok(())
    });
    assert_eq!(most_founded, disks / FOUNDERS * FOUNDERS, "each group needs disks of its own");
}
