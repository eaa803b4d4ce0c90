//! Delivers the requests of transactions to groups by function calls.

use bytes::Bytes;
use paxosrsm::StateMachine;
use shardkv::{
    ClientId, Command, Group, RequestNo,
    clerk::{Parcel, Said},
};
use shardmaster::Expired;
use txn2pc::{Body, Heard, Op, ShardId, TxnId};

use crate::{stage::Stage, town::b};

pub const fn id(client: u64, seq: u64) -> TxnId {
    TxnId { client: ClientId(client), seq: RequestNo(seq) }
}

/// Applies `op` to each of `keys`, without a condition.
pub fn each(keys: &[&str], op: Op) -> Body {
    Body { conds: Vec::new(), ops: keys.iter().map(|key| (b(key), op.clone())).collect() }
}

pub fn shards_of(parcel: &Parcel) -> &[ShardId] {
    match parcel {
        Parcel::Tell(shards, _) | Parcel::Ask(shards, _) => shards,
        Parcel::AskGroup(..) => &[],
    }
}

pub fn deliver(group: &mut Group, parcel: Parcel) -> Heard {
    Heard::Said(match parcel {
        Parcel::Tell(_, command) => Said::Response(group.apply(command)),
        Parcel::Ask(_, query) | Parcel::AskGroup(_, query) => Said::Answer(group.query(query)),
    })
}

/// Expires `client` and all older clients in `group`.
pub fn expire(group: &mut Group, client: ClientId) {
    let below = ClientId(client.0 + 1);
    group.apply(Command::Expire(Expired { below }));
}

/// The stored value of `key`, even while a transaction locks it.
pub fn value(group: &Group, key: &str) -> Option<Bytes> {
    group.serving(key.as_bytes())?.get(key.as_bytes()).0.cloned()
}

impl Stage {
    /// Splits `shards` by their owner.
    pub fn sorted(&self, shards: &[ShardId]) -> Vec<Vec<ShardId>> {
        let owner = |shard: &ShardId| self.master.newest().owner(*shard);
        let mut shards = shards.to_vec();
        shards.sort_by_key(owner);
        shards.chunk_by(|a, b| owner(a) == owner(b)).map(Vec::from).collect()
    }

    /// Delivers `parcel` to the owner of its shards.
    pub fn bring(&mut self, parcel: Parcel) -> Heard {
        let owner = self.master.newest().owner(shards_of(&parcel)[0]);
        deliver(self.group(owner.0), parcel)
    }

    pub fn value(&self, key: &str) -> Option<Bytes> {
        self.groups.values().find_map(|group| value(group, key))
    }
}
