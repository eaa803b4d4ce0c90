//! Applies a client's write at most once, whichever groups its attempts reach.
//!
//! Only the group that serves the key's shard applies the write. In the same step it stores the
//! response in that shard, and the response moves with the shard. A retry therefore finds either a
//! group that answers `WrongGroup`, or the stored response.

use paxosrsm::SeqNum;

use super::Group;
use crate::{
    attachment::Attachment,
    command::{CloseRequest, Response, WriteRequest},
    session::{ClosedRequests, RequestId, Session, keep_none},
};

/// Handles one attempt of write `id`, so that all its attempts together take effect at most once.
///
/// `apply` performs the write and returns its response. If a higher layer holds the write back, `apply`
/// changes nothing and returns `None`. A client's requests can arrive in any order, and an attempt can
/// arrive long after the client has finished that request. The answer means:
///
/// - `Done`: the write was performed exactly once, and this was its response, even if a compare failed.
/// - `Refused`: the write was held back, and a retry can succeed. The higher layer tells the client why.
/// - `SessionFull`: no attempt was performed, because the session has [no room](Session::is_full) for
///   another response. A retry can succeed.
/// - `Closed`: this attempt was not performed, because the client had declared the request finished.
///
/// The session must not grow forever. With `first_incomplete`, the client declares all lower sequence
/// numbers finished. Once this write is performed, those requests must be [closed](Session::close),
/// and [none of their stored responses kept](keep_none).
fn write_once(
    session: &mut Session<kvpaxos::Response>,
    id: RequestId,
    first_incomplete: SeqNum,
    max_responses: usize,
    apply: impl FnOnce() -> Option<kvpaxos::Response>,
) -> Response {
    if let Some(response) = session.response(id.seq) {
        return Response::Done(response.clone());
    }
    if session.is_closed(id.seq) {
        return Response::Closed;
    }
    if session.is_full(id.seq, first_incomplete, max_responses) {
        return Response::SessionFull;
    }

    let Some(response) = apply() else { return Response::Refused };
    session.close(&ClosedRequests::below(first_incomplete), keep_none);
    session.insert(id.seq, response.clone());
    Response::Done(response)
}

impl<A: Attachment> Group<A> {
    /// Applies a write, or repeats its response if it was applied before.
    ///
    /// A higher layer can refuse a new write with `is_allowed`, which gets the shard's attachment and the
    /// key. The answer is then `Refused`, and nothing is stored, so a retry can succeed. But a client does
    /// not retry after `Refused`, so the higher layer must replace that answer with its own.
    pub fn write(
        &mut self,
        request: WriteRequest,
        is_allowed: impl FnOnce(&A, &[u8]) -> bool,
    ) -> Response {
        let Some(key) = request.key().cloned() else { return Response::Refused };
        let WriteRequest { id, first_incomplete, op } = request;
        let is_expired = self.is_expired(id.client);
        let max_responses = self.max_responses;

        let result = self.update_if_serving(self.map.shard_of(&key), |shard| {
            // The stored responses of an expired client may be gone, so its retry would look like a
            // new write.
            if is_expired {
                return Response::ClientExpired;
            }

            let apply = || {
                if !is_allowed(&shard.attachment, &key) {
                    return None;
                }
                shard.op_count.increment();
                Some(shard.changes.track(&mut shard.table, &key, |table| op.apply_to(table)))
            };
            shard.sessions.update(id.client, |session| {
                write_once(session, id, first_incomplete, max_responses, apply)
            })
        });
        result.unwrap_or_else(Response::WrongGroup)
    }

    /// Discards the stored responses of a client's closed requests.
    pub(crate) fn close(&mut self, request: CloseRequest) -> Response {
        let CloseRequest { client, closed, shards } = request;
        if !closed.is_valid() {
            return Response::Refused;
        }

        for shard in shards {
            // If the shard has moved, the client's next attempt finds the new owner.
            _ = self.update_if_serving(shard, |shard| {
                if shard.sessions.get(client).is_some() {
                    shard.sessions.update(client, |session| session.close(&closed, keep_none));
                }
                shard.attachment.close_requests(client, &closed);
            });
        }
        Response::Ok
    }

    /// Returns the response to a write that was applied before, if its shard is served here.
    #[must_use]
    pub fn stored_response(&self, request: &WriteRequest) -> Option<&kvpaxos::Response> {
        let shard = self.shard_for_key(request.key()?)?;
        shard.sessions.response(request.id)
    }
}
