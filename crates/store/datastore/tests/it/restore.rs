//! The marks with which a restore closes shards, and what a closed group refuses.

use std::{assert_matches, time::Duration};

use datastore::{
    Command, KeyRange, Put, Query, QueryResult, RESTORE_UNFINISHED, Response, RestoreId,
    RestoreMark,
    RestorePhase::{self, Clearing, Open, Writing},
    Scan, Store, Timestamp, Version,
    internals::{BackupCommand, BackupId, MAX_KEYS_PER_CLEAR, RestoreCommand, RestoreStep},
    watch::ChangesQuery,
};
use paxosrsm::{
    Codec, RequestError, StateMachine,
    message::{Reply, Request},
    scheduler::{Action, Event, Pending},
};
use protocol::Time;
use shardkv::{Gid, ShardId};
use shardmaster::Change;
use simulator::b;
use txn2pc::Op;

use crate::fixture::{Harness, Leader, LoneScheduler, exec, id, prepare, put, restarted, write};

const FIRST: RestoreId = RestoreId { number: 1, nonce: 9 };
const SECOND: RestoreId = RestoreId { number: 2, nonce: 0 };

fn command(id: RestoreId, step: RestoreStep) -> Command {
    Command::Restore(RestoreCommand { id, shards: vec![ShardId(0)], step })
}

/// Applies a step to shard 0, and returns the shard's mark.
fn step(group: &mut Store, id: RestoreId, step: RestoreStep) -> (RestoreId, RestorePhase) {
    let response = group.apply(command(id, step));
    let Response::Marks(marks) = response else { panic!("{response:?}") };
    let [(ShardId(0), RestoreMark { id, phase, .. })] = marks[..] else { panic!("{marks:?}") };
    (id, phase)
}

fn set(keys: impl IntoIterator<Item: AsRef<str>>) -> RestoreStep {
    let put = |key: &str| Put { key: b(key), value: b("restored"), deadline: None };
    RestoreStep::Write(keys.into_iter().map(|key| put(key.as_ref())).collect())
}

/// Lets the restore `id` close shard 0, and write the key `0a`.
fn restore_a_key(group: &mut Store, id: RestoreId) {
    assert_eq!(step(group, id, RestoreStep::Begin), (id, Clearing));
    assert_eq!(step(group, id, RestoreStep::Clear), (id, Writing));
    assert_eq!(step(group, id, set(["0a"])), (id, Writing));
}

fn new_group() -> Store {
    Harness::new(2, &[1]).group(1).clone()
}

fn keys(group: &Store) -> usize {
    group.group().serving(ShardId(0)).unwrap().table().len()
}

fn commands_of_clients() -> [Command; 5] {
    [
        write(1, kvpaxos::Command::Put(b("0k"), b("v"))),
        exec((2, 0), &[("1k", Op::Put(b("v")))]),
        prepare(3, &[("0l", Op::Put(b("v")))]),
        Command::StartWatch(vec![ShardId(0)]),
        Command::Backup(BackupCommand::Pause(BackupId { number: 1, nonce: 0 }, Duration::MAX)),
    ]
}

fn queries_of_clients() -> [Query; 6] {
    let start = txn2pc::StartTimestamp(1).into();
    let after = vec![(ShardId(0), Version(0))];
    [
        Query::Txn2pc(shardkv::Query::Get(b("0a")).into()),
        txn2pc::Query::Read(vec![b("0a")]).into(),
        txn2pc::Query::ReadForUpdate { id: id(1), start, keys: vec![b("0a")] }.into(),
        txn2pc::Query::Validate(Vec::new()).into(),
        Query::Scan(vec![ShardId(0)], Scan::new(KeyRange::default())),
        Query::Changes(ChangesQuery { range: KeyRange::default(), after, can_wait: false }),
    ]
}

