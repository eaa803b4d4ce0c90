//! The key/value state machine: passes each command and query to the [`Table`].
//!
//! A command that fails changes nothing. The state depends only on the commands, so all replicas
//! give the same results.

#![deny(clippy::disallowed_methods)]

use bytes::Bytes;
use paxosrsm::{LazySnapshot, RequestError, Service, SnapshotReader, state_machine::read_serde};
use protocol::NodeId;
use serde::{Deserialize, Serialize};
use table::{Entry, MAX_VALUE, Table, Write};

use crate::command::{
    Command, Expect, MAX_RESULT_BYTES, Query, QueryResult, Response, VersionedValue,
};

/// The format of a snapshot of the store.
const FORMAT_VERSION: u8 = 5;

impl Command {
    /// Applies the command to `table`, entirely or not at all. Each pair that is
    /// [written](Table::write) takes the table's next version. An append keeps a key's deadline, and
    /// the other commands clear it.
    ///
    /// The response is [`Response::TooLarge`] if the command is not
    /// [within its limits](Self::is_within_limits), whatever its condition, or if an append would make
    /// the value longer than [`MAX_VALUE`].
    pub fn apply_to(self, table: &mut Table) -> Response {
        if !self.is_within_limits() {
            return Response::TooLarge;
        }

        match self {
            Self::Put(key, value) => {
                table.write(&key, &Write::Set { value, deadline: None });
            }
            Self::Append(key, suffix) => {
                if table.get(&key).is_some_and(|old| old.value.len() + suffix.len() > MAX_VALUE) {
                    return Response::TooLarge;
                }
                table.write(&key, &Write::Append(suffix));
            }
            Self::Delete(key) => return Response::Existed(table.write(&key, &Write::Delete)),
            Self::Cas { key, expect, value } => {
                let current = table.get(&key);
                if !expect.matches(current.as_ref()) {
                    return Response::CompareFailed(current.map(|current| current.version));
                }
                table.write(&key, &Write::Set { value, deadline: None });
            }
            Self::PutMany(pairs) => {
                for (key, value) in pairs {
                    table.write(&key, &Write::Set { value, deadline: None });
                }
            }
        }
        Response::Written(table.last_version())
    }
}

impl Expect {
    /// Returns whether the condition holds for a key's entry. A missing key has no value or version.
    fn matches(&self, current: Option<&Entry>) -> bool {
        match (self, current) {
            (Self::Absent, None) => true,
            (Self::Value(value), Some(current)) => *value == current.value,
            (Self::Version(version), Some(current)) => *version == current.version,
            _ => false,
        }
    }
}

/// A map from keys to values, each with the version of its last write.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    table: Table,
    /// Bytes deleted since the last call of `take_freed_bytes`.
    #[serde(skip)]
    freed_bytes: u64,
}

impl Service for Store {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;

    const NAME: &'static str = "kv";

    fn apply(&mut self, command: Command) -> Response {
        let before = self.table.bytes();
        let response = command.apply_to(&mut self.table);
        if response == Response::Existed(true) {
            self.freed_bytes += (before - self.table.bytes()) as u64;
        }
        response
    }

    fn needs_space(&self, command: &Command) -> bool {
        command.needs_space()
    }

    fn take_freed_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.freed_bytes)
    }

    fn memory_bytes(&self) -> u64 {
        self.table.memory_bytes() as u64
    }

    /// Reads a key, several keys or [a page](table::Scan::read), if the query is
    /// [within its limits](Query::is_within_limits).
    fn query(&self, query: Query) -> QueryResult {
        if !query.is_within_limits() {
            return QueryResult::TooLarge;
        }

        match query {
            Query::Get(key) => QueryResult::One(self.get(&key)),
            Query::GetMany(keys) => self.get_many(&keys),
            Query::Scan(scan) => QueryResult::Page(scan.read([&self.table])),
        }
    }

    fn validate_command(_: Option<NodeId>, command: &Command) -> Result<(), RequestError> {
        if !command.is_within_limits() {
            return Err(RequestError::TooLarge);
        }
        Ok(())
    }

    fn validate_query(query: &Query) -> Result<(), RequestError> {
        if !query.is_within_limits() {
            return Err(RequestError::TooLarge);
        }
        Ok(())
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
        self.table.get(key).map(|entry| (entry.value, entry.version))
    }

    /// Returns a result for each of `keys`, in their order, unless the returned values together exceed
    /// [`MAX_RESULT_BYTES`].
    fn get_many(&self, keys: &[Bytes]) -> QueryResult {
        let values: Vec<_> = keys.iter().map(|key| self.get(key)).collect();
        let size: usize = values.iter().flatten().map(|(value, _)| value.len()).sum();
        if size > MAX_RESULT_BYTES { QueryResult::TooLarge } else { QueryResult::Many(values) }
    }
}
