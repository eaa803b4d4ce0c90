//! The requests that a program with a client's certificate can send by itself, without the binary.

use std::{assert_matches, collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use cluster::message::Request as NodeRequest;
use cluster::registry::{self, NodeEntry, Registry};
use datastore::{
    Command, Query,
    internals::{BackupCommand, BackupId, BackupQuery},
};
use net::{
    Addr, CallError, ConnectionLimits, Denied, Identity, Network, PeerTransport, Peers,
    PeersConfig, Role, fetch_info, handshake::INFO_SERVICE,
};
use paxos::MembershipChange;
use paxosrsm::{
    Codec,
    consensus::Slot,
    message::{Never, PeerClock, PeerHashes, PeerHeadroom, Reply, Request},
    sessions,
};
use protocol::{Gid, NodeId, SeqNum};
use shardkv::MigratorCommand;
use shardmaster::{Change, ConfigNum, ShardId};

use super::Site;
use crate::harness::{EXIT_ENVIRONMENT, TIMEOUT};

/// One node, as a caller with some certificate reaches it.
struct Target {
    network: Arc<dyn Network>,
    node: NodeId,
    addr: Addr,
}

impl Target {
    async fn new(site: &Site, role: Role) -> Self {
        let network = site.network(role);
        let addr = Addr::from(site.addr(1));
        let hello = Identity::client().hello(INFO_SERVICE);
        let node = fetch_info(&*network, &addr, &hello, TIMEOUT).await.unwrap().node;
        Self { network, node, addr }
    }

    fn config<Q>(&self, service: &str, as_node: Option<NodeId>) -> PeersConfig<Q> {
        let identity = Identity::caller(as_node);
        let service = service.to_owned();
        let addrs = BTreeMap::from([(self.node, self.addr.clone())]);
        let limits = ConnectionLimits::CLIENT;
        PeersConfig { identity, service, addrs, limits, call_timeout: |_| TIMEOUT, seed: 0 }
    }

    async fn call(
        &self,
        service: &str,
        as_node: Option<NodeId>,
        request: Request<Never>,
    ) -> Result<Reply<Never>, CallError> {
        let group = if service.starts_with("shards") { Gid(1) } else { Gid::NONE };
        let config = self.config(service, as_node);
        Peers::new(Arc::clone(&self.network), config).call(self.node, (group, request)).await
    }
}

/// Returns requests with the service that takes them, and the role that they need.
fn privileged_requests() -> Vec<(&'static str, Request<Never>, Role)> {
    let shard = ShardId(0);
    let config = ConfigNum(1);
    let to_group = |command: Command| Request::command(command.to_bytes());
    let in_session = |command: shardmaster::Command| {
        let client = sessions::ClientId::default();
        let seq = SeqNum::default();
        Request::command(sessions::Command::Execute { client, seq, command }.to_bytes())
    };
    let change = || Change::DeclareLost(Gid(1));
    let change_if = sessions::Command::Idempotent(shardmaster::Command::ChangeIf(config, change()));
    let pause = BackupCommand::Pause(BackupId::default(), Duration::from_secs(1));
    let freeze = MigratorCommand::Freeze { shard, config };

    let mut requests = vec![
        ("master", in_session(shardmaster::Command::Change(change())), Role::Admin),
        ("master", in_session(shardmaster::Command::SetAutoRebalance(true)), Role::Admin),
        ("master", Request::command(change_if.to_bytes()), Role::Admin),
        ("shards", to_group(Command::Backup(pause)), Role::Admin),
        ("shards", Request::query(Query::Backup(BackupQuery::Inventory).to_bytes()), Role::Admin),
        ("shards", to_group(Command::SkipVersions(vec![shard], <_>::default())), Role::Admin),
        ("shards", Request::command(shardkv::Command::Migrator(freeze).to_bytes()), Role::Node),
        ("shards", to_group(Command::Tick(<_>::default())), Role::Node),
        ("shards", to_group(txn2pc::Command::Forget(Vec::new()).into()), Role::Node),
    ];

    for service in ["shards", "master", "registry", "lock"] {
        let change = MembershipChange::Remove(NodeId(2));
        requests.extend([
            (service, Request::ChangeMembership { expected: 0, change }, Role::Admin),
            (service, Request::Snapshot { covering: Slot(1) }, Role::Admin),
            (service, Request::SnapshotDamaged(Slot(1)), Role::Node),
            (
                service,
                Request::PeerHeadroom(PeerHeadroom { disk: 0, memory: 0, reserve: [0; 4] }),
                Role::Node,
            ),
            (service, Request::PeerHashes(PeerHashes::default()), Role::Node),
            (service, Request::PeerClock(PeerClock(Duration::ZERO)), Role::Node),
        ]);
    }
    requests
}

#[tokio::test]
async fn replicas_deny_privileged_requests() {
    let site = Site::with_store();
    for role in [Role::Client, Role::Admin] {
        let target = Target::new(&site, role).await;
        for (service, request, needed) in privileged_requests() {
            if role >= needed {
                continue;
            }
            let result = target.call(service, None, request.clone()).await;
            let is_denied =
                matches!(result, Err(CallError::Denied(denied)) if denied == Denied(needed));
            assert!(is_denied, "{role} to {service}, {request:?}: {result:?}");
        }
        let retire = registry::Command {
            version: 0,
            change: registry::Change::Move {
                node: NodeId(1),
                address: "h:1".into(),
                zone: "".into(),
            },
        };
        let reply = target.call("registry", None, Request::command(retire.to_bytes())).await;
        assert_eq!(reply.unwrap(), Reply::Error(paxosrsm::RequestError::Malformed));

        // It can reach a peer service neither under a node's id nor without one.
        for service in ["shards", "registry", "node", "shards-replica", "registry-replica-control"]
        {
            let request = || Request::query(Bytes::new());
            let error = target.call(service, Some(NodeId(2)), request()).await.unwrap_err();
            assert!(error.to_string().contains("the role `node`"), "{service}: {error}");
            if service.contains("replica") {
                let error = target.call(service, None, request()).await.unwrap_err();
                assert!(error.to_string().contains("not a member"), "{service}: {error}");
            }
        }
    }
    site.run_ok("status --wait 1m --certs client");
}

#[tokio::test]
async fn node_denies_joining_and_forged_registries() {
    let site = Site::with_store();
    let target = Target::new(&site, Role::Client).await;
    macro_rules! assert_needs {
        ($role:expr, $request:expr) => {
            let config = target.config(cluster::SERVICE, None);
            let peers = Peers::<NodeRequest, ()>::new(Arc::clone(&target.network), config);
            let result = peers.call(target.node, $request).await;
            assert_matches!(result, Err(CallError::Denied(it)) if it.0 == $role);
        };
    }
    let disk = wal::random_disk_id();
    let address = site.addr(4).to_owned();
    assert_needs!(Role::Node, NodeRequest::Describe(Some(address.clone())));
    assert_needs!(
        Role::Node,
        NodeRequest::Register(NodeEntry { disk, address, ..NodeEntry::default() })
    );
    assert_needs!(Role::Node, NodeRequest::Poll(Some(Registry::default())));
    assert_needs!(Role::Admin, NodeRequest::Remove(NodeId(2)));

    // The library does not check its own certificate before it tries to join.
    let config = cluster::Config {
        listen: site.addr(4).into(),
        join: vec![target.addr.clone()],
        network: Arc::clone(&target.network),
        ..cluster::Config::new(site.path("data-4"))
    };
    let mut node = cluster::Node::start(config).await.unwrap();
    let error = tokio::time::timeout(TIMEOUT, node.wait()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("the role `node`"), "{error}");
    assert_eq!(site.run_ok("node list --certs client").lines().count(), 3);
}

#[tokio::test]
async fn client_cannot_pose_as_a_server() {
    let site = Site::new();
    let listener = site.network(Role::Client).listen(&site.addr(1).into()).await.unwrap();
    let identity = Identity::fixed(protocol::ClusterId(1), NodeId(1));
    let _server = net::Server::new(identity).start(listener);
    let put =
        move || site.assert_refused("put k v --certs admin", EXIT_ENVIRONMENT, "does not fit");
    tokio::task::spawn_blocking(put).await.unwrap();
}
