//! The async client: runs the [`Clerk`] in an [`Environment`], and renews the client id.

#![deny(clippy::disallowed_methods)]

mod closing;
mod environment;
mod master;
mod runner;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvpaxos::{Command, Expect, Version};
use net::{Addr, Identity, Network, Retries};
use parking_lot::{Mutex, MutexGuard};
use paxosrsm::{ClientId, clerk, message::ClientRequest};
use protocol::{Gid, NodeId, Time};
use shardmaster::{ConfigNum, GroupMembers, JoiningGroup, ShardId, ShardMap};
use tokio::sync::Semaphore;

use crate::{
    clerk::{
        Attempt, Clerk, MAX_MAP_WAIT, PendingRequest, RefusalReason, Step,
        open_requests::OpenRequest,
        request::{Get, Request},
    },
    command::{QueryResult, Response, WriteRequest},
    group::Group,
    hash_map::Map,
    limits::Limits,
    session::RequestId,
};
pub use environment::{Environment, ReplicaAddr};
use master::{MasterCalls, MasterRequest};
pub use runner::Runner;

/// The delay before [`Connections::identify`] asks the next replica.
const IDENTIFY_BACKOFF: Duration = Duration::from_millis(20);

/// The node id under which [`Retries`] lists a failure of the shardmaster. The shardmaster as a whole
/// has no node id, so its cause is listed last.
const MASTER_CAUSE: NodeId = NodeId(u16::MAX);

/// The error of an operation. Each variant states whether the operation may have been applied.
pub type Error = net::ClientError;

/// Connections to a sharded store, which any number of clients can share.
#[derive(Clone)]
pub struct Connections {
    groups: paxosrsm::client::Connections<Group>,
    master: shardmaster::Connections,
    common: Arc<Common>,
}

/// What all clients of the same connections have in common.
#[derive(Default)]
struct Common {
    /// Enforces [`Limits::max_waiting_calls`] for each node.
    waiting_calls: Mutex<Map<NodeId, Arc<Semaphore>>>,
    /// The map that a client has fetched last.
    last_map: Mutex<Arc<ShardMap>>,
}

impl Connections {
    /// Creates connections to the store whose shardmaster replicas are `master`. The groups'
    /// addresses come from the shard map.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, master: BTreeMap<NodeId, Addr>, seed: u64) -> Self {
        Self::with_identity(network, Identity::client(), master, seed)
    }

    /// Like [`new`](Self::new), but presents `identity` in the handshake. With
    /// [`Identity::client_of`], no request reaches another cluster.
    #[must_use]
    pub fn with_identity(
        network: Arc<dyn Network>,
        identity: Identity,
        master: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        let groups = paxosrsm::client::Connections::with_identity(
            Arc::clone(&network),
            identity.clone(),
            BTreeMap::new(),
            seed,
        );
        let master = shardmaster::Connections::with_identity(network, identity, master, seed ^ 1);
        Self::from_parts(groups, master)
    }

    /// Wraps connections that the caller has set up, as with the identity of a node. `groups` needs
    /// no addresses.
    #[must_use]
    pub fn from_parts(
        groups: paxosrsm::client::Connections<Group>,
        master: shardmaster::Connections,
    ) -> Self {
        Self { groups, master, common: Arc::default() }
    }

    /// Returns the connections to the shardmaster.
    #[must_use]
    pub fn master(&self) -> &shardmaster::Connections {
        &self.master
    }

    /// Returns connections to the group at `addrs`, which need not have joined yet.
    #[must_use]
    pub fn group_at(
        &self,
        gid: Gid,
        addrs: BTreeMap<NodeId, Addr>,
    ) -> paxosrsm::client::Connections<Group> {
        self.groups.to_group(gid, &addrs)
    }

    /// Asks the group at `addrs` for its identity, and returns what the shardmaster needs to add it.
    ///
    /// # Errors
    ///
    /// If no replica answers within `timeout`. A new group answers once it is founded.
    pub async fn identify(
        &self,
        gid: Gid,
        addrs: BTreeMap<NodeId, Addr>,
        timeout: Duration,
    ) -> Result<JoiningGroup, Error> {
        let members = addrs.iter().map(|(node, addr)| (*node, addr.to_string())).collect();
        let group = self.group_at(gid, addrs);

        let mut retries = Retries::new(timeout);
        for node in group.servers().iter().cycle() {
            match group.members(*node).await {
                Ok(known) => return Ok(JoiningGroup { members, identity: known.identity }),
                Err(error) => retries.set_cause(*node, error.to_string()),
            }
            if !retries.back_off(IDENTIFY_BACKOFF).await {
                break;
            }
        }
        let may_have_applied = false;
        Err(retries.give_up(may_have_applied))
    }

    /// Returns connections to a group at the addresses listed in `map`.
    #[must_use]
    pub fn group(&self, gid: Gid, map: &ShardMap) -> paxosrsm::client::Connections<Group> {
        self.groups.to_group(gid, &map.members(gid).map(addrs).unwrap_or_default())
    }
}

