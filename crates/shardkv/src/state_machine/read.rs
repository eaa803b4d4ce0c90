//! Looking: whoever reads passes the same check as whoever writes.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvpaxos::Version;
use paxosrsm::{ClientId, state_machine::fingerprint};
use shardmaster::{ConfigNum, Gid, ShardId};

use super::{Group, Phase};
use crate::{
    Map, MiniTransaction, ReadResult, TxnId,
    command::{Decision, IncomingShard, Overview, PendingMigrations, PreparedTxn, QueryResult},
    session::RequestRecord,
    shard::{Intent, Shard},
    transfer::Cursor,
    txn::MAX_OPERATIONS,
};

/// The maximum total size of the values in one read result. A single value always fits.
const MAX_RESULT_BYTES: usize = 2 << 20;
/// The maximum number of keys examined for one page of a scan.
const MAX_SCANNED_KEYS: usize = 4096;
/// The size at which a page ends. The last entry may exceed it.
const MAX_PAGE_BYTES: usize = 256 << 10;
/// The maximum length of a list in a query result. Incoming shards are counted per old owner.
const MAX_LISTED: usize = 32;

impl Group {
    /// Reads `keys`, ignoring the locks held by transaction `id`.
    pub(super) fn read(&self, keys: &[Bytes], id: TxnId) -> QueryResult {
        if keys.len() > MAX_OPERATIONS {
            return QueryResult::TooLarge;
        }
        let shards = self.map.shards_of_keys(keys.iter());
        if let Some(wrong_group) = self.wrong_group(&shards) {
            return QueryResult::WrongGroup(wrong_group);
        }
        let (mut found, mut bytes_left) = (Vec::with_capacity(keys.len()), MAX_RESULT_BYTES);
        for key in keys {
            let shard = &self.owned[&self.map.shard_of(key)].shard;
            shard.op_count.increment();
            // Shared locks do not block reads.
            if let Some(blocker) = shard.conflicting_txn(key, false, id) {
                return QueryResult::Blocked(blocker);
            }
            let (value, version) = shard.get(key);
            let size = value.map_or(0, Bytes::len);
            let Some(remaining) = bytes_left.checked_sub(size) else {
                return QueryResult::TooLarge;
            };
            bytes_left = remaining;
            found.push(ReadResult { value: value.cloned(), version });
        }
        QueryResult::Read(found)
    }

    /// Scans backwards, like a [transfer](crate::transfer), so that concurrent deletions cannot
    /// hide a key.
    pub(super) fn scan(&self, shard: ShardId, prefix: &[u8], from: Option<u64>) -> QueryResult {
        if let Some(wrong_group) = self.wrong_group(&[shard]) {
            return QueryResult::WrongGroup(wrong_group);
        }
        // Migration reorders the keys, so a cursor from another owner restarts the scan.
        let epoch = self.ownership_epoch(shard);
        let shard = &self.owned[&shard].shard;
        if let Some(blocker) = shard.writer_of_prefix(prefix) {
            return QueryResult::Blocked(blocker);
        }
        let entries = &shard.entries;
        let position =
            from.filter(|from| from >> 32 == epoch).map(|from| from & u64::from(u32::MAX));
        let position = position.and_then(|from| usize::try_from(from).ok()).unwrap_or(usize::MAX);
        let start = position.min(entries.len());
        let (mut found, mut size, mut index) = (Vec::new(), 0, start);
        while index > start.saturating_sub(MAX_SCANNED_KEYS) && size < MAX_PAGE_BYTES {
            index -= 1;
            let Some((key, (value, version))) = entries.get_index(index) else { break };
            if key.starts_with(prefix) {
                size += key.len() + value.len();
                found.push((
                    key.clone(),
                    ReadResult { value: Some(value.clone()), version: *version },
                ));
            }
        }
        QueryResult::Page(found, (index > 0).then_some(epoch << 32 | index as u64))
    }

