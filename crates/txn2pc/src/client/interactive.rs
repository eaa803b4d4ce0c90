//! Interactive transactions with optimistic concurrency control.
//!
//! Reads go to the store, and writes are buffered in the client. The commit is one minitransaction
//! that applies the writes if all reads are still current. A conflict therefore costs only a retry.
//!
//! Locking reads (`locking.rs`) make retries rare. No guarantee rests on them.

mod locking;
mod read_set;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use protocol::Time;
use shardkv::{Gid, ShardId};
use table::Timestamp;

use super::{
    Client, Error, MIN_BACKOFF, UnusedId, check_read_size,
    snapshot_read::{SnapshotRead, SnapshotReadResult},
};
use crate::{
    Expiry, Token,
    command::TxnStart,
    request::{ShardReply, ShardRequest},
    txn::{
        AbortReason, Compare, MAX_BYTES_PER_GROUP, MiniTransaction, Op, OpResult, ReadResult,
        TxnId, plan,
    },
};
use locking::Relocked;
use read_set::ReadKind;

/// The number of failed attempts after which [`Client::run`] locks every key that it reads.
const OPTIMISTIC_ATTEMPTS: u32 = 2;

/// A running transaction, which tracks its reads and buffers its writes.
pub struct Txn {
    inner: Arc<Inner>,
}

/// A transaction that the caller commits explicitly. Dropping it aborts it.
pub struct OpenTxn(Txn);

impl std::ops::Deref for OpenTxn {
    type Target = Txn;

    fn deref(&self) -> &Txn {
        &self.0
    }
}

/// The part of a transaction that all its [`Txn`] handles share.
struct Inner {
    client: Client,
    start: Mutex<TxnStart>,
    /// Makes locking reads run one at a time until a leader has checked the start timestamp. The
    /// check may change the timestamp, and all groups must see the same one.
    clock_check: tokio::sync::Mutex<()>,
    /// The deadline of [`Client::run`]. A transaction from [`Client::begin`] has none.
    deadline: Option<Time>,
    /// How a read that is not for update reads its key: `Plain`, or `Locking` after failed attempts.
    read_kind: ReadKind,
    state: Mutex<TxnState>,
}

/// The reads, locks and buffered writes of a transaction.
#[derive(Default)]
struct TxnState {
    /// The id under which keys are locked. The commit takes it over.
    id: Option<UnusedId>,
    locked_shards: BTreeSet<ShardId>,
    locked_keys: BTreeSet<Bytes>,
    read_set: BTreeMap<Bytes, ReadResult>,
    /// The size of the keys and values in `read_set`.
    read_bytes: usize,
    /// Keys whose version the caller has seen. They are validated by version even if missing.
    version_seen_keys: BTreeSet<Bytes>,
    ops: Vec<(Bytes, Op)>,
    /// The indexes in `ops` of each key's operations.
    op_indexes: BTreeMap<Bytes, Vec<usize>>,
    /// The time of each group that was asked for it.
    times: BTreeMap<Gid, Timestamp>,
    /// Whether it has waited for a lock while it held others, which older transactions may have
    /// taken meanwhile.
    has_waited_with_locks: bool,
    /// Whether an earlier read is known to be outdated, or writers have kept a read from finishing.
    is_stale: bool,
    /// Whether the buffered writes are discarded at commit.
    is_discarding_writes: bool,
    /// Whether the transaction has been committed or aborted.
    is_finished: bool,
}

/// The error for a transaction that has outdated reads or has already finished.
const PREEMPTED: Error = Error::Aborted(AbortReason::Preempted);

/// How one attempt of [`Client::run`] has ended.
enum AttemptEnd<T> {
    /// The caller gets this result.
    Finished(Result<T, Error>),
    /// A locked key has changed, so no commit was sent. The next attempt begins with this state,
    /// which has the locks and the new values.
    KeptLocks(Box<TxnState>),
    /// The attempt has lost a conflict, and has given up any locks.
    Conflict { had_locks: bool },
}

impl Client {
    /// Begins an interactive transaction. The client's timeout starts at the commit.
    #[must_use]
    pub fn begin(&self) -> OpenTxn {
        self.begin_with(self.txn_start(), None, ReadKind::Plain)
    }

