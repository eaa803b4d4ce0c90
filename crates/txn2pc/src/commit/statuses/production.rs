//! The memory of a shard's statuses, and the order in which their bulky results are discarded.
//!
//! An outcome is small, but its results can take megabytes. So the values that were read, and all results
//! after the first few, are *bulky*: they are discarded when there are too many, and the outcome stays.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Outcome, StoredStatus, StoredStatuses};
use crate::txn::{OpResult, ReadResult, TxnId};

/// The number of a status's first results that are not bulky, unless they are values.
const MAX_SMALL_RESULTS: usize = 4;

/// The memory of a status's entry in the index of bulky results, in bytes.
const INDEX_ENTRY_BYTES: usize = 64;

/// The size in bytes up to which a status copies a value instead of sharing it. A table keeps a small
/// value in one allocation with its key, and a shared value would keep that whole allocation in memory.
const MAX_COPIED_VALUE_BYTES: usize = 1 << 10;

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
    pub(crate) outcome_bytes: usize,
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
