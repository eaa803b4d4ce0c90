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
    /// The first slot that the node has not delivered, as of its latest vote.
    awaited: Slot,
    bytes: usize,
}

impl Backlog {
    /// Counts the values that a restarted node holds but cannot deliver.
    pub(super) fn recover(acceptor: &Acceptor, chosen_log: &ChosenLog, delivered: Slot) -> Self {
        // A node whose log starts after `delivered` can deliver nothing. Any other node is about
        // to deliver its committed slots.
        let awaited = if delivered < chosen_log.floor() {
            delivered
        } else {
            delivered.max(chosen_log.committed())
        };

        let mut backlog = Self { awaited, bytes: 0 };
        for (slot, value) in chosen_log.values_from(awaited) {
            if slot >= chosen_log.committed() {
                break;
            }
            backlog.add(awaited, value.size());
        }
        for vote in acceptor.votes(awaited..Slot::END) {
            backlog.add(awaited, vote.value.size());
        }
        backlog
    }

    /// Counts a vote for a value of `bytes`. The count starts over if `awaited` has changed.
    pub(super) fn add(&mut self, awaited: Slot, bytes: usize) {
        if awaited != self.awaited {
            self.awaited = awaited;
            self.bytes = 0;
        }
        self.bytes = self.bytes.saturating_add(bytes + VOTE_OVERHEAD);
    }
}

impl Paxos {
    pub(super) fn is_backlog_full(&self) -> bool {
        self.backlog.bytes >= self.config.tuning.max_backlog_bytes
            && self.backlog.awaited == self.delivery.next
            && self.config.mode == Mode::Append
    }

    /// Returns whether the node must catch up before it votes again. The node refuses only if the
    /// leader's `watermark` shows that the awaited slot is committed. Otherwise the leader may need
    /// this vote to commit that slot.
    pub(super) fn must_catch_up_first(&self, watermark: &Watermark) -> bool {
        self.is_backlog_full() && self.delivery.next < watermark.end && !self.is_leader()
    }
}
