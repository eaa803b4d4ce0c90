//! The status that a shard stores for each transaction, in [sessions](ShardSessions) like those of
//! plain writes.
//!
//! Votes share one table with the outcomes of `Exec`s, the transactions within one group. A coordinator that
//! lacks the reply to an `Exec` may go on to prepare, or to force votes, under the same id. With two tables,
//! the prepare would not find the `Exec`'s outcome, and the transaction could be applied twice.
//!
//! A yes vote stays until the decision, even if the client closes the transaction. A decision stays
//! even after the client id has expired, because another participant may still ask for that decision.

mod production;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use shardkv::{
    ClientId, SeqNum, ShardId,
    layer::{ClosedRequests, SessionItem, ShardSessions},
};
use shardmaster::ExpiredClients;

use crate::txn::{AbortReason, OpResult, TxnId};

use production::Contents;

/// Which of the two decisions ends a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecisionKind {
    /// Apply the writes.
    Commit,
    /// Discard the writes.
    Abort,
}

/// The final outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The request was applied, with these results.
    Committed(Vec<OpResult>),
    /// The request was not applied and never will be.
    Aborted(AbortReason),
}

impl Outcome {
    /// Returns whether the request was applied.
    #[must_use]
    pub fn is_committed(&self) -> bool {
        matches!(self, Self::Committed(_))
    }

    /// Returns the decision that leads to this outcome.
    pub(crate) fn decision(&self) -> DecisionKind {
        match self {
            Self::Committed(_) => DecisionKind::Commit,
            Self::Aborted(_) => DecisionKind::Abort,
        }
    }
}

/// What a shard stores about one request. A [`TxnStatus`](super::votes::TxnStatus) is derived from
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredStatus {
    /// The shard voted yes and waits for the decision.
    Prepared,
    /// The request was committed or aborted.
    Finished {
        /// The outcome, with the results of this shard's operations only. Those that are missing at the
        /// end were [discarded](OpResult::Discarded).
        outcome: Outcome,
        /// How the request has come to its outcome.
        ending: Ending,
        /// The status's place in the order in which bulky results are discarded, lowest first. It
        /// is stored here so that it migrates with the status.
        result_order: u64,
    },
}

/// How a request has come to its outcome. It is stored as the list of its participants, of which an `Exec` has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// One group has executed it.
    Executed,
    /// Two-phase commit has decided it.
    Decided {
        /// All shards of the transaction.
        participants: Vec<ShardId>,
    },
}

impl Ending {
    /// Returns the shards that were asked to vote.
    #[must_use]
    pub fn participants(&self) -> &[ShardId] {
        match self {
            Self::Executed => &[],
            Self::Decided { participants } => participants,
        }
    }
}

impl From<Vec<ShardId>> for Ending {
    fn from(participants: Vec<ShardId>) -> Self {
        if participants.is_empty() { Self::Executed } else { Self::Decided { participants } }
    }
}

impl Serialize for Ending {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        self.participants().serialize(output)
    }
}

impl<'de> Deserialize<'de> for Ending {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Vec::deserialize(input).map(Self::from)
    }
}

impl StoredStatus {
    /// Creates the status of a finished request. [`StoredStatuses::set`] assigns its `result_order`.
    #[must_use]
    pub fn finished(outcome: Outcome, ending: Ending) -> Self {
        Self::Finished { outcome, ending, result_order: 0 }
    }
}

/// The statuses of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredStatuses {
    pub(crate) sessions: ShardSessions<StoredStatus>,
    pub(crate) contents: Contents,
}

impl StoredStatuses {
    /// Returns the statuses by client.
    #[must_use]
    pub fn sessions(&self) -> &ShardSessions<StoredStatus> {
        &self.sessions
    }

    /// Returns the status of a transaction.
    #[must_use]
    pub fn get(&self, id: TxnId) -> Option<&StoredStatus> {
        self.sessions.response(id)
    }

    pub(crate) fn is_closed(&self, id: TxnId) -> bool {
        self.sessions.get(id.client).is_some_and(|session| session.is_closed(id.seq))
    }

    /// Discards the statuses of closed requests. Prepared transactions are kept until they are
    /// decided.
    pub fn close(&mut self, client: ClientId, closed: &ClosedRequests) {
        self.sessions.update(client, |session| {
            // The closure says whether the status stays.
            session.close(closed, |seq, status| {
                self.contents.remove(TxnId { client, seq }, status);
                *status == StoredStatus::Prepared
            });
        });
    }

    /// [Closes](Self::close) the requests below the client's `first_incomplete`.
    pub fn close_below(&mut self, client: ClientId, first_incomplete: SeqNum) {
        self.close(client, &ClosedRequests::below(first_incomplete));
    }

    /// Inserts or replaces the status of a transaction.
    pub fn set(&mut self, id: TxnId, mut status: StoredStatus) {
        self.sessions.update(id.client, |session| {
            if let Some(old) = session.remove(id.seq) {
                self.contents.remove(id, &old);
            }
            // The outcome of a request that the client has already closed is not needed.
            if session.is_closed(id.seq) && status != StoredStatus::Prepared {
                return;
            }

            self.contents.insert_newest(id, &mut status);
            session.insert(id.seq, status);
        });
    }

    pub(crate) fn remove(&mut self, id: TxnId) {
        if let Some(status) = self.sessions.update(id.client, |session| session.remove(id.seq)) {
            self.contents.remove(id, &status);
        }
    }

    /// Discards the outcomes of expired clients' `Exec`s.
    pub(crate) fn expire(&mut self, expired: ExpiredClients) {
        // The closure says whether the status stays. Another shard may still ask for a vote or a
        // decision.
        self.sessions.expire(expired, |id, status| match status {
            StoredStatus::Finished { ending: Ending::Executed, .. } => {
                self.contents.remove(id, status);
                false
            }
            StoredStatus::Finished { .. } | StoredStatus::Prepared => true,
        });
    }

    /// Adds an item from the shard's old owner.
    pub(crate) fn install(&mut self, item: SessionItem<StoredStatus>) {
        if let SessionItem { client, response: Some((seq, ref status)), .. } = item
            && self.get(TxnId { client, seq }).is_none()
        {
            self.contents.insert(TxnId { client, seq }, status);
        }
        self.sessions.install(item);
    }
}
