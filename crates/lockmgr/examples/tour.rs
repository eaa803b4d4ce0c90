//! A lock table without network or clock: a deadlock is broken, and a lease expires.
//!
//! ```text
//! cargo run -p lockmgr --example tour
//! ```

use std::time::Duration;

use lockmgr::{
    Acquire, Command, Mode, Owner, Patience, RequestNo, Rule, Table, Terms, Ticket, Token, Want,
    policy::SEARCH_AFTER,
};
use protocol::Time;

const LEASE: Duration = Duration::from_secs(30);

fn acquire(table: &mut Table, session: u64, request: u64, name: &str) {
    let ticket = Ticket { owner: Owner::session(session), request: RequestNo(request) };
    let (wants, patience) = (vec![Want::new(name, Mode::X)], Patience::For(2 * LEASE));
    let command = Command::Acquire(Acquire { ticket, wants, patience });
    let reply = table.apply(Time::ZERO, command, &mut Vec::new());
    println!("session {session} requests `{name}`: {reply:?}");
}

fn advance(table: &mut Table, time: Duration) {
    let mut news = Vec::new();
    table.advance(Time::ZERO.plus(time), &mut news);
    news.iter().for_each(|one| println!("after {time:?}: {one:?}"));
}

pub(crate) fn main() {
    let mut table = Table::fenced(Rule::Detect);
    for lease in [2 * LEASE, LEASE] {
        table.apply(Time::ZERO, Command::Open(Terms::session(lease)), &mut Vec::new());
    }

    println!("-- each of two sessions takes a lock, then requests the other's --");
    acquire(&mut table, 1, 1, "left");
    acquire(&mut table, 2, 1, "right");
    acquire(&mut table, 1, 2, "right");
    acquire(&mut table, 2, 2, "left");

    println!("-- the table finds the cycle and refuses the younger session's request --");
    advance(&mut table, SEARCH_AFTER);

    println!("-- that session's lease expires, and its lock passes on with a larger token --");
    advance(&mut table, LEASE);
    let tokens: Vec<_> = table.held_by(Owner::session(1)).filter_map(|it| it.token).collect();
    assert_eq!(tokens, [Token(1), Token(3)]);
}
