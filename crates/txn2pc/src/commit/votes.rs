//! The participant's side of two-phase commit: each shard votes once and never changes its vote.
//!
//! ```text
//!           vote yes             commit
//!  Absent ───────────▶ Prepared ────────▶ Committed ─┐
//!    │                    │ abort                    ├─▶ Closed or ClientExpired
//!    │ vote no, or forced ▼                          │   (status discarded,
//!    └───────────────▶ Aborted ──────────────────────┘    late prepares refused)
//! ```
//!
//! A transaction is committed exactly when all its shards have voted yes (Gray and Lamport,
//! *Consensus on Transaction Commit*, 2004). A no vote is therefore recorded before it is returned.
//! `Absent` does not count as a no vote, because the prepare may still arrive. To abort, recovery
//! must *force a vote*: make the shard record a no vote.
//!
//! The [`ShardTxns`] are attached to their shard, so a prepared transaction migrates with it and is decided
//! at the new owner.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shardkv::ShardId;
use table::Write;

use super::{
    locks::{Intent, KeyLocks},
    statuses::{DecisionKind, Ending, Outcome, StoredStatus, StoredStatuses},
};
use crate::txn::{AbortReason, OpResult, TxnId};

/// A shard's reply to a prepare.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vote {
    /// The transaction is prepared. Carries the results of this shard's operations.
    Yes(Vec<OpResult>),
    /// The transaction is aborted, and the shard has recorded that.
    No(AbortReason),
    /// The transaction has already committed. Carries the results of this shard's operations.
    Committed(Vec<OpResult>),
    /// Not a vote: the client id has expired. The shard will not prepare the transaction, but may
    /// have committed and forgotten it.
    ClientExpired,
    /// Not a vote: the client closed the transaction after every participant applied the decision.
    Closed,
    /// Not a vote: this group does not serve the shard.
    WrongGroup,
}

/// A transaction's status in one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TxnStatus {
    /// The shard stores nothing about the transaction, and may still vote yes.
    Absent,
    /// The shard voted yes and waits for the decision.
    Prepared,
    /// The shard has applied the writes.
    Committed,
    /// The shard voted no, perhaps by force, or applied an abort.
    Aborted,
    /// The shard stores nothing about the transaction and refuses a prepare, because the client id
    /// has expired.
    ClientExpired,
    /// The shard stores nothing about the transaction and refuses a prepare, because the client has
    /// closed the transaction.
    Closed,
    /// This group does not serve the shard.
    WrongGroup,
}

/// What one shard knows of transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardTxns {
    /// Each vote, and then the outcome.
    pub statuses: StoredStatuses,
    /// The transactions that are prepared.
    pub intents: BTreeMap<TxnId, Intent>,
    /// The locks of the `intents`.
    pub locks: KeyLocks,
}

/// The voting rules. The caller must check that the shard is served. `is_expired` is whether the
/// transaction's client id has expired.
impl ShardTxns {
    /// Returns the status of transaction `id`.
    #[must_use]
    pub fn status(&self, id: TxnId, is_expired: bool) -> TxnStatus {
        match self.statuses.get(id) {
            Some(StoredStatus::Prepared) => TxnStatus::Prepared,
            Some(StoredStatus::Finished { outcome, .. }) if outcome.is_committed() => {
                TxnStatus::Committed
            }
            Some(StoredStatus::Finished { .. }) => TxnStatus::Aborted,
            None if is_expired => TxnStatus::ClientExpired,
            None if self.statuses.is_closed(id) => TxnStatus::Closed,
            None => TxnStatus::Absent,
        }
    }

    /// Returns the reply to a repeated or outdated prepare, or `None` if the shard has yet to vote.
    ///
    /// The reply matches the [status](Self::status).
    #[must_use]
    pub fn existing_vote(&self, id: TxnId, is_expired: bool) -> Option<Vote> {
        match self.stored_vote(id) {
            Some(vote) => Some(vote),
            None if is_expired => Some(Vote::ClientExpired),
            None if self.statuses.is_closed(id) => Some(Vote::Closed),
            None => None,
        }
    }

