//! Watches: every committed change of a range of keys, once, and in order for each key.
//!
//! A watcher holds one version for each shard, and asks for the changes after them. Servers store
//! nothing durable about it, so any leader and any later owner of a shard gives the same answer.
//!
//! - This file: the query, which reads the [`History`](table::History) of each shard.
//! - `watchers.rs`: the leader holds a query that finds nothing, until a change arrives.
//! - `progress.rs`: the client's position, and what it asks next. `client/watch.rs` adds the I/O.

mod progress;
mod watchers;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use shardkv::ShardId;
use table::{Change, KeyRange, Table, Version};

pub use progress::{Position, WatchEnded, WatchProgress};
pub use watchers::{MAX_HELD_QUERIES, MAX_HELD_QUERY_BYTES, MAX_HOLD, Watchers};

/// The maximum number of changes that one query examines, including those outside its range.
pub const MAX_EXAMINED_CHANGES: usize = 4096;
/// The total [size](Change::size) of changes at which a reply ends.
pub const MAX_REPLY_BYTES: usize = 256 << 10;

/// A request for the changes of a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesQuery {
    /// The watched keys.
    pub range: KeyRange,
    /// The shards in the order in which to read them, each with the last version seen.
    pub after: Vec<(ShardId, Version)>,
    /// Whether the leader may hold the query for up to [`MAX_HOLD`] if it finds nothing.
    pub can_wait: bool,
}

/// The reply to a [`ChangesQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The changes in the range, each with its shard.
    pub changes: Vec<(ShardId, Change)>,
    /// The last version examined in each shard that was read. It keeps the watcher of a quiet key
    /// within the history of a busy shard.
    pub examined: Vec<(ShardId, Version)>,
    /// The shards that this group does not serve.
    pub moved: Vec<ShardId>,
    /// Whether a limit has ended the reply, so that more changes may be waiting.
    pub is_partial: bool,
    /// Whether a shard has discarded a change that the watcher has not seen.
    pub is_compacted: bool,
}

impl ChangesQuery {
    /// Reads the changes. `table` returns the table of a shard that is served here.
    pub fn read<'a>(&self, table: impl Fn(ShardId) -> Option<&'a Table>) -> Changes {
        let mut reply = Changes::default();
        let mut count = 0;
        let mut bytes = 0;

        for &(shard, after) in &self.after {
            let Some(table) = table(shard) else {
                reply.moved.push(shard);
                continue;
            };
            let Some(changes) = table.changes_after(after) else {
                reply.is_compacted = true;
                continue;
            };
            // A full reply still reports each shard that has moved or lost its history.
            if reply.is_partial {
                continue;
            }

            let mut examined = after;
            for change in changes {
                if count == MAX_EXAMINED_CHANGES || bytes >= MAX_REPLY_BYTES {
                    reply.is_partial = true;
                    break;
                }
                count += 1;
                examined = change.version;
                if self.range.contains(&change.key) {
                    bytes += change.size();
                    reply.changes.push((shard, change.clone()));
                }
            }
            reply.examined.push((shard, examined));
        }
        reply
    }

    /// Returns the client's time limit for this query, given that for one which is never held.
    #[must_use]
    pub fn timeout(&self, usual: Duration) -> Duration {
        usual.saturating_add(MAX_HOLD)
    }
}

impl Changes {
    /// Returns whether the watcher is up to date and has nothing to learn but its position.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.changes.is_empty() && self.moved.is_empty() && !self.is_partial && !self.is_compacted
    }

    /// Adds another group's reply for other shards.
    pub fn extend(&mut self, other: Self) {
        self.changes.extend(other.changes);
        self.examined.extend(other.examined);
        self.moved.extend(other.moved);
        self.is_partial |= other.is_partial;
        self.is_compacted |= other.is_compacted;
    }
}
