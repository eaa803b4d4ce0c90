//! Bounds the bulky results that a group's shards keep for retried transactions.
//!
//! Their limit is equal in the whole store, and they are the first to go when space runs short.

use shardkv::{ShardId, layer::Shard};

use crate::commit::{participant::Participant, votes::ShardTxns};

/// The bulky results are checked whenever they have grown by their limit divided by this.
const CHECKS_PER_LIMIT: usize = 16;

impl Participant {
    /// Keeps the bulky results within [`max_result_bytes`](crate::Limits::max_result_bytes).
    pub(crate) fn limit_results(&mut self) {
        if self.result_growth <= self.max_result_bytes / CHECKS_PER_LIMIT {
            return;
        }

        self.result_growth = 0;
        if self.has_more_results_than(self.max_result_bytes as u64) {
            // The results of vanished clients must leave room. Otherwise each new result would exceed the
            // limit again, and be discarded before its client can ask a second time.
            self.trim_results(self.max_result_bytes as u64 / 4 * 3);
        }
    }

    pub(crate) fn has_more_results_than(&self, max_bytes: u64) -> bool {
        let sizes = self.group.served_shards().map(|(_, shard)| result_bytes(shard) as u64);
        sizes.sum::<u64>() > max_bytes
    }

    /// Shrinks the bulky results to `max_bytes`, at the cost of the shards that have the most.
    pub(crate) fn trim_results(&mut self, max_bytes: u64) {
        let Some(cap) = self.cap(result_bytes, max_bytes) else { return };
        let served: Vec<ShardId> = self.group.served_shards().map(|(shard, _)| shard).collect();
        for shard in served {
            let freed =
                self.update_served(shard, |state| state.attachment.statuses.trim_results(cap));
            self.group.count_freed(freed);
        }
    }

    /// See [`Group::take_history_growth`](shardkv::Group::take_history_growth).
    pub fn take_history_growth(&mut self) -> usize {
        self.group.take_history_growth()
    }

    /// Returns the `size` to which each served shard must be cut, if all together exceed `max_bytes`.
    ///
    /// Small shards keep what they have, and the others share the rest equally. With the sizes 10, 50
    /// and 90 and a limit of 70, the result is 30.
    pub fn cap(&self, size: fn(&Shard<ShardTxns>) -> usize, max_bytes: u64) -> Option<usize> {
        let mut sizes: Vec<_> =
            self.group.served_shards().map(|(_, shard)| size(shard) as u64).collect();
        sizes.sort_unstable();

        let mut rest = max_bytes;
        for (index, bytes) in sizes.iter().enumerate() {
            let share = rest / (sizes.len() - index) as u64;
            if *bytes > share {
                return Some(share as usize);
            }
            rest -= bytes;
        }
        None
    }
}

fn result_bytes(shard: &Shard<ShardTxns>) -> usize {
    shard.attachment.statuses.result_bytes()
}
