//! The leader's queries that wait for a change, so that watchers need not poll.
//!
//! After each log entry, its changed keys are sorted once and searched for each waiting range. Safety
//! does not depend on this: a query that is released is evaluated again, from a position before
//! which it is known to have no change.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use paxosrsm::{
    Codec,
    scheduler::{Action, Pending},
};
use protocol::Time;
use shardkv::ShardId;
use table::{Table, Version};

use super::ChangesQuery;
use crate::Query;

/// How long a query is held. Shorter than the client's timeout for one attempt.
pub const MAX_HOLD: Duration = Duration::from_millis(500);
/// The maximum number of queries that the leader of one group holds.
pub const MAX_HELD_QUERIES: usize = 4096;
/// The maximum memory of these queries, in bytes. Each has a position for every shard that it watches.
pub const MAX_HELD_QUERY_BYTES: usize = 32 << 20;

#[derive(Debug)]
struct HeldQuery {
    request: Pending,
    query: ChangesQuery,
    until: Time,
}

impl HeldQuery {
    /// Returns the memory of the query, which is kept both encoded and decoded.
    fn bytes(&self) -> usize {
        2 * self.request.bytes.len() + size_of_val(self.query.after.as_slice())
    }
}

/// The part of a leader's scheduler that holds [`ChangesQuery`]s.
#[derive(Debug, Default)]
pub struct Watchers {
    now: Time,
    /// Oldest first.
    held: VecDeque<HeldQuery>,
    /// The memory of `held`.
    bytes: usize,
    /// For each shard of a held query, the version up to which no held query has a change.
    searched: BTreeMap<ShardId, Version>,
}

impl Watchers {
    /// Holds a query whose reply [is idle](super::Changes::is_idle). `table` returns the table of a
    /// served shard. Rejects the query at [`MAX_HELD_QUERIES`] or [`MAX_HELD_QUERY_BYTES`].
    pub fn hold<'a>(
        &mut self,
        request: Pending,
        query: ChangesQuery,
        table: impl Fn(ShardId) -> Option<&'a Table>,
        out: &mut Vec<Action>,
    ) {
        if self.held.len() >= MAX_HELD_QUERIES || self.bytes >= MAX_HELD_QUERY_BYTES {
            out.push(Action::Reject(request));
            return;
        }

        // The query has just found nothing, so it has no change up to each shard's last version.
        for &(shard, after) in &query.after {
            self.searched
                .entry(shard)
                .or_insert_with(|| table(shard).map_or(after, Table::last_version));
        }

        let held = HeldQuery { request, query, until: self.now.plus(MAX_HOLD) };
        self.bytes += held.bytes();
        self.held.push_back(held);
    }

    /// Releases the queries whose range has changed, or all if a shard has left or lost its history.
    pub fn on_entry_applied<'a>(
        &mut self,
        table: impl Fn(ShardId) -> Option<&'a Table>,
        out: &mut Vec<Action>,
    ) {
        if self.held.is_empty() {
            self.searched.clear();
            return;
        }

        // Collect the keys that have changed since the last search.
        let mut keys = Vec::new();
        let mut versions = Vec::new();
        for (&shard, &searched) in &self.searched {
            if let Some(table) = table(shard)
                && let Some(changes) = table.changes_after(searched)
            {
                if table.last_version() != searched {
                    keys.extend(changes.map(|change| &change.key));
                    versions.push((shard, table.last_version()));
                }
            } else {
                self.release_if(out, |_| true);
                self.searched.clear();
                return;
            }
        }

        if !keys.is_empty() {
            keys.sort_unstable();
            self.release_if(out, |ChangesQuery { range, .. }| {
                // If any key is in the range, then the first one from the range's start on is.
                let first = keys.get(keys.partition_point(|key| **key < range.start));
                first.is_some_and(|key| range.contains(key))
            });
            // This comes last: a released query starts from `searched`, and must find its change.
            self.searched.extend(versions);
        }
    }

    /// Advances the clock, and releases the queries that have waited for [`MAX_HOLD`].
    pub fn advance(&mut self, now: Time, out: &mut Vec<Action>) {
        self.now = now;
        while let Some(held) = self.held.pop_front_if(|held| held.until <= now) {
            out.push(self.release(held));
        }
    }

    /// Returns when [`advance`](Self::advance) must be called next.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.held.front().map(|held| held.until)
    }

    /// Removes all queries, because the replica has stopped leading.
    pub fn drain(&mut self) -> impl Iterator<Item = Pending> {
        self.searched.clear();
        self.bytes = 0;
        self.held.drain(..).map(|held| held.request)
    }

    fn release_if(
        &mut self,
        out: &mut Vec<Action>,
        should_release: impl Fn(&ChangesQuery) -> bool,
    ) {
        for held in std::mem::take(&mut self.held) {
            if should_release(&held.query) {
                out.push(self.release(held));
            } else {
                self.held.push_back(held);
            }
        }
    }

    /// Lets a query be evaluated once more, without the changes that were searched for it. It is then
    /// answered even if it finds nothing.
    fn release(&mut self, held: HeldQuery) -> Action {
        self.bytes -= held.bytes();
        let HeldQuery { mut request, mut query, .. } = held;
        for (shard, after) in &mut query.after {
            *after = self.searched[shard].max(*after);
        }
        request.bytes = Query::Changes(ChangesQuery { can_wait: false, ..query }).to_bytes();
        Action::Evaluate(request)
    }
}
