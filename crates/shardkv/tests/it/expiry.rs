//! Deadlines in a group: ticks, locks, and shards that move.

use std::time::Duration;

use paxosrsm::{Codec, Scheduled, Scheduler, StateMachine};
use protocol::{Responder, Time};
use shardkv::{
    AbortReason, Command, Decision, Expiry, Gid, Group, GroupScheduler, Op, OpResult,
    ParticipantCommand, RequestOutcome, Response, ShardId, Timestamp, TxnId,
};
use testkit::{b, direct::Harness};

use crate::fixture::{body, committed, exec_command, id, prepare_command, value};

fn expire_in(micros: u64) -> Op {
    Op::Expire(Expiry::In(Duration::from_micros(micros)))
}

/// Applies `ops` as the request of a new client, at the leader's time `now`.
fn run(group: &mut Group, (client, now): (u64, u64), ops: &[(&str, Op)]) -> Response {
    let command = exec_command(id(client, 1), 1, body(ops));
    group.apply(match body(ops).time_placeholder() {
        Some(_) => command.with_leader_time(Timestamp(now)),
        None => command,
    })
}

fn put_expiring(group: &mut Group, (client, now): (u64, u64), key: &str, micros: u64) {
    run(group, (client, now), &[(key, Op::Put(b("1"))), (key, expire_in(micros))]);
}

fn tick(group: &mut Group, now: u64) {
    assert_eq!(group.apply(Command::Tick(Timestamp(now))), Response::Ok);
}

fn deadline(group: &Group, key: &str) -> Option<u64> {
    let shard = group.shard_for_key(key.as_bytes()).expect("a served key");
    Some(shard.get(key.as_bytes()).deadline?.0)
}

fn commit(group: &mut Group, id: TxnId) {
    let participants = vec![ShardId(0), ShardId(1)];
    let decisions = vec![Decision { id, shard: ShardId(0), commit: true, participants }];
    group.apply(Command::Participant(ParticipantCommand::Decide { decisions, can_wait: false }));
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
        run(group, (2, 110), &Vec::from_iter(ops.iter().map(|op| ("a", op.clone()))));
        assert_eq!((value(group, "a"), deadline(group, "a")), (expected.map(b), expected_deadline));
        tick(group, 130);
        let survivor = expected.filter(|_| expected_deadline != Some(130));
        assert_eq!(value(group, "a"), survivor.map(b), "{ops:?}");
    }
}

#[test]
fn expire_of_a_missing_key_creates_nothing() {
    let mut harness = Harness::new(1, &[1]);
    let response = run(harness.group(1), (1, 100), &[("a", expire_in(5))]);
    assert_eq!(response, committed(&[OpResult::DeadlineSet(false)]));
    assert_eq!(value(harness.group(1), "a"), None);
}

#[test]
fn locked_key_expires_only_after_the_decision() {
    let mut harness = Harness::new(2, &[1, 2]);
    let group = harness.group(1);
    put_expiring(group, (1, 100), "0a", 30);
    group.apply(prepare_command(id(2, 1), body(&[("0a", Op::Get)]), &[0, 1]));
    tick(group, 200);
    assert_eq!(value(group, "0a"), Some(b("1")), "even a read lock keeps the key");
    commit(group, id(2, 1));
    // The next transaction comes before the next tick.
    group.apply(prepare_command(id(3, 1), body(&[("0a", Op::Get)]), &[0, 1]));
    assert_eq!(value(group, "0a"), None);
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
    let mut scheduler = GroupScheduler::default();
    scheduler.set_clock(Some(Duration::from_micros(2000)));
    scheduler.on_leader_start(group);
    scheduler.tick(Time::ZERO.plus(Duration::from_millis(1)), group);
    let Some(Scheduled::Propose(_, command)) = scheduler.next_scheduled() else { panic!("a tick") };
    assert_eq!(Command::decode(&command), Some(Command::Tick(Timestamp(3000))));
}

#[test]
fn leader_admits_a_deadline_only_once_it_knows_the_time() {
    let mut harness = Harness::new(1, &[1]);
    let (group, mut scheduler) = (harness.group(1), GroupScheduler::default());
    scheduler.on_leader_start(group);
    let sent =
        exec_command(id(1, 1), 1, body(&[("a", expire_in(5))])).with_leader_time(Timestamp(1));
    assert!(scheduler.on_command(group, Responder::detached(), sent.to_bytes()).is_none());
    assert!(matches!(scheduler.next_scheduled(), Some(Scheduled::Reject(_))));
    scheduler.set_clock(Some(Duration::from_micros(700)));
    let proposed = scheduler.on_command(group, Responder::detached(), sent.to_bytes());
    assert_eq!(proposed.map(|(_, it)| it), Some(sent.with_leader_time(Timestamp(700)).to_bytes()));
}

#[test]
fn leader_that_stays_without_a_time_lets_a_deadline_abort() {
    let mut harness = Harness::new(1, &[1]);
    let (group, mut scheduler) = (harness.group(1), GroupScheduler::default());
    scheduler.on_leader_start(group);
    scheduler.tick(Time::ZERO.plus(Duration::from_secs(2)), group);
    let ops = [("a", Op::Put(b("1"))), ("a", expire_in(5))];
    let sent = exec_command(id(1, 1), 1, body(&ops)).with_leader_time(Timestamp(1));
    let (_, proposed) =
        scheduler.on_command(group, Responder::detached(), sent.to_bytes()).unwrap();
    let response = group.apply(Command::decode(&proposed).unwrap());
    assert_eq!(response, Response::Outcome(RequestOutcome::Aborted(AbortReason::NoTime)));
    assert_eq!(value(group, "a"), None);
}

#[test]
fn arriving_shard_does_not_expire_by_an_earlier_time_of_its_new_group() {
    let mut harness = Harness::new(2, &[1, 2]);
    put_expiring(harness.group(1), (1, 100), "0a", 30);
    tick(harness.group(2), 9000);
    harness.begin_migration(0);
    harness.finish_migrations();
    run(harness.group(2), (2, 0), &[("0a", Op::Append(b("2")))]);
    assert_eq!(value(harness.group(2), "0a"), Some(b("12")));
}
