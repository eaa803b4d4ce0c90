//! The latest changes of a table, without gaps.
//!
//! The history is replicated state. A version therefore means the same in every copy of the table.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::{Entry, Table, Version, Write, append, detach};

/// The bytes counted for each change besides its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 128;
/// The further bytes that a change takes in memory, because the nodes of its tree are half full.
const CHANGE_SLACK_BYTES: usize = 112;

/// A committed change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The version that the change has taken.
    pub version: Version,
    /// What has changed. An append that creates its key is a `Set`, and an expiry is a `Delete`.
    pub write: Write,
}

impl Change {
    /// Returns the bytes that the change takes in a [`History`].
    #[must_use]
    pub fn size(&self) -> usize {
        self.key.len() + self.write.size() + CHANGE_OVERHEAD_BYTES
    }

    /// Returns the table's version just before this change.
    fn previous(&self) -> Version {
        Version(self.version.0.saturating_sub(1))
    }

    /// Applies the change to a copy of the keys, unless the copy already includes it.
    pub fn apply_to(self, mirror: &mut BTreeMap<Bytes, Entry>) {
        let Self { key, version, write } = self;
        match (mirror.get_mut(&key), write) {
            (Some(entry), _) if entry.version >= version => {}
            (_, Write::Set { value, deadline }) => {
                mirror.insert(key, Entry { value, version, deadline });
            }
            (Some(entry), Write::Append(tail)) => {
                entry.value = append(std::mem::take(&mut entry.value), &tail);
                entry.version = version;
            }
            (Some(entry), Write::Deadline(deadline)) => {
                entry.version = version;
                entry.deadline = deadline;
            }
            (Some(_), Write::Delete) => {
                mirror.remove(&key);
            }
            // The key was deleted before it was listed, and that change is still to come.
            (None, _) => {}
        }
    }
}

/// All changes of a table after some version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The version before the oldest change.
    start: Version,
    #[serde(deserialize_with = "super::read_collection::<_, (Version, Change), _>")]
    changes: OrdMap<Version, Change>,
    bytes: usize,
}

impl History {
    pub(super) fn after(start: Version) -> Self {
        Self { start, changes: OrdMap::new(), bytes: 0 }
    }

    /// Returns the earliest version after which all changes are kept.
    #[must_use]
    pub fn start(&self) -> Version {
        self.start
    }

    /// Returns the version of the latest change.
    fn end(&self) -> Version {
        Version(self.start.0 + self.changes.len() as u64)
    }

    /// Returns the total [size](Change::size) of the changes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns an estimate of the history's memory, which is a part of its table's.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.bytes + self.changes.len() * CHANGE_SLACK_BYTES
    }

    /// Returns those changes after `version` that are still kept, oldest first.
    pub fn iter_after(&self, version: Version) -> impl Iterator<Item = &Change> {
        self.changes.range((Excluded(version), Unbounded)).map(|(_, change)| change)
    }

    pub(super) fn record(&mut self, key: &[u8], version: Version, write: &Write) {
        let write = match write {
            Write::Set { value, deadline } => {
                Write::Set { value: detach(value), deadline: *deadline }
            }
            Write::Append(tail) => Write::Append(detach(tail)),
            Write::Deadline(_) | Write::Delete => write.clone(),
        };
        self.push(Change { key: Bytes::copy_from_slice(key), version, write });
    }

    /// Adds a change. After a gap, which only a copy can have, the earlier changes are discarded.
    fn push(&mut self, change: Change) {
        if self.end() != change.previous() {
            *self = Self::after(change.previous());
        }
        self.bytes += change.size();
        self.changes.insert(change.version, change);
    }

    fn discard_while(&mut self, should_discard: impl Fn(&Self) -> bool) {
        while should_discard(self)
            && let Some(oldest) = self.changes.remove(&Version(self.start.0 + 1))
        {
            self.start = oldest.version;
            self.bytes -= oldest.size();
        }
    }
}

impl Table {
    /// Records all changes from now on, and returns the present version.
    pub fn start_history(&mut self) -> Version {
        if self.history.is_none() {
            self.history = Some(History::after(self.last_version));
        }
        self.last_version
    }

    /// Returns the history, if it has been started.
    #[must_use]
    pub fn history(&self) -> Option<&History> {
        self.history.as_ref()
    }

    /// Returns all changes after `version`, or `None` if the history lacks one of them.
    pub fn changes_after(&self, version: Version) -> Option<impl Iterator<Item = &Change>> {
        let history = self.history.as_ref()?;
        let is_kept = (history.start..=self.last_version).contains(&version);
        if !is_kept {
            return None;
        }

        // Most tables of a group have nothing new, and need no search.
        let changes =
            if version < self.last_version { Some(history.iter_after(version)) } else { None };
        Some(changes.into_iter().flatten())
    }

    /// Discards the oldest changes until the rest fit into `max_bytes`. Returns the bytes freed.
    pub fn trim_history(&mut self, max_bytes: usize) -> usize {
        let Some(history) = &mut self.history else { return 0 };
        let before = history.bytes;
        history.discard_while(|history| history.bytes > max_bytes);
        before - history.bytes
    }

    /// Discards the changes up to and including `version`.
    pub fn discard_history(&mut self, version: Version) {
        if let Some(history) = &mut self.history {
            history.discard_while(|history| history.start < version);
        }
    }

    /// Adds a change of the original to a copy.
    pub fn install_change(&mut self, change: Change) {
        let history = self.history.get_or_insert_with(|| History::after(change.previous()));
        history.push(change);
    }

    /// Completes the history of a copy whose last versions are installed. `start` is the original's
    /// [`History::start`], if it has a history.
    pub fn install_history_start(&mut self, start: Option<Version>) {
        let Some(start) = start else {
            self.history = None;
            return;
        };

        // The copied changes are usable only if they lead up to the table's present version.
        if self.history.as_ref().is_none_or(|copied| copied.end() != self.last_version) {
            self.history = Some(History::after(self.last_version));
        }
        self.discard_history(start);
    }
}
