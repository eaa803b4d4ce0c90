//! The vote of one shard about one transaction: cast once, never changed, remembered until nobody can
//! ask about it any more.
//!
//! ```text
//!            yes                    settle: done
//!  Absent ────────▶ Prepared ─────────────────────▶ Finished (done)
//!    │ no              │ settle: not done                │ the client's floor passes it,
//!    │ fence           ▼                                 ▼ or the client is gone and it is forgotten
//!    └────────────▶ Finished (not done) ─────────────▶ Over: refused for ever
//! ```
//!
//! A transaction is done exactly when all its shards have voted yes, and is not when one of them has
//! said no (Gray and Lamport, *Consensus on Transaction Commit*, 2004). So a no is written down before
//! it is told to anybody, and *absent* is no answer: only a fence makes a promise of it.

use protocol::mutants;
use serde::{Deserialize, Serialize};
use shardmaster::ShardId;

use crate::{
    AbortReason, OpResult, TxnId,
    session::{RequestOutcome, RequestRecord},
    shard::{Intent, Shard},
};

/// A shard's answer to *prepare*.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vote {
    /// Prepared: it will be done if all others say so too. What its operations here were told.
    Yes(Vec<OpResult>),
    /// It is not done and never will be; this is written down.
    No(AbortReason),
    /// It was done already. What its operations here were told.
    Committed(Vec<OpResult>),
    /// No vote: the client is gone for ever. Nothing of this request will be done here from now on;
    /// whether something was is not known.
    ClientExpired,
    /// No vote: its client has said that it needs no answer. It was settled everywhere.
    Closed,
    /// No vote: this group does not serve the shard.
    WrongGroup,
}

/// What a shard knows of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TxnStatus {
    /// Nothing. It may still be prepared.
    Absent,
    /// It voted yes.
    Prepared,
    /// It is done.
    Committed,
    /// It is not done and never will be.
    Aborted,
    /// Nothing, and it will never be prepared: its client is gone for ever.
    ClientExpired,
    /// Nothing any more: it was settled everywhere, and forgotten.
    Closed,
    /// This group does not serve the shard.
    WrongGroup,
}

/// These are the rules; who calls them has seen to it that the shard is served here. `is_expired` says
/// whether the client of the transaction is gone for ever.
impl Shard {
    /// What is known of `id`.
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

    /// The vote that was cast already, or that there can be none; `None` if it is still to be cast.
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

    /// Votes yes.
    pub fn vote_yes(&mut self, id: TxnId, intent: Intent) -> Vote {
        let results = intent.results.clone();
        self.prepare(id, intent);
        self.sessions.set(id, RequestRecord::Prepared);
        Vote::Yes(results)
    }

    /// Votes no, and writes it down: a later try must not hear yes.
    pub fn vote_no(&mut self, id: TxnId, reason: AbortReason, participants: &[ShardId]) -> Vote {
        if !mutants::is_enabled("no-vote-not-recorded") {
            self.finish(id, RequestOutcome::Aborted(reason.clone()), participants);
        }
        Vote::No(reason)
    }

    /// All shards have voted yes, or one has said no: the transaction is over here as well. What is
    /// known of it then.
    pub fn decide(
        &mut self,
        id: TxnId,
        commit: bool,
        participants: &[ShardId],
        is_expired: bool,
    ) -> TxnStatus {
        match self.txn_status(id, is_expired) {
            // Somebody errs about who has a say in it. Nothing follows from that.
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
                        self.write(&key, write);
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
            // Whoever prepares it later must hear no.
            TxnStatus::Absent if !commit && !self.sessions.is_full_for_aborts(id.client) => {
                self.finish(id, RequestOutcome::Aborted(AbortReason::Preempted), participants);
                TxnStatus::Aborted
            }
            // That all voted yes cannot be: this one did not. Nothing is believed.
            status => status,
        }
    }

    /// Makes a promise of *absent*: it will never be prepared here.
    pub fn fence(&mut self, id: TxnId, participants: &[ShardId], is_expired: bool) -> TxnStatus {
        let status = self.txn_status(id, is_expired);
        if status != TxnStatus::Absent || self.sessions.is_full_for_aborts(id.client) {
            return status;
        }
        if !mutants::is_enabled("fence-leaves-no-mark") {
            self.finish(id, RequestOutcome::Aborted(AbortReason::Preempted), participants);
        }
        TxnStatus::Aborted
    }

    /// Forgets how a transaction ended, if nothing can come of that: its client is gone for ever, so
    /// nobody can prepare it again. Whether nothing is known of it then.
    pub fn forget(&mut self, id: TxnId, is_expired: bool) -> bool {
        let can_forget = is_expired || mutants::is_enabled("forgets-before-expiry");
        if can_forget && matches!(self.sessions.record(id), Some(RequestRecord::Finished { .. })) {
            self.sessions.remove(id);
        }
        self.sessions.record(id).is_none()
    }

    fn finish(&mut self, id: TxnId, outcome: RequestOutcome, participants: &[ShardId]) {
        let participants = participants.to_vec();
        self.sessions.set(id, RequestRecord::Finished { outcome, participants });
    }
}
