//! Nodes start from the directories that a simulation of 0.1.0 has left in `tests/data`.
//!
//! Everything is in them twice: once in the snapshots, and once only in the logs after these. What a
//! client would remember, such as a request or a token, is in further keys.

use std::{
    fs,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use cluster::{
    Bytes, Client, KeyRange, Timestamp,
    registry::{Build, Change, Command, Registry},
    storage::Storage,
};
use lockmgr::{LockMode, LockSpec};
use net::{Identity, fetch_info, handshake::VersionRange};
use paxosrsm::{Codec, StateMachine, client::Connections};
use protocol::{ClusterVersion, Gid};
use shardkv::{
    WriteRequest,
    layer::{OpenRequests, ReplyKind, Request, Route},
};
use tokio::time::{sleep, timeout};
use virtual_hardware::Fault;

use crate::simulation::{Simulation, TIMEOUT, addr, host};

/// The prefixes of the keys and locks that are written before the snapshots, and after them.
const PARTS: [&str; 2] = ["snapshot", "log"];
/// The lease of the locks, and the lifetime of the keys that expire soon.
const LIFETIME: Duration = Duration::from_secs(30);
/// The start of the year 2200.
const LATE: Timestamp = Timestamp(7_258_118_400_000_000);

#[virtual_time::test]
async fn directories_of_0_1_keep_all_state() {
    check(Path::new("../../../tests/data/0.1")).await;
}

#[virtual_time::test]
async fn node_reports_its_build_after_a_downgrade() {
    let mut simulation = Simulation::with(3, 1).await;
    let node = simulation.id(3).await;
    let registry = simulation.wait_for_layout(3, 1).await.registry;
    let later = Build { version: "9.0.0".into(), wire: VersionRange { oldest: 2, newest: 9 } };
    let identity = Identity::caller(Some(node));
    let connections = connect(&simulation, &registry, identity, Gid::NONE);
    let client = paxosrsm::Client::<Registry>::with_connections(connections, 1);
    simulation.kill(3).await;
    let report = Command { version: registry.version, change: Change::Report(node, later.clone()) };
    client.submit(report).await.unwrap().0.unwrap();
    assert_eq!(client.query(()).await.unwrap().nodes[&node].build, later);

    simulation.start(3).await;
    let reported = async {
        while client.query(()).await.unwrap().nodes[&node].build
            != Build::at(ClusterVersion::NEWEST)
        {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TIMEOUT, reported).await.expect("the node reports its build");
}

#[virtual_time::test]
async fn node_serves_the_service_names_of_0_1() {
    let simulation = Simulation::with(3, 1).await;
    let network = simulation.network("db2");
    let peer = Identity::caller(Some(simulation.id(2).await));
    let names = ["shards", "registry", "master", "lock"].into_iter().flat_map(|group| {
        ["", "-replica", "-replica-control"].map(|suffix| format!("{group}{suffix}"))
    });
    for name in names.chain(["node".into(), "info".into()]) {
        fetch_info(&*network, &addr(1), &peer.hello(&name), TIMEOUT).await.expect(&name);
    }
}

/// Returns a simulation whose clocks show the day on which the directories were written. Later, their keys expire.
fn at_time_of_fixtures() -> Simulation {
    const SECONDS_SINCE_1970: i64 = 1_000_000;
    let seconds = SECONDS_SINCE_1970 - UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
    let simulation = Simulation::new();
    let clocks = [1, 2, 3].map(|machine| Fault::WrongClock { machine: host(machine), seconds });
    simulation.hardware.begin(&clocks);
    simulation
}

/// Starts three nodes from `folder`, and looks for a session, a prepared transaction, deadlines, a watch
/// and a lock in each of the [`PARTS`].
async fn check(folder: &Path) {
    let mut simulation = at_time_of_fixtures();
    for machine in 1..=3 {
        load(&folder.join(format!("data-{machine}")), "", &*simulation.config(machine).storage);
        simulation.start(machine).await;
    }
    simulation.wait_for_layout(3, 1).await;
    let client = simulation.client().await.with_timeout(TIMEOUT);
    let session = client.lock_session(LIFETIME).await.unwrap();
    let get = async |part, name| client.get(key(part, name)).await.unwrap();
    let text = async |part, name| String::from_utf8(get(part, name).await.unwrap().into()).unwrap();
    for part in PARTS {
        let append = Retry(Codec::decode(&get(part, "request").await.unwrap()).unwrap());
        append.send(&client).await;
        assert_eq!(text(part, "appended").await, "once");

        assert_eq!([text(part, "ada").await, text(part, "bob").await], ["committed"; 2]);
        assert_eq!(text(part, "soon").await, "expires");
        let entries = client.list(KeyRange::default()).await.unwrap();
        assert_eq!(entries[&key(part, "late")].deadline, Some(LATE));

        let position = text(part, "position").await.parse().unwrap();
        let mut watch = client.watch(watched(part), Some(position)).await.unwrap();
        let change = timeout(TIMEOUT, watch.next()).await.unwrap().unwrap();
        assert_eq!(change.key, key(part, "late"));

        let acquired = session.acquire(vec![lock(part)], Duration::from_secs(1)).await;
        assert!(acquired.is_err(), "the lock in the {part} was lost");
    }
    sleep(2 * LIFETIME).await;
    for part in PARTS {
        assert_eq!(get(part, "soon").await, None);
        session.acquire(vec![lock(part)], TIMEOUT).await.unwrap();
        let earlier: u64 = text(part, "token").await.parse().unwrap();
        assert!(session.token(&lock(part).name).unwrap().0 > earlier);
    }
    let status = simulation.status().await;
    assert!(status.starts_with("healthy"), "{status}");
}

fn connect<V: StateMachine>(
    simulation: &Simulation,
    registry: &Registry,
    identity: Identity,
    gid: Gid,
) -> Connections<V> {
    let addrs = registry.nodes.iter().map(|(node, entry)| (*node, entry.address.as_str().into()));
    Connections::with_identity(simulation.network("admin"), identity, [].into(), 1)
        .to_group(gid, &addrs.collect())
}

/// Copies the subdirectory `name` of `dir` to `storage`, or with `""` all of it.
fn load(dir: &Path, name: &str, storage: &dyn Storage) {
    for entry in fs::read_dir(dir.join(name)).unwrap() {
        let path = entry.unwrap().path();
        let file = path.file_name().unwrap().to_str().unwrap();
        if path.is_dir() {
            load(dir, file, storage);
        } else {
            let disk = storage.disk(name).unwrap();
            wal::directory::write_atomically(&*disk, file, &fs::read(&path).unwrap()).unwrap();
        }
    }
}

fn key(part: &str, name: &str) -> Bytes {
    format!("{part}/{name}").into()
}

fn watched(part: &str) -> KeyRange {
    KeyRange { start: key(part, "late"), end: Some(key(part, "later")) }
}

fn lock(part: &str) -> LockSpec {
    LockSpec::new(part, LockMode::X)
}

/// A write that keeps its id, whichever client sends it.
struct Retry(WriteRequest);

impl Retry {
    async fn send(self, client: &Client) {
        let store = client.store().shardkv();
        store.request(self, store.deadline()).await.unwrap();
    }
}

impl Request for Retry {
    type Reply = shardkv::Response;

    fn route(&self) -> Route {
        self.0.route()
    }

    fn is_command(&self) -> bool {
        true
    }

    fn next_attempt(&mut self, _: &OpenRequests) -> Option<Bytes> {
        Some(self.0.to_bytes())
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, Self::Reply)> {
        self.0.on_reply(bytes)
    }
}
