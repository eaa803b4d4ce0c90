//! Reads and commands that wait at the leader for a prepared transaction.

use std::{fmt::Debug, time::Duration};

use bytes::Bytes;
use paxosrsm::{
    Codec, RequestError,
    core::{Config, Replica},
    message::{Output, Reply, Request},
    single_node::SingleNode,
    snapshot::Restored,
};
use protocol::{DurableCore, Lsn, NodeId};
use shardkv::{Gid, MigratorCommand};
use shardmaster::Change;
use simulator::{Driver, b};
use table::MAX_VALUE;
use txn2pc::{
    Command, Decision, OldestTxn, Op, Participant, Query, QueryResult, ReadResult, Response,
    ShardId, StartTimestamp, StuckTxn, Version,
    commit::DecisionKind::{self, Abort, Commit},
    internals::QUEUE_TIMEOUT,
    layer::TxnStart,
};

use crate::fixture::{
    Harness, append, body, exec_command, id, migrator, prepare_command, value, write_command,
    write_done,
};

/// The driver's events show only the bytes of a request.
fn encoded(request: &(impl Codec + Debug)) -> Bytes {
    simulator::event!("the next request is {request:?}");
    request.to_bytes()
}

struct Leader(Driver<Replica<SingleNode>>);

impl Leader {
    /// Creates a leader at which transaction 1 has prepared a write of `0a`.
    fn new() -> Self {
        Self::of(Harness::new(1, &[1]).group(1))
    }

    /// Like [`new`](Self::new), for a group that starts with this state.
    fn of(group: &Participant) -> Self {
        simulator::begin_run();
        let me = NodeId(1);
        let restored = Restored::initial(group.clone());
        let consensus = SingleNode::recover(me, restored.applied, []).expect("an empty log");
        let replica = Replica::new(Config::new(me), consensus, restored);
        let mut leader = Self(Driver::new(DurableCore::new(me, replica, Lsn(0))));
        leader.prepare(1, "0a");
        leader
    }

    fn send(&mut self, command: &Command) {
        self.0.call(None, Request::command(encoded(command)));
    }

    fn prepare(&mut self, txn: u64, key: &str) {
        self.send(&prepare_command(id(1, txn), append(key, "x"), &[0]));
    }

    fn decision(txn: u64, kind: DecisionKind) -> Decision {
        let shard = ShardId(0);
        Decision { id: id(1, txn), shard, commit: kind == Commit, participants: vec![shard] }
    }

    /// Sends a decision that the leader may delay.
    fn decide(&mut self, txn: u64, kind: DecisionKind) {
        self.send(&Command::Decide { decisions: vec![Self::decision(txn, kind)], can_wait: true });
    }

    /// Sends a commit that the leader proposes at once.
    fn commit(&mut self, txn: u64) {
        self.send(&Command::Decide {
            decisions: vec![Self::decision(txn, Commit)],
            can_wait: false,
        });
    }

    fn is_prepared(&self, txn: u64) -> bool {
        self.0.core().machine::<Participant>().unwrap().prepared().contains(&id(1, txn))
    }

    /// Starts a read and returns the id to pass to `take_result`.
    fn read(&mut self, keys: &[&str]) -> u64 {
        let read = Query::Read(keys.iter().copied().map(b).collect());
        self.0.submit(None, Request::query(encoded(&read)))
    }

    /// Starts a plain get and returns the id to pass to `take_result`.
    fn get(&mut self, key: &str) -> u64 {
        self.0.submit(None, Request::query(encoded(&shardkv::Query::Get(b(key)))))
    }

    /// Sends a plain write, which appends `y`, and returns the id to pass to `take_response`.
    fn write(&mut self, seq: u64, key: &str) -> u64 {
        let write =
            self.0.submit(None, Request::command(encoded(&write_command(id(2, seq), key, "y"))));
        self.0.sync();
        write
    }

    /// Starts a locking read by the transaction with this number and start timestamp.
    fn lock(&mut self, txn: u64, key: &str) -> u64 {
        let read = Query::ReadForUpdate {
            id: id(1, txn),
            start: StartTimestamp(txn).into(),
            keys: vec![b(key)],
        };
        self.0.submit(None, Request::query(encoded(&read)))
    }

    /// Lets time pass, and returns how often a stuck transaction was reported meanwhile.
    fn count_reports(&mut self, duration: Duration) -> usize {
        self.0.outputs.clear();
        self.0.run_until(self.0.now.plus(duration));
        self.0.outputs.iter().filter(|output| matches!(output, Output::Notification(_))).count()
    }

