//! The memory that a group reports, against the bytes that it really has on the heap.
//!
//! Each test repeats one kind of command until what it leaves behind dominates the state. After every
//! command, the two sizes must be within [`HEAP_FACTOR`] of each other. A key's first digit is its shard.

use std::time::Duration;

use bytes::Bytes;
use datastore::{Command, Expiry, Store};
use layer_simulations::{
    random_runs::{run, run_seeds},
    shard::{
        Params,
        memory::{HEAP_FACTOR, UNREPORTED_BYTES_PER_SHARD},
        params::random_plan,
    },
};
use paxosrsm::{ClientId, Codec, Metered, SeqNum, StateMachine};
use shardkv::{
    CloseRequest, MigratorCommand, ShardId, WriteRequest,
    layer::{ClosedRequests, RequestId},
};
use shardmaster::ExpiredClients;
use simulator::b;
use txn2pc::Op;

use crate::fixture::{Ending, Harness, decide, exec, from_shardkv, id, prepare, restarted, write};

/// A size of the state at which the bytes that go unreported hardly matter.
const LARGE_STATE_BYTES: u64 = 1 << 20;

fn heap_growth(run: &mut dyn FnMut()) -> i64 {
    allocation_counter::measure(run).bytes_current
}

/// A group that serves shard 0 of two, with the bytes that its commands have left on the heap.
struct MeasuredGroup {
    store: Store,
    heap_bytes: i64,
}

impl MeasuredGroup {
    fn new() -> Self {
        Self { store: Harness::new(2, &[1, 2]).group(1).clone(), heap_bytes: 0 }
    }

    /// Applies a command as a replica does: from a buffer, of which the state may keep a part.
    #[track_caller]
    fn apply(&mut self, command: Command) {
        self.heap_bytes += heap_growth(&mut || {
            let decoded = Command::decode(&command.to_bytes()).expect("a valid command");
            self.store.apply(decoded);
        });
        assert_close(self.store.usage().memory_bytes(), self.heap_bytes);
    }

    /// Applies the commands for 1, 2 and so on until the state has grown much. Then checks a restart too.
    #[track_caller]
    fn fill(&mut self, mut commands: impl FnMut(u64) -> Vec<Command>) {
        let goal = self.store.usage().memory_bytes() + LARGE_STATE_BYTES;
        for number in 1..=50_000 {
            for command in commands(number) {
                self.apply(command);
            }
            if self.store.usage().memory_bytes() >= goal {
                let mut restored = None;
                let heap_bytes = heap_growth(&mut || restored = Some(restarted(&self.store)));
                return assert_close(self.store.usage().memory_bytes(), heap_bytes);
            }
        }
        panic!("the commands leave nothing behind");
    }
}

#[track_caller]
fn assert_close(reported: u64, heap_bytes: i64) {
    let real = heap_bytes.max(0) as u64;
    let allowed = |bytes| HEAP_FACTOR * bytes + UNREPORTED_BYTES_PER_SHARD;
    assert!(
        real <= allowed(reported) && reported <= allowed(real),
        "the state reports {reported} bytes, and has {real}"
    );
}

fn put(client: u64, key: &str, bytes: usize) -> Command {
    write(client, kvpaxos::Command::Put(b(key), vec![b'v'; bytes].into()))
}

/// Calls `build` with `op` on each of `count` keys that only `client` uses.
fn on_own_keys(
    client: u64,
    count: usize,
    op: &Op,
    build: impl Fn(&[(&str, Op)]) -> Command,
) -> Command {
    let keys: Vec<String> = (0..count).map(|number| format!("0 {client} {number}")).collect();
    let ops: Vec<(&str, Op)> = keys.iter().map(|key| (key.as_str(), op.clone())).collect();
    build(&ops)
}

fn expire_all() -> Command {
    let expired = ExpiredClients { below: ClientId::lowest(u64::MAX) };
    from_shardkv(shardkv::Command::Migrator(MigratorCommand::ExpireClients(expired)))
}

#[test]
fn keys_values_and_deadlines_are_counted() {
    for bytes in [0, 100, 2000, 600_000] {
        let op = Op::Put(vec![b'v'; bytes].into());
        let count = (100_000 / (bytes + 100)).max(1);
        let mut group = MeasuredGroup::new();
        group.fill(|client| vec![on_own_keys(client, count, &op, |ops| exec((client, 1), ops))]);
        MeasuredGroup::new().fill(|client| vec![put(client, &format!("0 {client}"), bytes)]);
    }
    MeasuredGroup::new().fill(|client| {
        let key = format!("0 {client}");
        let expire = Op::Expire(Expiry::In(Duration::from_secs(1000)));
        vec![exec((client, 1), &[(&key, Op::Append(b("v"))), (&key, expire)])]
    });
}

