//! What the [`Clerk`](crate::clerk::Clerk) needs to know of a request, and this layer's requests.

use bytes::Bytes;
use paxosrsm::Codec;
use shardmaster::{Gid, ShardId};

use crate::{
    clerk::open_requests::OpenRequests,
    command::{CloseRequest, Command, Query, QueryResult, Response, WriteRequest, WrongGroup},
    session::RequestId,
};

/// A command or query that a clerk can route and repeat. It may be delivered more than once.
pub trait Request: Send {
    /// The decoded reply.
    type Reply: Send;

    /// Returns where the request must go.
    fn route(&self) -> Route;

    /// Returns whether it goes through the log.
    fn is_command(&self) -> bool;

    /// Returns the bytes of the next attempt, or `None` if the request exceeds a limit.
    fn next_attempt(&mut self, open: &OpenRequests) -> Option<Bytes>;

    /// Decodes a reply and says what it means, or returns `None` if it is malformed.
    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, Self::Reply)>;

    /// Returns the request's id if the clerk is to assign it, and to close it at the end. It starts
    /// as [`RequestId::NONE`].
    fn assigned_id(&mut self) -> Option<&mut RequestId> {
        None
    }

    /// Returns whether it counts toward [`max_waiting_calls`](crate::Limits::max_waiting_calls), because a
    /// leader may hold it until another request arrives.
    fn may_wait(&self) -> bool {
        false
    }

    /// Called when a leader has answered [`Busy`](paxosrsm::RequestError::Busy).
    fn on_busy(&mut self) {}

    /// Called when an attempt of a command has ended without saying whether it was applied.
    fn on_unknown_outcome(&mut self) {}

    /// Returns whether the caller may repeat it in [parts](crate::clerk::Step::Split). If not, its outcome is unknown.
    fn can_split(&self) -> bool {
        true
    }
}

/// The destination of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// The group that serves this key.
    Key(Bytes),
    /// The group that serves all these shards.
    AllOf(Vec<ShardId>),
    /// The presumed owner of these shards, which answers for each that it serves.
    EachOf(Vec<ShardId>),
    /// This group, whichever shards it serves.
    Group(Gid),
}

/// What a reply means for the clerk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyKind {
    /// The reply goes to the caller.
    Done,
    /// This attempt was not applied, and a later one may be.
    Retry,
    /// As [`Response::WrongGroup`].
    WrongGroup(WrongGroup),
    /// As [`Response::ClientExpired`].
    ClientExpired,
    /// As [`Response::SessionFull`]. Carries the id of the refused request.
    SessionFull(RequestId),
    /// As [`Response::Closed`].
    Closed,
    /// As [`Response::Refused`].
    Refused,
}

impl Request for WriteRequest {
    type Reply = Response;

    fn route(&self) -> Route {
        Route::Key(self.op.key().cloned().unwrap_or_default())
    }

    fn is_command(&self) -> bool {
        true
    }

    fn next_attempt(&mut self, open: &OpenRequests) -> Option<Bytes> {
        self.first_incomplete = open.first_incomplete(self.id);
        self.op.is_within_limits().then(|| self.to_bytes())
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, Response)> {
        let response = Response::decode(bytes)?;
        let kind = match response {
            Response::Done(_) => ReplyKind::Done,
            Response::WrongGroup(hints) => ReplyKind::WrongGroup(hints),
            Response::ClientExpired => ReplyKind::ClientExpired,
            Response::SessionFull => ReplyKind::SessionFull(self.id),
            Response::Closed => ReplyKind::Closed,
            Response::Refused | Response::Ok | Response::ConfigNotReached => ReplyKind::Refused,
        };
        Some((kind, response))
    }

    fn assigned_id(&mut self) -> Option<&mut RequestId> {
        Some(&mut self.id)
    }

    fn may_wait(&self) -> bool {
        true
    }
}

impl Request for CloseRequest {
    type Reply = ();

    fn route(&self) -> Route {
        Route::EachOf(self.shards.clone())
    }

    fn is_command(&self) -> bool {
        true
    }

    fn next_attempt(&mut self, _: &OpenRequests) -> Option<Bytes> {
        Some(Command::Close(self.clone()).to_bytes())
    }

    fn on_reply(&mut self, _: &Bytes) -> Option<(ReplyKind, ())> {
        Some((ReplyKind::Done, ()))
    }
}

/// A [`Query::Get`] of this key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Get(pub Bytes);

impl Request for Get {
    type Reply = QueryResult;

    fn route(&self) -> Route {
        Route::Key(self.0.clone())
    }

    fn is_command(&self) -> bool {
        false
    }

    fn next_attempt(&mut self, _: &OpenRequests) -> Option<Bytes> {
        Some(Query::Get(self.0.clone()).to_bytes())
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, QueryResult)> {
        let result = QueryResult::decode(bytes)?;
        let kind = match result {
            QueryResult::WrongGroup(hints) => ReplyKind::WrongGroup(hints),
            _ => ReplyKind::Done,
        };
        Some((kind, result))
    }

    fn may_wait(&self) -> bool {
        true
    }
}

/// A query about a group as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupQuery {
    /// The group to ask.
    pub gid: Gid,
    /// The query.
    pub query: Query,
}

impl Request for GroupQuery {
    type Reply = QueryResult;

    fn route(&self) -> Route {
        Route::Group(self.gid)
    }

    fn is_command(&self) -> bool {
        false
    }

    fn next_attempt(&mut self, _: &OpenRequests) -> Option<Bytes> {
        Some(self.query.to_bytes())
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, QueryResult)> {
        Some((ReplyKind::Done, QueryResult::decode(bytes)?))
    }
}
