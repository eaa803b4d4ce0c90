//! The replicated home of the lock table: the suite that every home passes, and three real replicas.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use lockmgr::{
    Connections, Mode, Name, News, Owner, Refusal, Reply, Rule, Session, Terms, Token, Want,
    suite::{self, Home},
    table::LockView,
};
use net::{Addr, Memory, Network};
use paxosrsm::{
    Config, StateMachine,
    engine::{MultiPaxos, Neighbours},
    storage::{LogConfig, Storage},
};
use protocol::NodeId;
use sim::Scenario;
use tempfile::TempDir;
use txn2pc::{
    Body, Client, Error, Failure, Op, Resolving,
    locks::{Answer, Command, Locks, Question, Server, Told},
};

use crate::town::{CLUSTER, Town, b};

/// A machine as its replicas see it: every word in order, and sometimes one of them dies.
struct Replica {
    machine: Locks,
    news: Vec<News>,
}

impl Replica {
    fn tell(&mut self, command: Command) -> Told {
        let response = self.machine.apply(command);
        self.news.extend(response.news);
        response.told
    }

    fn time(&self) -> u64 {
        match self.machine.query(Question::Time) {
            Answer::Time(now, _) => now,
            other => panic!("it was asked for the time, and said {other:?}"),
        }
    }
}

impl Home for Replica {
    fn fenced(&self) -> bool {
        true
    }

    fn apply(&mut self, command: lockmgr::Command) -> Reply {
        match self.tell(Command::Do(command)) {
            Told::Reply(reply) => reply,
            other => panic!("a command had the answer {other:?}"),
        }
    }

    fn renew(&mut self, owner: Owner) -> Result<Option<Duration>, Refusal> {
        match self.tell(Command::Renew(owner)) {
            Told::Renewed(renewed) => renewed.map(|renewed| renewed.lease),
            other => panic!("a renewal had the answer {other:?}"),
        }
    }

    fn pass(&mut self, time: Duration) {
        let now = self.time();
        self.tell(Command::Pass(now, time));
        let late = self.tell(Command::Pass(now, time));
        if !time.is_zero() {
            assert_eq!(late, Told::Time(self.time()), "who errs about the time moves nothing");
        }
    }

    fn news(&mut self) -> Vec<News> {
        std::mem::take(&mut self.news)
    }

    fn look(&mut self, name: &Name) -> Option<LockView> {
        match self.machine.query(Question::Look(name.clone())) {
            Answer::Lock(seen) => seen,
            other => panic!("a look had the answer {other:?}"),
        }
    }

    fn restart(&mut self, _away: Duration) -> bool {
        let image = Bytes::from(self.machine.freeze().write());
        let other = Locks::restore(&image).expect("an image of it");
        assert_eq!(other, self.machine, "another replica has the same table and the same times");
        self.machine = other;
        self.tell(Command::Begin);
        true
    }
}

#[test]
fn it_is_a_home_like_any_other() {
    let home = |rule| -> Box<dyn Home> {
        Box::new(Replica { machine: Locks::new(rule), news: Vec::new() })
    };
    assert!(suite::all(home) > 40);
}

#[test]
fn what_is_no_image_is_refused() {
    let mut machine = Locks::new(Rule::Detect);
    machine.apply(Command::Do(lockmgr::Command::Open(Terms::session(Duration::from_secs(9)))));
    let image = machine.freeze().write();
    for at in 0..image.len() {
        let cut = Bytes::copy_from_slice(&image[..at]);
        assert_eq!(Locks::restore(&cut), None, "{at} bytes of {}", image.len());
    }
}

/// Three replicas that can be stopped and started again.
struct Hall {
    network: Arc<dyn Network>,
    addrs: BTreeMap<NodeId, Addr>,
    running: BTreeMap<NodeId, Server<MultiPaxos>>,
    dir: TempDir,
}

impl Hall {
    async fn open() -> Self {
        let network: Arc<dyn Network> = Arc::new(Memory::new());
        let (mut addrs, mut doors) = (BTreeMap::new(), Vec::new());
        for node in [1, 2, 3].map(NodeId) {
            let door = network.listen(&Addr::any()).await.expect("a free port");
            addrs.insert(node, door.addr());
            doors.push(door);
        }
        drop(doors);
        let dir = TempDir::new().expect("a directory");
        let mut hall = Self { network, addrs, running: BTreeMap::new(), dir };
        for node in hall.addrs.clone().into_keys() {
            let path = hall.dir.path().join(node.to_string());
            Storage::init(&path, CLUSTER, node, &LogConfig::small()).expect("a new directory");
            hall.start(node).await;
        }
        hall
    }

