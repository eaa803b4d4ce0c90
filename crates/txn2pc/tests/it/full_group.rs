//! What the leader of a group admits when the memory is full. A key's first digit is its shard.

use std::time::Duration;

use paxosrsm::{
    Codec, Metered, RequestError,
    core::{Config, Replica},
    memory::MemoryUse,
    message::{Reply, Request},
    single_node::SingleNode,
    snapshot::Restored,
};
use protocol::{DurableCore, Lsn, NodeId, Time};
use shardkv::{
    CloseRequest, SeqNum, WriteRequest,
    layer::{Accounted, ClosedRequests},
};
use simulator::{Driver, b};
use txn2pc::{Command, Decision, Expiry, Op, Participant, ShardId};

use crate::fixture::{Harness, body, exec_command, expire_below, id, prepare_command};

const DATA_LIMIT_BYTES: u64 = 256 << 10;
const ONE_STATUS_BYTES: u64 = 500;
/// The client whose first transaction is prepared, and the one whose first has committed.
const PREPARED: u64 = 1;
const COMMITTED: u64 = 2;

struct Leader {
    driver: Driver<Replica<SingleNode>>,
    data_limit_bytes: u64,
    last_client: u64,
    now: Time,
}

impl Leader {
    /// Creates a leader whose keys fill its memory. `0 lease` has ten bytes, and `0 large` has 100,000.
    fn full() -> Self {
        let me = NodeId(1);
        let restored = Restored::initial(Harness::new(2, &[1]).group(1).clone());
        let consensus = SingleNode::recover(me, restored.applied, []).expect("an empty log");
        let replica = Replica::new(Config::new(me), consensus, restored);
        let driver = Driver::new(DurableCore::new(me, replica, Lsn(0)));
        let mut leader = Self {
            driver,
            data_limit_bytes: DATA_LIMIT_BYTES,
            last_client: COMMITTED,
            now: Time::ZERO,
        };

        let prepare = prepare_command(id(PREPARED, 1), body(&[("0 locked", put(1))]), &[0]);
        assert!(leader.admits(&prepare) && leader.admits(&first_transaction()));
        leader.repeat_until_refused(|client| exec(client, &format!("0 {client}"), put(2000)));
        leader
    }

    fn state(&self) -> &Participant {
        self.driver.core().machine().expect("no snapshot is being installed")
    }

    fn memory(&self) -> MemoryUse {
        MemoryUse {
            resident_bytes: 0,
            limit_bytes: 1 << 30,
            data_bytes: self.state().usage().memory_bytes(),
            overhead: self.state().usage().overhead,
            data_limit_bytes: self.data_limit_bytes,
        }
    }

    /// Sends `command`, and again after a measurement while the leader is busy. Returns false if it is
    /// refused for space.
    fn admits(&mut self, command: &Command) -> bool {
        for _ in 0..10 {
            self.driver
                .call(None, Request::Headroom { disk: 1 << 40, memory: Some(self.memory()) });
            let request = self.driver.submit(None, Request::command(command.to_bytes()));
            // A decision may wait for another command.
            self.now = self.now.plus(Duration::from_millis(1));
            self.driver.run_until(self.now);
            self.driver.sync();
            match self.driver.take_reply(request) {
                Some(Reply::Done(_)) => return true,
                Some(Reply::Error(RequestError::NoSpace(_))) => return false,
                other => assert_eq!(other, Some(Reply::Error(RequestError::Busy))),
            }
        }
        panic!("the leader stays busy");
    }

    /// Returns whether the leader admits the command of a new client.
    fn admits_new(&mut self, command_of: impl Fn(u64) -> Command) -> bool {
        self.last_client += 1;
        self.admits(&command_of(self.last_client))
    }

    /// Lets one new client after the other send a command and vanish.
    fn repeat_until_refused(&mut self, command_of: impl Fn(u64) -> Command) {
        let is_bounded = (0..10_000).any(|_| !self.admits_new(&command_of));
        assert!(is_bounded, "nothing is refused at {:?}", self.memory());
    }
}

fn put(bytes: usize) -> Op {
    Op::Put(vec![b'v'; bytes].into())
}

fn exec(client: u64, key: &str, op: Op) -> Command {
    exec_command(id(client, 1), 1, body(&[(key, op)]))
}

fn first_transaction() -> Command {
    let ops = [("0 lease", put(10)), ("0 large", put(100_000)), ("0 log", Op::Append(b("x")))];
    exec_command(id(COMMITTED, 1), 1, body(&ops))
}

