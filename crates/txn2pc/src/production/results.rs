//! Bounds the results that the shards keep for retried transactions.
//!
//! An outcome is small, but its results can take megabytes. So the values that were read, and all results
//! after the first few, are *bulky*: they are discarded when there are too many, and the outcome stays.
//! Their limit is equal in the whole store, and they are the first to go when space runs short.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shardkv::{ShardId, layer::Shard};

use crate::{
    commit::{
        participant::Participant,
        statuses::{Outcome, StoredStatus, StoredStatuses},
        votes::ShardTxns,
    },
    txn::{OpResult, ReadResult, TxnId},
};

/// The number of a status's first results that are not bulky, unless they are values.
const MAX_SMALL_RESULTS: usize = 4;

/// The memory of a status's entry in the index of bulky results, in bytes.
const INDEX_ENTRY_BYTES: usize = 64;

/// The size in bytes up to which a status copies a value instead of sharing it. A table keeps a small
/// value in one allocation with its key, and a shared value would keep that whole allocation in memory.
const MAX_COPIED_VALUE_BYTES: usize = 1 << 10;

/// The bulky results are checked whenever they have grown by their limit divided by this.
const CHECKS_PER_LIMIT: usize = 16;

impl StoredStatus {
    /// Returns the status's place in the order of bulky results and their memory, if it has any.
    fn bulky_results(&self) -> Option<(u64, usize)> {
        let Self::Finished { outcome: Outcome::Committed(results), result_order, .. } = self else {
            return None;
        };
        let further_results = results.len().saturating_sub(MAX_SMALL_RESULTS);
        let values: usize = results.iter().map(OpResult::value_bytes).sum();
        let bytes = further_results * size_of::<OpResult>() + values;
        if bytes == 0 {
            return None;
        }
        Some((*result_order, INDEX_ENTRY_BYTES + bytes))
    }

    /// Returns the memory that the status points to, without the bulky results.
    fn outcome_bytes(&self) -> usize {
        let Self::Finished { outcome, ending, .. } = self else { return 0 };
        let details = match outcome {
            Outcome::Committed(results) => {
                results.len().min(MAX_SMALL_RESULTS) * size_of::<OpResult>()
            }
            Outcome::Aborted(reason) => reason.key().map_or(0, Bytes::len),
        };
        details + size_of_val(ending.participants())
    }

    /// Frees the memory that `bulky_results` and `outcome_bytes` do not count. That is the spare capacity of
    /// the results, and the allocations that small values share with the table.
    fn release_spare_memory(&mut self) {
        let Self::Finished { outcome: Outcome::Committed(results), .. } = self else { return };
        results.shrink_to_fit();
        for result in results {
            if let OpResult::Read(ReadResult { value: Some(value), .. }) = result
                && value.len() <= MAX_COPIED_VALUE_BYTES
            {
                *value = Bytes::copy_from_slice(value);
            }
        }
    }

    fn discard_bulky_results(&mut self) {
        let Self::Finished { outcome: Outcome::Committed(results), .. } = self else { return };
        results.truncate(MAX_SMALL_RESULTS);
        results.shrink_to_fit();
        for result in results {
            if result.value_bytes() > 0 {
                *result = OpResult::Discarded;
            }
        }
    }
}

/// The memory that the statuses point to, and an index of those that have bulky results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contents {
    pub(super) outcome_bytes: usize,
    result_bytes: usize,
    /// The `result_order` and the id of each status that has bulky results.
    by_result_order: BTreeSet<(u64, TxnId)>,
}

impl Contents {
    /// Counts a new status, whose bulky results are the last to be discarded.
    pub(crate) fn insert_newest(&mut self, id: TxnId, status: &mut StoredStatus) {
        if let StoredStatus::Finished { result_order, .. } = status
            && let Some((newest, _)) = self.by_result_order.last()
        {
            *result_order = newest.saturating_add(1);
        }
        status.release_spare_memory();
        self.insert(id, status);
    }

    pub(crate) fn insert(&mut self, id: TxnId, status: &StoredStatus) {
        self.outcome_bytes += status.outcome_bytes();
        if let Some((order, bytes)) = status.bulky_results() {
            self.by_result_order.insert((order, id));
            self.result_bytes += bytes;
        }
    }

    pub(crate) fn remove(&mut self, id: TxnId, status: &StoredStatus) {
        self.outcome_bytes -= status.outcome_bytes();
        if let Some((order, bytes)) = status.bulky_results() {
            self.by_result_order.remove(&(order, id));
            self.result_bytes -= bytes;
        }
    }
}

impl StoredStatuses {
    /// Returns the memory of the bulky results, in bytes.
    pub(crate) fn result_bytes(&self) -> usize {
        self.contents.result_bytes
    }

    /// Discards the oldest bulky results until the rest fit into `max_bytes`. The outcomes stay. Returns
    /// the bytes freed.
    pub(crate) fn trim_results(&mut self, max_bytes: usize) -> usize {
        let before = self.contents.result_bytes;
        while self.contents.result_bytes > max_bytes
            && let Some(&(_, id)) = self.contents.by_result_order.first()
        {
            self.sessions.update(id.client, |session| {
                let mut status = session.remove(id.seq).expect("an indexed status exists");
                self.contents.remove(id, &status);
                status.discard_bulky_results();
                self.contents.insert(id, &status);
                session.insert(id.seq, status);
            });
        }
        before - self.contents.result_bytes
    }
}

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