    /// Returns a 32-bit hash that almost certainly changes whenever the shard changes owner.
    fn ownership_epoch(&self, shard: ShardId) -> u64 {
        let since = self.map.assignment(shard).unwrap_or_default().since;
        fingerprint(u64::from(self.gid.0), &since.0.to_le_bytes()) >> 32
    }

    /// Checks that the keys are unchanged and not write-locked. Returns the current values if any
    /// has changed.
    pub(super) fn validate(&self, expected: &[(Bytes, bool, Version)]) -> QueryResult {
        if let Some(wrong_group) =
            self.wrong_group(&self.map.shards_of_keys(expected.iter().map(|(key, ..)| key)))
        {
            return QueryResult::WrongGroup(wrong_group);
        }
        let mut is_unchanged = true;
        for (key, existed, version) in expected {
            let shard = &self.owned[&self.map.shard_of(key)].shard;
            if let Some(blocker) = shard.conflicting_txn(key, false, TxnId::NONE) {
                return QueryResult::Blocked(blocker);
            }
            let (value, current) = shard.get(key);
            is_unchanged &= (value.is_some(), current) == (*existed, *version);
        }
        if is_unchanged {
            return QueryResult::Unchanged;
        }
        let keys: Vec<Bytes> = expected.iter().map(|(key, ..)| key.clone()).collect();
        self.read(&keys, TxnId::NONE)
    }

    pub(super) fn txn_status(&self, id: TxnId, shard: ShardId) -> QueryResult {
        match self.wrong_group(&[shard]) {
            Some(wrong_group) => QueryResult::WrongGroup(wrong_group),
            None => {
                let is_expired = self.expired.contains(id.client);
                QueryResult::TxnStatus(self.owned[&shard].shard.txn_status(id, is_expired))
            }
        }
    }

    fn served_shards(&self) -> impl Iterator<Item = (ShardId, &Shard)> {
        let served = self.owned.iter().filter(|(_, owned)| owned.phase.is_serving());
        served.map(|(shard, owned)| (*shard, &owned.shard))
    }

    /// Returns the transaction's intents in the served shards.
    pub fn intents(&self, id: TxnId) -> impl Iterator<Item = &Intent> {
        self.served_shards().filter_map(move |(_, shard)| shard.intents.get(&id))
    }

    /// Returns the served shards in which the transaction is prepared.
    pub fn prepared_shards(&self, id: TxnId) -> impl Iterator<Item = ShardId> {
        let prepared =
            self.served_shards().filter(move |(_, shard)| shard.intents.contains_key(&id));
        prepared.map(|(shard_id, _)| shard_id)
    }

    /// Returns all transactions that are prepared in a served shard.
    #[must_use]
    pub fn prepared(&self) -> BTreeSet<TxnId> {
        self.served_shards().flat_map(|(_, shard)| shard.intents.keys().copied()).collect()
    }

    /// Returns whether any served shard that `body` touches has a record of request `id`.
    #[must_use]
    pub fn has_record(&self, id: TxnId, body: &MiniTransaction) -> bool {
        let is_recorded = |key: &Bytes| {
            self.shard_for_key(key).is_some_and(|shard| shard.sessions.record(id).is_some())
        };
        body.keys().any(is_recorded)
    }

    pub(super) fn participants(&self, id: TxnId) -> Option<Vec<ShardId>> {
        self.served_shards().find_map(|(shard_id, shard)| match shard.sessions.record(id)? {
            RequestRecord::Prepared => Some(shard.intents.get(&id)?.participants.clone()),
            RequestRecord::Finished { participants, .. } if participants.is_empty() => {
                Some(vec![shard_id])
            }
            RequestRecord::Finished { participants, .. } => Some(participants.clone()),
        })
    }

