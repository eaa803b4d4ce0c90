//! Delivers the requests of transactions to groups by function calls.

use bytes::Bytes;
use paxosrsm::StateMachine;
use shardkv::{ClientId, Command, Group, MigratorCommand, SeqNum, ShardReply, ShardRequest};
use shardmaster::ExpiredClients;
use txn2pc::{MiniTransaction, Op, RequestResult, ShardId, TxnId};

use crate::{harness::Harness, test_cluster::b};

pub const fn id(client: u64, seq: u64) -> TxnId {
    TxnId { client: ClientId::lowest(client), seq: SeqNum(seq) }
}

/// Builds a transaction that applies `op` to each of `keys`.
pub fn on_each_key(keys: &[&str], op: Op) -> MiniTransaction {
    MiniTransaction {
        compares: Vec::new(),
        ops: keys.iter().map(|key| (b(key), op.clone())).collect(),
    }
}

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

/// Expires `client` and all older clients in `group`.
pub fn expire(group: &mut Group, client: ClientId) {
    let below = ClientId::lowest(client.number + 1);
    group.apply(Command::Migrator(MigratorCommand::ExpireClients(ExpiredClients { below })));
}

/// Returns the stored value of `key`, ignoring locks.
pub fn value(group: &Group, key: &str) -> Option<Bytes> {
    group.shard_for_key(key.as_bytes())?.get(key.as_bytes()).0.cloned()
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
