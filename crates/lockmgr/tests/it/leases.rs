//! Tests of the lease rules in `leader.rs`, on a single replica. An entry that the leader
//! proposes is logged only when the test submits it.

use std::{assert_matches, time::Duration};

use lockmgr::{
    Command, LockScheduler, LockStateMachine, Locker, LockerOptions, Policy, Refusal, Reply, Token,
    internals::{LockServiceReply, LogEntry, Query},
    limits::MAX_DURATION,
};
use paxosrsm::{
    Codec, Metered, StateMachine,
    core::{Config, Replica},
    message::{self, Output, Request},
    scheduler::{Action, Event, Now, Pending, Scheduler},
    single_node::SingleNode,
    snapshot::Restored,
};
use protocol::{Core, DurableCore, Lsn, NodeId, Time};
use simulator::Driver;

use crate::commands::{acquire, exclusive, release, request_id};

const LEASE: Duration = Duration::from_secs(3);
const TICK: Duration = Duration::from_millis(1);
const SESSION: Locker = Locker::session(1);
const OPEN: LogEntry =
    LogEntry::Client(Command::Open { options: LockerOptions::session(LEASE), nonce: 0 });
const RENEWED: Option<LockServiceReply> =
    Some(LockServiceReply::Renewed { revoked_up_to: Token(0) });

type LockReplica = Replica<SingleNode>;

struct Harness {
    driver: Driver<LockReplica>,
}

impl Harness {
    /// Starts a leader, on the log of the previous one if there is one.
    fn start(previous: Option<Self>) -> Self {
        Self::start_from(LockStateMachine::default(), previous)
    }

    fn start_from(initial: LockStateMachine, previous: Option<Self>) -> Self {
        let me = NodeId(1);
        let restored = Restored::initial(initial);
        let records = previous.map_or(Vec::new(), |node| node.driver.records);
        let saved = Lsn(records.len() as u64);
        let consensus =
            SingleNode::recover(me, restored.applied, (1..).map(Lsn).zip(records)).expect("a log");
        let replica = Replica::new(Config::new(me), consensus, restored);
        let mut driver = Driver::new(DurableCore::new(me, replica, saved));
        driver.durable_core.wake(driver.now);
        Self { driver }
    }

    fn with_session() -> Self {
        let mut node = Self::start(None);
        node.log_proposal();
        assert_eq!(node.submit(&OPEN), Some(LockServiceReply::Outcome(Reply::Opened(SESSION))));
        node
    }

    /// Session 1 holds `k`, and session 2 waits for it.
    fn with_waiter() -> Self {
        let mut node = Self::with_session();
        node.submit(&LogEntry::Client(Command::Open {
            options: LockerOptions::session(MAX_DURATION),
            nonce: 0,
        }));
        for session in [1, 2] {
            node.submit(&LogEntry::Client(acquire(session, 1, exclusive("k"))));
        }
        node
    }

    /// Returns the holder of `k` and its token.
    fn holder(&self) -> (u64, Option<Token>) {
        let lock = self
            .driver
            .core()
            .machine::<LockStateMachine>()
            .unwrap()
            .state()
            .inspect(&"k".into())
            .expect("a held lock");
        (lock.holders[0].locker.client, lock.holders[0].token)
    }

    /// Advances the clock and returns the leader's proposals.
    fn advance(&mut self, time: Duration) -> Vec<LogEntry> {
        simulator::event!("{time:?} pass");
        simulator::untraced(|| self.driver.run_until(self.driver.now.plus(time)));
        let proposal = |output| {
            if let Output::Notification(bytes) = output { LogEntry::decode(&bytes) } else { None }
        };
        let proposals = self.driver.outputs.drain(..).filter_map(proposal);
        proposals.inspect(|entry| simulator::event!("  the leader proposes {entry:?}")).collect()
    }

    /// Logs the leader's next proposal, which is `NewEpoch` after a start or a pause.
    fn log_proposal(&mut self) {
        let entry = self.advance(TICK).remove(0);
        self.submit(&entry).expect("the entry is applied");
    }

    /// Sends an entry or a query. Returns `None` if the client must retry.
    fn call(&mut self, request: <LockReplica as Core>::Request) -> Option<LockServiceReply> {
        let call = self.driver.submit(None, request);
        self.driver.sync();
        self.driver.run_until(self.driver.now);
        match self.driver.take_reply(call).expect("a reply") {
            message::Reply::Done(done) => {
                Some(LockServiceReply::decode(&done.bytes).expect("a valid reply"))
            }
            _ => None,
        }
    }

    fn submit(&mut self, entry: &LogEntry) -> Option<LockServiceReply> {
        let reply = simulator::untraced(|| self.call(Request::command(entry.to_bytes())));
        simulator::event!("{entry:?} is submitted: {reply:?}");
        reply
    }