fn force_vote(client: u64) -> Command {
    let participants = vec![ShardId(0)];
    Command::ForceVote {
        id: id(client, 1),
        first_incomplete: SeqNum(0),
        shard: ShardId(0),
        participants,
    }
}

#[test]
fn full_group_admits_small_writes_that_add_no_data() {
    let mut leader = Leader::full();
    let plain_put = |client, bytes| {
        let op = kvpaxos::Command::Put(b("0 lease"), vec![b'v'; bytes].into());
        let request = WriteRequest { id: id(client, 1), first_incomplete: SeqNum(1), op };
        Command::from(shardkv::Command::Write(request))
    };
    for (bytes, is_admitted) in [(11, false), (10, true)] {
        assert_eq!(leader.admits_new(|client| exec(client, "0 lease", put(bytes))), is_admitted);
        assert_eq!(leader.admits_new(|client| plain_put(client, bytes)), is_admitted);
    }
    assert!(!leader.admits_new(|client| exec(client, "0 new", put(0))));
    assert!(!leader.admits_new(|client| exec(client, "0 large", put(100_000))));
}

#[test]
fn each_priority_goes_on_when_the_lower_ones_have_used_up_their_share_of_the_reserve() {
    let mut leader = Leader::full();
    let by_priority: [fn(u64) -> Command; 4] = [
        |client| exec(client, "0 missing", Op::Get),
        |client| exec(client, "0 lease", put(10)),
        // This has the priority of a delete, and can be repeated.
        |client| exec(client, "0 lease", Op::Expire(Expiry::Never)),
        force_vote,
    ];
    for command_of in by_priority {
        assert!(leader.admits_new(command_of), "{:?} is refused", command_of(0));
        leader.repeat_until_refused(command_of);
    }

    let memory = leader.memory();
    let bound = DATA_LIMIT_BYTES + memory.reserve_bytes() + ONE_STATUS_BYTES;
    assert!(memory.data_bytes <= bound, "{memory:?}");

    let participants = vec![ShardId(0)];
    let commit = Decision { id: id(PREPARED, 1), shard: ShardId(0), commit: true, participants };
    assert!(leader.admits(&first_transaction()), "a retry with a stored status is refused");
    assert!(leader.admits(&Command::Decide { decisions: vec![commit], can_wait: false }));
    assert!(leader.admits(&expire_below(leader.last_client + 1)));
    assert!(leader.admits_new(by_priority[0]), "the expired statuses still count");
}

#[test]
fn deletes_of_missing_keys_leave_room_for_those_that_free_memory() {
    let plain_delete = |client| {
        let op = kvpaxos::Command::Delete(b("0 missing"));
        let request = WriteRequest { id: id(client, 1), first_incomplete: SeqNum(1), op };
        Command::from(shardkv::Command::Write(request))
    };
    let mut leader = Leader::full();
    leader.repeat_until_refused(plain_delete);
    leader.repeat_until_refused(|client| exec(client, "0 missing", Op::Delete));
    leader.repeat_until_refused(|client| exec(client, "0 missing", Op::Expire(Expiry::Never)));

    let deletes = body(&[("0 missing", Op::Delete), ("0 lease", Op::Delete)]);
    assert!(leader.admits_new(|client| exec_command(id(client, 1), 1, deletes.clone())));
}

#[test]
fn deletes_pass_although_the_keys_alone_are_far_above_a_lowered_limit() {
    let mut leader = Leader::full();
    leader.admits(&expire_below(leader.last_client + 1));
    leader.data_limit_bytes /= 2;
    assert!(leader.admits_new(|client| exec(client, "0 large", Op::Delete)));
}

#[test]
fn bulky_results_are_discarded_before_a_write_is_refused() {
    let mut leader = Leader::full();
    assert!(leader.admits_new(|client| exec(client, "0 large", Op::Delete)));
    let gets = body(&vec![("0 missing", Op::Get); 1000]);
    for _ in 0..20 {
        assert!(leader.admits_new(|client| exec_command(id(client, 1), 1, gets.clone())));
        assert!(leader.admits_new(|client| exec(client, &format!("0 {client}"), put(1))));
    }
}

