//! The retry loops of all five clients against real servers, in memory and in virtual time.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use layer_suites::{Layer, Parts, Service, TestCluster};
use lockmgr::{LockMode, LockSpec, LockerOptions, Policy, Session};
use net::{FaultInjector, MemoryNetwork, Network};
use synod::{CliError, Exit};
use tokio::time::{Instant, sleep};
use txn2pc::{MiniTransaction, Op};

const SECOND: Duration = Duration::from_secs(1);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The fault injector's label for all servers.
const SERVERS: &str = "servers";
/// 8 Mbit/s, in bytes per second.
const SLOW_LINK: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Kv,
    Pb,
    Shard,
    Txn,
    Lock,
}

/// A store, and the kind of client that a test uses on it.
struct Store {
    kind: Kind,
    cluster: TestCluster,
    network: MemoryNetwork,
    /// Knows all servers by one label, so that a client has one link to them.
    faults: FaultInjector,
}

impl Store {
    async fn start(kind: Kind) -> Self {
        let network = MemoryNetwork::new();
        let faults = FaultInjector::new();
        let servers = Arc::new(faults.wrap(Arc::new(network.clone()), SERVERS));
        let parts = Parts::default().in_memory().network(servers.clone());
        let cluster = match kind {
            Kind::Kv => TestCluster::kv(parts).await,
            Kind::Lock => TestCluster::group(parts, Service::Locks(Policy::Detect)).await,
            Kind::Pb => TestCluster::pair(servers).await,
            Kind::Shard | Kind::Txn => {
                let cluster = TestCluster::sharded_on(parts, Layer::Datastore, &[&[1, 2]]).await;
                cluster.join(1).await;
                cluster.join(2).await;
                cluster
            }
        };
        let store = Self { kind, cluster, network, faults };

        // This also shows that every client accepts the longest timeout.
        let mut client = store.client("first", Duration::MAX).await;
        client.write("first", Bytes::new()).await.unwrap();
        store
    }

    fn network(&self, label: &str) -> Arc<dyn Network> {
        Arc::new(self.faults.wrap(Arc::new(self.network.clone()), label))
    }

    fn pb(&self, label: &str) -> pbservice::Connections {
        pbservice::Connections::new(self.network(label), self.cluster.view_addr(), 0)
    }

    async fn client(&self, label: &str, timeout: Duration) -> Client {
        let seed = timeout.as_millis() as u64;
        let network = || self.network(label);
        let addrs = || self.cluster.addrs();
        let sharded = || {
            let connections = txn2pc::Connections::new(network(), addrs(), 0);
            txn2pc::Client::new(connections, seed).with_timeout(timeout)
        };

        match self.kind {
            Kind::Kv => {
                let mut client =
                    kvpaxos::Client::new(kvpaxos::Connections::new(network(), addrs(), 0), seed);
                client.timeout = timeout;
                Client::Kv(client)
            }
            Kind::Pb => {
                let mut client = pbservice::Client::new(self.pb(label), seed);
                client.timeout = timeout;
                Client::Pb(client)
            }
            Kind::Shard => Client::Shard(sharded().shardkv().clone()),
            Kind::Txn => Client::Txn(sharded()),
            Kind::Lock => {
                let service = lockmgr::Connections::new(network(), addrs(), 0);
                let options = LockerOptions::session(lockmgr::limits::MAX_DURATION);
                let session = Session::open(service.clone(), options, Duration::MAX, seed);
                let mut session = session.await.unwrap();
                session.timeout = timeout;
                Client::Lock(session, service)
            }
        }
    }
}

enum Client {
    Kv(kvpaxos::Client),
    Pb(pbservice::Client),
    Shard(shardkv::Client),
    Txn(txn2pc::Client),
    Lock(Session, lockmgr::Connections),
}

impl Client {
    /// Writes the key `name`, or acquires that lock.
    async fn write(&mut self, name: &str, value: Bytes) -> Result<(), CliError> {
        let key = Bytes::from(name.to_owned());
        match self {
            Self::Kv(client) => _ = client.put(key, value).await?,
            Self::Pb(client) => client.put(key, value).await?,
            Self::Shard(client) => _ = client.put(key, value).await?,
            Self::Txn(client) => {
                // The extra keys make the transaction span both groups.
                let others = (0..4).map(|number| (format!("{name}/{number}").into(), Op::Delete));
                let ops = others.chain([(key, Op::Put(value))]).collect();
                client.txn(MiniTransaction { compares: Vec::new(), ops }).await?;
            }
            Self::Lock(session, _) => {
                session.try_acquire(vec![LockSpec::new(name, LockMode::X)]).await?;
            }
        }
        Ok(())
    }

