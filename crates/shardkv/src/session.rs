//! Per-shard client sessions, which apply each request at most once, even across migrations.
//!
//! One table holds the records of single operations and of two-phase commits. Each request carries
//! the client's lowest unfinished sequence number, `first_incomplete`. Requests below it are
//! *closed*: their records are discarded, and late duplicates are refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use paxosrsm::{ClientId, SeqNum};
use serde::{Deserialize, Serialize};
use shardmaster::{ExpiredClients, ShardId};

use crate::{AbortReason, OpResult, ReadResult, TxnId};

/// The maximum number of records per client in one shard. At the limit, new requests are refused
/// until the client finishes its oldest request.
pub const MAX_RECORDS: usize = 1024;

/// The maximum total size of the `Get` results that one shard keeps to answer retried
/// transactions. Beyond this size, the oldest values become [`OpResult::Discarded`].
pub const MAX_KEPT_READ_BYTES: usize = 4 << 20;

/// The final outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestOutcome {
    /// The request was applied, with these results.
    Committed(Vec<OpResult>),
    /// The request was not applied and never will be.
    Aborted(AbortReason),
}

impl RequestOutcome {
    /// Returns whether the request was applied.
    #[must_use]
    pub fn is_committed(&self) -> bool {
        matches!(self, Self::Committed(_))
    }
}

/// A shard's record of one request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestRecord {
    /// The shard voted yes and waits for the decision.
    Prepared,
    /// The request was committed or aborted.
    Finished {
        /// The outcome, with the results of this shard's operations only.
        outcome: RequestOutcome,
        /// All shards of a two-phase commit. Empty for a single-group request.
        participants: Vec<ShardId>,
        /// The record's place in the order in which `Get` results are discarded, lowest first. It
        /// is stored here so that it migrates with the record.
        read_order: u64,
    },
}

impl RequestRecord {
    /// Creates the record of a finished request. [`ShardSessions::set`] assigns its `read_order`.
    #[must_use]
    pub fn finished(outcome: RequestOutcome, participants: Vec<ShardId>) -> Self {
        Self::Finished { outcome, participants, read_order: 0 }
    }

    /// Returns the order and total size of the read values, if the record holds any.
    fn kept_reads(&self) -> Option<(u64, usize)> {
        let Self::Finished { outcome: RequestOutcome::Committed(results), read_order, .. } = self
        else {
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
    fn insert(&mut self, id: TxnId, record: &RequestRecord) {
        if let Some((order, bytes)) = record.kept_reads() {
            self.by_order.insert((order, id));
            self.bytes += bytes;
        }
    }

    fn remove(&mut self, id: TxnId, record: &RequestRecord) {
        if let Some((order, bytes)) = record.kept_reads() {
            self.by_order.remove(&(order, id));
            self.bytes -= bytes;
        }
    }
}

/// One client's records in one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionState {
    /// The lowest sequence number that the client may still retry.
    pub first_incomplete: SeqNum,
    /// The records, sorted by sequence number. Usually only a few.
    pub records: Vec<(SeqNum, RequestRecord)>,
}

impl SessionState {
    fn find(&self, seq: SeqNum) -> Result<usize, usize> {
        self.records.binary_search_by_key(&seq, |(seq, _)| *seq)
    }
}

/// The sessions of all clients of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardSessions {
    /// A snapshot shares each session until that session changes.
    clients: BTreeMap<ClientId, Arc<SessionState>>,
    kept_reads: KeptReads,
}

impl ShardSessions {
    /// Returns the record of a request.
    #[must_use]
    pub fn record(&self, id: TxnId) -> Option<&RequestRecord> {
        let session = self.clients.get(&id.client)?;
        session.find(id.seq).ok().map(|index| &session.records[index].1)
    }

    /// Returns whether a record for `id` would exceed [`MAX_RECORDS`]. The client's oldest open
    /// request is always accepted, because the session cannot shrink until it finishes.
    #[must_use]
    pub fn is_full(&self, id: TxnId, first_incomplete: SeqNum) -> bool {
        id.seq > first_incomplete
            && self.clients.get(&id.client).is_some_and(|session| {
                let first_kept =
                    session.records.partition_point(|(seq, _)| *seq < first_incomplete);
                session.records.len() - first_kept >= MAX_RECORDS
            })
    }

