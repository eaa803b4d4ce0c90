//! The connections to a group and the retry loop, below the typed [`Client`](crate::Client).

mod directory;

use std::{collections::BTreeMap, marker::PhantomData, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use net::{
    Addr, CallError, ClientError, Identity, Network, PeerTransport, Peers, PeersConfig, Retries,
};
use protocol::{DiskHealth, Gid, NodeId};
use tokio::sync::watch;

use crate::{
    Members, StateMachine,
    clerk::{Attempt, AttemptResult, Clerk, NextStep},
    consensus::{Level, RequestError, Role, Slot},
    message::{ClientRequest, Never, NodeStatus, Reply, Request, Unavailable},
    production::notice::log_notice,
    snapshot::Digest,
};
use directory::Directory;
pub use directory::Lookup;

/// The time after which a client tries another server, unless its own is [only slow](is_only_slow).
/// [`net::attempt_timeout`] extends it.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1000);

/// A client of a [`StateMachine`], which sends one request at a time and retries it.
///
/// Results are in the state machine's encoding. A [`ClientError`] tells whether the request may
/// have been applied.
pub struct RetryingClient {
    clerk: Clerk,
    connections: Connections<()>,
}

impl RetryingClient {
    /// Creates a client. `seed` randomizes its retries, and should differ between clients.
    #[must_use]
    pub fn new<V>(connections: Connections<V>, seed: u64) -> Self {
        let connections = connections.untyped();
        Self {
            clerk: Clerk::new(connections.servers().to_vec(), seed, net::random_nonce()),
            connections,
        }
    }

    /// Returns the client's connections.
    #[must_use]
    pub fn connections(&self) -> &Connections<()> {
        &self.connections
    }

    /// Submits an encoded command. Each retry may be logged, so the state machine must detect them.
    pub async fn submit_without_session(
        &mut self,
        command: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, ClientError> {
        let first = self.clerk.submit_without_session(command);
        self.connections.retry(&mut self.clerk, first, Retries::new(timeout)).await
    }

    /// Runs a linearizable query.
    pub async fn query(&mut self, query: Bytes, timeout: Duration) -> Result<Bytes, ClientError> {
        let first = self.clerk.query(query);
        self.connections.retry(&mut self.clerk, first, Retries::new(timeout)).await
    }
}

impl Connections<()> {
    /// Lets an attempt wait as long as its replica answers and has a leader; see [`Peers::with_keepalive`].
    pub(crate) fn with_keepalive(self) -> Self {
        let has_leader = |reply| match reply {
            Reply::Status(status) => status.replica.consensus.leader.is_some(),
            _ => false,
        };
        Self {
            peers: self.peers.with_keepalive(|| (Gid::NONE, Request::Status), has_leader),
            ..self
        }
    }

    /// Carries out the attempts of a clerk's request, until it ends or its time is up.
    pub(crate) async fn retry(
        &self,
        clerk: &mut Clerk,
        mut attempt: Attempt,
        mut retries: Retries,
    ) -> Result<Bytes, ClientError> {
        let mut is_retry = false;
        while retries.back_off(attempt.delay).await {
            if is_retry && self.is_misconfigured() {
                break;
            }
            is_retry = true;

            match &self.directory {
                // The directory may have heard of other members since the clerk chose this attempt.
                Some(directory) => {
                    attempt = clerk.set_members(&directory.newest.borrow()).unwrap_or(attempt);
                }
                // The caller follows the membership, so the replica need not check it.
                None => attempt.request.membership = None,
            }

            let result = self.attempt(attempt.to, attempt.request, &mut retries).await;
            match clerk.on_result(result) {
                // A retry would get the same oversized reply.
                NextStep::Retry(_) if retries.is_reply_too_large => {
                    if !clerk.may_have_applied() {
                        return Err(ClientError::ReplyTooLarge);
                    }
                    let text =
                        "a command was applied, but its response exceeds the size of a reply";
                    log_notice(self.group, Level::ERROR, text);
                    break;
                }
                NextStep::Retry(next) => attempt = next,
                NextStep::Done(bytes) => return Ok(bytes),
                NextStep::OutcomeUnknown => return Err(ClientError::OutcomeUnknown),
                NextStep::Error(RequestError::TooLarge) => return Err(ClientError::TooLarge),
                NextStep::Error(RequestError::NoSpace(node)) => {
                    return Err(ClientError::NoSpace(node));
                }
                NextStep::Error(_) => return Err(retries.refusal()),
            }
        }

        let error = retries.give_up(clerk.may_have_applied());
        clerk.abandon();
        Err(error)
    }
}

/// A request to the client service and its target group, which is [`Gid::NONE`] if unsharded.
pub type ServiceRequest = (Gid, Request<Never>);
/// A reply of the client service.
pub type ServiceReply = Reply<Never>;

/// Lets the attempts of `peers` outlast their timeout while the replica of `group` is only slow.
fn wait_for_slow_replicas(
    peers: Peers<ServiceRequest, ServiceReply>,
    group: Gid,
) -> Peers<ServiceRequest, ServiceReply> {
    peers.with_keepalive(move || (group, Request::Status), is_only_slow)
}

/// Returns whether the status in `reply` is that of a leader, or of a follower with a slow disk.
///
/// Another server would then do no better. It would put a second copy of the command into the log, and
/// the client would have to wait for the syncs of that copy.
fn is_only_slow(reply: ServiceReply) -> bool {
    let Reply::Status(status) = reply else { return false };
    let consensus = &status.replica.consensus;
    let has_slow_disk = matches!(status.replica.disk, DiskHealth::Slow | DiskHealth::Stalled);
    consensus.role == Role::Leader || (consensus.leader.is_some() && has_slow_disk)
}

/// Makes one call. Boxing the future keeps dependent crates from compiling the RPC client again.
#[inline(never)]
fn call(
    peers: &Peers<ServiceRequest, ServiceReply>,
    to: NodeId,
    request: ServiceRequest,
) -> BoxFuture<'static, Result<ServiceReply, CallError>> {
    Box::pin(peers.call(to, request))
}

/// Connections to the replicas of a group. Clones share the connections.
///
/// They follow the group's membership, unless they come from [`to_group`](Self::to_group). Create
/// them inside a runtime, so that they also do so while no request is sent.
///
/// `V` is the [`StateMachine`] that names the service.
pub struct Connections<V> {
    pub(crate) peers: Peers<ServiceRequest, ServiceReply>,
    group: Gid,
    servers: Vec<NodeId>,
    directory: Option<Arc<Directory>>,
    service: PhantomData<fn() -> V>,
}

impl<V> Clone for Connections<V> {
    fn clone(&self) -> Self {
        Self {
            peers: self.peers.clone(),
            group: self.group,
            servers: self.servers.clone(),
            directory: self.directory.clone(),
            service: PhantomData,
        }
    }
}

impl<V: StateMachine> Connections<V> {
    /// Creates connections to `addrs`, each of which is established on first use.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, addrs: BTreeMap<NodeId, Addr>, seed: u64) -> Self {
        Self::with_identity(network, Identity::client(), addrs, seed)
    }

    /// Like [`new`](Self::new), but presents `identity` in the handshake. Some services accept
    /// certain requests only from nodes.
    #[must_use]
    pub fn with_identity(
        network: Arc<dyn Network>,
        identity: Identity,
        addrs: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        let servers = addrs.keys().copied().collect();
        let given = addrs.clone();
        let config = PeersConfig {
            identity,
            service: V::SERVICE.to_owned(),
            addrs,
            limits: V::LIMITS,
            call_timeout: |_: &ServiceRequest| ATTEMPT_TIMEOUT,
            seed,
        };
        let peers = wait_for_slow_replicas(Peers::new(network, config), Gid::NONE);

        let directory =
            if given.is_empty() { None } else { Some(Directory::new(peers.clone(), given, None)) };
        Self { peers, group: Gid::NONE, servers, directory, service: PhantomData }
    }

    /// Returns a clone that addresses `group`, whose replicas listen at `addrs`. It calls no other
    /// replicas: the caller follows the group's membership.
    #[must_use]
    pub fn to_group(&self, group: Gid, addrs: &BTreeMap<NodeId, Addr>) -> Self {
        for (node, addr) in addrs {
            self.peers.set_addr(*node, addr.clone());
        }
        let servers = addrs.keys().copied().collect();
        let peers = wait_for_slow_replicas(self.peers.clone(), group);
        Self { peers, group, servers, directory: None, service: PhantomData }
    }

    /// Like [`to_group`](Self::to_group) for a single replica, and cheap enough for every request.
    #[must_use]
    pub fn to_replica(&self, group: Gid, node: NodeId, addr: Addr) -> Self {
        self.peers.set_addr(node, addr);
        let peers = wait_for_slow_replicas(self.peers.clone(), group);
        Self { peers, group, servers: vec![node], directory: None, service: PhantomData }
    }
}

