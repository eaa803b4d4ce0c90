//! Invalid commands, full tables, long queues and long cycles.

use std::{
    assert_matches,
    time::{Duration, Instant},
};

use lockmgr::{
    Command, DEADLOCK_SEARCH_DELAY, InvalidCommand, LockEvent, LockMode, LockSpec,
    LockStateMachine, Locker, LockerOptions, Policy, Refusal, Reply, StartTimestamp, Table,
    TableLimit, Timers,
    internals::LogEntry,
    limits::{
        MAX_DURATION, MAX_ENTRIES, MAX_LOCKERS, MAX_LOCKS_PER_REQUEST, MAX_LOCKS_SHOWN,
        MAX_NAME_LEN, MAX_REPORTED_EDGES,
    },
};
use paxosrsm::{Codec, Metered, StateMachine};
use protocol::Time;

use crate::commands::{acquire, exclusive, release, request_id};

const OPEN: Command = Command::Open { options: LockerOptions::session(MAX_DURATION), nonce: 0 };

fn apply(table: &mut Table, command: Command) -> Reply {
    table.apply(Time::ZERO, command, &mut Vec::new())
}

fn register(locker: Locker) -> Command {
    Command::Register { locker, start_ts: StartTimestamp(0), options: LockerOptions::TRANSACTION }
}

fn table_with_sessions(sessions: u64) -> Table {
    table_with_policy(Policy::Detect, sessions)
}

fn table_with_policy(policy: Policy, sessions: u64) -> Table {
    let mut table = Table::without_tokens(policy);
    for session in 1..=sessions {
        assert_eq!(apply(&mut table, OPEN), Reply::Opened(Locker::session(session)));
    }
    table
}

/// Returns `count` locks whose names are numbers, padded to `width` bytes.
fn numbered_specs(count: usize, width: usize, mode: LockMode) -> Vec<LockSpec> {
    (0..count).map(|number| LockSpec::new(&*format!("{number:width$}"), mode)).collect()
}

#[test]
fn invalid_commands_are_refused() {
    let too_long = MAX_DURATION + Duration::from_nanos(1);
    for (command, error) in [
        (acquire(1, 1, exclusive("")), InvalidCommand::Name),
        (acquire(1, 1, numbered_specs(1, MAX_NAME_LEN + 1, LockMode::X)), InvalidCommand::Name),
        (acquire(1, 1, Vec::new()), InvalidCommand::LockList),
        (release(1, 1, ""), InvalidCommand::Name),
        (
            Command::Open { options: LockerOptions::session(Duration::ZERO), nonce: 0 },
            InvalidCommand::Duration,
        ),
        (
            Command::Open { options: LockerOptions::session(too_long), nonce: 0 },
            InvalidCommand::Duration,
        ),
        (
            Command::Open {
                options: LockerOptions { lock_delay: too_long, ..LockerOptions::TRANSACTION },
                nonce: 0,
            },
            InvalidCommand::Duration,
        ),
    ] {
        assert_eq!(
            apply(&mut table_with_sessions(1), command),
            Reply::Refused(Refusal::Invalid(error))
        );
    }
}

#[test]
fn table_takes_larger_requests_than_the_service() {
    let command = acquire(1, 1, numbered_specs(MAX_LOCKS_PER_REQUEST + 1, 1, LockMode::X));
    assert_eq!(command.validate(), Err(InvalidCommand::LockList));
    assert_matches!(apply(&mut table_with_sessions(1), command), Reply::Granted(_));
}