    fn renew(&mut self) -> Option<LockServiceReply> {
        let reply =
            simulator::untraced(|| self.call(Request::query(Query::Renew(SESSION).to_bytes())));
        simulator::event!("session {SESSION} renews: {reply:?}");
        reply
    }
}

fn expiry(epoch: u64) -> LogEntry {
    LogEntry::Timeouts { epoch, commands: vec![Command::Expire(vec![SESSION])] }
}

#[test]
fn renewals_write_nothing_and_extend_by_full_lease() {
    let mut node = Harness::with_session();
    let records = node.driver.records.len();
    for _ in 0..100 {
        assert_eq!(node.renew(), RENEWED);
        assert_eq!(node.advance(LEASE - TICK), []);
    }
    assert_eq!(node.driver.records.len(), records);
    assert_eq!(node.advance(TICK), [expiry(1)]);
}

#[test]
fn renewal_is_refused_once_expiry_is_proposed() {
    let mut node = Harness::with_session();
    assert_eq!(node.advance(LEASE), [expiry(1)]);
    assert_eq!(node.renew(), None);
    assert!(node.advance(LEASE / 3).contains(&expiry(1)), "a lost proposal is repeated");
    node.submit(&expiry(1));
    assert_eq!(
        node.renew(),
        Some(LockServiceReply::Outcome(Reply::Refused(Refusal::UnknownLocker(SESSION))))
    );
    assert_eq!(node.advance(LEASE), []);
}

#[test]
fn new_leader_restarts_leases_and_ignores_earlier_expiries() {
    let mut node = Harness::with_session();
    assert_eq!(node.advance(LEASE), [expiry(1)]);
    let mut node = Harness::start(Some(node));
    assert_eq!(node.renew(), None, "the earlier expiry can still take effect");
    node.log_proposal();
    node.submit(&expiry(1));
    assert_eq!(node.advance(LEASE - TICK), []);
    assert_eq!(node.advance(TICK), [expiry(2)]);
}

#[test]
fn paused_leader_expires_no_session() {
    let mut node = Harness::with_session();
    simulator::event!("the leader is paused for ten leases");
    node.driver.now = node.driver.now.plus(10 * LEASE);
    node.log_proposal();
    assert_eq!(node.advance(LEASE - TICK), []);
    assert_eq!(node.renew(), RENEWED);
}

#[test]
fn slow_disk_delays_replies_but_expires_no_lease() {
    let mut node = Harness::with_session();
    let open = node.driver.submit(None, Request::command(OPEN.to_bytes()));
    for _ in 0..30 {
        node.driver.now = node.driver.now.plus(LEASE / 10);
        node.driver.submit(None, Request::query(Query::Renew(SESSION).to_bytes()));
    }
    assert!(node.driver.take_reply(open).is_none());
    assert_eq!(node.renew(), RENEWED);
}

#[test]
fn first_leader_sets_policy_before_serving_clients() {
    let mut node = Harness::start(None);
    assert_eq!(node.submit(&OPEN), None);
    for policy in [Policy::WaitDie, Policy::WoundWait] {
        assert_eq!(
            node.submit(&LogEntry::NewEpoch(policy)),
            Some(LockServiceReply::Policy(Policy::WaitDie))
        );
    }
}

/// Session 1 renews after a third of its lease by its own clock, which is ten times too fast,
/// exact, or ten times too slow. Only the slow clock loses the lock to session 2.
#[test]
fn client_with_skewed_clock_keeps_lock_or_is_fenced() {
    for (period, holder) in [(LEASE / 30, 1), (LEASE / 3, 1), (LEASE * 10 / 3, 2)] {
        let mut node = Harness::with_waiter();
        for _ in 0..40 {
            for entry in node.advance(period) {
                node.submit(&entry);
            }
            assert_eq!(node.renew() == RENEWED, holder == 1);
            assert_eq!(node.holder(), (holder, Some(Token(holder))));
        }
        node.submit(&LogEntry::Client(release(1, 2, "k")));
        assert_eq!(node.holder(), (2, Some(Token(2))));
    }
}

#[test]
fn restart_keeps_queue_and_reuses_no_token() {
    let mut node = Harness::start(Some(Harness::with_waiter()));
    node.log_proposal();
    assert_eq!(node.holder(), (1, Some(Token(1))));
    node.submit(&LogEntry::Client(release(1, 2, "k")));
    assert_eq!(node.holder(), (2, Some(Token(2))));
}

