//! The key/value state machine.
//!
//! Every write takes the next version from one counter, so a version never repeats, even if its key
//! is deleted and created again. A command that fails changes nothing. The state, including the
//! order of the keys, depends only on the commands, so all replicas give the same results.

#![deny(clippy::disallowed_methods)]

use bytes::Bytes;
use paxosrsm::{LazySnapshot, PagedMap, SnapshotReader, StateMachine, read_serde};
use serde::{Deserialize, Serialize};

use crate::command::{
    Command, Cursor, Expect, MAX_RESULT_BYTES, MAX_SCAN_BYTES, MAX_SCAN_KEYS, MAX_VALUE, Page,
    Projection, Query, QueryResult, Response, ScanEntry, Version,
};

/// The keys with their values and versions.
///
/// The order of a `PagedMap` depends only on insertions and deletions, so it is the same on all
/// replicas. With a sorted map, key comparisons took half of a replica's CPU time.
type Entries = PagedMap<(Bytes, Version)>;

/// The format of a snapshot of the store.
const FORMAT_VERSION: u8 = 1;

/// Values of at least this size share the buffer of their log batch instead of being copied.
/// Batches are limited to about 1 MiB, so such a value makes up most of its batch.
const MIN_SHARED_VALUE_BYTES: usize = 512 << 10;

/// A map from keys to values, each with the version of its last write.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    entries: Entries,
    /// The latest version. Each write and deletion increments it.
    writes: u64,
    /// Bytes deleted since the last call of `take_freed_bytes`.
    #[serde(skip)]
    freed_bytes: u64,
}

impl StateMachine for Store {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Scheduler = ();

    fn apply(&mut self, command: Command) -> Response {
        if !command.is_within_limits() {
            return Response::TooLarge;
        }
        match &command {
            Command::Put(key, value) => self.write(key, value),
            Command::Append(key, suffix) => self.append(key, suffix),
            Command::Delete(key) => self.delete(key),
            Command::Cas(key, expect, value) => self.cas(key, expect, value),
            Command::PutMany(pairs) => {
                let mut last = Response::TooLarge; // Always overwritten: `pairs` is not empty.
                for (key, value) in pairs {
                    last = self.write(key, value);
                }
                last
            }
        }
    }

    fn needs_space(&self, command: &Command) -> bool {
        !matches!(command, Command::Delete(_))
    }

    fn take_freed_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.freed_bytes)
    }

    fn query(&self, query: Query) -> QueryResult {
        match query {
            _ if !query.is_within_limits() => QueryResult::TooLarge,
            Query::Get(key) => QueryResult::One(self.entries.get(&key).cloned()),
            Query::GetMany(keys) => self.get_many(&keys),
            Query::Scan { prefix, cursor, projection } => {
                QueryResult::Page(self.scan(&prefix, cursor, projection))
            }
        }
    }

    fn snapshot(&self) -> LazySnapshot {
        LazySnapshot::from_serde(FORMAT_VERSION, self.clone())
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read_serde(FORMAT_VERSION, input)
    }
}

impl Store {
    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the store has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Leaves the next `count` versions unused. A store that continues from a snapshot calls this,
    /// because its original may have issued them.
    pub fn skip_versions(&mut self, count: u64) {
        self.writes += count;
    }

