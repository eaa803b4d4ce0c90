//! The participant's side of two-phase commit: each shard votes once and never changes its vote.
//!
//! ```text
//!           vote yes             commit
//!  Absent ───────────▶ Prepared ────────▶ Committed ─┐
//!    │                    │ abort                    ├─▶ Closed or ClientExpired
//!    │ vote no, fence     ▼                          │   (record discarded,
//!    └───────────────▶ Aborted ──────────────────────┘    late prepares refused)
//! ```
//!
//! A transaction is committed exactly when all its shards have voted yes (Gray and Lamport,
//! *Consensus on Transaction Commit*, 2004). A no vote is therefore recorded before it is returned.
//! `Absent` does not count as a no vote, because the prepare may still arrive. To abort, recovery
//! must *fence* the shard: make it record a no vote.
//!
//! Votes are part of the [`Shard`], so a prepared transaction migrates with it and is decided at
//! the new owner.

use serde::{Deserialize, Serialize};
use shardmaster::ShardId;

use super::Intent;
use crate::{
    AbortReason, OpResult, TxnId,
    session::{RequestOutcome, RequestRecord},
    shard::Shard,
};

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
    /// The shard has no record, and may still vote yes.
    Absent,
    /// The shard voted yes and waits for the decision.
    Prepared,
    /// The shard has applied the writes.
    Committed,
    /// The shard voted no, was fenced, or applied an abort.
    Aborted,
    /// The shard has no record and refuses a prepare, because the client id has expired.
    ClientExpired,
    /// The shard has no record and refuses a prepare, because the client has closed the
    /// transaction.
    Closed,
    /// This group does not serve the shard.
    WrongGroup,
}

/// The voting rules. The caller must check that the shard is served. `is_expired` is whether the
/// transaction's client id has expired.
impl Shard {
    /// Returns the status of transaction `id`.
    #[must_use]
    pub fn txn_status(&self, id: TxnId, is_expired: bool) -> TxnStatus {
        match self.sessions.record(id) {
            Some(RequestRecord::Prepared) => TxnStatus::Prepared,
            Some(RequestRecord::Finished { outcome, .. }) if outcome.is_committed() => {
                TxnStatus::Committed
            }
            Some(RequestRecord::Finished { .. }) => TxnStatus::Aborted,
            None if is_expired => TxnStatus::ClientExpired,
            None if self.sessions.is_closed(id) => TxnStatus::Closed,
            None => TxnStatus::Absent,
        }
    }

    /// Returns the reply to a repeated or outdated prepare, or `None` if the shard has yet to vote.
    #[must_use]
    pub fn existing_vote(&self, id: TxnId, is_expired: bool) -> Option<Vote> {
        Some(match self.sessions.record(id) {
            Some(RequestRecord::Prepared) => Vote::Yes(
                self.intents.get(&id).map_or_else(Vec::new, |intent| intent.results.clone()),
            ),
            Some(RequestRecord::Finished {
                outcome: RequestOutcome::Committed(results), ..
            }) => Vote::Committed(results.clone()),
            Some(RequestRecord::Finished { outcome: RequestOutcome::Aborted(reason), .. }) => {
                Vote::No(reason.clone())
            }
            None if is_expired => Vote::ClientExpired,
            None if self.sessions.is_closed(id) => Vote::Closed,
            None => return None,
        })
    }

    /// Records a yes vote and locks the intent's keys.
    pub fn vote_yes(&mut self, id: TxnId, intent: Intent) -> Vote {
        let results = intent.results.clone();
        self.prepare(id, intent);
        self.sessions.set(id, RequestRecord::Prepared);
        Vote::Yes(results)
    }

    /// Records a no vote, so that a retry cannot get a yes.
    pub fn vote_no(&mut self, id: TxnId, reason: AbortReason, participants: &[ShardId]) -> Vote {
        self.finish(id, RequestOutcome::Aborted(reason.clone()), participants);
        Vote::No(reason)
    }

    /// Applies a commit or abort decision, releases the locks, and returns the resulting status.
    pub fn decide(
        &mut self,
        id: TxnId,
        commit: bool,
        participants: &[ShardId],
        is_expired: bool,
    ) -> TxnStatus {
        match self.txn_status(id, is_expired) {
            // The sender counted the votes of a different set of shards, so ignore its decision.
            TxnStatus::Prepared
                if self
                    .intents
                    .get(&id)
                    .is_some_and(|intent| intent.participants != participants) =>
            {
                TxnStatus::Prepared
            }
            TxnStatus::Prepared => {
                let intent = self.release(id);
                let (mut results, mut writes) = (Vec::new(), Vec::new());
                if let Some(intent) = intent {
                    (results, writes) = (intent.results, intent.writes);
                }
                if commit {
                    for (key, write) in writes {
                        self.write(&key, &write);
                    }
                }
                let outcome = if commit {
                    RequestOutcome::Committed(results)
                } else {
                    RequestOutcome::Aborted(AbortReason::Preempted)
                };
                self.finish(id, outcome, participants);
                if commit { TxnStatus::Committed } else { TxnStatus::Aborted }
            }
            // Record the abort, so that a late prepare gets a no.
            TxnStatus::Absent if !commit && self.sessions.can_record_abort(id.client) => {
                self.finish(id, RequestOutcome::Aborted(AbortReason::Preempted), participants);
                TxnStatus::Aborted
            }
            // Ignore a duplicate, and a commit that this shard never voted for.
            status => status,
        }
    }

    /// Records a no vote if the transaction is `Absent`, and returns the resulting status.
    pub fn fence(&mut self, id: TxnId, participants: &[ShardId], is_expired: bool) -> TxnStatus {
        let status = self.txn_status(id, is_expired);
        if status != TxnStatus::Absent || !self.sessions.can_record_abort(id.client) {
            return status;
        }
        self.finish(id, RequestOutcome::Aborted(AbortReason::Preempted), participants);
        TxnStatus::Aborted
    }

    /// Discards a decided transaction's record if its client has expired, which rules out a late
    /// prepare. Returns whether no record remains.
    pub fn forget(&mut self, id: TxnId, is_expired: bool) -> bool {
        if is_expired && matches!(self.sessions.record(id), Some(RequestRecord::Finished { .. })) {
            self.sessions.remove(id);
        }
        self.sessions.record(id).is_none()
    }

    fn finish(&mut self, id: TxnId, outcome: RequestOutcome, participants: &[ShardId]) {
        self.sessions.set(id, RequestRecord::finished(outcome, participants.to_vec()));
    }
}
