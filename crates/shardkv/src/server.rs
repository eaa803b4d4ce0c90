//! Runs a node that hosts replicas of one or more groups. Each replica has two background tasks: a
//! [`Migrator`] moves shards, and a timer tells the replica the wall-clock time.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use net::{Addr, Role, RunningNode};
use paxosrsm::{
    Builder, Codec, ConsensusEngine, Members, RequestError, RetryingClient, Service, StateMachine,
    client_service::RequestValidator,
    message::{Reply, Request},
    server::{OpenError, ReplicaHandle, RunningReplica, WallClock, into_result, run_clock},
};
use protocol::{Gid, NodeId, Rng, Time};
use shardmaster::ShardMaster;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until},
};

use crate::{
    Command, Connections, Group, LAYER, MigratorCommand, Query,
    client::addrs,
    migrator::{Migrator, MigratorReply, MigratorRequest, MigratorRequestId},
};

/// The timeout of one migrator request with its retries: enough for large chunks on a slow link.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// What a node needs beside the options of its [`Builder`].
pub struct NodeOptions {
    /// The shardmaster's replicas. At its first start, the node waits until one of them answers,
    /// and adopts its cluster id.
    pub master: BTreeMap<NodeId, Addr>,
    /// The node's wall clock. Only higher layers use the [time](paxosrsm::GroupClock) of a group.
    pub clock: WallClock,
}

impl NodeOptions {
    /// Returns the options of a node with the system's clock.
    #[must_use]
    pub fn new(master: BTreeMap<NodeId, Addr>) -> Self {
        Self { master, clock: Arc::new(SystemTime::now) }
    }
}

/// A running node.
///
/// Its handle has the shardmaster's members, which the node follows. Save them when they
/// change: at the next start, [`NodeOptions::master`] must list at least one that still exists.
pub type Node = RunningNode<watch::Receiver<Members>>;

/// Starts this node's replica of each group for which `builder` has a [storage](Builder::storage).
///
/// # Errors
///
/// If a replica cannot be recovered or the address cannot be bound.
pub async fn open<E: ConsensusEngine>(
    builder: Builder<E>,
    options: NodeOptions,
) -> Result<Node, OpenError> {
    Ok(open_wrapped(builder, options, Group::new).await?.0)
}

/// Like [`open`], for a state machine that [wraps](crate::layer) a [`Group`]. Also returns what that
/// layer's own background tasks need.
///
/// # Errors
///
/// As for [`open`].
pub async fn open_wrapped<E: ConsensusEngine, M: StateMachine + RequestValidator>(
    builder: Builder<E>,
    options: NodeOptions,
    new_state: fn(Gid) -> M,
) -> Result<(Node, Vec<ReplicaContext>), OpenError> {
    let NodeOptions { master, clock } = options;
    let builder = builder.parent(net::Parent { service: ShardMaster::NAME, addrs: master.clone() });
    let (mut node, replicas) = paxosrsm::server::open(builder, new_state).await?;
    let first = &replicas[0];
    let (network, identity, seed) = (first.network.clone(), first.identity.clone(), first.seed);
    let master = shardmaster::Connections::with_identity(
        Arc::clone(&network),
        identity.clone(),
        master,
        seed,
    );
    let master_members = master.watch_members();
    let master_members = master_members.ok_or(OpenError::Config("no shardmaster".to_owned()))?;
    let other_groups =
        paxosrsm::Connections::<Group>::with_identity(network, identity, BTreeMap::new(), seed);
    let mut contexts = Vec::new();
    for RunningReplica { group: gid, handle, notifications, seed, .. } in replicas {
        let is_leader = Arc::new(AtomicBool::new(false));
        node.tasks.spawn(run_clock::<E>(handle.clone(), Arc::clone(&clock)));
        let transport = MigratorTransport {
            gid,
            handle,
            other_groups: other_groups.clone(),
            master: master.clone(),
            seed,
            is_leader: Arc::clone(&is_leader),
        };
        node.tasks.spawn(run_migrator::<E>(transport));
        let connections = Connections::from_parts(other_groups.clone(), master.clone());
        contexts.push(ReplicaContext {
            gid,
            connections,
            seed: seed ^ 0x9E7,
            notifications,
            is_leader,
        });
    }
    Ok((node.with_handle(master_members), contexts))
}

/// Clients may write and read keys. Other nodes may also copy and freeze a shard. The rest comes from
/// the local migrator, which bypasses this service.
impl RequestValidator for Group {
    const SERVICE: &'static str = "shards";

    // A request that waits for a key keeps its call open.
    const LIMITS: net::ConnectionLimits =
        net::ConnectionLimits { max_in_flight: 1024, ..net::ConnectionLimits::CLIENT };

    fn validate_command(node: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        match Command::decode(bytes).ok_or(RequestError::Malformed)? {
            Command::Write(request) => request.key().map(drop).ok_or(RequestError::TooLarge),
            Command::Migrator(MigratorCommand::Freeze { .. }) if node.is_some() => Ok(()),
            Command::Migrator(_) => Err(RequestError::Malformed),
        }
    }

    fn role_for_command(bytes: &Bytes) -> Role {
        // A command of a higher layer is refused as malformed, whoever sends it.
        let is_of_migrator = bytes.first() == Some(&LAYER) && !Command::is_write(bytes);
        if is_of_migrator { Role::Node } else { Role::Client }
    }

