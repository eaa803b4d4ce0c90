//! The read path: gets for clients, and the queries of migrators.

use shardmaster::{ConfigNum, Gid, ShardId};

use super::{Group, OwnedShard, Phase};
use crate::{
    command::{GroupOverview, GroupStats, IncomingShard, PendingMigrations, QueryResult},
    layer::{Attachment, Map},
    shard::Shard,
    transfer::{TransferChunk, TransferCursor},
};

/// The maximum number of shards in a list for the migrator. Incoming ones are counted per old owner.
const MAX_LISTED: usize = 32;

impl<A: Attachment> Group<A> {
    pub(crate) fn get(&self, key: &[u8]) -> QueryResult {
        let id = self.map.shard_of(key);
        let Some(shard) = self.serving(id) else { return QueryResult::WrongGroup(self.hints(id)) };
        shard.count_operation();
        QueryResult::Value(shard.table.get(key).map(|entry| (entry.value, entry.version)))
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
        let chunk = |shard: &Shard<A>, is_frozen| {
            let expired = self.expired;
            let top_layer = self.top_layer;
            let chunk = shard.chunk(from, is_frozen, self.max_chunk_bytes);
            QueryResult::Chunk(TransferChunk { expired, top_layer, ..chunk })
        };
        if let Some(retired) =
            self.retired.get(&(shard, config)).filter(|retired| !retired.is_dropped)
        {
            return chunk(&retired.shard, true);
        }
        match self.owned.get(&shard) {
            Some(OwnedShard { phase: Phase::Outgoing { config: expected, .. }, shard })
                if *expected == config =>
            {
                chunk(shard, false)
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
        GroupStats {
            keys: self.served_shards().map(|(_, shard)| shard.table.len() as u64).sum(),
            serving: count(|phase| matches!(phase, Phase::Serving)),
            outgoing: count(|phase| matches!(phase, Phase::Outgoing { .. })),
            incoming: count(|phase| matches!(phase, Phase::Incoming { .. })),
            frozen: self.retired.values().filter(|copy| !copy.is_dropped).count() as u64,
            received: self.received_shards.total(),
        }
    }

    pub(crate) fn overview(&self) -> GroupOverview {
        let serving = self.served_shards().map(|(id, shard)| (id, shard.table.len() as u64));
        GroupOverview { config: self.map.num, serving: serving.collect() }
    }
}