    /// Lets time pass, and returns whether the leader asked to force a vote meanwhile.
    fn forces_vote_within(&mut self, duration: Duration) -> bool {
        self.count_reports(duration);
        self.0.outputs.iter().any(|output| {
            matches!(output, Output::Notification(bytes)
                if StuckTxn::decode(bytes).is_some_and(|stuck| stuck.should_force_vote))
        })
    }

    #[track_caller]
    fn take_response(&mut self, write: u64) -> Option<Response> {
        let Reply::Done(done) = self.0.take_reply(write)? else { panic!("the write was refused") };
        Response::decode(&done.bytes)
    }

    #[track_caller]
    fn take_result(&mut self, read: u64) -> Option<QueryResult> {
        let Reply::Done(done) = self.0.take_reply(read)? else { panic!("the read was refused") };
        QueryResult::decode(&done.bytes)
    }
}

#[test]
fn blocked_reads_run_between_decision_and_next_prepare() {
    let mut leader = Leader::new();
    leader.prepare(2, "0a");
    let reads = [(); 50].map(|()| leader.read(&["0a"]));
    leader.commit(1);
    assert_eq!(leader.0.core().machine::<Participant>().unwrap().prepared(), [id(1, 2)].into());
    let found = ReadResult { value: Some(b("x")), version: Version(1), deadline: None };
    for read in reads {
        assert_eq!(leader.take_result(read), Some(QueryResult::Read(vec![found.clone()])));
    }
}

#[test]
fn read_returns_blocked_after_four_decisions_or_timeout() {
    let mut leader = Leader::new();
    let read = leader.read(&["0a", "0b"]);
    for (txn, next_key) in (1..).zip(["0b", "0a", "0b", "0a"]) {
        assert_eq!(leader.take_result(read), None);
        leader.prepare(txn + 1, next_key);
        leader.commit(txn);
    }
    assert_eq!(leader.take_result(read), Some(QueryResult::Blocked(id(1, 5))));
    let read = leader.read(&["0a"]);
    leader.0.run_until(leader.0.now.plus(QUEUE_TIMEOUT));
    assert_eq!(leader.take_result(read), Some(QueryResult::Blocked(id(1, 5))));
}

#[test]
fn retried_write_goes_before_younger_writes() {
    let mut leader = Leader::new();
    // The sequence number is also the start timestamp: 2 is older than 3.
    let old = exec_command(id(3, 2), 1, append("0a", " old"));
    leader.send(&old);
    leader.0.run_until(leader.0.now.plus(2 * QUEUE_TIMEOUT));
    leader.send(&exec_command(id(2, 3), 1, append("0a", " young")));
    leader.send(&old);
    leader.commit(1);
    assert_eq!(value(leader.0.core().machine().unwrap(), "0a"), Some(b("x old young")));
}

/// Returns the prepare of transaction 2, which must wait for `0a`, and also needs the free key `0b`.
fn prepare_of_two_keys() -> Command {
    prepare_command(id(1, 2), body(&[("0a", Op::Put(b("2"))), ("0b", Op::Put(b("2")))]), &[0])
}

#[test]
fn retry_of_a_waiting_request_lets_no_younger_request_pass() {
    let mut leader = Leader::new();
    leader.send(&prepare_of_two_keys());
    leader.send(&exec_command(id(2, 3), 1, append("0b", "3")));
    leader.send(&prepare_of_two_keys());
    leader.commit(1);
    leader.commit(2);
    assert_eq!(value(leader.0.core().machine().unwrap(), "0b"), Some(b("23")));
}

/// The prepare of transaction 2 cancels its waiting read. That grants `0b` to transaction 3 for a moment.
#[test]
fn prepare_is_not_proposed_if_it_is_wounded_in_the_step_of_its_grant() {
    let mut leader = Leader::new();
    let read = Query::ReadForUpdate {
        id: id(1, 2),
        start: StartTimestamp(2).into(),
        keys: vec![b("0a"), b("0b")],
    };
    leader.0.submit(None, Request::query(encoded(&read)));
    leader.prepare(3, "0b");
    leader.send(&prepare_of_two_keys());
    leader.commit(1);
    assert_eq!((leader.is_prepared(2), leader.is_prepared(3)), (true, false));
    leader.prepare(3, "0b");
    leader.commit(2);
    assert!(leader.is_prepared(3), "its retry has waited in the queue");
}

