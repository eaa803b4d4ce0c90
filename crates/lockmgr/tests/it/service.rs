//! Three replicas and their clients, on an in-memory network in virtual time.

use std::{
    assert_matches,
    cell::{Cell, RefCell},
    ops::Deref,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use layer_suites::{Parts, Service, TestCluster};
use lockmgr::{
    Command, Connections, Error, LockLoss, LockStateMachine, Locker, LockerOptions, Name, Policy,
    Refusal, Session, StartTimestamp, Token, internals::LogEntry, limits::MAX_DURATION,
};
use paxosrsm::{
    MultiPaxos, StateMachine,
    message::{ReplicaStatus, Reply, Request},
    server::ReplicaHandle,
};
use protocol::{NodeId, Rng};
use tokio::time::{Instant, sleep, timeout};

use crate::commands::{acquire, exclusive};

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(9);
const WAIT: Duration = Duration::from_secs(60);
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// A cluster of the lock service, with the calls that the tests make.
struct LockService(TestCluster);

impl Deref for LockService {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.0
    }
}

impl LockService {
    async fn start(policy: Policy) -> Self {
        Self(TestCluster::group(Parts::default().in_memory(), Service::Locks(policy)).await)
    }

    fn connect(&self, label: &str) -> Connections {
        Connections::new(self.network(label), self.addrs(), 0)
    }

    async fn session(&self, label: &str, options: LockerOptions) -> Session {
        Session::open(self.connect(label), options, WAIT, 0).await.expect("a session")
    }

    /// Opens a session that holds the lock `name`. The session's network label is also `name`.
    async fn holder(&self, name: &str) -> Session {
        let session = self.session(name, LockerOptions::session(LEASE)).await;
        session.try_acquire(exclusive(name)).await.expect("a free lock");
        session
    }

    /// Returns the holders and waiters of a lock.
    async fn lockers(&self, name: &str) -> Vec<Locker> {
        let lock = self.connect("observer").inspect(name.into(), WAIT).await.expect("a reply");
        let holders = lock.iter().flat_map(|lock| &lock.holders).map(|holder| holder.locker);
        holders
            .chain(lock.iter().flat_map(|lock| &lock.queue).map(|waiter| waiter.locker))
            .collect()
    }

    /// Separates the replicas from each other, but not from their clients.
    fn partition_replicas(&self) {
        for from in NODES {
            for to in &NODES {
                self.faults.cut(&from.to_string(), &to.to_string());
            }
        }
    }

    async fn leader(&self) -> ReplicaStatus {
        for _ in 0..WAIT.as_secs() {
            for handle in NODES.map(|node| self.handle::<ReplicaHandle<MultiPaxos>>(node)) {
                if let Ok(Reply::Status(status)) = handle.request(None, Request::Status).await
                    && status.replica.consensus.leader == Some(status.replica.me)
                {
                    return status.replica;
                }
            }
            sleep(SECOND).await;
        }
        panic!("no leader after {WAIT:?}")
    }
}

#[virtual_time::test]
async fn waiting_logs_nothing_and_release_wakes_waiter() {
    let cluster = LockService::start(Policy::Detect).await;
    let a = cluster.holder("a").await;
    let b = cluster.holder("b").await;
    let (granted, released_at) = tokio::join!(b.acquire(exclusive("a"), WAIT), async {
        sleep(SECOND / 5).await;
        let applied = cluster.leader().await.applied;
        sleep(3 * LEASE).await;
        assert_eq!(cluster.leader().await.applied, applied);
        a.release("a".into(), Some(Token(1))).await.expect("the lock is held");
        Instant::now()
    });
    assert!(released_at.elapsed() < SECOND / 100);
    assert_eq!(granted.expect("a grant")[0].token, Some(Token(3)));
    assert_eq!((a.token(&"a".into()), b.token(&"a".into())), (None, Some(Token(3))));
    assert_eq!(a.acquire(exclusive("a"), SECOND).await, Err(Refusal::TimedOut.into()));
    b.close().await.expect("the session closes");
    assert_eq!(cluster.lockers("a").await, []);
}