#[test]
fn sessions_of_plain_writes_are_counted_until_they_expire() {
    let delete = || kvpaxos::Command::Delete(b("0 missing"));
    let mut of_many_clients = MeasuredGroup::new();
    of_many_clients.fill(|client| vec![write(client, delete())]);
    of_many_clients.apply(expire_all());

    // Each client has 500 open requests, and then closes them.
    let mut of_busy_clients = MeasuredGroup::new();
    let request = |client, seq, first_incomplete| {
        let id = RequestId { seq: SeqNum(seq), ..id(client) };
        let request = WriteRequest { id, first_incomplete: SeqNum(first_incomplete), op: delete() };
        from_shardkv(shardkv::Command::Write(request))
    };
    of_busy_clients.fill(|client| (1..=500).map(|seq| request(client, seq, 1)).collect());
    for client in 1..100 {
        of_busy_clients.apply(request(client, 501, 501));
    }
}

#[test]
fn lists_of_open_requests_are_counted() {
    MeasuredGroup::new().fill(|client| {
        let closed =
            ClosedRequests { below: SeqNum(5000), except: (2..4000).map(SeqNum).collect() };
        let close = CloseRequest { client: id(client).client, closed, shards: vec![ShardId(0)] };
        vec![put(client, "0", 1), from_shardkv(shardkv::Command::Close(close))]
    });
}

#[test]
fn outcomes_and_results_are_counted_until_they_expire() {
    for (count, op) in [(1, Op::Get), (5, Op::Delete), (3000, Op::Get)] {
        let mut group = MeasuredGroup::new();
        group.fill(|client| vec![on_own_keys(client, count, &op, |ops| exec((client, 1), ops))]);
        group.apply(Command::Shrink(0));
        group.apply(expire_all());
    }
}

#[test]
fn values_and_keys_that_only_a_status_keeps_are_counted() {
    let long_key = "0".repeat(table::MAX_KEY);
    for bytes in [1, 5000] {
        let overwrite = Op::Put(vec![b'v'; bytes].into());
        MeasuredGroup::new().fill(|client| {
            vec![exec((client, 1), &[(&long_key, Op::Get), (&long_key, overwrite.clone())])]
        });
    }
    let out_of_bounds = Op::Add { delta: 1, min: 0, max: 0 };
    MeasuredGroup::new()
        .fill(|client| vec![exec((client, 1), &[(&long_key, out_of_bounds.clone())])]);
}

#[test]
fn prepared_transactions_are_counted_until_they_are_decided() {
    let large_put = Op::Put(vec![b'v'; 5000].into());
    for op in [Op::Get, Op::Put(Bytes::new()), large_put] {
        for count in [1, 100] {
            let mut group = MeasuredGroup::new();
            let mut clients = 0;
            group.fill(|client| {
                clients = client;
                vec![on_own_keys(client, count, &op, |ops| prepare(client, ops))]
            });
            for client in 1..=clients {
                let ending = if client % 2 == 0 { Ending::Commit } else { Ending::Abort };
                group.apply(decide(client, ending));
            }
        }
    }
}

#[test]
fn forced_votes_are_counted() {
    MeasuredGroup::new().fill(|client| {
        let participants = (0..256).map(ShardId).collect();
        let shard = ShardId(0);
        let first_incomplete = SeqNum(0);
        vec![
            txn2pc::Command::ForceVote { id: id(client), first_incomplete, shard, participants }
                .into(),
        ]
    });
}

#[test]
fn histories_are_counted_until_they_shrink() {
    let mut group = MeasuredGroup::new();
    group.apply(Command::StartWatch(vec![ShardId(0)]));
    group.fill(|client| vec![put(client, "0", 300)]);
    group.apply(Command::Shrink(0));
}

#[test]
fn changes_of_an_outgoing_shard_are_counted() {
    let mut harness = Harness::new(2, &[1, 2]);
    harness.assign(0, 2);
    let reconfigure = MigratorCommand::Reconfigure(Box::new(harness.master.latest().clone()));
    let mut group = MeasuredGroup::new();
    group.apply(from_shardkv(shardkv::Command::Migrator(reconfigure)));
    group.fill(|number| {
        let key = format!("{number:0200}");
        vec![put(2 * number, &key, 1), write(2 * number + 1, kvpaxos::Command::Delete(b(&key)))]
    });
}

#[test]
fn replicas_keep_their_limit_of_memory_and_could_restart_within_it() {
    let run_seed = |seed| {
        let params = Params::with_data_model(seed).with_memory_limit(seed, Some(heap_growth));
        run(&params, random_plan(seed, &params))
    };
    run_seeds(12, run_seed, &["limit of memory reached", "transaction refused for space"]);
}

#[test]
fn full_store_keeps_its_limit_and_its_way_out() {
    let run_seed = |seed| {
        let params = Params::with_full_store(seed, None);
        run(&params, random_plan(seed, &params))
    };
    run_seeds(12, run_seed, &["limit of memory reached", "transaction refused for space"]);
}
