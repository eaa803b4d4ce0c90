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
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use protocol::Time;
use shardkv::{Gid, ShardId};
use table::Timestamp;

use super::{
    Client, Error, MIN_BACKOFF, UnusedId, check_read_size, lock,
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

struct Inner {
    client: Client,
    start: Mutex<TxnStart>,
    /// Makes locking reads run one at a time until a leader has checked the start timestamp. The
    /// check may change the timestamp, and all groups must see the same one.
    clock_check: tokio::sync::Mutex<()>,
    deadline: Option<Time>,
    /// Whether every read locks its key.
    is_pessimistic: bool,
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

impl Client {
    /// Begins an interactive transaction. The client's timeout starts at the commit.
    #[must_use]
    pub fn begin(&self) -> OpenTxn {
        self.begin_with(self.txn_start(), None, false)
    }

    fn begin_with(&self, start: TxnStart, deadline: Option<Time>, is_pessimistic: bool) -> OpenTxn {
        let client = self.clone();
        let state = Mutex::default();
        let start = Mutex::new(start);
        let clock_check = tokio::sync::Mutex::default();
        OpenTxn(Txn {
            inner: Arc::new(Inner { client, start, clock_check, deadline, is_pessimistic, state }),
        })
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
        let mut attempts = 0;
        let mut backoff = MIN_BACKOFF;
        let mut kept_locks = TxnState::default();
        loop {
            let txn = self.begin_with(start, Some(deadline), attempts >= OPTIMISTIC_ATTEMPTS);
            *txn.state() = std::mem::take(&mut kept_locks);
            let body_result = body(Txn { inner: Arc::clone(&txn.inner) }).await;
            start = txn.inner.start();
            // A commit that must fail would keep the keys locked for a round of consensus.
            if body_result.is_ok() && self.now() < deadline && txn.inner.relock().await? {
                kept_locks = txn.inner.finish().into_locks();
                attempts += 1;
                continue;
            }
            // As the oldest, its retry would wound the next holder, whose retry would do the same.
            let should_queue_anew = attempts == 0 && !txn.state().locked_keys.is_empty();
            let result = match body_result {
                Ok(value) => txn.commit().await.map(|_| value),
                Err(_) if txn.state().is_stale => {
                    txn.abort();
                    Err(PREEMPTED)
                }
                // `body` may have failed because its reads were inconsistent. If they were, retry.
                Err(error @ Error::Aborted(_)) => match txn.validate_reads().await {
                    Ok(()) => return Err(error),
                    Err(Error::Aborted(_)) => Err(PREEMPTED),
                    Err(store_error) => return Err(store_error),
                },
                Err(error) => return Err(error),
            };
            match result {
                Err(Error::Aborted(
                    AbortReason::Conflict(_)
                    | AbortReason::Preempted
                    | AbortReason::CompareFailed(..),
                )) => {
                    attempts += 1;
                    start =
                        if should_queue_anew { self.txn_start() } else { self.corrected(start) };
                    self.back_off(&mut backoff, deadline).await?;
                }
                result => return result,
            }
        }
    }
}

impl Txn {
    /// Returns the value of `key`, including this transaction's buffered writes.
    ///
    /// # Errors
    ///
    /// If the key's group does not answer in time.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        self.read(key.into(), self.inner.is_pessimistic).await
    }

    /// Returns the stored value and version of `key`, ignoring this transaction's buffered writes.
    ///
    /// # Errors
    ///
    /// If the key's group does not answer in time.
    pub async fn get_stored(&self, key: impl Into<Bytes>) -> Result<ReadResult, Error> {
        let key = key.into();
        self.state().version_seen_keys.insert(key.clone());
        Ok(self.get_many_stored(vec![key], false).await?.remove(0))
    }

    /// Returns what is stored under each of `keys`, ignoring this transaction's buffered writes. With
    /// `for_update`, it locks them like [`get_for_update`](Self::get_for_update).
    ///
    /// The commit validates an existing key by its version, which covers its deadline, and a missing
    /// key only by its absence.
    ///
    /// # Errors
    ///
    /// If a group does not answer in time, a conflict calls for a new attempt, or the transaction has
    /// read more than 8 MiB or [`MAX_OPERATIONS`](crate::MAX_OPERATIONS) keys.
    pub async fn get_many_stored(
        &self,
        keys: Vec<Bytes>,
        for_update: bool,
    ) -> Result<Vec<ReadResult>, Error> {
        let reads = self.read_cached(&keys, for_update || self.inner.is_pessimistic).await?;
        let unversioned = keys.iter().zip(reads).filter(|(_, read)| read.lacks_version());
        let unversioned: Vec<_> = unversioned.map(|(key, _)| key.clone()).collect();
        self.fetch(&unversioned, ReadKind::Repeated).await?;
        self.state().cached(&keys)
    }

    async fn read(&self, key: Bytes, for_update: bool) -> Result<Option<Bytes>, Error> {
        let own_ops = self.state().ops_on(&key);
        let is_overwritten = matches!(own_ops.first(), Some((_, Op::Put(_) | Op::Delete)));
        let read = if is_overwritten {
            ReadResult::default()
        } else {
            self.read_cached(std::slice::from_ref(&key), for_update).await?.remove(0)
        };
        if own_ops.is_empty() {
            return Ok(read.value);
        }
        // Whether any other deadline has passed does not depend on the time.
        let is_absolute = own_ops.iter().any(|(_, op)| matches!(op, Op::Expire(Expiry::At(_))));
        let now = if is_absolute { self.time(&key).await? } else { Timestamp(1) };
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
        lock(&self.inner.state)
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
            let inner = &self.inner;
            let (read_only_keys, is_large) = {
                let mut state = self.state();
                if state.is_discarding_writes {
                    state.ops.clear();
                    state.op_indexes.clear();
                }
                let keys = || state.read_set.keys().cloned().collect::<Vec<_>>();
                (state.ops.is_empty().then(keys), state.bytes() > MAX_BYTES_PER_GROUP / 2)
            };
            // A read-only transaction normally only validates its reads. After repeated failures it
            // commits like a writer, so that it waits for locks on its keys and does not starve.
            if let Some(keys) = read_only_keys
                && !(inner.is_pessimistic
                    && keys.len() > 1
                    && inner.client.fits_in_txn(&keys).await?)
            {
                return self.validate_reads().await.map(|()| Vec::new());
            }
            // Comparing values instead of versions must not take the transaction over its limit.
            self.read_again_if(|read| is_large && read.lacks_version()).await?;
            let TxnState { id, locked_shards, read_set, version_seen_keys, ops, .. } =
                inner.finish();
            // A missing key's version changes with any deletion in its shard, so prefer `Absent`.
            let to_compare = |(key, read): (Bytes, ReadResult)| match read.value {
                None if !version_seen_keys.contains(&key) => (key, Compare::Absent),
                Some(ref value) if read.lacks_version() => (key, Compare::Value(value.clone())),
                _ => (key, Compare::Version(read.version)),
            };
            let body =
                MiniTransaction { compares: read_set.into_iter().map(to_compare).collect(), ops };
            // A closure that has used up the timeout is not run again, but its commit gets a timeout of its own.
            let in_time = inner.deadline.filter(|deadline| inner.client.now() < *deadline);
            let deadline = in_time.unwrap_or_else(|| inner.client.deadline());
            let mut client = inner.client.clone();
            client.has_locks = !locked_shards.is_empty();
            let lock_holder = id.as_ref().map(UnusedId::id);
            let result = client.attempt(body, inner.start(), deadline, id).await;
            if let Err(Error::TooLarge | Error::Store(_)) = result {
                // The decision normally releases the locks, but it may not have been sent.
                inner.release_locks(lock_holder, locked_shards);
            }
            result
        })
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

impl TxnState {
    fn id(&self) -> Option<TxnId> {
        self.id.as_ref().map(UnusedId::id)
    }

    /// Returns the total size of the keys and values that it has read and written.
    fn bytes(&self) -> usize {
        self.read_bytes + self.ops.iter().map(|(key, op)| key.len() + op.size()).sum::<usize>()
    }

    /// Returns the buffered operations on `key`, in order.
    fn ops_on(&self, key: &Bytes) -> Vec<(Bytes, Op)> {
        let indexes = self.op_indexes.get(key).into_iter().flatten();
        indexes.map(|index| self.ops[*index].clone()).collect()
    }
}

impl Inner {
    fn start(&self) -> TxnStart {
        *lock(&self.start)
    }

    async fn request(&self, request: ShardRequest) -> Result<ShardReply, Error> {
        let has_locks = !lock(&self.state).locked_keys.is_empty();
        Ok(Client { has_locks, ..self.client.clone() }.request(request).await?)
    }

    /// Divides `keys` and their shards by the groups that serve them.
    async fn keys_by_group(
        &self,
        keys: &[Bytes],
    ) -> Result<Vec<(Vec<ShardId>, Vec<Bytes>)>, Error> {
        let map = self.client.map().await?;
        let with_keys = |shards: Vec<ShardId>| {
            let keys = keys.iter().filter(|key| shards.binary_search(&map.shard_of(key)).is_ok());
            let keys = keys.cloned().collect();
            (shards, keys)
        };
        let groups = self.client.store.group_by_owner(&map.shards_of_keys(keys));
        Ok(groups.into_iter().map(with_keys).collect())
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
                _ => Err(Error::Store(shardkv::Error::Unreachable(String::new()))),
            }
        })
    }

    /// Takes the transaction's state. A [`Txn`] that outlives this call acquires no more locks.
    fn finish(&self) -> TxnState {
        std::mem::replace(
            &mut *lock(&self.state),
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
