//! All that a client takes from the world outside: time, tasks, randomness and the network.
//!
//! The clients and background tasks of this layer and of higher ones use nothing else. A simulator that
//! implements [`Environment`] therefore runs the code that ships, and can replay it from a seed.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use net::Retries;
use paxosrsm::{clerk::AttemptResult, client::RetryingClient, message::ClientRequest};
use protocol::{Gid, NodeId, Time};
use shardmaster::{Command, GroupMembers, Query, QueryResult, Response, ShardMaster};
use tokio::{runtime::Handle, time::Instant};

use super::{Connections, Error, addrs};

/// The replica to which an [attempt](Environment::attempt) goes.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaAddr<'a> {
    /// The replica's group.
    pub gid: Gid,
    /// The node that runs the replica.
    pub node: NodeId,
    /// The node's address in the shard map.
    pub addr: &'a str,
}

/// The surroundings of a [`Client`](super::Client): tokio and real connections, or a simulator.
pub trait Environment: Send + Sync {
    /// Returns the time of a clock that never goes back.
    fn now(&self) -> Time;

    /// Returns the time since 1970 on this machine's clock, which may be wrong.
    fn wall_clock(&self) -> Duration;

    /// Waits until [`now`](Self::now) has reached `time`.
    fn sleep_until(&self, time: Time) -> BoxFuture<'static, ()>;

    /// Runs `future` in the background. It is dropped if the process is shutting down.
    fn spawn(&self, future: BoxFuture<'static, ()>);

    /// Returns a number that no other call returns, also in another process.
    fn nonce(&self) -> u64;

    /// Records a rare event, such as a limit that was reached.
    fn trace(&self, event: &'static str);

    /// Sends `request` once to `replica`. `retries` holds the failures of the operation that ends at
    /// `deadline`.
    fn attempt<'a>(
        &'a self,
        replica: ReplicaAddr<'_>,
        request: ClientRequest,
        deadline: Time,
        retries: &'a mut Retries,
    ) -> BoxFuture<'a, AttemptResult>;

    /// Sends an idempotent request to the `members` of a group, and retries it for up to `timeout`.
    fn call_group(
        &self,
        gid: Gid,
        members: &GroupMembers,
        request: ClientRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, Error>>;

    /// Sends a query to the shardmaster, and retries it for up to `timeout`.
    fn query_master(
        &self,
        query: Query,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<QueryResult, Error>>;

    /// Sends an idempotent command to the shardmaster, and retries it for up to `timeout`.
    fn submit_to_master(
        &self,
        command: Command,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Response, Error>>;

    /// Sends a query once to each replica of the shardmaster, and returns the results that arrive.
    fn query_each_master(&self, query: Query) -> BoxFuture<'static, Vec<QueryResult>>;

    /// Returns the real connections, if there are any.
    fn connections(&self) -> Option<&Connections>;
}

impl dyn Environment {
    /// Waits for `duration`.
    pub fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.sleep_until(self.now().plus(duration))
    }

    /// Waits for `future`, or drops it and returns `None` after `duration`.
    pub async fn timeout<F: Future>(&self, duration: Duration, future: F) -> Option<F::Output> {
        self.timeout_at(self.now().plus(duration), future).await
    }

    /// Waits for `future`, or drops it and returns `None` at `deadline`.
    pub async fn timeout_at<F: Future>(&self, deadline: Time, future: F) -> Option<F::Output> {
        tokio::select! {
            biased;
            output = future => Some(output),
            // The block sets no timer if the future is ready at once.
            () = async { self.sleep_until(deadline).await } => None,
        }
    }
}

/// The environment of a real process.
pub(super) struct Tokio {
    connections: Connections,
    /// Remembers the shardmaster's leader from one call to the next.
    master: paxosrsm::Client<ShardMaster>,
    started: Instant,
}

impl Tokio {
    pub(super) fn new(connections: Connections, seed: u64) -> Self {
        let master = paxosrsm::Client::with_connections(connections.master.clone(), seed);
        Self { connections, master, started: Instant::now() }
    }

    fn master(&self, timeout: Duration) -> paxosrsm::Client<ShardMaster> {
        let mut master = self.master.clone();
        master.timeout = timeout;
        master
    }
}

#[allow(clippy::disallowed_methods, reason = "this is where the client meets the real world")]
impl Environment for Tokio {
    fn now(&self) -> Time {
        Time::ZERO.plus(self.started.elapsed())
    }

    fn wall_clock(&self) -> Duration {
        UNIX_EPOCH.elapsed().unwrap_or_default()
    }

    fn sleep_until(&self, time: Time) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep_until(self.started + time.since(Time::ZERO)))
    }

    fn spawn(&self, future: BoxFuture<'static, ()>) {
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(future);
        }
    }

    fn nonce(&self) -> u64 {
        net::random_nonce()
    }

    fn trace(&self, event: &'static str) {
        tracing::trace!("{event}");
    }

    fn attempt<'a>(
        &'a self,
        ReplicaAddr { gid, node, addr }: ReplicaAddr<'_>,
        request: ClientRequest,
        _: Time, // `retries` has the same deadline, on tokio's clock.
        retries: &'a mut Retries,
    ) -> BoxFuture<'a, AttemptResult> {
        let group = self.connections.groups.to_replica(gid, node, addr.into());
        Box::pin(async move { group.attempt(node, request, retries).await })
    }

    fn call_group(
        &self,
        gid: Gid,
        members: &GroupMembers,
        request: ClientRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        let group = self.connections.group_at(gid, addrs(members));
        let mut client = RetryingClient::new(group, self.nonce());
        Box::pin(async move {
            if request.is_command {
                client.submit_without_session(request.bytes, timeout).await
            } else {
                client.query(request.bytes, timeout).await
            }
        })
    }

    fn query_master(
        &self,
        query: Query,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<QueryResult, Error>> {
        let master = self.master(timeout);
        Box::pin(async move { master.query(query).await.map_err(net::ClientError::widen) })
    }

    fn submit_to_master(
        &self,
        command: Command,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Response, Error>> {
        let master = self.master(timeout);
        Box::pin(async move { master.submit(command).await.map_err(net::ClientError::widen) })
    }

    fn query_each_master(&self, query: Query) -> BoxFuture<'static, Vec<QueryResult>> {
        let master = shardmaster::Client::new(self.connections.master.clone(), 0);
        Box::pin(async move { master.query_each(query).await })
    }

    fn connections(&self) -> Option<&Connections> {
        Some(&self.connections)
    }
}
