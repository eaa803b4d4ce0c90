//! Releases a transaction's locks when its decision arrives, and delays the decision itself.
//!
//! ```text
//!   without this file   entry 7: [T1: decide]   entry 8: [T2: prepare]
//!   with it             entry 7: [T1: decide, T2: prepare]
//! ```
//!
//! T2 need not wait until T1's decision is applied, because the log puts T2's prepare behind it.
//!
//! Every entry costs a sync on each replica. A decision that nothing waits for therefore starts no entry
//! of its own, but joins that of the next command.

use std::time::Duration;

use paxosrsm::scheduler::{Action, Now, Pending};
use protocol::Time;
use shardkv::layer::Map;

use crate::{
    Decision, TxnId,
    waiting::{Context, PROPOSAL_TIMEOUT, TxnScheduler},
};

/// The longest time that a decision waits for another command.
const MAX_DECISION_DELAY: Duration = Duration::from_millis(1);

/// The decisions that have arrived and are not yet applied.
#[derive(Debug, Default)]
pub(crate) struct Decisions {
    /// The `Decide` commands that are not yet proposed.
    pub(crate) delayed: Vec<Pending>,
    /// The time at which to propose them. `None` if there are none.
    due: Option<Time>,
    /// The transactions whose locks were released early.
    in_flight: Map<TxnId, InFlight>,
}

#[derive(Debug)]
struct InFlight {
    is_commit: bool,
    /// The time at which the decision is considered lost. The transaction is then adopted again.
    lost_at: Time,
}

impl TxnScheduler {
    /// Takes a `Decide` command, and releases the locks of each transaction that it ends in this group.
    pub(crate) fn release_early(
        &mut self,
        cx: &Context<'_>,
        request: Pending,
        decisions: &[Decision],
        can_wait: bool,
    ) {
        self.decisions.delayed.push(request);
        self.decisions.due.get_or_insert(cx.now.local.plus(MAX_DECISION_DELAY));
        for of_txn in decisions.chunk_by(|previous, next| previous.id == next.id) {
            let Decision { id, participants, commit, .. } = &of_txn[0];
            let is_decided = |shard| of_txn.iter().any(|decision| decision.shard == shard);
            let stays_prepared =
                |&shard| !is_decided(shard) && cx.participant.is_prepared_in(*id, shard);
            if !participants.iter().any(stays_prepared) {
                let lost_at = cx.now.local.plus(PROPOSAL_TIMEOUT);
                self.decisions.in_flight.insert(*id, InFlight { is_commit: *commit, lost_at });
                self.release(cx, *id);
            }
        }
        if !can_wait || self.reads.blockers().any(|id| self.decisions.is_in_flight(cx.now, id)) {
            self.decisions.end_delay();
        }
    }
}

impl Decisions {
    /// Ends a step: proposes the delayed decisions if they are due, or if the step proposes another command.
    ///
    /// They go first, because that command may have got the locks that they have released.
    pub(crate) fn propose_if_due(&mut self, cx: &mut Context<'_>) {
        let Some(due) = self.due else { return };
        if due <= cx.now.local || cx.out.iter().any(|it| matches!(it, Action::Propose(_))) {
            self.due = None;
            cx.out.splice(..0, self.delayed.drain(..).map(Action::Propose));
        }
    }

    /// Makes the delayed decisions due in this step.
    pub(crate) fn end_delay(&mut self) {
        self.due = self.due.and(Some(Time::ZERO));
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.due
    }

    pub(crate) fn is_in_flight(&self, now: Now, id: TxnId) -> bool {
        self.in_flight.get(&id).is_some_and(|decision| decision.lost_at > now.local)
    }

    pub(super) fn is_committing(&self, id: TxnId) -> bool {
        self.in_flight.get(&id).is_some_and(|decision| decision.is_commit)
    }

    pub(crate) fn forget(&mut self, id: TxnId) {
        self.in_flight.swap_remove(&id);
    }

    pub(crate) fn forget_lost(&mut self, now: Now) {
        self.in_flight.retain(|_, decision| decision.lost_at > now.local);
    }
}
