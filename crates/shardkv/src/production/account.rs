//! The account of a group's memory: the sum over all its copies of shards.

use std::sync::OnceLock;

use paxosrsm::memory::{Overhead, Usage};
use serde::{Deserialize, Serialize};
use table::History;

use crate::{attachment::Attachment, group::Group, shard::Shard};

/// What a group needs to know of an [`Attachment`] in order to stay within its limit of memory.
pub trait Accounted {
    /// Returns an estimate of all its memory. It is called for every write, and must be fast.
    fn overhead(&self) -> Overhead;
}

impl Accounted for () {
    fn overhead(&self) -> Overhead {
        Overhead::default()
    }
}

/// A running sum of a group's memory. Adding up 256 shards after each log entry would slow writes down.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Account {
    /// See [`Group::take_history_growth`].
    history_growth: usize,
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
    fn usage(&self) -> Usage {
        let history_bytes = self.table.history().map_or(0, History::memory_bytes);
        let own = Overhead {
            session_bytes: self.sessions.memory_bytes() as u64,
            pending_bytes: self.changes.bytes as u64,
            cache_bytes: history_bytes as u64,
        };
        Usage {
            data_bytes: (self.table.memory_bytes() - history_bytes) as u64,
            overhead: own + self.attachment.overhead(),
            ..Usage::default()
        }
    }
}

impl<A: Attachment> Group<A> {
    /// Returns the usage of every copy of a shard, whether or not it is served.
    pub(super) fn usage_of_shards(&self) -> impl Iterator<Item = Usage> {
        let owned = self.owned().map(|(_, owned)| owned.shard.usage());
        owned.chain(self.former().map(|former| former.copy.shard.usage()))
    }

    /// Adds to [`Usage::freed_bytes`] what a higher layer has freed in another way than by deleting keys.
    pub fn count_freed(&mut self, bytes: usize) {
        self.account.count_freed(bytes as u64);
    }

    /// Returns the bytes that updates have added to the tables' [histories](History) since the last
    /// call. A layer that starts a history must bound it.
    pub fn take_history_growth(&mut self) -> usize {
        std::mem::take(&mut self.account.history_growth)
    }
}