#[test]
fn blocked_reads_beyond_byte_limit_are_still_answered() {
    let mut leader = Leader::new();
    leader.send(&exec_command(id(2, 1), 1, append("0b", &"v".repeat(MAX_VALUE))));
    let reads = [(); 6].map(|()| leader.read(&["0a", "0b"]));
    leader.commit(1);
    assert_eq!(leader.take_result(reads[5]), None, "it waits for a later step");
    leader.0.run_until(leader.0.now.plus(Duration::from_millis(10)));
    for read in reads {
        let Some(QueryResult::Read(found)) = leader.take_result(read) else { panic!("no values") };
        assert_eq!(found[0].value, Some(b("x")));
        assert_eq!(found[1].value.as_ref().map(|value| value.len()), Some(MAX_VALUE));
    }
}

#[test]
fn slow_clock_does_not_win_conflict() {
    const NOW: u64 = 60_000_000;
    let mut leader = Leader::new();
    leader.0.call(None, Request::WallClock(Duration::from_micros(NOW)));
    let first_attempt = |micros| TxnStart { timestamp: StartTimestamp(micros), should_check: true };
    let retry = |micros| TxnStart { timestamp: StartTimestamp(micros), should_check: false };
    let mut send = |sent: TxnStart, tail| {
        let mut command = exec_command(id(2, sent.timestamp.0), 1, append("0a", tail));
        let Command::Exec { start, .. } = &mut command else { unreachable!() };
        start.should_check = sent.should_check;
        match leader.0.call(None, Request::command(encoded(&command)))? {
            Reply::Done(done) => Response::decode(&done.bytes),
            other => panic!("{other:?}"),
        }
    };

    assert_eq!(send(first_attempt(NOW - 1000), " punctual"), None);
    assert_eq!(
        send(first_attempt(NOW / 2), " slow"),
        Some(Response::ClockBehind(StartTimestamp(NOW)))
    );
    assert_eq!(send(retry(NOW / 3), " retry"), None);

    leader.commit(1);
    assert_eq!(value(leader.0.core().machine().unwrap(), "0a"), Some(b("x retry punctual")));
}

#[test]
fn stuck_transaction_is_reported_rarely_until_a_request_waits() {
    let mut leader = Leader::new();
    for is_read in [true, false] {
        let reports = leader.count_reports(Duration::from_secs(600));
        assert!((60..130).contains(&reports), "{reports} reports in ten minutes");
        if is_read {
            leader.read(&["0a"]);
        } else {
            leader.prepare(2, "0a");
        }
        assert!(leader.count_reports(QUEUE_TIMEOUT) > 0, "a waiting request caused no report");
    }
}

#[test]
fn age_of_a_prepared_transaction_does_not_depend_on_its_start_timestamp() {
    let mut leader = Leader::new();
    let minute = Duration::from_secs(60);
    leader.commit(1);
    // The sequence number is also the start timestamp, so the second transaction claims to be older.
    for (txn, key) in [(3, "0a"), (2, "0b")] {
        leader.0.run_until(leader.0.now.plus(minute));
        leader.prepare(txn, key);
    }
    let query = leader.0.submit(None, Request::query(encoded(&Query::OldestPrepared)));
    let Some(QueryResult::OldestPrepared(Some(OldestTxn { id: txn, age, .. }))) =
        leader.take_result(query)
    else {
        panic!("no transaction is prepared")
    };
    assert_eq!((txn, age.as_secs()), (id(1, 3), minute.as_secs()));
}

/// Without the extra time, a transaction whose prepare is slow to reach another group would be
/// forced to abort in every attempt.
#[test]
fn retried_transaction_gets_more_time_even_if_requests_wait() {
    for (has_waiter, sync_millis) in [(false, 0), (true, 0), (false, 200)] {
        let mut leader = Leader::new();
        leader.commit(1);
        leader.0.run_until(leader.0.now.plus(Duration::from_secs(1)));

        // This start timestamp is a second old, like that of a retry.
        let prepare = prepare_command(id(1, 2), append("0a", "x"), &[0]);
        leader.0.submit(None, Request::command(encoded(&prepare)));
        // On a slow disk, the scheduler takes the prepare for lost, and finds it again later.
        leader.0.now = leader.0.now.plus(Duration::from_millis(sync_millis));
        leader.0.durable_core.wake(leader.0.now);
        leader.0.sync();

        let mut waited = Duration::ZERO;
        while !leader.forces_vote_within(QUEUE_TIMEOUT / 2) {
            waited += QUEUE_TIMEOUT / 2;
            assert!(waited.as_secs() < 4, "no vote is ever forced");
            if has_waiter {
                leader.read(&["0a"]);
            }
        }
        let expected_millis = if has_waiter { 750..1500 } else { 1750..4000 };
        assert!(
            expected_millis.contains(&waited.as_millis()),
            "a vote was forced after {waited:?}"
        );
    }
}

