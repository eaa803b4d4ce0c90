//! Whether data fits into a node: the check before a restore, a removal and a repair.
//!
//! Only what clearly cannot fit is refused. In particular, the data of a full node fits into another node
//! with the same limits, although that data has passed a limit by a few percent.

#![deny(clippy::disallowed_methods)]

use std::{fmt, ops::AddAssign};

use bytesize::ByteSize;
use datastore::Entry;
use serde::{Deserialize, Serialize};

use crate::backup::Put;

/// Data fits if it passes the memory for data, or the quota, by at most that limit divided by this. A full
/// group passes a limit by less, because it admits writes for at most a sixteenth more.
const TOLERANCE_DIVISOR: u64 = 8;

/// The room that a node has for data, or that some data needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Room {
    /// The bytes of memory for data.
    pub memory_bytes: u64,
    /// The bytes of the quota.
    pub quota_bytes: u64,
    /// The bytes of disk space.
    pub disk_bytes: u64,
}

impl Room {
    /// The room of a node whose limits are unknown.
    pub const UNLIMITED: Self =
        Self { memory_bytes: u64::MAX, quota_bytes: u64::MAX, disk_bytes: u64::MAX };

    /// Returns the room that a key needs.
    #[must_use]
    pub fn for_key(put: &Put) -> Self {
        let Put { key, value, deadline } = put;
        let entry = Entry { value: value.clone(), deadline: *deadline, ..Entry::default() };
        let (memory_bytes, snapshot_bytes) = datastore::entry_bytes(key, &entry);
        Self {
            memory_bytes: memory_bytes as u64,
            // Until its next snapshot, a group counts only the size of a write toward its quota.
            quota_bytes: (key.len() + value.len()) as u64,
            disk_bytes: disk_bytes_for(snapshot_bytes as u64),
        }
    }

    /// Returns the most that [fits](Self::shortage) into a node with this room.
    pub(crate) fn with_tolerance(self) -> Self {
        let raise = |bytes: u64| bytes.saturating_add(bytes / TOLERANCE_DIVISOR);
        Self {
            memory_bytes: raise(self.memory_bytes),
            quota_bytes: raise(self.quota_bytes),
            ..self
        }
    }

    /// Returns what a node with this room clearly lacks for data that needs `needed`.
    #[must_use]
    pub fn shortage(self, needed: Self) -> Option<Shortage> {
        self.shortage_beyond(self.with_tolerance(), needed)
    }

    /// Like [`shortage`](Self::shortage), but the data may pass no limit at all.
    pub(crate) fn exact_shortage(self, needed: Self) -> Option<Shortage> {
        self.shortage_beyond(self, needed)
    }

    fn shortage_beyond(self, most: Self, needed: Self) -> Option<Shortage> {
        let is_short = |resource: &Resource| needed.of(*resource) > most.of(*resource);
        let resource = Resource::ALL.into_iter().find(is_short)?;
        Some(Shortage { resource, needed_bytes: needed.of(resource), bytes: self.of(resource) })
    }

    /// Combines two rooms, resource by resource.
    pub(crate) fn zip_with(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            memory_bytes: combine(self.memory_bytes, other.memory_bytes),
            quota_bytes: combine(self.quota_bytes, other.quota_bytes),
            disk_bytes: combine(self.disk_bytes, other.disk_bytes),
        }
    }

    fn of(self, resource: Resource) -> u64 {
        match resource {
            Resource::Memory => self.memory_bytes,
            Resource::Quota => self.quota_bytes,
            Resource::Disk => self.disk_bytes,
        }
    }
}

impl AddAssign for Room {
    fn add_assign(&mut self, other: Self) {
        *self = self.zip_with(other, u64::saturating_add);
    }
}

/// Returns the disk space without which a replica refuses writes: three snapshots, and a quarter of one for
/// the log of deletes.
pub(crate) fn disk_bytes_for(snapshot_bytes: u64) -> u64 {
    snapshot_bytes.saturating_mul(13) / 4
}

/// One of the limits of a node's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resource {
    /// The share of the memory that the data may take.
    Memory,
    /// The quota.
    Quota,
    /// The disk.
    Disk,
}

impl Resource {
    const ALL: [Self; 3] = [Self::Memory, Self::Quota, Self::Disk];

    /// Returns the words that complete "restart the node with".
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Memory => "more memory",
            Self::Quota => "a higher --quota",
            Self::Disk => "a larger disk",
        }
    }
}

/// What a node lacks for some data. It is displayed as `needs 2 GiB of disk space, and has 1 GiB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortage {
    /// The limit that is too low.
    pub resource: Resource,
    /// The bytes that the data needs.
    pub needed_bytes: u64,
    /// The bytes that the node has for the data.
    pub bytes: u64,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.resource {
            Resource::Memory => "memory for data",
            Resource::Quota => "quota",
            Resource::Disk => "disk space",
        };
        write!(
            f,
            "needs {} of {name}, and has {}",
            ByteSize(self.needed_bytes),
            ByteSize(self.bytes)
        )
    }
}
