//! The state of one shard: keys, versions, sessions, prepared transactions and their locks.
//!
//! All of it migrates together and is independent of the owning group. The shard's *clock* counts
//! its writes, and a key's version is the clock at its last write.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use imbl::OrdMap;
use kvpaxos::{Entry, Table, Version, Write};
use serde::{Deserialize, Serialize};

use crate::{
    TxnId,
    participant::{Intent, KeyLocks},
    session::ShardSessions,
    txn::StoredValue,
};

/// The keys written or deleted since the shard began to migrate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeTracker {
    /// The shard's clock when tracking began.
    pub(crate) since: Version,
    /// The changed keys, by the version of their last change.
    #[serde(deserialize_with = "kvpaxos::read_collection::<_, (Version, Bytes), _>")]
    changed: OrdMap<Version, Bytes>,
    /// The deleted keys, with the version of their deletion.
    #[serde(deserialize_with = "kvpaxos::read_collection::<_, (Bytes, Version), _>")]
    deleted: OrdMap<Bytes, Version>,
}

/// How far the number of tracked deletions may exceed the number of live keys. Beyond this the
/// tracker is reset and the copy restarts.
const MAX_EXCESS_DELETIONS: usize = 65_536;

impl ChangeTracker {
    /// Returns the keys whose last change is later than `version`, oldest first.
    pub(crate) fn after(&self, version: Version) -> impl Iterator<Item = (&Version, &Bytes)> {
        self.changed.range((Excluded(version), Unbounded))
    }

    fn record(&mut self, key: &Bytes, old: Option<Version>, new: Version, is_deleted: bool) {
        if let Some(old) = old.or_else(|| self.deleted.remove(key)) {
            self.changed.remove(&old);
        }
        if is_deleted {
            self.deleted.insert(key.clone(), new);
        }
        self.changed.insert(new, key.clone());
    }
}

/// Counts operations since the replica started. It is not replicated state, so all
/// counters compare equal.
#[derive(Debug, Default)]
pub(crate) struct OpCounter(AtomicU64);

impl OpCounter {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Clone for OpCounter {
    fn clone(&self) -> Self {
        Self(AtomicU64::new(self.total()))
    }
}

impl PartialEq for OpCounter {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for OpCounter {}

/// One partition of the key space, and the unit of migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// The keys. Its clock also counts the writes at earlier owners.
    pub(crate) table: Table,
    /// The records that deduplicate requests and store votes.
    pub sessions: ShardSessions,
    pub(crate) intents: BTreeMap<TxnId, Intent>,
    pub(crate) locks: KeyLocks,
    /// `Some` once the shard has begun to migrate away.
    pub(crate) changes: Option<ChangeTracker>,
    #[serde(skip)]
    pub(crate) op_count: OpCounter,
}

impl Shard {
    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns the version of the latest write.
    #[must_use]
    pub fn clock(&self) -> Version {
        self.table.clock()
    }

    /// Returns whether the shard has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Returns the keys and what is stored under them.
    #[must_use]
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the prepared transactions.
    pub fn intents(&self) -> impl Iterator<Item = (&TxnId, &Intent)> {
        self.intents.iter()
    }

    /// Formats all migrating state in a canonical order, so that tests can compare two copies.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn debug_dump(&self) -> String {
        let Self { table, sessions, intents, locks, .. } = self;
        format!("{table:?} {sessions:?} {intents:?} {locks:?}")
    }

    /// Returns what is stored under `key`, ignoring locks.
    ///
    /// A missing key has the version of the shard's last deletion. That lets validation notice a
    /// key that was created and deleted between two reads.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> StoredValue<'_> {
        match self.table.get(key) {
            Some(Entry { value, version, deadline }) => {
                StoredValue { value: Some(value), version: *version, deadline: *deadline }
            }
            None => StoredValue { version: self.table.last_deletion(), ..StoredValue::default() },
        }
    }

    /// Applies a write, and notes it for a migration. Deleting a missing key has no effect.
    pub(crate) fn write(&mut self, key: &Bytes, write: &Write) {
        let old = self.changes.as_ref().and_then(|_| Some(self.table.get(key)?.version));
        if self.table.write(key, write)
            && let Some(changes) = &mut self.changes
        {
            changes.record(key, old, self.table.clock(), *write == Write::Delete);
            if changes.deleted.len() > self.table.len() + MAX_EXCESS_DELETIONS {
                self.track_changes();
            }
        }
    }

    /// Starts or restarts tracking changes for a migration.
    pub(crate) fn track_changes(&mut self) {
        self.changes = Some(ChangeTracker { since: self.clock(), ..ChangeTracker::default() });
    }

    /// Stores an intent and locks its keys.
    pub(crate) fn prepare(&mut self, id: TxnId, intent: Intent) {
        self.locks.acquire(id, &intent);
        self.intents.insert(id, intent);
    }

    /// Removes a transaction's intent and releases its locks.
    pub(crate) fn release(&mut self, id: TxnId) -> Option<Intent> {
        let intent = self.intents.remove(&id)?;
        self.locks.release(id, &intent);
        Some(intent)
    }

    /// Removes at most `max_keys` keys from a dropped shard and returns the number of bytes freed.
    pub(crate) fn free(&mut self, max_keys: usize) -> u64 {
        self.changes = None;
        let freed = self.table.free(max_keys);
        if self.table.is_empty() {
            *self = Self::default();
        }
        freed
    }
}