#[test]
fn closed_group_serves_no_client_until_the_end_also_after_a_restart() {
    let mut group = new_group();
    restore_a_key(&mut group, FIRST);
    let mut group = restarted(&group);
    let before = group.clone();
    for command in commands_of_clients() {
        assert_eq!(group.apply(command), Response::Paused);
    }
    for query in queries_of_clients() {
        assert_eq!(group.query(query), QueryResult::Closed);
    }
    assert_eq!(group, before);

    assert_eq!(step(&mut group, FIRST, RestoreStep::End), (FIRST, Open));
    for query in queries_of_clients() {
        assert_ne!(group.query(query), QueryResult::Closed);
    }
    for command in commands_of_clients() {
        assert_ne!(group.apply(command), Response::Paused);
    }
}

#[test]
fn leader_of_a_closed_group_names_the_cause_and_logs_nothing() {
    let mut group = new_group();
    restore_a_key(&mut group, FIRST);
    let mut leader = Leader::new(&group);
    let commands = commands_of_clients().map(|command| Request::command(command.to_bytes()));
    let queries = queries_of_clients().map(|query| Request::query(query.to_bytes()));
    for request in commands.into_iter().chain(queries) {
        let reply = leader.0.call(None, request);
        assert_matches!(reply, Some(Reply::Unavailable(cause)) if cause.0 == RESTORE_UNFINISHED);
    }
    assert_eq!(leader.0.core().applied().0, 0);
}

#[test]
fn leader_whose_state_lacks_the_end_lets_its_client_try_again() {
    let mut group = new_group();
    restore_a_key(&mut group, FIRST);
    let mut leader = LoneScheduler::new(&group);
    let [command, ..] = commands_of_clients();
    let arrival = Event::Command(Pending::own(&command), command);
    let Some(Action::Read(read)) = leader.step(&group, arrival) else { panic!("no read") };

    step(&mut group, FIRST, RestoreStep::End);
    let result = group.query(Query::decode(&read.bytes).unwrap());
    assert_matches!(
        leader.step(&group, Event::Evaluated(read, Query::IsClosed, result)),
        Some(Action::Reject(_))
    );
}

#[test]
fn write_that_reaches_the_log_after_the_begin_is_not_applied() {
    let mut leader = Leader::new(&new_group());
    let [late, ..] = commands_of_clients();
    leader.0.submit(None, Request::command(command(FIRST, RestoreStep::Begin).to_bytes()));
    let request = leader.send(&late);
    assert_eq!(leader.take_reply::<Response>(request), Some(Err(RequestError::Busy)));
    assert_eq!(keys(leader.store()), 0);
}

#[test]
fn shard_with_a_key_or_a_prepared_transaction_stays_open_and_keeps_it() {
    let [put, _, prepare, ..] = commands_of_clients();
    for command in [put, prepare] {
        let mut group = new_group();
        group.apply(command);
        let before = group.group().clone();
        for next in [RestoreStep::Begin, RestoreStep::Clear, set(["0a"])] {
            assert_eq!(step(&mut group, FIRST, next), (FIRST, Open));
        }
        assert!(!group.is_closed());
        assert_eq!(*group.group(), before);
    }
}

#[test]
fn shard_that_has_refused_a_restore_is_not_closed_by_an_earlier_one() {
    let mut group = new_group();
    put(&mut group, 1, "0k", "v");
    step(&mut group, SECOND, RestoreStep::Begin);
    group.apply(write(2, kvpaxos::Command::Delete(b("0k"))));
    assert_eq!(step(&mut group, FIRST, RestoreStep::Begin), (SECOND, Open));
}

