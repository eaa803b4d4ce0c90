//! Locking reads, with which transactions on a contended key wait in turn instead of retrying.
//!
//! The locks are in the leader's memory and can be lost, so the commit validates these reads too.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};

use super::{Inner, PREEMPTED, Txn, TxnState, is_unchanged, read_set::read_size};
use crate::{
    ShardId,
    client::{Error, UnusedId, lock},
    command::{Query, QueryResult},
    request::{ShardReply, ShardRequest},
    txn::TxnId,
};

/// A locking read that takes longer than this has probably waited for its lock. On a network with
/// a longer round trip, every transaction with two such reads checks its locks again.
const LOCK_WAIT_THRESHOLD: Duration = Duration::from_millis(1);

impl Txn {
    /// Like [`get`](Self::get), but also locks the key, which avoids retries under contention. The
    /// lock is best effort and expires if the transaction is idle. After a change of leader the
    /// value can be outdated, so rely on it only once the transaction has committed.
    ///
    /// # Errors
    ///
    /// If the key's group does not answer in time, or the key has changed since this transaction
    /// first read it.
    pub async fn get_for_update(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        self.read(key.into(), true).await
    }

    /// Asks the leader of the group that serves `shards` to lock and read `keys`.
    pub(super) async fn request_for_update(
        &self,
        shards: &[ShardId],
        keys: &[Bytes],
    ) -> Result<ShardReply, Error> {
        let client = &self.inner.client;
        let inner = &self.inner;
        let has_id = self.state().id.is_some();
        let opened = if has_id { None } else { Some(UnusedId::open(&client.store).await?) };
        let id = {
            // Meanwhile, the transaction may have ended, or a concurrent read may have set its id.
            let mut state = self.state();
            if !state.is_finished && state.id.is_none() {
                state.id = opened;
            }
            state.locked_shards.extend(shards);
            state.id().ok_or(PREEMPTED)?
        };
        let read = || {
            let query = Query::ReadForUpdate { id, start: inner.start(), keys: keys.to_vec() };
            inner.request(ShardRequest::Query(shards.to_vec(), query))
        };
        let clock_check = inner.clock_check.lock().await;
        let start = inner.start();
        if start.should_check {
            let reply = read().await?;
            if !matches!(reply, ShardReply::QueryResult(QueryResult::ClockBehind(_))) {
                lock(&inner.start).should_check = false;
                return Ok(reply);
            }
            *lock(&inner.start) = client.corrected(start).timestamp.into();
        }
        drop(clock_check);
        read().await
    }
}

impl Inner {
    /// Locks and reads the locked keys again, if older transactions may have taken them. Returns
    /// whether any value has changed; the read set then holds the new ones.
    pub(super) fn relock(&self) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async move {
            let (id, keys) = {
                let mut state = lock(&self.state);
                let has_waited = std::mem::take(&mut state.has_waited_with_locks);
                let Some(id) = state.id().filter(|_| has_waited) else { return Ok(false) };
                (id, Vec::from_iter(state.locked_keys.clone()))
            };
            let groups = self.keys_by_group(&keys).await?;
            let sent_at = self.client.now();
            let relock_in_group = async |(shards, keys): (Vec<ShardId>, Vec<Bytes>)| {
                let query = Query::ReadForUpdate { id, start: self.start(), keys: keys.clone() };
                match self.request(ShardRequest::Query(shards, query)).await {
                    Ok(ShardReply::QueryResult(QueryResult::Read(reads))) => {
                        keys.into_iter().zip(reads).collect::<Vec<_>>()
                    }
                    // The commit validates these keys in any case.
                    _ => Vec::new(),
                }
            };
            let fresh = join_all(groups.into_iter().map(relock_in_group)).await;
            let mut state = lock(&self.state);
            let mut has_changed = false;
            state.has_waited_with_locks = self.client.now().since(sent_at) > LOCK_WAIT_THRESHOLD;
            for (key, fresh) in fresh.into_iter().flatten() {
                if let Some(read) =
                    state.read_set.get_mut(&key).filter(|it| !is_unchanged(it, &fresh))
                {
                    *read = fresh;
                    has_changed = true;
                }
            }
            Ok(has_changed)
        })
    }

    /// Spawns a task that releases the locks taken by [`Txn::get_for_update`].
    pub(super) fn release_locks(&self, id: Option<TxnId>, locked_shards: BTreeSet<ShardId>) {
        let Some(id) = id else { return };
        let client = self.client.clone();
        let start = self.start();
        self.client.environment().spawn(Box::pin(async move {
            // An empty key list releases the locks in the whole group. If that fails, they expire with
            // their lease.
            let release = |shards: Vec<ShardId>| {
                let query = Query::ReadForUpdate { id, start, keys: Vec::new() };
                client.request(ShardRequest::Query(vec![shards[0]], query))
            };
            // All groups are asked at once, so that a silent group delays no other.
            let groups = client.store.group_by_owner(&Vec::from_iter(locked_shards));
            join_all(groups.into_iter().map(release)).await;
        }));
    }
}

impl TxnState {
    /// Records that `keys` were locked by a read that took `elapsed`.
    pub(super) fn note_locks(&mut self, keys: Vec<Bytes>, elapsed: Duration) {
        self.has_waited_with_locks |= !self.locked_keys.is_empty() && elapsed > LOCK_WAIT_THRESHOLD;
        self.locked_keys.extend(keys);
    }

    /// Returns the state with which a new attempt keeps the locks and their values.
    pub(super) fn into_locks(self) -> Self {
        let Self { id, locked_shards, locked_keys, mut read_set, has_waited_with_locks, .. } = self;
        read_set.retain(|key, _| locked_keys.contains(key));
        let read_bytes = read_set.iter().map(read_size).sum();
        Self {
            id,
            locked_shards,
            locked_keys,
            read_set,
            read_bytes,
            has_waited_with_locks,
            ..Self::default()
        }
    }
}