    fn begin_with(&self, start: TxnStart, deadline: Option<Time>, read_kind: ReadKind) -> OpenTxn {
        let inner = Inner {
            client: self.clone(),
            start: Mutex::new(start),
            clock_check: tokio::sync::Mutex::default(),
            deadline,
            read_kind,
            state: Mutex::default(),
        };
        OpenTxn(Txn { inner: Arc::new(inner) })
    }

    /// Runs `body` in a transaction and commits it, running it again after a conflict.
    ///
    /// To prevent starvation, the start timestamp is renewed at most once, and later attempts lock
    /// the keys that they read. A `body` that ends after the timeout is still committed, unless it has a
    /// conflict. Call [`Txn::discard_writes`] to finish without writing.
    ///
    /// # Errors
    ///
    /// Any error of `body` that was not caused by an outdated read, or the error of the commit.
    pub async fn run<T, Fut>(&self, mut body: impl FnMut(Txn) -> Fut) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        let mut start = self.txn_start();
        let deadline = self.deadline();
        let mut failed_attempts = 0;
        let mut backoff = MIN_BACKOFF;
        let mut kept_locks = TxnState::default();

        loop {
            let is_optimistic = failed_attempts < OPTIMISTIC_ATTEMPTS;
            let read_kind = if is_optimistic { ReadKind::Plain } else { ReadKind::Locking };
            let txn = self.begin_with(start, Some(deadline), read_kind);
            *txn.state() = std::mem::take(&mut kept_locks);

            let body_result = body(Txn { inner: Arc::clone(&txn.inner) }).await;
            // A leader may have checked or refused the timestamp during a locking read.
            start = txn.inner.start();

            match txn.end_attempt(body_result, deadline).await {
                AttemptEnd::Finished(result) => return result,
                AttemptEnd::KeptLocks(locks) => kept_locks = *locks,
                AttemptEnd::Conflict { had_locks } => {
                    start = self.start_of_retry(start, failed_attempts, had_locks);
                    self.back_off(&mut backoff, deadline).await?;
                }
            }
            failed_attempts += 1;
        }
    }

    /// Returns the start timestamp for the attempt after a conflict.
    ///
    /// A retry keeps its age, apart from the correction of a slow clock, so that it cannot lose every
    /// conflict. The exception is a first attempt that had locks. Its retry would be older than the
    /// next holder of those locks and would wound that holder, whose retry would do the same. So this
    /// retry takes a new timestamp, and goes to the end of the queue.
    fn start_of_retry(&self, start: TxnStart, earlier_failures: u32, had_locks: bool) -> TxnStart {
        if earlier_failures == 0 && had_locks { self.txn_start() } else { self.corrected(start) }
    }
}