/// Without this rule, two such transactions could deadlock until one of them seems abandoned.
#[test]
fn one_of_two_transactions_with_equal_timestamps_wins() {
    let does_waiter_win = [[3, 2], [2, 3]].map(|holder_and_waiter| {
        let mut leader = Leader::new();
        for client in holder_and_waiter {
            leader.send(&prepare_command(id(client, 1), append("0b", "x"), &[0]));
        }
        leader.forces_vote_within(Duration::from_millis(100))
    });
    assert_ne!(does_waiter_win[0], does_waiter_win[1]);
    simulator::assert_choice(does_waiter_win[0], "the lower id wins between equal timestamps");
}

/// Returns a leader that tracks prepared transaction 2 without its lock on `0a`. An older reader
/// held that lock when the leader found the transaction.
fn leader_without_lock_of_prepared_transaction() -> Leader {
    let mut leader = Leader::new();
    leader.commit(1);
    let prepare = prepare_command(id(1, 2), append("0a", "x"), &[0]);
    leader.0.submit(None, Request::command(encoded(&prepare)));
    // The disk is slow, so the scheduler takes the prepare for lost and releases its lock.
    leader.0.now = leader.0.now.plus(Duration::from_millis(200));
    leader.0.durable_core.wake(leader.0.now);
    let lock = |keys| {
        Request::query(encoded(&Query::ReadForUpdate {
            id: id(2, 1),
            start: StartTimestamp(1).into(),
            keys,
        }))
    };
    leader.0.call(None, lock(vec![b("0a")]));
    leader.0.run_until(leader.0.now.plus(Duration::from_secs(1)));
    leader.0.call(None, lock(Vec::new()));
    leader
}

#[test]
fn prepared_transaction_gets_its_locks_at_next_sweep_or_conflict() {
    for is_conflict in [false, true] {
        let mut leader = leader_without_lock_of_prepared_transaction();
        if is_conflict {
            leader.prepare(3, "0a");
        } else {
            leader.0.run_until(leader.0.now.plus(Duration::from_secs(60)));
        }
        leader.prepare(4, "0a");
        assert!(
            leader.forces_vote_within(Duration::from_millis(400)),
            "the waiter was not noticed"
        );
        leader.commit(2);
        let prepared = leader.0.core().machine::<Participant>().unwrap().prepared();
        assert_eq!(prepared, [id(1, 4)].into(), "the prepare was refused instead of queued");
    }
}

fn found(value: &str, version: u64) -> Option<QueryResult> {
    Some(QueryResult::Read(vec![ReadResult {
        value: Some(b(value)),
        version: Version(version),
        deadline: None,
    }]))
}

/// A read that overtook the write would return an outdated value, and its commit would fail.
#[test]
fn locking_read_waits_for_proposed_write_of_its_key() {
    let writes = [exec_command(id(2, 9), 1, append("0b", "y")), write_command(id(2, 9), "0b", "y")];
    // A write goes through the lock table only while some key is locked.
    for (write, has_lock) in writes.iter().flat_map(|write| [(write, false), (write, true)]) {
        let mut leader = Leader::new();
        leader.commit(1);
        if has_lock {
            leader.prepare(4, "0c");
        }
        leader.0.submit(None, Request::command(encoded(write)));
        let [same_key, other_key] = [(2, "0b"), (3, "0a")].map(|(txn, key)| leader.lock(txn, key));
        assert_eq!(leader.take_result(other_key), found("x", 1));
        assert_eq!(leader.take_result(same_key), None);
        leader.0.sync();
        assert_eq!(leader.take_result(same_key), found("y", 2));
    }
}

