//! Watches in a group: each served shard keeps a history, and all share one budget.
//!
//! A change is recorded when it is written. A transaction's changes therefore take their versions
//! at the commit, once, and an abort leaves none. See [`kvpaxos::watch`].

use std::collections::VecDeque;

use kvpaxos::{History, MAX_HISTORY_BYTES, Table, Version, watch::ChangesQuery};
use serde::{Deserialize, Serialize};
use shardmaster::ShardId;

use super::Group;
use crate::{QueryResult, Response, Shard};

/// The histories are checked against their budget whenever they have grown by this many bytes.
const TRIM_INTERVAL_BYTES: usize = 1 << 20;
/// The maximum number of intervals that a group notes. Writes to unwatched shards end one too.
const MAX_INTERVALS: usize = 2 * MAX_HISTORY_BYTES / TRIM_INTERVAL_BYTES;

/// What a group needs in order to find its oldest changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HistoryBudget {
    /// The bytes written in the present interval.
    pub(super) growth: usize,
    /// The clocks of the watched shards at the end of each earlier interval, oldest first.
    intervals: VecDeque<Vec<(ShardId, Version)>>,
}

impl Group {
    /// Makes those of `shards` that are served here record their changes from now on.
    pub(crate) fn start_watch(&mut self, shards: &[ShardId]) -> Response {
        self.history_budget.get_or_insert_default();
        self.update_tables(shards, |table| _ = table.start_history())
    }

    pub(crate) fn changes(&self, query: &ChangesQuery) -> QueryResult {
        let shards = Vec::from_iter(query.after.iter().map(|(shard, _)| ShardId(*shard)));
        match self.wrong_group_for_all(&shards) {
            Some(wrong_group) => QueryResult::WrongGroup(wrong_group),
            None => QueryResult::Changes(query.read(|shard| self.table(shard))),
        }
    }

    /// Returns the table of a served shard. An incoming copy never answers a watch.
    pub(crate) fn table(&self, shard: u16) -> Option<&Table> {
        self.serving(ShardId(shard)).map(|shard| &shard.table)
    }

    /// Keeps the histories within [`MAX_HISTORY_BYTES`], by discarding the group's oldest changes.
    ///
    /// Versions of different shards cannot be compared. So the group notes the clocks of all shards
    /// at intervals, and discards one interval at a time. The latest one always stays.
    pub(crate) fn trim_histories(&mut self) {
        let Some(mut budget) = self.history_budget.take_if(|it| it.growth >= TRIM_INTERVAL_BYTES)
        else {
            return;
        };
        let bytes = |(_, shard): (_, &Shard)| shard.table.history().map_or(0, History::bytes);
        while self.served_shards().map(bytes).sum::<usize>() > MAX_HISTORY_BYTES
            && let Some(oldest) = budget.intervals.pop_front()
        {
            for (shard, clock) in oldest {
                self.serving_mut(shard).into_iter().for_each(|it| it.table.discard_history(clock));
            }
        }
        if budget.intervals.len() == MAX_INTERVALS {
            // The two oldest intervals become one.
            budget.intervals.pop_front();
        }
        let watched = self.served_shards().filter(|(_, shard)| shard.table.history().is_some());
        budget.intervals.push_back(watched.map(|(id, shard)| (id, shard.clock())).collect());
        self.history_budget = Some(HistoryBudget { growth: 0, ..budget });
    }
}
