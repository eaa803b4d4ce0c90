//! The async client: runs coordinators and retries conflicting transactions until a timeout.
//!
//! The large futures are boxed, so that their code is generated here and not in each calling crate.

mod calls;
pub(crate) mod clock;
mod decisions;
pub(crate) mod interactive;
pub(crate) mod snapshot_read;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use net::{Addr, Network, deadline_after};
use protocol::{NodeId, Rng};
use shardkv::{ShardId, ShardMap};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{
    AbortReason, AckAt, Compare, Coordinator, GlobalTxnStatus, MAX_BYTES_PER_GROUP, MAX_OPERATIONS,
    MAX_PARTICIPANTS, MiniTransaction, Op, OpResult, Outcome, Query, QueryResult, ReadResult,
    RequestDriver, Resolver, ShardReply, ShardRequest, SnapshotRead, SnapshotReadResult,
    StartTimestamp, TxnHandle, TxnId, TxnStart, wall_clock,
};

/// The maximum size of a transaction's keys and values over all groups.
pub const MAX_BYTES: usize = 2 << 20;
/// A bound on the encoded size of a compare of a version, without its key.
const MAX_COMPARE_OVERHEAD_BYTES: usize = 16;
/// How long the caller waits past the deadline for the transaction to be resolved.
const ABORT_GRACE: Duration = Duration::from_secs(1);
/// How long a coordinator goes on after its deadline, or after it has reported the outcome. The
/// groups' recovery managers finish what is left.
pub const FINISH_TIMEOUT: Duration = Duration::from_secs(10);

/// The initial backoff between attempts.
const MIN_BACKOFF: Duration = Duration::from_millis(1);
/// The backoff doubles up to this limit.
const MAX_BACKOFF: Duration = Duration::from_millis(64);
/// The size of the largest transaction whose start timestamp leaders compare with their clocks.
const MAX_CLOCK_CHECKED_BYTES: usize = 64 << 10;
/// After [`Error::OutcomeUnknown`], the outcome stays available to [`Client::status`]. This is the
/// maximum number of such outcomes per client.
pub const MAX_UNKNOWN: usize = 64;
/// The longest time that [`Client::drain`] waits.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a transaction was not confirmed as committed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Outcome unknown: the transaction timed out and may still commit. Pass the handle to
    /// [`Client::status`] or [`Client::resolve`].
    #[error("outcome unknown: no reply before the timeout; query the status of transaction {0}")]
    OutcomeUnknown(TxnHandle),
    /// Outcome unknown: the client id expired, and the shards have discarded the transaction's
    /// records.
    #[error(
        "outcome unknown: transaction {0} was forgotten because its client id expired; read the \
         keys to check"
    )]
    Forgotten(TxnHandle),
    /// Outcome unknown: a server that [`Client::status`] or [`Client::resolve`] needs did not
    /// answer. The string is either empty or `": <cause>"`.
    #[error(
        "outcome unknown: a server needed for transaction {0} did not answer{1}; ask again when \
         the server is back"
    )]
    StatusUnavailable(TxnHandle, String),
    /// Not applied: the transaction was aborted.
    #[error("not applied: {0}")]
    Aborted(AbortReason),
    /// Not applied: every attempt before the timeout conflicted with another transaction.
    #[error("not applied: conflicts with other transactions until the timeout; try again later")]
    Contended,
    /// Not applied: the transaction is empty or exceeds a limit.
    #[error(
        "not applied: a transaction may have {MAX_BYTES} bytes (half of that per group), in 1 to \
         {MAX_OPERATIONS} conditions and operations on up to {MAX_PARTICIPANTS} shards"
    )]
    TooLarge,
    /// Not applied: a request to the store failed.
    #[error(transparent)]
    Store(shardkv::Error),
}

impl From<shardkv::Error> for Error {
    fn from(error: shardkv::Error) -> Self {
        match error {
            shardkv::Error::TooLarge => Self::TooLarge,
            error => Self::Store(error),
        }
    }
}

/// Connections to a store with transactions. The clients of all its clones send their decisions in
/// common batches.
#[derive(Clone)]
pub struct Connections {
    shardkv: shardkv::Connections,
    batches: Arc<decisions::Batches>,
}

impl Connections {
    /// Creates connections to the store whose shardmaster replicas are `master`.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, master: BTreeMap<NodeId, Addr>, seed: u64) -> Self {
        shardkv::Connections::new(network, master, seed).into()
    }

    /// Returns the connections to the groups and the shardmaster.
    #[must_use]
    pub fn shardkv(&self) -> &shardkv::Connections {
        &self.shardkv
    }
}