impl Txn {
    /// Returns the value of `key`, including this transaction's buffered writes.
    ///
    /// # Errors
    ///
    /// If the key's group does not answer in time.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        self.read(key.into(), self.inner.read_kind).await
    }

    /// Returns the stored value and version of `key`, ignoring this transaction's buffered writes.
    ///
    /// # Errors
    ///
    /// If the key's group does not answer in time.
    pub async fn get_stored(&self, key: impl Into<Bytes>) -> Result<ReadResult, Error> {
        let key = key.into();
        self.state().version_seen_keys.insert(key.clone());
        Ok(self.get_many_stored(vec![key]).await?.remove(0))
    }

    /// Returns what is stored under each of `keys`, ignoring this transaction's buffered writes.
    ///
    /// The commit validates an existing key by its version, which covers its deadline, and a missing
    /// key only by its absence.
    ///
    /// # Errors
    ///
    /// If a group does not answer in time, a conflict calls for a new attempt, or the transaction has
    /// read more than 8 MiB or [`MAX_OPERATIONS`](crate::MAX_OPERATIONS) keys.
    pub async fn get_many_stored(&self, keys: Vec<Bytes>) -> Result<Vec<ReadResult>, Error> {
        self.read_stored(keys, self.inner.read_kind).await
    }

    /// Reads `keys` with their versions, ignoring the buffered writes.
    async fn read_stored(
        &self,
        keys: Vec<Bytes>,
        kind: ReadKind,
    ) -> Result<Vec<ReadResult>, Error> {
        let reads = self.read_cached(&keys, kind).await?;

        // A locking read can return a value whose write is not applied yet, and so has no version.
        let mut unversioned = Vec::new();
        for (key, read) in keys.iter().zip(reads) {
            if read.lacks_version() {
                unversioned.push(key.clone());
            }
        }
        self.fetch(&unversioned, ReadKind::Repeated).await?;

        self.state().cached(&keys)
    }

    /// Returns the value that `key` will have after the operations that are buffered so far.
    async fn read(&self, key: Bytes, kind: ReadKind) -> Result<Option<Bytes>, Error> {
        // After a put or a delete, the stored value does not matter, so the key is not read.
        let own_ops = self.state().ops_on(&key);
        let is_overwritten = matches!(own_ops.first(), Some((_, Op::Put(_) | Op::Delete)));
        let read = if is_overwritten {
            ReadResult::default()
        } else {
            self.read_cached(std::slice::from_ref(&key), kind).await?.remove(0)
        };
        if own_ops.is_empty() {
            return Ok(read.value);
        }

        // Only an absolute deadline needs the group's time. Whether a relative deadline has passed
        // is the same at any time, so any time but 0 will do.
        let is_absolute = own_ops.iter().any(|(_, op)| matches!(op, Op::Expire(Expiry::At(_))));
        let now = if is_absolute { self.time(&key).await? } else { Timestamp(1) };

        // Evaluate the buffered operations as the group will, with a get at their end.
        let mut ops = own_ops;
        ops.push((key, Op::Get));
        let body = MiniTransaction { compares: Vec::new(), ops };
        let stored = |_: &Bytes| ReadResult { value: read.value.clone(), ..ReadResult::default() };
        let planned = plan(&body, now, stored).map_err(Error::Aborted)?;
        Ok(match planned.results.last() {
            Some(OpResult::Read(read)) => read.value.clone(),
            _ => None,
        })
    }

    /// Returns the time of the group that serves `key`. It stands still during the transaction.
    ///
    /// # Errors
    ///
    /// If the group has no time, or does not answer in time.
    pub async fn time(&self, key: &[u8]) -> Result<Timestamp, Error> {
        let map = self.inner.client.map().await?;
        let gid = map.owner(map.shard_of(key));
        if let Some(time) = self.state().times.get(&gid) {
            return Ok(*time);
        }

        let time = self.inner.client.time(key).await?;
        Ok(*self.state().times.entry(gid).or_insert(time))
    }

    fn state(&self) -> MutexGuard<'_, TxnState> {
        self.inner.state.lock()
    }

    fn buffer(&self, key: impl Into<Bytes>, op: Op) {
        let key = key.into();
        let state = &mut *self.state();
        state.op_indexes.entry(key.clone()).or_default().push(state.ops.len());
        state.ops.push((key, op));
    }

    /// Sets `key` to `value` at commit.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.buffer(key, Op::Put(value.into()));
    }

    /// Appends `tail` to `key` at commit, without reading the key.
    pub fn append(&self, key: impl Into<Bytes>, tail: impl Into<Bytes>) {
        self.buffer(key, Op::Append(tail.into()));
    }

    /// Adds `delta` to the integer at `key` at commit, without reading the key. A sum outside
    /// `min..=max` aborts the transaction.
    pub fn add(&self, key: impl Into<Bytes>, delta: i64, (min, max): (i64, i64)) {
        self.buffer(key, Op::Add { delta, min, max });
    }

    /// Sets or removes the deadline of `key` at commit, if the key exists. Call it after
    /// [`put`](Self::put), which removes the deadline.
    pub fn expire(&self, key: impl Into<Bytes>, expiry: Expiry) {
        self.buffer(key, Op::Expire(expiry));
    }

    /// Stores a fencing token at `key` at commit. The transaction aborts if the key holds a larger
    /// one.
    pub fn put_fencing_token(&self, key: impl Into<Bytes>, token: Token) {
        self.buffer(key, Op::Token(token));
    }

    /// Discards all writes. The reads are still validated, so the result of [`Client::run`]
    /// reflects a consistent state.
    pub fn discard_writes(&self) {
        self.state().is_discarding_writes = true;
    }

    /// Deletes `key` at commit.
    pub fn delete(&self, key: impl Into<Bytes>) {
        self.buffer(key, Op::Delete);
    }
}