#[virtual_time::test]
async fn holders_and_waiters_survive_failover() {
    let cluster = LockService::start(Policy::Detect).await;
    let a = cluster.holder("a").await;
    let b = cluster.holder("b").await;
    let (granted, ()) = tokio::join!(b.acquire(exclusive("a"), WAIT), async {
        sleep(SECOND).await;
        cluster.faults.isolate(&cluster.leader().await.me.to_string());
        sleep(2 * LEASE).await;
        assert_eq!(cluster.lockers("a").await, [a.locker(), b.locker()]);
        assert_eq!(a.loss(), None);
        a.release("a".into(), Some(Token(1))).await.expect("the lock is still held");
    });
    assert_eq!(granted.expect("a grant")[0].token, Some(Token(3)));
}

#[virtual_time::test]
async fn quorum_loss_blocks_renewals_but_keeps_locks() {
    let cluster = LockService::start(Policy::Detect).await;
    let mut a = cluster.holder("a").await;
    let leader = cluster.leader().await.me;
    for follower in NODES.iter().filter(|node| **node != leader) {
        cluster.faults.isolate(&follower.to_string());
    }
    a.timeout = 2 * LEASE;
    assert_matches!(a.renew().await, Err(Error::Unreachable(_)));
    assert_eq!((a.loss(), a.token(&"a".into())), (Some(LockLoss::Unconfirmed), None));
    cluster.faults.clear();
    sleep(2 * LEASE).await;
    assert_eq!((a.loss(), a.token(&"a".into())), (None, Some(Token(1))));
}

#[virtual_time::test]
async fn unreachable_holder_loses_its_lock_after_lease_and_lock_delay() {
    let cluster = LockService::start(Policy::Detect).await;
    let b = cluster.holder("b").await;
    let a = cluster
        .session("a", LockerOptions { lock_delay: 5 * SECOND, ..LockerOptions::session(LEASE) })
        .await;
    let started = Instant::now();
    a.try_acquire(exclusive("a")).await.expect("a free lock");
    cluster.faults.isolate("a");
    assert_eq!(a.wait_for_loss().await, LockLoss::Unconfirmed);
    assert!(started.elapsed() <= LEASE);
    b.acquire(exclusive("a"), WAIT).await.expect("a grant");
    assert_eq!(started.elapsed().as_secs(), LEASE.as_secs() + 5);
    cluster.faults.clear();
    assert_eq!(a.wait_for_confirmed_loss().await, LockLoss::Expired);
    assert_eq!(a.release("a".into(), None).await, Err(Refusal::UnknownLocker(a.locker()).into()));
}

#[virtual_time::test]
async fn every_policy_resolves_deadlock_against_younger_session() {
    for policy in lockmgr::internals::POLICIES {
        let cluster = LockService::start(policy).await;
        let older = cluster.holder("a").await;
        let younger = cluster.holder("b").await;

        let (granted, ()) = tokio::join!(older.acquire(exclusive("b"), WAIT), async {
            sleep(SECOND).await;
            match (policy, younger.acquire(exclusive("a"), SECOND).await) {
                (Policy::Detect, Err(Error::Refused(Refusal::Deadlock(cycle))))
                    if cycle.len() == 2 => {}
                (Policy::WaitDie, Err(Error::Refused(Refusal::Died { .. }))) => {}
                (Policy::WoundWait, Err(Error::Refused(Refusal::TimedOut))) => {
                    assert_eq!(
                        timeout(LEASE, younger.wait_for_loss()).await,
                        Ok(LockLoss::Revoked("b".into()))
                    );
                    assert_eq!(younger.token(&"b".into()), None);
                }
                other => panic!("{other:?}"),
            }
            assert_eq!(
                younger.release("b".into(), None).await.is_err(),
                policy == Policy::WoundWait
            );
            assert_eq!(younger.loss(), None);
        });
        granted.expect("the older session proceeds");
    }
}

