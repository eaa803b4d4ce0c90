//! Tells the clerk of `shardkv` how to route and repeat the requests of transactions.

use bytes::Bytes;
use paxosrsm::Codec;
use shardkv::{
    Gid, SeqNum, ShardId,
    layer::{OpenRequests, ReplyKind, Request, Route},
};

use crate::{
    command::{Command, Query, QueryResult, Response, TxnStart},
    txn::{MiniTransaction, TxnId},
};

/// A request for the group that serves all its shards. It may be delivered more than once.
#[derive(Clone, Debug, PartialEq)]
pub enum ShardRequest {
    /// A command for these shards. Before each attempt, the clerk sets its `first_incomplete` to
    /// the client's lowest unfinished sequence number.
    Command(Vec<ShardId>, Command),
    /// A query for these shards.
    Query(Vec<ShardId>, Query),
    /// A query for a specific group, whichever shards it serves.
    GroupQuery(Gid, Query),
    /// An `Exec` that touches only this key. See [`one_key`](Self::one_key).
    OneKey(Bytes, Command),
}

/// The reply to a [`ShardRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum ShardReply {
    /// The reply to a command.
    Response(Response),
    /// The reply to a query.
    QueryResult(QueryResult),
    /// The shards that the request lists are in several groups. An earlier attempt may have been
    /// applied, so repeat the request in parts, under the same id.
    Split,
}

impl ShardRequest {
    /// Creates the request for a transaction on one key. No migration can split it, so it needs no
    /// coordinator, and the clerk assigns its id.
    ///
    /// # Panics
    ///
    /// If `body` has several keys.
    #[must_use]
    pub fn one_key(body: MiniTransaction, start: impl Into<TxnStart>) -> Self {
        let key = body.keys().next().cloned().unwrap_or_default();
        assert!(body.keys().all(|other| *other == key), "the transaction has several keys");

        let exec = Command::Exec {
            leader_time: body.time_placeholder(),
            id: TxnId::NONE,
            first_incomplete: SeqNum(0),
            body,
            start: start.into(),
        };
        Self::OneKey(key, exec)
    }
}

impl Request for ShardRequest {
    type Reply = ShardReply;

    fn route(&self) -> Route {
        match self {
            Self::Command(shards, Command::Exec { .. }) | Self::Query(shards, _) => {
                Route::AllOf(shards.clone())
            }
            Self::Command(shards, _) => Route::EachOf(shards.clone()),
            Self::GroupQuery(gid, _) => Route::Group(*gid),
            Self::OneKey(key, _) => Route::Key(key.clone()),
        }
    }

    fn is_command(&self) -> bool {
        matches!(self, Self::Command(..) | Self::OneKey(..))
    }

    fn next_attempt(&mut self, open: &OpenRequests) -> Option<Bytes> {
        match self {
            Self::Command(_, command) | Self::OneKey(_, command) => {
                if let Command::Exec { id, first_incomplete, .. }
                | Command::Prepare { id, first_incomplete, .. }
                | Command::ForceVote { id, first_incomplete, .. } = command
                {
                    *first_incomplete = open.first_incomplete(*id);
                }
                if !command.is_within_limits() {
                    return None;
                }
                Some(command.to_bytes())
            }
            Self::Query(_, query) | Self::GroupQuery(_, query) => Some(query.to_bytes()),
        }
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, ShardReply)> {
        Some(match self {
            Self::Command(_, command) | Self::OneKey(_, command) => {
                let response = Response::decode(bytes)?;
                (on_response(command, &response), ShardReply::Response(response))
            }
            Self::Query(_, query) | Self::GroupQuery(_, query) => {
                let result = QueryResult::decode(bytes)?;
                let kind = match result {
                    QueryResult::WrongGroup(hints) => ReplyKind::WrongGroup(hints),
                    QueryResult::Blocked(_) if !query.can_starve() => ReplyKind::Retry,
                    _ => ReplyKind::Done,
                };
                (kind, ShardReply::QueryResult(result))
            }
        })
    }

    fn assigned_id(&mut self) -> Option<&mut TxnId> {
        match self {
            Self::OneKey(_, Command::Exec { id, .. }) => Some(id),
            _ => None,
        }
    }

    fn may_wait(&self) -> bool {
        match self {
            Self::Command(_, Command::Exec { .. } | Command::Prepare { .. })
            | Self::Query(_, Query::Read(_) | Query::Validate(_))
            | Self::OneKey(..) => true,
            // A read without keys only releases locks.
            Self::Query(_, Query::ReadForUpdate { keys, .. }) => !keys.is_empty(),
            _ => false,
        }
    }

    /// Turns the check of the client's clock off. The request has waited in the leader's queue, so its
    /// timestamp is old even if that clock is right.
    fn on_busy(&mut self) {
        if let Self::Command(_, Command::Exec { start, .. } | Command::Prepare { start, .. })
        | Self::Query(_, Query::ReadForUpdate { start, .. })
        | Self::OneKey(_, Command::Exec { start, .. }) = self
        {
            start.should_check = false;
        }
    }
}

/// Tells the clerk what to do after `response`, and corrects the timestamp of a refused `Exec`.
fn on_response(command: &mut Command, response: &Response) -> ReplyKind {
    match (response, command) {
        (Response::WrongGroup(hints), _) => ReplyKind::WrongGroup(*hints),
        (Response::ClientExpired, _) => ReplyKind::ClientExpired,
        (
            Response::SessionFull,
            Command::Exec { id, .. } | Command::Prepare { id, .. } | Command::ForceVote { id, .. },
        ) => ReplyKind::SessionFull(*id),
        (Response::Closed | Response::Undecided, _) => ReplyKind::Closed,
        (Response::Refused, _) => ReplyKind::Refused,
        (Response::Blocked(_), _) => ReplyKind::Retry,
        // An `Exec` goes to one group, so no other group knows its old timestamp.
        (Response::ClockBehind(time), Command::Exec { start, .. }) => {
            *start = (*time).into();
            ReplyKind::Retry
        }
        _ => ReplyKind::Done,
    }
}
