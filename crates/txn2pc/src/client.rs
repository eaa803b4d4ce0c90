//! The async client: runs coordinators and retries conflicting transactions until a timeout.
//!
//! The large futures are boxed, so that their code is generated here and not in each calling crate.
//! Time, tasks and the network come only from the [`Environment`], so a simulation runs all of this.
//!
//! # What is where
//!
//! [`Client`] has methods in six files. Read the first three in this order:
//!
//! | file | its methods |
//! |---|---|
//! | this one | `txn` and its retries, `get_many`, `status` and `resolve` |
//! | `client/unfinished.rs` | run the coordinator of an attempt in the background, and close its id |
//! | `client/interactive.rs` | `begin` and `run`, which read first and commit later |
//! | `client/calls.rs` | send one request to one group |
//! | `client/clock.rs` | choose start timestamps, and correct a slow clock |
//! | `client/decisions.rs` | send the decisions of several transactions in one batch |
//!
//! `client/snapshot_read.rs` is the protocol behind `get_many`, without its I/O.

#![deny(clippy::disallowed_methods)]

mod calls;
pub(crate) mod clock;
mod decisions;
pub(crate) mod interactive;
pub(crate) mod snapshot_read;
mod unfinished;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use net::{Addr, Network};
use parking_lot::Mutex;
use protocol::{NodeId, Rng, Time};
use shardkv::{ShardId, ShardMap, layer::Environment};

use crate::{
    StartTimestamp,
    command::{Query, QueryResult, TxnStart},
    commit::{
        coordinator::Coordinator,
        driver::{AckAt, ClientExpired, GlobalTxnStatus, TxnHandle},
        recovery::{OnMissingVote, Resolver},
        statuses::Outcome,
    },
    limits::Limits,
    request::{ShardReply, ShardRequest},
    txn::{
        AbortReason, Compare, MAX_BYTES_PER_GROUP, MAX_OPERATIONS, MAX_PARTICIPANTS,
        MiniTransaction, Op, OpResult, ReadResult, TxnId,
    },
};
use snapshot_read::{SnapshotRead, SnapshotReadResult};
use unfinished::{Unfinished, UnusedId};

/// The maximum size of a transaction's keys and values over all groups.
pub const MAX_BYTES: usize = 2 << 20;
/// A bound on the encoded size of a compare of a version, without its key.
const MAX_COMPARE_OVERHEAD_BYTES: usize = 16;

/// The initial backoff between attempts.
const MIN_BACKOFF: Duration = Duration::from_millis(1);
/// The backoff doubles up to this limit.
const MAX_BACKOFF: Duration = Duration::from_millis(64);
/// The size of the largest transaction whose start timestamp leaders compare with their clocks.
const MAX_CLOCK_CHECKED_BYTES: usize = 64 << 10;

/// The reason why a transaction was not confirmed as committed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Outcome unknown: the transaction timed out and may still commit. Pass the handle to
    /// [`Client::status`] or [`Client::resolve`].
    #[error("outcome unknown: no reply before the timeout; query the status of transaction {0}")]
    OutcomeUnknown(TxnHandle),
    /// Outcome unknown: the client id expired, and the shards have discarded the transaction's
    /// statuses.
    #[error(
        "outcome unknown: transaction {0} was forgotten because its client id expired; read the \
         keys to check"
    )]
    Forgotten(TxnHandle),
    /// Outcome unknown: a server that [`Client::status`] or [`Client::resolve`] needs did not
    /// answer.
    #[error(
        "outcome unknown: a server needed for transaction {handle} did not answer{cause}; ask \
         again when the server is back"
    )]
    StatusUnavailable {
        /// The transaction whose status was asked for.
        handle: TxnHandle,
        /// Either empty or `": <cause>"`.
        cause: String,
    },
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
    /// Creates connections to the store whose shardmaster replicas are `master`. To name the store's
    /// cluster, convert the result of [`shardkv::Connections::with_identity`] with `into`.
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
    /// The source of start timestamps, if it is not this machine's clock.
    pub clock: Option<fn() -> StartTimestamp>,
    /// Whether this clone serves a transaction that has locked keys. Its requests then do not count
    /// towards [`shardkv::Limits::max_waiting_calls`], because the calls that use up that limit may be
    /// waiting for this transaction's locks.
    has_locks: bool,
}

/// The state that all clones of a client share.
struct Shared {
    rng: Mutex<Rng>,
    batches: Arc<decisions::Batches>,
    correction: Mutex<Option<clock::Correction>>,
    limits: Limits,
    unfinished: Unfinished,
}

