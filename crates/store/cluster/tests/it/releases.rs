//! Nodes start from the directories that each release has written, which are in `tests/data`.
//!
//! Everything is in them twice: once in the snapshots, and once only in the logs after these.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use cluster::{
    Bytes, Client, Expiry, KeyRange, Timestamp,
    backup::{Header, Put, Writer},
    registry::{Build, Change, Command, FIRST_SET, Registry},
    storage::Storage,
};
use lockmgr::{LockMode, LockSpec, LockStateMachine, Session};
use net::{Identity, fetch_info, handshake::VersionRange};
use paxosrsm::{Codec, StateMachine, client::Connections, sessions::Sessions};
use protocol::{Gid, NodeId};
use shardkv::{
    WriteRequest,
    layer::{OpenRequests, ReplyKind, Request, Route},
};
use tokio::time::{sleep, timeout};
use txn2pc::{
    MiniTransaction, Op, Query, QueryResult,
    layer::{ShardReply, ShardRequest},
};
use virtual_hardware::Fault;
use wal::Disk;

use crate::simulation::{Simulation, TIMEOUT, addr, host};

/// The prefixes of the keys and locks that are written before the snapshots, and after them.
const PARTS: [&str; 2] = ["snapshot", "log"];
/// The lease of the locks, and the lifetime of the keys that expire soon.
const LIFETIME: Duration = Duration::from_secs(30);
/// The start of the year 2200.
const LATE: Timestamp = Timestamp(7_258_118_400_000_000);

fn folder(release: &str) -> PathBuf {
    Path::new("../../../tests/data").join(release)
}

#[virtual_time::test]
async fn directories_of_0_1_keep_all_state() {
    check(&folder("0.1")).await;
}

/// With `cargo xtask golden`, this creates the folder of a new release. It never replaces one.
#[virtual_time::test]
async fn directories_of_this_build_keep_all_state() {
    let release = folder(env!("CARGO_PKG_VERSION").rsplit_once('.').unwrap().0);
    let temporary = tempfile::tempdir().unwrap();
    let is_new = std::env::var_os("UPDATE_GOLDENFILES").is_some() && !release.exists();
    let folder = if is_new { &release } else { temporary.path() };
    write(folder).await;
    check(folder).await;
}

