//! Expiry in a group: a due key is deleted like any other, unless a transaction has locked it.
//!
//! The group's time is that of its latest tick, or write of a deadline; see [`kvpaxos::Expiry`].
//! Deadlines move with their keys, and keys expire only in served shards.
//!
//! A prepared transaction has promised that what it read stays unchanged, so even a read lock
//! delays an expiry. A busy key could be locked at every tick. A transaction therefore first
//! deletes those of its own keys that are due.

use bytes::Bytes;
use kvpaxos::{MAX_KEYS_PER_TICK, Timestamp, Write};

use super::Group;
use crate::{MiniTransaction, Response, Shard};

impl Group {
    /// Deletes up to [`MAX_KEYS_PER_TICK`] unlocked keys whose deadline is not after `now`.
    pub(crate) fn tick(&mut self, now: Timestamp) -> Response {
        self.now = Some(now);
        let due = self.served_shards().flat_map(|(_, shard)| {
            let due = shard.table.deadlines().take_while(move |(deadline, _)| *deadline <= now);
            due.map(|(_, key)| key).filter(|key| !shard.locks.is_locked(key))
        });
        let deletes = due.take(MAX_KEYS_PER_TICK).map(|key| (key.clone(), Write::Delete));
        self.apply_writes(&Vec::from_iter(deletes));
        Response::Ok
    }

    /// Deletes the keys of `body` that are due and unlocked.
    pub(crate) fn delete_due_keys(&mut self, body: &MiniTransaction) {
        let Some(now) = self.now else { return };
        let is_due = |key: &&Bytes| {
            self.shard_for_key(key).is_some_and(|shard| {
                shard.get(key).deadline.is_some_and(|deadline| deadline <= now)
                    && !shard.locks.is_locked(key)
            })
        };
        let deletes = body.keys().filter(is_due).map(|key| (key.clone(), Write::Delete));
        self.apply_writes(&Vec::from_iter(deletes));
    }

    /// Returns the time at which a tick would next have an effect.
    pub(crate) fn next_due(&self) -> Option<Timestamp> {
        let now = self.now.filter(|_| !self.is_paused())?;
        let earliest = |(_, shard): (_, &Shard)| {
            let mut deadlines = shard.table.deadlines();
            deadlines.find(|(due, key)| *due > now || !shard.locks.is_locked(key)).map(|it| it.0)
        };
        self.served_shards().filter_map(earliest).min()
    }
}

impl Shard {
    /// Returns whether a key has a deadline, or gets one from a prepared transaction.
    pub(super) fn has_deadlines(&self) -> bool {
        let mut writes = self.intents.values().flat_map(|intent| &intent.writes);
        self.table.deadlines().next().is_some()
            || writes.any(|(_, it)| matches!(it, Write::Set(_, Some(_)) | Write::Deadline(Some(_))))
    }
}