impl Common {
    /// Returns one copy for equal maps, so that many clients do not each read their own.
    fn share(&self, map: ShardMap) -> Arc<ShardMap> {
        let mut last = self.last_map.lock();
        if **last != map {
            *last = Arc::new(map);
        }
        Arc::clone(&last)
    }
}

/// A client of a sharded store. Requests may run concurrently, and clones share one session.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    /// How long an operation is retried before it fails. The default is 5 seconds.
    pub timeout: Duration,
}

struct Shared {
    clerk: Mutex<Clerk>,
    environment: Arc<dyn Environment>,
    limits: Limits,
    common: Arc<Common>,
    master: MasterCalls,
}

/// Abandons a pending request when its future is dropped.
struct RequestGuard<'a, R: Request> {
    client: &'a Client,
    pending: PendingRequest<R>,
}

impl<R: Request> Drop for RequestGuard<'_, R> {
    fn drop(&mut self) {
        self.client.close_with(|clerk| clerk.abandon(&mut self.pending));
    }
}

impl Shared {
    fn clerk(&self) -> MutexGuard<'_, Clerk> {
        self.clerk.lock()
    }
}

impl Client {
    /// Creates a client. Each client should have a different `seed`.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        let environment = environment::Tokio::new(connections, seed ^ 0x3A57);
        Self::in_environment(Arc::new(environment), Limits::DEFAULT, seed)
    }

    /// Creates a client in any environment, such as a simulation. `limits` must be those of the store.
    #[must_use]
    pub fn in_environment(environment: Arc<dyn Environment>, limits: Limits, seed: u64) -> Self {
        let common = match environment.connections() {
            Some(connections) => Arc::clone(&connections.common),
            None => Arc::default(),
        };
        let shared = Shared {
            clerk: Mutex::new(Clerk::new(seed)),
            master: MasterCalls::new(environment.now(), &limits),
            common,
            environment,
            limits,
        };
        Self { shared: Arc::new(shared), timeout: Duration::from_secs(5) }
    }

    /// Returns the cached shard map, if one has been fetched.
    #[must_use]
    pub fn map(&self) -> Option<Arc<ShardMap>> {
        self.shared.clerk().map().cloned()
    }

    /// Sets `key` to `value` and returns the new version.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn put(&self, key: Bytes, value: Bytes) -> Result<Version, Error> {
        self.write(Command::Put(key, value)).await?.written()
    }

    /// Appends `tail` to the value of `key` and returns the new version.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn append(&self, key: Bytes, tail: Bytes) -> Result<Version, Error> {
        self.write(Command::Append(key, tail)).await?.written()
    }

    /// Deletes `key` and returns whether it existed.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete(&self, key: Bytes) -> Result<bool, Error> {
        self.write(Command::Delete(key)).await?.existed()
    }

    /// Sets `key` to `value` if it matches `expect`. The inner result holds the new version, or the
    /// current version on a mismatch.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn cas(
        &self,
        key: Bytes,
        expect: Expect,
        value: Bytes,
    ) -> Result<Result<Version, Option<Version>>, Error> {
        self.write(Command::Cas { key, expect, value }).await?.compared()
    }

    /// Returns the value and version of `key`. The read is linearizable.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn get(&self, key: Bytes) -> Result<Option<(Bytes, Version)>, Error> {
        match self.read(key).await? {
            Some(QueryResult::Value(value)) => Ok(value),
            _ => Err(Error::Malformed),
        }
    }

    // These two are boxed, so that they are compiled only in this crate.
    #[inline(never)]
    fn read(&self, key: Bytes) -> BoxFuture<'_, Result<Option<QueryResult>, Error>> {
        Box::pin(self.request(Get(key), self.deadline()))
    }

    /// Applies any write of one key, and returns its response.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    #[inline(never)]
    pub fn write(&self, op: Command) -> BoxFuture<'_, Result<kvpaxos::Response, Error>> {
        Box::pin(async move {
            if !op.is_within_limits() {
                return Err(Error::TooLarge);
            }
            self.renew_id_if_due().await;
            match self.request(WriteRequest::new(op), self.deadline()).await? {
                Some(Response::Done(response)) => Ok(response),
                _ => Err(Error::OutcomeUnknown),
            }
        })
    }
}

