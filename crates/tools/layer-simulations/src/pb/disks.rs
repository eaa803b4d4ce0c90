//! The state that each server would recover if it lost power now.
//!
//! Every record is applied to a shadow state as it becomes durable. The shadow ignores log
//! truncation, so it serves as the reference for recovery and for checking that every acknowledged
//! write is on disk.

use std::collections::BTreeMap;

use pbservice::State;
use protocol::{Lsn, NodeId};
use simulator::Record as LogEntry;

use super::node::{Node, Record};

/// The state after applying a server's records up to `upto`.
#[derive(Debug)]
struct ShadowDisk {
    upto: Lsn,
    state: State,
}

/// The shadow states of all servers.
#[derive(Debug, Default)]
pub struct ShadowDisks {
    shadows: BTreeMap<NodeId, ShadowDisk>,
    /// The members whose disks were replaced with an older copy, and so may lack writes.
    pub(super) rolled_back: Vec<viewservice::Member>,
}

impl ShadowDisks {
    /// Applies the records that have become durable at `node` since the last call.
    pub(super) fn apply_durable(&mut self, node: NodeId, durable: &[LogEntry<Node>]) {
        let shadow = self
            .shadows
            .entry(node)
            .or_insert_with(|| ShadowDisk { upto: Lsn(0), state: State::missing() });

        let first_new = durable.partition_point(|(lsn, _)| *lsn <= shadow.upto);
        for (lsn, record) in &durable[first_new..] {
            shadow.upto = *lsn;
            match record {
                Record::Server(pbservice::Record::StartedEmpty(_)) => {
                    shadow.state = State::empty();
                }
                Record::Server(pbservice::Record::Wiped(_)) => {
                    shadow.state = State::missing();
                }
                Record::Server(pbservice::Record::Items(items)) => {
                    for item in items {
                        shadow.state.apply(item);
                    }
                }
                Record::Server(
                    pbservice::Record::Checkpoint(_)
                    | pbservice::Record::Joined(_)
                    | pbservice::Record::ViewAdopted(_),
                )
                | Record::Service(_) => {}
            }
        }
    }

    /// Notes that the disk of `member` was replaced with an older copy.
    pub fn on_rolled_back(&mut self, member: viewservice::Member) {
        self.shadows.remove(&member.node);
        self.rolled_back.push(member);
    }

    /// Returns the durable state of `node`.
    pub fn state(&self, node: NodeId) -> Option<&State> {
        self.shadows.get(&node).map(|shadow| &shadow.state)
    }

    /// Asserts that a server recovered its durable state, however its log was truncated.
    pub(super) fn assert_recovered(&self, node: NodeId, state: &State) {
        let on_disk = &self.shadows[&node].state;
        if on_disk.is_complete() || state.is_complete() {
            simulator::assert_same!(
                state,
                on_disk,
                "durability: the recovered state of {node} differs from its disk"
            );
        }
    }
}