#[test]
fn full_table_refuses_requests_until_locker_closes() {
    let mut table = table_with_sessions(MAX_LOCKERS as u64);
    assert_eq!(apply(&mut table, OPEN), Reply::Refused(Refusal::TableFull(TableLimit::Lockers)));
    let specs = numbered_specs(MAX_LOCKS_PER_REQUEST, 1, LockMode::S);
    for session in 1..=(MAX_ENTRIES / MAX_LOCKS_PER_REQUEST) as u64 {
        apply(&mut table, acquire(session, 1, specs.clone()));
    }
    assert_eq!(table.state().entry_count(), MAX_ENTRIES);
    let reply = apply(&mut table, acquire(1, 2, exclusive("k")));
    assert_eq!(reply, Reply::Refused(Refusal::TableFull(TableLimit::Entries)));
    assert_matches!(
        apply(&mut table, acquire(2, 2, specs)),
        Reply::Granted(_),
        "held locks need no new entries"
    );
    apply(&mut table, Command::Close(Locker::session(2)));
    assert_matches!(apply(&mut table, OPEN), Reply::Opened(_));
    let reply = apply(&mut table, acquire(1, 3, exclusive("k")));
    assert_matches!(reply, Reply::Granted(grants) if grants[0].token.is_none());
}

#[test]
fn new_session_skips_id_in_use() {
    let mut table = table_with_sessions(0);
    let locker = Locker::session(1);
    apply(&mut table, register(locker));
    assert_eq!(apply(&mut table, OPEN), Reply::Opened(Locker::session(2)));
}

#[test]
fn largest_view_fits_in_one_frame() {
    let mut table = table_with_sessions(0);
    // 70 holders and 70 waiters per lock exceed what a view shows. Large ids take the most bytes.
    for number in 0..140 {
        let locker = Locker::session(u64::MAX - number);
        apply(&mut table, register(locker));
        let specs = numbered_specs(
            MAX_LOCKS_SHOWN + 1,
            MAX_NAME_LEN,
            if number < 70 { LockMode::S } else { LockMode::X },
        );
        apply(&mut table, acquire(locker.client, 1, specs));
    }
    let view = table.state().view();
    assert_eq!(
        (view.locks.len(), view.names, view.waiting),
        (MAX_LOCKS_SHOWN, MAX_LOCKS_SHOWN + 1, 70)
    );
    assert!(protocol::codec::size(&view) < net::limits::MAX_CLIENT_FRAME as u64 * 3 / 4);
}

#[test]
fn long_cycle_has_one_victim_and_bounded_report() {
    let mut table = table_with_sessions(100);
    let mut events = Vec::new();
    // Each session takes one lock, then requests that of the next session.
    for seq in [1, 2] {
        for session in 1..=100 {
            let name = ((session + seq) % 100).to_string();
            apply(&mut table, acquire(session, seq, exclusive(&name)));
        }
    }
    table.advance(Time::ZERO.plus(DEADLOCK_SEARCH_DELAY), &mut events);
    let [LockEvent::Refused(victim, Refusal::Deadlock(cycle))] = &events[..] else {
        panic!("{} events instead of one refusal for a deadlock", events.len())
    };
    assert_eq!(*victim, request_id(100, 2), "the youngest member of the whole cycle");
    assert_eq!(cycle.len(), MAX_REPORTED_EDGES, "the reported edges");
}

#[test]
fn simultaneous_deadlocks_are_broken_over_several_steps() {
    let mut table = table_with_sessions(101);
    let mut events = Vec::new();
    // Sessions 2n and 2n + 1 each take their own lock, then request the other one: 50 deadlocks.
    for partner in [0, 1] {
        for session in 2..=101 {
            let name = (session ^ partner).to_string();
            apply(&mut table, acquire(session, 1 + partner, exclusive(&name)));
        }
    }
    // The first 64 searches find 32 of them. The remaining searches run 250 ms later.
    for (time, victims) in [(DEADLOCK_SEARCH_DELAY, 32), (Duration::from_millis(270), 50)] {
        table.advance(Time::ZERO.plus(time), &mut events);
        assert_eq!(events.len(), victims);
    }
}

#[test]
fn mass_expiry_is_split_into_bounded_log_entries() {
    let table = table_with_sessions(40_000);
    let mut timers = Timers::start(table.state(), Time::ZERO);
    // One call fires at most 32,768 timers.
    for count in [32_768, 7_232] {
        let commands = timers.fire(table.state(), Time::ZERO.plus(MAX_DURATION));
        assert_matches!(&commands[..], [Command::Expire(lockers)] if lockers.len() == count);
        assert!(protocol::codec::size(&commands) < paxosrsm::consensus::MAX_COMMAND_BYTES as u64);
    }
}