impl From<shardkv::Connections> for Connections {
    fn from(shardkv: shardkv::Connections) -> Self {
        Self { shardkv, batches: Arc::default() }
    }
}

/// A client for transactions across groups. Transactions may run concurrently, and clones share one
/// session.
#[derive(Clone)]
pub struct Client {
    store: shardkv::Client,
    shared: Arc<Shared>,
    /// How long a transaction is retried before it fails. Each of its requests, and the wait for the
    /// first group, has the limit of [`with_timeout`](Self::with_timeout).
    pub timeout: Duration,
    /// The point at which a cross-group commit is acknowledged.
    pub ack_at: AckAt,
    /// The source of start timestamps. The default is [`wall_clock`].
    pub clock: fn() -> StartTimestamp,
    /// Whether this clone serves a transaction that has locked keys. Its requests then do not count
    /// towards [`shardkv::MAX_WAITING_CALLS`], because the calls that use up that limit may be waiting for
    /// this transaction's locks.
    has_locks: bool,
}

struct Shared {
    rng: Mutex<Rng>,
    batches: Arc<decisions::Batches>,
    correction: Mutex<Option<clock::Correction>>,
    /// The number of running coordinator tasks.
    unfinished: watch::Sender<usize>,
    /// Finished transactions whose callers may have got [`Error::OutcomeUnknown`].
    unknown: Mutex<BTreeSet<TxnId>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a task. All tasks have one type, so that tokio's task code is generated once.
fn spawn(task: BoxFuture<'static, ()>) {
    tokio::spawn(task);
}

impl Client {
    /// Creates a client. Each client should have a different `seed`.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        let store = shardkv::Client::new(connections.shardkv, seed);
        let shared = Shared {
            rng: Mutex::new(Rng::new(seed ^ 0x7C0)),
            batches: connections.batches,
            correction: Mutex::default(),
            unfinished: watch::Sender::new(0),
            unknown: Mutex::default(),
        };
        let timeout = store.timeout;
        Self {
            store,
            shared: Arc::new(shared),
            timeout,
            ack_at: AckAt::default(),
            clock: wall_clock,
            has_locks: false,
        }
    }

