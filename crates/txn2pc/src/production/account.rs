//! The memory of what a shard knows of transactions.

use bytes::Bytes;
use paxosrsm::memory::Overhead;
use protocol::codec;
use shardkv::{
    ClientId,
    layer::{Accounted, ClosedRequests},
};

use crate::{
    commit::{
        locks::Intent,
        statuses::{Outcome, StoredStatus},
        votes::ShardTxns,
    },
    txn::OpResult,
};

/// The memory of an [`Intent`] in bytes, without its lists.
const INTENT_BYTES: usize = 256;

/// The memory of each key of an intent with its lock, in bytes and without the key's contents.
pub(super) const LOCKED_KEY_BYTES: usize = 320;

/// What a shard's new owner reserves for a locked key, and for a result. They are part of the log's format.
const RESERVED_KEY_BYTES: u64 = 320;
const RESERVED_RESULT_BYTES: u64 = 128;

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

    fn bytes_to_reserve(&self) -> u64 {
        let intents = self.intents.values().map(|intent| {
            let keys = (intent.writes.len() + intent.reads.len()) as u64;
            let lists = lists_bytes(intent.results.len(), intent.participants.len());
            (1 + keys) * RESERVED_KEY_BYTES + lists + codec::size(intent)
        });
        let statuses = self.statuses.sessions().bytes_to_reserve(|status| match status {
            StoredStatus::Prepared => 0,
            StoredStatus::Finished { outcome: Outcome::Committed(results), ending, .. } => {
                lists_bytes(results.len(), ending.participants().len())
            }
            StoredStatus::Finished { ending, .. } => lists_bytes(0, ending.participants().len()),
        });
        intents.sum::<u64>() + statuses
    }

    fn closable_bytes(&self, client: ClientId, closed: &ClosedRequests) -> usize {
        self.statuses.sessions().closable_bytes(client, closed)
    }
}

/// Returns the bytes to reserve for results and participants, beyond their encoded size.
fn lists_bytes(results: usize, participants: usize) -> u64 {
    results as u64 * RESERVED_RESULT_BYTES + participants as u64
}