    async fn start(&mut self, me: NodeId) {
        let path = self.dir.path().join(me.to_string());
        let storage = Storage::open(&path, CLUSTER, me, LogConfig::small()).expect("its own");
        let engine = MultiPaxos {
            heartbeat: Duration::from_millis(40),
            election_timeout: Duration::from_millis(250),
            probe_timeout: Duration::from_millis(60),
            ..MultiPaxos::new(me, self.addrs.keys().copied().collect())
        };
        let (network, addrs) = (Arc::clone(&self.network), self.addrs.clone());
        let neighbours = Neighbours { network, cluster: CLUSTER, me, addrs, seed: 1 };
        let server = Server::open(engine, Config::new(me), storage, neighbours, Rule::Detect);
        self.running.insert(me, server.await.expect("it opens"));
    }

    async fn session(&self, seed: u64) -> Session {
        let network = Arc::clone(&self.network);
        let connections = Connections::to_any(network, CLUSTER, self.addrs.clone(), seed);
        let terms = Terms::session(Duration::from_secs(30));
        Session::open(connections, terms, Duration::from_secs(10), seed).await.expect("a session")
    }

    async fn leader(&self) -> NodeId {
        for _ in 0..500 {
            for (node, server) in &self.running {
                if server.leads().await {
                    return *node;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("nobody led within five seconds")
    }

    async fn stop(&mut self, node: NodeId) {
        self.running.remove(&node).expect("it runs").stop().await.expect("its log is sound");
    }

    async fn close(mut self) {
        for node in self.running.keys().copied().collect::<Vec<_>>() {
            self.stop(node).await;
        }
    }
}

fn want(name: &str) -> Vec<Want> {
    vec![Want::new(name, Mode::X)]
}

const WAIT: Duration = Duration::from_secs(10);

/// What a session holds, as the service says.
async fn held(session: &Session) -> Vec<Name> {
    let renewed = session.renew().await.expect("it lives");
    renewed.holds.into_iter().map(|grant| grant.name).collect()
}

/// The leader dies with locks that are held, given back, and waited for: all of it survives. Then one that
/// follows dies, and the others go on.
#[tokio::test]
async fn every_lock_survives_whoever_dies() {
    let mut hall = Hall::open().await;
    let (one, other) = (hall.session(1).await, Arc::new(hall.session(2).await));
    for name in ["held", "given back", "waited for"] {
        one.acquire(want(name), WAIT).await.expect("it is free");
    }
    one.release("given back".into(), None).await.expect("it is held");
    let waits = Arc::clone(&other);
    let waits = tokio::spawn(async move { waits.acquire(want("waited for"), 3 * WAIT).await });
    for follows in [false, true] {
        let leader = hall.leader().await;
        let victim = hall.running.keys().find(|node| (**node != leader) == follows);
        let victim = *victim.expect("there are three");
        hall.stop(victim).await;
        assert_eq!(held(&one).await, ["held", "waited for"].map(Name::from), "{victim} died");
        let refused = other.try_acquire(want("held")).await;
        assert!(matches!(refused, Err(lockmgr::Error::Refused(_))), "{refused:?}");
        let free = other.try_acquire(want("given back")).await.expect("it is free");
        other.release("given back".into(), free[0].token).await.expect("it is held");
        hall.start(victim).await;
    }
    one.release("waited for".into(), None).await.expect("it is held still");
    waits.await.expect("no panic").expect("its turn has come");
    hall.close().await;
    let figure =
        "the leader, and one who follows, with locks held, given back and waited for".into();
    let name = "s8_10_02_every_lock_survives_whoever_dies";
    Scenario { seeds: 1, events: 2, acknowledged: 9, figure }.write(name);
}

/// Two clients with ten locks of their own each, and one that both want, while the leader dies.
#[tokio::test]
async fn private_locks_end_as_they_should_and_a_shared_one_has_one_holder() {
    let mut hall = Hall::open().await;
    let mut clients = tokio::task::JoinSet::new();
    for who in 0..2_u64 {
        let session = hall.session(who + 1).await;
        clients.spawn(async move {
            let (mut locks, mut unlocks) = (0, 0);
            for number in 0..10 {
                let name = format!("{who}/{number}");
                session.acquire(want(&name), WAIT).await.expect("it is free");
                if session.try_acquire(want("shared")).await.is_ok() {
                    locks += 1;
                    if number < 9 {
                        session.release("shared".into(), None).await.expect("it is held");
                        unlocks += 1;
                    }
                }
                if number % 2 == 0 {
                    session.release(name[..].into(), None).await.expect("it is held");
                }
            }
            (session, locks, unlocks)
        });
    }
    let leader = hall.leader().await;
    hall.stop(leader).await;
    let (mut locks, mut unlocks, mut holders) = (0, 0, 0);
    while let Some(done) = clients.join_next().await {
        let (session, more, less) = done.expect("no panic");
        let names = held(&session).await;
        let private = names.iter().filter(|name| **name != Name::from("shared")).count();
        assert_eq!(private, 5, "{names:?}");
        holders += names.len() - private;
        (locks, unlocks) = (locks + more, unlocks + less);
        // Its session lives on until the other one was counted.
        std::mem::forget(session);
    }
    assert!(locks > 0 && locks - unlocks == holders && holders <= 1, "{locks} {unlocks} {holders}");
    hall.close().await;
    let figure = "two clients with ten locks each, one that both want, and one death".into();
    let name = "s8_10_04_private_locks_end_as_they_should_and_a_shared_one_has_one_holder";
    Scenario { seeds: 1, events: 1, acknowledged: 30, figure }.write(name);
}

/// The one who leads dies just before it answers, whatever it was asked. Asked again, another
/// one says the same; and a release that comes again takes nothing from whoever holds it then.
#[test]
fn who_hears_nothing_asks_again_and_hears_the_same() {
    let session = |number| Owner::session(number);
    let ticket = |owner, request| lockmgr::Ticket { owner, request: lockmgr::RequestNo(request) };
    let acquire = |owner, request| {
        lockmgr::Command::Acquire(lockmgr::Acquire {
            ticket: ticket(owner, request),
            floor: lockmgr::RequestNo(0),
            wants: want("x"),
            patience: lockmgr::Patience::Try,
        })
    };
    let release = |owner, request| {
        lockmgr::Command::Release(lockmgr::Release {
            ticket: ticket(owner, request),
            floor: lockmgr::RequestNo(0),
            name: Name::from("x"),
            token: None,
        })
    };
    let mut home = Replica { machine: Locks::new(Rule::Detect), news: Vec::new() };
    for _ in 0..2 {
        home.apply(lockmgr::Command::Open(Terms::session(Duration::from_secs(30))));
    }
    // Granted, refused, given back, given back for nothing, granted to another, late, given back.
    let script = [
        acquire(session(1), 1),
        acquire(session(2), 1),
        release(session(1), 2),
        release(session(1), 3),
        acquire(session(2), 2),
        release(session(1), 2),
        release(session(2), 3),
    ];
    for (at, command) in script.into_iter().enumerate() {
        let unheard = home.apply(command.clone());
        assert!(home.restart(Duration::ZERO));
        assert_eq!(home.apply(command), unheard, "case {at}");
        if at == 5 {
            let seen = home.look(&Name::from("x")).expect("it is held");
            assert_eq!(seen.holders[0].owner, session(2), "a later holder keeps it");
        }
    }
    let name = "s8_10_03_who_hears_nothing_asks_again_and_hears_the_same";
    let figure = "seven cases, each with another replica behind the second question".into();
    Scenario { seeds: 1, events: 7, acknowledged: 7, figure }.write(name);
}

/// Ten clients, one lock, and a leader that dies in the middle: never two of them inside, each
/// at least once. What they write carries the token of the lock, and a late one is refused.
#[tokio::test]
async fn never_two_holders_and_a_late_one_writes_nothing() {
    let mut hall = Hall::open().await;
    let town = Town::with(Arc::new(Memory::new()), &[&[1]], Arc::new(Resolving)).await;
    town.join(1).await;
    let store = Client::new(town.connections(1), 1);
    let inside = Arc::new(AtomicU64::new(0));
    let mut clients = tokio::task::JoinSet::new();
    for number in 0..10 {
        let (session, store) = (hall.session(10 + number).await, store.clone());
        let inside = Arc::clone(&inside);
        clients.spawn(async move {
            let mut tokens = Vec::new();
            for _ in 0..4 {
                let grants = session.acquire(want("door"), 3 * WAIT).await.expect("its turn comes");
                assert_eq!(inside.fetch_add(1, SeqCst), 0, "two are inside");
                let token = grants[0].token.expect("a replicated lock has a token");
                let add = Op::Add { delta: 1, min: 0, max: i64::MAX };
                let ops = vec![(b("door"), Op::Token(token)), (b("visits"), add)];
                store.txn(Body { conds: Vec::new(), ops }).await.expect("it has the lock");
                tokens.push(token);
                assert_eq!(inside.fetch_sub(1, SeqCst), 1);
                session.release(Name::from("door"), None).await.expect("it is held");
            }
            session.close().await.expect("it is over");
            tokens
        });
    }
    let leader = hall.leader().await;
    hall.stop(leader).await;
    hall.start(leader).await;
    let mut tokens: Vec<Token> = Vec::new();
    while let Some(done) = clients.join_next().await {
        tokens.extend(done.expect("no panic"));
    }
    assert_eq!(tokens.len(), 40);
    let visits = store.store().get(b("visits")).await.expect("get").expect("there");
    assert_eq!(visits.0, b("40"));
    let earliest = tokens.iter().min().copied().expect("forty");
    let late = Body { conds: Vec::new(), ops: vec![(b("door"), Op::Token(earliest))] };
    assert_eq!(store.txn(late).await, Err(Error::Aborted(Failure::Late(b("door")))));
    hall.close().await;
    town.close().await;
    let figure = "ten clients, four times each, and a leader that dies".into();
    let name = "s8_10_05_never_two_holders_and_a_late_one_writes_nothing";
    Scenario { seeds: 1, events: 1, acknowledged: 40, figure }.write(name);
}
