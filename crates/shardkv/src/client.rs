//! The async client: runs the [`Clerk`] over real connections and renews the client id.

mod backup;
mod decisions;
mod expiry;
mod master;
mod scan;
mod watch;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvpaxos::{Expect, Expiry, Version, watch::SharedByWatches};
use net::{Addr, Network, Retries, deadline_after};
use paxosrsm::{ClientId, ClientRequest, clerk};
use protocol::{Gid, NodeId};
use shardmaster::{ConfigNum, GroupMembers, JoiningGroup, ShardId, ShardMap};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    AbortReason, Clerk, Command, Compare, Group, MiniTransaction, Op, OpResult, ParticipantCommand,
    QueryResult, ReadResult, Response, StartTimestamp, TxnId, TxnStart,
    clerk::{Attempt, MAX_MAP_WAIT, PendingRequest, RefusalReason, ShardReply, ShardRequest, Step},
    participant::{Correction, wall_clock},
    session::RequestOutcome,
};

pub use backup::Backup;
use master::{MasterCalls, MasterRequest};

/// The maximum number of calls to one node that may wait for a key. The rest of the connection's
/// capacity is reserved for the requests that unlock keys.
pub const MAX_WAITING_CALLS: usize =
    <Group as paxosrsm::client_service::RequestValidator>::LIMITS.max_in_flight * 3 / 4;

/// The delay before [`Connections::identify`] asks the next replica.
const IDENTIFY_BACKOFF: Duration = Duration::from_millis(20);

/// The error of an operation. Each variant states whether the operation may have been applied.
pub type Error = net::ClientError<MultipleGroups>;

/// The keys of an operation belong to several groups.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "not applied: the keys belong to several groups; give related keys the same hash tag, as in \
     {{7}}/name and {{7}}/age"
)]
pub struct MultipleGroups;

/// Connections to a sharded store, which any number of clients can share.
#[derive(Clone)]
pub struct Connections {
    groups: paxosrsm::Connections<Group>,
    master: shardmaster::Connections,
    /// Enforces [`MAX_WAITING_CALLS`] for each node.
    waiting_calls: Arc<Mutex<crate::Map<NodeId, Arc<Semaphore>>>>,
    batches: Arc<decisions::Batches>,
}

impl Connections {
    /// Creates connections to the store whose shardmaster replicas are `master`. The groups'
    /// addresses come from the shard map.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, master: BTreeMap<NodeId, Addr>, seed: u64) -> Self {
        let identity = net::Identity::client();
        let groups = paxosrsm::Connections::with_identity(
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
        groups: paxosrsm::Connections<Group>,
        master: shardmaster::Connections,
    ) -> Self {
        Self { groups, master, waiting_calls: Arc::default(), batches: Arc::default() }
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
    ) -> paxosrsm::Connections<Group> {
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
        let (group, mut retries) = (self.group_at(gid, addrs), Retries::new(timeout));
        for node in group.servers().iter().cycle() {
            match group.members(*node).await {
                Ok(known) => return Ok(JoiningGroup { members, identity: known.identity }),
                Err(error) => retries.set_cause(*node, error.to_string()),
            }
            if !retries.back_off(IDENTIFY_BACKOFF).await {
                break;
            }
        }
        Err(retries.give_up(false).widen())
    }

    /// Returns connections to a group at the addresses listed in `map`.
    #[must_use]
    pub fn group(&self, gid: Gid, map: &ShardMap) -> paxosrsm::Connections<Group> {
        self.groups.to_group(gid, &map.members(gid).map(addrs).unwrap_or_default())
    }
}

/// A client of a sharded store. Requests may run concurrently, and clones share one session.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    /// How long an operation is retried before it fails. The default is 5 seconds.
    pub timeout: Duration,
    /// The source of start timestamps. The default is [`wall_clock`].
    pub clock: fn() -> StartTimestamp,
    /// Whether this clone serves a transaction that has locked keys. Its requests then do not count
    /// towards [`MAX_WAITING_CALLS`], because the calls that use up that limit may be waiting for
    /// this transaction's locks.
    pub has_locks: bool,
}

struct Shared {
    clerk: Mutex<Clerk>,
    connections: Connections,
    master: MasterCalls,
    correction: Mutex<Option<Correction>>,
    watch_client: SharedByWatches<Client>,
}

/// Abandons a pending request when its future is dropped.
struct RequestGuard<'a> {
    shared: &'a Shared,
    pending: PendingRequest,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.shared.clerk().abandon(&self.pending);
    }
}

