//! One test over every way to stack the tower: who agrees, where records go, how bytes travel.
//!
//! Another implementation of a seam is another argument in one line at the end. The test
//! itself opens a group the one way there is, lets clients work on it at the same time, takes
//! servers away and brings them back where something was kept, and judges what the clients heard.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use histcheck::{Action, Outcome};
use kvpaxos::{Client, Connections, server};
use net::{
    Addr, Memory, Network, Tcp,
    suite::{free_addrs, open_when_free},
};
use paxosrsm::{
    core::Config,
    engine::{Engine, MultiPaxos, Neighbours, Single},
    server::{Group, OpenError},
    storage::{LogConfig, Storage},
};
use protocol::{NodeId, Rng};
use tempfile::TempDir;
use wal::{ClusterId, RealDisk, SimDisk, Snapshots};

/// The third log of the examples, as it stands there.
#[allow(dead_code, reason = "an example has a `main` of its own")]
#[path = "../../../crates/wal/examples/third_log.rs"]
mod third_log;

use third_log::PlainLog;

use crate::{
    history::{History, Mix},
    kv_client::perform,
};

const CLUSTER: u64 = 11;
const CLIENTS: u64 = 4;
/// Operations of one client in one life of the group.
const OPERATIONS: u64 = 30;
const LIVES: u64 = 3;
const MIX: Mix = Mix { keys: 3, reads: 250, ..Mix::PLAIN };
/// So few bytes that each life takes several snapshots.
const SNAPSHOT_BYTES: u64 = 1500;
/// How long anything may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Where a group's records and snapshots go.
enum Kept {
    /// Nowhere: nothing outlives its process.
    Nowhere,
    /// In files below this directory.
    InFiles(TempDir),
    /// In one plain file each, below this directory.
    InPlainLogs(TempDir),
    /// On simulated disks, whose power is cut under running servers.
    OnSimulatedDisks(BTreeMap<NodeId, SimDisk>),
}

fn in_memory(_: &[NodeId]) -> Kept {
    Kept::Nowhere
}

fn in_files(members: &[NodeId]) -> Kept {
    let home = TempDir::new().expect("a directory");
    for id in members {
        let dir = home.path().join(id.to_string());
        Storage::init(&dir, CLUSTER, *id, &LogConfig::small()).expect("a new directory");
    }
    Kept::InFiles(home)
}

fn in_plain_logs(members: &[NodeId]) -> Kept {
    let home = TempDir::new().expect("a directory");
    for id in members {
        std::fs::create_dir(home.path().join(id.to_string())).expect("a new directory");
    }
    Kept::InPlainLogs(home)
}

fn on_simulated_disks(members: &[NodeId]) -> Kept {
    let cluster = ClusterId(u128::from(CLUSTER));
    let disk = |id: &NodeId| {
        let disk = SimDisk::new();
        wal::init(&disk, cluster, *id, &LogConfig::small()).expect("a new disk");
        (*id, disk)
    };
    Kept::OnSimulatedDisks(members.iter().map(disk).collect())
}

impl Kept {
    fn storage(&self, id: NodeId, life: u64) -> Storage {
        let opened = match self {
            Self::Nowhere => return Storage::memory(u64::from(id.0)),
            Self::InFiles(home) => {
                let dir = home.path().join(id.to_string());
                Storage::open(&dir, CLUSTER, id, LogConfig::small())
            }
            Self::InPlainLogs(home) => {
                let dir = home.path().join(id.to_string());
                let disk = Arc::new(RealDisk::open(&dir).expect("nobody else has it"));
                let (log, first, records) = PlainLog::open(disk.clone()).expect("a sound log");
                return Storage {
                    log: Box::new(log),
                    kept: (first, records),
                    snapshots: Arc::new(Snapshots::new(disk)),
                    ..Storage::memory(u64::from(id.0) << 32 | life)
                };
            }
            Self::OnSimulatedDisks(disks) => {
                Storage::on(Arc::new(disks[&id].clone()), CLUSTER, id, LogConfig::small())
            }
        };
        opened.unwrap_or_else(|error| panic!("{id}: {error}"))
    }

    fn survives(&self) -> bool {
        !matches!(self, Self::Nowhere)
    }
}

/// A tower, some of its servers running.
struct Tower<E: Engine> {
    engine: fn(NodeId, &[NodeId]) -> E,
    kept: Kept,
    network: Arc<dyn Network>,
    addrs: BTreeMap<NodeId, Addr>,
    running: BTreeMap<NodeId, Group<E>>,
    lives: u64,
    cuts: u64,
}

fn alone(me: NodeId, _: &[NodeId]) -> Single {
    Single(me)
}

/// Multi-Paxos with short patience.
fn paxos(me: NodeId, members: &[NodeId]) -> MultiPaxos {
    MultiPaxos {
        heartbeat: Duration::from_millis(40),
        election_timeout: Duration::from_millis(250),
        probe_timeout: Duration::from_millis(60),
        trailing: 8,
        ..MultiPaxos::new(me, members.to_vec())
    }
}

impl<E: Engine> Tower<E> {
    async fn new(
        count: u16,
        engine: fn(NodeId, &[NodeId]) -> E,
        kept: fn(&[NodeId]) -> Kept,
        network: Arc<dyn Network>,
    ) -> Self {
        let members: Vec<NodeId> = (1..=count).map(NodeId).collect();
        let addrs = free_addrs(&*network, &members).await;
        let kept = kept(&members);
        let mut tower =
            Self { engine, kept, network, addrs, running: BTreeMap::new(), lives: 0, cuts: 0 };
        tower.start_all().await;
        tower
    }

