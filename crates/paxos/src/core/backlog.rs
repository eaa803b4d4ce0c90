//! The limit on the values that a lagging node votes for but cannot deliver.
//!
//! A node that waits for a snapshot keeps voting, because its group may need it for a majority. It
//! can neither deliver nor truncate these values, so it stops voting once they exceed a size limit.

use super::{Paxos, Watermark};
use crate::{
    Mode, Slot,
    agreement::{Acceptor, ChosenLog},
};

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
    pub(super) fn recover(acceptor: &Acceptor, chosen_log: &ChosenLog, delivered: Slot) -> Self {
        let awaited = if delivered < chosen_log.floor() {
            delivered
        } else {
            delivered.max(chosen_log.committed())
        };
        let committed =
            chosen_log.values_from(awaited).take_while(|(slot, _)| *slot < chosen_log.committed());
        let votes = acceptor.votes(awaited..Slot::END).map(|vote| &vote.value);
        let mut backlog = Self { awaited, bytes: 0 };
        for v in committed.map(|(_, value)| value).chain(votes) {
            backlog.add(awaited, v.size());
        }
        backlog
    }

    pub(super) fn add(&mut self, awaited: Slot, bytes: usize) {
        let earlier_bytes = if awaited == self.awaited { self.bytes } else { 0 };
        *self = Self { awaited, bytes: earlier_bytes.saturating_add(bytes + VOTE_OVERHEAD) };
    }
}

impl Paxos {
    pub(super) fn is_backlog_full(&self) -> bool {
        self.backlog.bytes >= self.config.tuning.max_backlog_bytes
            && self.backlog.awaited == self.delivery.next
            && self.config.mode == Mode::Append
    }

    /// Returns whether the node must catch up before it votes again. The node refuses only if
    /// the awaited slot is committed: otherwise the leader may need this vote to commit it.
    pub(super) fn must_catch_up_first(&self, watermark: &Watermark) -> bool {
        self.is_backlog_full() && self.delivery.next < watermark.end && !self.is_leader()
    }
}