    /// Returns the decisions still stored for expired clients. They can be discarded once every
    /// participant has applied them.
    pub(super) fn orphaned_txns(&self) -> Vec<Decision> {
        let is_expired = |client: &ClientId| self.expired.contains(*client);
        let orphaned = self.served_shards().flat_map(|(shard_id, shard)| {
            let clients = shard
                .sessions
                .iter_after(ClientId(0))
                .take_while(move |(client, _)| is_expired(client));
            clients.flat_map(move |(client, session)| {
                session.records.iter().filter_map(move |(seq, record)| match record {
                    RequestRecord::Finished { outcome, participants }
                        if !participants.is_empty() =>
                    {
                        let id = TxnId { client, seq: *seq };
                        let (commit, participants) = (outcome.is_committed(), participants.clone());
                        Some(Decision { id, shard: shard_id, commit, participants })
                    }
                    _ => None,
                })
            })
        });
        orphaned.take(MAX_LISTED).collect()
    }

    pub(super) fn prepared_txns(&self) -> Vec<PreparedTxn> {
        let ids = self.prepared().into_iter().take(MAX_OPERATIONS);
        let pending = ids.filter_map(|id| {
            let intents: Vec<&Intent> = self.intents(id).collect();
            let first = intents.first()?;
            let writes =
                intents.iter().flat_map(|intent| intent.writes.iter().map(|(key, _)| key.clone()));
            let reads = intents.iter().flat_map(|intent| intent.reads.iter().cloned());
            Some(PreparedTxn {
                id,
                start_ts: first.start_ts,
                participants: first.participants.clone(),
                writes: writes.take(MAX_LISTED).collect(),
                reads: reads.take(MAX_LISTED).collect(),
                // The queues are not replicated. The `TxnScheduler` fills this in.
                waiters: Vec::new(),
            })
        });
        pending.collect()
    }

    /// Reads a chunk of an outgoing or frozen shard for its new owner.
    pub(super) fn transfer_chunk(
        &self,
        (shard, config): (ShardId, ConfigNum),
        from: Cursor,
    ) -> QueryResult {
        if config > self.map.num {
            return QueryResult::ConfigNotReached;
        }
        if let Some(retired) =
            self.retired.get(&(shard, config)).filter(|retired| !retired.is_dropped)
        {
            return QueryResult::Chunk(retired.shard.chunk(from, true, self.expired));
        }
        match self.owned.get(&shard) {
            Some(owned) if matches!(owned.phase, Phase::Outgoing { config: moved_in, .. } if moved_in == config) => {
                QueryResult::Chunk(owned.shard.chunk(from, false, self.expired))
            }
            _ => QueryResult::NoSuchShard,
        }
    }

    pub(super) fn pending_migrations(&self) -> PendingMigrations {
        let mut listed: Map<Gid, usize> = Map::default();
        let incoming = self.owned.iter().filter_map(|(shard, owned)| {
            let Phase::Incoming { from, config, cursor, .. } = owned.phase else { return None };
            // Limit per old owner, so that one unreachable group cannot stall the other pulls.
            let count = listed.entry(from).or_default();
            *count += 1;
            let members = self.map.members(from).cloned().unwrap_or_default();
            (*count <= MAX_LISTED).then_some(IncomingShard {
                shard: *shard,
                config,
                from,
                members,
                cursor,
            })
        });
        let retired =
            |dropped| self.retired.iter().filter(move |(_, retired)| retired.is_dropped == dropped);
        let frozen = retired(false).filter(|(_, retired)| retired.to.is_some());
        PendingMigrations {
            config: self.map.num,
            expired: self.expired,
            can_reconfigure: self.can_reconfigure(),
            incoming: incoming.collect(),
            frozen: frozen
                .map(|((shard, config), retired)| (*shard, *config, retired.to))
                .collect(),
            dropped: retired(true).map(|(key, _)| *key).take(MAX_LISTED).collect(),
            op_counts: self
                .served_shards()
                .map(|(shard_id, shard)| (shard_id, shard.op_count.total()))
                .collect(),
        }
    }

    pub(super) fn overview(&self) -> Overview {
        let serving = self.served_shards().map(|(shard_id, shard)| (shard_id, shard.len() as u64));
        Overview { config: self.map.num, serving: serving.collect() }
    }
}
