//! The status that a shard stores for each transaction, in [sessions](ShardSessions) like those of
//! plain writes.
//!
//! Votes share one table with the outcomes of `Exec`s, the transactions within one group. A coordinator that
//! lacks the reply to an `Exec` may go on to prepare, or to force votes, under the same id. With two tables,
//! the prepare would not find the `Exec`'s outcome, and the transaction could be applied twice.
//!
//! A yes vote stays until the decision, even if the client closes the transaction. A decision stays
//! even after the client id has expired, because another participant may still ask for that decision.
//!
//! An outcome is small, but its results can take megabytes. So the values that were read, and all results
//! after the first few, are *bulky*: they are discarded when there are too many, and the outcome stays.

use std::collections::BTreeSet;

use bytes::Bytes;
use paxosrsm::memory::Overhead;
use serde::{Deserialize, Serialize};
use shardkv::{
    ClientId, SeqNum, ShardId,
    layer::{ClosedRequests, SessionItem, ShardSessions},
};
use shardmaster::ExpiredClients;

use crate::txn::{AbortReason, OpResult, ReadResult, TxnId};

/// The number of a status's first results that are not bulky, unless they are values.
const MAX_SMALL_RESULTS: usize = 4;
/// The memory of a status's entry in the index of bulky results, in bytes.
const INDEX_ENTRY_BYTES: usize = 64;
/// The size in bytes up to which a status copies a value instead of sharing it. A table keeps a small
/// value in one allocation with its key, and a shared value would keep that whole allocation in memory.
const MAX_COPIED_VALUE_BYTES: usize = 1 << 10;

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
        /// All shards of a two-phase commit. Empty for a single-group request.
        participants: Vec<ShardId>,
        /// The status's place in the order in which bulky results are discarded, lowest first. It
        /// is stored here so that it migrates with the status.
        result_order: u64,
    },
}

impl StoredStatus {
    /// Creates the status of a finished request. [`StoredStatuses::set`] assigns its `result_order`.
    #[must_use]
    pub fn finished(outcome: Outcome, participants: Vec<ShardId>) -> Self {
        Self::Finished { outcome, participants, result_order: 0 }
    }

    /// Returns the status's place in the order of bulky results and their memory, if it has any.
    fn bulky_results(&self) -> Option<(u64, usize)> {
        let Self::Finished { outcome: Outcome::Committed(results), result_order, .. } = self else {
            return None;
        };
        let further_results = results.len().saturating_sub(MAX_SMALL_RESULTS);
        let values: usize = results.iter().map(OpResult::value_bytes).sum();
        let bytes = further_results * size_of::<OpResult>() + values;
        if bytes == 0 {
            return None;
        }
        Some((*result_order, INDEX_ENTRY_BYTES + bytes))
    }

    /// Returns the memory that the status points to, without the bulky results.
    fn outcome_bytes(&self) -> usize {
        let Self::Finished { outcome, participants, .. } = self else { return 0 };
        let details = match outcome {
            Outcome::Committed(results) => {
                results.len().min(MAX_SMALL_RESULTS) * size_of::<OpResult>()
            }
            Outcome::Aborted(reason) => reason.key().map_or(0, Bytes::len),
        };
        details + size_of_val(participants.as_slice())
    }

    /// Frees the memory that `bulky_results` and `outcome_bytes` do not count. That is the spare capacity of
    /// the results, and the allocations that small values share with the table.
    fn release_spare_memory(&mut self) {
        let Self::Finished { outcome: Outcome::Committed(results), .. } = self else { return };
        results.shrink_to_fit();
        for result in results {
            if let OpResult::Read(ReadResult { value: Some(value), .. }) = result
                && value.len() <= MAX_COPIED_VALUE_BYTES
            {
                *value = Bytes::copy_from_slice(value);
            }
        }
    }

    fn discard_bulky_results(&mut self) {
        let Self::Finished { outcome: Outcome::Committed(results), .. } = self else { return };
        results.truncate(MAX_SMALL_RESULTS);
        results.shrink_to_fit();
        for result in results {
            if result.value_bytes() > 0 {
                *result = OpResult::Discarded;
            }
        }
    }
}

/// The memory that the statuses point to, and an index of those that have bulky results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Contents {
    outcome_bytes: usize,
    result_bytes: usize,
    /// The `result_order` and the id of each status that has bulky results.
    by_result_order: BTreeSet<(u64, TxnId)>,
}

impl Contents {
    fn insert(&mut self, id: TxnId, status: &StoredStatus) {
        self.outcome_bytes += status.outcome_bytes();
        if let Some((order, bytes)) = status.bulky_results() {
            self.by_result_order.insert((order, id));
            self.result_bytes += bytes;
        }
    }

    fn remove(&mut self, id: TxnId, status: &StoredStatus) {
        self.outcome_bytes -= status.outcome_bytes();
        if let Some((order, bytes)) = status.bulky_results() {
            self.by_result_order.remove(&(order, id));
            self.result_bytes -= bytes;
        }
    }
}

/// The statuses of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredStatuses {
    sessions: ShardSessions<StoredStatus>,
    contents: Contents,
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

            if let StoredStatus::Finished { result_order, .. } = &mut status
                && let Some((newest, _)) = self.contents.by_result_order.last()
            {
                *result_order = newest.saturating_add(1);
            }
            status.release_spare_memory();
            self.contents.insert(id, &status);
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
        self.sessions.expire(expired, |id, status| {
            let StoredStatus::Finished { participants, .. } = status else { return true };
            let is_of_exec = participants.is_empty();
            if is_of_exec {
                self.contents.remove(id, status);
            }
            !is_of_exec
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

    /// Returns an estimate of the memory of all statuses.
    pub(crate) fn overhead(&self) -> Overhead {
        Overhead {
            session_bytes: (self.sessions.memory_bytes() + self.contents.outcome_bytes) as u64,
            cache_bytes: self.result_bytes() as u64,
            pending_bytes: 0,
        }
    }

    /// Returns the memory of the bulky results, in bytes.
    pub(crate) fn result_bytes(&self) -> usize {
        self.contents.result_bytes
    }

    /// Discards the oldest bulky results until the rest fit into `max_bytes`. The outcomes stay. Returns
    /// the bytes freed.
    pub(crate) fn trim_results(&mut self, max_bytes: usize) -> usize {
        let before = self.contents.result_bytes;
        while self.contents.result_bytes > max_bytes
            && let Some(&(_, id)) = self.contents.by_result_order.first()
        {
            self.sessions.update(id.client, |session| {
                let mut status = session.remove(id.seq).expect("an indexed status exists");
                self.contents.remove(id, &status);
                status.discard_bulky_results();
                self.contents.insert(id, &status);
                session.insert(id.seq, status);
            });
        }
        before - self.contents.result_bytes
    }
}
