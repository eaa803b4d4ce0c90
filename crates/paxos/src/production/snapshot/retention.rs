//! The sender's rule: keep the log until the receiver has caught up, or the log has grown too much.

use std::collections::BTreeMap;

use protocol::NodeId;

use crate::Slot;

/// Defers compaction for peers that download a snapshot. Otherwise a peer of a busy group would find
/// the slots after its snapshot compacted, and would need one snapshot after another.
///
/// Such a peer *holds* the log while it downloads the snapshot, loads it, and fetches the later slots.
/// Nobody knows how long that takes, so time ends no hold. But the log is in memory, so each hold has a
/// bound in bytes. That bound also ends the hold of a peer that has died.
///
/// `log_bytes` in the methods below is a count that grows with the log, and never shrinks.
#[derive(Debug, Default)]
pub struct Retention {
    holds: BTreeMap<NodeId, Hold>,
    /// The end of the latest snapshot, until the log is compacted up to there.
    due: Option<Slot>,
    /// The latest result of `take_compaction`.
    compacted: Slot,
}

/// One peer's claim on the log.
#[derive(Clone, Copy, Debug)]
struct Hold {
    /// The first slot to keep.
    from: Slot,
    /// The bytes by which the log may grow from `deferred_at` on.
    max_bytes: u64,
    /// The value of `log_bytes` when this hold first deferred a compaction.
    deferred_at: Option<u64>,
    /// The end of this node's log at the peer's previous report.
    target: Slot,
}

impl Retention {
    /// Keeps the slots from `from` on for `peer`. Once that defers a compaction, the log may grow by
    /// `max_bytes`. The call changes nothing if the peer holds these slots already.
    pub fn hold(&mut self, peer: NodeId, from: Slot, max_bytes: u64) {
        if self.holds.get(&peer).is_none_or(|hold| hold.from != from) {
            self.holds.insert(peer, Hold { from, max_bytes, deferred_at: None, target: Slot::END });
        }
    }

    /// Notes that `peer` has all slots below `peer_end`, while this node has those below `own_end`.
    /// Returns whether that ends a hold.
    ///
    /// In a busy group, a report is out of date when it arrives. So a peer has caught up once it has all
    /// that this node had at the previous report, and all that a compaction would discard.
    pub fn on_progress(&mut self, peer: NodeId, peer_end: Slot, own_end: Slot) -> bool {
        let Some(hold) = self.holds.get_mut(&peer) else { return false };
        let needed = hold.target.min(own_end).max(self.due.unwrap_or_default());
        hold.target = own_end;
        if peer_end < needed {
            return false;
        }
        self.holds.remove(&peer);
        true
    }

    /// Ends the holds for which `is_ended` is true, given the peer and the first slot that it holds.
    pub fn release(&mut self, is_ended: impl Fn(NodeId, Slot) -> bool) {
        self.holds.retain(|peer, hold| !is_ended(*peer, hold.from));
    }

    /// Notes that a durable snapshot allows a compaction of the slots below `upto`.
    pub fn on_snapshot(&mut self, upto: Slot, log_bytes: u64) {
        self.due = Some(upto);
        for hold in self.holds.values_mut().filter(|hold| hold.from < upto) {
            hold.deferred_at.get_or_insert(log_bytes);
        }
    }

    /// Ends a hold that has reached its bound, and returns its peer.
    pub fn take_exceeded(&mut self, log_bytes: u64) -> Option<NodeId> {
        let is_exceeded = |_: &NodeId, hold: &mut Hold| {
            hold.deferred_at.is_some_and(|start| log_bytes - start >= hold.max_bytes)
        };
        self.holds.extract_if(.., is_exceeded).next().map(|(peer, _)| peer)
    }

    /// Returns the slot below which to compact now. Call it after each of the methods above.
    pub fn take_compaction(&mut self) -> Option<Slot> {
        let due = self.due?;
        // A part of the compaction goes ahead, or overlapping holds could defer all of it for ever.
        let upto = self.holds.values().map(|hold| hold.from).fold(due, Slot::min);
        if upto == due {
            self.due = None;
        } else if upto <= self.compacted {
            return None;
        }
        self.compacted = upto;
        Some(upto)
    }

    /// Returns the peers that hold the log.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> {
        self.holds.keys().copied()
    }

    /// Returns whether any peer holds the log.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.holds.is_empty()
    }
}