#[virtual_time::test]
async fn dropped_and_unanswered_requests_leak_no_locks() {
    let cluster = LockService::start(Policy::Detect).await;
    let a = cluster.holder("a").await;
    let mut b = cluster.holder("b").await;
    assert!(timeout(SECOND, b.acquire(exclusive("a"), WAIT)).await.is_err());
    sleep(SECOND).await;
    assert_eq!(cluster.lockers("a").await, [a.locker()]);

    // The acquire and the release below are both applied, but their replies arrive too late.
    b.timeout = SECOND / 4;
    for node in &NODES {
        cluster.faults.delay(&node.to_string(), "b", SECOND / 2);
    }
    assert_eq!(
        b.try_acquire([exclusive("b"), exclusive("c")].concat()).await,
        Err(Error::OutcomeUnknown)
    );
    sleep(LEASE).await;
    assert_eq!(
        (cluster.lockers("b").await, cluster.lockers("c").await),
        (vec![b.locker()], vec![])
    );
    assert_eq!(b.release("b".into(), None).await, Err(Error::OutcomeUnknown));
    b.timeout = WAIT;
    let grants = b.try_acquire(exclusive("b")).await.expect("the lock was released");
    assert!(grants[0].token > Some(Token(3)), "the undone grant had token 3");
    simulator::assert_choice(grants[0].token == Some(Token(4)), "no token is skipped");
    sleep(LEASE).await;
    assert_eq!(cluster.lockers("b").await, [b.locker()]);
}

#[virtual_time::test]
async fn failed_requests_are_cleaned_up_after_outage() {
    let cluster = LockService::start(Policy::Detect).await;
    let mut a = cluster.holder("a").await;
    let mut b = cluster.holder("b").await;
    // With a zero timeout, a request is never sent.
    a.timeout = Duration::ZERO;
    b.timeout = SECOND;
    let (waited, ()) = tokio::join!(b.acquire(exclusive("a"), LEASE), async {
        sleep(SECOND).await;
        cluster.partition_replicas();
    });
    assert_eq!(waited, Err(Error::OutcomeUnknown), "a wait cannot be cancelled without a quorum");
    assert_matches!(b.release("b".into(), None).await, Err(Error::Unreachable(_)));
    assert_matches!(a.try_acquire(exclusive("c")).await, Err(Error::Unreachable(_)));
    assert_eq!(a.release("a".into(), None).await, Err(Error::OutcomeUnknown));
    cluster.faults.clear();
    sleep(LEASE).await;
    assert_eq!((cluster.lockers("a").await, cluster.lockers("c").await), (vec![], vec![]));
    assert_eq!((a.loss(), b.token(&"b".into())), (None, Some(Token(2))));
}

#[virtual_time::test]
async fn client_cancels_wait_prolonged_by_failover() {
    let cluster = LockService::start(Policy::Detect).await;
    let a = cluster.holder("a").await;
    let mut b = cluster.holder("b").await;
    b.timeout = SECOND;
    let wait = timeout(3 * LEASE, b.acquire(exclusive("a"), 2 * LEASE));
    let (waited, ()) = tokio::join!(wait, async {
        sleep(LEASE).await;
        cluster.faults.isolate(&cluster.leader().await.me.to_string());
    });
    assert_eq!(waited, Ok(Err(Refusal::TimedOut.into())));
    assert_eq!(cluster.lockers("a").await, [a.locker()]);
}

#[virtual_time::test]
async fn dropped_release_completes_and_dropped_session_expires() {
    let cluster = LockService::start(Policy::Detect).await;
    let a = cluster.holder("a").await;
    let b = cluster.holder("b").await;
    cluster.partition_replicas();
    sleep(LEASE).await;
    assert!(timeout(SECOND, a.release("a".into(), None)).await.is_err());
    drop(b);
    cluster.faults.clear();
    sleep(2 * LEASE).await;
    assert_eq!((cluster.lockers("a").await, cluster.lockers("b").await), (vec![], vec![]));
    assert_eq!(a.loss(), None);
}

#[virtual_time::test]
async fn lease_counts_from_send_time_of_renewal() {
    let cluster = LockService::start(Policy::Detect).await;
    cluster.leader().await;
    let started = Instant::now();
    let a = cluster.holder("a").await;
    for node in &NODES {
        cluster.faults.delay(&node.to_string(), "a", SECOND / 4);
    }
    sleep(LEASE / 2).await;
    cluster.faults.isolate("a");
    assert_eq!(a.wait_for_loss().await, LockLoss::Unconfirmed);
    assert!(started.elapsed().abs_diff(LEASE / 3 + LEASE) < SECOND / 10, "{:?}", started.elapsed());
}

