//! A shard's stored response to each request that its client may still repeat.
//!
//! The stored responses belong to the shard, not to the group, and move with it. So whichever group
//! serves a key also knows the requests that were applied to it (Lee et al., *Implementing
//! Linearizability at Large Scale and Low Latency*, 2015).
//!
//! A stored response is discarded only when its request is refused from then on. Each request
//! carries its client's lowest unfinished sequence number, `first_incomplete`, which *closes* those
//! below it. And the shardmaster lets client ids *expire*.
//!
//! Suppose that request 5 waits for a group that is down, while requests 6 to 1,030 finish at this shard.
//! `first_incomplete` stays 5, and the session becomes full. The client then sends its exact
//! [`ClosedRequests`]: all below 1,032, except 5 and the refused request 1,031. An unfinished request
//! therefore never stops the other requests of its client.

mod client_map;
mod production;

use std::fmt;

use paxosrsm::{ClientId, SeqNum};
use serde::{Deserialize, Serialize};
use shardmaster::ExpiredClients;
use smallvec::SmallVec;

use client_map::ClientMap;

/// The maximum number of open requests that a [`ClosedRequests`] lists.
pub const MAX_OPEN_REQUESTS: usize = 65_536;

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

/// The requests that a client has declared finished.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedRequests {
    /// The requests with lower sequence numbers are closed.
    pub below: SeqNum,
    /// The lower sequence numbers that are still open, in order.
    pub except: Box<[SeqNum]>,
}

impl ClosedRequests {
    /// Returns the requests that a `first_incomplete` closes.
    #[must_use]
    pub fn below(first_incomplete: SeqNum) -> Self {
        Self { below: first_incomplete, except: Box::default() }
    }

    /// Returns whether the request is closed.
    #[must_use]
    pub fn contains(&self, seq: SeqNum) -> bool {
        seq < self.below && self.except.binary_search(&seq).is_err()
    }

    pub(crate) fn is_valid(&self) -> bool {
        self.except.len() <= MAX_OPEN_REQUESTS
            && self.except.iter().chain([&self.below]).is_sorted_by(|a, b| a < b)
    }

    /// Adds the requests of `other`. A delayed message therefore opens no closed request again.
    ///
    /// The new list is a part of the one with the higher `below`, so lists never add up.
    fn extend(&mut self, other: &Self) {
        let still_open = self.except.iter().filter(|seq| !other.contains(**seq));
        let newly_listed = other.except.iter().filter(|seq| **seq >= self.below);
        self.except = still_open.chain(newly_listed).copied().collect();
        self.below = self.below.max(other.below);
    }

    pub(crate) fn first_incomplete(&self) -> SeqNum {
        self.except.first().copied().unwrap_or(self.below)
    }
}

/// One client's stored responses in one shard. A higher layer stores its own type `R` in their place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(deserialize = "R: Deserialize<'de>"))]
pub struct Session<R> {
    closed: ClosedRequests,
    /// Sorted by sequence number. Usually there is one, which is stored inline.
    #[serde(deserialize_with = "table::read_collection::<_, (SeqNum, R), _>")]
    responses: SmallVec<(SeqNum, R), 1>,
}

impl<R> Session<R> {
    /// Returns the stored response to a request.
    #[must_use]
    pub fn response(&self, seq: SeqNum) -> Option<&R> {
        let (_, response) = &self.responses[self.find(seq).ok()?];
        Some(response)
    }

    /// Returns whether the client has declared the request finished.
    #[must_use]
    pub fn is_closed(&self, seq: SeqNum) -> bool {
        self.closed.contains(seq)
    }

    /// Returns whether a response for `seq` would exceed `max_responses`.
    ///
    /// The client's oldest open request is always accepted. So are the requests that the client has
    /// [listed](ClosedRequests::except) as open, and their stored responses do not count.
    #[must_use]
    pub fn is_full(&self, seq: SeqNum, first_incomplete: SeqNum, max_responses: usize) -> bool {
        let first_counted = first_incomplete.max(self.closed.below);
        let uncounted = self.responses.partition_point(|(seq, _)| *seq < first_counted);
        seq > first_counted && self.responses.len() - uncounted >= max_responses
    }

    /// Closes requests, and discards those of their stored responses that `should_keep` does not
    /// select.
    pub fn close(
        &mut self,
        closed: &ClosedRequests,
        mut should_keep: impl FnMut(SeqNum, &R) -> bool,
    ) {
        if closed.below > self.closed.first_incomplete() {
            self.closed.extend(closed);
            self.responses
                .retain(|(seq, response)| !closed.contains(*seq) || should_keep(*seq, response));
            self.release_spare_capacity();
        }
    }

