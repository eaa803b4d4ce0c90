//! The limit on the values that a lagging node votes for but cannot deliver.
//!
//! A node that waits for a snapshot keeps voting, because its group may need it for a majority. It
//! can neither deliver nor truncate these values, so it stops voting once they exceed a size limit.

use protocol::mutants;

use super::{Accept, AcceptorState, Paxos, Value};
use crate::{Mode, Slot};

/// The size of the backlog at which a node stops voting.
const MAX_BACKLOG_BYTES: usize = 512 << 20;
/// The estimated memory of a vote in bytes, besides its value.
const VOTE_OVERHEAD: usize = 128;

/// The votes that a node has cast since it last delivered a slot.
#[derive(Debug)]
pub(super) struct Backlog {
    /// The slot that the node waits for.
    awaited: Slot,
    bytes: usize,
}

impl Backlog {
    pub(super) fn recover(acceptor: &AcceptorState, delivered: Slot) -> Self {
        let awaited =
            if delivered < acceptor.floor { delivered } else { delivered.max(acceptor.committed) };
        let mut backlog = Self { awaited, bytes: 0 };
        acceptor.entries_from(awaited).for_each(|(_, entry)| backlog.add(awaited, &entry.value));
        backlog
    }

    pub(super) fn add(&mut self, awaited: Slot, value: &Value) {
        let earlier_bytes = if awaited == self.awaited { self.bytes } else { 0 };
        *self = Self { awaited, bytes: earlier_bytes.saturating_add(value.len() + VOTE_OVERHEAD) };
    }
}

impl Paxos {
    pub(super) fn is_backlog_full(&self) -> bool {
        self.backlog.bytes >= MAX_BACKLOG_BYTES
            && self.backlog.awaited == self.delivered
            && self.config.mode == Mode::Append
            && !mutants::is_enabled("backlog-grows-without-bound")
    }

    /// Returns whether the node must catch up before it votes for `accept`. The node refuses only if
    /// the awaited slot is committed: otherwise the leader may need this vote to commit it.
    pub(super) fn must_catch_up_first(&self, accept: &Accept) -> bool {
        self.is_backlog_full() && self.delivered < accept.watermark.end && !self.is_leader()
    }
}
