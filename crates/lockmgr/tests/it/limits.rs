//! Invalid commands, full tables, long queues and long cycles.

use std::time::{Duration, Instant};

use lockmgr::{
    Birth, Command, Full, MAX_CHAIN, MAX_HOLDS, MAX_NAME, MAX_OWNERS, MAX_TERM, MAX_WANTS, Mode,
    News, Owner, Refusal, Reply, Rule, Table, Terms, Unsound, Want,
    policy::SEARCH_AFTER,
    table::{MAX_SHOWN, Timers},
};
use protocol::Time;

use crate::commands::{acquire, exclusive, release, ticket};

const OPEN: Command = Command::Open(Terms::session(MAX_TERM));

fn apply(table: &mut Table, command: Command) -> Reply {
    table.apply(Time::ZERO, command, &mut Vec::new())
}

fn table_with(sessions: u64) -> Table {
    table_under(Rule::Detect, sessions)
}

fn table_under(rule: Rule, sessions: u64) -> Table {
    let mut table = Table::volatile(rule);
    for session in 1..=sessions {
        assert_eq!(apply(&mut table, OPEN), Reply::Opened(Owner::session(session)));
    }
    table
}

fn names(count: usize, width: usize, mode: Mode) -> Vec<Want> {
    (0..count).map(|number| Want::new(&*format!("{number:width$}"), mode)).collect()
}

#[test]
fn invalid_commands_are_refused() {
    let too_long = MAX_TERM + Duration::from_nanos(1);
    for (command, error) in [
        (acquire(1, 1, exclusive("")), Unsound::Name),
        (acquire(1, 1, names(1, MAX_NAME + 1, Mode::X)), Unsound::Name),
        (acquire(1, 1, names(MAX_WANTS + 1, 1, Mode::X)), Unsound::Wants),
        (release(1, 1, ""), Unsound::Name),
        (Command::Open(Terms::session(Duration::ZERO)), Unsound::Term),
        (Command::Open(Terms::session(too_long)), Unsound::Term),
        (Command::Open(Terms { delay: too_long, ..Terms::TRANSACTION }), Unsound::Term),
    ] {
        assert_eq!(apply(&mut table_with(1), command), Reply::Refused(Refusal::Unsound(error)));
    }
}

#[test]
fn full_table_refuses_owners_and_holds_until_an_owner_leaves() {
    let mut table = table_with(MAX_OWNERS as u64);
    assert_eq!(apply(&mut table, OPEN), Reply::Refused(Refusal::Full(Full::Owners)));
    let wants = names(MAX_WANTS, 1, Mode::S);
    for session in 1..=(MAX_HOLDS / MAX_WANTS) as u64 {
        apply(&mut table, acquire(session, 1, wants.clone()));
    }
    assert_eq!(table.state().places(), MAX_HOLDS);
    let reply = apply(&mut table, acquire(1, 2, exclusive("k")));
    assert_eq!(reply, Reply::Refused(Refusal::Full(Full::Holds)));
    assert!(matches!(apply(&mut table, acquire(2, 2, wants)), Reply::Granted(_)), "they are held");
    apply(&mut table, Command::Leave(Owner::session(2)));
    assert!(matches!(apply(&mut table, OPEN), Reply::Opened(_)));
    let reply = apply(&mut table, acquire(1, 3, exclusive("k")));
    assert!(matches!(reply, Reply::Granted(grants) if grants[0].token.is_none()));
}

#[test]
fn new_session_skips_an_id_that_is_in_use() {
    let (mut table, owner) = (table_with(0), Owner::session(1));
    apply(&mut table, Command::Enter { owner, birth: Birth(0), terms: Terms::TRANSACTION });
    assert_eq!(apply(&mut table, OPEN), Reply::Opened(Owner::session(2)));
}

