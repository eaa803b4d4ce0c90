//! The state of one shard: keys, versions, sessions, prepared transactions and their locks.
//!
//! All of it migrates together and is independent of the owning group. The shard's *clock* counts
//! its writes, and a key's version is the clock at its last write.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::Bound::{Excluded, Unbounded},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use kvpaxos::Version;
use paxosrsm::PagedMap;
use serde::{Deserialize, Serialize};

use crate::{
    TxnId,
    participant::{Intent, KeyLocks},
    session::ShardSessions,
    txn::{StoredValue, Write, append_bytes},
};

/// The keys written or deleted since the shard began to migrate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeTracker {
    /// The shard's clock when tracking began.
    pub(crate) since: Version,
    /// The changed keys, by the version of their last change, in pages of consecutive versions.
    pages: BTreeMap<u64, ChangePage>,
    /// The deleted keys, with the version of their deletion.
    deleted: PagedMap<Version>,
}

/// How far the number of tracked deletions may exceed the number of live keys. Beyond this the
/// tracker is reset and the copy restarts.
const MAX_EXCESS_DELETIONS: usize = 65_536;

const VERSIONS_PER_PAGE: u64 = 1024;

/// The changed keys in one range of versions. Copy-on-write, so that taking a snapshot is cheap.
type ChangePage = Arc<BTreeMap<Version, Bytes>>;

impl ChangeTracker {
    /// Returns the keys whose last change is later than `version`, oldest first.
    pub(crate) fn after(&self, version: Version) -> impl Iterator<Item = (&Version, &Bytes)> {
        let pages = self.pages.range(version.0 / VERSIONS_PER_PAGE..);
        pages.flat_map(move |(_, page)| page.range((Excluded(version), Unbounded)))
    }

    fn record(
        &mut self,
        key: &Bytes,
        old_version: Option<Version>,
        new_version: Version,
        is_deleted: bool,
    ) {
        if let Some(old_version) = old_version.or_else(|| self.deleted.swap_remove(key))
            && let Entry::Occupied(mut page) = self.pages.entry(old_version.0 / VERSIONS_PER_PAGE)
        {
            Arc::make_mut(page.get_mut()).remove(&old_version);
            if page.get().is_empty() {
                page.remove();
            }
        }
        if is_deleted {
            self.deleted.insert(key.clone(), new_version);
        }
        let page = self.pages.entry(new_version.0 / VERSIONS_PER_PAGE).or_default();
        Arc::make_mut(page).insert(new_version, key.clone());
    }
}

/// Counts a shard's operations since the replica started. It is not replicated state, so all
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
    pub(crate) entries: PagedMap<(Bytes, Version)>,
    /// The number of writes, including those at earlier owners. It is also the latest version.
    pub(crate) clock: Version,
    /// The version of the last deletion, which every missing key reports as its own. It lets
    /// validation notice a key that was created and deleted between two reads.
    pub(crate) last_deletion: Version,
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
        self.entries.len()
    }

    /// Returns the version of the latest write.
    #[must_use]
    pub fn clock(&self) -> Version {
        self.clock
    }

    /// Returns whether the shard has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the prepared transactions.
    pub fn intents(&self) -> impl Iterator<Item = (&TxnId, &Intent)> {
        self.intents.iter()
    }

    /// Formats all migrating state in a canonical order, so that tests can compare two copies.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn debug_dump(&self) -> String {
        let entries: BTreeMap<_, _> = self.entries.iter().collect();
        let Self { clock, last_deletion, sessions, intents, locks, .. } = self;
        format!("{clock:?} {last_deletion:?} {entries:?} {sessions:?} {intents:?} {locks:?}")
    }

    /// Returns the value and version of `key`, ignoring locks.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> StoredValue<'_> {
        self.entries
            .get(key)
            .map_or((None, self.last_deletion), |(value, version)| (Some(value), *version))
    }

    /// Applies a write and advances the clock. Deleting a missing key has no effect.
    pub(crate) fn write(&mut self, key: &Bytes, write: Write) {
        let new_version = Version(self.clock.0 + 1);
        let is_deleted = write == Write::Delete;
        let old_version = match write {
            Write::Delete => {
                let Some((_, old_version)) = self.entries.swap_remove(key) else { return };
                self.last_deletion = new_version;
                Some(old_version)
            }
            Write::Set(value) => {
                let old = self.entries.insert(key.clone(), (value, new_version));
                old.map(|(_, old_version)| old_version)
            }
            Write::Append(tail) => match self.entries.get_mut(key) {
                Some((value, version)) => {
                    *value = append_bytes(std::mem::take(value), &tail);
                    Some(std::mem::replace(version, new_version))
                }
                None => {
                    self.entries.insert(key.clone(), (tail, new_version));
                    None
                }
            },
        };
        self.clock = new_version;
        if let Some(changes) = &mut self.changes {
            changes.record(key, old_version, new_version, is_deleted);
            if changes.deleted.len() > self.entries.len() + MAX_EXCESS_DELETIONS {
                self.track_changes();
            }
        }
    }

    /// Starts or restarts tracking changes for a migration.
    pub(crate) fn track_changes(&mut self) {
        self.changes = Some(ChangeTracker { since: self.clock, ..ChangeTracker::default() });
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
        let removed = std::iter::from_fn(|| self.entries.pop()).take(max_keys);
        let freed = removed.map(|(key, (value, _))| (key.len() + value.len()) as u64).sum();
        if self.entries.is_empty() {
            *self = Self::default();
        }
        freed
    }
}
