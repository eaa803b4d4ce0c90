//! What must be true of the replicas after every event, and of all of them at rest.

use std::collections::BTreeMap;

use paxos::{Ballot, Paxos, Slot, core::Role, invariants::Judge};
use paxosrsm::{Index, Replica, StateMachine, message::Chunk};
use protocol::NodeId;
use sim::Checked;

use super::{Settings, disks::Disks};
use crate::rare::Rare;

/// How far a replica was when it was last looked at.
#[derive(Debug, Default)]
struct Seen {
    applied: Index,
    announced: Index,
    floor: Slot,
    /// Snapshots that it has asked to write and not acknowledged yet.
    writing: u32,
    /// What the latest snapshot covers that it has acknowledged as durable.
    saved: u64,
    /// Bytes applied since it last wrote a snapshot.
    unsaved_bytes: u64,
}

/// Remembers what replicas announced.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    seen: BTreeMap<NodeId, Seen>,
    /// The fingerprint of everything up to and with each index, as first announced.
    chains: BTreeMap<Index, u64>,
    /// Announced in the event under way; judged when its disks have been read.
    applied: Vec<(NodeId, Index)>,
    /// The highest ballot that was ever led.
    leader: Option<Ballot>,
    /// A client's read is about to arrive here.
    asked: Option<NodeId>,
    /// The last piece each node asked of another.
    pulls: BTreeMap<(NodeId, NodeId), Chunk>,
}

impl Watch {
    /// A node begins a life with this much applied.
    pub(crate) fn born(&mut self, node: NodeId, applied: Index) {
        self.pulls.retain(|(puller, _), _| *puller != node);
        self.seen.insert(node, Seen { applied, announced: applied, ..Seen::default() });
    }

    /// A replica announced a command applied: the next one, with the fingerprint of all others.
    pub(crate) fn applied(&mut self, node: NodeId, index: Index, chain: u64) {
        let seen = self.seen.entry(node).or_default();
        assert_eq!(index, seen.announced, "S12 order: {node} applied out of order");
        seen.announced = Index(index.0 + 1);
        let first = *self.chains.entry(index).or_insert(chain);
        assert!(chain == first, "S16 apply determinism: {node} differs at {}", index.0);
        self.applied.push((node, index));
    }

    pub(crate) fn on_save(&mut self, node: NodeId) {
        let seen = self.seen.entry(node).or_default();
        (seen.writing, seen.unsaved_bytes) = (seen.writing + 1, 0);
    }

    /// A replica has acknowledged the end of a write, and uses the snapshot if there is `upto`.
    pub(crate) fn on_saved(&mut self, node: NodeId, upto: Option<u64>) {
        let seen = self.seen.entry(node).or_default();
        (seen.writing, seen.saved) = (seen.writing - 1, upto.unwrap_or(seen.saved));
    }

    /// Asserts that the log stays short: snapshots are taken in time, and truncate it.
    pub(crate) fn assert_short_log(&self, node: NodeId, settings: &Settings, disks: &Disks) {
        let Seen { floor, saved, unsaved_bytes, .. } = self.seen[&node];
        let limit = 2 * settings.snapshot_bytes.max(disks.largest);
        assert!(unsaved_bytes <= limit, "long log: {node} has {unsaved_bytes} bytes to snapshot");
        assert!(floor.0 + settings.trailing >= saved, "long log: {node} keeps {floor}..{saved}");
    }

    /// A replica went on from a snapshot.
    pub(crate) fn installed(&mut self, node: NodeId, upto: Index) {
        self.seen.entry(node).or_default().announced = upto;
    }

    /// A client's read is about to arrive at `node`.
    pub(crate) fn asked(&mut self, node: NodeId) {
        self.asked = Some(node);
    }

    /// A node asks another for a piece of a snapshot: a piece other than the first that is asked
    /// for again means that the transfer had broken.
    pub(crate) fn pulls(&mut self, pair: (NodeId, NodeId), chunk: Chunk, rare: &mut Rare) {
        let same = self.pulls.insert(pair, chunk) == Some(chunk);
        if same && chunk.offset > 0 {
            rare.saw("transfer resumed");
        }
    }

    /// Looks at one replica after an event. Returns whose office it took over, if it just did.
    pub(crate) fn look<M: StateMachine>(
        &mut self,
        node: NodeId,
        core: &Replica<Paxos, M>,
        disks: &Disks,
        judge: &Judge,
        rare: &mut Rare,
    ) -> Result<Option<NodeId>, String> {
        for (node, index) in self.applied.drain(..) {
            let slot = Slot(index.0);
            if let Some(value) = core.agreement().ledger().chosen(slot) {
                judge.decided(node, slot, value)?;
                let seen = self.seen.entry(node).or_default();
                if seen.writing == 0 {
                    seen.unsaved_bytes += value.len() as u64;
                }
            }
        }
        self.order(node, core, disks, rare)?;
        Ok(self.office(node, core.agreement(), rare))
    }

    /// S11, S12: nothing falls, and nothing is let go that no durable snapshot covers.
    fn order<M: StateMachine>(
        &mut self,
        node: NodeId,
        core: &Replica<Paxos, M>,
        disks: &Disks,
        rare: &mut Rare,
    ) -> Checked {
        let seen = self.seen.entry(node).or_default();
        let (applied, floor) = (core.applied(), core.agreement().ledger().floor());
        let delivered = core.agreement().delivered();
        if applied < seen.applied || applied != seen.announced {
            return Err(format!(
                "S11 stability: {node} has applied {}, after {} and {}",
                applied.0, seen.applied.0, seen.announced.0
            ));
        }
        if delivered.0 != applied.0 {
            return Err(format!(
                "S12 order: {node} has applied {}, but was handed {delivered}",
                applied.0
            ));
        }
        let covered = disks.newest(node).map_or(Index(0), |(upto, _)| upto);
        if floor.0 > covered.0 {
            return Err(format!(
                "S12 order: {node} let go of everything below {floor}, its snapshot covers {}",
                covered.0
            ));
        }
        if floor > seen.floor {
            rare.saw("log shortened");
        }
        (seen.applied, seen.floor) = (applied, floor);
        Ok(())
    }

    /// Who leads, and what came in the middle of a takeover.
    fn office(&mut self, node: NodeId, paxos: &Paxos, rare: &mut Rare) -> Option<NodeId> {
        let asked = self.asked.take_if(|asked| *asked == node).is_some();
        let Role::Leader(leader) = paxos.role() else { return None };
        if asked && paxos.delivered() < leader.high {
            rare.saw("read came during a takeover");
        }
        if self.leader >= Some(leader.ballot) {
            return None;
        }
        self.leader.replace(leader.ballot).map(|old| old.node)
    }
}
