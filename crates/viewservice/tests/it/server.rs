//! The running service with real pingers: connections, shutdown and crash recovery.

use std::{assert_matches, collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use net::{Addr, CallError, MemoryNetwork, Network, PeerTransport, Peers, PeersConfig, TcpNetwork};
use protocol::{CallId, NodeId, Time};
use tokio::time::{Instant, sleep, timeout};
use viewservice::{
    BackupReport, Incarnation, Join, Member, MemberAddr, Ping, Pinger, PingerEvent, Reply, Request,
    SERVICE_NODE, Status, View, ViewClient, ViewNum, connect,
    server::{LIMITS, NodeOptions, NodeStorage, SERVICE, Service},
};
use wal::SimDisk;

use crate::harness::Summary;

/// Generous, to allow for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

async fn open(network: Arc<dyn Network>, addr: &Addr, storage: NodeStorage) -> Service {
    let addr = addr.clone();
    let options = NodeOptions { network, me: SERVICE_NODE, addr, storage };
    viewservice::server::open(options).await.expect("open")
}

/// Opens the storage, waiting for the previous service to release the directory lock.
async fn storage(dir: &Path) -> NodeStorage {
    let start = Instant::now();
    loop {
        match NodeStorage::open(dir, SERVICE_NODE, wal::Config::small()) {
            Ok(storage) => return storage,
            Err(wal::OpenError::Locked { .. }) if start.elapsed() < TEST_TIMEOUT => {
                sleep(Duration::from_millis(5)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// A server that only pings and adopts views. It always reports its backup as initialized.
struct TestServer {
    peers: Peers<Request, Reply>,
    pinger: Pinger,
    view: View,
    last_call: u64,
    start: Instant,
    errors: Vec<String>,
}

impl TestServer {
    fn new(network: &Arc<dyn Network>, service: &Addr, node: u16) -> Self {
        let network = Arc::clone(network);
        let peers = connect(
            network,
            net::Identity::caller(Some(NodeId(node))),
            service.clone(),
            node.into(),
        );
        let pinger = Pinger::new(NodeId(node), format!("host{node}"), Vec::new());
        let view = View::default();
        let start = Instant::now();
        Self { peers, pinger, view, last_call: 0, start, errors: Vec::new() }
    }

    fn now(&self) -> Time {
        Time::ZERO.plus(self.start.elapsed())
    }

    /// Sends the request that is due, if any, and waits up to one ping interval for the reply.
    async fn step(&mut self) {
        let backup = BackupReport { is_initialized: true, is_lost: false };
        let Some(request) = self.pinger.poll(self.now(), self.view.number, backup) else {
            return;
        };
        self.last_call += 1;
        let call = CallId(self.last_call);
        self.pinger.on_sent(call);
        let reply = self.peers.call(SERVICE_NODE, request);
        match timeout(viewservice::PING_INTERVAL, reply).await {
            Ok(Ok(reply)) => match self.pinger.on_reply(self.now(), call, reply) {
                PingerEvent::View(view) if view.number > self.view.number => self.view = view,
                PingerEvent::Error(error) => self.errors.push(error.to_string()),
                _ => {}
            },
            _ => self.pinger.on_failed(self.now(), call),
        }
    }

    /// Lets both servers ping for `duration`.
    async fn ping_both_for(&mut self, other: &mut Self, duration: Duration) {
        let start = Instant::now();
        while start.elapsed() < duration {
            self.step().await;
            other.step().await;
            sleep(Duration::from_millis(7)).await;
        }
    }
}

/// Lets `servers` ping until the service's status satisfies `is_done`.
async fn ping_until(
    client: &ViewClient,
    servers: &mut [&mut TestServer],
    is_done: impl Fn(&Status) -> bool,
) -> View {
    let start = Instant::now();
    loop {
        for server in servers.iter_mut() {
            server.step().await;
        }
        if let Ok(status) = client.status().await
            && is_done(&status)
        {
            assert_eq!(client.get().await.expect("call"), status.view);
            return status.view;
        }
        assert!(start.elapsed() < TEST_TIMEOUT, "timed out: {:?}", client.status().await);
        sleep(Duration::from_millis(5)).await;
    }
}

/// Returns whether the current view is `expected`, and is acknowledged.
fn is_acknowledged(status: &Status, expected: Summary) -> bool {
    status.is_acknowledged && Summary::of(&status.view) == expected
}

#[tokio::test]
async fn connections_are_counted_and_closed_on_shutdown() {
    let network: Arc<dyn Network> = Arc::new(TcpNetwork);
    let service = open(Arc::clone(&network), &Addr::any(), NodeStorage::in_memory(0)).await;
    let addr = service.addr.clone();
    let counters = Arc::clone(&service.counters);
    let accepted = || counters.snapshot()["accepted"];
    assert_eq!(accepted(), 0);

    let client = ViewClient::new(Arc::clone(&network), addr.clone());
    let mut first = TestServer::new(&network, &addr, 1);
    let mut second = TestServer::new(&network, &addr, 2);
    let view = ping_until(&client, &mut [&mut first, &mut second], |status| {
        is_acknowledged(status, Summary { view: 2, primary: 1, backup: 2 })
    })
    .await;
    assert_eq!(accepted(), 3, "one connection each for the client and two servers");
    ping_until(&client, &mut [&mut first, &mut second], |status| status.view == view).await;
    assert_eq!(accepted(), 3, "further calls reuse them");
    for _ in 0..5 {
        let new_client = ViewClient::new(Arc::clone(&network), addr.clone());
        new_client.status().await.expect("call");
    }
    assert_eq!(accepted(), 8);

    let tasks = tokio::runtime::Handle::current().metrics();
    let before = tasks.num_alive_tasks();
    service.shutdown().await.expect("shutdown");
    let join = Request::Join(Join { node: NodeId(1) });
    // The first call may still see the old connection break; the second cannot connect.
    let first_error = first.peers.call(SERVICE_NODE, join.clone()).await.expect_err("shut down");
    let second_error = first.peers.call(SERVICE_NODE, join).await.expect_err("shut down");
    assert!(!matches!(first_error, CallError::TimedOut), "{first_error}");
    assert_matches!(second_error, CallError::NotConnected(_));
    drop((first, second, client));
    let start = Instant::now();
    while tasks.num_alive_tasks() > 0 && start.elapsed() < TEST_TIMEOUT {
        sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(tasks.num_alive_tasks(), 0, "some of the {before} tasks leaked");
    assert_eq!(counters.snapshot()["open"], 0);
}

/// Two servers, and a client of their view service.
struct Pair {
    client: ViewClient,
    first: TestServer,
    second: TestServer,
}

/// Starts two servers and waits until they are an acknowledged pair.
async fn form_pair(network: &Arc<dyn Network>, addr: &Addr) -> Pair {
    let client = ViewClient::new(Arc::clone(network), addr.clone());
    let mut first = TestServer::new(network, addr, 1);
    let mut second = TestServer::new(network, addr, 2);
    ping_until(&client, &mut [&mut first, &mut second], |status| {
        is_acknowledged(status, Summary { view: 2, primary: 1, backup: 2 })
    })
    .await;
    Pair { client, first, second }
}

#[tokio::test]
async fn killed_service_recovers_view_and_incarnations() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("view");
    NodeStorage::init(&path, SERVICE_NODE, &wal::Config::small()).expect("init");
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let service = open(Arc::clone(&network), &Addr::any(), storage(&path).await).await;
    let addr = service.addr.clone();
    let Pair { client, mut first, mut second } = form_pair(&network, &addr).await;
    let before = client.status().await.expect("call");

    // No graceful shutdown, as with kill -9.
    drop(service);
    let service = open(Arc::clone(&network), &addr, storage(&path).await).await;
    let all_reconnected = |status: &Status| {
        status.servers.iter().all(|server| server.reported_view == Some(ViewNum(2)))
    };
    ping_until(&client, &mut [&mut first, &mut second], all_reconnected).await;
    let after = client.status().await.expect("call");
    assert_eq!((after.view, after.last_incarnation), (before.view, before.last_incarnation));
    assert!(after.is_adopted && after.is_acknowledged);

    service.shutdown().await.expect("shutdown");
    let Err(error) = NodeStorage::open(&path, NodeId(1), wal::Config::small()) else {
        panic!("opened with the wrong node id");
    };
    assert!(error.to_string().contains("belongs to"), "{error}");
}

/// Ten power failures of increasing length.
#[virtual_time::test]
async fn service_outage_causes_no_view_change() {
    let disk = SimDisk::new();
    let config = wal::Config { inline: true, ..wal::Config::small() };
    wal::init(&disk, wal::random_disk_id(), SERVICE_NODE, &config).expect("init");
    let storage = || {
        NodeStorage::open_on(Arc::new(disk.clone()), SERVICE_NODE, config).expect("open storage")
    };
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let mut service = open(Arc::clone(&network), &Addr::any(), storage()).await;
    let addr = service.addr.clone();
    let Pair { client, mut first, mut second } = form_pair(&network, &addr).await;
    let before = client.status().await.expect("call");

    for round in 1..=10 {
        disk.crash(round);
        drop(service);
        first.ping_both_for(&mut second, Duration::from_millis(137 * round * round)).await;
        service = open(Arc::clone(&network), &addr, storage()).await;
        // Longer than the grace period plus the failure timeout.
        first.ping_both_for(&mut second, Duration::from_secs(3)).await;
        let after = client.status().await.expect("call");
        assert_eq!(
            (after.view, after.last_incarnation),
            (before.view.clone(), before.last_incarnation),
            "{round}"
        );
        assert!(after.is_adopted && after.is_acknowledged && after.outage.is_none());
    }

    // A real failure is still detected.
    ping_until(&client, &mut [&mut second], |status| {
        is_acknowledged(status, Summary { view: 3, primary: 2, backup: 0 })
    })
    .await;
    assert!(first.errors.is_empty() && second.errors.is_empty());
    service.shutdown().await.expect("shutdown");
}

#[tokio::test]
async fn request_must_match_node_of_handshake() {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let service = open(Arc::clone(&network), &Addr::any(), NodeStorage::in_memory(0)).await;

    for (node, is_match) in [(None, false), (Some(NodeId(2)), false), (Some(NodeId(1)), true)] {
        let identity = net::Identity::caller(node);
        let addrs = [(SERVICE_NODE, service.addr.clone())].into();
        let call_timeout = |_: &Request| TEST_TIMEOUT;
        let config = PeersConfig {
            identity,
            service: SERVICE.to_owned(),
            addrs,
            limits: LIMITS,
            call_timeout,
            seed: 1,
        };
        let peers = Peers::<Request, Reply>::new(Arc::clone(&network), config);
        let call = |request| peers.call(SERVICE_NODE, request);
        let joined = call(Request::Join(Join { node: NodeId(1) })).await.expect("call");
        assert_eq!(matches!(joined, Reply::Join(Ok(_))), is_match, "{node:?}: {joined:?}");
        let member = Member { node: NodeId(1), incarnation: Incarnation(1) };
        let server = MemberAddr { member, addr: "host".to_owned() };
        let view = ViewNum(0);
        let ping = Ping {
            server,
            view,
            is_backup_initialized: false,
            inherited: Vec::new(),
            is_backup_lost: false,
        };
        let reply = call(Request::Ping(ping)).await.expect("call");
        assert_eq!(matches!(reply, Reply::Ping(Ok(_))), is_match, "{node:?}: {reply:?}");
        // Only an accepted ping creates view 1.
        let number = u64::from(is_match);
        let Reply::View(view) = call(Request::Get).await.expect("call") else {
            panic!("no view");
        };
        assert_eq!(view.number, ViewNum(number));
    }
    let counters: BTreeMap<&str, u64> = service.counters.snapshot();
    assert_eq!(counters["panics"] + counters["malformed"], 0);
    service.shutdown().await.expect("shutdown");
}
