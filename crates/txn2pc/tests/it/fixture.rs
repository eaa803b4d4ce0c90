//! Test helpers that build transactions.

use paxosrsm::StateMachine;
use shardkv::{ClientId, Command, Group, MigratorCommand, SeqNum};
use shardmaster::ExpiredClients;
use testkit::b;
pub use testkit::direct::{deliver, shards_of, value};
use txn2pc::{MiniTransaction, Op, TxnId};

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

/// Expires `client` and all older clients in `group`.
pub fn expire(group: &mut Group, client: ClientId) {
    let below = ClientId::lowest(client.number + 1);
    group.apply(Command::Migrator(MigratorCommand::ExpireClients(ExpiredClients { below })));
}
