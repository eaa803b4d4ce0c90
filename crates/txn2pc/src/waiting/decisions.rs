//! Passes a transaction's locks on when its decision arrives, and delays the decision itself.
//!
//! Every batch of the log costs a sync on each replica. A decision that nothing waits for therefore
//! starts no batch of its own, but joins that of the next command.

use std::time::Duration;

use bytes::Bytes;
use paxosrsm::Scheduled;
use protocol::{Responder, Time};

use super::{PROPOSAL_TIMEOUT, TxnScheduler};
use crate::{Decision, Participant};

/// The longest time that a decision waits for another command.
const MAX_DECISION_DELAY: Duration = Duration::from_millis(1);

/// A transaction whose decision has arrived and is not yet applied.
#[derive(Debug)]
pub(super) struct Deciding {
    pub(super) is_commit: bool,
    /// The time at which the decision is considered lost.
    pub(super) lost_at: Time,
}

impl TxnScheduler {
    /// Releases the queue's locks of each transaction that `decisions` end in this group, so that
    /// its waiters follow the decision into the log.
    pub(super) fn on_decide(
        &mut self,
        participant: &Participant,
        (decisions, can_wait): (&[Decision], bool),
        responder: Responder,
        command: Bytes,
    ) {
        if self.decisions.is_empty() {
            self.delayed_until = Some(self.now.plus(MAX_DECISION_DELAY));
        }
        self.decisions.push_back(Scheduled::Propose(responder, command));
        for of_txn in decisions.chunk_by(|previous, next| previous.id == next.id) {
            let Decision { id, participants, commit, .. } = &of_txn[0];
            let is_decided = |shard| of_txn.iter().any(|decision| decision.shard == shard);
            let stays_prepared =
                |&shard| !is_decided(shard) && participant.is_prepared_in(*id, shard);
            if !participants.iter().any(stays_prepared) {
                let lost_at = self.now.plus(PROPOSAL_TIMEOUT);
                self.deciding.insert(*id, Deciding { is_commit: *commit, lost_at });
                self.release(*id);
            }
        }
        let is_read_waiting = self.readers.iter().any(|it| self.deciding.contains_key(&it.blocker));
        if !can_wait || is_read_waiting {
            self.stop_delaying_decisions();
        }
    }

    pub(super) fn stop_delaying_decisions(&mut self) {
        self.delayed_until = None;
    }
}
