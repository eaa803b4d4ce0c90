//! Applies a client's write at most once, whichever groups its attempts reach.
//!
//! Only the group that serves the key's shard applies the write. In the same step it records the
//! response in that shard, and the record moves with the shard. A retry therefore finds either a
//! group that answers `WrongGroup`, or the record.

use super::Group;
use crate::{
    Attachment, CloseRequest, ClosedRequests, Response, Shard, WriteRequest, session::keep_none,
};

impl<A: Attachment> Shard<A> {
    /// [Applies](kvpaxos::Command::apply_to) a new write and records its response, whatever that is.
    /// A retry gets that response.
    ///
    /// A write without a record is not applied if it is `Closed`, else if it gets `SessionFull`, else if
    /// `is_allowed` has it `Refused`. One that is applied closes the requests below `first_incomplete`,
    /// is [tracked](crate::shard::ChangeTracker::track) for a migration, and is
    /// [counted](Self::count_operation) as load.
    fn write_once(
        &mut self,
        key: &[u8],
        WriteRequest { id, first_incomplete, op }: WriteRequest,
        max_records: usize,
        is_allowed: impl FnOnce(&A, &[u8]) -> bool,
    ) -> Response {
        let session = self.sessions.open(id.client);
        if let Some(response) = session.record(id.seq) {
            return Response::Done(response.clone());
        }
        if session.is_closed(id.seq) {
            return Response::Closed;
        }
        if session.is_full(id.seq, first_incomplete, max_records) {
            return Response::SessionFull;
        }
        if !is_allowed(&self.attachment, key) {
            return Response::Refused;
        }
        let response = self.changes.track(&mut self.table, key, |table| op.apply_to(table));
        session.close(&ClosedRequests::below(first_incomplete), keep_none);
        session.insert(id.seq, response.clone());
        self.count_operation();
        Response::Done(response)
    }
}

impl<A: Attachment> Group<A> {
    /// Applies a write, or repeats its response if it was applied before.
    ///
    /// A higher layer can refuse a new write with `is_allowed`, which gets the key. Nothing is then
    /// recorded, so a retry can succeed.
    pub fn write(
        &mut self,
        request: WriteRequest,
        is_allowed: impl FnOnce(&A, &[u8]) -> bool,
    ) -> Response {
        let Some(key) = request.key().cloned() else { return Response::Refused };
        let (is_expired, max_records) = (self.is_expired(request.id.client), self.max_records);
        self.update_if_serving(self.map.shard_of(&key), |shard| match is_expired {
            true => Response::ClientExpired,
            false => shard.write_once(&key, request, max_records, is_allowed),
        })
        .unwrap_or_else(Response::WrongGroup)
    }

    /// Discards the records of a client's closed requests.
    pub(crate) fn close(&mut self, request: CloseRequest) -> Response {
        let CloseRequest { client, closed, shards } = request;
        if !closed.is_valid() {
            return Response::Refused;
        }
        for shard in shards {
            // If the shard has moved, the client's next attempt finds the new owner.
            _ = self.update_if_serving(shard, |shard| {
                if shard.sessions.get(client).is_some() {
                    shard.sessions.open(client).close(&closed, keep_none);
                }
                shard.attachment.close_requests(client, &closed);
            });
        }
        Response::Ok
    }

    /// Returns the response to a write that was applied before, if its shard is served here.
    #[must_use]
    pub fn recorded_response(&self, request: &WriteRequest) -> Option<&kvpaxos::Response> {
        self.shard_for_key(request.key()?)?.sessions.record(request.id)
    }
}