#[test]
fn locking_read_waits_for_the_first_65_536_proposed_keys() {
    let mut leader = Leader::new();
    leader.commit(1);
    let keys: Vec<_> = (0..=65_536).map(|number| format!("0-{number}")).collect();
    for (seq, keys) in (1..).zip(keys.chunks(4096)) {
        let deletes: Vec<_> = keys.iter().map(|key| (&key[..], Op::Delete)).collect();
        let exec = exec_command(id(2, seq), 1, body(&deletes));
        leader.0.submit(None, Request::command(exec.to_bytes()));
    }
    let within = leader.lock(2, "0-65535");
    let beyond = leader.lock(3, "0-65536");
    assert!(leader.take_result(beyond).is_some());
    assert_eq!(leader.take_result(within), None);
    leader.0.sync();
    assert!(leader.take_result(within).is_some(), "the last key of a command wakes its reads too");
}

#[test]
fn only_committed_value_is_passed_on_with_its_lock() {
    for (kind, expected) in [(Commit, found("new", 0)), (Abort, found("x", 1))] {
        let mut leader = Leader::new();
        leader.commit(1);
        leader.send(&prepare_command(id(1, 2), body(&[("0a", Op::Put(b("new")))]), &[0]));
        let read = leader.lock(3, "0a");
        assert_eq!(leader.take_result(read), None);
        leader.decide(2, kind);
        assert_eq!(leader.take_result(read), expected);
    }
}

#[test]
fn decision_is_delayed_until_next_command_or_read_of_its_key_or_one_millisecond() {
    let triggers: [fn(&mut Leader); 4] = [
        |leader| leader.prepare(2, "0a"),
        |leader| leader.send(&exec_command(id(2, 1), 1, append("0b", "y"))),
        |leader| _ = leader.read(&["0a"]),
        |leader| _ = leader.count_reports(Duration::from_micros(1001)),
    ];
    for (index, trigger) in triggers.into_iter().enumerate() {
        let mut leader = Leader::new();
        leader.decide(1, Commit);
        leader.read(&["0b"]);
        leader.0.sync();
        assert!(leader.is_prepared(1));
        trigger(&mut leader);
        leader.0.sync();
        assert_eq!((leader.is_prepared(1), leader.is_prepared(2)), (false, index == 0), "{index}");
    }
}

/// A command that overtook the decision would find its key locked.
#[test]
fn command_follows_the_delayed_decision_that_released_its_key() {
    // The delay is over, but the leader has not been woken yet.
    let mut leader = Leader::new();
    leader.decide(1, Commit);
    leader.0.now = leader.0.now.plus(Duration::from_millis(2));
    leader.prepare(2, "0a");
    assert!(leader.is_prepared(2));

    // The holder of a passed-on value commits, and the next reader waits for that.
    let mut leader = Leader::new();
    leader.commit(1);
    leader.send(&prepare_command(id(1, 2), body(&[("0a", Op::Put(b("new")))]), &[0]));
    let [_, next] = [3, 4].map(|txn| leader.lock(txn, "0a"));
    leader.decide(2, Commit);
    leader.send(&exec_command(id(1, 3), 1, append("0a", "er")));
    assert_eq!(leader.take_result(next), found("newer", 3));
    simulator::assert_choice(leader.0.core().applied().0 == 5, "no command is proposed twice");
}

#[test]
fn abandoned_locking_read_does_not_take_its_lock_again() {
    let mut leader = Leader::new();
    leader.commit(1);
    let write = exec_command(id(2, 9), 1, append("0b", "y"));
    leader.0.submit(None, Request::command(encoded(&write)));
    leader.lock(2, "0b");
    let release =
        Query::ReadForUpdate { id: id(1, 2), start: StartTimestamp(2).into(), keys: Vec::new() };
    leader.0.call(None, Request::query(encoded(&release)));
    let next = leader.lock(3, "0b");
    assert_eq!(leader.take_result(next), found("y", 2));
}

/// The transaction commits at the shard's owner, so nothing would release its lock here.
#[test]
fn locking_read_keeps_no_lock_in_a_group_that_does_not_serve_its_key() {
    let mut leader = Leader::of(Harness::new(2, &[1, 2]).group(1));
    for txn in [2, 3] {
        let read = leader.lock(txn, "1a");
        let result = leader.take_result(read);
        assert!(matches!(result, Some(QueryResult::WrongGroup(_))), "read {txn}: {result:?}");
    }
}