impl Shared {
    fn clerk(&self) -> MutexGuard<'_, Clerk> {
        lock(&self.clerk)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Client {
    /// Creates a client. Each client should have a different `seed`.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        let shared = Shared {
            clerk: Mutex::new(Clerk::new(seed)),
            master: MasterCalls::new(&connections.master, seed ^ 0x3A57),
            connections,
            correction: Mutex::default(),
            watch_client: SharedByWatches::default(),
        };
        Self {
            shared: Arc::new(shared),
            timeout: Duration::from_secs(5),
            clock: wall_clock,
            has_locks: false,
        }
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
        written_version(self.exec_single(key, Op::Put(value)).await?)
    }

    /// Appends `tail` to the value of `key` and returns the new version.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn append(&self, key: Bytes, tail: Bytes) -> Result<Version, Error> {
        written_version(self.exec_single(key, Op::Append(tail)).await?)
    }

    /// Deletes `key` and returns whether it existed.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete(&self, key: Bytes) -> Result<bool, Error> {
        match self.exec_single(key, Op::Delete).await? {
            OpResult::Deleted(existed) => Ok(existed),
            _ => Err(Error::OutcomeUnknown),
        }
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
        self.put_if(key, Some(expect), value, Expiry::Never).await
    }

    async fn put_if(
        &self,
        key: Bytes,
        expect: Option<Expect>,
        value: Bytes,
        expiry: Expiry,
    ) -> Result<Result<Version, Option<Version>>, Error> {
        let checks = match expect {
            None => Vec::new(),
            Some(Expect::Absent) => vec![Compare::Absent],
            Some(Expect::Value(value)) => vec![Compare::Value(value)],
            Some(Expect::Version(version)) => vec![Compare::Exists, Compare::Version(version)],
        };
        let compares = checks.into_iter().map(|compare| (key.clone(), compare)).collect();
        let mut ops = vec![(key.clone(), Op::Put(value))];
        ops.extend((expiry != Expiry::Never).then_some((key, Op::Expire(expiry))));
        match self.exec(MiniTransaction { compares, ops }).await? {
            Ok(results) => {
                written_version(results.into_iter().next().ok_or(Error::OutcomeUnknown)?).map(Ok)
            }
            Err(AbortReason::CompareFailed(_, current)) => Ok(Err(current)),
            Err(AbortReason::NoTime) => Err(Error::NoTime),
            Err(_) => Err(Error::TooLarge),
        }
    }

    /// Executes `body` atomically. The inner result holds the operations' results, or the reason
    /// for the abort.
    ///
    /// # Errors
    ///
    /// [`MultipleGroups`] unless one group serves all keys. See also [`Error`].
    pub async fn exec(
        &self,
        body: MiniTransaction,
    ) -> Result<Result<Vec<OpResult>, AbortReason>, Error> {
        self.renew_id_if_due().await;
        let started = self.shared.clerk().exec(body, self.txn_start());
        match self.run(started, self.deadline()).await? {
            ShardReply::Response(Response::Outcome(RequestOutcome::Committed(results))) => {
                Ok(Ok(results))
            }
            ShardReply::Response(Response::Outcome(RequestOutcome::Aborted(reason))) => {
                Ok(Err(reason))
            }
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Returns the value and version of `key`. The read is linearizable.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn get(&self, key: Bytes) -> Result<Option<(Bytes, Version)>, Error> {
        let found = self.read(vec![key], self.deadline()).await?;
        found.and_then(|mut found| found.pop()).map(value_and_version).ok_or(Error::Malformed)
    }

    /// Reads `keys` atomically and returns their values and versions in the same order.
    ///
    /// # Errors
    ///
    /// [`MultipleGroups`] unless one group serves all keys. See also [`Error`].
    pub async fn get_many(&self, keys: Vec<Bytes>) -> Result<Vec<Option<(Bytes, Version)>>, Error> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let (deadline, mut can_try_command) = (self.deadline(), true);
        loop {
            if let Some(found) = self.read(keys.clone(), deadline).await? {
                return Ok(found.into_iter().map(value_and_version).collect());
            }
            // The read was blocked by locks. Try once as a command, which the leader queues for all
            // its keys. A command has lower size limits and needs a client id, so if it fails, keep
            // reading until the deadline.
            if std::mem::take(&mut can_try_command) {
                let ops = keys.iter().map(|key| (key.clone(), Op::Get)).collect();
                let command = self.exec(MiniTransaction { compares: Vec::new(), ops });
                // The three nested `Ok`s belong to the timeout, the request and the transaction.
                if let Ok(Ok(Ok(results))) = timeout((deadline - Instant::now()) / 2, command).await
                    && !results.contains(&OpResult::Discarded)
                {
                    let reads = results.into_iter().filter_map(OpResult::into_read);
                    return Ok(reads.map(value_and_version).collect());
                }
            }
        }
    }

    /// Reads `keys` atomically. Returns `None` if a multi-key read stayed blocked by locks.
    async fn read(
        &self,
        keys: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Option<Vec<ReadResult>>, Error> {
        let started = self.shared.clerk().read(keys);
        match self.run(started, deadline).await? {
            ShardReply::QueryResult(QueryResult::Read(found)) => Ok(Some(found)),
            ShardReply::QueryResult(QueryResult::Blocked(_)) => Ok(None),
            ShardReply::QueryResult(QueryResult::TooLarge) => Err(Error::ReplyTooLarge),
            _ => Err(Error::Malformed),
        }
    }

    /// Sends `request` to the group that serves its shards, retrying until it is answered or the
    /// [`timeout`](Self::timeout) expires.
    ///
    /// # Errors
    ///
    /// See [`Error`]. If the listed shards are in several groups, the call succeeds with
    /// [`ShardReply::Split`].
    pub async fn request(&self, request: ShardRequest) -> Result<ShardReply, Error> {
        if let ShardRequest::Command(_, Command::Participant(command)) = &request
            && let ParticipantCommand::Decide { decisions, can_wait: true } = command
            && let Some(statuses) = self.decide_in_batch(decisions).await?
        {
            return Ok(ShardReply::Response(Response::TxnStatus(statuses)));
        }
        self.request_alone(request).await
    }

    async fn request_alone(&self, request: ShardRequest) -> Result<ShardReply, Error> {
        let started = self.shared.clerk().submit(request);
        self.run(started, self.deadline()).await
    }

    /// Allocates a transaction id, to be released with [`close_txn`](Self::close_txn).
    ///
    /// # Errors
    ///
    /// If the shardmaster is needed and cannot be reached in time.
    pub async fn open_txn(&self) -> Result<TxnId, Error> {
        self.renew_id_if_due().await;
        let deadline = self.deadline();
        loop {
            let request = {
                let mut clerk = self.shared.clerk();
                if clerk.map().is_none() {
                    MasterRequest::FetchMap(ConfigNum(0))
                } else if let Some(id) = clerk.open_txn() {
                    return Ok(id);
                } else {
                    MasterRequest::Register(None)
                }
            };
            let result = self.call_master(request, deadline).await;
            if Instant::now() >= deadline || self.shared.connections.master.is_misconfigured() {
                return Err(Error::Unreachable(result.err().unwrap_or_default()));
            }
        }
    }

    /// Allows the shards to forget a transaction. Call this only after every participant has
    /// applied the decision.
    pub fn close_txn(&self, id: TxnId) {
        self.shared.clerk().close_txn(id);
    }

    /// Gives up a transaction without letting the shards forget it. See [`Clerk::leave_txn_open`].
    pub fn leave_txn_open(&self, id: TxnId) {
        self.shared.clerk().leave_txn_open(id);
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

    /// Returns the start timestamp for a new request. Leaders use it only to order conflicting
    /// requests.
    #[must_use]
    pub fn txn_start(&self) -> TxnStart {
        self.corrected(TxnStart { timestamp: (self.clock)(), should_check: true })
    }

    /// Corrects `start` if a leader has recently refused a timestamp of this client.
    #[must_use]
    pub fn corrected(&self, start: TxnStart) -> TxnStart {
        lock(&self.shared.correction).map_or(start, |correction| correction.apply(start))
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
            let should_retry = self.map().is_none() && Instant::now() < deadline;
            if !should_retry || self.shared.connections.master.is_misconfigured() {
                return Err(Error::Unreachable(cause));
            }
        }
        self.map().map(Arc::unwrap_or_clone).ok_or(Error::Malformed)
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
    fn deadline(&self) -> Instant {
        deadline_after(self.timeout)
    }

    async fn exec_single(&self, key: Bytes, op: Op) -> Result<OpResult, Error> {
        match self.exec(MiniTransaction::single(key, op)).await? {
            Ok(mut results) if results.len() == 1 => Ok(results.remove(0)),
            Ok(_) => Err(Error::OutcomeUnknown),
            Err(AbortReason::NoTime) => Err(Error::NoTime),
            Err(_) => Err(Error::TooLarge),
        }
    }

    /// Retries until there is a reply or the deadline passes. Boxed, so that it is compiled only in
    /// this crate.
    #[inline(never)]
    fn run(
        &self,
        (pending, step): (PendingRequest, Step),
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ShardReply, Error>> {
        Box::pin(self.retry(RequestGuard { shared: &self.shared, pending }, step, deadline))
    }

    async fn retry(
        &self,
        mut guard: RequestGuard<'_>,
        mut step: Step,
        deadline: Instant,
    ) -> Result<ShardReply, Error> {
        let mut retries = Retries::until(deadline);
        loop {
            let request = match step {
                Step::Done(reply) => return Ok(reply),
                Step::OutcomeUnknown => return Err(Error::OutcomeUnknown),
                Step::Refused(RefusalReason::MultipleGroups) => {
                    return Err(Error::Refused(MultipleGroups));
                }
                Step::Refused(RefusalReason::TooLarge) => return Err(Error::TooLarge),
                Step::Refused(RefusalReason::NoSpace(node)) => return Err(Error::NoSpace(node)),
                Step::Refused(RefusalReason::Malformed) => return Err(retries.refusal()),
                // Checked after the final steps, so that a late reply is still returned.
                _ if Instant::now() >= deadline => {
                    let mut clerk = self.shared.clerk();
                    clerk.on_deadline(&guard.pending);
                    // The group may have left, and been powered off. Each attempt then takes so
                    // long that the time ends before the clerk asks for a newer map.
                    if let Some(map) = clerk.map() {
                        self.spawn_map_fetch(map.num);
                        if map.groups.is_empty() {
                            retries.set_cause(NodeId(u16::MAX), "no group has joined yet".into());
                        }
                    }
                    return Err(retries.give_up(guard.pending.may_have_applied()).widen());
                }
                Step::Send(attempt) => {
                    let _permit = match self.call_limit(&guard.pending, attempt.to) {
                        Some(limit) => match timeout_at(deadline, limit.acquire_owned()).await {
                            Ok(permit) => permit.ok(),
                            Err(_) => {
                                step = Step::Send(attempt);
                                continue;
                            }
                        },
                        None => None,
                    };
                    let result = self.send(attempt, &mut retries).await;
                    step = self.shared.clerk().on_result(&mut guard.pending, result);
                    if let Some(time) = guard.pending.leader_time.take() {
                        *lock(&self.shared.correction) =
                            Some(Correction::new(time, (self.clock)()));
                    }
                    continue;
                }
                Step::FetchMap(known, delay) if self.shared.clerk().map().is_some() => {
                    sleep(delay).await;
                    let _ = timeout(MAX_MAP_WAIT, self.spawn_map_fetch(known)).await;
                    step = self.shared.clerk().step(&mut guard.pending);
                    continue;
                }
                Step::FetchMap(known, delay) => {
                    sleep(delay).await;
                    MasterRequest::FetchMap(known)
                }
                Step::Register(old) => MasterRequest::Register(old),
            };
            if let Err(error) = self.call_master(request, deadline).await {
                if self.shared.connections.master.is_misconfigured() {
                    return Err(Error::Unreachable(error));
                }
                // The shardmaster as a whole has no node id, so its cause is listed last.
                retries.set_cause(NodeId(u16::MAX), error.trim_start_matches(": ").to_owned());
            }
            step = self.shared.clerk().step(&mut guard.pending);
        }
    }

    /// Returns the text for [`Error::Unreachable`] if the time ends in a call to the shardmaster.
    fn master_timeout_cause(&self) -> String {
        let mut causes = self.shared.connections.master.connect_errors();
        causes.insert(0, ": the shardmaster did not answer".to_owned());
        causes.join("; ")
    }

    /// Sends one attempt, unless the deadline passes during its delay.
    async fn send(&self, attempt: Attempt, retries: &mut Retries) -> clerk::AttemptResult {
        if !attempt.delay.is_zero() && !retries.back_off(attempt.delay).await {
            // Unlike `Unreachable`, this keeps the clerk's leader hint.
            return clerk::AttemptResult::Error(paxosrsm::RequestError::Busy);
        }
        let Attempt { gid, to, bytes, is_command, membership, .. } = attempt;
        let addr =
            self.map().and_then(|map| Some(Addr::from(map.members(gid)?.get(&to)?.as_str())));
        let Some(addr) = addr else { return clerk::AttemptResult::Unreachable };
        let group = self.shared.connections.groups.to_replica(gid, to, addr);
        let request = ClientRequest { is_command, bytes, membership: Some(membership) };
        group.attempt(to, request, retries).await
    }

    /// Returns the semaphore of `node` if the request counts towards [`MAX_WAITING_CALLS`].
    fn call_limit(&self, pending: &PendingRequest, node: NodeId) -> Option<Arc<Semaphore>> {
        let is_limited = !self.has_locks && pending.may_wait_for_key();
        is_limited.then(|| {
            let mut limits = lock(&self.shared.connections.waiting_calls);
            Arc::clone(
                limits.entry(node).or_insert_with(|| Semaphore::new(MAX_WAITING_CALLS).into()),
            )
        })
    }
}

fn value_and_version(read: ReadResult) -> Option<(Bytes, Version)> {
    Some((read.value?, read.version))
}

fn written_version(result: OpResult) -> Result<Version, Error> {
    match result {
        OpResult::Written(version) => Ok(version),
        _ => Err(Error::OutcomeUnknown),
    }
}

/// Returns the addresses of a group's members.
pub(crate) fn addrs(members: &GroupMembers) -> BTreeMap<NodeId, Addr> {
    members.iter().map(|(node, addr)| (*node, Addr::from(addr.as_str()))).collect()
}