#[virtual_time::test]
async fn holder_keeps_its_lock_while_replies_are_slower_than_one_attempt() {
    let cluster = LockService::start(Policy::Detect).await;
    let a = cluster.holder("a").await;
    for node in &NODES {
        cluster.faults.delay(&node.to_string(), "a", SECOND * 5 / 4);
    }
    let loss = timeout(3 * LEASE, a.wait_for_loss()).await;
    assert!(loss.is_err(), "{loss:?}");
}

#[virtual_time::test]
async fn cancellation_ends_while_replies_are_slower_than_one_attempt() {
    let cluster = LockService::start(Policy::Detect).await;
    let a = cluster.holder("a").await;
    for node in &NODES {
        cluster.faults.delay(&node.to_string(), "a", SECOND * 5 / 4);
    }
    assert!(timeout(SECOND / 2, a.try_acquire(exclusive("b"))).await.is_err());
    sleep(2 * LEASE).await;
    let applied = cluster.leader().await.applied;
    sleep(2 * LEASE).await;
    assert_eq!(cluster.leader().await.applied, applied, "the cancellation is still being repeated");
    assert_eq!(
        (cluster.lockers("a").await, cluster.lockers("b").await),
        (vec![a.locker()], vec![])
    );
}

/// The holder's requests stop arriving while a slow reply may still be on its way.
#[virtual_time::test]
async fn holder_with_slow_replies_stops_using_its_lock_before_the_next_grant() {
    for delay in [SECOND / 2, SECOND * 3 / 2, 3 * SECOND] {
        let cluster = LockService::start(Policy::Detect).await;
        let a = cluster.holder("a").await;
        let b = cluster.holder("b").await;
        for node in &NODES {
            cluster.faults.delay(&node.to_string(), "a", delay);
        }
        sleep(LEASE).await;
        for node in &NODES {
            cluster.faults.cut("a", &node.to_string());
        }
        b.acquire(exclusive("a"), WAIT).await.expect("a grant");
        assert_eq!(a.token(&"a".into()), None, "two holders with replies delayed by {delay:?}");
    }
}

#[virtual_time::test]
async fn waiting_session_learns_of_wound_immediately() {
    let cluster = LockService::start(Policy::WoundWait).await;
    let older = cluster.holder("a").await;
    let younger = cluster.holder("b").await;
    let (waited, _) = tokio::join!(younger.acquire(exclusive("a"), WAIT), async {
        sleep(SECOND).await;
        older.acquire(exclusive("b"), WAIT).await.expect("a grant")
    });
    assert_eq!(waited, Err(Refusal::Wounded { name: "b".into(), by: older.locker() }.into()));
    assert_eq!(younger.loss(), Some(LockLoss::Revoked("b".into())));
    older.close().await.expect("the session closes");
    younger.try_acquire(exclusive("b")).await.expect("a free lock");
    younger.renew().await.expect("the session is still open");
    assert_eq!((younger.loss(), younger.token(&"b".into())), (None, Some(Token(4))));
}

#[virtual_time::test]
async fn hundreds_of_waiters_share_one_connection() {
    let cluster = LockService::start(Policy::Detect).await;
    let connections = cluster.connect("all");
    let open =
        |_| Session::open(connections.clone(), LockerOptions::session(MAX_DURATION), WAIT, 0);
    let sessions: Vec<_> = join_all((0..300).map(open)).await.into_iter().flatten().collect();
    let a = cluster.holder("a").await;
    let b = &sessions[0];
    b.try_acquire(exclusive("b")).await.expect("a free lock");

    // While 298 sessions wait for "a", the connection must still carry the handover of "b".
    tokio::select! {
        _ = join_all(sessions[2..].iter().map(|session| session.acquire(exclusive("a"), WAIT))) => {
            panic!("{} holds the lock", a.locker());
        }
        () = async {
            sleep(SECOND / 5).await;
            let wait = timeout(SECOND / 10, sessions[1].acquire(exclusive("b"), WAIT));
            let release = async {
                sleep(SECOND / 20).await;
                b.release("b".into(), None).await
            };
            assert_matches!(tokio::join!(wait, release), (Ok(Ok(_)), Ok(())));
        } => {}
    }
}