#[test]
fn repeat_fences_the_earlier_restore_and_deletes_its_keys() {
    let mut group = new_group();
    restore_a_key(&mut group, FIRST);
    assert_eq!(step(&mut group, SECOND, RestoreStep::Begin), (SECOND, Clearing));
    assert_eq!(step(&mut group, SECOND, RestoreStep::Clear), (SECOND, Writing));
    assert_eq!(keys(&group), 0);

    step(&mut group, SECOND, set(["0b"]));
    let before = group.clone();
    for late in [RestoreStep::Begin, RestoreStep::Clear, set(["0a"]), RestoreStep::End] {
        assert_eq!(step(&mut group, FIRST, late), (SECOND, Writing));
    }
    assert_eq!(group, before);
}

#[test]
fn delayed_steps_of_the_same_restore_change_nothing() {
    let mut group = new_group();
    restore_a_key(&mut group, FIRST);
    for late in [RestoreStep::Begin, RestoreStep::Clear] {
        assert_eq!(step(&mut group, FIRST, late), (FIRST, Writing));
        assert_eq!(keys(&group), 1);
    }

    step(&mut group, FIRST, RestoreStep::End);
    group.apply(write(1, kvpaxos::Command::Delete(b("0a"))));
    for late in [RestoreStep::Begin, RestoreStep::Clear, set(["0a"])] {
        assert_eq!(step(&mut group, FIRST, late), (FIRST, Open));
        assert_eq!(keys(&group), 0);
    }
}

#[test]
fn one_clear_deletes_a_bounded_number_of_keys() {
    let mut group = new_group();
    restore_a_key(&mut group, FIRST);
    for number in 0..MAX_KEYS_PER_CLEAR {
        step(&mut group, FIRST, set([format!("0/{number}")]));
    }

    step(&mut group, SECOND, RestoreStep::Begin);
    assert_eq!(step(&mut group, SECOND, RestoreStep::Clear), (SECOND, Clearing));
    assert_eq!(keys(&group), 1);
    assert_eq!(step(&mut group, SECOND, RestoreStep::Clear), (SECOND, Writing));
}

#[test]
fn mark_moves_with_its_shard_and_replaces_that_of_an_earlier_stay() {
    let mut harness = Harness::new(2, &[1, 2]);
    restore_a_key(harness.group(1), FIRST);
    let move_to = |harness: &mut Harness, gid| {
        harness.change(Change::Move(ShardId(0), Gid(gid)));
        harness.migrate();
        [1, 2].map(|gid| harness.group(gid).is_closed())
    };

    assert_eq!(move_to(&mut harness, 2), [false, true]);
    assert_eq!(step(harness.group(2), FIRST, set(["0b"])), (FIRST, Writing));
    step(harness.group(2), FIRST, RestoreStep::End);
    assert_eq!(move_to(&mut harness, 1), [false, false]);
    assert_eq!(step(harness.group(1), FIRST, RestoreStep::Begin), (FIRST, Open));
    assert_eq!(keys(harness.group(1)), 2);
}

#[test]
fn shard_of_a_lost_group_does_not_get_the_mark_of_its_earlier_stay() {
    let mut harness = Harness::new(2, &[1, 2]);
    restore_a_key(harness.group(1), FIRST);
    harness.change(Change::Move(ShardId(0), Gid(2)));
    harness.migrate();
    step(harness.group(2), FIRST, RestoreStep::End);

    harness.groups.remove(&Gid(2));
    harness.change(Change::DeclareLost(Gid(2)));
    harness.migrate();
    assert_eq!(keys(harness.group(1)), 0);
    assert!(!harness.group(1).is_closed());
}

#[test]
fn restored_key_expires() {
    let mut group = new_group();
    restore_a_key(&mut group, FIRST);
    let expiring = Put { key: b("0e"), value: b("v"), deadline: Some(Timestamp(900)) };
    step(&mut group, FIRST, RestoreStep::Write(vec![expiring]));

    let mut leader = LoneScheduler::new(&group);
    leader.epoch = Some(Duration::from_secs(1));
    let tick = leader.wake(&group, Time::ZERO.plus(Duration::from_secs(1))).expect("a tick");
    group.apply(tick);
    assert_eq!(keys(&group), 1);
}