#[test]
fn largest_view_fits_into_a_frame() {
    let mut table = table_with(0);
    for number in 0..140 {
        let owner = Owner::session(u64::MAX - number);
        apply(&mut table, Command::Enter { owner, birth: Birth(0), terms: Terms::TRANSACTION });
        let wants = names(MAX_SHOWN + 1, MAX_NAME, if number < 70 { Mode::S } else { Mode::X });
        apply(&mut table, acquire(owner.client, 1, wants));
    }
    let view = table.state().view();
    assert_eq!((view.locks.len(), view.names, view.waiting), (MAX_SHOWN, MAX_SHOWN + 1, 70));
    assert!(protocol::codec::size(&view) < net::limits::CLIENT_FRAME as u64 * 3 / 4);
}

#[test]
fn long_cycle_has_one_victim_and_a_bounded_report() {
    let (mut table, mut news) = (table_with(100), Vec::new());
    for request in [1, 2] {
        for session in 1..=100 {
            let name = ((session + request) % 100).to_string();
            apply(&mut table, acquire(session, request, exclusive(&name)));
        }
    }
    table.advance(Time::ZERO.plus(SEARCH_AFTER), &mut news);
    let [News::Refused(victim, Refusal::Deadlock(cycle))] = &news[..] else { panic!("{news:?}") };
    assert_eq!((*victim, cycle.len()), (ticket(100, 2), MAX_CHAIN));
}

#[test]
fn simultaneous_deadlocks_are_broken_over_several_steps() {
    let (mut table, mut news) = (table_with(101), Vec::new());
    for partner in [0, 1] {
        for session in 2..=101 {
            let name = (session ^ partner).to_string();
            apply(&mut table, acquire(session, 1 + partner, exclusive(&name)));
        }
    }
    for (time, victims) in [(SEARCH_AFTER, 32), (Duration::from_millis(270), 50)] {
        table.advance(Time::ZERO.plus(time), &mut news);
        assert_eq!(news.len(), victims);
    }
}

#[test]
fn simultaneous_expiries_are_split_into_entries_that_fit_into_the_log() {
    let table = table_with(40_000);
    let mut timers = Timers::start(table.state(), Time::ZERO);
    for count in [32_768, 7_232] {
        let commands = timers.fire(table.state(), Time::ZERO.plus(MAX_TERM));
        assert!(matches!(&commands[..], [Command::Expire(owners)] if owners.len() == count));
        assert!(protocol::codec::size(&commands) < paxosrsm::solo::MAX_COMMAND as u64);
    }
}

#[test]
fn wounded_session_does_not_keep_the_names_that_it_lost() {
    let (mut table, wants) = (table_under(Rule::WoundWait, 2), names(100, MAX_NAME, Mode::X));
    apply(&mut table, acquire(2, 1, wants.clone()));
    apply(&mut table, acquire(1, 1, wants[..1].to_vec()));
    assert!(protocol::codec::size(table.state()) < 10 * MAX_NAME as u64);
}

#[test]
fn timing_long_queue_is_not_scanned_by_each_waiter() {
    const WAITERS: u64 = 10_000;
    for (rule, mode) in
        [(Rule::Detect, Mode::X), (Rule::Detect, Mode::S), (Rule::WoundWait, Mode::X)]
    {
        let (mut table, mut news) = (table_under(rule, WAITERS + 1), Vec::new());
        apply(&mut table, acquire(1, 1, exclusive("k")));
        let started = Instant::now();
        for session in 2..=WAITERS + 1 {
            apply(&mut table, acquire(session, 1, exclusive(&session.to_string())));
            apply(&mut table, acquire(session, 2, vec![Want::new("k", mode)]));
        }
        table.apply(Time::ZERO.plus(SEARCH_AFTER), release(1, 2, "k"), &mut news);
        assert!(
            started.elapsed() < Duration::from_secs(1),
            "{:?}: {rule}, {mode}",
            started.elapsed()
        );
        assert_eq!(news.len() as u64, if mode == Mode::S { WAITERS } else { 1 });
        assert_eq!(table.deadline(), Some(Time::ZERO.plus(MAX_TERM)), "no search is postponed");
    }
}
