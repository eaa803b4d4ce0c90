//! Reads and commands that wait at the leader for a prepared transaction.

use paxosrsm::{
    Coded, Config, Replica, Restored, Solo,
    message::{Reply, Request},
};
use protocol::{Desk, Lsn, NodeId};
use shardkv::{
    Answer, Command, Group, Question, Seen, ShardId, Version, admission::PATIENCE, command::Settle,
};
use sim::Driver;

use crate::{
    fixture::{append, b, exec_command, id, prepare_command, value},
    stage::Stage,
};

struct Leader(Driver<Replica<Solo, Group>>);

impl Leader {
    /// A leader at which transaction 1 has prepared a write of `0a`.
    fn new() -> Self {
        let (me, restored) = (NodeId(1), Restored::fresh(Stage::new(1, &[1]).group(1).clone()));
        let solo = Solo::recover(me, restored.applied, []).expect("an empty log");
        let replica = Replica::new(Config::new(me), solo, restored);
        let mut leader = Self(Driver::new(Desk::new(me, replica, Lsn(0))));
        leader.prepare(1, "0a");
        leader
    }

    fn send(&mut self, command: &Command) {
        self.0.call(None, Request::command(command.to_bytes()));
    }

    fn prepare(&mut self, txn: u64, key: &str) {
        self.send(&prepare_command(id(1, txn), append(key, "x"), &[0]));
    }

    fn commit(&mut self, txn: u64) {
        let shard = ShardId(0);
        let settle = Settle { id: id(1, txn), shard, done: true, participants: vec![shard] };
        self.send(&Command::Settle(vec![settle]));
    }

    fn read(&mut self, keys: &[&str]) -> u64 {
        let read = Question::Read(keys.iter().copied().map(b).collect());
        self.0.submit(None, Request::query(read.to_bytes()))
    }

    fn answer(&mut self, read: u64) -> Option<Answer> {
        let Reply::Done(done) = self.0.take_reply(read)? else { panic!("the read was refused") };
        Answer::decode(&done.bytes)
    }
}

#[test]
fn all_waiting_reads_are_answered_between_a_decision_and_the_next_prepare() {
    let mut leader = Leader::new();
    leader.prepare(2, "0a");
    let reads = [(); 50].map(|()| leader.read(&["0a"]));
    leader.commit(1);
    assert_eq!(leader.0.core().machine().prepared(), [id(1, 2)].into());
    let seen = Seen { value: Some(b("x")), version: Version(1) };
    for read in reads {
        assert_eq!(leader.answer(read), Some(Answer::Read(vec![seen.clone()])));
    }
}

#[test]
fn read_is_told_that_it_is_blocked_after_four_decisions_or_its_deadline() {
    let mut leader = Leader::new();
    let read = leader.read(&["0a", "0b"]);
    for (txn, next_key) in (1..).zip(["0b", "0a", "0b", "0a"]) {
        assert_eq!(leader.answer(read), None);
        leader.prepare(txn + 1, next_key);
        leader.commit(txn);
    }
    assert_eq!(leader.answer(read), Some(Answer::Blocked(id(1, 5))));
    let read = leader.read(&["0a"]);
    leader.0.run_until(leader.0.now.plus(PATIENCE));
    assert_eq!(leader.answer(read), Some(Answer::Blocked(id(1, 5))));
}

#[test]
fn retried_write_goes_before_younger_writes() {
    let mut leader = Leader::new();
    let old = exec_command(id(3, 2), 1, append("0a", " old"));
    leader.send(&old);
    leader.0.run_until(leader.0.now.plus(2 * PATIENCE));
    leader.send(&exec_command(id(2, 3), 1, append("0a", " young")));
    leader.send(&old);
    leader.commit(1);
    assert_eq!(value(leader.0.core().machine(), "0a"), Some(b("x old young")));
}

#[test]
fn waiting_reads_beyond_the_bytes_of_one_decision_are_answered_too() {
    let mut leader = Leader::new();
    leader.send(&exec_command(id(2, 1), 1, append("0b", &"v".repeat(kvpaxos::MAX_VALUE))));
    let reads = [(); 6].map(|()| leader.read(&["0a", "0b"]));
    leader.commit(1);
    for read in reads {
        let Some(Answer::Read(seen)) = leader.answer(read) else { panic!("no values") };
        assert_eq!(seen[0].value, Some(b("x")));
        assert_eq!(seen[1].value.as_ref().map(|value| value.len()), Some(kvpaxos::MAX_VALUE));
    }
}
