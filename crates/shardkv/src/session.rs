//! A shard's record of each request that its client may still repeat.
//!
//! The records belong to the shard, not to the group, and move with it. So whichever group serves a
//! key also knows the requests that were applied to it (Lee et al., *Implementing Linearizability at
//! Large Scale and Low Latency*, 2015).
//!
//! A record is discarded only when its request is refused from then on. Each request carries its
//! client's lowest unfinished sequence number, `first_incomplete`, which *closes* those below it. And
//! the shardmaster lets client ids *expire*.

mod client_map;

use std::fmt;

use paxosrsm::{ClientId, SeqNum};
use serde::{Deserialize, Serialize};
use shardmaster::ExpiredClients;
use smallvec::SmallVec;

use client_map::ClientMap;

/// The maximum number of records per client in one shard. At the limit, new requests are refused
/// until the client finishes its oldest request.
pub const MAX_RECORDS: usize = 1024;

/// Identifies a request. A resent request keeps its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// The client that issued it.
    pub client: ClientId,
    /// The client's sequence number.
    pub seq: SeqNum,
}

impl RequestId {
    /// A placeholder that matches no request, because client ids start at 1.
    pub const NONE: Self = Self { client: ClientId::lowest(0), seq: SeqNum(0) };

    /// Returns whether a client can have issued the id.
    #[must_use]
    pub fn is_valid(self) -> bool {
        self.client.number > 0 && self.seq.0 > 0
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.client, self.seq.0)
    }
}

/// One client's records in one shard. The record `R` of a write is its response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(deserialize = "R: Deserialize<'de>"))]
pub struct Session<R> {
    /// The lowest sequence number that the client may still retry.
    first_incomplete: SeqNum,
    /// Sorted by sequence number. Usually there is one, which is stored inline.
    #[serde(deserialize_with = "table::read_collection::<_, (SeqNum, R), _>")]
    records: SmallVec<[(SeqNum, R); 1]>,
}

impl<R> Session<R> {
    /// Returns the record of a request.
    #[must_use]
    pub fn record(&self, seq: SeqNum) -> Option<&R> {
        self.find(seq).ok().map(|index| &self.records[index].1)
    }

    /// Returns whether the client has declared the request finished.
    #[must_use]
    pub fn is_closed(&self, seq: SeqNum) -> bool {
        seq < self.first_incomplete
    }

    /// Returns whether a record for `seq` would exceed [`MAX_RECORDS`]. The client's oldest open
    /// request is always accepted, because the session cannot shrink until it finishes.
    #[must_use]
    pub fn is_full(&self, seq: SeqNum, first_incomplete: SeqNum) -> bool {
        let first_kept = self.records.partition_point(|(seq, _)| *seq < first_incomplete);
        seq > first_incomplete && self.records.len() - first_kept >= MAX_RECORDS
    }

    /// Closes the requests below `first_incomplete`, and discards those of their records that
    /// `should_keep` does not select.
    pub fn close_below(
        &mut self,
        first_incomplete: SeqNum,
        mut should_keep: impl FnMut(SeqNum, &R) -> bool,
    ) {
        if first_incomplete > self.first_incomplete {
            self.first_incomplete = first_incomplete;
            self.records
                .retain(|(seq, record)| *seq >= first_incomplete || should_keep(*seq, record));
        }
    }

    /// Stores the record of a request, unless it has one.
    pub fn insert(&mut self, seq: SeqNum, record: R) {
        if let Err(index) = self.find(seq) {
            self.records.insert(index, (seq, record));
        }
    }

    /// Removes and returns the record of a request.
    pub fn remove(&mut self, seq: SeqNum) -> Option<R> {
        self.find(seq).ok().map(|index| self.records.remove(index).1)
    }

    /// Returns all records, sorted by sequence number.
    #[must_use]
    pub fn records(&self) -> &[(SeqNum, R)] {
        &self.records
    }

    fn find(&self, seq: SeqNum) -> Result<usize, usize> {
        self.records.binary_search_by_key(&seq, |(seq, _)| *seq)
    }
}

/// Selects no record to keep. Only a higher layer needs one after its request is refused.
pub(crate) fn keep_none<Id, R>(_: Id, _: &R) -> bool {
    false
}

/// The sessions of all clients of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardSessions<R> {
    clients: ClientMap<Session<R>>,
}

/// A part of a migrating session: its client, its `first_incomplete`, and one record if it has any.
pub type SessionItem<R> = (ClientId, SeqNum, Option<(SeqNum, R)>);

impl<R> Default for ShardSessions<R> {
    fn default() -> Self {
        Self { clients: ClientMap::new() }
    }
}

impl<R: Clone> ShardSessions<R> {
    /// Returns the session of `client`, if it has used this shard.
    #[must_use]
    pub fn get(&self, client: ClientId) -> Option<&Session<R>> {
        self.clients.get(client)
    }

    /// Returns the session of `client`, which may be a new one.
    pub fn open(&mut self, client: ClientId) -> &mut Session<R> {
        let new = || Session { first_incomplete: SeqNum(0), records: SmallVec::new() };
        self.clients.get_or_insert_with(client, new)
    }

    /// Returns the record of a request.
    #[must_use]
    pub fn record(&self, id: RequestId) -> Option<&R> {
        self.get(id.client)?.record(id.seq)
    }

    /// Returns the sessions in the order of their clients.
    pub fn iter(&self) -> impl Iterator<Item = (ClientId, &Session<R>)> {
        self.select(|_| true)
    }

    /// Returns the sessions of the selected clients, in order.
    pub fn select(
        &self,
        is_selected: impl Fn(ClientId) -> bool,
    ) -> impl Iterator<Item = (ClientId, &Session<R>)> {
        self.clients.sorted(is_selected).into_iter()
    }

    /// Discards the sessions of expired clients, except the records that `should_keep` selects.
    pub fn expire(
        &mut self,
        expired: ExpiredClients,
        mut should_keep: impl FnMut(RequestId, &R) -> bool,
    ) {
        let sessions = self.select(|client| expired.contains(client));
        for client in Vec::from_iter(sessions.map(|(client, _)| client)) {
            let records = &mut self.open(client).records;
            records.retain(|(seq, record)| should_keep(RequestId { client, seq: *seq }, record));
            if records.is_empty() {
                self.clients.remove(client);
            }
        }
    }

    /// Returns the sessions as items for the shard's new owner, without the first `skip`.
    pub fn items(&self, skip: usize) -> impl Iterator<Item = SessionItem<R>> {
        let indexes = self.iter().flat_map(|(client, session)| {
            (0..session.records.len().max(1)).map(move |index| (client, session, index))
        });
        indexes.skip(skip).map(|(client, session, index)| {
            (client, session.first_incomplete, session.records.get(index).cloned())
        })
    }

    /// Adds an item from the shard's old owner.
    pub fn install(&mut self, (client, first_incomplete, record): SessionItem<R>) {
        let session = self.open(client);
        session.first_incomplete = session.first_incomplete.max(first_incomplete);
        if let Some((seq, record)) = record {
            session.insert(seq, record);
        }
    }
}