impl<V> Connections<V> {
    /// Erases the type of the service.
    #[must_use]
    pub fn untyped(self) -> Connections<()> {
        let Self { peers, group, servers, directory, .. } = self;
        Connections { peers, group, servers, directory, service: PhantomData }
    }

    /// Lets each single call, such as [`status`](Self::status), wait for at least `timeout`.
    #[must_use]
    pub fn with_min_timeout(self, timeout: Duration) -> Self {
        Self { peers: self.peers.with_min_timeout(timeout), ..self }
    }

    /// Returns connections to the same servers that share no socket with these, so that calls which
    /// wait for long do not hold up the others.
    #[must_use]
    pub fn reopen(&self) -> Self {
        self.reopen_as(self.peers.identity().clone())
    }

    pub(crate) fn reopen_as(&self, identity: Identity) -> Self {
        let peers = wait_for_slow_replicas(self.peers.reopen_as(identity), self.group);
        let directory =
            self.directory.as_ref().map(|directory| directory.reopen(peers.clone(), None));
        Self { peers, directory, ..self.clone() }
    }

    /// Returns connections that call `lookup` whenever a request finds no server or no leader, and
    /// go on with its result. Has no effect on those from [`to_group`](Self::to_group).
    #[must_use]
    pub fn with_lookup(self, lookup: Lookup) -> Self {
        let directory =
            self.directory.map(|directory| directory.reopen(self.peers.clone(), Some(lookup)));
        Self { directory, ..self }
    }

