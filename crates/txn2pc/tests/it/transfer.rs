//! Votes, locks and outcomes move with their shard.
//!
//! A key's first digit is its shard, and `id(1, 2)` is request 2 of client 1.

use bytes::Bytes;
use layer_simulations::direct::{FetchedChunk, Restarts};
use paxosrsm::{Service, StateMachine, state_machine::encode};
use protocol::Rng;
use shardkv::{
    Gid, SeqNum,
    transfer::{TransferChunk, TransferCursor, TransferItem},
};
use simulator::b;
use table::Write;
use txn2pc::{
    Command, Decision, MiniTransaction, Op, Query, QueryResult, Response, ShardId, StartTimestamp,
    TxnId, internals::ShardTxnsItem, layer::Intent,
};

use crate::fixture::{
    Harness, append, exec, exec_command, expire_below, id, prepare_command, value, written,
};

/// Three clients that write at random, wherever the shard is served.
struct Writers {
    rng: Rng,
    /// Each client's last sequence number.
    seqs: [u64; 3],
    prepared: Vec<TxnId>,
    large: Bytes,
}

impl Writers {
    fn new(seed: u64) -> Self {
        let large = Bytes::from(vec![b'x'; 80_000]);
        Self { rng: Rng::new(seed), seqs: [0; 3], prepared: Vec::new(), large }
    }

    /// Returns a random operation. The large values make keys and sessions span several chunks.
    fn op(&mut self) -> Op {
        match self.rng.below(8) {
            0 => Op::Get,
            1 | 2 => Op::Delete,
            3 => Op::Append(b("+")),
            4 => Op::Put(b("small")),
            _ => {
                let size = self.rng.range(60_000, 80_000) as usize;
                Op::Put(self.large.slice(..size))
            }
        }
    }

    fn write(&mut self, harness: &mut Harness) {
        let key = b(&format!("0{}", self.rng.below(12)));
        let serving =
            harness.groups.values_mut().find(|group| group.group().shard_for_key(&key).is_some());
        let Some(group) = serving else { return };

        let client = self.rng.below(3) as usize;
        self.seqs[client] += 1;
        let seq = self.seqs[client];
        let id = id(client as u64 + 1, seq);
        let first_incomplete = SeqNum(seq - self.rng.below(seq.min(4)));
        let body = MiniTransaction::single(key.clone(), self.op());
        let participants = vec![ShardId(0)];

        let is_prepare = self.rng.chance(200);
        simulator::event!(
            "{id} is {} on key {key:?}",
            if is_prepare { "prepared" } else { "executed" }
        );
        if is_prepare {
            let participants = participants.clone();
            let start = StartTimestamp(seq).into();
            group.apply(Command::Prepare {
                leader_time: None,
                id,
                first_incomplete,
                body,
                participants,
                start,
            });
            self.prepared.push(id);
        } else {
            group.apply(exec_command(id, first_incomplete.0, body));
        }

        if self.rng.chance(250)
            && let Some(id) = self.prepared.pop()
        {
            let shard = ShardId(0);
            let commit = self.rng.chance(500);
            simulator::event!("{id} gets its {}", if commit { "commit" } else { "abort" });
            let decisions = vec![Decision { id, shard, commit, participants }];
            group.apply(Command::Decide { decisions, can_wait: false });
        }
    }
}

fn random_migration(seed: u64, restarts: Restarts) -> impl PartialEq + std::fmt::Debug {
    let mut writers = Writers::new(seed);
    layer_simulations::direct::random_migration(seed, restarts, move |harness| {
        writers.write(harness);
    })
}

#[test]
fn returning_shard_keeps_writes_and_sessions() {
    let mut harness = Harness::new(1, &[1, 2]);
    assert_eq!(exec(harness.group(1), id(1, 1), append("0k", "a")), written(1));
    harness.assign(0, 2);
    harness.finish_migrations();
    assert_eq!(exec(harness.group(2), id(1, 1), append("0k", "a")), written(1), "a duplicate");
    assert_eq!(exec(harness.group(2), id(1, 2), append("0k", "b")), written(2));
    harness.assign(0, 1);
    harness.finish_migrations();
    assert_eq!(exec(harness.group(1), id(1, 2), append("0k", "b")), written(2), "a duplicate");
    assert_eq!(value(harness.group(1), "0k"), Some(b("ab")));
}

