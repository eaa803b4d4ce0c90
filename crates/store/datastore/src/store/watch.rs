//! Watches in a group: each served shard keeps a history, and all share one budget.
//!
//! A change is recorded when it is written. A transaction's changes therefore take their versions
//! at the commit, once, and an abort leaves none. See [`crate::watch`].

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use shardkv::{
    ShardId,
    layer::{Shard, TableUpdate},
};
use table::{History, Table, Version};
use txn2pc::layer::ShardTxns;

use crate::{QueryResult, Store, store::Lower, watch::ChangesQuery};

/// The size of the changes that a group keeps for watches, in bytes.
pub const MAX_HISTORY_BYTES: usize = 64 << 20;
/// The histories are checked against their budget whenever they have grown by this many bytes.
const TRIM_INTERVAL_BYTES: usize = 1 << 20;
/// The maximum number of intervals that a group notes.
const MAX_INTERVALS: usize = 2 * MAX_HISTORY_BYTES / TRIM_INTERVAL_BYTES;

/// What a group needs in order to find its oldest changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HistoryBudget {
    /// The bytes by which the histories have grown in the present interval.
    pub(super) growth: usize,
    /// The last versions of the watched shards at the end of each earlier interval, oldest first.
    intervals: VecDeque<Vec<(ShardId, Version)>>,
}

impl HistoryBudget {
    pub(super) fn memory_bytes(&self) -> u64 {
        self.intervals.iter().map(|versions| size_of_val(versions.as_slice()) as u64).sum()
    }
}

impl<P: Lower> Store<P> {
    pub(crate) fn changes(&self, query: &ChangesQuery) -> QueryResult {
        let shards: Vec<_> = query.after.iter().map(|(shard, _)| *shard).collect();
        match self.group().wrong_group_for_all(&shards) {
            Some(wrong_group) => QueryResult::WrongGroup(wrong_group),
            None => QueryResult::Changes(query.read(|shard| self.table(shard))),
        }
    }

    /// Returns the table of a served shard. An incoming copy never answers a watch.
    pub(crate) fn table(&self, shard: ShardId) -> Option<&Table> {
        self.group().serving(shard).map(|shard| shard.table())
    }

    /// Keeps the histories within [`MAX_HISTORY_BYTES`], by discarding the group's oldest changes.
    ///
    /// Versions of different shards cannot be compared. So the group notes the last versions of all shards
    /// at intervals, and discards one interval at a time. The latest one always stays.
    pub(crate) fn trim_histories(&mut self) {
        self.history_budget.growth += self.participant.borrow_mut().take_history_growth();
        if self.history_budget.growth < TRIM_INTERVAL_BYTES {
            return;
        }

        let mut budget = std::mem::take(&mut self.history_budget);
        while self.history_bytes() > MAX_HISTORY_BYTES
            && let Some(oldest) = budget.intervals.pop_front()
        {
            for (shard, version) in oldest {
                self.update_tables(&[shard], TableUpdate::DiscardHistory(version));
            }
        }

        if budget.intervals.len() == MAX_INTERVALS {
            // The two oldest intervals become one.
            budget.intervals.pop_front();
        }
        let watched =
            self.group().served_shards().filter(|(_, shard)| shard.table().history().is_some());
        budget.intervals.push_back(watched.map(|(id, shard)| (id, shard.last_version())).collect());
        self.history_budget = HistoryBudget { growth: 0, ..budget };
    }

    /// Shrinks the histories below their usual budget, because space runs short.
    pub(super) fn shrink_histories(&mut self, max_bytes: u64) {
        let Some(cap) = self.participant().cap(history_bytes, max_bytes) else { return };
        let served: Vec<_> = self.group().served_shards().map(|(shard, _)| shard).collect();
        self.update_tables(&served, TableUpdate::TrimHistory(cap));
    }

    pub(super) fn history_bytes(&self) -> usize {
        self.group().served_shards().map(|(_, shard)| history_bytes(shard)).sum()
    }
}

pub(super) fn history_bytes(shard: &Shard<ShardTxns>) -> usize {
    shard.table().history().map_or(0, History::bytes)
}
