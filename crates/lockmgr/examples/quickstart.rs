//! A lock table without network or clock: a deadlock is broken, and a lease expires.
//!
//! ```text
//! cargo run -p lockmgr --example quickstart
//! ```

use std::time::Duration;

use lockmgr::{
    Acquire, Command, DEADLOCK_SEARCH_DELAY, LockMode, LockRequestId, LockSpec, Locker,
    LockerOptions, Policy, Reply, SeqNum, Table, Token, WaitPolicy,
};
use protocol::Time;

const SHORT_LEASE: Duration = Duration::from_secs(30);
const LONG_LEASE: Duration = Duration::from_secs(60);
/// The time for which a request may wait for its lock.
const MAX_WAIT: Duration = Duration::from_secs(60);

pub(crate) fn main() {
    let mut table = Table::with_tokens(Policy::Detect);
    let older = open_session(&mut table, LONG_LEASE);
    let younger = open_session(&mut table, SHORT_LEASE);

    println!("-- each of two sessions takes a lock, then requests the other's --");
    acquire(&mut table, older, SeqNum(1), "left");
    acquire(&mut table, younger, SeqNum(1), "right");
    acquire(&mut table, older, SeqNum(2), "right");
    acquire(&mut table, younger, SeqNum(2), "left");

    println!("-- the table finds the cycle and refuses the younger session's request --");
    advance_to(&mut table, DEADLOCK_SEARCH_DELAY);

    println!("-- that session's lease expires, and its lock passes on with a larger token --");
    advance_to(&mut table, SHORT_LEASE);

    let tokens: Vec<_> = table.held_by(older).filter_map(|grant| grant.token).collect();
    assert_eq!(tokens, [Token(1), Token(3)]);
}

/// Opens a session at time zero, and returns its id.
fn open_session(table: &mut Table, lease: Duration) -> Locker {
    let command = Command::Open { options: LockerOptions::session(lease), nonce: 0 };
    match table.apply(Time::ZERO, command, &mut Vec::new()) {
        Reply::Opened(session) => session,
        reply => panic!("cannot open a session: {reply:?}"),
    }
}

/// Requests the lock `name` exclusively at time zero. `seq` numbers the requests of the session.
fn acquire(table: &mut Table, session: Locker, seq: SeqNum, name: &str) {
    let command = Command::Acquire(Acquire {
        request_id: LockRequestId { locker: session, seq },
        specs: vec![LockSpec::new(name, LockMode::X)],
        wait_policy: WaitPolicy::Timeout(MAX_WAIT),
    });
    let reply = table.apply(Time::ZERO, command, &mut Vec::new());
    println!("session {session} requests `{name}`: {reply:?}");
}

/// Tells the table that `time` has passed since time zero, and prints what its timers have caused.
fn advance_to(table: &mut Table, time: Duration) {
    let mut events = Vec::new();
    table.advance(Time::ZERO.plus(time), &mut events);
    for event in &events {
        println!("after {time:?}: {event:?}");
    }
}
