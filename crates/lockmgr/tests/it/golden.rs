//! Golden bytes of log entries, queries, replies and a snapshot.

use lockmgr::{
    CancelReason, Command, LockStateMachine, Locker, LockerOptions, Policy, Token,
    internals::{LockServiceReply, LogEntry, Query},
    limits::MAX_DURATION,
};
use paxosrsm::StateMachine;
use simulator::{Golden, variants};

use crate::commands::{acquire, exclusive, release, request_id};

#[test]
fn golden_bytes_are_unchanged() {
    let older = Locker::session(1);
    let younger = Locker::session(2);
    let open = Command::Open { options: LockerOptions::session(MAX_DURATION), nonce: 0 };
    let timeouts = vec![
        Command::BreakDeadlocks(younger),
        Command::Cancel { request_id: request_id(2, 2), reason: CancelReason::TimedOut },
        Command::Expire(vec![Locker::session(3)]),
        Command::EndLockDelay(Locker::session(3)),
    ];
    let entries = [
        LogEntry::NewEpoch(Policy::Detect),
        LogEntry::Client(open.clone()),
        LogEntry::Client(open),
        LogEntry::Client(acquire(1, 1, exclusive("a"))),
        LogEntry::Client(acquire(2, 1, exclusive("b"))),
        LogEntry::Client(acquire(1, 2, exclusive("b"))),
        LogEntry::Client(acquire(2, 2, exclusive("a"))),
        LogEntry::Timeouts { epoch: 1, commands: timeouts },
        LogEntry::Client(release(2, 3, "a")),
        LogEntry::Client(Command::Cancel {
            request_id: request_id(2, 4),
            reason: CancelReason::Requested,
        }),
        LogEntry::Client(Command::Close(Locker::session(3))),
        LogEntry::SkipTokens(Token(1)),
    ];
    let queries = [
        Query::Renew(older),
        Query::Outcome(request_id(1, 1)),
        Query::AwaitOutcome(request_id(1, 2)),
        Query::Inspect("b".into()),
        Query::View,
        Query::GracePeriod,
    ];
    let mut machine = LockStateMachine::default();
    let mut replies = entries.clone().map(|entry| machine.apply(entry).reply).to_vec();
    replies.extend(queries.clone().map(|query| machine.query(query)));

    let mut golden = Golden::new("tests/golden/formats.txt");
    golden.section("Log entries");
    let names = variants!(LogEntry:
        "client" => LogEntry::Client(_),
        "new epoch" => LogEntry::NewEpoch(_),
        "timeouts" => LogEntry::Timeouts { .. },
        "skip tokens" => LogEntry::SkipTokens(_),
    );
    golden.add_messages(&entries, names);
    golden.section("Queries");
    let names = variants!(Query:
        "renew" => Query::Renew(_),
        "outcome" => Query::Outcome(_),
        "await outcome" => Query::AwaitOutcome(_),
        "inspect" => Query::Inspect(_),
        "view" => Query::View,
        "grace period" => Query::GracePeriod,
    );
    golden.add_messages(&queries, names);
    golden.section("Replies to the entries and queries");
    let names = variants!(LockServiceReply:
        "outcome reply" => LockServiceReply::Outcome(_),
        "renewed" => LockServiceReply::Renewed { .. },
        "lock" => LockServiceReply::Lock(_),
        "view reply" => LockServiceReply::View(_),
        "policy" => LockServiceReply::Policy(_),
        "victims" => LockServiceReply::Victims(_),
        "last token" => LockServiceReply::LastToken(_),
        "grace period reply" => LockServiceReply::GracePeriod(_),
    );
    golden.add_messages(&replies, names);
    golden.section("The resulting state");
    golden.add("snapshot", &machine.snapshot().into_bytes());
    golden.finish();
}