#[test]
fn recovered_service_opens_no_session_until_its_grace_period_ends() {
    let seconds = Duration::from_secs;
    let start = |previous| {
        let mut recovered = LockStateMachine::default();
        recovered.revoke_all(0, seconds(35));
        let mut node = Harness::start_from(recovered, previous);
        node.log_proposal();
        node
    };
    let run = |node: &mut Harness, count| {
        for _ in 0..count {
            for entry in node.advance(seconds(1)) {
                node.submit(&entry);
            }
        }
    };
    let refused = Some(LockServiceReply::Outcome(Reply::Refused(lockmgr::IN_GRACE_PERIOD)));

    let mut node = start(None);
    assert_eq!(node.submit(&OPEN), refused);
    run(&mut node, 25);
    let left = node.call(Request::query(Query::GracePeriod.to_bytes()));
    assert_eq!(left, Some(LockServiceReply::GracePeriod(seconds(15))));

    // A new leader repeats only the step that had begun.
    let mut node = start(Some(node));
    run(&mut node, 14);
    assert_eq!(node.submit(&OPEN), refused);
    run(&mut node, 5);
    assert_eq!(node.submit(&OPEN), Some(LockServiceReply::Outcome(Reply::Opened(SESSION))));
}

#[test]
fn grace_period_covers_each_known_session_and_is_bounded() {
    let mut machine = LockStateMachine::default();
    let options = LockerOptions { lock_delay: LEASE, ..LockerOptions::session(LEASE) };
    machine.apply(LogEntry::Client(Command::Open { options, nonce: 0 }));

    assert_eq!(machine.revoke_all(0, TICK), 2 * LEASE);
    assert_eq!(machine.revoke_all(0, Duration::MAX), 2 * MAX_DURATION);
    assert_eq!(machine.revoke_all(0, Duration::ZERO), Duration::ZERO);
}

#[test]
fn skipping_tokens_never_lowers_the_next_one() {
    let mut node = Harness::with_waiter();
    for token in [100, 0] {
        node.submit(&LogEntry::SkipTokens(Token(token)));
    }
    assert_eq!(node.holder(), (1, Some(Token(1))));
    node.submit(&LogEntry::Client(release(1, 2, "k")));
    assert_eq!(node.holder(), (2, Some(Token(101))));
}

#[test]
fn long_poll_ends_on_timeout_or_next_poll() {
    let mut node = Harness::with_waiter();
    let poll = Query::AwaitOutcome(request_id(2, 1)).to_bytes();
    let [first, second] = [(); 2].map(|()| node.driver.submit(None, Request::query(poll.clone())));
    // The second poll replaces the first, and times out after 500 ms.
    node.advance(499 * TICK);
    assert!(node.driver.take_reply(first).is_some() && node.driver.take_reply(second).is_none());
    node.advance(TICK);
    let Some(message::Reply::Done(done)) = node.driver.take_reply(second) else {
        panic!("no reply")
    };
    assert_eq!(
        LockServiceReply::decode(&done.bytes),
        Some(LockServiceReply::Outcome(Reply::Waiting))
    );
}

/// The state machine applies `NewEpoch` twice: as this leader's entry, then as another leader's, which the
/// scheduler does not see.
#[test]
fn leader_renews_nothing_in_another_leaders_epoch() {
    let mut leader = LockScheduler::default();
    let mut machine = LockStateMachine::default();
    let new_epoch = LogEntry::NewEpoch(Policy::Detect);
    let mut out = Vec::new();
    let mut step = |machine: &_, event| {
        leader.step(Now::default(), machine, event, &mut out);
        out.pop()
    };
    let renewal = |machine: &LockStateMachine| {
        let query = Query::Renew(SESSION);
        Event::Evaluated(Pending::own(&query), query.clone(), machine.query(query))
    };

    machine.apply(OPEN);
    step(&machine, Event::StartedLeading);
    let applied = Event::Applied(
        Pending::own(&new_epoch),
        new_epoch.clone(),
        machine.apply(new_epoch.clone()),
    );
    step(&machine, applied);

    let Some(Action::Reply(_, reply)) = step(&machine, renewal(&machine)) else {
        panic!("the timers are current")
    };
    assert_eq!(Codec::decode(&reply), RENEWED);

    machine.apply(new_epoch);
    assert_matches!(
        step(&machine, renewal(&machine)),
        Some(Action::Reject(_)),
        "the other leader's expiries would take effect"
    );
    assert!(
        leader.deadline().is_some_and(|due| due < Time::ZERO.plus(TICK)),
        "the leader must start a new epoch"
    );
}

#[test]
fn release_is_urgent_and_acquisition_is_not() {
    let is_urgent = |command| LockStateMachine::is_urgent(&LogEntry::Client(command));
    assert!(is_urgent(release(1, 2, "k")) && is_urgent(Command::Close(Locker::session(1))));
    assert!(!is_urgent(acquire(1, 1, exclusive("k"))));
}
