//! The retry loops of all five clients against real servers, in memory and with a paused clock.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use lockmgr::{LockMode, LockSpec, OwnerOptions, Policy, Session};
use net::{Addr, FaultInjector, MemoryNetwork, Network, RunningNode};
use paxosrsm::{Config, NetworkConfig, storage::NodeStorage};
use protocol::{Gid, NodeId};
use shardmaster::{Scheme, ShardMaster};
use synod::{CliError, Exit};
use tokio::time::{Instant, sleep};
use txn2pc::{MiniTransaction, Op};

use crate::harness::NODES;

const SECOND: Duration = Duration::from_secs(1);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The fault injector's label for all servers.
const SERVERS: &str = "servers";
/// The address of the shardmaster or the view service.
const DIRECTORY: &str = "directory:1";
const MASTER: NodeId = NodeId(9);
const GROUPS: [Gid; 2] = [Gid(1), Gid(2)];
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

struct Cluster {
    kind: Kind,
    network: MemoryNetwork,
    faults: FaultInjector,
    nodes: BTreeMap<NodeId, RunningNode>,
}

fn addrs() -> BTreeMap<NodeId, Addr> {
    NODES.map(|node| (node, format!("{node}:1").into())).into()
}

fn master_addrs() -> BTreeMap<NodeId, Addr> {
    [(MASTER, DIRECTORY.into())].into()
}

impl Cluster {
    async fn start(kind: Kind) -> Self {
        let (network, faults) = (MemoryNetwork::new(), FaultInjector::new());
        let mut cluster = Self { kind, network, faults, nodes: BTreeMap::new() };
        for node in NODES {
            cluster.nodes.insert(node, cluster.start_server(node).await);
        }
        match kind {
            Kind::Pb => cluster.start_view_service().await,
            Kind::Shard | Kind::Txn => cluster.start_shardmaster().await,
            Kind::Kv | Kind::Lock => {}
        }
        // This also shows that every client accepts the longest timeout.
        let mut client = cluster.client("first", Duration::MAX).await;
        client.write("first", Bytes::new()).await.unwrap();
        cluster
    }

    fn network(&self, label: &str) -> Arc<dyn Network> {
        Arc::new(self.faults.wrap(Arc::new(self.network.clone()), label))
    }

    fn sharded(&self, label: &str) -> shardkv::Connections {
        shardkv::Connections::new(self.network(label), master_addrs(), 0)
    }

    async fn start_server(&self, me: NodeId) -> RunningNode {
        let (engine, config) = (paxos::Config::new(me, NODES.to_vec()), Config::new(me));
        let storage = || NodeStorage::in_memory(me.0.into());
        let network_config = NetworkConfig::new(&self.network(SERVERS), me, addrs());
        match self.kind {
            Kind::Kv => {
                let node = kvpaxos::server::open(engine, config, storage(), network_config);
                node.await.unwrap().with_handle(())
            }
            Kind::Lock => {
                let policy = Policy::Detect;
                let node = lockmgr::server::open(engine, config, storage(), network_config, policy);
                node.await.unwrap().with_handle(())
            }
            Kind::Pb => {
                let options = pbservice::NodeOptions {
                    network: self.network(SERVERS),
                    addr: Addr::any(),
                    view_addr: DIRECTORY.into(),
                    storage: storage(),
                };
                let node = pbservice::server::open(pbservice::Config::new(me, ""), options);
                node.await.unwrap().with_handle(())
            }
            Kind::Shard | Kind::Txn => {
                let options = shardkv::server::NodeOptions {
                    network_config,
                    master: master_addrs(),
                    snapshot_bytes: config.snapshot_bytes,
                    resolver: Arc::new(txn2pc::RecoveryRunner),
                };
                let groups =
                    GROUPS.map(|group| (engine.clone(), NodeStorage { group, ..storage() }));
                shardkv::server::open(options, groups.into()).await.unwrap()
            }
        }
    }

    async fn start_view_service(&mut self) {
        let options = viewservice::NodeOptions {
            network: self.network(SERVERS),
            me: viewservice::SERVICE_NODE,
            addr: DIRECTORY.into(),
            storage: NodeStorage::in_memory(0),
        };
        let node = viewservice::server::open(options).await.unwrap();
        self.nodes.insert(viewservice::SERVICE_NODE, node.with_handle(()));
    }

