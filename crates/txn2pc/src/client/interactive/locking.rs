//! Locking reads, with which transactions on a contended key wait in turn instead of retrying.
//!
//! The locks are in the leader's memory and can be lost, so the commit validates these reads too.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};

use super::{
    Inner, PREEMPTED, Txn, TxnState, is_unchanged,
    read_set::{ReadKind, read_size},
};
use crate::{
    ShardId,
    client::{Error, UnusedId},
    command::{Query, QueryResult, TxnStart},
    request::{ShardReply, ShardRequest},
    txn::{ReadResult, TxnId},
};

/// A locking read that takes longer than this has probably waited for its lock. On a network with
/// a longer round trip, every transaction with two such reads checks its locks again.
const LOCK_WAIT_THRESHOLD: Duration = Duration::from_millis(1);

/// What [`Inner::relock`] has found out about the locked keys.
pub(super) enum Relocked {
    /// No change was seen. The commit still validates every key.
    Unchanged,
    /// A key has changed, so the commit would fail. The read set now has the new values.
    Changed,
}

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
        self.read(key.into(), ReadKind::Locking).await
    }

    /// Like [`get_many_stored`](Self::get_many_stored), but also locks the keys, as
    /// [`get_for_update`](Self::get_for_update) does.
    ///
    /// # Errors
    ///
    /// As for [`get_many_stored`](Self::get_many_stored).
    pub async fn get_many_stored_for_update(
        &self,
        keys: Vec<Bytes>,
    ) -> Result<Vec<ReadResult>, Error> {
        self.read_stored(keys, ReadKind::Locking).await
    }

    /// Asks the leader of the group that serves `shards` to lock and read `keys`.
    pub(super) async fn request_for_update(
        &self,
        shards: &[ShardId],
        keys: &[Bytes],
    ) -> Result<ShardReply, Error> {
        // A leader grants locks to an id, so the first locking read opens the transaction's id.
        let store = &self.inner.client.store;
        let has_id = self.state().id.is_some();
        let opened = if has_id { None } else { Some(UnusedId::open(store).await?) };

        let id = {
            // Meanwhile, the transaction may have ended, or a concurrent read may have set its id.
            let mut state = self.state();
            if !state.is_finished && state.id.is_none() {
                state.id = opened;
            }
            // The shards are noted before the request is sent, so that an abort releases their locks
            // even if the reply never arrives.
            state.locked_shards.extend(shards);
            state.id().ok_or(PREEMPTED)?
        };

        self.inner.lock_with_checked_start(id, shards, keys).await
    }
}

impl Inner {
    /// Sends a locking read, and corrects the start timestamp if the leader refuses it.
    ///
    /// Wound-wait needs the same timestamp in all groups. If two first reads ran at once, one group
    /// could lock keys under the old timestamp while another group refuses that timestamp. So further
    /// locking reads wait at `clock_check` until one leader has answered the first.
    async fn lock_with_checked_start(
        &self,
        id: TxnId,
        shards: &[ShardId],
        keys: &[Bytes],
    ) -> Result<ShardReply, Error> {
        let clock_check = self.clock_check.lock().await;
        let start = self.start();
        if start.should_check {
            let reply = self.lock_keys(id, shards, keys).await?;
            if !matches!(reply, ShardReply::QueryResult(QueryResult::ClockBehind(_))) {
                // The timestamp is now final. It only gets older, so no later leader may check it.
                self.start.lock().should_check = false;
                return Ok(reply);
            }

            // The leader has locked nothing, and its reply has told the client how slow its clock is.
            // The corrected timestamp is final too.
            let timestamp = self.client.corrected(start).timestamp;
            *self.start.lock() = TxnStart { timestamp, should_check: false };
        }
        drop(clock_check);

        self.lock_keys(id, shards, keys).await
    }