#[test]
fn client_expiry_migrates_with_shard() {
    let mut harness = Harness::new(1, &[1, 2]);
    exec(harness.group(1), id(1, 1), append("0k", "x"));
    harness.group(1).apply(expire_below(2));
    harness.assign(0, 2);
    harness.finish_migrations();
    // The status is discarded, so only the expiry prevents a second append.
    assert_eq!(exec(harness.group(2), id(1, 1), append("0k", "x")), Response::ClientExpired);
    assert_eq!(value(harness.group(2), "0k"), Some(b("x")));
}

#[test]
fn prepared_transaction_survives_client_expiry_and_migration() {
    let mut harness = Harness::new(2, &[1, 2]);
    harness.master.apply(shardmaster::Command::Register { nonce: 0 });
    harness.group(1).apply(prepare_command(id(1, 1), append("0k", "x"), &[0, 1]));
    for _ in 0..=shardmaster::LIFETIME_TICKS {
        harness.master.apply(shardmaster::Command::Tick);
    }
    harness.assign(0, 2);
    harness.migrate();
    let group = harness.group(2);
    assert_eq!(exec(group, id(1, 2), append("0j", "y")), Response::ClientExpired);
    let participants = vec![ShardId(0), ShardId(1)];
    let decision = Decision { id: id(1, 1), shard: ShardId(0), commit: true, participants };
    group.apply(Command::Decide { decisions: vec![decision.clone()], can_wait: false });
    assert_eq!(value(group, "0k"), Some(b("x")));
    // The other participant may still ask for the outcome.
    group.apply(expire_below(3));
    assert_eq!(group.query(Query::OrphanedTxns(None)), QueryResult::OrphanedTxns(vec![decision]));
}

#[test]
fn only_a_valid_intent_is_installed_and_takes_its_locks() {
    let mut harness = Harness::new(4, &[1, 2]);
    harness.begin_migration(0);
    let FetchedChunk { incoming, chunk: first } = harness.fetch(Gid(2)).expect("a chunk");
    let chunk = |items| TransferChunk { items, next: TransferCursor::End, ..first.clone() };

    let intent = |participants: &[u16], written: &str, read: &str| {
        let participants = participants.iter().copied().map(ShardId).collect();
        let writes = vec![(b(written), Write::Delete)];
        let reads = vec![b(read)];
        let intent = Intent {
            participants,
            start_ts: StartTimestamp(1),
            writes,
            reads,
            results: Vec::new(),
        };
        let mut bytes = Vec::new();
        encode(&ShardTxnsItem::Intent(id(1, 2), intent), &mut bytes);
        TransferItem::Attachment(bytes.into())
    };
    let valid = intent(&[0], "0w", "0r");

    let before = harness.group(2).clone();
    for invalid in [
        intent(&[], "0b", "0c"),
        intent(&[0], "1b", "0c"),
        intent(&[0], "0b", "1c"),
        TransferItem::Attachment(b("nonsense")),
    ] {
        // The valid item before it must not be installed either.
        let chunk = chunk(vec![valid.clone(), invalid]);
        assert_eq!(harness.install(Gid(2), &incoming, &chunk), shardkv::Response::Refused);
        simulator::assert_same!(
            *harness.group(2),
            before,
            "the refused chunk has changed the group"
        );
    }

    assert_eq!(harness.install(Gid(2), &incoming, &chunk(vec![valid])), shardkv::Response::Ok);
    for key in ["0w", "0r"] {
        assert_eq!(exec(harness.group(2), id(2, 1), append(key, "x")), Response::Blocked(id(1, 2)));
    }
}

#[test]
fn shard_arrives_intact_despite_writes_and_reordering() {
    simulator::seeds(25, |seed| {
        random_migration(seed, Restarts::Never);
    });
}

#[test]
fn restoring_snapshot_during_migration_changes_nothing() {
    simulator::seeds(3, |seed| {
        let found = random_migration(seed, Restarts::FromSnapshots);
        let expected = random_migration(seed, Restarts::Never);
        simulator::assert_same!(
            found,
            expected,
            "deterministic apply: restarts change how the groups end"
        );
    });
}