impl OpenTxn {
    /// Ends one attempt of [`Client::run`], whose closure has returned `body_result`.
    async fn end_attempt<T>(self, body_result: Result<T, Error>, deadline: Time) -> AttemptEnd<T> {
        // A commit that must fail would keep the keys locked for a round of consensus. So look for
        // changes first, unless there is no time left to run the closure again.
        if body_result.is_ok() && self.inner.client.now() < deadline {
            match self.inner.relock().await {
                Ok(Relocked::Unchanged) => {}
                Ok(Relocked::Changed) => {
                    return AttemptEnd::KeptLocks(Box::new(self.inner.finish().into_locks()));
                }
                Err(error) => return AttemptEnd::Finished(Err(error)),
            }
        }

        let had_locks = !self.state().locked_keys.is_empty();
        match body_result {
            Ok(value) => match self.commit().await {
                Ok(_) => AttemptEnd::Finished(Ok(value)),
                // The only compares are those of the reads, so a failed compare is a conflict too.
                Err(Error::Aborted(
                    AbortReason::Conflict(_)
                    | AbortReason::Preempted
                    | AbortReason::CompareFailed { .. },
                )) => AttemptEnd::Conflict { had_locks },
                Err(error) => AttemptEnd::Finished(Err(error)),
            },
            Err(_) if self.state().is_stale => {
                self.abort();
                AttemptEnd::Conflict { had_locks }
            }
            // The closure may have failed because its reads were inconsistent. If they were, retry.
            Err(error @ Error::Aborted(_)) => match self.validate_reads().await {
                Ok(()) => AttemptEnd::Finished(Err(error)),
                Err(Error::Aborted(_)) => AttemptEnd::Conflict { had_locks },
                Err(store_error) => AttemptEnd::Finished(Err(store_error)),
            },
            Err(error) => AttemptEnd::Finished(Err(error)),
        }
    }

    /// Discards the writes and checks that the reads were consistent.
    async fn validate_reads(self) -> Result<(), Error> {
        // A single read needs no validation, unless it is a locking read: that may come from a
        // deposed leader.
        let is_single_locking_read = {
            let state = self.state();
            state.read_set.len() == 1 && !state.locked_keys.is_empty()
        };
        self.read_again_if(|read| is_single_locking_read || read.lacks_version()).await?;

        let state = self.inner.finish();
        self.inner.release_locks(state.id(), state.locked_shards);
        self.inner.validate(state.read_set).await
    }

    /// Applies the buffered writes atomically if all reads are still current. Returns the writes'
    /// results, in order.
    ///
    /// # Errors
    ///
    /// [`Error::Aborted`] if a read is outdated. See also [`Error`].
    pub fn commit(self) -> BoxFuture<'static, Result<Vec<OpResult>, Error>> {
        Box::pin(async move {
            // One lock covers both steps, so that a concurrent write cannot follow the discarding.
            let is_read_only = {
                let mut state = self.state();
                state.discard_writes_if_asked();
                state.ops.is_empty()
            };
            let is_large = self.state().bytes() > MAX_BYTES_PER_GROUP / 2;

            if is_read_only && self.needs_only_validation().await? {
                self.validate_reads().await?;
                return Ok(Vec::new());
            }

            // Comparing values instead of versions must not take the transaction over its limit.
            self.read_again_if(|read| is_large && read.lacks_version()).await?;
            self.inner.send_commit().await
        })
    }

    /// Returns whether a read-only transaction only has to validate its reads, without a log entry.
    ///
    /// That is the normal case. But after repeated failures, the transaction commits like a writer, so
    /// that it waits for locks on its keys and does not starve.
    async fn needs_only_validation(&self) -> Result<bool, Error> {
        let keys: Vec<Bytes> = self.state().read_set.keys().cloned().collect();
        let commits_like_writer = self.inner.read_kind == ReadKind::Locking
            && keys.len() > 1
            && self.inner.client.fits_in_txn(&keys).await?;
        Ok(!commits_like_writer)
    }

    /// Discards the writes and releases all locks. Equivalent to dropping the transaction.
    pub fn abort(self) {}
}

/// Returns whether two reads saw the same write. A missing key's version changes with any deletion
/// in its shard, so it is ignored.
fn is_unchanged(read: &ReadResult, fresh: &ReadResult) -> bool {
    read.value == fresh.value
        && (read.value.is_none() || read.lacks_version() || read.version == fresh.version)
}

/// Returns for each read a compare that holds if the read is still current.
fn compares_for(
    read_set: BTreeMap<Bytes, ReadResult>,
    version_seen_keys: &BTreeSet<Bytes>,
) -> Vec<(Bytes, Compare)> {
    let mut compares = Vec::with_capacity(read_set.len());
    for (key, read) in read_set {
        let compare = match &read.value {
            // A missing key's version changes with any deletion in its shard, so prefer `Absent`.
            None if !version_seen_keys.contains(&key) => Compare::Absent,
            Some(value) if read.lacks_version() => Compare::Value(value.clone()),
            _ => Compare::Version(read.version),
        };
        compares.push((key, compare));
    }
    compares
}

