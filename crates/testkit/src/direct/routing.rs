//! Delivers the requests of transactions to groups.

use bytes::Bytes;
use paxosrsm::StateMachine;
use shardkv::{
    BackupReply, BackupRequest, Group, QueryResult, Response, ShardId, ShardReply, ShardRequest,
};
use txn2pc::RequestResult;

use super::Harness;

pub fn shards_of(request: &ShardRequest) -> &[ShardId] {
    match request {
        ShardRequest::Command(shards, _) | ShardRequest::Query(shards, _) => shards,
        ShardRequest::GroupQuery(..) => &[],
    }
}

pub fn deliver(group: &mut Group, request: ShardRequest) -> RequestResult {
    RequestResult::Reply(match request {
        ShardRequest::Command(_, command) => ShardReply::Response(group.apply(command)),
        ShardRequest::Query(_, query) | ShardRequest::GroupQuery(_, query) => {
            ShardReply::QueryResult(group.query(query))
        }
    })
}

pub fn deliver_backup(group: &mut Group, request: BackupRequest) -> BackupReply {
    match request {
        BackupRequest::Command(command) => match group.apply(command) {
            Response::Backup(reply) => reply,
            other => panic!("a backup is answered with {other:?}"),
        },
        BackupRequest::Query(query) => match group.query(query) {
            QueryResult::Backup(reply) => reply,
            other => panic!("a backup is answered with {other:?}"),
        },
    }
}

/// Returns the stored value of `key`, ignoring locks.
pub fn value(group: &Group, key: &str) -> Option<Bytes> {
    group.shard_for_key(key.as_bytes())?.get(key.as_bytes()).value.cloned()
}

impl Harness {
    /// Splits `shards` by their owner.
    pub fn group_by_owner(&self, shards: &[ShardId]) -> Vec<Vec<ShardId>> {
        let owner = |shard: &ShardId| self.master.latest().owner(*shard);
        let mut shards = shards.to_vec();
        shards.sort_by_key(owner);
        shards.chunk_by(|a, b| owner(a) == owner(b)).map(Vec::from).collect()
    }

    /// Delivers `request` to the owner of its shards.
    pub fn route(&mut self, request: ShardRequest) -> RequestResult {
        let owner = self.master.latest().owner(shards_of(&request)[0]);
        deliver(self.group(owner.0), request)
    }

    pub fn value(&self, key: &str) -> Option<Bytes> {
        self.groups.values().find_map(|group| value(group, key))
    }
}
