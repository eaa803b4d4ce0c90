//! Golden bytes of log entries, queries, answers and a snapshot.

use lockmgr::{
    Command, Locks, MAX_TERM, Owner, Rule, Terms, Why,
    message::{Answer, Entry, Query},
};
use paxosrsm::StateMachine;
use sim::{golden::Golden, variants};

use crate::commands::{acquire, exclusive, release, ticket};

#[test]
fn golden_bytes_are_unchanged() {
    let [one, two] = [1, 2].map(Owner::session);
    let open = Command::Open(Terms::session(MAX_TERM));
    let timeouts = vec![
        Command::BreakDeadlocks(two),
        Command::Cancel { ticket: ticket(2, 2), why: Why::TimedOut },
        Command::Expire(vec![Owner::session(3)]),
        Command::EndLockDelay(Owner::session(3)),
    ];
    let entries = [
        Entry::NewEpoch(Rule::Detect),
        Entry::Client(open.clone()),
        Entry::Client(open),
        Entry::Client(acquire(1, 1, exclusive("a"))),
        Entry::Client(acquire(2, 1, exclusive("b"))),
        Entry::Client(acquire(1, 2, exclusive("b"))),
        Entry::Client(acquire(2, 2, exclusive("a"))),
        Entry::Timeouts { epoch: 1, commands: timeouts },
        Entry::Client(release(2, 3, "a")),
        Entry::Client(Command::Cancel { ticket: ticket(2, 4), why: Why::Asked }),
        Entry::Client(Command::Leave(Owner::session(3))),
    ];
    let queries = [
        Query::Renew(one),
        Query::Outcome(ticket(1, 1)),
        Query::AwaitOutcome(ticket(1, 2)),
        Query::Look("b".into()),
        Query::View,
    ];
    let mut locks = Locks::default();
    let mut answers = entries.clone().map(|entry| locks.apply(entry).answer).to_vec();
    answers.extend(queries.clone().map(|query| locks.query(query)));

    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/formats.txt");
    golden.about("Log entries");
    let names = variants!(Entry: "client" => Entry::Client(_), "new epoch" => Entry::NewEpoch(_),
        "timeouts" => Entry::Timeouts { .. });
    golden.hold_messages(&entries, names);
    golden.about("Queries");
    let names = variants!(Query: "renew" => Query::Renew(_), "outcome" => Query::Outcome(_),
        "await outcome" => Query::AwaitOutcome(_), "look" => Query::Look(_), "view" => Query::View);
    golden.hold_messages(&queries, names);
    golden.about("The answers to both");
    let names = variants!(Answer: "reply" => Answer::Reply(_), "renewed" => Answer::Renewed { .. },
        "lock" => Answer::Lock(_), "table" => Answer::View(_), "policy" => Answer::Policy(_),
        "victims" => Answer::Victims(_));
    golden.hold_messages(&answers, names);
    golden.about("The resulting state");
    golden.hold("snapshot", &locks.freeze().write());
    golden.end();
}
