//! The key/value state machine: passes each command and query to the [`Table`].
//!
//! A command that fails changes nothing. The state depends only on the commands, so all replicas
//! give the same results.

#![deny(clippy::disallowed_methods)]

mod expiring;
mod scheduler;

use bytes::Bytes;
use paxosrsm::{LazySnapshot, SnapshotReader, StateMachine, read_serde};
use serde::{Deserialize, Serialize};

use crate::{
    BackupSummary, MAX_HISTORY_BYTES, MAX_VALUE, Table, Write,
    command::{Command, Expect, MAX_RESULT_BYTES, Query, QueryResult, Response, VersionedValue},
};
pub use scheduler::StoreScheduler;

/// The format of a snapshot of the store.
const FORMAT_VERSION: u8 = 2;

/// A map from keys to values, each with the version of its last write.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    table: Table,
    /// Bytes deleted since the last call of `take_freed_bytes`.
    #[serde(skip)]
    freed_bytes: u64,
}

impl StateMachine for Store {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Scheduler = StoreScheduler;

    fn apply(&mut self, command: Command) -> Response {
        if !command.is_within_limits() {
            return Response::TooLarge;
        }
        match command {
            Command::Put(key, value) => self.write(&key, Write::Set(value, None)),
            Command::Append(key, suffix) => self.append(&key, suffix),
            Command::Delete(key) => Response::Existed(self.delete(&key)),
            Command::Cas(key, expect, value) => self.cas(&key, &expect, Write::Set(value, None)),
            Command::PutMany(pairs) => {
                for (key, value) in pairs {
                    self.write(&key, Write::Set(value, None));
                }
                Response::Written(self.table.clock())
            }
            Command::Expiring(now, command) => self.apply_expiring(now, command),
            Command::Tick(now) => self.delete_due_keys(now),
            Command::Shrink(max_bytes) => {
                self.freed_bytes += self.table.trim_history(max_bytes as usize) as u64;
                Response::Written(self.table.clock())
            }
            Command::StartWatch => Response::Written(self.table.start_history()),
            Command::SkipVersions(clock) => {
                self.table.skip_to(clock);
                Response::Written(self.table.clock())
            }
        }
    }

    fn needs_space(&self, command: &Command) -> bool {
        match command {
            Command::Put(..) | Command::Append(..) | Command::Cas(..) | Command::PutMany(_) => true,
            Command::Expiring(_, command) => command.needs_space(),
            Command::Delete(_) | Command::Tick(_) | Command::Shrink(_) => false,
            Command::StartWatch | Command::SkipVersions(_) => false,
        }
    }

    fn shrink_command(&self, max_bytes: u64) -> Option<Command> {
        (self.table.history()?.bytes() as u64 > max_bytes).then_some(Command::Shrink(max_bytes))
    }

    fn take_freed_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.freed_bytes)
    }

    fn query(&self, query: Query) -> QueryResult {
        match query {
            _ if !query.is_within_limits() => QueryResult::TooLarge,
            Query::Get(key) => QueryResult::One(self.get(&key)),
            Query::GetMany(keys) => self.get_many(&keys),
            Query::Scan(scan) => QueryResult::Page(scan.read([&self.table])),
            Query::Changes(query) => QueryResult::Changes(query.read(|shard| self.shard(shard))),
            Query::BeginBackup => {
                let (keys, clock) = (self.table.len() as u64, self.table.clock());
                QueryResult::Backup(BackupSummary { keys, clock })
            }
            // Only the leader's scheduler has an image.
            Query::BackupPage(..) | Query::EndBackup(_) => QueryResult::NoImage,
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
    /// Returns the keys and what is stored under them.
    #[must_use]
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the value and version of `key`.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<VersionedValue> {
        self.table.get(key).map(|entry| (entry.value.clone(), entry.version))
    }

    /// Returns the table as the only shard of a watch.
    fn shard(&self, shard: u16) -> Option<&Table> {
        (shard == 0).then_some(&self.table)
    }

    fn write(&mut self, key: &[u8], write: Write) -> Response {
        if write == Write::Delete {
            let size = self.table.get(key).map_or(0, |entry| key.len() + entry.value.len());
            self.freed_bytes += size as u64;
        }
        self.table.write(key, &write);
        self.table.trim_history(MAX_HISTORY_BYTES);
        Response::Written(self.table.clock())
    }

    /// Removes a key, and returns whether it existed.
    fn delete(&mut self, key: &[u8]) -> bool {
        let before = self.table.clock();
        self.write(key, Write::Delete);
        self.table.clock() > before
    }

    /// Extends a value, or creates it, unless it would exceed [`MAX_VALUE`].
    fn append(&mut self, key: &[u8], suffix: Bytes) -> Response {
        match self.table.get(key) {
            Some(entry) if entry.value.len() + suffix.len() > MAX_VALUE => Response::TooLarge,
            _ => self.write(key, Write::Append(suffix)),
        }
    }

    /// Writes only if the key matches `expect` at this position in the log.
    fn cas(&mut self, key: &[u8], expect: &Expect, write: Write) -> Response {
        let current = self.table.get(key);
        let is_match = match (expect, current) {
            (Expect::Absent, None) => true,
            (Expect::Value(value), Some(current)) => *value == current.value,
            (Expect::Version(version), Some(current)) => *version == current.version,
            _ => false,
        };
        if is_match {
            return self.write(key, write);
        }
        Response::CompareFailed(current.map(|current| current.version))
    }

    /// Reads all keys at one position in the log, unless the values exceed [`MAX_RESULT_BYTES`].
    fn get_many(&self, keys: &[Bytes]) -> QueryResult {
        let values = Vec::from_iter(keys.iter().map(|key| self.get(key)));
        let size: usize = values.iter().flatten().map(|(value, _)| value.len()).sum();
        if size > MAX_RESULT_BYTES { QueryResult::TooLarge } else { QueryResult::Many(values) }
    }
}
