//! What carries a mover's errands out: doors of the own process, connections to everybody else.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use net::Addr;
use paxosrsm::{
    Codec,
    client_service::{Connections, RetryingClient},
    consensus::ConsensusEngine,
    message::{Reply, Request},
    server::{ReplicaHandle, into_result},
};
use protocol::{Gid, NodeId, Rng, Time};
use shardmaster::{Members, Query, QueryResult, ShardMaster};
use tokio::time::{Instant, sleep_until};

use crate::{
    Group,
    migrator::{Migrator, MigratorRequest, RequestId},
};

/// The timeout of one migrator request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a migrator's requests to the local replica, other groups and the shardmaster.
pub(super) struct MigratorTransport<E: ConsensusEngine> {
    pub(super) me: NodeId,
    pub(super) gid: Gid,
    pub(super) handle: ReplicaHandle<E>,
    pub(super) other_groups: Connections<Group>,
    pub(super) master: Connections<ShardMaster>,
    pub(super) seed: u64,
    /// Updated at each poll, and shared with the [`ResolverContext`].
    pub(super) is_leader: Arc<AtomicBool>,
}

/// Runs a replica's migrator until the replica stops.
pub(super) async fn run_migrator<E: ConsensusEngine>(transport: MigratorTransport<E>) {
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
                let reply = result.map_or(crate::migrator::MigratorReply::Timeout, |bytes| {
                    migrator.decode_reply(id, &bytes)
                });
                migrator.on_reply(now(), id, reply)
            }
            () = sleep_until(to_instant(migrator.deadline())) => {
                let Some(is_leader) = transport.is_leader().await else { return };
                transport.is_leader.store(is_leader, Relaxed);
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
            Reply::Status(status) => Some(status.replica.consensus.leader == Some(self.me)),
            _ => None,
        }
    }

    async fn send(
        &self,
        id: RequestId,
        request: MigratorRequest,
        seed: u64,
    ) -> (RequestId, Option<Bytes>) {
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
            MigratorRequest::NextConfig(gid, current) => {
                let reply = self.query_master(&Query::NextConfig { gid, current }, seed).await;
                reply.filter(|reply| self.is_for_this_replica(reply))
            }
            MigratorRequest::Installed(groups) => {
                self.query_master(&Query::Installed(groups), seed).await
            }
            MigratorRequest::LatestConfig => self.query_master(&Query::Map(None), seed).await,
            MigratorRequest::Report(report) => {
                let report = shardmaster::Command::Report(report).to_bytes();
                let mut client = RetryingClient::new(self.master.clone(), seed);
                client.submit_idempotent(report, REQUEST_TIMEOUT).await.ok()
            }
        };
        (id, result)
    }

    /// Returns `false` for a configuration that lists this group id without this node. A removed
    /// group may still be running while its id is reused on other nodes.
    fn is_for_this_replica(&self, reply: &Bytes) -> bool {
        match QueryResult::decode(reply) {
            Some(QueryResult::NextConfig(Some(map), _)) => {
                map.members(self.gid).is_none_or(|members| members.contains_key(&self.me))
            }
            _ => true,
        }
    }

    async fn call_local(
        &self,
        request: Request<paxosrsm::server::ConsensusRequest<E>>,
    ) -> Option<Bytes> {
        let call = tokio::time::timeout(REQUEST_TIMEOUT, self.handle.request(None, request));
        into_result(call.await.ok()?.ok()?).ok().map(|done| done.bytes)
    }

    async fn query_master(&self, query: &Query, seed: u64) -> Option<Bytes> {
        let mut client = RetryingClient::new(self.master.clone(), seed);
        client.query(query.to_bytes(), REQUEST_TIMEOUT).await.ok()
    }
}

/// Returns the addresses of a group's members.
pub(crate) fn addrs(members: &Members) -> BTreeMap<NodeId, Addr> {
    members.iter().map(|(node, addr)| (*node, Addr::from(addr.as_str()))).collect()
}
