//! Expiry in a group: an expired key is deleted like any other, unless a transaction has locked it.
//!
//! A key exists until a command deletes it, so all replicas agree. A read of an expired key waits
//! for that. The state machine knows no clock. The leader writes its time into each command that
//! sets a deadline, and logs a *tick* with its time when a deadline is reached. The tick deletes
//! the expired keys. Deadlines move with their keys, and keys expire only in served shards.
//!
//! A prepared transaction has promised that what it read stays unchanged, so even a read lock
//! delays an expiry. A busy key could be locked at every tick. A write or transaction therefore
//! first deletes those of its own keys that have expired.

use bytes::Bytes;
use shardkv::layer::Shard;
use table::{Timestamp, Write};
use txn2pc::layer::ShardTxns;

use crate::{Response, Store, store::Lower};

/// The maximum number of keys that one tick deletes.
pub const MAX_KEYS_PER_TICK: usize = 1000;

impl<P: Lower> Store<P> {
    /// Deletes up to [`MAX_KEYS_PER_TICK`] unlocked keys whose deadline is not after `now`.
    pub(crate) fn tick(&mut self, now: Timestamp) -> Response {
        self.now = Some(now);
        let expired = self.group().served_shards().flat_map(|(_, shard)| {
            let expired =
                shard.table().deadlines().take_while(move |(deadline, _)| *deadline <= now);
            expired.map(|(_, key)| key).filter(|key| !shard.attachment.locks.is_locked(key))
        });
        self.delete(expired.take(MAX_KEYS_PER_TICK).cloned().collect());
        Response::Ok
    }

    /// Deletes those of `keys` that have expired and are unlocked.
    pub(crate) fn delete_expired_keys<'a>(&mut self, keys: impl IntoIterator<Item = &'a Bytes>) {
        let Some(now) = self.now else { return };
        self.delete(
            keys.into_iter().filter(|key| self.is_key_expired(key, now)).cloned().collect(),
        );
    }

    /// Returns whether `key` is served and unlocked, and its deadline is not after `now`.
    pub(crate) fn is_key_expired(&self, key: &[u8], now: Timestamp) -> bool {
        let Some(shard) = self.group().shard_for_key(key) else { return false };
        let deadline = shard.table().get(key).and_then(|entry| entry.deadline);
        deadline.is_some_and(|deadline| deadline <= now) && !shard.attachment.locks.is_locked(key)
    }

    pub(super) fn delete(&mut self, keys: Vec<Bytes>) {
        for key in &keys {
            self.participant.borrow_mut().write_if_unlocked(key, &Write::Delete);
        }
    }

    /// Returns the time at which a tick would next have an effect.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        if self.is_paused() {
            return None;
        }
        let now = self.now?;
        self.group().served_shards().filter_map(|(_, shard)| next_deadline(shard, now)).min()
    }
}

/// Returns the earliest deadline in `shard`, except those of locked keys that had expired at `now`
/// already. Another tick would not delete these keys.
fn next_deadline(shard: &Shard<ShardTxns>, now: Timestamp) -> Option<Timestamp> {
    for (deadline, key) in shard.table().deadlines() {
        if *deadline > now || !shard.attachment.locks.is_locked(key) {
            return Some(*deadline);
        }
    }
    None
}

/// Returns whether a key has a deadline, or gets one from a prepared transaction.
pub(super) fn has_deadlines(shard: &Shard<ShardTxns>) -> bool {
    let mut writes = shard.attachment.intents.values().flat_map(|intent| &intent.writes);
    shard.table().deadlines().next().is_some()
        || writes.any(|(_, write)| {
            matches!(write, Write::Set { deadline: Some(_), .. } | Write::Deadline(Some(_)))
        })
}