impl TxnState {
    fn id(&self) -> Option<TxnId> {
        self.id.as_ref().map(UnusedId::id)
    }

    /// Drops the buffered operations if [`Txn::discard_writes`] was called.
    fn discard_writes_if_asked(&mut self) {
        if self.is_discarding_writes {
            self.ops.clear();
            self.op_indexes.clear();
        }
    }

    /// Returns the total size of the keys and values that it has read and written.
    fn bytes(&self) -> usize {
        self.read_bytes + self.ops.iter().map(|(key, op)| key.len() + op.size()).sum::<usize>()
    }

    /// Returns the buffered operations on `key`, in order.
    fn ops_on(&self, key: &Bytes) -> Vec<(Bytes, Op)> {
        let Some(indexes) = self.op_indexes.get(key) else { return Vec::new() };
        indexes.iter().map(|index| self.ops[*index].clone()).collect()
    }
}

impl Inner {
    fn start(&self) -> TxnStart {
        *self.start.lock()
    }

    async fn request(&self, request: ShardRequest) -> Result<ShardReply, Error> {
        let has_locks = !self.state.lock().locked_keys.is_empty();
        Ok(Client { has_locks, ..self.client.clone() }.request(request).await?)
    }

    /// Finishes the transaction, and sends its reads and writes as one minitransaction.
    async fn send_commit(&self) -> Result<Vec<OpResult>, Error> {
        let TxnState { id, locked_shards, read_set, version_seen_keys, ops, .. } = self.finish();
        let body = MiniTransaction { compares: compares_for(read_set, &version_seen_keys), ops };

        // A closure that has used up the timeout is not run again, but its commit gets a timeout of
        // its own.
        let deadline = match self.deadline {
            Some(deadline) if self.client.now() < deadline => deadline,
            _ => self.client.deadline(),
        };

        // The commit runs under the id of the locking reads, and so takes their locks over.
        let client = Client { has_locks: !locked_shards.is_empty(), ..self.client.clone() };
        let lock_holder = id.as_ref().map(UnusedId::id);
        let result = client.attempt(body, self.start(), deadline, id).await;
        if let Err(Error::TooLarge | Error::Store(_)) = result {
            // The decision normally releases the locks, but it may not have been sent.
            self.release_locks(lock_holder, locked_shards);
        }
        result
    }

    /// Divides `keys` and their shards by the groups that serve them.
    async fn keys_by_group(
        &self,
        keys: &[Bytes],
    ) -> Result<Vec<(Vec<ShardId>, Vec<Bytes>)>, Error> {
        let map = self.client.map().await?;
        let mut groups = Vec::new();
        for shards in self.client.store.group_by_owner(&map.shards_of_keys(keys)) {
            let is_in_group = |key: &&Bytes| shards.binary_search(&map.shard_of(key)).is_ok();
            let group_keys = keys.iter().filter(is_in_group).cloned().collect();
            groups.push((shards, group_keys));
        }
        Ok(groups)
    }

    /// Checks that all reads were current at one point in time.
    fn validate(&self, read_set: BTreeMap<Bytes, ReadResult>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if read_set.len() < 2 {
                return Ok(());
            }
            check_read_size(read_set.keys())?;

            let map = self.client.map().await?;
            match self.client.read_snapshot(SnapshotRead::validate(read_set, &map)).await {
                SnapshotReadResult::Values(_) => Ok(()),
                SnapshotReadResult::Contended => Err(PREEMPTED),
                SnapshotReadResult::Unavailable(cause) => {
                    Err(shardkv::Error::Unavailable(cause).into())
                }
                _ => Err(Error::Store(shardkv::Error::Unreachable(String::new()))),
            }
        })
    }

    /// Takes the transaction's state. A [`Txn`] that outlives this call acquires no more locks.
    fn finish(&self) -> TxnState {
        std::mem::replace(
            &mut *self.state.lock(),
            TxnState { is_finished: true, ..TxnState::default() },
        )
    }
}

impl Drop for OpenTxn {
    fn drop(&mut self) {
        let state = self.inner.finish();
        self.inner.release_locks(state.id(), state.locked_shards);
    }
}
