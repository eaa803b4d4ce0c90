//! An ordered map whose every change takes a version.
//!
//! ```
//! use table::{Table, Version, Write};
//!
//! let mut table = Table::default();
//! table.write(b"greeting", &Write::Set { value: "hel".into(), deadline: None });
//! table.write(b"greeting", &Write::Append("lo".into()));
//!
//! let entry = table.get(b"greeting").unwrap();
//! assert_eq!(entry.value, "hello");
//! assert_eq!(entry.version, Version(2));
//! ```
//!
//! Every new change goes through [`Table::write`] and takes the next version, so a version never
//! repeats, even if its key is deleted and created again. A clone shares its contents with the
//! original, so a snapshot needs no pause. There is no I/O, clock or consensus here.
//!
//! `scan.rs` lists a range of keys. A table also stores a deadline for each key (`deadline.rs`) and,
//! on request, its latest changes (`history.rs`). The caller deletes the expired keys, and trims
//! the history. Only `entries.rs` knows how keys lie in memory.

#![deny(clippy::disallowed_methods)]

mod deadline;
mod entries;
mod history;
mod scan;

use bytes::Bytes;
use imbl::OrdSet;
use serde::{Deserialize, Deserializer, Serialize};

pub use deadline::{Expiry, Timestamp};
use entries::{Entries, detach, detach_if_large};
pub use entries::{append, entry_bytes};
pub use history::{Change, History};
pub use scan::{KeyRange, MAX_PAGE_BYTES, MAX_PAGE_KEYS, Page, Projection, Scan};

/// The maximum size of a key in bytes.
pub const MAX_KEY: usize = 1 << 10;
/// The maximum size of a value in bytes.
pub const MAX_VALUE: usize = 1 << 20;

/// The number of a change, counted over all keys of a [`Table`].
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Version(pub u64);

impl Version {
    /// The version below which a client can make a store skip. It rules out an overflow.
    pub const SKIP_LIMIT: Self = Self(1 << 61);
}

/// What is stored under a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// The version of the key's last change.
    pub version: Version,
    /// The time at which the key expires, if it does.
    pub deadline: Option<Timestamp>,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Write {
    /// Sets the value and the deadline.
    Set {
        /// The new value.
        value: Bytes,
        /// The time at which the key expires, or `None` if it never does.
        deadline: Option<Timestamp>,
    },
    /// Appends to the value, and keeps the deadline.
    Append(Bytes),
    /// Sets or removes the deadline, and keeps the value.
    Deadline(Option<Timestamp>),
    /// Deletes the key.
    Delete,
}

impl Write {
    /// Returns the size of the value that the write carries, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Set { value, .. } | Self::Append(value) => value.len(),
            Self::Deadline(_) | Self::Delete => 0,
        }
    }
}

/// Keys in byte order, each with its value, version and deadline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    entries: Entries,
    /// The total size of the keys and values.
    bytes: usize,
    last_version: Version,
    last_deletion: Version,
    /// The keys that expire, by deadline.
    #[serde(deserialize_with = "read_collection::<_, (Timestamp, Bytes), _>")]
    by_deadline: OrdSet<(Timestamp, Bytes)>,
    /// `None` until [`start_history`](Self::start_history).
    history: Option<History>,
}

impl Table {
    /// Applies `write` under the next version. Returns `false`, and takes no version, if the write
    /// needs a key that does not exist.
    pub fn write(&mut self, key: &[u8], write: &Write) -> bool {
        let version = Version(self.last_version.0 + 1);

        match write {
            Write::Set { value, deadline } => {
                let value = detach_if_large(value);
                self.insert(key, Entry { value, version, deadline: *deadline });
            }
            Write::Append(tail) => {
                // Removing the entry first lets a large value grow in place.
                let Some(old) = self.remove(key) else {
                    return self.write(key, &Write::Set { value: tail.clone(), deadline: None });
                };
                self.insert(key, Entry { value: append(old.value, tail), version, ..old });
            }
            Write::Deadline(deadline) => {
                let Some(old) = self.get(key) else { return false };
                self.insert(key, Entry { version, deadline: *deadline, ..old });
            }
            Write::Delete => {
                if self.remove(key).is_none() {
                    return false;
                }
                self.last_deletion = version;
            }
        }

        self.last_version = version;
        if let Some(history) = &mut self.history {
            history.record(key, version, write);
        }
        true
    }