    /// Returns whether the session can still record an abort. Aborts have a higher limit, so
    /// that a full session does not block the resolution of a transaction.
    #[must_use]
    pub fn can_record_abort(&self, client: ClientId) -> bool {
        self.clients.get(&client).is_none_or(|session| session.records.len() < 2 * MAX_RECORDS)
    }

    /// Returns whether the request is below its client's `first_incomplete`.
    #[must_use]
    pub fn is_closed(&self, id: TxnId) -> bool {
        self.clients.get(&id.client).is_some_and(|session| id.seq < session.first_incomplete)
    }

    /// Raises the client's `first_incomplete` and discards the records below it. Prepared
    /// transactions are kept until they are decided.
    pub fn close_below(&mut self, client: ClientId, first_incomplete: SeqNum) {
        let session = Arc::make_mut(self.clients.entry(client).or_default());
        if first_incomplete > session.first_incomplete {
            session.first_incomplete = first_incomplete;
            let closed = session.records.extract_if(.., |(seq, record)| {
                *seq < first_incomplete && *record != RequestRecord::Prepared
            });
            closed.for_each(|(seq, record)| self.kept_reads.remove(TxnId { client, seq }, &record));
        }
    }

    /// Inserts or replaces the record of a request.
    pub fn set(&mut self, id: TxnId, mut record: RequestRecord) {
        let session = Arc::make_mut(self.clients.entry(id.client).or_default());
        // The outcome of a request that the client has already closed is not needed.
        if id.seq < session.first_incomplete && record != RequestRecord::Prepared {
            return self.remove(id);
        }
        if let RequestRecord::Finished { read_order, .. } = &mut record
            && let Some((newest, _)) = self.kept_reads.by_order.last()
        {
            *read_order = newest.saturating_add(1);
        }
        self.kept_reads.insert(id, &record);
        match session.find(id.seq) {
            Ok(index) => {
                let old = std::mem::replace(&mut session.records[index].1, record);
                self.kept_reads.remove(id, &old);
            }
            Err(index) => session.records.insert(index, (id.seq, record)),
        }
        self.trim_reads(MAX_KEPT_READ_BYTES);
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
            let session = self.clients.get_mut(&id.client).expect("an indexed session exists");
            let index = session.find(id.seq).expect("an indexed record exists");
            let record = &mut Arc::make_mut(session).records[index].1;
            self.kept_reads.remove(id, record);
            if let RequestRecord::Finished { outcome: RequestOutcome::Committed(results), .. } =
                record
            {
                let reads = results.iter_mut().filter(|result| value_bytes(result) > 0);
                reads.for_each(|result| *result = OpResult::Discarded);
            }
        }
        before - self.kept_reads.bytes
    }

    /// Discards the record of a request.
    pub fn remove(&mut self, id: TxnId) {
        if let Some(session) = self.clients.get_mut(&id.client)
            && let Ok(index) = session.find(id.seq)
        {
            self.kept_reads.remove(id, &Arc::make_mut(session).records.remove(index).1);
        }
    }

    /// Discards the records of expired clients. Two-phase commit records are kept, because another
    /// participant may still need the decision.
    pub fn expire(&mut self, expired: ExpiredClients) {
        let mut emptied = Vec::new();
        for (client, session) in self.clients.range_mut(..expired.below) {
            let session = Arc::make_mut(session);
            let discarded = session.records.extract_if(.., |(_, record)| match record {
                RequestRecord::Prepared => false,
                RequestRecord::Finished { participants, .. } => participants.is_empty(),
            });
            for (seq, record) in discarded {
                self.kept_reads.remove(TxnId { client: *client, seq }, &record);
            }
            emptied.extend(session.records.is_empty().then_some(*client));
        }
        for client in emptied {
            self.clients.remove(&client);
        }
    }

    /// Returns the sessions of the clients with ids from `first` on, in order.
    pub fn iter_from(&self, first: ClientId) -> impl Iterator<Item = (ClientId, &SessionState)> {
        self.clients.range(first..).map(|(client, session)| (*client, &**session))
    }

    /// Adds session state copied from the shard's old owner.
    pub fn install(
        &mut self,
        client: ClientId,
        first_incomplete: SeqNum,
        record: Option<(SeqNum, RequestRecord)>,
    ) {
        let session = Arc::make_mut(self.clients.entry(client).or_default());
        session.first_incomplete = session.first_incomplete.max(first_incomplete);
        if let Some((seq, record)) = record
            && let Err(index) = session.find(seq)
        {
            self.kept_reads.insert(TxnId { client, seq }, &record);
            session.records.insert(index, (seq, record));
        }
    }
}
