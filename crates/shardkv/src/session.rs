//! What a shard remembers of clients, so that each request happens once: also when it comes again
//! after the shard has moved.
//!
//! There is one table for single operations and for transactions. A client says with each request
//! which of its numbers it may still ask about (its *floor*); what lies below is forgotten, and
//! refused if it ever comes again.

use std::collections::BTreeMap;

use paxosrsm::{ClientId, SeqNum};
use protocol::mutants;
use serde::{Deserialize, Serialize};
use shardmaster::{ExpiredClients, ShardId};

use crate::{AbortReason, OpResult, TxnId};

/// Answers that a shard remembers of one client, at most. Whoever has so many requests open that
/// nothing can be forgotten must wait for the oldest.
pub const MAX_RECORDS: usize = 1024;

/// How a request ended in a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestOutcome {
    /// It was done. What the operations in this shard were told.
    Committed(Vec<OpResult>),
    /// It was not, and never will be.
    Aborted(AbortReason),
}

impl RequestOutcome {
    /// Whether it was done.
    #[must_use]
    pub fn is_committed(&self) -> bool {
        matches!(self, Self::Committed(_))
    }
}

/// What is known of one request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestRecord {
    /// It voted yes and waits for the others.
    Prepared,
    /// It is over.
    Finished {
        /// How.
        outcome: RequestOutcome,
        /// Every shard of the transaction; empty if it was done at once, in one group.
        participants: Vec<ShardId>,
    },
}

/// One client, as one shard knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Nothing below will be asked again.
    pub first_incomplete: SeqNum,
    /// In the order of their numbers; a handful.
    pub records: Vec<(SeqNum, RequestRecord)>,
}

impl Session {
    fn find(&self, seq: SeqNum) -> Result<usize, usize> {
        self.records.binary_search_by_key(&seq, |(seq, _)| *seq)
    }
}

/// Every client that a shard knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sessions(BTreeMap<ClientId, Session>);

impl Sessions {
    /// What is known of a request.
    #[must_use]
    pub fn record(&self, id: TxnId) -> Option<&RequestRecord> {
        let session = self.0.get(&id.client)?;
        session.find(id.seq).ok().map(|index| &session.records[index].1)
    }

    /// Whether nothing more can be remembered of a client that will not ask again below `first_incomplete`. The
    /// oldest that it may ask about always has room: the others wait for it.
    #[must_use]
    pub fn is_full(&self, id: TxnId, first_incomplete: SeqNum) -> bool {
        id.seq > first_incomplete
            && self.0.get(&id.client).is_some_and(|session| {
                let first_kept =
                    session.records.partition_point(|(seq, _)| *seq < first_incomplete);
                session.records.len() - first_kept >= MAX_RECORDS
            })
    }

    /// The same for what says only that something will never happen. That must find room when
    /// nothing else does: whoever waits for it cannot go on without.
    #[must_use]
    pub fn is_full_for_aborts(&self, client: ClientId) -> bool {
        self.0.get(&client).is_some_and(|session| session.records.len() >= 2 * MAX_RECORDS)
    }

    /// Whether the client has said that it is done with this request.
    #[must_use]
    pub fn is_closed(&self, id: TxnId) -> bool {
        let below = self.0.get(&id.client).is_some_and(|session| id.seq < session.first_incomplete);
        below && !mutants::is_enabled("accepts-closed-requests")
    }

    /// The client will not ask about anything below `first_incomplete` again. What is prepared stays until it
    /// is settled, whatever its client says.
    pub fn close_below(&mut self, client: ClientId, first_incomplete: SeqNum) {
        let session = self.0.entry(client).or_default();
        if first_incomplete > session.first_incomplete {
            session.first_incomplete = first_incomplete;
            session.records.retain(|(seq, record)| {
                *seq >= first_incomplete || *record == RequestRecord::Prepared
            });
        }
    }

    /// Remembers a request, in place of what was known of it.
    pub fn set(&mut self, id: TxnId, record: RequestRecord) {
        let session = self.0.entry(id.client).or_default();
        let is_closed = id.seq < session.first_incomplete && record != RequestRecord::Prepared;
        match session.find(id.seq) {
            // Settled after its client had said that it needs no answer.
            Ok(index) if is_closed => drop(session.records.remove(index)),
            Ok(index) => session.records[index].1 = record,
            Err(_) if is_closed => {}
            Err(index) => session.records.insert(index, (id.seq, record)),
        }
    }

    /// Forgets a request; it was settled below its client's floor, or its client is gone.
    pub fn remove(&mut self, id: TxnId) {
        if let Some(session) = self.0.get_mut(&id.client)
            && let Ok(index) = session.find(id.seq)
        {
            session.records.remove(index);
        }
    }

    /// Forgets clients that are gone for ever. Transactions over several shards stay until everybody
    /// has settled them: another shard may still ask how they ended.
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

    /// Clients behind `after`, in order.
    pub fn iter_after(&self, after: ClientId) -> impl Iterator<Item = (ClientId, &Session)> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.0.range((Excluded(after), Unbounded)).map(|(client, session)| (*client, session))
    }

    /// A client as another owner of the shard knew it, or a part of that.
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
