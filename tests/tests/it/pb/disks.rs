//! What each server's disk would make of the server if it lost power now.
//!
//! Every durable record is applied to a state of its own as it becomes durable, all of them from
//! the first one on. So what a server recovers from a log that was shortened is compared with what
//! the whole log says, and what it tells anybody with what its disk has at that instant.

use std::collections::BTreeMap;

use pbservice::State;
use protocol::{Lsn, NodeId};
use sim::world::Record as Numbered;

use super::node::{Node, Record};

/// One disk.
#[derive(Debug)]
struct ShadowDisk {
    upto: Lsn,
    state: State,
}

/// The disks of all servers.
#[derive(Debug, Default)]
pub struct ShadowDisks {
    shadows: BTreeMap<NodeId, ShadowDisk>,
}

impl ShadowDisks {
    /// Follows what has become durable at `node`.
    pub(super) fn apply_durable(&mut self, node: NodeId, durable: &[Numbered<Node>]) {
        let shadow = self
            .shadows
            .entry(node)
            .or_insert_with(|| ShadowDisk { upto: Lsn(0), state: State::missing() });
        let first_new = durable.partition_point(|(lsn, _)| *lsn <= shadow.upto);
        for (lsn, record) in &durable[first_new..] {
            shadow.upto = *lsn;
            match record {
                Record::Server(pbservice::Record::Initialized(_)) => shadow.state = State::empty(),
                Record::Server(pbservice::Record::Wiped(_)) => shadow.state = State::missing(),
                Record::Server(pbservice::Record::Items(items)) => {
                    for item in items {
                        shadow.state.apply(item);
                    }
                }
                Record::Server(pbservice::Record::Checkpoint(_) | pbservice::Record::Joined(_))
                | Record::Service(_) => {}
            }
        }
    }

    /// What the disk of `node` holds.
    pub fn state(&self, node: NodeId) -> Option<&State> {
        self.shadows.get(&node).map(|shadow| &shadow.state)
    }

    /// P4: a server recovers the state on its disk, however its log was shortened.
    pub(super) fn assert_recovered(&self, node: NodeId, state: &State) {
        let on_disk = &self.shadows[&node].state;
        let is_equal = on_disk.is_complete() == state.is_complete()
            && (!on_disk.is_complete() || on_disk == state);
        assert!(is_equal, "P4 durable: {node} recovers another state than its disk had");
    }
}
