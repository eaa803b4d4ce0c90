//! Tells the clerk of `shardkv` how to route and repeat the requests of listings, watches, backups and restores.

use bytes::Bytes;
use paxosrsm::Codec;
use shardkv::{
    Gid, ShardId,
    layer::{OpenRequests, ReplyKind, Request, Route},
};

use crate::{
    Command, Query, QueryResult, Response, backup::BackupRequest, store::backup::BackupReply,
};

/// An idempotent command for the presumed owner of some shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardCommand {
    /// The shards.
    pub shards: Vec<ShardId>,
    /// The command.
    pub command: Command,
}

impl Request for ShardCommand {
    type Reply = Response;

    fn route(&self) -> Route {
        Route::EachOf(self.shards.clone())
    }

    fn is_command(&self) -> bool {
        true
    }

    fn next_attempt(&mut self, _: &OpenRequests) -> Option<Bytes> {
        Some(self.command.to_bytes())
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, Response)> {
        Some(match Response::decode(bytes)? {
            response @ Response::WrongGroup(hints) => (ReplyKind::WrongGroup(hints), response),
            response => (ReplyKind::Done, response),
        })
    }
}

/// A [`Command::DeleteListed`], which is idempotent although its reply is not.
#[derive(Clone, Debug)]
pub struct DeleteRequest {
    command: ShardCommand,
    may_have_applied: bool,
}

impl DeleteRequest {
    /// Creates a request that has not been sent.
    #[must_use]
    pub fn new(command: ShardCommand) -> Self {
        Self { command, may_have_applied: false }
    }
}

impl Request for DeleteRequest {
    type Reply = Response;

    fn route(&self) -> Route {
        self.command.route()
    }

    fn is_command(&self) -> bool {
        true
    }

    fn next_attempt(&mut self, open: &OpenRequests) -> Option<Bytes> {
        self.command.next_attempt(open)
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, Response)> {
        let (kind, response) = self.command.on_reply(bytes)?;
        // A key may have been deleted and written again. The clerk turns a refusal into an unknown outcome.
        let is_in_doubt = self.may_have_applied
            && matches!(&response, Response::Left { keys, unserved } if !keys.is_empty() || !unserved.is_empty());
        Some((if is_in_doubt { ReplyKind::Refused } else { kind }, response))
    }

    fn on_unknown_outcome(&mut self) {
        self.may_have_applied = true;
    }

    /// The parts would not know of the earlier attempt.
    fn can_split(&self) -> bool {
        !self.may_have_applied
    }
}

/// A query for the presumed owner of some shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardQuery {
    /// The shards.
    pub shards: Vec<ShardId>,
    /// The query.
    pub query: Query,
}

impl Request for ShardQuery {
    type Reply = QueryResult;

    fn route(&self) -> Route {
        Route::AllOf(self.shards.clone())
    }

    fn is_command(&self) -> bool {
        false
    }

    fn next_attempt(&mut self, _: &OpenRequests) -> Option<Bytes> {
        Some(self.query.to_bytes())
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, QueryResult)> {
        Some(match QueryResult::decode(bytes)? {
            result @ QueryResult::WrongGroup(hints) => (ReplyKind::WrongGroup(hints), result),
            result @ QueryResult::Blocked(_) => (ReplyKind::Retry, result),
            result => (ReplyKind::Done, result),
        })
    }

    fn may_wait(&self) -> bool {
        matches!(self.query, Query::Scan(..))
    }
}

/// A request of a backup for one group.
pub(crate) struct BackupCall {
    pub(crate) gid: Gid,
    pub(crate) request: BackupRequest,
}

impl Request for BackupCall {
    type Reply = BackupReply;

    fn route(&self) -> Route {
        Route::Group(self.gid)
    }

    fn is_command(&self) -> bool {
        matches!(self.request, BackupRequest::Command(_))
    }

    fn next_attempt(&mut self, _: &OpenRequests) -> Option<Bytes> {
        Some(match &self.request {
            BackupRequest::Command(command) => command.to_bytes(),
            BackupRequest::Query(query) => query.to_bytes(),
        })
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, BackupReply)> {
        if self.is_command() {
            let Response::Backup(reply) = Response::decode(bytes)? else { return None };
            return Some((ReplyKind::Done, reply));
        }
        let QueryResult::Backup(reply) = QueryResult::decode(bytes)? else { return None };
        Some((ReplyKind::Done, reply))
    }
}