    /// Returns a client that retries each transaction, and also each single request, for up to
    /// `timeout`.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        (self.timeout, self.store.timeout) = (timeout, timeout);
        self
    }

    /// Returns the client for single keys, which shares this one's session.
    #[must_use]
    pub fn shardkv(&self) -> &shardkv::Client {
        &self.store
    }

    /// Executes `body` atomically across any groups and returns the operations' results. Conflicts
    /// are retried until the timeout.
    ///
    /// # Errors
    ///
    /// See [`Error`]: each variant states whether the transaction may have committed.
    pub async fn txn(&self, body: MiniTransaction) -> Result<Vec<OpResult>, Error> {
        self.txn_started_at(self.txn_start(), body).await
    }

    /// Like [`txn`](Self::txn), with a given start timestamp.
    fn txn_started_at(
        &self,
        mut start: TxnStart,
        body: MiniTransaction,
    ) -> BoxFuture<'_, Result<Vec<OpResult>, Error>> {
        Box::pin(async move {
            let deadline = deadline_after(self.timeout);
            let mut backoff = MIN_BACKOFF;
            loop {
                match self.attempt(body.clone(), start, deadline, None).await {
                    Err(Error::Aborted(AbortReason::Conflict(_) | AbortReason::Preempted)) => {
                        start = self.corrected(start).timestamp.into();
                        self.back_off(&mut backoff, deadline).await?;
                    }
                    result => return result,
                }
            }
        })
    }

    /// Sleeps for a random, growing delay. Fails if the delay could pass `deadline`.
    async fn back_off(&self, backoff: &mut Duration, deadline: Instant) -> Result<(), Error> {
        if Instant::now() + *backoff >= deadline {
            return Err(Error::Contended);
        }
        let delay = lock(&self.shared.rng).between(Duration::ZERO, *backoff);
        *backoff = (*backoff * 2).min(MAX_BACKOFF);
        sleep(delay).await;
        Ok(())
    }

    /// Runs one attempt, under `id` if given and under a new id otherwise.
    async fn attempt(
        &self,
        body: MiniTransaction,
        mut start: TxnStart,
        deadline: Instant,
        mut id: Option<TxnId>,
    ) -> Result<Vec<OpResult>, Error> {
        let count = body.compares.len() + body.ops.len();
        let bytes = payload_bytes(&body);
        if !(1..=MAX_OPERATIONS).contains(&count) || bytes > MAX_BYTES {
            if let Some(id) = id {
                self.store.close_request(id);
            }
            return Err(Error::TooLarge);
        }
        // A leader would mistake the transfer time of a large transaction for a slow clock, and the
        // client would have to send all of it again.
        start.should_check &= bytes <= MAX_CLOCK_CHECKED_BYTES;
        // Wait for the map before opening an id, which would stay open if this future were dropped.
        // A caller that passes `id` already has the map.
        let map = self.map().await?;
        loop {
            let txn_id = match id.take() {
                Some(id) if !self.store.is_stale() => id,
                old => {
                    if let Some(old) = old {
                        self.store.close_request(old);
                    }
                    self.store.open_request().await?
                }
            };
            let coordinator = Coordinator::new(txn_id, start, body.clone(), &map, self.ack_at);
            let participants = coordinator.participants().to_vec();
            if participants.len() > MAX_PARTICIPANTS {
                self.store.close_request(txn_id);
                return Err(Error::TooLarge);
            }
            let handle = TxnHandle { id: txn_id, participants };
            let (sender, receiver) = oneshot::channel();
            self.shared.unfinished.send_modify(|unfinished| *unfinished += 1);
            spawn(Box::pin(self.clone().drive(coordinator, deadline, sender)));
            return match timeout_at(deadline + ABORT_GRACE, receiver).await {
                Ok(Ok(Outcome::Committed(results))) => Ok(results),
                Ok(Ok(Outcome::Aborted(AbortReason::TooLarge))) => Err(Error::TooLarge),
                Ok(Ok(Outcome::Aborted(AbortReason::NoSpace(node)))) => {
                    Err(shardkv::Error::NoSpace(node).into())
                }
                // A leader refused the timestamp. Begin again, and send the corrected timestamp to
                // all groups.
                Ok(Ok(Outcome::Aborted(AbortReason::Preempted)))
                    if self.corrected(start) != start && Instant::now() < deadline =>
                {
                    start = self.corrected(start);
                    continue;
                }
                Ok(Ok(Outcome::Aborted(reason))) => Err(Error::Aborted(reason)),
                Ok(Ok(Outcome::Forgotten)) => {
                    let _ = self.store.replace_id(txn_id.client).await; // Best effort.
                    Err(Error::Forgotten(handle))
                }
                Ok(Ok(Outcome::ClientExpired)) => {
                    self.store.replace_id(txn_id.client).await?;
                    continue;
                }
                _ => Err(Error::OutcomeUnknown(handle)),
            };
        }
    }

    async fn map(&self) -> Result<Arc<ShardMap>, Error> {
        Ok(self.store.fixed_map().await?)
    }

    /// Returns whether one transaction may read or compare all of `keys`, whichever groups have them.
    async fn fits_in_txn(&self, keys: &[Bytes]) -> Result<bool, Error> {
        let bytes: usize = keys.iter().map(|key| key.len() + MAX_COMPARE_OVERHEAD_BYTES).sum();
        let shards = self.map().await?.shards_of_keys(keys);
        Ok(bytes <= MAX_BYTES_PER_GROUP && shards.len() <= MAX_PARTICIPANTS)
    }

    /// Runs a coordinator until it finishes or [`FINISH_TIMEOUT`] ends, even if the caller stops
    /// waiting.
    async fn drive(
        self,
        mut coordinator: Coordinator,
        deadline: Instant,
        sender: oneshot::Sender<Outcome>,
    ) {
        let (id, store) = (coordinator.id(), &self.store);
        let by_owner = |shards: &[ShardId]| store.group_by_owner(shards);
        let mut in_flight = FuturesUnordered::new();
        // The timer fires at the transaction's deadline. Once `is_finishing` is set, it fires when
        // the coordinator gives up.
        let mut timer = std::pin::pin!(sleep_until(deadline));
        let mut is_finishing = false;
        let mut was_reported_in_time = false;
        let mut sender = Some(sender);
        let mut requests = coordinator.start(&by_owner);
        loop {
            in_flight.extend(requests.into_iter().map(|outgoing| self.send(outgoing)));
            if let Some(outcome) = coordinator.outcome()
                && let Some(sender) = sender.take()
            {
                let _ = sender.send(outcome.clone());
                let now = Instant::now();
                was_reported_in_time = now < deadline + ABORT_GRACE;
                timer.as_mut().reset(now + FINISH_TIMEOUT);
                is_finishing = true;
            }
            if coordinator.is_finished() {
                break;
            }
            requests = tokio::select! {
                Some((request_id, result)) = in_flight.next() => {
                    coordinator.on_result(request_id, result, &by_owner)
                }
                () = &mut timer => {
                    if is_finishing {
                        break;
                    }
                    timer.as_mut().reset(Instant::now() + FINISH_TIMEOUT);
                    is_finishing = true;
                    coordinator.on_deadline(&by_owner)
                }
            };
        }
        if !coordinator.is_finished() {
            store.leave_request_open(id);
        } else if was_reported_in_time {
            store.close_request(id);
        } else {
            self.keep_outcome(id);
        }
        if !coordinator.is_finished() || !was_reported_in_time {
            // This transaction stays open, which makes the shards keep all later outcomes of its
            // client id. So switch to a new id. If that fails, the client switches when a session
            // is full.
            let store = store.clone();
            spawn(Box::pin(async move { drop(store.replace_id(id.client).await) }));
        }
        self.shared.unfinished.send_modify(|unfinished| *unfinished -= 1);
    }

    /// Keeps the shards from discarding a finished transaction's outcome, so that the caller can
    /// query it.
    fn keep_outcome(&self, id: TxnId) {
        let mut unknown = lock(&self.shared.unknown);
        unknown.insert(id);
        if unknown.len() > MAX_UNKNOWN
            && let Some(oldest) = unknown.pop_first()
        {
            self.store.close_request(oldest);
        }
    }

    /// Waits up to five seconds for all decisions to reach their participants. Call this before
    /// exiting, so that no locks are left for recovery to release.
    pub async fn drain(&self) {
        let mut unfinished = self.shared.unfinished.subscribe();
        // After the timeout, the groups' recovery managers resolve what is left.
        let _ =
            tokio::time::timeout(DRAIN_TIMEOUT, unfinished.wait_for(|unfinished| *unfinished == 0))
                .await;
    }

    /// Reads `keys` atomically across any groups and returns their values in the same order.
    ///
    /// Under write contention this falls back to a read-only transaction, or keeps retrying if the
    /// read is too large for one.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub fn get_many(&self, keys: Vec<Bytes>) -> BoxFuture<'_, Result<Vec<ReadResult>, Error>> {
        Box::pin(async move {
            if keys.is_empty() {
                return Ok(Vec::new());
            }
            check_read_size(keys.iter())?;
            let (start, deadline) = (self.txn_start(), deadline_after(self.timeout));
            let (mut backoff, mut fits_in_txn) = (MIN_BACKOFF, self.fits_in_txn(&keys).await?);
            let results = loop {
                let map = self.map().await?;
                match self.read_snapshot(SnapshotRead::new(keys.clone(), &map)).await {
                    SnapshotReadResult::Values(values) => return Ok(values),
                    SnapshotReadResult::TooLarge => {
                        return Err(shardkv::Error::ReplyTooLarge.into());
                    }
                    SnapshotReadResult::Timeout => {
                        return Err(shardkv::Error::Unreachable(String::new()).into());
                    }
                    SnapshotReadResult::Contended if fits_in_txn => {
                        let ops = keys.iter().map(|key| (key.clone(), Op::Get)).collect();
                        let body = MiniTransaction { compares: Vec::new(), ops };
                        match self.txn_started_at(start, body).await {
                            Err(Error::TooLarge) => fits_in_txn = false,
                            Ok(results) if results.contains(&OpResult::Discarded) => {
                                self.back_off(&mut backoff, deadline).await?;
                            }
                            results => break results?,
                        }
                    }
                    SnapshotReadResult::Contended => self.back_off(&mut backoff, deadline).await?,
                }
            };
            Ok(results.into_iter().filter_map(OpResult::into_read).collect())
        })
    }

    async fn read_snapshot(&self, mut snapshot: SnapshotRead) -> SnapshotReadResult {
        self.run_driver(&mut snapshot).await;
        snapshot.result().cloned().unwrap_or(SnapshotReadResult::Timeout)
    }

    /// Sends the requests of `driver` until it finishes.
    async fn run_driver(&self, driver: &mut (dyn RequestDriver + Send)) {
        let by_owner = |shards: &[ShardId]| self.store.group_by_owner(shards);
        let mut in_flight = FuturesUnordered::new();
        let mut requests = driver.start(&by_owner);
        while !driver.is_finished() {
            in_flight.extend(requests.into_iter().map(|outgoing| self.send(outgoing)));
            let Some((request_id, result)) = in_flight.next().await else { return };
            requests = driver.on_result(request_id, result, &by_owner);
        }
    }

    /// Returns a transaction's status without forcing a decision. `None` means that no shard has a
    /// record of it: it never existed, is not prepared yet, or has been forgotten.
    ///
    /// # Errors
    ///
    /// [`Error::StatusUnavailable`] if the status depends on a server that does not answer.
    pub async fn status(&self, handle: &TxnHandle) -> Result<Option<GlobalTxnStatus>, Error> {
        self.run_resolver(handle, false).await
    }

    /// Resolves a transaction: commits it if every participant voted yes, and otherwise aborts it.
    /// Returns the same values as [`status`](Self::status).
    ///
    /// # Errors
    ///
    /// [`Error::StatusUnavailable`] if the status depends on a server that does not answer.
    pub async fn resolve(&self, handle: &TxnHandle) -> Result<Option<GlobalTxnStatus>, Error> {
        self.run_resolver(handle, true).await
    }

    fn run_resolver<'a>(
        &'a self,
        handle: &'a TxnHandle,
        should_fence: bool,
    ) -> BoxFuture<'a, Result<Option<GlobalTxnStatus>, Error>> {
        Box::pin(async move {
            // A store error says "not applied", which the caller would take for the transaction's
            // outcome.
            let unavailable = |error| {
                let cause = match error {
                    Error::Store(shardkv::Error::Unreachable(cause)) => cause,
                    _ => String::new(),
                };
                Error::StatusUnavailable(handle.clone(), cause)
            };
            // Prefer the recorded participants: the caller's list may be wrong.
            let given = Some(&handle.participants).filter(|given| !given.is_empty()).cloned();
            let participants = match self.find_participants(handle.id).await {
                Ok(found) => found.or(given),
                Err(error) => Some(given.ok_or_else(|| unavailable(error))?),
            };
            let Some(participants) = participants else { return Ok(None) };
            let shard_count = self.map().await.map_err(unavailable)?.assignments.len();
            if participants.iter().any(|shard| usize::from(shard.0) >= shard_count) {
                return Ok(None);
            }
            let mut resolver = Resolver::new(handle.id, participants, should_fence);
            let run = tokio::time::timeout(self.timeout, self.run_driver(&mut resolver));
            let _ = run.await; // The status may be known even if delivering it timed out.
            match resolver.status().unwrap_or(GlobalTxnStatus::Undecided) {
                GlobalTxnStatus::Undecided if !resolver.has_all_statuses() => {
                    Err(Error::StatusUnavailable(handle.clone(), String::new()))
                }
                // Only the handle says that the transaction exists.
                GlobalTxnStatus::Undecided if !resolver.is_prepared_anywhere() => Ok(None),
                status => Ok(Some(status)),
            }
        })
    }

    /// Returns a transaction's participants, if any group has a record of it.
    async fn find_participants(&self, id: TxnId) -> Result<Option<Vec<ShardId>>, Error> {
        let groups = self.store.serving_groups().await?.into_iter();
        let query = |gid| self.request(ShardRequest::GroupQuery(gid, Query::Participants(id)));
        let mut replies: FuturesUnordered<_> = groups.map(query).collect();
        let mut last_error = None;
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(ShardReply::QueryResult(QueryResult::Participants(Some(shards)))) => {
                    return Ok(Some(shards));
                }
                Ok(_) => {}
                Err(error) => last_error = Some(error),
            }
        }
        last_error.map_or(Ok(None), |error| Err(error.into()))
    }
}

/// Fails if one request could not name all of `keys`.
fn check_read_size<'a>(keys: impl ExactSizeIterator<Item = &'a Bytes>) -> Result<(), Error> {
    let fits = keys.len() <= MAX_OPERATIONS && keys.map(Bytes::len).sum::<usize>() <= MAX_BYTES;
    if fits { Ok(()) } else { Err(Error::TooLarge) }
}

/// Returns the total size of the keys and values in `body`.
fn payload_bytes(body: &MiniTransaction) -> usize {
    let ops = body.ops.iter().map(|(key, op)| key.len() + op.size());
    let compares = body.compares.iter().map(|(key, compare)| match compare {
        Compare::Value(value) => key.len() + value.len(),
        _ => key.len(),
    });
    ops.chain(compares).sum()
}