    /// Returns the vote that matches the stored status of transaction `id`, if it has one.
    ///
    /// A prepared transaction has a `Yes` with its intent's results. A finished transaction has a
    /// `Committed` or a `No`, with its outcome's results or reason.
    fn stored_vote(&self, id: TxnId) -> Option<Vote> {
        let vote = match self.statuses.get(id)? {
            StoredStatus::Prepared => Vote::Yes(
                self.intents.get(&id).map_or_else(Vec::new, |intent| intent.results.clone()),
            ),
            StoredStatus::Finished { outcome: Outcome::Committed(results), .. } => {
                Vote::Committed(results.clone())
            }
            StoredStatus::Finished { outcome: Outcome::Aborted(reason), .. } => {
                Vote::No(reason.clone())
            }
        };
        Some(vote)
    }

    /// Records a yes vote, keeps the intent for the decision, and locks its keys.
    pub fn vote_yes(&mut self, id: TxnId, intent: Intent) -> Vote {
        let results = intent.results.clone();
        self.locks.acquire(id, &intent);
        self.intents.insert(id, intent);
        self.statuses.set(id, StoredStatus::Prepared);
        Vote::Yes(results)
    }

    /// Records a no vote, so that a retry cannot get a yes.
    pub fn vote_no(&mut self, id: TxnId, reason: AbortReason, participants: &[ShardId]) -> Vote {
        self.finish(id, Outcome::Aborted(reason.clone()), participants);
        Vote::No(reason)
    }

    /// Records a commit or abort decision and releases the locks. Returns the resulting status, and the
    /// writes that the shard must now apply.
    ///
    /// A decision whose `participants` are not the intent's has counted other votes, and changes nothing.
    /// If the transaction is not prepared, a commit changes nothing, and an abort
    /// [forces a vote](Self::force_vote).
    pub fn decide(
        &mut self,
        id: TxnId,
        decision: DecisionKind,
        participants: &[ShardId],
        is_expired: bool,
    ) -> (TxnStatus, Vec<(Bytes, Write)>) {
        let Some(intent) = self.intents.get(&id) else {
            let status = match decision {
                DecisionKind::Commit => self.status(id, is_expired),
                // The abort may have overtaken the prepare, which must then get a no.
                DecisionKind::Abort => self.force_vote(id, participants, is_expired),
            };
            return (status, Vec::new());
        };
        if intent.participants != participants {
            return (TxnStatus::Prepared, Vec::new());
        }

        self.apply_decision(id, decision)
    }

    /// Ends the prepared transaction `id`: releases its locks, gives up its intent, and
    /// [records](Self::finish) its outcome. Returns its status, and the writes that a commit must apply.
    ///
    /// The reason of an abort is [`AbortReason::Preempted`].
    fn apply_decision(
        &mut self,
        id: TxnId,
        decision: DecisionKind,
    ) -> (TxnStatus, Vec<(Bytes, Write)>) {
        let intent = self.intents.remove(&id).expect("the transaction is prepared");
        self.locks.release(id, &intent);

        let participants = &intent.participants;
        match decision {
            DecisionKind::Commit => {
                self.finish(id, Outcome::Committed(intent.results), participants);
                (TxnStatus::Committed, intent.writes)
            }
            DecisionKind::Abort => {
                self.finish(id, Outcome::Aborted(AbortReason::Preempted), participants);
                (TxnStatus::Aborted, Vec::new())
            }
        }
    }

    /// Records a no vote if the transaction's [status](Self::status) is `Absent`, and returns the
    /// resulting status.
    ///
    /// The reason is [`AbortReason::Preempted`]. The vote is recorded even if the client's session is full,
    /// because the transaction's keys in other shards stay locked until this shard has voted.
    pub fn force_vote(
        &mut self,
        id: TxnId,
        participants: &[ShardId],
        is_expired: bool,
    ) -> TxnStatus {
        let status = self.status(id, is_expired);
        if status != TxnStatus::Absent {
            return status;
        }
        self.finish(id, Outcome::Aborted(AbortReason::Preempted), participants);
        TxnStatus::Aborted
    }

    /// Discards a decided transaction's status if its client has expired, which rules out a late
    /// prepare. Returns whether no status remains.
    pub fn forget(&mut self, id: TxnId, is_expired: bool) -> bool {
        if is_expired && matches!(self.statuses.get(id), Some(StoredStatus::Finished { .. })) {
            self.statuses.remove(id);
        }
        self.statuses.get(id).is_none()
    }

    /// Records the outcome, in place of any earlier status.
    fn finish(&mut self, id: TxnId, outcome: Outcome, participants: &[ShardId]) {
        let ending = Ending::Decided { participants: participants.to_vec() };
        self.statuses.set(id, StoredStatus::finished(outcome, ending));
    }
}
