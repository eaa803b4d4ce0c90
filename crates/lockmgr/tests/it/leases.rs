//! The leader's rules for leases, one step at a time. Each test decides when a proposal is logged.

use std::time::Duration;

use bytes::Bytes;
use lockmgr::{
    Command, Locks, Owner, Refusal, Reply, Rule, Terms, Token,
    message::{Answer, Entry, Query},
};
use paxosrsm::{
    Coded, Config, Replica, Restored, Solo,
    message::{self, Output, Request},
};
use protocol::{Desk, Lsn, NodeId};
use sim::Driver;

const LEASE: Duration = Duration::from_secs(3);
const TICK: Duration = Duration::from_millis(1);
const SESSION: Owner = Owner::session(1);
const OPEN: Entry = Entry::Client(Command::Open(Terms::session(LEASE)));
const RENEWED: Option<Answer> = Some(Answer::Renewed { revoked: Token(0) });

struct Node(Driver<Replica<Solo, Locks>>);

impl Node {
    /// Starts a leader, on the log of the previous one if there is one.
    fn start(previous: Option<Self>) -> Self {
        let (me, restored) = (NodeId(1), Restored::fresh(Locks::default()));
        let records = previous.map_or(Vec::new(), |node| node.0.records);
        let saved = Lsn(records.len() as u64);
        let solo = Solo::recover(me, restored.applied, (1..).map(Lsn).zip(records)).expect("a log");
        let replica = Replica::new(Config::new(me), solo, restored);
        let mut driver = Driver::new(Desk::new(me, replica, saved));
        driver.desk.wake(driver.now);
        Self(driver)
    }

    fn with_session() -> Self {
        let mut node = Self::start(None);
        node.log_proposal();
        assert_eq!(node.submit(&OPEN), Some(Answer::Reply(Reply::Opened(SESSION))));
        node
    }

    /// Lets time pass, and returns what the leader has proposed.
    fn advance(&mut self, time: Duration) -> Vec<Entry> {
        self.0.run_until(self.0.now.plus(time));
        let proposal =
            |output| if let Output::Notice(it) = output { Entry::decode(&it) } else { None };
        self.0.outputs.drain(..).filter_map(proposal).collect()
    }

    fn log_proposal(&mut self) {
        let entry = self.advance(TICK).remove(0);
        self.submit(&entry).expect("the entry is applied");
    }

    /// Returns `None` if the caller is told to retry.
    fn call(&mut self, is_entry: bool, bytes: Bytes) -> Option<Answer> {
        let request = if is_entry { Request::command(bytes) } else { Request::query(bytes) };
        let call = self.0.submit(None, request);
        self.0.sync();
        self.0.run_until(self.0.now);
        match self.0.take_reply(call).expect("a reply") {
            message::Reply::Done(done) => Some(Answer::decode(&done.bytes).expect("an answer")),
            _ => None,
        }
    }

    fn submit(&mut self, entry: &Entry) -> Option<Answer> {
        self.call(true, entry.to_bytes())
    }

    fn renew(&mut self) -> Option<Answer> {
        self.call(false, Query::Renew(SESSION).to_bytes())
    }
}

fn expiry(epoch: u64) -> Entry {
    Entry::Timeouts { epoch, commands: vec![Command::Expire(vec![SESSION])] }
}

#[test]
fn renewals_write_nothing_and_last_a_whole_lease() {
    let mut node = Node::with_session();
    let records = node.0.records.len();
    for _ in 0..100 {
        assert_eq!(node.renew(), RENEWED);
        assert_eq!(node.advance(LEASE - TICK), []);
    }
    assert_eq!(node.0.records.len(), records);
    assert_eq!(node.advance(TICK), [expiry(1)]);
}

#[test]
fn no_renewal_is_acknowledged_once_the_expiry_is_proposed() {
    let mut node = Node::with_session();
    assert_eq!(node.advance(LEASE), [expiry(1)]);
    assert_eq!(node.renew(), None);
    assert!(node.advance(LEASE / 3).contains(&expiry(1)), "a lost proposal is repeated");
    node.submit(&expiry(1));
    assert_eq!(node.renew(), Some(Answer::Reply(Reply::Refused(Refusal::Unknown(SESSION)))));
    assert_eq!(node.advance(LEASE), []);
}

#[test]
fn new_leader_grants_a_full_lease_and_ignores_earlier_expiries() {
    let mut node = Node::with_session();
    assert_eq!(node.advance(LEASE), [expiry(1)]);
    let mut node = Node::start(Some(node));
    assert_eq!(node.renew(), None, "the earlier expiry can still take effect");
    node.log_proposal();
    node.submit(&expiry(1));
    assert_eq!(node.advance(LEASE - TICK), []);
    assert_eq!(node.advance(TICK), [expiry(2)]);
}

#[test]
fn paused_leader_expires_no_session() {
    let mut node = Node::with_session();
    node.0.now = node.0.now.plus(10 * LEASE);
    node.log_proposal();
    assert_eq!(node.advance(LEASE - TICK), []);
    assert_eq!(node.renew(), RENEWED);
}

#[test]
fn slow_disk_delays_answers_but_costs_no_lease() {
    let mut node = Node::with_session();
    let open = node.0.submit(None, Request::command(OPEN.to_bytes()));
    for _ in 0..30 {
        node.0.now = node.0.now.plus(LEASE / 10);
        node.0.submit(None, Request::query(Query::Renew(SESSION).to_bytes()));
    }
    assert!(node.0.take_reply(open).is_none());
    assert_eq!(node.renew(), RENEWED);
}

#[test]
fn first_leader_fixes_the_policy_before_any_client_is_served() {
    let mut node = Node::start(None);
    assert_eq!(node.submit(&OPEN), None);
    for rule in [Rule::WaitDie, Rule::WoundWait] {
        assert_eq!(node.submit(&Entry::NewEpoch(rule)), Some(Answer::Policy(Rule::WaitDie)));
    }
}