    fn members(&self) -> Vec<NodeId> {
        self.addrs.keys().copied().collect()
    }

    async fn start(&mut self, me: NodeId) {
        let open = || {
            self.lives += 1;
            let storage = self.kept.storage(me, self.lives);
            let neighbours = Neighbours {
                network: Arc::clone(&self.network),
                cluster: CLUSTER,
                me,
                addrs: self.addrs.clone(),
                seed: storage.seed,
            };
            let config = Config { me, snapshot_bytes: SNAPSHOT_BYTES };
            let engine = (self.engine)(me, &self.members());
            server::open(engine, config, storage, neighbours)
        };
        let opened = open_when_free(open, |error| matches!(error, OpenError::Listen { .. })).await;
        self.running.insert(me, opened.unwrap_or_else(|error| panic!("{me}: {error}")));
    }

    async fn start_all(&mut self) {
        for id in self.members() {
            self.start(id).await;
        }
    }

    /// Stops a server; if its disk is a simulated one, by cutting its power.
    async fn stop(&mut self, id: NodeId) {
        let Some(group) = self.running.remove(&id) else { return };
        if let Kept::OnSimulatedDisks(disks) = &self.kept {
            self.cuts += 1;
            disks[&id].crash(self.cuts);
            // Whether it noticed, or was idle, does not matter: it is gone.
            let _ = group.stop().await;
        } else {
            group.stop().await.expect("its log is sound");
        }
    }

    async fn restart_all(&mut self) {
        for id in self.members() {
            self.stop(id).await;
        }
        self.start_all().await;
    }

    fn connections(&self) -> Connections {
        Connections::new(Arc::clone(&self.network), CLUSTER, self.addrs.clone(), 1)
    }

    async fn ends_equal(&self) {
        let connections = self.connections();
        until("all servers hold the same", async || {
            let mut digests = Vec::new();
            for id in self.addrs.keys() {
                digests.extend(connections.digest(*id).await);
            }
            digests.len() == self.addrs.len() && digests.windows(2).all(|pair| pair[0] == pair[1])
        })
        .await;
    }
}

async fn until(what: &str, mut so: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !so().await {
        assert!(Instant::now() < deadline, "it never came true: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// The history of all clients, and its clock.
struct Recorder {
    history: RefCell<History>,
    start: Instant,
}

impl Recorder {
    /// Runs a new client, which performs `count` actions.
    async fn run_client(
        &self,
        connections: Connections,
        count: u64,
        action: &dyn Fn(usize, u64, &mut Rng) -> Action,
    ) {
        let id = self.history.borrow_mut().add_client();
        let mut rng = Rng::new(id as u64);
        let mut client = Client::new(connections, rng.next_u64());
        client.budget = PATIENCE;
        let now = || self.start.elapsed().as_nanos() as u64;
        for number in 0..count {
            let action = action(id, number, &mut rng);
            self.history.borrow_mut().begin(id, now(), action.clone());
            let ending = perform(&mut client, action).await;
            assert!(matches!(ending.0, Outcome::Ok(_)), "{ending:?}");
            self.history.borrow_mut().end(id, now(), ending);
        }
    }
}

async fn serves<E: Engine>(
    count: u16,
    engine: fn(NodeId, &[NodeId]) -> E,
    kept: fn(&[NodeId]) -> Kept,
    network: Arc<dyn Network>,
) {
    let mut tower = Tower::new(count, engine, kept, network).await;
    let recorder = Recorder { history: RefCell::default(), start: Instant::now() };
    let ended = || recorder.history.borrow().ended.len();
    let random = |id, _, rng: &mut Rng| recorder.history.borrow().choose(id, &MIX, rng);
    for life in 0..LIVES {
        let clients = join_all(
            (0..CLIENTS).map(|_| recorder.run_client(tower.connections(), OPERATIONS, &random)),
        );
        let some = ended() + (CLIENTS * OPERATIONS / 3) as usize;
        let victim = NodeId(1 + life as u16 % count);
        let restart = async {
            if tower.kept.survives() {
                until("work is under way", async || ended() >= some).await;
                tower.stop(victim).await;
                tower.start(victim).await;
            }
        };
        tokio::join!(clients, restart);
        if tower.kept.survives() {
            tower.restart_all().await;
        }
    }
    recorder
        .run_client(tower.connections(), MIX.keys, &|_, key, _| Action::Get { key: Mix::key(key) })
        .await;
    tower.ends_equal().await;
    let report = histcheck::check(&recorder.history.borrow().ended, PATIENCE);
    assert!(report.passed(), "{report}");
    for id in tower.members() {
        tower.stop(id).await;
    }
}

fn pipes() -> Arc<dyn Network> {
    Arc::new(Memory::new())
}

fn sockets() -> Arc<dyn Network> {
    Arc::new(Tcp)
}

#[tokio::test]
async fn each_implementation_serves() {
    serves(1, alone, in_files, pipes()).await;
    serves(3, paxos, in_memory, pipes()).await;
    serves(3, paxos, in_files, sockets()).await;
    serves(3, paxos, in_plain_logs, sockets()).await;
    serves(3, paxos, on_simulated_disks, pipes()).await;
    if sim::is_soak() {
        for kept in [in_memory, in_files, in_plain_logs, on_simulated_disks] {
            for network in [pipes, sockets] {
                serves(1, alone, kept, network()).await;
                serves(3, paxos, kept, network()).await;
            }
        }
    }
}