impl Shared {
    fn new(batches: Arc<decisions::Batches>, limits: Limits, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            rng: Mutex::new(Rng::new(seed ^ 0x7C0)),
            batches,
            correction: Mutex::default(),
            limits,
            unfinished: Unfinished::default(),
        })
    }
}

impl Client {
    /// Creates a client. Each client should have a different `seed`.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        let store = shardkv::Client::new(connections.shardkv, seed);
        Self::from_parts(store, Shared::new(connections.batches, Limits::DEFAULT, seed))
    }

    /// Creates a client that shares the session and the environment of `store`.
    #[must_use]
    pub fn wrap(store: shardkv::Client, limits: Limits, seed: u64) -> Self {
        Self::from_parts(store, Shared::new(Arc::default(), limits, seed))
    }

    fn from_parts(store: shardkv::Client, shared: Arc<Shared>) -> Self {
        let timeout = store.timeout;
        Self { store, shared, timeout, ack_at: AckAt::default(), clock: None, has_locks: false }
    }

    fn environment(&self) -> &(dyn Environment + 'static) {
        self.store.environment()
    }

    fn now(&self) -> Time {
        self.environment().now()
    }

    /// Returns the deadline of a transaction that starts now.
    fn deadline(&self) -> Time {
        self.now().plus(self.timeout)
    }

    /// Returns a client that retries each transaction, and also each single request, for up to
    /// `timeout`.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self.store.timeout = timeout;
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

    /// Like [`txn`](Self::txn), but a conflict aborts the transaction and is not retried.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub fn txn_once(&self, body: MiniTransaction) -> BoxFuture<'_, Result<Vec<OpResult>, Error>> {
        Box::pin(self.attempt(body, self.txn_start(), self.deadline(), None))
    }

    /// Like [`txn`](Self::txn), with a given start timestamp.
    fn txn_started_at(
        &self,
        mut start: TxnStart,
        body: MiniTransaction,
    ) -> BoxFuture<'_, Result<Vec<OpResult>, Error>> {
        Box::pin(async move {
            let deadline = self.deadline();
            let mut backoff = MIN_BACKOFF;
            loop {
                match self.attempt(body.clone(), start, deadline, None).await {
                    Err(Error::Aborted(AbortReason::Conflict(_) | AbortReason::Preempted)) => {
                        // The retry keeps its age, so it cannot lose every conflict.
                        start = self.corrected(start).timestamp.into();
                        self.back_off(&mut backoff, deadline).await?;
                    }
                    result => return result,
                }
            }
        })
    }

    /// Sleeps for a random, growing delay. Fails if the delay could pass `deadline`.
    async fn back_off(&self, backoff: &mut Duration, deadline: Time) -> Result<(), Error> {
        if self.now().plus(*backoff) >= deadline {
            return Err(Error::Contended);
        }

        let delay = self.shared.rng.lock().between(Duration::ZERO, *backoff);
        *backoff = (*backoff * 2).min(MAX_BACKOFF);
        self.environment().sleep(delay).await;
        Ok(())
    }

    /// Runs one attempt, under `id` if given and under a new id otherwise.
    ///
    /// The attempt begins again, under a new id, if it was aborted only because a leader has refused
    /// its timestamp or because the client id has expired.
    async fn attempt(
        &self,
        body: MiniTransaction,
        mut start: TxnStart,
        deadline: Time,
        mut id: Option<UnusedId>,
    ) -> Result<Vec<OpResult>, Error> {
        let count = body.compares.len() + body.ops.len();
        let bytes = payload_bytes(&body);
        if !(1..=MAX_OPERATIONS).contains(&count) || bytes > MAX_BYTES {
            return Err(Error::TooLarge);
        }

        // A leader would mistake the transfer time of a large transaction for a slow clock, and the
        // client would have to send all of it again.
        if bytes > MAX_CLOCK_CHECKED_BYTES {
            start.should_check = false;
        }

        let map = self.map().await?;
        loop {
            // The given id is of no use if its client id may have expired since it was opened.
            if id.is_some() && self.store.is_stale() {
                id = None;
            }
            let unused = match id.take() {
                Some(unused) => unused,
                None => UnusedId::open(&self.store).await?,
            };

            let txn_id = unused.id();
            let coordinator = Coordinator::new(txn_id, start, body.clone(), &map, self.ack_at);
            let participants = coordinator.participants().to_vec();
            if participants.len() > MAX_PARTICIPANTS {
                return Err(Error::TooLarge);
            }
            self.admit(&participants, deadline).await?;

            let handle = TxnHandle { id: txn_id, participants };
            let ended = self.start_attempt(unused, coordinator, deadline).await;
            let Ok(Some(result)) = ended else { return Err(Error::OutcomeUnknown(handle)) };

            match result {
                Ok(Outcome::Committed(results)) => return Ok(results),
                // A leader refused the timestamp. Begin again, and send the corrected timestamp to
                // all groups.
                Ok(Outcome::Aborted(AbortReason::Preempted))
                    if self.corrected(start) != start && self.now() < deadline =>
                {
                    start = self.corrected(start);
                }
                Ok(Outcome::Aborted(reason)) => return Err(self.abort_error(reason)),
                // The transaction may have committed, so it must not run again.
                Err(ClientExpired { is_forgotten: true }) => {
                    let _ = self.store.replace_id(txn_id.client).await; // Best effort.
                    return Err(Error::Forgotten(handle));
                }
                // The transaction was not applied. Begin again under a new client id.
                Err(ClientExpired { is_forgotten: false }) => {
                    self.environment().trace("client expired");
                    self.store.replace_id(txn_id.client).await?;
                }
            }
        }
    }

    /// Returns the error that tells the caller why its transaction was aborted.
    fn abort_error(&self, reason: AbortReason) -> Error {
        match reason {
            AbortReason::TooLarge => Error::TooLarge,
            AbortReason::NoSpace(node) => shardkv::Error::NoSpace(node).into(),
            AbortReason::Unavailable(cause) => shardkv::Error::Unavailable(cause).into(),
            AbortReason::Unreachable(shard) => {
                let owner = self.store.map().map(|map| map.owner(shard)).unwrap_or_default();
                let cause =
                    format!(": {owner}, the owner of {shard}, did not answer; try again later");
                shardkv::Error::Unreachable(cause).into()
            }
            reason => Error::Aborted(reason),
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

            let start = self.txn_start();
            let deadline = self.deadline();
            let mut backoff = MIN_BACKOFF;
            let mut fits_in_txn = self.fits_in_txn(&keys).await?;
            loop {
                let map = self.map().await?;
                match self.read_snapshot(SnapshotRead::new(keys.clone(), &map)).await {
                    SnapshotReadResult::Values(values) => return Ok(values),
                    SnapshotReadResult::TooLarge => {
                        return Err(shardkv::Error::ReplyTooLarge.into());
                    }
                    SnapshotReadResult::Unavailable(cause) => {
                        return Err(shardkv::Error::Unavailable(cause).into());
                    }
                    SnapshotReadResult::Timeout => {
                        return Err(shardkv::Error::Unreachable(String::new()).into());
                    }
                    // A transaction queues with the writers, so the writers cannot starve it.
                    SnapshotReadResult::Contended if fits_in_txn => {
                        let ops = keys.iter().map(|key| (key.clone(), Op::Get)).collect();
                        let body = MiniTransaction { compares: Vec::new(), ops };
                        match self.txn_started_at(start, body).await {
                            Err(Error::TooLarge) => fits_in_txn = false,
                            // A reply was lost, and the shard no longer has the values.
                            Ok(results) if results.contains(&OpResult::Discarded) => {
                                self.back_off(&mut backoff, deadline).await?;
                            }
                            Ok(results) => {
                                let reads = results.into_iter().filter_map(OpResult::into_read);
                                return Ok(reads.collect());
                            }
                            Err(error) => return Err(error),
                        }
                    }
                    SnapshotReadResult::Contended => self.back_off(&mut backoff, deadline).await?,
                }
            }
        })
    }

    async fn read_snapshot(&self, snapshot: SnapshotRead) -> SnapshotReadResult {
        let mut runner = self.runner(snapshot);
        runner.finish().await;
        runner.task.result().cloned().expect("a finished read has a result")
    }

    /// Returns a transaction's status without forcing a decision. `None` means that no shard stores
    /// anything about it: it never existed, is not prepared yet, or has been forgotten.
    ///
    /// # Errors
    ///
    /// [`Error::StatusUnavailable`] if the status depends on a server that does not answer.
    pub async fn status(&self, handle: &TxnHandle) -> Result<Option<GlobalTxnStatus>, Error> {
        self.run_resolver(handle, WhenToForce::Never).await
    }

    /// Resolves a transaction: commits it if every participant voted yes, and otherwise aborts it.
    /// Returns the same values as [`status`](Self::status).
    ///
    /// The result is `None` for a transaction of another store. If this store was restored from a backup of
    /// that one, it may have the transaction's writes, but stores nothing about it.
    ///
    /// # Errors
    ///
    /// [`Error::StatusUnavailable`] if the status depends on a server that does not answer.
    pub async fn resolve(&self, handle: &TxnHandle) -> Result<Option<GlobalTxnStatus>, Error> {
        self.run_resolver(handle, WhenToForce::IfOfThisStore).await
    }

    /// Like [`resolve`](Self::resolve), for a handle that may be made up. Returns `None` and stores
    /// nothing, unless a shard stores a status for the transaction or this client has begun it.
    ///
    /// # Errors
    ///
    /// [`Error::StatusUnavailable`] if the status depends on a server that does not answer.
    pub async fn resolve_if_known(
        &self,
        handle: &TxnHandle,
    ) -> Result<Option<GlobalTxnStatus>, Error> {
        self.run_resolver(handle, WhenToForce::IfKnown).await
    }

    /// Finds the participants of a transaction, and runs a resolver on them until the timeout.
    fn run_resolver<'a>(
        &'a self,
        handle: &'a TxnHandle,
        when: WhenToForce,
    ) -> BoxFuture<'a, Result<Option<GlobalTxnStatus>, Error>> {
        Box::pin(async move {
            // A store error says "not applied", which the caller would take for the transaction's
            // outcome.
            let unavailable = |error| {
                let cause = match error {
                    Error::Store(shardkv::Error::Unreachable(cause)) => cause,
                    _ => String::new(),
                };
                Error::StatusUnavailable { handle: handle.clone(), cause }
            };

            let found = self.find_participants(handle.id).await;
            let is_known = matches!(found, Ok(Some(_))) || self.store.is_open(handle.id);
            let should_force_vote = match when {
                WhenToForce::Never => false,
                WhenToForce::IfKnown => is_known,
                WhenToForce::IfOfThisStore if is_known => true,
                WhenToForce::IfOfThisStore => {
                    let is_valid = self.store.is_valid_id(handle.id.client).await;
                    is_valid.map_err(|error| unavailable(error.into()))?
                }
            };

            // Prefer the stored participants: the caller's list may be wrong.
            let participants = match found {
                Ok(Some(recorded)) => recorded,
                _ if !handle.participants.is_empty() => handle.participants.clone(),
                Ok(None) => return Ok(None),
                Err(error) => return Err(unavailable(error)),
            };
            let shard_count = self.map().await.map_err(unavailable)?.assignments.len();
            if participants.iter().any(|shard| usize::from(shard.0) >= shard_count) {
                return Ok(None);
            }

            let on_missing_vote = OnMissingVote::force_vote_if(should_force_vote);
            let mut runner = self.runner(Resolver::new(handle.id, participants, on_missing_vote));
            // The status may be known even if delivering it times out.
            self.environment().timeout(self.timeout, runner.finish()).await;

            let resolver = runner.task;
            match resolver.status().unwrap_or(GlobalTxnStatus::Undecided) {
                GlobalTxnStatus::Undecided if !resolver.has_all_statuses() => {
                    Err(Error::StatusUnavailable { handle: handle.clone(), cause: String::new() })
                }
                // Only the handle says that the transaction exists.
                GlobalTxnStatus::Undecided if !resolver.is_prepared_anywhere() => Ok(None),
                status => Ok(Some(status)),
            }
        })
    }

    /// Returns a transaction's participants, if any group stores a status for it.
    async fn find_participants(&self, id: TxnId) -> Result<Option<Vec<ShardId>>, Error> {
        // Without the shardmaster, the groups of the cached map may still store a status.
        let (groups, mut last_error) = match (self.store.serving_groups().await, self.store.map()) {
            (Ok(groups), _) => (groups, None),
            (Err(error), Some(map)) => (map.groups.keys().copied().collect(), Some(error)),
            (Err(error), None) => return Err(error.into()),
        };

        let query = |gid| self.request(ShardRequest::GroupQuery(gid, Query::Participants(id)));
        let mut replies: FuturesUnordered<_> = groups.into_iter().map(query).collect();
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(ShardReply::QueryResult(QueryResult::Participants(Some(shards)))) => {
                    return Ok(Some(shards));
                }
                Ok(_) => {}
                Err(error) => last_error = Some(error),
            }
        }

        // A group that did not answer may store a status.
        match last_error {
            Some(error) => Err(error.into()),
            None => Ok(None),
        }
    }
}

/// When a query for a transaction's outcome aborts it in the shards that have not voted.
#[derive(Clone, Copy)]
enum WhenToForce {
    Never,
    /// Only if a shard stores a status for the transaction, or this client has its id still open.
    IfKnown,
    /// Also if this store has issued the transaction's client id, and that id has not expired.
    IfOfThisStore,
}

/// Fails if one request could not name all of `keys`.
fn check_read_size<'a>(keys: impl ExactSizeIterator<Item = &'a Bytes>) -> Result<(), Error> {
    if keys.len() > MAX_OPERATIONS || keys.map(Bytes::len).sum::<usize>() > MAX_BYTES {
        return Err(Error::TooLarge);
    }
    Ok(())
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
