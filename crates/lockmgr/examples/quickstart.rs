//! A lock table without network or clock: a deadlock is broken, and a lease expires.
//!
//! ```text
//! cargo run -p lockmgr --example quickstart
//! ```

use std::time::Duration;

use lockmgr::{
    Acquire, Command, DEADLOCK_SEARCH_DELAY, LockMode, LockRequestId, LockSpec, Owner,
    OwnerOptions, Policy, SeqNum, Table, Token, WaitPolicy,
};
use protocol::Time;

const LEASE: Duration = Duration::from_secs(30);

fn acquire(table: &mut Table, session: u64, seq: u64, name: &str) {
    let request_id = LockRequestId { owner: Owner::session(session), seq: SeqNum(seq) };
    let specs = vec![LockSpec::new(name, LockMode::X)];
    let wait_policy = WaitPolicy::Timeout(2 * LEASE);
    let command = Command::Acquire(Acquire { request_id, specs, wait_policy });
    let reply = table.apply(Time::ZERO, command, &mut Vec::new());
    println!("session {session} requests `{name}`: {reply:?}");
}

fn advance(table: &mut Table, time: Duration) {
    let mut events = Vec::new();
    table.advance(Time::ZERO.plus(time), &mut events);
    for event in &events {
        println!("after {time:?}: {event:?}");
    }
}

pub(crate) fn main() {
    let mut table = Table::with_tokens(Policy::Detect);
    for lease in [2 * LEASE, LEASE] {
        table.apply(
            Time::ZERO,
            Command::Open { options: OwnerOptions::session(lease), nonce: 0 },
            &mut Vec::new(),
        );
    }

    println!("-- each of two sessions takes a lock, then requests the other's --");
    acquire(&mut table, 1, 1, "left");
    acquire(&mut table, 2, 1, "right");
    acquire(&mut table, 1, 2, "right");
    acquire(&mut table, 2, 2, "left");

    println!("-- the table finds the cycle and refuses the younger session's request --");
    advance(&mut table, DEADLOCK_SEARCH_DELAY);

    println!("-- that session's lease expires, and its lock passes on with a larger token --");
    advance(&mut table, LEASE);
    let tokens: Vec<_> = table.held_by(Owner::session(1)).filter_map(|grant| grant.token).collect();
    assert_eq!(tokens, [Token(1), Token(3)]);
}
