//! Deadlines in a group: ticks, the leader's timer, locks, and shards that move.

use std::{assert_matches, time::Duration};

use datastore::{Command, Expiry, Response, Store, Timestamp, internals::MAX_KEYS_PER_TICK};
use layer_simulations::direct::value;
use paxosrsm::{
    StateMachine,
    scheduler::{Action, Event, Pending},
};
use protocol::Time;
use shardkv::{Gid, ShardId};
use simulator::b;
use table::Table;
use txn2pc::{AbortReason, Op, OpResult, layer::Outcome};

use crate::fixture::{
    Harness, LoneScheduler, commit, exec, id, outcome, prepare, proposal, put, restarted, write,
};

fn expire_in(micros: u64) -> Op {
    Op::Expire(Expiry::In(Duration::from_micros(micros)))
}

fn put_expiring(group: &mut Store, (client, now): (u64, u64), key: &str, micros: u64) {
    group.apply(exec((client, now), &[(key, Op::Put(b("1"))), (key, expire_in(micros))]));
}

fn tick(group: &mut Store, now: u64) {
    assert_eq!(group.apply(Command::Tick(Timestamp(now))), Response::Ok);
}

fn deadline(group: &Store, key: &str) -> Option<u64> {
    let shard = group.group().shard_for_key(key.as_bytes()).expect("a served key");
    Some(shard.table().get(key.as_bytes())?.deadline?.0)
}

fn arrival(command: Command) -> Event<Store> {
    Event::Command(Pending::own(&command), command)
}

/// Asserts that a new leader proposes a tick at the time 3000.
fn assert_leader_ticks(group: &Store) {
    let mut scheduler = LoneScheduler::new(group);
    scheduler.epoch = Some(Duration::from_micros(2000));
    assert_eq!(scheduler.wake(group, at(1)), Some(Command::Tick(Timestamp(3000))));
}

fn at(millis: u64) -> Time {
    Time::ZERO.plus(Duration::from_millis(millis))
}

fn table(group: &Store) -> &Table {
    group.group().serving(ShardId(0)).expect("a served shard").table()
}

#[test]
fn key_goes_at_its_latest_deadline() {
    let mut harness = Harness::new(1, &[1]);
    let group = harness.group(1);
    for (client, key) in (1..).zip(["a", "b", "c", "d", "e"]) {
        put_expiring(group, (client, 10), key, 10);
    }
    put_expiring(group, (6, 10), "past", 0);
    group.apply(write(7, kvpaxos::Command::Append(b("b"), b("+"))));
    put(group, 8, "c", "plain");
    let response =
        group.apply(exec((9, 15), &[("d", Op::Expire(Expiry::Never)), ("e", expire_in(15))]));
    assert_eq!(response, outcome(Outcome::Committed(vec![OpResult::DeadlineSet(true); 2])));
    let mut group = restarted(group);
    for (now, expected) in [(19, "abcde"), (20, "cde"), (30, "cd")] {
        tick(&mut group, now);
        let keys = table(&group).iter_from(&[]).map(|(key, _)| key.escape_ascii().to_string());
        assert_eq!(keys.collect::<String>(), expected);
    }
    assert_eq!(table(&group).deadlines().count(), 0);
}

#[test]
fn tick_deletes_a_bounded_number_of_keys() {
    let mut harness = Harness::new(1, &[1]);
    let group = harness.group(1);
    for number in 0..=MAX_KEYS_PER_TICK as u64 {
        put_expiring(group, (1 + number, 10), &number.to_string(), 10);
    }
    tick(group, 20);
    assert_eq!(table(group).len(), 1);
}

#[test]
fn timer_ticks_at_the_deadline_and_then_waits_for_the_log() {
    let mut harness = Harness::new(1, &[1]);
    let group = harness.group(1);
    let mut scheduler = LoneScheduler::new(group);
    let idle = scheduler.deadline();
    put_expiring(group, (1, 1_000_000), "a", 50_000);
    scheduler.step(group, Event::EntryApplied);
    assert_eq!(scheduler.deadline(), idle, "the time is not known yet");
    scheduler.epoch = Some(Duration::from_secs(1));
    scheduler.wake(group, at(0));
    assert_eq!(scheduler.deadline(), Some(at(50)));
    assert_eq!(scheduler.wake(group, at(49)), None);
    let tick = Command::Tick(Timestamp(1_050_000));
    assert_eq!(scheduler.wake(group, at(50)).as_ref(), Some(&tick));
    assert_eq!(scheduler.deadline(), Some(at(150)));
    scheduler.step(group, Event::EntryApplied);
    assert_eq!(scheduler.deadline(), Some(at(51)));
    group.apply(tick);
    scheduler.step(group, Event::EntryApplied);
    assert_eq!(scheduler.deadline(), idle);
}

#[test]
fn deadline_counts_from_the_time_in_its_command() {
    let mut harness = Harness::new(1, &[1]);
    let group = harness.group(1);
    tick(group, 100);
    put_expiring(group, (1, 5000), "a", 30);
    tick(group, 5029);
    assert_eq!(value(group, "a"), Some(b("1")));
    tick(group, 5030);
    assert_eq!(value(group, "a"), None);
}

