//! Reads keys into a transaction's read set, with one request for each group.
//!
//! The *read set* holds what the transaction has read of each key. A second read of a key is answered
//! from the read set, so the transaction sees one value for each key. If a key must be fetched again,
//! for example to lock it, and has changed meanwhile, this attempt of the transaction fails at once,
//! because its commit would fail.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};

use super::{PREEMPTED, Txn, TxnState, check_read_size, is_unchanged};
use crate::{
    ShardId,
    client::Error,
    command::{Query, QueryResult},
    request::{ShardReply, ShardRequest},
    txn::{MAX_OPERATIONS, ReadResult},
};

/// The maximum size of the keys and values that one transaction reads.
const MAX_READ_SET_BYTES: usize = 8 << 20;

/// How a key is read, and what happens to an earlier read of it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadKind {
    /// Linearizable, and with a version. An earlier read stays.
    Plain,
    /// Like `Plain`, but it replaces the earlier read, and fails if that is outdated.
    Repeated,
    /// Locks the key, and fails if an earlier read is outdated.
    Locking,
}

impl Txn {
    /// Reads `keys` through the read set, so that repeated reads return the same values.
    pub(super) async fn read_cached(
        &self,
        keys: &[Bytes],
        kind: ReadKind,
    ) -> Result<Vec<ReadResult>, Error> {
        let missing = self.state().missing_keys(keys, kind);
        self.fetch(&missing, kind).await?;
        self.state().cached(keys)
    }

    /// [Repeats](ReadKind::Repeated) the selected reads.
    pub(super) async fn read_again_if(
        &self,
        is_selected: impl Fn(&ReadResult) -> bool,
    ) -> Result<(), Error> {
        let mut keys = Vec::new();
        for (key, read) in &self.state().read_set {
            if is_selected(read) {
                keys.push(key.clone());
            }
        }
        self.fetch(&keys, ReadKind::Repeated).await
    }

    /// Reads `keys` from their groups into the read set.
    pub(super) fn fetch<'a>(
        &'a self,
        keys: &'a [Bytes],
        kind: ReadKind,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            if keys.is_empty() {
                return Ok(());
            }
            check_read_size(keys.iter())?;

            let groups = self.inner.keys_by_group(keys).await?.into_iter();
            let fetches = groups.map(|(shards, keys)| self.fetch_from_group(shards, keys, kind));
            try_join_all(fetches).await?;
            Ok(())
        })
    }

    /// Reads `keys`, which are in the `shards` of one group, into the read set.
    async fn fetch_from_group(
        &self,
        shards: Vec<ShardId>,
        keys: Vec<Bytes>,
        kind: ReadKind,
    ) -> Result<(), Error> {
        let sent_at = self.inner.client.now();
        let reply = match kind {
            ReadKind::Locking => self.request_for_update(&shards, &keys).await?,
            ReadKind::Plain | ReadKind::Repeated => {
                self.inner.request(ShardRequest::Query(shards, Query::Read(keys.clone()))).await?
            }
        };

        match reply {
            ShardReply::QueryResult(QueryResult::Read(reads)) if reads.len() == keys.len() => {
                let mut state = self.state();
                for (key, read) in keys.iter().zip(reads) {
                    state.record(key, read, kind)?;
                }
                if kind == ReadKind::Locking {
                    state.note_locks(keys, self.inner.client.now().since(sent_at));
                }
                Ok(())
            }
            // The result is too large, or the keys are now in several groups. Read one half after the
            // other, because a leader queues only one request of a transaction.
            ShardReply::QueryResult(QueryResult::TooLarge) | ShardReply::Split
                if keys.len() > 1 =>
            {
                let (first, second) = keys.split_at(keys.len() / 2);
                self.fetch(first, kind).await?;
                self.fetch(second, kind).await
            }
            // Writers have kept the read from finishing, so this attempt of the transaction fails. A
            // later attempt locks the keys, and so queues with those writers.
            ShardReply::QueryResult(QueryResult::Blocked(_)) => {
                self.state().is_stale = true;
                Err(PREEMPTED)
            }
            _ => Err(Error::Store(shardkv::Error::Malformed)),
        }
    }
}

impl TxnState {
    /// Returns those of `keys` that a read of this kind must fetch, sorted and without duplicates.
    fn missing_keys(&self, keys: &[Bytes], kind: ReadKind) -> Vec<Bytes> {
        let mut missing = BTreeSet::new();
        for key in keys {
            // A key that was read without a lock must be fetched again to get the lock.
            let is_cached = if kind == ReadKind::Locking {
                self.locked_keys.contains(key)
            } else {
                self.read_set.contains_key(key)
            };
            if !is_cached {
                missing.insert(key.clone());
            }
        }
        missing.into_iter().collect()
    }

    /// Returns the reads of `keys`, which are fetched. Fails if the transaction has ended since.
    pub(super) fn cached(&self, keys: &[Bytes]) -> Result<Vec<ReadResult>, Error> {
        keys.iter().map(|key| self.read_set.get(key).cloned().ok_or(PREEMPTED)).collect()
    }

    /// Enters a fetched value into the read set. [`ReadKind`] says what happens to an earlier read.
    fn record(&mut self, key: &Bytes, fresh: ReadResult, kind: ReadKind) -> Result<(), Error> {
        match self.read_set.get_mut(key) {
            // The commit would fail.
            Some(read) if kind != ReadKind::Plain && !is_unchanged(read, &fresh) => {
                self.is_stale = true;
                return Err(PREEMPTED);
            }
            Some(read) if kind == ReadKind::Repeated => *read = fresh,
            Some(_) => {}
            None => {
                let bytes = self.read_bytes + read_size(key, &fresh);
                if bytes > MAX_READ_SET_BYTES || self.read_set.len() == MAX_OPERATIONS {
                    return Err(Error::TooLarge);
                }
                self.read_bytes = bytes;
                self.read_set.insert(key.clone(), fresh);
            }
        }
        Ok(())
    }
}

/// Returns the size of a key and its value.
pub(super) fn read_size(key: &Bytes, read: &ReadResult) -> usize {
    key.len() + read.value.as_ref().map_or(0, Bytes::len)
}