    /// Stores the response to a request, unless it has one.
    pub fn insert(&mut self, seq: SeqNum, response: R) {
        if let Err(index) = self.find(seq) {
            self.responses.insert(index, (seq, response));
        }
    }

    /// Removes and returns the response to a request.
    pub fn remove(&mut self, seq: SeqNum) -> Option<R> {
        let index = self.find(seq).ok()?;
        let (_, response) = self.responses.remove(index);
        Some(response)
    }

    /// Returns all responses, sorted by sequence number.
    #[must_use]
    pub fn responses(&self) -> &[(SeqNum, R)] {
        &self.responses
    }

    fn find(&self, seq: SeqNum) -> Result<usize, usize> {
        self.responses.binary_search_by_key(&seq, |(seq, _)| *seq)
    }
}

/// Selects no response to keep. Only a higher layer needs one after its request is refused.
pub(crate) fn keep_none<Id, R>(_: Id, _: &R) -> bool {
    false
}

/// The sessions of all clients of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardSessions<R> {
    clients: ClientMap<Session<R>>,
    /// The sum of [`Session::heap_bytes`].
    heap_bytes: usize,
}

/// A part of a migrating session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionItem<R> {
    /// The session's client.
    pub client: ClientId,
    /// The session's closed requests if this is its first part, and otherwise none.
    pub closed: ClosedRequests,
    /// At most one stored response, with the sequence number of its request.
    pub response: Option<(SeqNum, R)>,
}

impl<R> Default for ShardSessions<R> {
    fn default() -> Self {
        Self { clients: ClientMap::new(), heap_bytes: 0 }
    }
}

impl<R: Clone> ShardSessions<R> {
    /// Returns the session of `client`, if it has used this shard.
    #[must_use]
    pub fn get(&self, client: ClientId) -> Option<&Session<R>> {
        self.clients.get(client)
    }

    /// Calls `change` with the session of `client`, which may be a new one.
    pub fn update<T>(&mut self, client: ClientId, change: impl FnOnce(&mut Session<R>) -> T) -> T {
        let new = || Session { closed: ClosedRequests::default(), responses: SmallVec::new() };
        let session = self.clients.get_or_insert_with(client, new);
        self.heap_bytes -= session.heap_bytes();
        let result = change(session);
        self.heap_bytes += session.heap_bytes();
        result
    }

    /// Returns the stored response to a request.
    #[must_use]
    pub fn response(&self, id: RequestId) -> Option<&R> {
        self.get(id.client)?.response(id.seq)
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

    /// Discards the sessions of expired clients, except the stored responses that `should_keep`
    /// selects.
    pub fn expire(
        &mut self,
        expired: ExpiredClients,
        mut should_keep: impl FnMut(RequestId, &R) -> bool,
    ) {
        let expired_clients: Vec<ClientId> =
            self.select(|client| expired.contains(client)).map(|(client, _)| client).collect();

        for client in expired_clients {
            let is_empty = self.update(client, |session| {
                session.responses.retain(|(seq, response)| {
                    should_keep(RequestId { client, seq: *seq }, response)
                });
                session.release_spare_capacity();
                if session.responses.is_empty() {
                    session.closed = ClosedRequests::default();
                }
                session.responses.is_empty()
            });
            if is_empty {
                self.clients.remove(client);
            }
        }
    }

    /// Returns the sessions as items for the shard's new owner, without the first `skip`.
    ///
    /// A session's first item has its closed requests, and usually its first response. But an item
    /// must fit into one command, which a large response nearly fills. So if
    /// [`ClosedRequests::except`] lists any request, the first item has no stored response.
    pub fn items(&self, skip: usize) -> impl Iterator<Item = SessionItem<R>> {
        let parts = self.iter().flat_map(|(client, Session { closed, responses })| {
            let mut responses = responses.iter();
            let first = if closed.except.is_empty() { responses.next() } else { None };
            let others = responses.map(move |response| (client, None, Some(response)));
            std::iter::once((client, Some(closed), first)).chain(others)
        });

        // The parts are references until here, so that the skipped responses are not cloned.
        parts.skip(skip).map(|(client, closed, response)| SessionItem {
            client,
            closed: closed.cloned().unwrap_or_default(),
            response: response.cloned(),
        })
    }

    /// Adds an item from the shard's old owner.
    pub fn install(&mut self, SessionItem { client, closed, response }: SessionItem<R>) {
        self.update(client, |session| {
            session.close(&closed, |_, _| true);
            if let Some((seq, response)) = response {
                session.insert(seq, response);
            }
        });
    }
}