#[test]
fn clients_cannot_submit_leader_entries_or_invalid_commands() {
    let locker = Locker::session(1);
    let options = LockerOptions::TRANSACTION;
    let commands = [
        Command::Open { options, nonce: 0 },
        Command::Register { locker, start_ts: StartTimestamp(0), options },
        Command::Prepare(locker),
        Command::Expire(vec![locker]),
        Command::EndLockDelay(locker),
        acquire(1, 1, Vec::new()),
    ];
    let leader_entries =
        [LogEntry::NewEpoch(Policy::Detect), LogEntry::Timeouts { epoch: 1, commands: vec![] }];
    let caller = net::Caller {
        node: None,
        role: net::Role::Node,
        version: paxosrsm::ClusterVersion::NEWEST,
    };
    for entry in commands.map(LogEntry::Client).iter().chain(&leader_entries) {
        assert!(LockStateMachine::validate_command(caller, entry).is_err(), "{entry:?}");
    }
}

#[test]
fn only_an_administrator_skips_tokens_and_none_uses_them_up() {
    let is_valid = |role, token| {
        let caller = net::Caller { node: None, role, version: paxosrsm::ClusterVersion::NEWEST };
        LockStateMachine::validate_command(caller, &LogEntry::SkipTokens(Token(token))).is_ok()
    };
    assert!(is_valid(net::Role::Admin, 1 << 62));
    assert!(!is_valid(net::Role::Admin, (1 << 62) + 1) && !is_valid(net::Role::Client, 1));
}

/// Clients with short leases compete for one lock while replicas and clients are cut off.
#[test]
fn mutual_exclusion_holds_under_partitions() {
    let expiries = virtual_time::seeds(4, compete);
    simulator::assert_choice(
        simulator::has_few_seeds() || expiries.iter().sum::<u64>() > 0,
        "some holder expires",
    );
}

/// Runs three competing clients under random partitions. Returns how many holders lost the lock.
async fn compete(seed: u64) -> u64 {
    let cluster = LockService::start(Policy::Detect).await;
    let name = Name::from("k");
    let end = Instant::now() + 40 * SECOND;
    let clients = ["a", "b", "c"];
    let latest_token = Cell::new(None);
    let expiries = Cell::new(0);
    let sessions = RefCell::new(Vec::<std::sync::Weak<Session>>::new());

    let client = async |label| {
        while Instant::now() < end {
            let session =
                Arc::new(cluster.session(label, LockerOptions::session(2 * SECOND)).await);
            sessions.borrow_mut().push(Arc::downgrade(&session));
            assert!(sessions.borrow().len() < 1000, "every request fails at once");
            while Instant::now() < end && session.acquire(exclusive("k"), WAIT).await.is_ok() {
                // Hold the lock for 1.4 s. At most one session may believe that it is the holder,
                // and tokens must never decrease.
                for _ in 0..70 {
                    let all = sessions.take();
                    let valid_tokens: Vec<_> =
                        all.iter().filter_map(|weak| weak.upgrade()?.token(&name)).collect();
                    sessions.replace(all);
                    assert!(
                        valid_tokens.len() <= 1,
                        "mutual exclusion: {valid_tokens:?} are in use"
                    );
                    assert!(
                        valid_tokens
                            .iter()
                            .all(|token| latest_token.replace(Some(*token)) <= Some(*token)),
                        "fencing tokens: {valid_tokens:?} is in use after a larger token"
                    );
                    sleep(SECOND / 50).await;
                }
                if session.release(name.clone(), None).await.is_err() {
                    expiries.set(expiries.get() + 1);
                }
            }
        }
    };

    let faults = async {
        let mut rng = Rng::new(seed);
        while Instant::now() < end {
            let leader = cluster.leader().await.me;
            let client = clients[rng.below(3) as usize];
            // The leader, a client, or both together lose their links to the followers.
            let minority = [leader.to_string(), client.to_owned()];
            let followers = NODES.iter().filter(|node| **node != leader).map(ToString::to_string);
            for node in followers {
                for label in &minority {
                    if rng.chance(900) {
                        cluster.faults.cut(label, &node);
                        cluster.faults.cut(&node, label);
                    }
                }
            }
            sleep(rng.between(SECOND, 6 * SECOND)).await;
            cluster.faults.clear();
            sleep(3 * SECOND).await;
        }
    };

    tokio::join!(join_all(clients.map(&client)), faults);
    assert!(latest_token.get() >= Some(Token(5)), "too little progress: {latest_token:?}");
    expiries.get()
}
