//! Reads of keys, which respect the locks, and reports about transactions to resolvers and operators.

use std::collections::BTreeSet;

use bytes::Bytes;
use shardkv::{ClientId, ShardId};

use super::{
    locks::Intent,
    participant::Participant,
    statuses::{Ending, StoredStatus},
};
use crate::{
    command::{Decision, EarlierRead, PreparedTxn, QueryResult},
    txn::{Access, MAX_OPERATIONS, ReadResult, TxnId},
};

/// The maximum total size of the values in one read result. A single value always fits.
const MAX_RESULT_BYTES: usize = 2 << 20;
/// The maximum number of decisions in a list for recovery.
const MAX_LISTED: usize = 32;
/// The maximum number of prepared transactions that are listed for operators.
const MAX_LISTED_TXNS: usize = 1024;
/// The maximum size of the keys of all listed transactions, in bytes. The largest transaction fits.
const MAX_LISTED_KEY_BYTES: usize = 2 << 20;
/// The bytes that are counted for each listed key, besides its content.
const LISTED_KEY_OVERHEAD_BYTES: usize = 16;

impl Participant {
    /// Reads `keys`, ignoring the locks that the transaction `reader` holds.
    pub(crate) fn read(&self, keys: &[Bytes], reader: Option<TxnId>) -> QueryResult {
        if keys.len() > MAX_OPERATIONS {
            return QueryResult::TooLarge;
        }
        let shards = self.group.map().shards_of_keys(keys.iter());
        if let Some(wrong_group) = self.group.wrong_group(&shards) {
            return QueryResult::WrongGroup(wrong_group);
        }

        let mut found = Vec::with_capacity(keys.len());
        let mut bytes_left = MAX_RESULT_BYTES;
        for key in keys {
            let shard = self.shard(self.group.map().shard_of(key));
            shard.count_operation();
            // Shared locks do not block reads.
            if let Some(blocker) = shard.attachment.locks.conflicting_txn(key, Access::Read, reader)
            {
                return QueryResult::Blocked(blocker);
            }

            let read = ReadResult::of(shard.table(), key);
            let size = read.value.as_ref().map_or(0, Bytes::len);
            if size > bytes_left {
                return QueryResult::TooLarge;
            }
            bytes_left -= size;
            found.push(read);
        }
        QueryResult::Read(found)
    }

    /// Checks that the keys are unchanged and not write-locked. Returns the current values if any
    /// has changed.
    pub(crate) fn validate(&self, reads: &[EarlierRead]) -> QueryResult {
        let shards = self.group.map().shards_of_keys(reads.iter().map(|read| &read.key));
        if let Some(wrong_group) = self.group.wrong_group(&shards) {
            return QueryResult::WrongGroup(wrong_group);
        }

        let mut has_changed = false;
        for EarlierRead { key, exists, version } in reads {
            let shard = self.shard(self.group.map().shard_of(key));
            // The holder of a write lock may be committed, so the stored value may be outdated.
            if let Some(blocker) = shard.attachment.locks.conflicting_txn(key, Access::Read, None) {
                return QueryResult::Blocked(blocker);
            }
            let current = ReadResult::of(shard.table(), key);
            if current.value.is_some() != *exists || current.version != *version {
                has_changed = true;
            }
        }
        if !has_changed {
            return QueryResult::Unchanged;
        }

        let keys: Vec<Bytes> = reads.iter().map(|read| read.key.clone()).collect();
        self.read(&keys, None)
    }

    /// Answers a resolver's question for the status of transaction `id` in `shard`.
    pub(crate) fn txn_status(&self, id: TxnId, shard: ShardId) -> QueryResult {
        match self.group.wrong_group(&[shard]) {
            Some(wrong_group) => QueryResult::WrongGroup(wrong_group),
            None => {
                let is_expired = self.group.is_expired(id.client);
                QueryResult::TxnStatus(self.shard(shard).attachment.status(id, is_expired))
            }
        }
    }

