//! Requests for a key that has expired behind many others.

use std::{assert_matches, time::Duration};

use datastore::{
    Command, Expiry, Query, QueryResult, Store, Timestamp, internals::MAX_KEYS_PER_TICK,
};
use layer_simulations::direct::value;
use paxosrsm::{
    Codec, StateMachine,
    message::Request,
    scheduler::{Action, Event, Pending},
};
use protocol::Time;
use shardkv::ShardId;
use simulator::b;
use table::{KeyRange, Scan};
use txn2pc::{
    EarlierRead, Op,
    Query::{Read, ReadForUpdate, Validate},
    StartTimestamp,
};

use crate::fixture::{Harness, Leader, LoneScheduler, exec, id, prepare, put};

/// A time after all deadlines.
const LATER: Duration = Duration::from_secs(1);

/// Returns a group in which `0last` expires after the keys of ten ticks, and `0stays` never.
fn group_with_backlog() -> Store {
    let mut group = Harness::new(2, &[1]).group(1).clone();
    let keys: Vec<_> = (0..10 * MAX_KEYS_PER_TICK).map(|number| format!("0{number}")).collect();
    let expiring = |key| [(key, Op::Put(b("1"))), (key, Op::Expire(Expiry::At(Timestamp(9))))];
    let ops = keys.iter().map(String::as_str).chain(["0last"]).flat_map(expiring);
    group.apply(exec((1, 1), &ops.collect::<Vec<_>>()));
    put(&mut group, 2, "0stays", "1");
    group
}

/// Sends `query` to a new leader. Returns its result within three ticks, and the state after them.
fn ask(group: &Store, query: &Query) -> (QueryResult, Store) {
    let mut leader = Leader::new(group);
    leader.0.call(None, Request::WallClock(LATER));
    let request = leader.0.submit(None, Request::query(query.to_bytes()));
    for millis in 1..=3 {
        leader.0.run_until(Time::ZERO.plus(Duration::from_millis(millis)));
        leader.0.sync();
    }
    assert!(value(leader.store(), "09999").is_some(), "other expired keys remain");
    (leader.take_reply(request).expect("a reply").expect("a result"), leader.store().clone())
}

fn get(key: &str) -> Query {
    txn2pc::Query::from(shardkv::Query::Get(b(key))).into()
}

fn scan(prefix: &str) -> Query {
    Query::Scan(vec![ShardId(0)], Scan::new(KeyRange::prefix(b(prefix))))
}

#[test]
fn read_waits_until_the_log_has_deleted_its_expired_key() {
    let group = group_with_backlog();
    let keys = vec![b("0last"), b("0stays")];
    let table = group.group().serving(ShardId(0)).expect("a served shard").table();
    let version = table.get(b"0last").expect("the key").version;
    for query in [
        get("0last"),
        scan("0la"),
        Read(keys.clone()).into(),
        ReadForUpdate { id: id(3), start: StartTimestamp(1).into(), keys }.into(),
        Validate(vec![EarlierRead { key: b("0last"), exists: true, version }]).into(),
    ] {
        let (result, after) = ask(&group, &query);
        assert_eq!(value(&after, "0last"), None, "{query:?}");
        match result {
            QueryResult::Txn2pc(txn2pc::QueryResult::Read(it)) => assert_eq!(it[0].value, None),
            result => assert_eq!(result, after.query(query)),
        }
    }
}

#[test]
fn page_ends_before_the_next_expired_key() {
    let (QueryResult::Page(page, _), _) = ask(&group_with_backlog(), &scan("0")) else { panic!() };
    assert!(page.entries.is_empty() && page.next > Some(b("01")));
}

#[test]
fn expired_key_is_read_while_a_prepared_transaction_keeps_it() {
    let mut group = group_with_backlog();
    group.apply(prepare(3, &[("0last", Op::Get)]));
    assert_eq!(ask(&group, &get("0last")).0, group.query(get("0last")));
}

#[test]
fn write_does_not_see_a_key_that_the_tick_has_left() {
    let mut group = group_with_backlog();
    group.apply(Command::Tick(Timestamp(9)));
    group.apply(exec((3, 0), &[("0last", Op::Add { delta: 5, min: 0, max: 9 })]));
    group.apply(Command::DeleteExpired(vec![b("0last")]));
    assert_eq!(value(&group, "0last"), Some(b("5")));
}

#[test]
fn read_is_held_only_while_its_leader_can_delete_the_key() {
    let group = group_with_backlog();
    let mut scheduler = LoneScheduler::default();
    let is_held = |scheduler: &mut LoneScheduler, key| {
        scheduler.step(&group, Event::StartedLeading);
        scheduler.step(&group, Event::Query(Pending::own(&get(key)), get(key))).is_none()
    };
    scheduler.epoch = Some(LATER);
    scheduler.step(&group, Event::Wake);
    assert!(!is_held(&mut scheduler, "0stays") && is_held(&mut scheduler, "0last"));
    assert_matches!(scheduler.step(&group, Event::StoppedLeading), Some(Action::Reject(_)));
    assert!(is_held(&mut scheduler, "0last"));
    scheduler.epoch = None;
    assert_matches!(scheduler.step(&group, Event::Wake), Some(Action::Reject(_)));
}

#[test]
fn group_without_a_time_serves_only_the_keys_without_a_deadline() {
    let group = group_with_backlog();
    let mut scheduler = LoneScheduler::default();
    scheduler.step(&group, Event::StartedLeading);

    for (key, is_served) in [("0stays", true), ("0last", false)] {
        let add = exec((3, 0), &[(key, Op::Add { delta: 5, min: 0, max: 9 })]);
        for event in [
            Event::Query(Pending::own(&get(key)), get(key)),
            Event::Query(Pending::own(&scan(key)), scan(key)),
            Event::Command(Pending::own(&add), add.clone()),
        ] {
            let action = scheduler.step(&group, event);
            assert_eq!(!matches!(action, Some(Action::Reject(_))), is_served, "{key}: {action:?}");
        }
    }
}

/// After a restart of all nodes, the last entries are applied only once there is a leader.
#[test]
fn new_leader_does_not_return_an_expired_key_whose_entry_it_applies_late() {
    let group = group_with_backlog();
    let mut scheduler = LoneScheduler::default();
    scheduler.epoch = Some(LATER);
    scheduler.step(Harness::new(2, &[1]).group(1), Event::StartedLeading);
    scheduler.step(&group, Event::EntryApplied);

    let evaluated =
        |key| Event::Evaluated(Pending::own(&get(key)), get(key), group.query(get(key)));
    assert_matches!(scheduler.step(&group, evaluated("0last")), Some(Action::Reject(_)));
    assert_matches!(scheduler.step(&group, evaluated("0stays")), Some(Action::Reply(..)));
}
