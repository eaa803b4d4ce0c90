//! Transactions that go step by step: read, think, write, and commit at the end.
//!
//! Nothing is written before the commit, which is a transaction like any other: if what was read is still
//! the same, write this. So whoever is too late loses a try and nothing else.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lockmgr::Token;
use shardkv::{
    AbortReason, Compare, MiniTransaction, Op, OpResult, Query, QueryResult, ReadResult, ShardId,
    StartTimestamp, TxnId, Version,
    clerk::{ShardReply, ShardRequest},
    plan::plan,
};
use tokio::time::Instant;

use crate::{
    Client, Error, SnapshotRead, SnapshotReadResult,
    client::{BACKOFF, lock, spawn},
};

/// Attempts after which what is read is kept from others as well.
const OPTIMISTIC_ATTEMPTS: u32 = 2;

/// A transaction under way: what it reads, and what it is about to do.
pub struct Txn(Arc<Inner>);

/// One that its owner ends himself. Whoever drops it has written nothing.
pub struct OpenTxn(Txn);

impl std::ops::Deref for OpenTxn {
    type Target = Txn;

    fn deref(&self) -> &Txn {
        &self.0
    }
}

struct Inner {
    client: Client,
    start_ts: StartTimestamp,
    deadline: Option<Instant>,
    /// Keeps what it reads from being written by others.
    is_pessimistic: bool,
    state: Mutex<TxnState>,
}

/// What one has done so far.
#[derive(Default)]
struct TxnState {
    id: Option<TxnId>,
    locked_shards: BTreeSet<ShardId>,
    /// What others are kept from.
    locked_keys: BTreeSet<Bytes>,
    read_set: BTreeMap<Bytes, ReadResult>,
    /// Keys whose versions were looked at, also where there is nothing.
    version_checked: BTreeSet<Bytes>,
    ops: Vec<(Bytes, Op)>,
    /// It has seen something that is not so any more.
    is_stale: bool,
    /// Its owner has decided that nothing is to be written.
    is_canceled: bool,
    /// Committed or given up; whoever still has it in his hands comes too late.
    is_finished: bool,
}

/// What is said to whoever comes too late.
const PREEMPTED: Error = Error::Aborted(AbortReason::Preempted);

impl Client {
    /// Begins a transaction that goes step by step. However long that takes, its commit has as much time
    /// as any other transaction.
    #[must_use]
    pub fn begin(&self) -> OpenTxn {
        self.begin_with(self.store.start_timestamp(), None, false)
    }

    fn begin_with(
        &self,
        start_ts: StartTimestamp,
        deadline: Option<Instant>,
        is_pessimistic: bool,
    ) -> OpenTxn {
        let (client, state) = (self.clone(), Mutex::default());
        OpenTxn(Txn(Arc::new(Inner { client, start_ts, deadline, is_pessimistic, state })))
    }

    /// Does `work` in a transaction and commits it; if somebody else was faster, all of it again, from
    /// new reads. It keeps its age, and after a few tries it keeps others away from what it reads, so
    /// that its turn comes. Whoever finds that there is nothing to do calls [`Txn::cancel`].
    ///
    /// # Errors
    ///
    /// Those of `work`, which end it at once, and those of the commit: see [`Error`].
    pub async fn run<T, Fut>(&self, mut body: impl FnMut(Txn) -> Fut) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        let (start_ts, deadline) = (self.store.start_timestamp(), Instant::now() + self.timeout);
        let (mut attempts, mut backoff) = (0, BACKOFF.0);
        loop {
            let txn = self.begin_with(start_ts, Some(deadline), attempts >= OPTIMISTIC_ATTEMPTS);
            let body_result = body(Txn(Arc::clone(&txn.0.0))).await;
            let result = match body_result {
                Ok(value) => txn.commit().await.map(|_| value),
                Err(_) if txn.state().is_stale => {
                    txn.abort();
                    Err(PREEMPTED)
                }
                // What it was told because of what it had read counts only if all of that was so.
                Err(error @ Error::Aborted(_)) => match txn.abort_and_validate().await {
                    Ok(()) => return Err(error),
                    Err(Error::Aborted(_)) => Err(PREEMPTED),
                    Err(unknown) => return Err(unknown),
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
                    self.back_off(&mut backoff, deadline).await?;
                }
                result => return result,
            }
        }
    }
}