    /// Returns the value and version of `key`.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&(Bytes, Version)> {
        self.entries.get(key)
    }

    fn next_version(&mut self) -> Version {
        self.writes += 1;
        Version(self.writes)
    }

    /// Stores a value under the next version.
    fn write(&mut self, key: &Bytes, value: &Bytes) -> Response {
        let version = self.next_version();
        match self.entries.get_mut(key) {
            Some(entry) => *entry = (detach(value, std::mem::take(&mut entry.0)), version),
            None => {
                let entry = (detach(value, Bytes::new()), version);
                self.entries.insert(Bytes::copy_from_slice(key), entry);
            }
        }
        Response::Written(version)
    }

    /// Removes a key. The last entry takes its position, so entries only move toward the front.
    fn delete(&mut self, key: &Bytes) -> Response {
        let Some((value, _)) = self.entries.swap_remove(key) else {
            return Response::Deleted(false);
        };
        self.next_version();
        self.freed_bytes += (key.len() + value.len()) as u64;
        Response::Deleted(true)
    }

    /// Extends a value, or creates it, unless it would exceed [`MAX_VALUE`].
    fn append(&mut self, key: &Bytes, suffix: &Bytes) -> Response {
        let Some((value, version)) = self.entries.get_mut(key) else {
            return self.write(key, suffix);
        };
        if value.len() + suffix.len() > MAX_VALUE {
            return Response::TooLarge;
        }
        self.writes += 1;
        *version = Version(self.writes);
        // Grow in place unless a snapshot or a reader shares the buffer.
        let mut grown = match std::mem::take(value).try_into_mut() {
            Ok(owned) => owned,
            Err(shared) => shared.as_ref().into(),
        };
        grown.extend_from_slice(suffix);
        *value = grown.freeze();
        Response::Written(*version)
    }

    /// Writes only if the key matches `expect` at this position in the log.
    fn cas(&mut self, key: &Bytes, expect: &Expect, value: &Bytes) -> Response {
        let current = self.entries.get(key);
        let is_match = match (expect, current) {
            (Expect::Absent, None) => true,
            (Expect::Value(value), Some((current, _))) => value == current,
            (Expect::Version(version), Some((_, current))) => version == current,
            _ => false,
        };
        if is_match {
            return self.write(key, value);
        }
        Response::CompareFailed(current.map(|(_, version)| *version))
    }

    /// Reads all keys at one position in the log, unless the values exceed [`MAX_RESULT_BYTES`].
    fn get_many(&self, keys: &[Bytes]) -> QueryResult {
        let mut remaining = MAX_RESULT_BYTES;
        let mut values = Vec::with_capacity(keys.len());
        for key in keys {
            let entry = self.entries.get(key);
            let size = entry.map_or(0, |(value, _)| value.len());
            let Some(left) = remaining.checked_sub(size) else { return QueryResult::TooLarge };
            remaining = left;
            values.push(entry.cloned());
        }
        QueryResult::Many(values)
    }

    /// Returns one page, walking the map backward; [`Cursor`] explains why.
    fn scan(&self, prefix: &[u8], cursor: Cursor, projection: Projection) -> Page {
        let start = usize::try_from(cursor.0).unwrap_or(usize::MAX).min(self.entries.len());
        let stop = start.saturating_sub(MAX_SCAN_KEYS);
        let (mut entries, mut bytes, mut index) = (Vec::new(), 0, start);
        while index > stop && bytes < MAX_SCAN_BYTES {
            index -= 1;
            let Some((key, (value, version))) = self.entries.get_index(index) else { break };
            if !key.starts_with(prefix) {
                continue;
            }
            let value = (projection == Projection::Values).then(|| value.clone());
            bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            entries.push(ScanEntry { key: key.clone(), version: *version, value });
        }
        Page { entries, next: (index > 0).then_some(Cursor(index as u64)) }
    }
}

/// Returns `value` in a form that can be stored. Reuses the buffer of the `old` value if it has
/// the same size and is not shared.
///
/// `value` is a slice of a log batch and would keep the whole batch alive, so all but large values
/// are copied.
fn detach(value: &Bytes, old: Bytes) -> Bytes {
    if value.len() >= MIN_SHARED_VALUE_BYTES {
        return value.clone();
    }
    if !old.is_empty()
        && old.len() == value.len()
        && let Ok(mut owned) = old.try_into_mut()
    {
        owned.copy_from_slice(value);
        return owned.freeze();
    }
    Bytes::copy_from_slice(value)
}
