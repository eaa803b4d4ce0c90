//! A shard's record of each transaction, in [sessions](ShardSessions) like those of plain writes.
//!
//! Votes and the outcomes of `Exec`s share one table, because a coordinator prepares or fences under
//! the id of an `Exec` whose reply it lacks. With two tables, the transaction could be applied twice.
//!
//! A yes vote stays until the decision, even if its client closes it. And a decision outlives its
//! client, because another participant may still need it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use shardkv::{
    ClientId, SeqNum, ShardId,
    layer::{ClosedRequests, SessionItem, ShardSessions},
};
use shardmaster::ExpiredClients;

use crate::{AbortReason, OpResult, ReadResult, TxnId};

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
}

/// A shard's record of one request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnRecord {
    /// The shard voted yes and waits for the decision.
    Prepared,
    /// The request was committed or aborted.
    Finished {
        /// The outcome, with the results of this shard's operations only.
        outcome: Outcome,
        /// All shards of a two-phase commit. Empty for a single-group request.
        participants: Vec<ShardId>,
        /// The record's place in the order in which `Get` results are discarded, lowest first. It
        /// is stored here so that it migrates with the record.
        read_order: u64,
    },
}

impl TxnRecord {
    /// Creates the record of a finished request. [`TxnRecords::set`] assigns its `read_order`.
    #[must_use]
    pub fn finished(outcome: Outcome, participants: Vec<ShardId>) -> Self {
        Self::Finished { outcome, participants, read_order: 0 }
    }

    /// Returns the order and total size of the read values, if the record holds any.
    fn kept_reads(&self) -> Option<(u64, usize)> {
        let Self::Finished { outcome: Outcome::Committed(results), read_order, .. } = self else {
            return None;
        };
        let bytes = results.iter().map(value_bytes).sum();
        (bytes > 0).then_some((*read_order, bytes))
    }
}

fn value_bytes(result: &OpResult) -> usize {
    match result {
        OpResult::Read(ReadResult { value: Some(value), .. }) => value.len(),
        _ => 0,
    }
}

/// An index of the records that hold read values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct KeptReads {
    by_order: BTreeSet<(u64, TxnId)>,
    bytes: usize,
}

impl KeptReads {
    fn insert(&mut self, id: TxnId, record: &TxnRecord) {
        if let Some((order, bytes)) = record.kept_reads() {
            self.by_order.insert((order, id));
            self.bytes += bytes;
        }
    }

    fn remove(&mut self, id: TxnId, record: &TxnRecord) {
        if let Some((order, bytes)) = record.kept_reads() {
            self.by_order.remove(&(order, id));
            self.bytes -= bytes;
        }
    }
}

/// The records of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnRecords {
    sessions: ShardSessions<TxnRecord>,
    kept_reads: KeptReads,
}

impl TxnRecords {
    /// Returns the records by client.
    #[must_use]
    pub fn sessions(&self) -> &ShardSessions<TxnRecord> {
        &self.sessions
    }

    /// Returns the record of a transaction.
    #[must_use]
    pub fn record(&self, id: TxnId) -> Option<&TxnRecord> {
        self.sessions.record(id)
    }

    pub(crate) fn is_closed(&self, id: TxnId) -> bool {
        self.sessions.get(id.client).is_some_and(|session| session.is_closed(id.seq))
    }

    /// Discards the records of closed requests. Prepared transactions are kept until they are decided.
    pub fn close(&mut self, client: ClientId, closed: &ClosedRequests) {
        self.sessions.open(client).close(closed, |seq, record| {
            self.kept_reads.remove(TxnId { client, seq }, record);
            *record == TxnRecord::Prepared
        });
    }

    /// [Closes](Self::close) the requests below the client's `first_incomplete`.
    pub fn close_below(&mut self, client: ClientId, first_incomplete: SeqNum) {
        self.close(client, &ClosedRequests::below(first_incomplete));
    }

    /// Inserts or replaces the record of a transaction.
    pub fn set(&mut self, id: TxnId, mut record: TxnRecord) {
        let session = self.sessions.open(id.client);
        if let Some(old) = session.remove(id.seq) {
            self.kept_reads.remove(id, &old);
        }
        // The outcome of a request that the client has already closed is not needed.
        if session.is_closed(id.seq) && record != TxnRecord::Prepared {
            return;
        }
        if let TxnRecord::Finished { read_order, .. } = &mut record
            && let Some((newest, _)) = self.kept_reads.by_order.last()
        {
            *read_order = newest.saturating_add(1);
        }
        self.kept_reads.insert(id, &record);
        session.insert(id.seq, record);
    }

    pub(crate) fn remove(&mut self, id: TxnId) {
        if let Some(record) = self.sessions.open(id.client).remove(id.seq) {
            self.kept_reads.remove(id, &record);
        }
    }

    /// Discards the outcomes of expired clients' `Exec`s.
    pub(crate) fn expire(&mut self, expired: ExpiredClients) {
        self.sessions.expire(expired, |id, record| {
            let TxnRecord::Finished { participants, .. } = record else { return true };
            let is_of_exec = participants.is_empty();
            if is_of_exec {
                self.kept_reads.remove(id, record);
            }
            !is_of_exec
        });
    }

    /// Adds an item from the shard's old owner.
    pub(crate) fn install(&mut self, item: SessionItem<TxnRecord>) {
        if let (client, _, Some((seq, ref record))) = item
            && self.record(TxnId { client, seq }).is_none()
        {
            self.kept_reads.insert(TxnId { client, seq }, record);
        }
        self.sessions.install(item);
    }

    /// Returns the total size of the stored results of `Get`s.
    pub(crate) fn read_bytes(&self) -> usize {
        self.kept_reads.bytes
    }

    /// Discards the oldest stored results of `Get`s until the rest fit into `max_bytes`. The records
    /// stay. Returns the bytes freed.
    pub(crate) fn trim_reads(&mut self, max_bytes: usize) -> usize {
        let before = self.kept_reads.bytes;
        while self.kept_reads.bytes > max_bytes
            && let Some(&(_, id)) = self.kept_reads.by_order.first()
        {
            let session = self.sessions.open(id.client);
            let mut record = session.remove(id.seq).expect("an indexed record exists");
            self.kept_reads.remove(id, &record);
            if let TxnRecord::Finished { outcome: Outcome::Committed(results), .. } = &mut record {
                let reads = results.iter_mut().filter(|result| value_bytes(result) > 0);
                reads.for_each(|result| *result = OpResult::Discarded);
            }
            session.insert(id.seq, record);
        }
        before - self.kept_reads.bytes
    }
}