    /// Returns what is stored under `key`.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Entry> {
        self.entries.get(key)
    }

    /// Returns the entries from the key `start` on, in order.
    pub fn iter_from(&self, start: &[u8]) -> impl Iterator<Item = (Bytes, Entry)> {
        self.entries.iter_from(start)
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the table has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the total size of the keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns an estimate of the memory that the table takes, with its history, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.entries.memory_bytes() + self.history.as_ref().map_or(0, History::memory_bytes)
    }

    /// Returns the version of the latest change.
    #[must_use]
    pub fn last_version(&self) -> Version {
        self.last_version
    }

    /// Returns the version of the latest deletion.
    #[must_use]
    pub fn last_deletion(&self) -> Version {
        self.last_deletion
    }

    /// Leaves the versions up to `version` unused, because a lost or earlier store may have issued
    /// them. The history starts anew.
    pub fn skip_to(&mut self, version: Version) {
        if version > self.last_version {
            self.last_version = version;
            self.last_deletion = version;
            if self.history.is_some() {
                self.history = Some(History::after(version));
            }
        }
    }

    /// Returns the keys that expire, earliest deadline first.
    pub fn deadlines(&self) -> impl Iterator<Item = &(Timestamp, Bytes)> {
        self.by_deadline.iter()
    }

    fn insert(&mut self, key: &[u8], entry: Entry) {
        let deadline = entry.deadline;
        self.bytes += key.len() + entry.value.len();
        let old = self.entries.insert(key, entry);
        self.bytes -= old.as_ref().map_or(0, |old| key.len() + old.value.len());
        self.move_deadline(key, old.and_then(|old| old.deadline), deadline);
    }

    fn remove(&mut self, key: &[u8]) -> Option<Entry> {
        let old = self.entries.remove(key)?;
        self.bytes -= key.len() + old.value.len();
        self.move_deadline(key, old.deadline, None);
        Some(old)
    }

    /// Updates `by_deadline` after the deadline of `key` has changed from `old` to `new`.
    fn move_deadline(&mut self, key: &[u8], old: Option<Timestamp>, new: Option<Timestamp>) {
        if old == new {
            return;
        }

        let key = Bytes::copy_from_slice(key);
        if let Some(old) = old {
            self.by_deadline.remove(&(old, key.clone()));
        }
        if let Some(new) = new {
            self.by_deadline.insert((new, key));
        }
    }
}

/// Copying a table to another group. None of these takes a version or records a change.
impl Table {
    /// Stores an entry of the original, or removes a key that the original has deleted.
    pub fn install(&mut self, key: Bytes, entry: Option<Entry>) {
        if let Some(entry) = entry {
            self.last_version = self.last_version.max(entry.version);
            self.insert(&key, entry);
        } else {
            self.remove(&key);
        }
    }

    /// Completes a copy with the original's [`last_version`](Self::last_version) and
    /// [`last_deletion`](Self::last_deletion).
    pub fn install_last_versions(&mut self, version: Version, last_deletion: Version) {
        self.last_version = version;
        self.last_deletion = last_deletion;
    }

    /// Removes at most `max_keys` keys from a copy that is no longer needed, and returns their size
    /// in bytes.
    pub fn free(&mut self, max_keys: usize) -> u64 {
        self.history = None;

        let before = self.bytes;
        let keys: Vec<Bytes> = self.iter_from(&[]).take(max_keys).map(|(key, _)| key).collect();
        for key in keys {
            self.remove(&key);
        }
        (before - self.bytes) as u64
    }
}

/// Deserializes a collection of `imbl` from its items. The collection's own implementation allocates
/// whatever length the input claims, so a damaged snapshot could abort the process.
///
/// # Errors
///
/// If the input is not a list of such items.
pub fn read_collection<'de, D: Deserializer<'de>, T: Deserialize<'de>, C: FromIterator<T>>(
    input: D,
) -> Result<C, D::Error> {
    Vec::<T>::deserialize(input).map(C::from_iter)
}