/// Returns a leader that still serves the outgoing shard 2, and the command that freezes that shard.
fn leader_with_outgoing_shard() -> (Leader, Command) {
    let mut harness = Harness::new(3, &[1, 2]);
    let mut leader = Leader::of(harness.group(1));
    let shard = ShardId(2);
    harness.change(Change::Move(shard, Gid(2)));
    let map = harness.master.latest();
    leader.send(&migrator(MigratorCommand::Reconfigure(Box::new(map.clone()))));
    (leader, migrator(MigratorCommand::Freeze { shard, config: map.num }))
}

#[test]
fn locking_read_loses_its_lock_when_its_shard_leaves() {
    let (mut leader, freeze) = leader_with_outgoing_shard();
    let [_, behind_leaving_key] = [2, 3].map(|txn| leader.lock(txn, "2a"));
    let [_, behind_staying_key] = [4, 5].map(|txn| leader.lock(txn, "0b"));
    assert_eq!(leader.take_result(behind_leaving_key), None, "the shard is still served");

    leader.send(&freeze);
    let result = leader.take_result(behind_leaving_key);
    assert!(matches!(result, Some(QueryResult::WrongGroup(_))), "{result:?}");
    assert_eq!(leader.take_result(behind_staying_key), None);
}

/// The freeze releases transaction 2, which grants `0b` to transaction 3, and then releases that one too.
#[test]
fn prepare_is_not_proposed_if_a_move_releases_it_in_the_step_of_its_grant() {
    let (mut leader, freeze) = leader_with_outgoing_shard();
    for (txn, key) in [(2, "2a"), (2, "0b"), (3, "2b")] {
        leader.lock(txn, key);
    }
    leader.prepare(3, "0b");
    leader.send(&freeze);
    assert!(!leader.is_prepared(3));
    leader.prepare(3, "0b");
    assert!(leader.is_prepared(3), "its retry has found the key free");
}

#[test]
fn plain_write_waits_for_any_lock_unless_it_is_a_duplicate() {
    for (op, version) in [(Op::Get, 2), (Op::Put(b("new")), 3)] {
        let mut leader = Leader::new();
        leader.write(1, "0b");
        leader.send(&prepare_command(id(1, 2), body(&[("0b", op)]), &[0]));
        let applied = leader.0.core().applied();
        let new = leader.write(2, "0b");
        assert_eq!(leader.0.core().applied(), applied, "a waiting write takes no log entry");
        let duplicate = leader.write(1, "0b");
        assert_eq!(leader.take_response(duplicate), Some(write_done(1)));
        assert_eq!(leader.take_response(new), None);
        leader.commit(2);
        assert_eq!(leader.take_response(new), Some(write_done(version)));
    }
}

#[test]
fn plain_get_waits_for_a_write_lock_but_not_for_a_read_lock() {
    let mut leader = Leader::new();
    leader.send(&prepare_command(id(1, 2), body(&[("0b", Op::Get)]), &[0]));
    let [write_locked, read_locked] = ["0a", "0b"].map(|key| leader.get(key));
    let result = |value| Some(shardkv::QueryResult::Value(value).into());
    assert_eq!(leader.take_result(read_locked), result(None));
    assert_eq!(leader.take_result(write_locked), None);
    leader.commit(1);
    assert_eq!(leader.take_result(write_locked), result(Some((b("x"), Version(1)))));
}

/// A client of `shardkv` cannot decode `Blocked`. The second leader proposes the write, and learns of
/// the lock from the state machine.
#[test]
fn plain_request_that_waits_too_long_gets_busy() {
    for mut leader in [Leader::new(), leader_without_lock_of_prepared_transaction()] {
        let requests = [leader.write(2, "0a"), leader.get("0a")];
        leader.0.run_until(leader.0.now.plus(2 * QUEUE_TIMEOUT));
        for request in requests {
            assert_eq!(leader.0.take_reply(request), Some(Reply::Error(RequestError::Busy)));
        }
    }
}

/// Transactions keep their age in a retry. A write that lost its age would never get to the front of
/// a queue that is longer than the timeout.
#[test]
fn retried_plain_write_goes_before_younger_transactions() {
    let mut leader = Leader::new();
    leader.write(1, "0a");
    leader.0.run_until(leader.0.now.plus(2 * QUEUE_TIMEOUT));
    // The sequence number is also the start timestamp, which lies between the two attempts.
    leader.prepare(QUEUE_TIMEOUT.as_micros() as u64, "0a");
    let retry = leader.write(1, "0a");
    leader.commit(1);
    assert_eq!(leader.take_response(retry), Some(write_done(2)));
}