#[virtual_time::test]
async fn node_reports_its_build_after_a_downgrade() {
    let mut simulation = Simulation::with(3, 1).await;
    let node = simulation.id(3).await;
    let registry = simulation.wait_for_layout(3, 1).await.registry;
    let later = Build { version: "9.0.0".into(), wire: VersionRange { oldest: 1, newest: 9 } };
    let identity = Identity::caller(Some(node));
    let connections = connect(&simulation, &registry, identity, Gid::NONE);
    let client = paxosrsm::Client::<Registry>::with_connections(connections, 1);
    simulation.kill(3).await;
    let report = Command { version: registry.version, change: Change::Report(node, later.clone()) };
    client.submit(report).await.unwrap().0.unwrap();
    assert_eq!(client.query(()).await.unwrap().nodes[&node].build, later);

    simulation.start(3).await;
    let reported = async {
        while client.query(()).await.unwrap().nodes[&node].build != Build::default() {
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

/// Returns a simulation whose clocks show the day on which the folders are written. Later, their keys expire.
fn at_time_of_fixtures() -> Simulation {
    const SECONDS_SINCE_1970: i64 = 1_000_000;
    let seconds = SECONDS_SINCE_1970 - UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
    let simulation = Simulation::new();
    let clocks = [1, 2, 3].map(|machine| Fault::WrongClock { machine: host(machine), seconds });
    simulation.hardware.begin(&clocks);
    simulation
}

/// Starts three nodes from `folder`, and looks for everything that [`write`] has left there.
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

/// Fills a new cluster, and saves a backup and what a crash of its nodes leaves.
async fn write(folder: &Path) {
    let mut simulation = at_time_of_fixtures();
    for machine in 1..=3 {
        simulation.start(machine).await;
    }
    simulation.wait_for_layout(3, 1).await;
    let client = simulation.client().await;
    let view = simulation.wait_for_layout(3, 1).await;
    let _first = write_part(&client, PARTS[0]).await;
    fs::create_dir_all(folder).unwrap();
    write_backup(&client, &view.registry, &folder.join("backup")).await;
    prepare(&client, PARTS[0]).await;
    take_snapshots(&simulation, &view.registry).await;
    let other = simulation.client().await;
    let _second = write_part(&other, PARTS[1]).await;
    prepare(&other, PARTS[1]).await;

    let query = ShardRequest::GroupQuery(FIRST_SET, Query::PreparedTxns);
    match client.transactions().request(query).await.unwrap() {
        ShardReply::QueryResult(QueryResult::PreparedTxns(txns)) => assert_eq!(txns.len(), 2),
        other => panic!("{other:?}"),
    }
    for machine in 1..=3 {
        let volume = simulation.volume(machine);
        for name in volume.list().into_iter().chain([String::new()]) {
            let disk = volume.disk(&name);
            let dir = folder.join(format!("data-{machine}")).join(name);
            fs::create_dir_all(&dir).unwrap();
            for file in disk.list().unwrap() {
                fs::write(dir.join(&file), wal::directory::read_file(&*disk, &file).unwrap())
                    .unwrap();
            }
        }
    }
}

/// Starts a watch, sets two deadlines, appends, and takes a lock. What a client would remember of
/// these is kept in further keys.
async fn write_part(client: &Client, part: &str) -> Session {
    let put = async |name, value: Bytes| client.put(key(part, name), value).await.unwrap();
    let watch = client.watch(watched(part), None).await.unwrap();
    put("position", watch.position().to_string().into()).await;
    for (name, expiry) in [("soon", Expiry::In(LIFETIME)), ("late", Expiry::At(LATE))] {
        client.put_expiring(key(part, name), "expires", expiry).await.unwrap();
    }

    let id = client.store().shardkv().open_request().await.unwrap().id();
    let op = kvpaxos::Command::Append(key(part, "appended"), "once".into());
    let append = WriteRequest { id, first_incomplete: id.seq, op };
    put("request", append.to_bytes()).await;
    Retry(append).send(client).await;

    let session = client.lock_session(LIFETIME).await.unwrap();
    session.acquire(vec![lock(part)], TIMEOUT).await.unwrap();
    put("token", session.token(&lock(part).name).unwrap().0.to_string().into()).await;
    session
}

/// Lets two shards vote for a transaction, and sends no decision.
async fn prepare(client: &Client, part: &str) {
    let client = client.transactions();
    let map = client.shardkv().latest_map().await.unwrap();
    let keys = ["ada", "bob"];
    let mut participants = keys.map(|name| map.shard_of(&key(part, name)));
    participants.sort();
    let id = client.shardkv().open_request().await.unwrap().id();
    let start = client.txn_start();
    for key in keys.map(|name| key(part, name)) {
        let shards = vec![map.shard_of(&key)];
        let prepare = txn2pc::Command::Prepare {
            leader_time: None,
            id,
            first_incomplete: <_>::default(),
            body: MiniTransaction::single(key, Op::Put("committed".into())),
            participants: participants.into(),
            start: start.timestamp.into(),
        };
        client.request(ShardRequest::Command(shards, prepare)).await.unwrap();
    }
}

async fn write_backup(client: &Client, registry: &Registry, path: &Path) {
    let mut backup = client.store().backup().await.unwrap();
    let last_token = client.locks().skip_tokens(lockmgr::Token(0), TIMEOUT).await.unwrap();
    let cluster = registry.cluster;
    let summary = backup.summary();
    let header = Header { cluster, time: Timestamp(0), summary, last_token };
    let mut writer = Writer::new(fs::File::create(path).unwrap(), header).unwrap();
    while let Some(page) = backup.next_page().await.unwrap() {
        for (key, entry) in page {
            writer.add(&Put { key, value: entry.value, deadline: entry.deadline }).unwrap();
        }
    }
    writer.finish().unwrap();
}

/// Makes every replica save a snapshot of all that its group has applied.
async fn take_snapshots(simulation: &Simulation, registry: &Registry) {
    type Shardmaster = Sessions<shardmaster::ShardMaster>;
    let client = Identity::client;
    let nodes = [1, 2, 3].map(NodeId);
    for group in [
        connect::<shardkv::Group>(simulation, registry, client(), FIRST_SET).untyped(),
        connect::<Sessions<Registry>>(simulation, registry, client(), Gid::NONE).untyped(),
        connect::<Shardmaster>(simulation, registry, client(), Gid::NONE).untyped(),
        connect::<LockStateMachine>(simulation, registry, client(), Gid::NONE).untyped(),
    ] {
        let mut applied = <_>::default();
        for node in nodes {
            applied = group.status(node).await.unwrap().replica.applied.max(applied);
        }
        for node in nodes {
            while group.snapshot(node, applied).await.unwrap().is_none() {
                sleep(Duration::from_millis(1)).await;
            }
        }
    }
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