#[test]
fn one_command_that_would_take_more_than_the_reserve_is_refused() {
    let mut leader = Leader::full();
    let keys: Vec<String> = (0..1000).map(|number| format!("0 missing {number}")).collect();
    let deletes: Vec<(&str, Op)> = keys.iter().map(|key| (key.as_str(), Op::Delete)).collect();
    let prepare = |client, count| prepare_command(id(client, 1), body(&deletes[..count]), &[0]);
    assert!(!leader.admits_new(|client| prepare(client, 1000)));
    assert!(leader.admits_new(|client| prepare(client, 10)));

    let closed =
        ClosedRequests { below: SeqNum(60_000), except: (1..50_000).map(SeqNum).collect() };
    let close = CloseRequest { client: id(COMMITTED, 1).client, closed, shards: vec![ShardId(0)] };
    assert!(!leader.admits(&shardkv::Command::Close(close).into()));
}

#[test]
fn vote_of_one_shard_admits_no_new_data_for_another() {
    let mut leader = Leader::full();
    let prepare = |ops: &[(&str, Op)]| prepare_command(id(9000, 1), body(ops), &[0, 1]);
    assert!(leader.admits(&prepare(&[("0 missing", Op::Delete)])));
    assert!(!leader.admits(&prepare(&[("0 missing", Op::Delete), ("1 new", put(1))])));
}

fn abort(id: txn2pc::TxnId, can_wait: bool) -> Command {
    let decision = Decision {
        id,
        shard: ShardId(0),
        commit: false,
        participants: vec![ShardId(0), ShardId(1)],
    };
    Command::Decide { decisions: vec![decision], can_wait }
}

#[test]
fn aborts_of_refused_writes_leave_room_for_deletes() {
    let mut leader = Leader::full();
    leader.repeat_until_refused(|seq| abort(id(9000, seq), true));
    assert!(leader.admits_new(|client| exec(client, "0 lease", Op::Delete)));
    assert!(leader.admits(&abort(id(9000, 1), false)), "a resolver is refused");
}

#[test]
fn client_closes_its_aborts_although_they_have_used_up_the_reserve() {
    let mut leader = Leader::full();
    leader.repeat_until_refused(|seq| abort(id(9000, seq), false));
    assert!(!leader.admits_new(|client| exec(client, "0 lease", Op::Delete)));

    let closed = ClosedRequests { below: SeqNum(leader.last_client), except: [SeqNum(1)].into() };
    let close = CloseRequest { client: id(9000, 1).client, closed, shards: vec![ShardId(0)] };
    assert!(leader.admits(&shardkv::Command::Close(close).into()));
    assert!(leader.admits_new(|client| exec(client, "0 lease", Op::Delete)));
}

#[test]
fn leader_admits_data_ahead_only_if_it_fits_into_memory_and_disk() {
    const MIB: u64 = 1 << 20;
    let mut leader = Leader::full();
    for (data_limit_bytes, disk, fits) in
        [(MIB, 9 * MIB, false), (9 * MIB, MIB, false), (9 * MIB, 9 * MIB, true)]
    {
        leader.data_limit_bytes = data_limit_bytes;
        leader.driver.call(None, Request::Headroom { disk, memory: Some(leader.memory()) });
        let reply = leader.driver.call(None, Request::AskForSpace(2 * MIB));
        assert_eq!(matches!(reply, Some(Reply::Done(_))), fits, "{reply:?}");
    }
}

#[test]
fn reservation_for_a_shard_covers_its_votes_and_sessions() {
    let mut leader = Leader::full();
    leader.data_limit_bytes = 1 << 28;
    let gets = body(&vec![("0 missing", Op::Get); 500]);
    let commands: [&dyn Fn(u64) -> Command; 4] = [
        &force_vote,
        &|seq| abort(id(9000, seq), true),
        &|client| exec_command(id(client, 1), 1, gets.clone()),
        &|client| {
            prepare_command(id(client, 1), body(&[(&format!("0 new {client}"), put(300))]), &[0])
        },
    ];
    let sizes = |leader: &Leader| {
        let txns = &leader.state().group().serving(ShardId(0)).expect("a shard").attachment;
        (txns.overhead().total_bytes(), txns.bytes_to_reserve())
    };
    for command_of in commands {
        let (used, reserved) = sizes(&leader);
        for _ in 0..50 {
            assert!(leader.admits_new(command_of));
        }
        let (now_used, now_reserved) = sizes(&leader);
        assert!(now_used - used <= now_reserved - reserved, "{:?}", command_of(0));
    }
    // The log of a shard's old owner depends on this figure, so no release may change it.
    assert_eq!(sizes(&leader).1, 3_480_315);
}
