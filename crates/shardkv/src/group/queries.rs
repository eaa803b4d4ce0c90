//! The read path: reads and validation for clients, and the queries of migrators.

use bytes::Bytes;
use kvpaxos::Version;
use shardmaster::{ConfigNum, Gid, ShardId};

use super::{Group, MAX_LISTED, OwnedShard, Phase};
use crate::{
    Map, ReadResult, StoredValue, TxnId,
    command::{GroupOverview, GroupStats, IncomingShard, PendingMigrations, QueryResult},
    transfer::TransferCursor,
    txn::MAX_OPERATIONS,
};

/// The maximum total size of the values in one read result. A single value always fits.
const MAX_RESULT_BYTES: usize = 2 << 20;

impl Group {
    /// Reads `keys`, ignoring the locks held by transaction `id`.
    pub(crate) fn read(&self, keys: &[Bytes], id: TxnId) -> QueryResult {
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
            if let Some(blocker) = shard.locks.conflicting_txn(key, false, id) {
                return QueryResult::Blocked(blocker);
            }
            let StoredValue { value, version, deadline } = shard.get(key);
            let size = value.map_or(0, Bytes::len);
            let Some(remaining) = bytes_left.checked_sub(size) else {
                return QueryResult::TooLarge;
            };
            bytes_left = remaining;
            found.push(ReadResult { value: value.cloned(), version, deadline });
        }
        QueryResult::Read(found)
    }

    /// Checks that the keys are unchanged and not write-locked. Returns the current values if any
    /// has changed.
    pub(crate) fn validate(&self, expected: &[(Bytes, bool, Version)]) -> QueryResult {
        if let Some(wrong_group) =
            self.wrong_group(&self.map.shards_of_keys(expected.iter().map(|(key, ..)| key)))
        {
            return QueryResult::WrongGroup(wrong_group);
        }
        let mut is_unchanged = true;
        for (key, existed, version) in expected {
            let shard = &self.owned[&self.map.shard_of(key)].shard;
            if let Some(blocker) = shard.locks.conflicting_txn(key, false, TxnId::NONE) {
                return QueryResult::Blocked(blocker);
            }
            let StoredValue { value, version: current, .. } = shard.get(key);
            is_unchanged &= (value.is_some(), current) == (*existed, *version);
        }
        if is_unchanged {
            return QueryResult::Unchanged;
        }
        let keys: Vec<Bytes> = expected.iter().map(|(key, ..)| key.clone()).collect();
        self.read(&keys, TxnId::NONE)
    }

    /// Reads a chunk of an outgoing or frozen shard for its new owner.
    pub(crate) fn transfer_chunk(
        &self,
        shard: ShardId,
        config: ConfigNum,
        from: TransferCursor,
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
            Some(OwnedShard { phase: Phase::Outgoing { config: expected, .. }, shard })
                if *expected == config =>
            {
                QueryResult::Chunk(shard.chunk(from, false, self.expired))
            }
            _ if self.is_superseded(shard, config) => QueryResult::Superseded,
            _ => QueryResult::NoSuchShard,
        }
    }

    pub(crate) fn pending_migrations(&self) -> PendingMigrations {
        let mut listed: Map<Gid, usize> = Map::default();
        let mut incoming = Vec::new();
        for (shard, owned) in self.owned() {
            let Phase::Incoming { config, ref cursor } = owned.phase else { continue };
            // Limit per old owner, so that one unreachable group cannot stall the other pulls.
            let counts = self.map.sources(shard).map(|from| {
                let count = listed.entry(from).or_default();
                *count += 1;
                *count
            });
            if counts.min() <= Some(MAX_LISTED) {
                incoming.extend(self.map.sources(shard).map(|from| {
                    let members = self.map.members(from).cloned().unwrap_or_default();
                    IncomingShard { shard, config, from, members, cursor: cursor.clone() }
                }));
            }
        }
        let dropped = self.retired.iter().filter(|(_, copy)| copy.is_dropped);
        let frozen = self.retired.iter().filter(|(_, copy)| !copy.is_dropped && copy.to.is_some());
        PendingMigrations {
            config: self.map.num,
            expired: self.expired,
            can_reconfigure: self.can_reconfigure(),
            incoming,
            frozen: frozen
                .map(|((shard, config), retired)| (*shard, *config, retired.to))
                .collect(),
            dropped: dropped.map(|(key, _)| *key).take(MAX_LISTED).collect(),
            op_counts: self
                .served_shards()
                .map(|(shard_id, shard)| (shard_id, shard.op_count.total()))
                .collect(),
        }
    }

    pub(crate) fn stats(&self) -> GroupStats {
        let count = |is_in: fn(&Phase) -> bool| {
            self.owned.values().filter(|owned| is_in(&owned.phase)).count() as u64
        };
        let intents = self.served_shards().flat_map(|(_, shard)| shard.intents.values());
        GroupStats {
            keys: self.served_shards().map(|(_, shard)| shard.len() as u64).sum(),
            serving: count(|phase| matches!(phase, Phase::Serving)),
            outgoing: count(|phase| matches!(phase, Phase::Outgoing { .. })),
            incoming: count(|phase| matches!(phase, Phase::Incoming { .. })),
            frozen: self.retired.values().filter(|copy| !copy.is_dropped).count() as u64,
            received: self.received_shards.total(),
            oldest_prepared: intents.map(|intent| intent.start_ts).min(),
        }
    }

    pub(crate) fn overview(&self) -> GroupOverview {
        let serving = self.served_shards().map(|(shard_id, shard)| (shard_id, shard.len() as u64));
        GroupOverview { config: self.map.num, serving: serving.collect() }
    }
}
