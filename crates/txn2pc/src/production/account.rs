//! The memory of what a shard knows of transactions.

use bytes::Bytes;
use paxosrsm::memory::Overhead;
use shardkv::layer::Accounted;

use crate::{
    commit::{locks::Intent, votes::ShardTxns},
    txn::OpResult,
};

/// The memory of an [`Intent`] in bytes, without its lists.
const INTENT_BYTES: usize = 256;

/// The memory of each key of an intent with its lock, in bytes and without the key's contents.
pub(super) const LOCKED_KEY_BYTES: usize = 320;

impl Intent {
    /// Returns an estimate of the memory of the intent and its locks, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let writes = self.writes.iter().map(|(key, write)| key.len() + write.size());
        let reads = self.reads.iter().map(Bytes::len);
        let keys: usize = writes.chain(reads).map(|bytes| LOCKED_KEY_BYTES + bytes).sum();
        let results =
            self.results.iter().map(|result| size_of::<OpResult>() + result.value_bytes());
        INTENT_BYTES + size_of_val(self.participants.as_slice()) + keys + results.sum::<usize>()
    }
}

impl Accounted for ShardTxns {
    fn overhead(&self) -> Overhead {
        let statuses = &self.statuses;
        Overhead {
            session_bytes: (statuses.sessions.memory_bytes() + statuses.contents.outcome_bytes)
                as u64,
            pending_bytes: self.locks.bytes as u64,
            cache_bytes: statuses.result_bytes() as u64,
        }
    }
}
