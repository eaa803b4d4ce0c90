//! What a shard remembers of clients, so that each request happens once: also when it comes again
//! after the shard has moved.
//!
//! There is one table for single operations and for transactions. A client says with each request
//! which of its numbers it may still ask about (its *floor*); what lies below is forgotten, and
//! refused if it ever comes again.

use std::collections::BTreeMap;

use paxosrsm::{ClientId, RequestNo};
use protocol::planted;
use serde::{Deserialize, Serialize};
use shardmaster::{Expired, ShardId};

use crate::{Failure, Out, TxnId};

/// Answers that a shard remembers of one client, at most. Whoever has so many requests open that
/// nothing can be forgotten must wait for the oldest.
pub const MAX_RECORDS: usize = 1024;

/// How a request ended in a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Told {
    /// It was done. What the operations in this shard were told.
    Done(Vec<Out>),
    /// It was not, and never will be.
    Failed(Failure),
}

impl Told {
    /// Whether it was done.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self, Self::Done(_))
    }
}

/// What is known of one request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// It voted yes and waits for the others.
    Prepared,
    /// It is over.
    Finished {
        /// How.
        told: Told,
        /// Every shard of the transaction; empty if it was done at once, in one group.
        participants: Vec<ShardId>,
    },
}

/// One client, as one shard knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Nothing below will be asked again.
    pub floor: RequestNo,
    /// In the order of their numbers; a handful.
    pub records: Vec<(RequestNo, Record)>,
}

impl Session {
    fn find(&self, seq: RequestNo) -> Result<usize, usize> {
        self.records.binary_search_by_key(&seq, |(seq, _)| *seq)
    }
}

/// Every client that a shard knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sessions(BTreeMap<ClientId, Session>);

impl Sessions {
    /// What is known of a request.
    #[must_use]
    pub fn record(&self, id: TxnId) -> Option<&Record> {
        let session = self.0.get(&id.client)?;
        session.find(id.seq).ok().map(|at| &session.records[at].1)
    }

    /// Whether nothing more can be remembered of a client that will not ask again below `floor`. The
    /// oldest that it may ask about always has room: the others wait for it.
    #[must_use]
    pub fn is_full(&self, id: TxnId, floor: RequestNo) -> bool {
        id.seq > floor
            && self.0.get(&id.client).is_some_and(|session| {
                let kept = session.records.partition_point(|(seq, _)| *seq < floor);
                session.records.len() - kept >= MAX_RECORDS
            })
    }

    /// The same for what says only that something will never happen. That must find room when
    /// nothing else does: whoever waits for it cannot go on without.
    #[must_use]
    pub fn is_packed(&self, client: ClientId) -> bool {
        self.0.get(&client).is_some_and(|session| session.records.len() >= 2 * MAX_RECORDS)
    }

    /// Whether the client has said that it is done with this request.
    #[must_use]
    pub fn is_over(&self, id: TxnId) -> bool {
        let below = self.0.get(&id.client).is_some_and(|session| id.seq < session.floor);
        below && !planted::is("floor-lets-late-prepares-in")
    }

    /// The client will not ask about anything below `floor` again. What is prepared stays until it
    /// is settled, whatever its client says.
    pub fn raise(&mut self, client: ClientId, floor: RequestNo) {
        let session = self.0.entry(client).or_default();
        if floor > session.floor {
            session.floor = floor;
            session.records.retain(|(seq, record)| *seq >= floor || *record == Record::Prepared);
        }
    }

    /// Remembers a request, in place of what was known of it.
    pub fn set(&mut self, id: TxnId, record: Record) {
        let session = self.0.entry(id.client).or_default();
        let needless = id.seq < session.floor && record != Record::Prepared;
        match session.find(id.seq) {
            // Settled after its client had said that it needs no answer.
            Ok(at) if needless => drop(session.records.remove(at)),
            Ok(at) => session.records[at].1 = record,
            Err(_) if needless => {}
            Err(at) => session.records.insert(at, (id.seq, record)),
        }
    }

    /// Forgets a request; it was settled below its client's floor, or its client is gone.
    pub fn remove(&mut self, id: TxnId) {
        if let Some(session) = self.0.get_mut(&id.client)
            && let Ok(at) = session.find(id.seq)
        {
            session.records.remove(at);
        }
    }

    /// Forgets clients that are gone for ever. Transactions over several shards stay until everybody
    /// has settled them: another shard may still ask how they ended.
    pub fn expire(&mut self, expired: Expired) {
        let mut emptied = Vec::new();
        for (client, session) in self.0.range_mut(..expired.below) {
            session.records.retain(|(_, record)| match record {
                Record::Prepared => true,
                Record::Finished { participants, .. } => {
                    !participants.is_empty() && !planted::is("expiry-drops-finished-records")
                }
            });
            emptied.extend(session.records.is_empty().then_some(*client));
        }
        for client in emptied {
            self.0.remove(&client);
        }
    }

    /// Clients behind `after`, in order.
    pub fn behind(&self, after: ClientId) -> impl Iterator<Item = (ClientId, &Session)> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.0.range((Excluded(after), Unbounded)).map(|(client, session)| (*client, session))
    }

    /// A client as another owner of the shard knew it, or a part of that.
    pub fn adopt(
        &mut self,
        client: ClientId,
        floor: RequestNo,
        record: Option<(RequestNo, Record)>,
    ) {
        let session = self.0.entry(client).or_default();
        session.floor = session.floor.max(floor);
        if let Some((seq, record)) = record
            && let Err(at) = session.find(seq)
        {
            session.records.insert(at, (seq, record));
        }
    }
}
