//! The ids of a client's unfinished requests. Does no I/O.
//!
//! A shard may forget a request as soon as the client has *closed* its id, so closing an id too early
//! loses data. Each open id therefore has exactly one [`OpenRequest`], and closing the id consumes
//! that value.

#![deny(clippy::disallowed_methods)]

mod unreported;

use std::collections::BTreeSet;

use paxosrsm::{ClientId, SeqNum};
use shardmaster::ShardId;

use crate::session::{ClosedRequests, MAX_OPEN_REQUESTS, RequestId};
use unreported::Unreported;

/// The right to close one request id. It cannot be copied.
///
/// Dropping it is safe: the id stays open, and the shards keep the stored response to this one
/// request until its client id expires.
///
/// Code that has given the value away cannot close the id:
///
/// ```compile_fail,E0382
/// fn close_early(clerk: &mut shardkv::clerk::Clerk, hand_over: fn(shardkv::layer::OpenRequest)) {
///     let open = clerk.open_request().unwrap();
///     hand_over(open);
///     clerk.close_request(open);
/// }
/// ```
#[derive(Debug, PartialEq, Eq)]
pub struct OpenRequest {
    id: RequestId,
    /// The shards that may have a stored response to the request.
    shards: Vec<ShardId>,
}

impl OpenRequest {
    /// Returns the id, for use in messages.
    #[must_use]
    pub fn id(&self) -> RequestId {
        self.id
    }

    /// Names the shards that may store a response to the request, so that they are told when it is
    /// closed.
    pub fn set_shards(&mut self, shards: Vec<ShardId>) {
        self.shards = shards;
    }
}

/// A client's unfinished requests, including those under its earlier client ids.
#[derive(Debug, Default)]
pub struct OpenRequests {
    client: Option<ClientId>,
    last_seq: SeqNum,
    ids: BTreeSet<RequestId>,
    unreported: Unreported,
}

impl OpenRequests {
    /// Opens the next id, or returns `None` if there is no client id yet.
    pub(crate) fn open(&mut self) -> Option<OpenRequest> {
        let client = self.client?;
        self.last_seq.0 += 1;
        let id = RequestId { client, seq: self.last_seq };
        self.ids.insert(id);
        Some(OpenRequest { id, shards: Vec::new() })
    }

    pub(crate) fn close(&mut self, OpenRequest { id, shards }: OpenRequest) {
        if self.ids.remove(&id) && !shards.is_empty() {
            self.note_finished(id, shards);
        }
    }

    /// Returns whether this client has opened `id`, and has not closed it.
    #[must_use]
    pub fn contains(&self, id: RequestId) -> bool {
        self.ids.contains(&id)
    }

    /// Returns the lowest open sequence number under the client id of `id`.
    ///
    /// If `id` is not open here, it may belong to another client, of whose requests this client knows
    /// nothing. The result is then 0, which closes no request.
    #[must_use]
    pub fn first_incomplete(&self, id: RequestId) -> SeqNum {
        if !self.contains(id) {
            return SeqNum(0);
        }
        self.under(id.client).next().unwrap_or_default()
    }

    /// Returns all closed requests of `client`, which must have an open one.
    pub(crate) fn closed(&self, client: ClientId) -> ClosedRequests {
        self.closed_up_to(client, self.last_seq)
    }

    /// Returns the closed requests of `client` whose numbers are at most `last`. If `last` is 7, and 3
    /// and 5 are open, the result is "below 8, except 3 and 5".
    fn closed_up_to(&self, client: ClientId, last: SeqNum) -> ClosedRequests {
        let mut open = self.under(client).take_while(|seq| *seq <= last);
        let except = open.by_ref().take(MAX_OPEN_REQUESTS).collect();
        // `except` has a limited length. If an open request does not fit, only requests below that
        // request count as closed.
        let below = open.next().unwrap_or(SeqNum(last.0 + 1));
        ClosedRequests { below, except }
    }

    /// Returns the open sequence numbers under one client id, in order.
    fn under(&self, client: ClientId) -> impl Iterator<Item = SeqNum> {
        let ids = self.ids.range(RequestId { client, seq: SeqNum(0) }..);
        ids.take_while(move |id| id.client == client).map(|id| id.seq)
    }

    pub(crate) fn client_id(&self) -> Option<ClientId> {
        self.client
    }

    pub(crate) fn set_client_id(&mut self, client: ClientId) {
        self.client = Some(client);
        // The id of a dropped `OpenRequest` stays open. So that such ids do not pile up, forget all ids
        // of earlier client ids. That closes no request: a forgotten request now carries a
        // `first_incomplete` of 0.
        if self.ids.len() > MAX_OPEN_REQUESTS {
            self.ids.retain(|id| id.client == client);
            self.unreported.forget_all_but(client);
        }
    }
}