    /// Returns the shards of transaction `id`, if a served shard stores a status for it.
    pub(crate) fn participants(&self, id: TxnId) -> Option<Vec<ShardId>> {
        self.group.served_shards().find_map(|(shard_id, shard)| {
            match shard.attachment.statuses.get(id)? {
                StoredStatus::Prepared => {
                    Some(shard.attachment.intents.get(&id)?.participants.clone())
                }
                StoredStatus::Finished { ending: Ending::Executed, .. } => Some(vec![shard_id]),
                StoredStatus::Finished { ending: Ending::Decided { participants }, .. } => {
                    Some(participants.clone())
                }
            }
        })
    }

    /// Returns the decisions still stored for expired clients. They can be discarded once every
    /// participant has applied them.
    ///
    /// The list is one page, which begins behind the status `after`.
    pub(crate) fn orphaned_txns(&self, after: Option<(ShardId, TxnId)>) -> Vec<Decision> {
        let is_expired = |client: ClientId| self.group.is_expired(client);
        let mut orphans = Vec::new();
        for (shard, state) in self.group.served_shards() {
            if after.is_some_and(|(first_shard, _)| shard < first_shard) {
                continue;
            }

            for (client, session) in state.attachment.statuses.sessions().select(is_expired) {
                for (seq, status) in session.responses() {
                    let StoredStatus::Finished {
                        outcome,
                        ending: Ending::Decided { participants },
                        ..
                    } = status
                    else {
                        continue;
                    };
                    let id = TxnId { client, seq: *seq };
                    let is_on_earlier_page = after.is_some_and(|after| (shard, id) <= after);
                    if is_on_earlier_page {
                        continue;
                    }

                    let commit = outcome.is_committed();
                    orphans.push(Decision {
                        id,
                        shard,
                        commit,
                        participants: participants.clone(),
                    });
                    if orphans.len() == MAX_LISTED {
                        return orphans;
                    }
                }
            }
        }
        orphans
    }

    /// Lists the prepared transactions with their locked keys. A client learns from the keys which
    /// of its requests would wait for a group that is down.
    pub(crate) fn prepared_txns(&self) -> Vec<PreparedTxn> {
        // All transactions share one budget. Once it is used up, they are listed without keys.
        let mut bytes = 0;
        let mut fits = |key: &Bytes| {
            bytes += key.len() + LISTED_KEY_OVERHEAD_BYTES;
            bytes <= MAX_LISTED_KEY_BYTES
        };

        let mut txns = Vec::new();
        for id in self.prepared().into_iter().take(MAX_LISTED_TXNS) {
            let intents: Vec<&Intent> = self.intents(id).collect();
            let Some(first) = intents.first() else { continue };
            let writes =
                intents.iter().flat_map(|intent| intent.writes.iter().map(|(key, _)| key.clone()));
            let reads = intents.iter().flat_map(|intent| intent.reads.iter().cloned());
            txns.push(PreparedTxn {
                id,
                start_ts: first.start_ts,
                participants: first.participants.clone(),
                writes: writes.take_while(&mut fits).collect(),
                reads: reads.take_while(&mut fits).collect(),
                // The queues are not replicated. The `TxnScheduler` fills this in.
                waiters: Vec::new(),
            });
        }
        txns
    }

    /// Returns the transaction's intents (pending writes and locks) in the served shards.
    pub(crate) fn intents(&self, id: TxnId) -> impl Iterator<Item = &Intent> {
        self.group.served_shards().filter_map(move |(_, shard)| shard.attachment.intents.get(&id))
    }

    /// Returns whether this group serves `shard` and the transaction is prepared in that shard.
    pub(crate) fn is_prepared_in(&self, id: TxnId, shard: ShardId) -> bool {
        self.group.serving(shard).is_some_and(|shard| shard.attachment.intents.contains_key(&id))
    }

    /// Returns all transactions that are prepared in a served shard.
    #[must_use]
    pub fn prepared(&self) -> BTreeSet<TxnId> {
        self.group
            .served_shards()
            .flat_map(|(_, shard)| shard.attachment.intents.keys().copied())
            .collect()
    }
}