#[test]
fn operations_keep_replace_or_remove_the_deadline() {
    let add = Op::Add { delta: 1, min: 0, max: 99 };
    let cases = [
        (vec![Op::Append(b("2"))], Some("12"), Some(130)),
        (vec![add.clone()], Some("2"), Some(130)),
        (vec![Op::Put(b("3"))], Some("3"), None),
        (vec![Op::Expire(Expiry::Never)], Some("1"), None),
        (vec![expire_in(50)], Some("1"), Some(160)),
        (vec![expire_in(50), Op::Append(b("2"))], Some("12"), Some(160)),
        (vec![Op::Append(b("2")), expire_in(50), add.clone()], Some("13"), Some(160)),
        (vec![Op::Delete, add], Some("1"), None),
        (vec![Op::Expire(Expiry::At(Timestamp(110)))], None, None),
    ];

    for (ops, expected, expected_deadline) in cases {
        let mut harness = Harness::new(1, &[1]);
        let group = harness.group(1);
        put_expiring(group, (1, 100), "a", 30);

        let ops_on_key: Vec<_> = ops.iter().map(|op| ("a", op.clone())).collect();
        group.apply(exec((2, 110), &ops_on_key));
        assert_eq!(value(group, "a"), expected.map(b));
        assert_eq!(deadline(group, "a"), expected_deadline);

        tick(group, 130);
        let survivor = if expected_deadline == Some(130) { None } else { expected };
        assert_eq!(value(group, "a"), survivor.map(b), "{ops:?}");
    }
}

#[test]
fn expire_of_a_missing_key_creates_nothing() {
    let mut harness = Harness::new(1, &[1]);
    let response = harness.group(1).apply(exec((1, 100), &[("a", expire_in(5))]));
    assert_eq!(response, outcome(Outcome::Committed(vec![OpResult::DeadlineSet(false)])));
    assert_eq!(value(harness.group(1), "a"), None);
}

#[test]
fn locked_key_expires_only_after_the_decision() {
    let mut harness = Harness::new(2, &[1, 2]);
    let group = harness.group(1);
    put_expiring(group, (1, 100), "0a", 30);
    group.apply(prepare(2, &[("0a", Op::Get)]));
    tick(group, 200);
    assert_eq!(value(group, "0a"), Some(b("1")), "even a read lock keeps the key");
    group.apply(commit(2));
    // The next transaction comes before the next tick.
    group.apply(prepare(3, &[("0a", Op::Get)]));
    assert_eq!(value(group, "0a"), None);
}

#[test]
fn plain_append_first_deletes_an_expired_key_unless_it_is_locked() {
    let mut harness = Harness::new(2, &[1, 2]);
    let group = harness.group(1);
    put_expiring(group, (1, 100), "0a", 30);
    group.apply(prepare(2, &[("0a", Op::Get)]));
    tick(group, 200);
    let append = write(3, kvpaxos::Command::Append(b("0a"), b("2")));
    assert_eq!(group.apply(append.clone()), txn2pc::Response::Blocked(id(2)).into());
    group.apply(commit(2));
    assert_eq!(value(group, "0a"), Some(b("1")));
    group.apply(append);
    assert_eq!((value(group, "0a"), deadline(group, "0a")), (Some(b("2")), None));
}

#[test]
fn new_owner_times_a_deadline_that_arrives_in_a_prepared_transaction() {
    let mut harness = Harness::new(2, &[1, 2]);
    harness.group(1).apply(prepare(1, &[("0a", Op::Put(b("1"))), ("0a", expire_in(30))]));
    harness.begin_migration(0);
    harness.finish_migrations();
    harness.group(2).apply(commit(1));
    assert_leader_ticks(harness.group(2));
}

#[test]
fn deadlines_and_expiries_move_with_their_shard() {
    let mut harness = Harness::new(2, &[1, 2]);
    put_expiring(harness.group(1), (1, 100), "0early", 30);
    put_expiring(harness.group(1), (2, 100), "0late", 900);
    harness.begin_migration(0);
    assert!(harness.copy_chunk().is_caught_up);
    tick(harness.group(1), 130);
    harness.finish_migrations();
    let group = &harness.groups[&Gid(2)];
    assert_eq!((value(group, "0early"), deadline(group, "0late")), (None, Some(1000)));

    // The new owner has never had a deadline of its own.
    assert_leader_ticks(group);
}

#[test]
fn leader_admits_a_deadline_only_once_it_knows_the_time() {
    let mut harness = Harness::new(1, &[1]);
    let group = harness.group(1);
    let mut scheduler = LoneScheduler::new(group);
    let with_time = |now| exec((1, now), &[("a", expire_in(5))]);
    assert_matches!(scheduler.step(group, arrival(with_time(1))), Some(Action::Reject(_)));
    scheduler.epoch = Some(Duration::from_micros(700));
    scheduler.wake(group, at(0));
    assert_eq!(scheduler.step(group, arrival(with_time(1))).map(proposal), Some(with_time(700)));
}

#[test]
fn leader_that_stays_without_a_time_lets_a_deadline_abort() {
    let mut harness = Harness::new(1, &[1]);
    let group = harness.group(1);
    let mut scheduler = LoneScheduler::new(group);
    scheduler.wake(group, at(2000));
    let ops = [("a", Op::Put(b("1"))), ("a", expire_in(5))];
    let action = scheduler.step(group, arrival(exec((1, 1), &ops))).unwrap();
    let response = group.apply(proposal(action));
    assert_eq!(response, outcome(Outcome::Aborted(AbortReason::NoTime)));
    assert_eq!(value(group, "a"), None);
}

#[test]
fn arriving_shard_does_not_expire_by_an_earlier_time_of_its_new_group() {
    let mut harness = Harness::new(2, &[1, 2]);
    put_expiring(harness.group(1), (1, 100), "0a", 30);
    tick(harness.group(2), 9000);
    harness.begin_migration(0);
    harness.finish_migrations();
    harness.group(2).apply(exec((2, 0), &[("0a", Op::Append(b("2")))]));
    assert_eq!(value(harness.group(2), "0a"), Some(b("12")));
}