/// The calls for a [higher layer](crate::layer), and the retry loop of all requests.
impl Client {
    /// Returns the client's clock and network.
    #[must_use]
    pub fn environment(&self) -> &(dyn Environment + 'static) {
        &*self.shared.environment
    }

    /// Returns the cluster's id, once the shardmaster has accepted a connection.
    #[must_use]
    pub fn cluster(&self) -> Option<protocol::ClusterId> {
        self.environment().connections()?.master.cluster()
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.shared.limits
    }

    /// Caches `map` if it is newer than the cached map.
    pub fn update_map(&self, map: ShardMap) {
        self.shared.clerk().update_map(map);
    }

    /// Returns a new client with its own connections to the groups. It starts with this one's map,
    /// because the shardmaster may be down.
    #[must_use]
    pub fn reopen(&self, seed: u64) -> Self {
        let Some(Connections { groups, master, .. }) = self.environment().connections() else {
            return self.clone();
        };
        let client = Self::new(Connections::from_parts(groups.reopen(), master.clone()), seed);
        if let Some(map) = self.map() {
            client.update_map(Arc::unwrap_or_clone(map));
        }
        client
    }

    /// Allocates a request id, to be released with [`close_request`](Self::close_request).
    ///
    /// # Errors
    ///
    /// If the shardmaster is needed and cannot be reached in time.
    pub async fn open_request(&self) -> Result<OpenRequest, Error> {
        self.renew_id_if_due().await;
        let deadline = self.deadline();
        loop {
            // The block releases the clerk's lock before the call to the shardmaster.
            let request = {
                let mut clerk = self.shared.clerk();
                if clerk.map().is_none() {
                    MasterRequest::FetchMap(ConfigNum(0))
                } else if let Some(id) = clerk.open_request() {
                    return Ok(id);
                } else {
                    MasterRequest::Register(None)
                }
            };

            let result = self.call_master(request, deadline).await;
            if self.environment().now() >= deadline || self.is_misconfigured() {
                return Err(Error::Unreachable(result.err().unwrap_or_default()));
            }
        }
    }

    /// Allows the shards to forget a request.
    pub fn close_request(&self, request: OpenRequest) {
        self.close_with(|clerk| clerk.close_request(request));
    }

    /// Returns whether this client has opened `id`, and has not closed it.
    #[must_use]
    pub fn is_open(&self, id: RequestId) -> bool {
        self.shared.clerk().is_open(id)
    }

    /// Partitions `shards` by the group believed to serve them.
    #[must_use]
    pub fn group_by_owner(&self, shards: &[ShardId]) -> Vec<Vec<ShardId>> {
        self.shared.clerk().group_by_owner(shards)
    }

    /// Takes a new client id, unless `old` was replaced already.
    ///
    /// # Errors
    ///
    /// If the shardmaster cannot be reached in time.
    pub async fn replace_id(&self, old: ClientId) -> Result<(), Error> {
        let result = self.call_master(MasterRequest::Register(Some(old)), self.deadline()).await;
        result.map_err(Error::Unreachable)
    }

    /// Fetches the latest shard map. It may be outdated while the shardmaster has no majority.
    ///
    /// # Errors
    ///
    /// If the shardmaster cannot be reached in time. A client without a map retries until its
    /// [`timeout`](Self::timeout). One that has a cached map gives up after about a second.
    pub async fn latest_map(&self) -> Result<ShardMap, Error> {
        // No cached map is newer than this, so the shardmaster is always asked.
        let request = MasterRequest::FetchMap(ConfigNum(u64::MAX));
        let deadline = self.deadline();
        while let Err(cause) = self.call_master(request, deadline).await {
            let should_retry = self.map().is_none() && self.environment().now() < deadline;
            if !should_retry || self.is_misconfigured() {
                return Err(Error::Unreachable(cause));
            }
        }
        self.map().map(Arc::unwrap_or_clone).ok_or(Error::Malformed)
    }

