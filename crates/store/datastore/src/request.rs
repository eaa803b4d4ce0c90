//! Tells the clerk of `shardkv` how to route and repeat the requests of listings, watches and backups.

use bytes::Bytes;
use paxosrsm::Codec;
use shardkv::{
    Gid, ShardId,
    layer::{OpenRequests, Request, Route, Verdict},
};

use crate::{BackupReply, BackupRequest, Command, Query, QueryResult, Response};

/// An idempotent command for the presumed owner of these shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardCommand(pub Vec<ShardId>, pub Command);

impl Request for ShardCommand {
    type Reply = Response;

    fn route(&self) -> Route {
        Route::EachOf(self.0.clone())
    }

    fn is_command(&self) -> bool {
        true
    }

    fn next_attempt(&mut self, _: &OpenRequests) -> Option<Bytes> {
        Some(self.1.to_bytes())
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(Verdict, Response)> {
        Some(match Response::decode(bytes)? {
            response @ Response::WrongGroup(hints) => (Verdict::WrongGroup(hints), response),
            response => (Verdict::Done, response),
        })
    }
}

/// A query for the presumed owner of these shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardQuery(pub Vec<ShardId>, pub Query);

impl Request for ShardQuery {
    type Reply = QueryResult;

    fn route(&self) -> Route {
        Route::AllOf(self.0.clone())
    }

    fn is_command(&self) -> bool {
        false
    }

    fn next_attempt(&mut self, _: &OpenRequests) -> Option<Bytes> {
        Some(self.1.to_bytes())
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(Verdict, QueryResult)> {
        Some(match QueryResult::decode(bytes)? {
            result @ QueryResult::WrongGroup(hints) => (Verdict::WrongGroup(hints), result),
            result @ QueryResult::Blocked(_) => (Verdict::Retry, result),
            result => (Verdict::Done, result),
        })
    }

    fn may_wait(&self) -> bool {
        matches!(self.1, Query::Scan(..))
    }
}

/// A request of a backup for this group.
pub(crate) struct BackupCall(pub(crate) Gid, pub(crate) BackupRequest);

impl Request for BackupCall {
    type Reply = BackupReply;

    fn route(&self) -> Route {
        Route::Group(self.0)
    }

    fn is_command(&self) -> bool {
        matches!(self.1, BackupRequest::Command(_))
    }

    fn next_attempt(&mut self, _: &OpenRequests) -> Option<Bytes> {
        Some(match &self.1 {
            BackupRequest::Command(command) => command.to_bytes(),
            BackupRequest::Query(query) => query.to_bytes(),
        })
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(Verdict, BackupReply)> {
        if self.is_command() {
            let Response::Backup(reply) = Response::decode(bytes)? else { return None };
            return Some((Verdict::Done, reply));
        }
        let QueryResult::Backup(reply) = QueryResult::decode(bytes)? else { return None };
        Some((Verdict::Done, reply))
    }
}
