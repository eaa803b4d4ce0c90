//! One small test for each rule of the lock table. A lower id is an older locker.

use lockmgr::LockMode::{self, S, X};
use lockmgr::{
    CancelReason, Command, LockEvent, LockSpec, Locker, LockerOptions, Policy, Refusal, Reply,
    Table, Token, limits::MAX_DURATION,
};
use protocol::Time;

use crate::commands::{acquire, exclusive, release, request_id};
use crate::describe;

const SESSION: LockerOptions = LockerOptions::session(MAX_DURATION);

/// A locker, and the lock that it requests.
type Request = (u64, &'static str, LockMode);

struct Locks {
    table: Table,
    /// The sequence number of the latest request. One counter serves all lockers.
    seq: u64,
    /// The side effects of the latest command.
    events: Vec<LockEvent>,
}

impl Locks {
    fn new(policy: Policy, options: LockerOptions, requests: &[Request]) -> Self {
        simulator::begin_run();
        simulator::event!("the policy is {policy}, and locker 1 is the oldest of 5");
        let mut locks = Self { table: Table::with_tokens(policy), seq: 0, events: Vec::new() };
        simulator::untraced(|| {
            for _ in 0..5 {
                locks.apply(Command::Open { options, nonce: 0 });
            }
        });
        for &(locker, name, mode) in requests {
            locks.acquire(locker, &[name], mode);
        }
        locks
    }

    fn after(requests: &[Request]) -> Self {
        Self::new(Policy::Detect, SESSION, requests)
    }

    fn apply(&mut self, command: Command) -> Reply {
        simulator::event!("{}", describe::command(&command));
        self.events.clear();
        let reply = self.table.apply(Time::ZERO, command, &mut self.events);
        describe::trace_result(&reply, &self.events);
        reply
    }

    fn acquire(&mut self, locker: u64, names: &[&str], mode: LockMode) -> Reply {
        self.seq += 1;
        let specs = names.iter().map(|name| LockSpec::new(*name, mode));
        self.apply(acquire(locker, self.seq, specs.collect()))
    }

    fn release(&mut self, locker: u64, name: &str) {
        self.seq += 1;
        self.apply(release(locker, self.seq, name));
    }

    fn cancel(&mut self, locker: u64, seq: u64) {
        let reason = CancelReason::Requested;
        self.apply(Command::Cancel { request_id: request_id(locker, seq), reason });
    }

    /// Returns the victims, in ascending order.
    fn break_deadlocks(&mut self, start: u64) -> Vec<u64> {
        self.apply(Command::BreakDeadlocks(Locker::session(start)));
        let mut victims: Vec<_> = self
            .events
            .iter()
            .filter_map(|event| match event {
                LockEvent::Refused(id, Refusal::Deadlock(_)) => Some(id.locker.client),
                _ => None,
            })
            .collect();
        victims.sort_unstable();
        victims
    }

    fn show(&self, name: &str) -> String {
        describe::lock(self.table.state(), name)
    }

    fn token(&self, locker: u64) -> Option<Token> {
        self.table.held_by(Locker::session(locker)).next()?.token
    }
}

#[test]
fn lock_has_one_exclusive_holder_or_many_shared_ones() {
    assert_eq!(Locks::after(&[(1, "k", X), (2, "k", X)]).show("k"), "1 holds X, 2 awaits X");
    assert_eq!(Locks::after(&[(1, "k", X), (2, "k", S)]).show("k"), "1 holds X, 2 awaits S");
    assert_eq!(Locks::after(&[(1, "k", S), (2, "k", X)]).show("k"), "1 holds S, 2 awaits X");
    assert_eq!(Locks::after(&[(1, "k", S), (2, "k", S)]).show("k"), "1 holds S, 2 holds S");
}

#[test]
fn request_never_passes_a_conflicting_one_in_the_queue() {
    let locks = Locks::after(&[(1, "k", S), (2, "k", X), (3, "k", S)]);
    assert_eq!(locks.show("k"), "1 holds S, 2 awaits X, 3 awaits S");
}

#[test]
fn release_grants_exactly_the_requests_that_it_unblocks() {
    let mut locks =
        Locks::after(&[(1, "k", X), (2, "k", S), (3, "k", S), (4, "k", X), (5, "k", S)]);
    locks.release(1, "k");
    assert_eq!(locks.show("k"), "2 holds S, 3 holds S, 4 awaits X, 5 awaits S");
}

#[test]
fn waiter_learns_of_its_grant_from_an_event_and_from_its_stored_reply() {
    let mut locks = Locks::after(&[(1, "k", X), (2, "k", X)]);
    locks.release(1, "k");
    let grants: Vec<_> = locks.table.held_by(Locker::session(2)).collect();
    assert_eq!(locks.events, [LockEvent::Granted(request_id(2, 2), grants.clone())]);
    assert_eq!(locks.apply(acquire(2, 2, exclusive("k"))), Reply::Granted(grants));
}

#[test]
fn cancellation_grants_the_requests_that_it_unblocks() {
    let mut locks = Locks::after(&[(1, "k", S), (2, "k", X), (3, "k", S)]);
    locks.cancel(2, 2);
    assert_eq!(locks.show("k"), "1 holds S, 3 holds S");
}

#[test]
fn cancellation_undoes_a_grant() {
    let mut locks = Locks::after(&[(1, "k", X), (2, "k", X)]);
    for (locker, expected) in [(1, "2 holds X"), (2, "free")] {
        locks.cancel(locker, locker);
        assert_eq!(locks.show("k"), expected, "the locker's `claims` say what to undo");
    }
}

#[test]
fn request_gets_all_its_locks_or_none() {
    let mut locks = Locks::after(&[(1, "a", X), (1, "b", X)]);
    locks.acquire(2, &["a", "b"], X);
    locks.release(1, "a");
    assert_eq!([locks.show("a"), locks.show("b")], ["2 awaits X", "1 holds X, 2 awaits X"]);
    locks.release(1, "b");
    assert_eq!([locks.show("a"), locks.show("b")], ["2 holds X", "2 holds X"]);
}

#[test]
fn reader_is_not_blocked_by_a_reader_that_waits_for_another_lock() {
    let mut locks = Locks::after(&[(1, "a", X), (1, "b", X)]);
    locks.acquire(2, &["a", "b"], S);
    locks.acquire(3, &["a"], S);
    locks.release(1, "a");
    assert_eq!(locks.show("a"), "3 holds S, 2 awaits S");
}

#[test]
fn upgrade_waits_only_for_the_other_holders() {
    let mut locks = Locks::after(&[(1, "k", S), (2, "k", S), (3, "k", X), (1, "k", X)]);
    assert_eq!(locks.show("k"), "1 holds S, 2 holds S, 1 awaits X, 3 awaits X");
    locks.release(2, "k");
    assert_eq!(locks.show("k"), "1 holds X, 3 awaits X");
}

#[test]
fn only_a_new_or_stronger_hold_gets_a_new_token_and_mode() {
    let mut locks = Locks::after(&[(1, "a", S), (2, "b", S)]);
    assert!(locks.token(2) > locks.token(1), "the second grant has no larger token");
    let upgraded = locks.acquire(1, &["a"], X);
    assert!(locks.token(1) > locks.token(2), "the upgrade has no larger token");
    assert_eq!(locks.acquire(1, &["a"], S), upgraded);
}

#[test]
fn older_locker_wins_under_wound_wait_and_wait_die() {
    for (policy, holder, requester, expected) in [
        (Policy::WoundWait, 1, 2, "1 holds X, 2 awaits X"),
        (Policy::WoundWait, 2, 1, "1 holds X"),
        (Policy::WaitDie, 1, 2, "1 holds X"),
        (Policy::WaitDie, 2, 1, "2 holds X, 1 awaits X"),
    ] {
        let locks = Locks::new(policy, SESSION, &[(holder, "k", X), (requester, "k", X)]);
        assert_eq!(locks.show("k"), expected);
    }
}

#[test]
fn two_paths_to_one_locker_are_no_deadlock() {
    let mut locks = Locks::after(&[(1, "k", X), (2, "k", S), (3, "k", S), (4, "k", X)]);
    assert_eq!(locks.break_deadlocks(4), [0; 0], "the victims");
}

/// Locker 1 waits behind the request of 3, which waits for 2, which waits for 1.
#[test]
fn youngest_member_of_a_cycle_is_its_victim() {
    for start in 1..=3 {
        let requests = [(1, "a", X), (2, "b", S), (3, "b", X), (1, "b", S), (2, "a", X)];
        assert_eq!(Locks::after(&requests).break_deadlocks(start), [3], "the victims");
    }
}

#[test]
fn victim_loses_its_locks_only_if_it_is_a_transaction() {
    let requests = [(1, "a", X), (2, "b", X), (1, "b", X), (2, "a", X)];
    for (options, expected) in
        [(SESSION, "2 holds X, 1 awaits X"), (LockerOptions::TRANSACTION, "1 holds X")]
    {
        let mut locks = Locks::new(Policy::Detect, options, &requests);
        locks.break_deadlocks(2);
        assert_eq!(locks.show("b"), expected, "under {:?}", options.discipline);
    }
}

#[test]
fn search_from_outside_a_cycle_ends_and_spares_its_start() {
    let mut locks =
        Locks::after(&[(1, "a", X), (2, "b", X), (1, "b", S), (2, "a", S), (3, "a", S)]);
    assert!(!locks.break_deadlocks(3).contains(&3), "nobody waits for locker 3");
}

#[test]
fn two_upgrades_of_one_lock_are_a_deadlock() {
    let mut locks = Locks::after(&[(1, "k", S), (2, "k", S), (1, "k", X), (2, "k", X)]);
    assert_eq!(locks.break_deadlocks(2), [2], "the victims");
}

#[test]
fn every_cycle_through_a_request_is_broken() {
    let mut locks =
        Locks::after(&[(1, "a", X), (2, "b", X), (3, "c", X), (2, "a", S), (3, "a", S)]);
    locks.acquire(1, &["b", "c"], X);
    assert_eq!(locks.break_deadlocks(1), [2, 3], "the victims");
}