#[test]
fn wounded_session_retains_no_lock_names() {
    let mut table = table_with_policy(Policy::WoundWait, 2);
    let specs = numbered_specs(100, MAX_NAME_LEN, LockMode::X);
    apply(&mut table, acquire(2, 1, specs.clone()));
    apply(&mut table, acquire(1, 1, specs[..1].to_vec()));
    assert!(protocol::codec::size(table.state()) < 10 * MAX_NAME_LEN as u64);
}

#[test]
fn timing_long_queue_is_not_scanned_by_each_waiter() {
    const WAITERS: u64 = 10_000;
    for (policy, mode) in [
        (Policy::Detect, LockMode::X),
        (Policy::Detect, LockMode::S),
        (Policy::WoundWait, LockMode::X),
    ] {
        let mut table = table_with_policy(policy, WAITERS + 1);
        let mut events = Vec::new();
        apply(&mut table, acquire(1, 1, exclusive("k")));

        let started = Instant::now();
        for session in 2..=WAITERS + 1 {
            apply(&mut table, acquire(session, 1, exclusive(&session.to_string())));
            apply(&mut table, acquire(session, 2, vec![LockSpec::new("k", mode)]));
        }
        table.apply(Time::ZERO.plus(DEADLOCK_SEARCH_DELAY), release(1, 2, "k"), &mut events);

        assert!(
            started.elapsed() < Duration::from_secs(1),
            "{:?}: {policy}, {mode}",
            started.elapsed()
        );
        assert_eq!(events.len() as u64, if mode == LockMode::S { WAITERS } else { 1 });
        assert_eq!(table.deadline(), Some(Time::ZERO.plus(MAX_DURATION)), "no search is postponed");
    }
}

/// The replica waits while a snapshot is captured, but not while it is serialized.
#[test]
fn timing_snapshot_does_not_copy_locks() {
    use lockmgr::{LockStateMachine, internals::LogEntry};
    use paxosrsm::StateMachine;

    let mut machine = LockStateMachine::default();
    let specs = numbered_specs(MAX_LOCKS_PER_REQUEST, 1, LockMode::S);
    for session in 1..=16 {
        machine.apply(LogEntry::Client(OPEN));
        machine.apply(LogEntry::Client(acquire(session, 1, specs.clone())));
    }
    let times = [(); 3].map(|()| {
        let started = Instant::now();
        let snapshot = machine.snapshot();
        let captured = started.elapsed();
        assert!(snapshot.into_bytes().len() > 16 * MAX_LOCKS_PER_REQUEST);
        (captured, started.elapsed())
    });
    assert!(times.iter().any(|(captured, total)| *captured * 50 < *total), "{times:?}");
}

#[test]
fn reported_memory_is_within_a_factor_of_two_of_the_heap() {
    for (locks_per_session, width) in [(0, 1), (1, 1), (1, MAX_NAME_LEN), (100, 10), (100, 1000)] {
        let mut service = LockStateMachine::default();
        let mut apply = |command: Command| {
            let entry = LogEntry::Client(command).to_bytes();
            service.apply(LogEntry::decode(&entry).expect("a valid entry"));
        };
        let heap = allocation_counter::measure(|| {
            for session in 1..=200 {
                apply(OPEN);
                let name = |number| format!("{:width$}", session * 1000 + number);
                let lock = |number| LockSpec::new(&*name(number), LockMode::X);
                apply(acquire(session, 1, (0..locks_per_session).map(lock).collect::<Vec<_>>()));
            }
        });
        let snapshot = service.snapshot().into_bytes().into();
        let mut restored = None;
        let restart = allocation_counter::measure(|| {
            restored = paxosrsm::state_machine::restore::<LockStateMachine>(&snapshot);
        });

        let reported = service.usage().memory_bytes();
        for real in [heap.bytes_current as u64, restart.bytes_current as u64] {
            assert!(
                real <= 2 * reported && reported <= 2 * real,
                "{locks_per_session} locks of {width} bytes: {reported} reported, {real} real"
            );
        }
    }
}