    /// Returns whether the key `name` exists, or that lock is held.
    async fn finds(&mut self, name: &str) -> bool {
        let key = Bytes::from(name.to_owned());
        match self {
            Self::Kv(client) => client.get(key).await.unwrap().is_some(),
            Self::Pb(client) => client.get(key).await.unwrap().is_some(),
            Self::Shard(client) => client.get(key).await.unwrap().is_some(),
            Self::Txn(client) => client.get_many(vec![key]).await.unwrap()[0].value.is_some(),
            Self::Lock(_, service) => service.inspect(name.into(), SECOND).await.unwrap().is_some(),
        }
    }
}

fn large_value() -> Bytes {
    vec![7; kvpaxos::MAX_VALUE].into()
}

/// Each client times out at a different step of its write: connecting, registering or sending.
///
/// Clients begin at random replicas and need different numbers of round trips, so the timeouts lie close
/// together. Otherwise all of them could miss the one round trip in which the outcome is unknown.
#[virtual_time::test]
async fn not_applied_is_true_whenever_the_time_ends() {
    let latency = SECOND / 50;
    for kind in [Kind::Kv, Kind::Pb, Kind::Shard, Kind::Txn, Kind::Lock] {
        let store = Store::start(kind).await;
        let write = async |step: u32| {
            let name = format!("client-{step}");
            let timeout = latency * step / 4;
            let mut client = store.client(&name, timeout).await;
            store.faults.delay(&name, SERVERS, latency);
            store.faults.delay(SERVERS, &name, latency);

            let (result, ()) = tokio::join!(client.write(&name, Bytes::new()), async {
                // A transaction would otherwise learn its outcome shortly after the timeout.
                sleep(timeout).await;
                store.faults.cut(SERVERS, &name);
            });
            let exit = match result {
                Ok(()) => Exit::Ok,
                Err(error) => error.exit,
            };
            (name, exit, client)
        };
        let outcomes = join_all((0..96).map(&write)).await;

        store.faults.clear();
        sleep(SECOND).await;
        let mut observer = store.client("observer", Duration::MAX).await;
        for (name, exit, _) in outcomes.iter().filter(|(_, exit, _)| *exit != Exit::Unknown) {
            assert_eq!(observer.finds(name).await, *exit == Exit::Ok, "{kind:?} {name}: {exit:?}");
        }

        for expected in [Exit::Ok, Exit::Unknown, Exit::Environment] {
            assert!(
                outcomes.iter().any(|(_, exit, _)| *exit == expected),
                "no {kind:?} client ended with {expected:?}"
            );
        }
    }
}

#[virtual_time::test]
async fn large_values_cross_a_slow_link() {
    for kind in [Kind::Kv, Kind::Pb, Kind::Shard, Kind::Txn] {
        let store = Store::start(kind).await;
        store.faults.throttle("client", SERVERS, SLOW_LINK);
        store.faults.throttle(SERVERS, "client", SLOW_LINK);
        let mut client = store.client("client", DEFAULT_TIMEOUT).await;
        let start = Instant::now();
        client.write("large", large_value()).await.unwrap();
        assert!(start.elapsed() < 2 * SECOND, "{kind:?} sent the value twice");
        assert!(client.finds("large").await, "{kind:?}");
    }
}

/// The small requests time out behind the large one, on the connection that they share with it.
#[virtual_time::test]
async fn small_requests_do_not_end_a_large_one() {
    let store = Store::start(Kind::Pb).await;
    store.faults.throttle("client", SERVERS, SLOW_LINK);
    let connections = store.pb("client");
    let client = |seed| pbservice::Client::new(connections.clone(), seed);
    let keep_reading = async |seed| {
        let mut reader = client(seed);
        while reader.get("first".into()).await.is_ok() {
            sleep(SECOND / 20).await;
        }
    };
    let mut writer = client(0);
    writer.timeout = 2 * SECOND;
    tokio::select! {
        result = writer.put("large".into(), large_value()) => result.unwrap(),
        _ = join_all((1..=4).map(&keep_reading)) => panic!("the reads failed"),
    }
}

#[virtual_time::test]
async fn write_that_a_follower_cannot_forward_is_not_applied() {
    let mut store = Store::start(Kind::Kv).await;
    let mut client = store.client("client", SECOND).await;
    client.write("session", Bytes::new()).await.unwrap();
    let leader = store.cluster.kv_leader().await;
    let survivor = store.cluster.nodes().into_iter().find(|node| *node != leader).unwrap();
    store.cluster.running.retain(|node, _| *node == survivor);
    sleep(SECOND / 1000).await;
    let error = client.write("k", Bytes::new()).await.unwrap_err();
    assert_eq!(error.exit, Exit::Environment, "{error}");
    assert!(error.message.contains(&format!("{survivor} cannot reach a leader")), "{error}");
}