    async fn start_shardmaster(&mut self) {
        let node = shardmaster::server::open(
            paxos::Config::new(MASTER, vec![MASTER]),
            Config::new(MASTER),
            NodeStorage::in_memory(0),
            NetworkConfig::new(&self.network(SERVERS), MASTER, master_addrs()),
            ShardMaster::new(Scheme::HashTag, 4),
        );
        self.nodes.insert(MASTER, node.await.unwrap());
        let mut master = shardmaster::Client::new(self.sharded("admin").master().clone(), 0);
        for gid in GROUPS {
            let group = self.sharded("admin").identify(gid, addrs(), Duration::MAX).await.unwrap();
            let config = master.join(gid, group).await.unwrap();
            assert_eq!(master.wait_until_installed(config, Duration::MAX).await, Ok(true));
        }
    }

    fn kv(&self, label: &str) -> kvpaxos::Connections {
        kvpaxos::Connections::new(self.network(label), addrs(), 0)
    }

    fn pb(&self, label: &str) -> pbservice::Connections {
        pbservice::Connections::new(self.network(label), DIRECTORY.into(), 0)
    }

    async fn client(&self, label: &str, timeout: Duration) -> Client {
        let seed = timeout.as_millis() as u64;
        let sharded = || {
            let mut client = shardkv::Client::new(self.sharded(label), seed);
            client.timeout = timeout;
            client
        };
        match self.kind {
            Kind::Kv => {
                let mut client = kvpaxos::Client::new(self.kv(label), seed);
                client.timeout = timeout;
                Client::Kv(client)
            }
            Kind::Pb => {
                let mut client = pbservice::Client::new(self.pb(label), seed);
                client.timeout = timeout;
                Client::Pb(client)
            }
            Kind::Shard => Client::Shard(sharded()),
            Kind::Txn => Client::Txn(txn2pc::Client::from_store(sharded(), seed)),
            Kind::Lock => {
                let service = lockmgr::Connections::new(self.network(label), addrs(), 0);
                let options = OwnerOptions::session(lockmgr::MAX_DURATION);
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
#[tokio::test(start_paused = true)]
async fn not_applied_is_true_whenever_the_time_ends() {
    let latency = SECOND / 50;
    for kind in [Kind::Kv, Kind::Pb, Kind::Shard, Kind::Txn, Kind::Lock] {
        let cluster = Cluster::start(kind).await;
        let write = async |step: u32| {
            let (name, timeout) = (format!("client-{step}"), latency * step * 3 / 4);
            let mut client = cluster.client(&name, timeout).await;
            cluster.faults.delay(&name, SERVERS, latency);
            cluster.faults.delay(SERVERS, &name, latency);
            let (result, ()) = tokio::join!(client.write(&name, Bytes::new()), async {
                // A transaction would otherwise learn its outcome shortly after the timeout.
                sleep(timeout).await;
                cluster.faults.cut(SERVERS, &name);
            });
            (name, result.map_or_else(|error| error.exit, |()| Exit::Ok), client)
        };
        let outcomes = join_all((0..32).map(&write)).await;
        cluster.faults.clear();
        sleep(SECOND).await;
        let mut observer = cluster.client("observer", Duration::MAX).await;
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

#[tokio::test(start_paused = true)]
async fn large_values_cross_a_slow_link() {
    for kind in [Kind::Kv, Kind::Pb, Kind::Shard, Kind::Txn] {
        let cluster = Cluster::start(kind).await;
        cluster.faults.throttle("client", SERVERS, SLOW_LINK);
        cluster.faults.throttle(SERVERS, "client", SLOW_LINK);
        let mut client = cluster.client("client", DEFAULT_TIMEOUT).await;
        let start = Instant::now();
        client.write("large", large_value()).await.unwrap();
        assert!(start.elapsed() < 2 * SECOND, "{kind:?} sent the value twice");
        assert!(client.finds("large").await, "{kind:?}");
    }
}

/// The small requests time out behind the large one, on the connection that they share with it.
#[tokio::test(start_paused = true)]
async fn small_requests_do_not_end_a_large_one() {
    let cluster = Cluster::start(Kind::Pb).await;
    cluster.faults.throttle("client", SERVERS, SLOW_LINK);
    let connections = cluster.pb("client");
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

#[tokio::test(start_paused = true)]
async fn write_that_a_follower_cannot_forward_is_not_applied() {
    let mut cluster = Cluster::start(Kind::Kv).await;
    let mut client = cluster.client("client", SECOND).await;
    client.write("session", Bytes::new()).await.unwrap();
    let leader = cluster.kv("admin").status(NODES[0]).await.unwrap().replica.consensus.leader;
    let survivor = NODES.into_iter().find(|node| *node != leader.unwrap()).unwrap();
    cluster.nodes.retain(|node, _| *node == survivor);
    sleep(SECOND / 1000).await;
    let error = client.write("k", Bytes::new()).await.unwrap_err();
    assert_eq!(error.exit, Exit::Environment, "{error}");
    assert!(error.message.contains(&format!("{survivor} cannot reach a leader")), "{error}");
}
