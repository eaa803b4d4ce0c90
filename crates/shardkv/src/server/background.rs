//! Runs the [`Migrator`] of a replica: encodes its requests, and sends each to its destination.

#![deny(clippy::disallowed_methods)]

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use paxosrsm::{ClusterVersion, Codec, Members, message::ClientRequest};
use shardmaster::{ConfigNum, Gid};

use crate::{
    Error,
    client::{Client, Runner},
    command::{Command, Query, QueryResult, Response},
    migrator::{Migrator, MigratorReply, MigratorRequest},
};

/// The replica beside which background tasks run, in a server or in a simulation.
pub trait LocalReplica: Send + Sync {
    /// Returns the members of the replica's group if the replica is the leader.
    fn leadership(&self) -> BoxFuture<'_, Option<Members>>;

    /// Sends a request to the replica. Returns `None` if it fails or takes longer than `timeout`.
    fn call(&self, request: ClientRequest, timeout: Duration) -> BoxFuture<'_, Option<Bytes>>;

    /// Returns whether the replica [admits](paxosrsm::message::Request::AskForSpace) this many bytes.
    fn admits(&self, bytes: u64) -> BoxFuture<'_, bool>;

    /// Returns the cluster version of the replica's node.
    fn version(&self) -> ClusterVersion;
}

/// What the background tasks of one replica share, also those of higher layers.
#[derive(Clone)]
pub struct ReplicaContext {
    /// The replica's group.
    pub gid: Gid,
    /// A client with the permissions of a node. At the leader, its map is at least as new as the
    /// group's own, so it finds the other groups while the shardmaster is down.
    pub client: Client,
    replica: Arc<dyn LocalReplica>,
    is_leader: Arc<AtomicBool>,
}

impl ReplicaContext {
    /// Creates the context of a replica of group `gid`.
    #[must_use]
    pub fn new(gid: Gid, client: Client, replica: Arc<dyn LocalReplica>) -> Self {
        Self { gid, client, replica, is_leader: Arc::default() }
    }

    /// Returns whether the replica was the leader when its migrator last checked.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.is_leader.load(Relaxed)
    }

    /// Runs the replica's migrator until the future is dropped.
    pub fn run_migrator(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let send = |request| self.send(request).boxed();
            Runner::new(&self.client, Migrator::new(self.gid), send).finish().await;
        })
    }

    /// Sends a request of the migrator. Every failure counts as a timeout.
    async fn send(&self, request: MigratorRequest) -> MigratorReply {
        let Some(reply) = self.try_send(request).await else {
            self.client.environment().trace("request of a migrator failed");
            return MigratorReply::Timeout;
        };
        reply
    }

    async fn try_send(&self, request: MigratorRequest) -> Option<MigratorReply> {
        let environment = self.client.environment();
        let timeout = self.timeout();

        let reply = match request {
            MigratorRequest::Leadership => {
                let members = self.replica.leadership().await;
                self.is_leader.store(members.is_some(), Relaxed);
                MigratorReply::Leadership(members)
            }
            MigratorRequest::LocalQuery(query) => {
                let result = self.query_replica(&query).await?;
                if let QueryResult::PendingMigrations(migrations) = &result {
                    self.copy_map_if_newer(migrations.config).await;
                }
                MigratorReply::QueryResult(result)
            }
            MigratorRequest::LocalCommand(command) => {
                let reply = self.replica.call(encode_command(&command), timeout);
                MigratorReply::Response(Codec::decode(&reply.await?)?)
            }
            MigratorRequest::RemoteQuery { gid, members, query } => {
                let reply = environment.call_group(gid, &members, encode_query(&query), timeout);
                remote_reply(reply.await, MigratorReply::QueryResult)?
            }
            MigratorRequest::RemoteCommand { gid, members, command } => {
                let reply =
                    environment.call_group(gid, &members, encode_command(&command), timeout);
                remote_reply(reply.await, MigratorReply::Response)?
            }
            MigratorRequest::NextConfig { gid, current, identity, membership } => {
                let query = shardmaster::Query::NextConfig { gid, current, identity, membership };
                self.query_master(query).await?
            }
            MigratorRequest::Installed(groups) => {
                self.query_master(shardmaster::Query::Installed(groups)).await?
            }
            MigratorRequest::LatestConfig => {
                self.query_master(shardmaster::Query::Map(None)).await?
            }
            MigratorRequest::AskForSpace(bytes) => {
                let is_admitted = self.replica.admits(bytes).await;
                is_admitted.then(|| MigratorReply::Admitted(self.replica.version()))?
            }
            MigratorRequest::Report(report) => {
                let report = shardmaster::Command::Report(report);
                environment.submit_to_master(report, timeout).await.ok()?;
                MigratorReply::Response(Response::Ok)
            }
        };
        Some(reply)
    }

    /// Gives the client the group's configuration, which has the number `config`.
    async fn copy_map_if_newer(&self, config: ConfigNum) {
        if config > self.client.map().map_or(ConfigNum(0), |map| map.num)
            && let Some(QueryResult::Map(map)) = self.query_replica(&Query::LocalMap).await
        {
            self.client.update_map(*map);
        }
    }

    async fn query_replica(&self, query: &Query) -> Option<QueryResult> {
        Codec::decode(&self.replica.call(encode_query(query), self.timeout()).await?)
    }

    async fn query_master(&self, query: shardmaster::Query) -> Option<MigratorReply> {
        use shardmaster::QueryResult::{Installed, Map, NextConfig, Outdated};
        match self.client.environment().query_master(query, self.timeout()).await.ok()? {
            NextConfig(map, expired) => Some(MigratorReply::NextConfig(map, expired)),
            Installed(installed) => Some(MigratorReply::Installed(installed)),
            Map(map) => Some(MigratorReply::LatestConfig(map)),
            Outdated(config) => Some(MigratorReply::Outdated(config)),
            _ => None,
        }
    }

    fn timeout(&self) -> Duration {
        self.client.limits().migrator_timeout
    }
}

/// Decodes the reply of another group.
fn remote_reply<T: Codec>(
    reply: Result<Bytes, Error>,
    wrap: fn(T) -> MigratorReply,
) -> Option<MigratorReply> {
    match reply {
        Ok(bytes) => T::decode(&bytes).map(wrap),
        Err(Error::Malformed) => Some(MigratorReply::Unsupported),
        Err(_) => None,
    }
}

fn encode_command(command: &Command) -> ClientRequest {
    ClientRequest { is_command: true, bytes: command.to_bytes(), membership: None }
}

fn encode_query(query: &Query) -> ClientRequest {
    ClientRequest { is_command: false, bytes: query.to_bytes(), membership: None }
}
