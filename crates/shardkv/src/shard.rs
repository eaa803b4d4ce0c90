//! The state of one shard: its keys with their versions, and its clients' sessions.
//!
//! All of it migrates together and is independent of the owning group. Each write to the shard gets the
//! next version, and a key has the version of its last write.

use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use table::{Table, Version, Write};

use crate::{attachment::Attachment, production::load::OpCounter, session::ShardSessions};

/// One partition of the key space, and the unit of migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard<A = ()> {
    /// The keys. Their versions go on from those at earlier owners.
    pub(crate) table: Table,
    pub(crate) sessions: ShardSessions<kvpaxos::Response>,
    /// The state of a higher layer.
    pub attachment: A,
    pub(crate) changes: ChangeTracker,
    #[serde(skip)]
    pub(crate) op_count: OpCounter,
    /// Only an incoming shard has any, and they are stored with its phase.
    #[serde(skip)]
    pub(crate) reserved_bytes: u64,
}

impl<A: Attachment> Shard<A> {
    /// Returns the keys and what is stored under them.
    #[must_use]
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the responses to the writes that may be repeated.
    #[must_use]
    pub fn sessions(&self) -> &ShardSessions<kvpaxos::Response> {
        &self.sessions
    }

    /// Returns the version of the latest write.
    #[must_use]
    pub fn last_version(&self) -> Version {
        self.table.last_version()
    }

    /// Changes a key without a session, for a higher layer that detects duplicates itself.
    pub fn write(&mut self, key: &[u8], write: &Write) {
        self.changes.track(&mut self.table, key, |table| table.write(key, write));
    }

    /// Changes the table, but none of its keys. Returns the bytes that `TrimHistory` has freed.
    pub fn update_table(&mut self, update: TableUpdate) -> usize {
        match update {
            TableUpdate::StartHistory => {
                self.table.start_history();
            }
            TableUpdate::DiscardHistory(version) => self.table.discard_history(version),
            TableUpdate::TrimHistory(max_bytes) => return self.table.trim_history(max_bytes),
            TableUpdate::SkipTo(version) => self.table.skip_to(version),
            TableUpdate::RestartCopy if self.changes.since.is_some() => {
                self.changes.start(self.last_version());
            }
            TableUpdate::RestartCopy => {}
        }
        0
    }

    /// Counts an operation toward the load that the group reports to the shardmaster.
    pub fn count_operation(&self) {
        self.op_count.increment();
    }

    /// Formats all migrating state in a canonical order, so that tests can compare two copies.
    ///
    /// It leaves out what only `expired` clients needed, which a new owner may discard at once or later.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn debug_dump(&self, expired: shardmaster::ExpiredClients) -> String {
        let Self { table, mut sessions, mut attachment, .. } = self.clone();
        sessions.expire(expired, crate::session::keep_none);
        attachment.expire_clients(expired);
        format!("table: {table:?}, sessions: {sessions:?}, attachment: {attachment:?}")
    }

    /// Removes at most `max_keys` keys from a dropped shard and returns the number of bytes freed.
    pub(crate) fn free(&mut self, max_keys: usize) -> u64 {
        self.changes = ChangeTracker::default();
        let freed = self.table.free(max_keys);
        if self.table.is_empty() {
            *self = Self::default();
        }
        freed
    }
}

/// A change of a shard's table that affects no key. A key changes only by a write, which a migration tracks.
#[derive(Clone, Copy, Debug)]
pub enum TableUpdate {
    /// See [`Table::start_history`].
    StartHistory,
    /// See [`Table::discard_history`].
    DiscardHistory(Version),
    /// See [`Table::trim_history`].
    TrimHistory(usize),
    /// See [`Table::skip_to`].
    SkipTo(Version),
    /// Forgets which keys of an outgoing shard have changed. Its new owner has to start over.
    RestartCopy,
}

/// The keys written or deleted since the shard began to migrate. The default tracks nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeTracker {
    /// The shard's last version when tracking began. `None` while the shard is not migrating.
    pub(crate) since: Option<Version>,
    /// The changed keys, by the version of their last change.
    #[serde(deserialize_with = "table::read_collection::<_, (Version, Bytes), _>")]
    changed: OrdMap<Version, Bytes>,
    /// The deleted keys, with the version of their deletion.
    #[serde(deserialize_with = "table::read_collection::<_, (Bytes, Version), _>")]
    pub(crate) deleted: OrdMap<Bytes, Version>,
    /// The memory of the entries of both maps.
    pub(crate) bytes: usize,
}

/// The memory of an entry in a map of the [`ChangeTracker`] in bytes, without its key.
const TRACKED_KEY_BYTES: usize = 112;

/// How far the number of tracked deletions may exceed the number of live keys. Beyond this the
/// tracker is reset and the copy restarts.
const MAX_EXCESS_DELETIONS: usize = 65_536;

impl ChangeTracker {
    /// Starts or restarts tracking the changes after `version`.
    pub(crate) fn start(&mut self, version: Version) {
        *self = Self { since: Some(version), ..Self::default() };
    }

    /// Calls `write`, which may change only `key`, and notes the change if the shard is migrating.
    pub(crate) fn track<T>(
        &mut self,
        table: &mut Table,
        key: &[u8],
        write: impl FnOnce(&mut Table) -> T,
    ) -> T {
        if self.since.is_none() {
            return write(table);
        }

        let version_before = table.last_version();
        let old_version = table.get(key).map(|entry| entry.version);
        let result = write(table);

        let has_changed = table.last_version() > version_before;
        if has_changed {
            let is_deleted = table.last_deletion() > version_before;
            self.record(key, old_version, table.last_version(), is_deleted);
        }

        // A client that creates and deletes ever new keys must not make the tracker grow forever.
        if self.deleted.len() > table.len() + MAX_EXCESS_DELETIONS {
            self.start(table.last_version());
        }
        result
    }

    /// Returns the keys whose last change is later than `version`, oldest first.
    pub(crate) fn after(&self, version: Version) -> impl Iterator<Item = (&Version, &Bytes)> {
        self.changed.range((Excluded(version), Unbounded))
    }

    /// Notes that `key` has changed at version `new`. `old` is its version before, if it existed.
    fn record(&mut self, key: &[u8], old: Option<Version>, new: Version, is_deleted: bool) {
        let entries_before = self.changed.len() + self.deleted.len();

        // Only the last change of a key is kept. The table no longer knows the version of a deleted
        // key, so that version comes from `deleted`.
        if let Some(old) = old.or_else(|| self.deleted.remove(key)) {
            self.changed.remove(&old);
        }
        if is_deleted {
            self.deleted.insert(Bytes::copy_from_slice(key), new);
        }
        self.changed.insert(new, Bytes::copy_from_slice(key));

        // Only entries of this key have come or gone.
        let entry_bytes = TRACKED_KEY_BYTES + key.len();
        self.bytes += (self.changed.len() + self.deleted.len()) * entry_bytes;
        self.bytes -= entries_before * entry_bytes;
    }
}
