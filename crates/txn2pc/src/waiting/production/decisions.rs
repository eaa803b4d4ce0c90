//! Delays a decision that nothing waits for, so that it shares a log entry with the next command.
//!
//! ```text
//!   without the delay   entry 7: [T1: decide]   entry 8: [T2: prepare]
//!   with it             entry 7: [T1: decide, T2: prepare]
//! ```
//!
//! Every entry costs a sync on each replica. The order of the commands is the same in both cases.

use std::time::Duration;

use paxosrsm::scheduler::{Action, Now, Pending};
use protocol::Time;
use shardkv::layer::Map;

use crate::{
    txn::TxnId,
    waiting::{Context, PROPOSAL_TIMEOUT},
};

/// The longest time that a decision waits for another command.
const MAX_DECISION_DELAY: Duration = Duration::from_millis(1);

/// The decisions that have arrived and are not yet applied.
#[derive(Debug, Default)]
pub(crate) struct Decisions {
    /// The `Decide` commands that are not yet proposed.
    pub(crate) delayed: Vec<Pending>,
    /// The time at which to propose them. `None` if there are none.
    deadline: Option<Time>,
    /// The transactions whose locks were released early.
    in_flight: Map<TxnId, InFlight>,
}

/// A decision that has released its transaction's locks in the queue, but is not yet applied.
#[derive(Debug)]
struct InFlight {
    is_commit: bool,
    /// The time at which the decision is considered lost. The transaction is then taken on again.
    lost_at: Time,
}

impl Decisions {
    /// Proposes a `Decide` within [`MAX_DECISION_DELAY`], and before any later command.
    pub(crate) fn propose_soon(&mut self, now: Now, decide: Pending) {
        self.delayed.push(decide);
        self.deadline.get_or_insert(now.local.plus(MAX_DECISION_DELAY));
    }

    /// Notes that a transaction's locks are released, although the state machine still has them.
    pub(crate) fn set_in_flight(&mut self, now: Now, id: TxnId, is_commit: bool) {
        let lost_at = now.local.plus(PROPOSAL_TIMEOUT);
        self.in_flight.insert(id, InFlight { is_commit, lost_at });
    }

    /// Ends a step: proposes the delayed decisions if they are due, or if the step proposes another command.
    ///
    /// They go first, because that command may have got the locks that they have released.
    pub(crate) fn propose_if_due(&mut self, cx: &mut Context<'_>) {
        let Some(deadline) = self.deadline else { return };
        let is_proposing = cx.out.iter().any(|action| matches!(action, Action::Propose(_)));
        if deadline <= cx.now.local || is_proposing {
            self.deadline = None;
            cx.out.splice(..0, self.delayed.drain(..).map(Action::Propose));
        }
    }

    /// Makes the delayed decisions due in this step.
    pub(crate) fn end_delay(&mut self) {
        if self.deadline.is_some() {
            self.deadline = Some(Time::ZERO);
        }
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    /// Returns whether the transaction's decision is on the way into the log, and not considered lost.
    pub(crate) fn is_in_flight(&self, now: Now, id: TxnId) -> bool {
        self.in_flight.get(&id).is_some_and(|decision| decision.lost_at > now.local)
    }

    /// Returns whether a commit of the transaction has released its locks in the queue, and is not
    /// yet applied.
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