    /// Returns a map from which to compute the shards of keys. Waits for the store's first group,
    /// because the number of shards can change until then.
    ///
    /// # Errors
    ///
    /// If no group joins in time, or the shardmaster cannot be reached.
    pub async fn fixed_map(&self) -> Result<Arc<ShardMap>, Error> {
        match self.map() {
            Some(map) if map.is_sharding_fixed() => Ok(map),
            _ => self.wait_for_first_group().await,
        }
    }

    fn wait_for_first_group(&self) -> BoxFuture<'_, Result<Arc<ShardMap>, Error>> {
        Box::pin(async move {
            let deadline = self.deadline();
            loop {
                let error = match self.latest_map().await {
                    Ok(map) if map.is_sharding_fixed() => return Ok(map.into()),
                    Ok(_) => Error::Unreachable(": no group has joined yet".to_owned()),
                    Err(error) => error,
                };
                if self.environment().now() >= deadline || self.is_misconfigured() {
                    return Err(error);
                }
                self.pause(clerk::MAX_BACKOFF, deadline).await;
            }
        })
    }

    /// Returns the groups that may serve shards: the current ones, and those still draining.
    ///
    /// # Errors
    ///
    /// If the shardmaster cannot be reached in time.
    pub async fn serving_groups(&self) -> Result<Vec<Gid>, Error> {
        let ShardMap { groups, mut removed, .. } = self.latest_map().await?;
        if !removed.is_empty()
            && let Some(draining) = self.draining_groups().await
        {
            removed.retain(|gid, _| draining.contains(gid));
        }
        Ok(groups.into_keys().chain(removed.into_keys()).collect())
    }

    /// Returns the deadline of an operation that starts now.
    #[must_use]
    pub fn deadline(&self) -> Time {
        self.environment().now().plus(self.timeout)
    }

    /// Sends `request` until it is answered or `deadline` passes. Returns `None` if it must be
    /// [split](Step::Split).
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn request<R: Request>(
        &self,
        request: R,
        deadline: Time,
    ) -> Result<Option<R::Reply>, Error> {
        let (pending, mut step) = self.shared.clerk().submit(request);
        let mut guard = RequestGuard { client: self, pending };
        let mut retries = Retries::new(deadline.since(self.environment().now()));

        loop {
            step = match step {
                Step::Done(reply) => return Ok(Some(reply)),
                Step::Split => return Ok(None),
                Step::OutcomeUnknown => return Err(Error::OutcomeUnknown),
                Step::Refused(RefusalReason::TooLarge) => return Err(Error::TooLarge),
                Step::Refused(RefusalReason::NoSpace(node)) => return Err(Error::NoSpace(node)),
                Step::Refused(RefusalReason::Malformed) => return Err(retries.refusal()),
                // Checked after the final steps, so that a late reply is still returned.
                _ if self.environment().now() >= deadline => {
                    return Err(self.give_up(&guard.pending, retries));
                }
                Step::Send(attempt) => {
                    let limit = self.call_limit(&guard.pending.request, attempt.to);
                    match self.send(&attempt, limit, deadline, &mut retries).await {
                        Some(result) => self.shared.clerk().on_result(&mut guard.pending, result),
                        // The deadline has passed, so the next turn of the loop gives up.
                        None => Step::Send(attempt),
                    }
                }
                // The cached map may be right, so the request does not wait long for a newer one.
                Step::FetchMap { newer_than, delay } if self.shared.clerk().map().is_some() => {
                    self.environment().trace("client used a stale shard map");
                    self.pause(delay, deadline).await;
                    let until = self.environment().now().plus(MAX_MAP_WAIT).min(deadline);
                    let _ = self
                        .environment()
                        .timeout_at(until, self.spawn_map_fetch(newer_than))
                        .await;
                    self.shared.clerk().step(&mut guard.pending)
                }
                Step::FetchMap { newer_than, delay } => {
                    self.pause(delay, deadline).await;
                    self.try_master(MasterRequest::FetchMap(newer_than), deadline, &mut retries)
                        .await?;
                    self.shared.clerk().step(&mut guard.pending)
                }
                Step::Register(old) => {
                    if old.is_some() {
                        self.environment().trace("client expired");
                    }
                    self.try_master(MasterRequest::Register(old), deadline, &mut retries).await?;
                    self.shared.clerk().step(&mut guard.pending)
                }
            };
        }
    }

    /// Calls the shardmaster once for a request, and notes a failure in `retries`. Returns an error
    /// only if another call cannot help.
    async fn try_master(
        &self,
        request: MasterRequest,
        deadline: Time,
        retries: &mut Retries,
    ) -> Result<(), Error> {
        if let Err(cause) = self.call_master(request, deadline).await {
            if self.is_misconfigured() {
                return Err(Error::Unreachable(cause));
            }
            retries.set_cause(MASTER_CAUSE, cause.trim_start_matches(": ").to_owned());
        }
        Ok(())
    }

    /// Returns the error of a request whose deadline has passed, and lets later requests try
    /// another route.
    fn give_up<R>(&self, pending: &PendingRequest<R>, mut retries: Retries) -> Error {
        let mut clerk = self.shared.clerk();
        clerk.on_deadline(pending);

        // The group may have left, and been powered off. Each attempt then takes so long that the
        // time ends before the clerk asks for a newer map.
        if let Some(map) = clerk.map() {
            // The fetch goes on in the background although nobody waits for its end.
            drop(self.spawn_map_fetch(map.num));
            if map.groups.is_empty() {
                retries.set_cause(MASTER_CAUSE, "no group has joined yet".into());
            }
        }
        retries.give_up(pending.may_have_applied())
    }

    /// Waits for `delay` between two attempts, but not past `deadline`.
    fn pause(&self, delay: Duration, deadline: Time) -> BoxFuture<'static, ()> {
        let until = self.environment().now().plus(delay);
        self.environment().sleep_until(until.min(deadline))
    }

    /// Returns the text for [`Error::Unreachable`] if the time ends in a call to the shardmaster.
    fn master_timeout_cause(&self) -> String {
        let mut causes = vec![": the shardmaster did not answer".to_owned()];
        if let Some(connections) = self.environment().connections() {
            causes.extend(connections.master.connect_errors());
        }
        causes.join("; ")
    }

    /// Returns whether all addresses of the shardmaster are wrong, so that waiting cannot help.
    fn is_misconfigured(&self) -> bool {
        self.environment()
            .connections()
            .is_some_and(|connections| connections.master.is_misconfigured())
    }

    /// Sends one attempt. Returns `None` if the deadline passes during its delay or its wait for `limit`.
    async fn send(
        &self,
        attempt: &Attempt,
        limit: Option<Arc<Semaphore>>,
        deadline: Time,
        retries: &mut Retries,
    ) -> Option<clerk::AttemptResult> {
        let Attempt { gid, to, delay, ref bytes, is_command, membership } = *attempt;
        let environment = self.environment();

        // The permit is held until the attempt has ended.
        let _permit = match &limit {
            Some(limit) => Some(environment.timeout_at(deadline, limit.acquire()).await?),
            None => None,
        };
        if !delay.is_zero() {
            self.pause(delay, deadline).await;
            if environment.now() >= deadline {
                return None;
            }
        }

        let map = self.map();
        let Some(addr) = map.as_ref().and_then(|map| map.members(gid)?.get(&to)) else {
            return Some(clerk::AttemptResult::Unreachable);
        };
        let request =
            ClientRequest { is_command, bytes: bytes.clone(), membership: Some(membership) };
        let replica = ReplicaAddr { gid, node: to, addr };
        Some(environment.attempt(replica, request, deadline, retries).await)
    }

    /// Returns the semaphore of `node` if the request counts towards [`Limits::max_waiting_calls`].
    fn call_limit(&self, request: &impl Request, node: NodeId) -> Option<Arc<Semaphore>> {
        if !request.may_wait() {
            return None;
        }

        let mut limits = self.shared.common.waiting_calls.lock();
        let limit = limits
            .entry(node)
            .or_insert_with(|| Arc::new(Semaphore::new(self.limits().max_waiting_calls)));
        if limit.available_permits() == 0 {
            self.environment().trace("limit of waiting calls reached");
        }
        Some(Arc::clone(limit))
    }
}

/// Returns the addresses of a group's members.
fn addrs(members: &GroupMembers) -> BTreeMap<NodeId, Addr> {
    members.iter().map(|(node, addr)| (*node, Addr::from(addr.as_str()))).collect()
}