impl Txn {
    /// The value of `key`, with what this transaction is about to do to it.
    ///
    /// # Errors
    ///
    /// If nobody who serves it answers in time.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        self.read(key.into(), self.0.is_pessimistic).await
    }

    /// The same for a key that is about to be written: nobody else should write it first. It costs less
    /// where many want the same key, and is lost if the transaction is silent for long; then another
    /// may be faster all the same.
    ///
    /// # Errors
    ///
    /// If nobody who serves it answers in time, or if it has read the key before and somebody has written
    /// it since.
    pub async fn get_for_update(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        self.read(key.into(), true).await
    }

    /// The value and the version that `key` has in the store, without what this transaction is about to
    /// do to it.
    ///
    /// # Errors
    ///
    /// If nobody who serves it answers in time.
    pub async fn get_stored(&self, key: impl Into<Bytes>) -> Result<ReadResult, Error> {
        let key = key.into();
        self.state().version_checked.insert(key.clone());
        self.read_cached(&key, self.0.is_pessimistic).await
    }

    /// What this transaction has seen of `key`: the same every time.
    fn read_cached<'a>(
        &'a self,
        key: &'a Bytes,
        for_update: bool,
    ) -> BoxFuture<'a, Result<ReadResult, Error>> {
        Box::pin(async move {
            let cached = {
                let state = self.state();
                state
                    .read_set
                    .get(key)
                    .filter(|_| !for_update || state.locked_keys.contains(key))
                    .cloned()
            };
            if let Some(read) = cached {
                return Ok(read);
            }
            let fresh = if for_update {
                self.fetch_for_update(key).await?
            } else {
                self.fetch(key).await?
            };
            let mut state = self.state();
            let read = state.read_set.entry(key.clone()).or_insert_with(|| fresh.clone()).clone();
            // Where there is nothing, the version tells of other keys as well.
            let is_unchanged = read.value == fresh.value
                && (read.value.is_none() || read.version == fresh.version);
            if for_update && !is_unchanged {
                // It has read this before, and cannot be committed any more.
                state.is_stale = true;
                return Err(PREEMPTED);
            }
            if for_update {
                state.locked_keys.insert(key.clone());
            }
            Ok(read)
        })
    }

    async fn read(&self, key: Bytes, for_update: bool) -> Result<Option<Bytes>, Error> {
        let own_ops: Vec<_> =
            self.state().ops.iter().filter(|(written, _)| *written == key).cloned().collect();
        let is_overwritten = matches!(own_ops.first(), Some((_, Op::Put(_) | Op::Delete)));
        let read = match is_overwritten {
            true => ReadResult { value: None, version: Version::default() },
            false => self.read_cached(&key, for_update).await?,
        };
        if own_ops.is_empty() {
            return Ok(read.value);
        }
        let mut ops = own_ops;
        ops.push((key, Op::Get));
        let body = MiniTransaction { compares: Vec::new(), ops };
        let lookup = |_: &Bytes| (read.value.as_ref(), read.version);
        let planned = plan(&body, lookup).map_err(Error::Aborted)?;
        Ok(match planned.results.last() {
            Some(OpResult::Read(read)) => read.value.clone(),
            _ => None,
        })
    }

    fn state(&self) -> MutexGuard<'_, TxnState> {
        lock(&self.0.state)
    }

    async fn fetch(&self, key: &Bytes) -> Result<ReadResult, Error> {
        let shard = self.0.client.map().await?.shard_of(key);
        let request = ShardRequest::Query(vec![shard], Query::Read(vec![key.clone()]));
        self.0.read_one(request).await
    }

    /// Reads a key, and keeps others from writing it for a while.
    async fn fetch_for_update(&self, key: &Bytes) -> Result<ReadResult, Error> {
        let client = &self.0.client;
        let shard = client.map().await?.shard_of(key);
        let existing = self.state().id;
        let opened = match existing {
            Some(id) => id,
            None => client.store.open_txn().await?,
        };
        let id = {
            let mut state = self.state();
            let id = if state.is_finished { None } else { Some(*state.id.get_or_insert(opened)) };
            state.locked_shards.insert(shard);
            id
        };
        if existing.is_none() && id != Some(opened) {
            client.store.close_txn(opened); // Another read was faster, or the whole is over.
        }
        let query = Query::ReadForUpdate(id.ok_or(PREEMPTED)?, self.0.start_ts, vec![key.clone()]);
        self.0.read_one(ShardRequest::Query(vec![shard], query)).await
    }

    fn buffer(&self, key: impl Into<Bytes>, op: Op) {
        self.state().ops.push((key.into(), op));
    }

    /// Will set `key` to `value`.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.buffer(key, Op::Put(value.into()));
    }

    /// Will add `tail` to what `key` has then, without a look at it.
    pub fn append(&self, key: impl Into<Bytes>, tail: impl Into<Bytes>) {
        self.buffer(key, Op::Append(tail.into()));
    }

    /// Will add to the number that `key` is then, without a look at it; a sum outside the bounds fails
    /// the whole.
    pub fn add(&self, key: impl Into<Bytes>, delta: i64, (min, max): (i64, i64)) {
        self.buffer(key, Op::Add { delta, min, max });
    }

    /// Will remember at `key` the token of the lock under which this is done; the whole fails if
    /// somebody has been there under a later one.
    pub fn token(&self, key: impl Into<Bytes>, token: Token) {
        self.buffer(key, Op::Token(token));
    }

    /// Nothing of it will be written, whatever else it was about to do: what [`Client::run`] is told
    /// then counts all the same, and rests on what was so at one moment.
    pub fn cancel(&self) {
        self.state().is_canceled = true;
    }

    /// Will forget `key`.
    pub fn delete(&self, key: impl Into<Bytes>) {
        self.buffer(key, Op::Delete);
    }
}

