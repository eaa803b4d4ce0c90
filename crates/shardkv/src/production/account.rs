//! The account of a group's memory: the sum over all its copies of shards.

use std::sync::OnceLock;

use paxosrsm::memory::{Overhead, Usage};
use serde::{Deserialize, Serialize};
use table::History;

use crate::{attachment::Attachment, shard::Shard};

/// A running sum of a group's memory. Adding up 256 shards after each log entry would slow writes down.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Account {
    /// See [`Group::take_history_growth`](crate::Group::take_history_growth).
    pub(super) history_growth: usize,
    /// The sum over all shards. It is empty until the shards have been counted.
    #[serde(skip)]
    of_shards: OnceLock<Usage>,
    #[serde(skip)]
    freed_bytes: u64,
}

/// Ignores what is not replicated state.
impl PartialEq for Account {
    fn eq(&self, other: &Self) -> bool {
        self.history_growth == other.history_growth
    }
}

impl Eq for Account {}

impl Account {
    /// Returns the account of a group. `shards` has the usage of each copy, and is read only if they must be counted.
    pub(super) fn usage(&self, shards: impl Iterator<Item = Usage>) -> Usage {
        Usage { freed_bytes: self.freed_bytes, ..*self.of_shards.get_or_init(|| shards.sum()) }
    }

    /// Calls `update`, and enters what it has changed in `shard`.
    pub(crate) fn track<A: Attachment, T>(
        &mut self,
        shard: &mut Shard<A>,
        update: impl FnOnce(&mut Shard<A>) -> T,
    ) -> T {
        let history_bytes = |shard: &Shard<A>| shard.table.history().map_or(0, History::bytes);
        let version_before = shard.last_version();
        let bytes_before = shard.table.bytes();
        let history_bytes_before = history_bytes(shard);
        let before = shard.usage();

        let result = update(shard);

        let has_deleted = shard.table.last_deletion() > version_before;
        if has_deleted {
            self.count_freed(bytes_before.saturating_sub(shard.table.bytes()) as u64);
        }
        self.history_growth += history_bytes(shard).saturating_sub(history_bytes_before);
        if let Some(sum) = self.of_shards.get_mut() {
            let after = shard.usage();
            sum.data_bytes = sum.data_bytes + after.data_bytes - before.data_bytes;
            sum.overhead = sum.overhead + after.overhead - before.overhead;
        }
        result
    }

    /// Forgets the sum. Call this if shards change in any other way than by [`track`](Self::track).
    pub(crate) fn count_again(&mut self) {
        self.of_shards.take();
    }

    pub(crate) fn count_freed(&mut self, bytes: u64) {
        self.freed_bytes += bytes;
    }
}

impl<A: Attachment> Shard<A> {
    pub(super) fn usage(&self) -> Usage {
        let history_bytes = self.table.history().map_or(0, History::memory_bytes);
        let own = Overhead {
            session_bytes: self.sessions.memory_bytes() as u64,
            pending_bytes: self.changes.bytes as u64,
            cache_bytes: history_bytes as u64,
        };
        Usage {
            data_bytes: (self.table.memory_bytes() - history_bytes) as u64,
            reserved_bytes: self.reserved_bytes,
            overhead: own + self.attachment.overhead(),
            ..Usage::default()
        }
    }
}