#[test]
fn plain_write_takes_its_turn_while_the_group_has_no_time() {
    let mut leader = Leader::new();
    let started_in_2001 = 1_000_000_000_000_000;
    leader.prepare(started_in_2001, "0a");
    let write = leader.write(1, "0a");
    leader.commit(1);
    leader.commit(started_in_2001);
    assert_eq!(leader.take_response(write), Some(write_done(3)));
}

#[test]
fn retried_plain_write_drops_a_start_from_a_fast_clock() {
    let mut leader = Leader::new();
    leader.prepare(1_000_000_000_000_000, "0b");
    leader.write(1, "0a");
    leader.0.run_until(leader.0.now.plus(2 * QUEUE_TIMEOUT));
    leader.prepare(2, "0a");
    let retry = leader.write(1, "0a");
    leader.prepare(9, "0a");
    leader.commit(1);
    leader.commit(2);
    assert_eq!(leader.take_response(retry), Some(write_done(3)));
}

/// Sends requests for the locked key, and returns how many the leader holds before one gets `Busy`.
/// Their room must be free again once they have timed out.
fn capacity(mut send: impl FnMut(&mut Leader, u64) -> u64) -> u64 {
    let mut leader = Leader::new();
    let [first, second] = [(); 2].map(|()| {
        let held = (0..20_000).find(|held| {
            let request = send(&mut leader, held + 1);
            leader.0.take_reply(request) == Some(Reply::Error(RequestError::Busy))
        });
        leader.0.run_until(leader.0.now.plus(2 * QUEUE_TIMEOUT));
        held.expect("a limit")
    });
    assert_eq!(first, second);
    first
}

#[test]
fn queued_commands_and_blocked_reads_are_bounded() {
    let large = "v".repeat(MAX_VALUE);
    let write = |seq| Request::command(write_command(id(2, seq), "0a", &large).to_bytes());
    assert_eq!(capacity(|leader, seq| leader.0.submit(None, write(seq))), 31);
    let grow_in_a_retry = |leader: &mut Leader, seq| {
        leader.write(seq, "0a");
        leader.0.submit(None, write(seq))
    };
    assert_eq!(capacity(grow_in_a_retry), 0, "a retry does not replace its waiting attempt");
    for (other_key, limit) in [("0b", 16_384), (&large, 15)] {
        let read = Query::Read(vec![b("0a"), b(other_key)]).to_bytes();
        assert_eq!(capacity(|it, _| it.0.submit(None, Request::query(read.clone()))), limit);
    }
}

#[test]
fn reads_for_update_take_no_locks_once_the_table_of_the_leader_is_full() {
    let mut leader = Leader::new();
    let lock_many = |leader: &mut Leader, txn: u64| {
        let keys = (0..1000).map(|number| b(&format!("0 {txn} {number:900}"))).collect();
        let read = Query::ReadForUpdate { id: id(1, txn), start: StartTimestamp(txn).into(), keys };
        leader.0.call(None, Request::query(read.to_bytes()));
        let write = leader.write(txn, &format!("0 {txn} {:900}", 0));
        leader.take_response(write).is_none()
    };
    let locking = (2..100).take_while(|txn| lock_many(&mut leader, *txn)).count();
    assert!((10..20).contains(&locking), "{locking} reads of a megabyte have got their locks");
}

/// Only a higher layer deletes expired keys.
#[test]
fn leader_tells_the_time_but_sets_no_deadline_by_itself() {
    let mut leader = Leader::new();
    leader.0.call(None, Request::WallClock(Duration::from_micros(700)));
    let query = leader.0.submit(None, Request::query(encoded(&Query::Time(ShardId(0)))));
    assert_eq!(leader.take_result(query), Some(QueryResult::Time(Some(table::Timestamp(700)))));
    let expire = Op::Expire(txn2pc::Expiry::In(Duration::from_secs(1)));
    let exec = exec_command(id(2, 1), 1, body(&[("0b", Op::Put(b("v"))), ("0b", expire)]));
    let exec = leader.0.submit(None, Request::command(encoded(&exec)));
    leader.0.sync();
    let aborted = txn2pc::layer::Outcome::Aborted(txn2pc::AbortReason::NoTime);
    assert_eq!(leader.take_response(exec), Some(Response::Outcome(aborted)));
}