impl OpenTxn {
    /// Gives up what it was about to do. Whether all that it has read was so at one moment.
    async fn abort_and_validate(self) -> Result<(), Error> {
        let state = self.0.0.finish();
        self.0.0.release_locks(state.id, state.locked_shards);
        self.0.0.validate(state.read_set).await
    }

    /// Makes everything happen at one moment, if all that was read is still the same. What each write
    /// was told, in their order.
    ///
    /// # Errors
    ///
    /// [`Error::Aborted`] if it is not; see [`Error`].
    pub fn commit(self) -> BoxFuture<'static, Result<Vec<OpResult>, Error>> {
        Box::pin(async move {
            let TxnState { id, locked_shards, read_set, version_checked, ops, is_canceled, .. } =
                self.0.0.finish();
            let inner = &self.0.0;
            let ops = if is_canceled { Vec::new() } else { ops };
            // Whoever was too late a few times has his turn among those who write.
            let needs_locks = inner.is_pessimistic
                && read_set.len() > 1
                && inner.client.fits_in_txn(read_set.keys()).await?;
            if ops.is_empty() && !needs_locks {
                inner.release_locks(id, locked_shards);
                return inner.validate(read_set).await.map(|()| Vec::new());
            }
            // Where there is nothing, the version tells of other keys as well.
            let to_compare = |(key, read): (Bytes, ReadResult)| match read.value {
                None if !version_checked.contains(&key) => (key, Compare::Absent),
                _ => (key, Compare::Version(read.version)),
            };
            let body =
                MiniTransaction { compares: read_set.into_iter().map(to_compare).collect(), ops };
            let deadline = inner.deadline.unwrap_or_else(|| Instant::now() + inner.client.timeout);
            let result = inner.client.attempt(body, inner.start_ts, deadline, id).await;
            if result == Err(Error::TooLarge) {
                inner.release_locks(id, locked_shards); // No shard has heard of its end.
            }
            result
        })
    }

    /// Writes nothing, and lets go of everything.
    pub fn abort(self) {}
}

impl Inner {
    async fn read_one(&self, request: ShardRequest) -> Result<ReadResult, Error> {
        match self.client.store.request(request).await? {
            ShardReply::QueryResult(QueryResult::Read(mut read)) if read.len() == 1 => {
                Ok(read.remove(0))
            }
            _ => Err(Error::Store(shardkv::Error::Malformed)),
        }
    }

    /// Whether everything that was read was so at one moment.
    fn validate(&self, read_set: BTreeMap<Bytes, ReadResult>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if read_set.len() < 2 {
                return Ok(());
            }
            let map = self.client.map().await?;
            match self.client.read_snapshot(SnapshotRead::validate(read_set, &map)).await {
                SnapshotReadResult::Values(_) => Ok(()),
                SnapshotReadResult::Contended => Err(PREEMPTED),
                _ => Err(Error::Store(shardkv::Error::Unreachable(String::new()))),
            }
        })
    }

    /// Takes the work done so far. A [`Txn`] that outlives this call takes no more locks.
    fn finish(&self) -> TxnState {
        std::mem::replace(
            &mut *lock(&self.state),
            TxnState { is_finished: true, ..TxnState::default() },
        )
    }

    /// Others may write what it had taken.
    fn release_locks(&self, id: Option<TxnId>, locked_shards: BTreeSet<ShardId>) {
        let Some(id) = id else { return };
        let (client, start_ts) = (self.client.clone(), self.start_ts);
        if tokio::runtime::Handle::try_current().is_err() {
            return client.store.close_txn(id); // What was taken is free again after a while.
        }
        spawn(Box::pin(async move {
            for shard in locked_shards {
                // Where it is not heard, what was taken is free again after a while.
                let request = ShardRequest::Query(
                    vec![shard],
                    Query::ReadForUpdate(id, start_ts, Vec::new()),
                );
                let _ = client.store.request(request).await;
            }
            client.store.close_txn(id);
        }));
    }
}

impl Drop for OpenTxn {
    fn drop(&mut self) {
        let state = self.0.0.finish();
        self.0.0.release_locks(state.id, state.locked_shards);
    }
}
