//! Groups, clerks and movers without any network: what passes between them is carried by hand.

use bytes::Bytes;
use paxosrsm::{ClientId, SeqNum, StateMachine};
use shardmaster::{Change, ExpiredClients};

use shardkv::{
    Command, Gid, Group, MiniTransaction, Op, OpResult, Query, QueryResult, Response, ShardId,
    StartTimestamp, TxnId, Version,
    command::{IncomingShard, PendingMigrations},
    session::RequestOutcome,
    shard::Shard,
    transfer::{Cursor, TransferChunk},
};

use crate::harness::Harness;
pub use crate::test_cluster::b;

pub fn id(client: u64, seq: u64) -> TxnId {
    TxnId { client: ClientId(client), seq: SeqNum(seq) }
}

/// These operations, without a condition.
pub fn body(ops: &[(&str, Op)]) -> MiniTransaction {
    let ops = ops.iter().map(|(key, op)| (b(key), op.clone())).collect();
    MiniTransaction { compares: Vec::new(), ops }
}

/// A request of a client that may still ask about all its requests.
pub fn exec(group: &mut Group, id: TxnId, body: MiniTransaction) -> Response {
    group.apply(exec_command(id, 1, body))
}

pub fn exec_command(id: TxnId, first_incomplete: u64, body: MiniTransaction) -> Command {
    Command::Exec {
        id,
        first_incomplete: SeqNum(first_incomplete),
        body,
        start_ts: StartTimestamp(id.seq.0),
    }
}

/// The request number is also the start time.
pub fn prepare_command(id: TxnId, body: MiniTransaction, participants: &[u16]) -> Command {
    let participants = participants.iter().copied().map(ShardId).collect();
    Command::Prepare {
        id,
        first_incomplete: SeqNum(1),
        body,
        participants,
        start_ts: StartTimestamp(id.seq.0),
    }
}

pub fn append(key: &str, tail: &str) -> MiniTransaction {
    MiniTransaction::single(b(key), Op::Append(b(tail)))
}

pub fn expired(below: u64) -> ExpiredClients {
    ExpiredClients { below: ClientId(below) }
}

pub fn written(version: u64) -> Response {
    committed(&[OpResult::Written(Version(version))])
}

pub fn committed(results: &[OpResult]) -> Response {
    Response::Outcome(RequestOutcome::Committed(results.to_vec()))
}

/// What a key has, as whoever reads it is told.
pub fn value(group: &Group, key: &str) -> Option<Bytes> {
    match group.query(Query::Read(vec![b(key)])) {
        QueryResult::Read(mut read) => read.pop().and_then(|read| read.value),
        other => panic!("{key} cannot be read: {other:?}"),
    }
}

pub fn pending_migrations(group: &Group) -> PendingMigrations {
    match group.query(Query::PendingMigrations) {
        QueryResult::PendingMigrations(migrations) => *migrations,
        other => panic!("it was asked for its duties, and said {other:?}"),
    }
}

/// Moves shards step by step, without a mover.
impl Harness {
    pub fn assign(&mut self, shard: u16, to: u32) {
        self.change(Change::Move(ShardId(shard), Gid(to)));
    }

    /// Gives a shard to group 2, and lets the groups 1 and 2 follow.
    pub fn begin_migration(&mut self, shard: u16) {
        self.assign(shard, 2);
        assert!(self.reconfigure(Gid(1)) && self.reconfigure(Gid(2)));
    }

    /// Copies one piece to group 2 without stopping the old owner.
    pub fn copy_chunk(&mut self) -> TransferChunk {
        let (incoming, chunk) = self.fetch(Gid(2)).expect("a piece");
        assert_eq!(self.install(Gid(2), &incoming, &chunk), Response::Ok);
        chunk
    }

    /// A group goes on to its next configuration. Whether there is one, and it may.
    pub fn reconfigure(&mut self, gid: Gid) -> bool {
        let group = self.groups.get_mut(&gid).expect("it is there");
        let PendingMigrations { config: current, can_reconfigure, .. } = pending_migrations(group);
        let next = self.master.query(shardmaster::Query::NextConfig { gid, current });
        let shardmaster::QueryResult::NextConfig(map, _) = next else {
            panic!("it was asked for news")
        };
        let Some(map) = map.filter(|_| can_reconfigure) else { return false };
        assert_eq!(group.apply(Command::Reconfigure(Box::new(map))), Response::Ok);
        true
    }

    /// The next piece of the first shard that is on its way to a group, if its old owner has heard
    /// of that. Whoever asks goes by what the group says, like a mover that was just born.
    pub fn fetch(&self, to: Gid) -> Option<(IncomingShard, TransferChunk)> {
        let migrations = pending_migrations(&self.groups[&to]);
        let incoming = migrations.incoming.into_iter().next()?;
        let IncomingShard { shard, config, cursor, .. } = incoming;
        let query = Query::Chunk { shard, config, from: cursor };
        match self.groups[&incoming.from].query(query) {
            QueryResult::Chunk(chunk) => Some((incoming, chunk)),
            QueryResult::ConfigNotReached => None,
            other => panic!("{shard} is not with its old owner: {other:?}"),
        }
    }

    pub fn install(
        &mut self,
        to: Gid,
        incoming: &IncomingShard,
        chunk: &TransferChunk,
    ) -> Response {
        let IncomingShard { shard, config, cursor, .. } = *incoming;
        let chunk = chunk.clone();
        self.group(to.0).apply(Command::Install { shard, config, from: cursor, chunk })
    }

    /// Carries a piece to a group, if there is one. The old owner stops when there is no more, and
    /// in the end the copy is what was copied.
    pub fn step_migration(&mut self, to: Gid) -> bool {
        let Some((incoming, chunk)) = self.fetch(to) else { return false };
        assert_eq!(self.install(to, &incoming, &chunk), Response::Ok);
        let IncomingShard { shard, config, from, .. } = incoming;
        if chunk.is_caught_up {
            let response = self.group(from.0).apply(Command::Freeze { shard, config });
            assert_eq!(response, Response::Ok);
        }
        if chunk.next == Cursor::End {
            let (old, new) = self.old_and_new_copy(to, &incoming);
            assert_eq!(new.debug_dump(), old.debug_dump(), "{shard} is not what it was");
        }
        true
    }

    /// A shard as its old owner gave it away, and as the new one has it.
    pub fn old_and_new_copy(&self, to: Gid, incoming: &IncomingShard) -> (&Shard, &Shard) {
        let key = (incoming.shard, incoming.config);
        let mut retired = self.groups[&incoming.from].retired();
        let (.., old) =
            retired.find(|(shard, config, _)| (*shard, *config) == key).expect("it was given");
        let mut owned = self.groups[&to].owned();
        let (_, new) = owned.find(|(shard, _)| *shard == incoming.shard).expect("it has come");
        (&old.shard, &new.shard)
    }

    /// Everybody goes on until there is nothing to do.
    pub fn finish_migrations(&mut self) {
        let gids: Vec<Gid> = self.groups.keys().copied().collect();
        let mut made_progress = true;
        while made_progress {
            made_progress = false;
            for gid in &gids {
                made_progress |= self.reconfigure(*gid);
                made_progress |= self.step_migration(*gid);
            }
        }
    }
}