    /// Returns the cluster id, once a server has accepted a connection.
    #[must_use]
    pub fn cluster(&self) -> Option<protocol::ClusterId> {
        self.peers.identity().cluster()
    }

    /// Returns the node id that these connections present, if any.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.peers.identity().node()
    }

    /// Returns the ids of the newest members that these connections know.
    #[must_use]
    pub fn known_members(&self) -> Vec<NodeId> {
        match &self.directory {
            Some(directory) => directory.newest.borrow().addrs.keys().copied().collect(),
            None => self.servers.clone(),
        }
    }

    /// Returns the ids of the servers that were given at the start, in ascending order.
    #[must_use]
    pub fn servers(&self) -> &[NodeId] {
        &self.servers
    }

    /// Returns the newest members that these connections know, if they follow the membership. Until
    /// the first change, these are the given servers without an identity.
    #[must_use]
    pub fn watch_members(&self) -> Option<watch::Receiver<Members>> {
        self.directory.as_ref().map(|directory| directory.newest.subscribe())
    }

    /// Adopts `members` if they are newer than the known ones, and these connections follow the membership.
    pub(crate) fn learn(&self, members: &Members) {
        if let Some(directory) = &self.directory {
            directory.learn(members);
        }
    }

    /// Asks `server` for the members that it knows.
    pub async fn members(&self, server: NodeId) -> Result<Members, CallError> {
        let extract = |reply| if let Reply::Members(body) = reply { Some(body) } else { None };
        self.request(server, Request::Members, extract).await
    }

    /// Makes one call. `extract` returns the contents of the expected kind of reply.
    pub(crate) async fn request<T>(
        &self,
        server: NodeId,
        request: Request<Never>,
        extract: fn(ServiceReply) -> Option<T>,
    ) -> Result<T, CallError> {
        let reply = call(&self.peers, server, (self.group, request)).await?;
        extract(reply).ok_or(CallError::UnexpectedReply)
    }

    /// Sends a query to `server`, without retries.
    pub async fn query_once(&self, server: NodeId, query: Bytes) -> Result<Bytes, CallError> {
        let extract = |reply| if let Reply::Done(body) = reply { Some(body.bytes) } else { None };
        self.request(server, Request::query(query), extract).await
    }

    /// Returns the status of `server`.
    pub async fn status(&self, server: NodeId) -> Result<NodeStatus, CallError> {
        let extract = |reply| if let Reply::Status(body) = reply { Some(*body) } else { None };
        self.request(server, Request::Status, extract).await
    }

    /// Returns a hash of the entire state of `server`.
    pub async fn digest(&self, server: NodeId) -> Result<Digest, CallError> {
        let extract = |reply| if let Reply::Digest(body) = reply { Some(body) } else { None };
        self.request(server, Request::Digest, extract).await
    }

    /// Asks `server` for a durable snapshot of all entries below `covering`, and returns its index.
    ///
    /// Returns `None` if the snapshot is still being written or the server has not yet applied
    /// these entries. Call again in that case.
    pub async fn snapshot(
        &self,
        server: NodeId,
        covering: Slot,
    ) -> Result<Option<Slot>, CallError> {
        let extract = |reply| if let Reply::Snapshot(body) = reply { Some(body.0) } else { None };
        self.request(server, Request::Snapshot { covering }, extract).await
    }

    /// Carries out one attempt of a clerk, and records the cause of a failure in `retries`.
    pub async fn attempt(
        &self,
        to: NodeId,
        request: ClientRequest,
        retries: &mut Retries,
    ) -> AttemptResult {
        let bytes = request.bytes.len();
        let request = (self.group, Request::Client(request));
        let result = self.peers.attempt(to, request, bytes, retries).await;

        if let Some(directory) = &self.directory {
            directory.on_attempt(to, &result);
        }

        match result {
            Ok(Reply::Error(error @ RequestError::NotLeader(None))) => {
                retries.set_cause(to, format!("{to} cannot reach a leader"));
                AttemptResult::Error(error)
            }
            Ok(Reply::Error(RequestError::Busy)) => {
                let causes = "overloaded, short of space, or waiting for a conflicting request";
                retries.set_cause(to, format!("{to} is busy ({causes})"));
                AttemptResult::Error(RequestError::Busy)
            }
            Ok(Reply::Unavailable(Unavailable(cause))) => {
                // As after a denial, the clerk gives up, and `retries` has the reason.
                retries.set_unavailable(cause);
                AttemptResult::Error(RequestError::Malformed)
            }
            Ok(reply) => reply.into(),
            Err(CallError::NotConnected(_)) => AttemptResult::Unreachable,
            Err(CallError::TooLarge) => AttemptResult::Error(RequestError::TooLarge),
            // The clerk gives up, and `retries` has the reason.
            Err(CallError::Denied(_)) => AttemptResult::Error(RequestError::Malformed),
            Err(_) => AttemptResult::NoReply,
        }
    }

    /// Returns whether all addresses are wrong, so that waiting cannot help.
    #[must_use]
    pub fn is_misconfigured(&self) -> bool {
        self.peers.is_misconfigured()
    }

    /// Returns the address and cause for each server whose last connection attempt failed.
    #[must_use]
    pub fn connect_errors(&self) -> Vec<String> {
        self.peers.connect_errors()
    }

    /// Closes all connections, including those of clones.
    pub fn close(&self) {
        self.peers.close();
    }
}
