//! Per-shard client sessions, which apply each request at most once, even across migrations.
//!
//! One table holds the records of single operations and of two-phase commits. Each request carries
//! the client's lowest unfinished sequence number, `first_incomplete`. Requests below it are
//! *closed*: their records are discarded, and late duplicates are refused.

use std::collections::BTreeMap;

use paxosrsm::{ClientId, SeqNum};
use protocol::mutants;
use serde::{Deserialize, Serialize};
use shardmaster::{ExpiredClients, ShardId};

use crate::{AbortReason, OpResult, TxnId};

/// The maximum number of records per client in one shard. At the limit, new requests are refused
/// until the client finishes its oldest request.
pub const MAX_RECORDS: usize = 1024;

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
    },
}

/// One client's records in one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The lowest sequence number that the client may still retry.
    pub first_incomplete: SeqNum,
    /// The records, sorted by sequence number. Usually only a few.
    pub records: Vec<(SeqNum, RequestRecord)>,
}

impl Session {
    fn find(&self, seq: SeqNum) -> Result<usize, usize> {
        self.records.binary_search_by_key(&seq, |(seq, _)| *seq)
    }
}

/// The sessions of all clients of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sessions(BTreeMap<ClientId, Session>);

impl Sessions {
    /// Returns the record of a request.
    #[must_use]
    pub fn record(&self, id: TxnId) -> Option<&RequestRecord> {
        let session = self.0.get(&id.client)?;
        session.find(id.seq).ok().map(|index| &session.records[index].1)
    }

    /// Returns whether a record for `id` would exceed [`MAX_RECORDS`]. The client's oldest open
    /// request is always accepted, because the session cannot shrink until it finishes.
    #[must_use]
    pub fn is_full(&self, id: TxnId, first_incomplete: SeqNum) -> bool {
        id.seq > first_incomplete
            && self.0.get(&id.client).is_some_and(|session| {
                let first_kept =
                    session.records.partition_point(|(seq, _)| *seq < first_incomplete);
                session.records.len() - first_kept >= MAX_RECORDS
            })
    }

    /// Returns whether the session has room to record an abort. Aborts have a higher limit, so
    /// that a full session does not block the resolution of a transaction.
    #[must_use]
    pub fn can_record_abort(&self, client: ClientId) -> bool {
        self.0.get(&client).is_none_or(|session| session.records.len() < 2 * MAX_RECORDS)
    }

    /// Returns whether the request is below its client's `first_incomplete`.
    #[must_use]
    pub fn is_closed(&self, id: TxnId) -> bool {
        let below = self.0.get(&id.client).is_some_and(|session| id.seq < session.first_incomplete);
        below && !mutants::is_enabled("accepts-closed-requests")
    }

    /// Raises the client's `first_incomplete` and discards the records below it. Prepared
    /// transactions are kept until they are decided.
    pub fn close_below(&mut self, client: ClientId, first_incomplete: SeqNum) {
        let session = self.0.entry(client).or_default();
        if first_incomplete > session.first_incomplete {
            session.first_incomplete = first_incomplete;
            session.records.retain(|(seq, record)| {
                *seq >= first_incomplete || *record == RequestRecord::Prepared
            });
        }
    }

    /// Inserts or replaces the record of a request.
    pub fn set(&mut self, id: TxnId, record: RequestRecord) {
        let session = self.0.entry(id.client).or_default();
        let is_closed = id.seq < session.first_incomplete && record != RequestRecord::Prepared;
        match session.find(id.seq) {
            // The client has already closed the request, so the outcome is not needed.
            Ok(index) if is_closed => drop(session.records.remove(index)),
            Ok(index) => session.records[index].1 = record,
            Err(_) if is_closed => {}
            Err(index) => session.records.insert(index, (id.seq, record)),
        }
    }

    /// Discards the record of a request.
    pub fn remove(&mut self, id: TxnId) {
        if let Some(session) = self.0.get_mut(&id.client)
            && let Ok(index) = session.find(id.seq)
        {
            session.records.remove(index);
        }
    }

    /// Discards the records of expired clients. Two-phase commit records are kept, because another
    /// participant may still need the decision.
    pub fn expire(&mut self, expired: ExpiredClients) {
        let mut emptied = Vec::new();
        for (client, session) in self.0.range_mut(..expired.below) {
            session.records.retain(|(_, record)| match record {
                RequestRecord::Prepared => true,
                RequestRecord::Finished { participants, .. } => {
                    !participants.is_empty()
                        && !mutants::is_enabled("expiry-drops-finished-records")
                }
            });
            emptied.extend(session.records.is_empty().then_some(*client));
        }
        for client in emptied {
            self.0.remove(&client);
        }
    }

    /// Returns the sessions of the clients with ids above `after`, in order.
    pub fn iter_after(&self, after: ClientId) -> impl Iterator<Item = (ClientId, &Session)> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.0.range((Excluded(after), Unbounded)).map(|(client, session)| (*client, session))
    }

    /// Adds session state copied from the shard's old owner.
    pub fn install(
        &mut self,
        client: ClientId,
        first_incomplete: SeqNum,
        record: Option<(SeqNum, RequestRecord)>,
    ) {
        let session = self.0.entry(client).or_default();
        session.first_incomplete = session.first_incomplete.max(first_incomplete);
        if let Some((seq, record)) = record
            && let Err(index) = session.find(seq)
        {
            session.records.insert(index, (seq, record));
        }
    }
}