    fn validate_query(node: Option<NodeId>, query: &Bytes) -> Result<(), RequestError> {
        match Query::decode(query).ok_or(RequestError::Malformed)? {
            Query::Get(_)
            | Query::Overview
            | Query::LocalMap
            | Query::LocalStats
            | Query::TopLayer => Ok(()),
            Query::Chunk { .. } if node.is_some() => Ok(()),
            Query::Chunk { .. } | Query::PendingMigrations => Err(RequestError::Malformed),
        }
    }
}

/// What a replica gives to a background task of a higher layer.
pub struct ReplicaContext {
    /// The replica's group.
    pub gid: Gid,
    /// Connections to all groups and the shardmaster, with the permissions of a node.
    pub connections: Connections,
    /// A random seed that differs between replicas.
    pub seed: u64,
    /// The replica's [notifications](paxosrsm::message::Output::Notification). They end when it stops.
    pub notifications: mpsc::Receiver<Bytes>,
    is_leader: Arc<AtomicBool>,
}

impl ReplicaContext {
    /// Returns whether the replica was the leader when its migrator last checked.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.is_leader.load(Relaxed)
    }
}

/// Sends a migrator's requests to the local replica, other groups and the shardmaster.
struct MigratorTransport<E: ConsensusEngine> {
    gid: Gid,
    handle: ReplicaHandle<E>,
    other_groups: paxosrsm::Connections<Group>,
    master: shardmaster::Connections,
    seed: u64,
    /// Updated at each tick of the migrator, and shared with the [`ReplicaContext`].
    is_leader: Arc<AtomicBool>,
}

/// Runs a replica's migrator until the replica stops.
async fn run_migrator<E: ConsensusEngine>(transport: MigratorTransport<E>) {
    let started = Instant::now();
    let now = || Time::ZERO.plus(started.elapsed());
    let to_instant = |time: Time| started + time.since(Time::ZERO);
    let mut migrator = Migrator::new(transport.gid);
    let mut rng = Rng::new(transport.seed);
    let mut in_flight = FuturesUnordered::new();
    loop {
        let requests = tokio::select! {
            Some((id, result)) = in_flight.next() => {
                let result: Option<Bytes> = result;
                let reply = result.map_or(MigratorReply::Timeout, |bytes| {
                    migrator.decode_reply(id, &bytes)
                });
                migrator.on_reply(now(), id, reply)
            }
            () = sleep_until(to_instant(migrator.deadline())) => {
                let Some(is_leader) = transport.is_leader().await else { return };
                transport.is_leader.store(is_leader, Relaxed);
                if is_leader && let Some(members) = transport.members().await {
                    migrator.set_members(members);
                }
                migrator.tick(now(), is_leader)
            }
        };
        for (id, request) in requests {
            in_flight.push(transport.send(id, request, rng.next_u64()));
        }
    }
}

impl<E: ConsensusEngine> MigratorTransport<E> {
    /// Returns whether the local replica is the leader, or `None` if it has stopped.
    async fn is_leader(&self) -> Option<bool> {
        match self.handle.request(None, Request::Status).await.ok()? {
            Reply::Status(status) => {
                Some(status.replica.consensus.leader == Some(status.replica.me))
            }
            _ => None,
        }
    }

    /// Returns the members that the local replica knows.
    async fn members(&self) -> Option<Members> {
        match self.handle.request(None, Request::Members).await.ok()? {
            Reply::Members(members) => Some(members),
            _ => None,
        }
    }

    async fn send(
        &self,
        id: MigratorRequestId,
        request: MigratorRequest,
        seed: u64,
    ) -> (MigratorRequestId, Option<Bytes>) {
        let result = match request {
            MigratorRequest::LocalQuery(query) => {
                self.call_local(Request::query(query.to_bytes())).await
            }
            MigratorRequest::LocalCommand(command) => {
                self.call_local(Request::command(command.to_bytes())).await
            }
            MigratorRequest::RemoteQuery(gid, members, query) => {
                let mut client =
                    RetryingClient::new(self.other_groups.to_group(gid, &addrs(&members)), seed);
                client.query(query.to_bytes(), REQUEST_TIMEOUT).await.ok()
            }
            MigratorRequest::RemoteCommand(gid, members, command) => {
                let mut client =
                    RetryingClient::new(self.other_groups.to_group(gid, &addrs(&members)), seed);
                client.submit_without_session(command.to_bytes(), REQUEST_TIMEOUT).await.ok()
            }
            MigratorRequest::NextConfig(gid, current, identity, membership) => {
                let query = shardmaster::Query::NextConfig { gid, current, identity, membership };
                self.query_master(query, seed).await
            }
            MigratorRequest::Installed(groups) => {
                self.query_master(shardmaster::Query::Installed(groups), seed).await
            }
            MigratorRequest::LatestConfig => {
                self.query_master(shardmaster::Query::Map(None), seed).await
            }
            MigratorRequest::Report(report) => {
                let report = shardmaster::Command::Report(report);
                self.master(seed).submit(report).await.ok().map(|response| response.to_bytes())
            }
        };
        (id, result)
    }

    async fn call_local(
        &self,
        request: Request<paxosrsm::server::ConsensusRequest<E>>,
    ) -> Option<Bytes> {
        let call = tokio::time::timeout(REQUEST_TIMEOUT, self.handle.request(None, request));
        into_result(call.await.ok()?.ok()?).ok().map(|done| done.bytes)
    }

    async fn query_master(&self, query: shardmaster::Query, seed: u64) -> Option<Bytes> {
        Some(self.master(seed).query(query).await.ok()?.to_bytes())
    }

    fn master(&self, seed: u64) -> paxosrsm::Client<ShardMaster> {
        let mut client = paxosrsm::Client::with_connections(self.master.clone(), seed);
        client.timeout = REQUEST_TIMEOUT;
        client
    }
}