    /// Sends one locking read to the group that serves `shards`.
    async fn lock_keys(
        &self,
        id: TxnId,
        shards: &[ShardId],
        keys: &[Bytes],
    ) -> Result<ShardReply, Error> {
        let query = Query::ReadForUpdate { id, start: self.start(), keys: keys.to_vec() };
        self.request(ShardRequest::Query(shards.to_vec(), query)).await
    }

    /// Locks and reads the locked keys again, if older transactions may have taken them.
    ///
    /// Suppose that this transaction has locked `a`, and then waits for `b`. Meanwhile an older
    /// transaction may take `a` away and change it, and the leader does not tell the loser. Reading
    /// `a` again shows the change without the log entry that a failed commit would cost.
    pub(super) fn relock(&self) -> BoxFuture<'_, Result<Relocked, Error>> {
        Box::pin(async move {
            let keys: Vec<Bytes>;
            let id = {
                let mut state = self.state.lock();
                if !state.has_waited_with_locks {
                    return Ok(Relocked::Unchanged);
                }
                state.has_waited_with_locks = false;
                keys = state.locked_keys.iter().cloned().collect();
                state.id()
            };
            let Some(id) = id else { return Ok(Relocked::Unchanged) };

            let groups = self.keys_by_group(&keys).await?;
            let sent_at = self.client.now();
            let requests =
                groups.into_iter().map(|(shards, keys)| self.relock_in_group(id, shards, keys));
            let fresh_reads = join_all(requests).await;

            // These requests may have waited too. If `Client::run` begins another attempt with the
            // same locks, that attempt must then repeat this check.
            let mut state = self.state.lock();
            state.has_waited_with_locks = self.client.now().since(sent_at) > LOCK_WAIT_THRESHOLD;
            Ok(state.replace_changed_reads(fresh_reads.into_iter().flatten()))
        })
    }

    /// Locks `keys` again in one group, and returns each key with its current value.
    ///
    /// After a failure the result is empty. That is safe, because the commit validates the keys anyway.
    async fn relock_in_group(
        &self,
        id: TxnId,
        shards: Vec<ShardId>,
        keys: Vec<Bytes>,
    ) -> Vec<(Bytes, ReadResult)> {
        match self.lock_keys(id, &shards, &keys).await {
            Ok(ShardReply::QueryResult(QueryResult::Read(reads))) => {
                keys.into_iter().zip(reads).collect()
            }
            _ => Vec::new(),
        }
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
            let shards: Vec<ShardId> = locked_shards.into_iter().collect();
            let groups = client.store.group_by_owner(&shards);
            join_all(groups.into_iter().map(release)).await;
        }));
    }
}

impl TxnState {
    /// Records that `keys` were locked by a read that took `elapsed`.
    pub(super) fn note_locks(&mut self, keys: Vec<Bytes>, elapsed: Duration) {
        if !self.locked_keys.is_empty() && elapsed > LOCK_WAIT_THRESHOLD {
            self.has_waited_with_locks = true;
        }
        self.locked_keys.extend(keys);
    }

    /// Replaces each read in the read set that differs from its fresh read.
    fn replace_changed_reads(
        &mut self,
        fresh_reads: impl Iterator<Item = (Bytes, ReadResult)>,
    ) -> Relocked {
        let mut relocked = Relocked::Unchanged;
        for (key, fresh) in fresh_reads {
            if let Some(read) = self.read_set.get_mut(&key)
                && !is_unchanged(read, &fresh)
            {
                *read = fresh;
                relocked = Relocked::Changed;
            }
        }
        relocked
    }

    /// Returns the state with which a new attempt keeps the locks and their values.
    pub(super) fn into_locks(self) -> Self {
        let Self { id, locked_shards, locked_keys, mut read_set, has_waited_with_locks, .. } = self;
        read_set.retain(|key, _| locked_keys.contains(key));
        let read_bytes = read_set.iter().map(|(key, read)| read_size(key, read)).sum();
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
