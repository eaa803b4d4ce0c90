//! The read path: gets for clients, and the queries of migrators.

use shardmaster::{ConfigNum, Gid, ShardId};

use super::{Fate, FormerEntry, Group, Phase};
use crate::{
    attachment::Attachment,
    command::{
        FrozenCopy, GroupOverview, GroupStats, IncomingShard, PendingMigrations, QueryResult,
    },
    hash_map::Map,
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
    ///
    /// If this group has no copy for the migration of `config`, the result is `Skipped` or
    /// `NoSuchShard`. `Skipped` proves that the shard will not come, so the new owner can stop waiting.
    /// `NoSuchShard` says only that the shard is not here.
    pub(crate) fn transfer_chunk(
        &self,
        shard: ShardId,
        config: ConfigNum,
        from: TransferCursor,
    ) -> QueryResult {
        if config > self.map.num {
            return QueryResult::ConfigNotReached;
        }

        let Some((copy, is_frozen)) = self.offered_copy(shard, config) else {
            let has_skipped = self.has_skipped(shard, config);
            return if has_skipped { QueryResult::Skipped } else { QueryResult::NoSuchShard };
        };

        let chunk = copy.chunk(from, is_frozen, self.max_chunk_bytes);
        QueryResult::Chunk(TransferChunk {
            expired: self.expired,
            top_layer: self.top_layer,
            ..chunk
        })
    }

    /// Returns the copy of `shard` that this group offers to its owner under `config`, and whether it is frozen.
    pub(super) fn offered_copy(
        &self,
        shard: ShardId,
        config: ConfigNum,
    ) -> Option<(&Shard<A>, bool)> {
        if let Some(former) = self.former.get(&(shard, config))
            && former.fate() != Fate::Dropped
        {
            return Some((&former.shard, true));
        }
        let owned = self.owned.get(&shard)?;
        let Phase::Outgoing { config: expected_config, .. } = owned.phase else { return None };
        (expected_config == config).then_some((&owned.shard, false))
    }

    /// Returns the work that the group's migrator has to do.
    pub(crate) fn pending_migrations(&self) -> PendingMigrations {
        let mut frozen = Vec::new();
        let mut dropped = Vec::new();
        for FormerEntry { shard, config, copy } in self.former() {
            match copy.fate() {
                Fate::FrozenFor(to) => frozen.push(FrozenCopy { shard, config, to }),
                Fate::Unassigned => {}
                Fate::Dropped => dropped.push((shard, config)),
            }
        }
        dropped.truncate(MAX_LISTED);

        let op_counts = self.served_shards().map(|(id, shard)| (id, shard.op_count.total()));
        PendingMigrations {
            config: self.map.num,
            expired: self.expired,
            can_reconfigure: self.can_reconfigure(),
            incoming: self.incoming_shards(),
            frozen,
            dropped,
            op_counts: op_counts.collect(),
        }
    }

    /// Lists the incoming shards, each once for every old owner that may have it.
    fn incoming_shards(&self) -> Vec<IncomingShard> {
        let mut shards_by_source: Map<Gid, usize> = Map::default();
        let mut incoming = Vec::new();
        for (shard, owned) in self.owned() {
            let Phase::Incoming { config, ref cursor } = owned.phase else { continue };

            // Limit per old owner, so that one unreachable group cannot stall the other pulls.
            let mut is_within_limit = false;
            for from in self.map.sources(shard) {
                let count = shards_by_source.entry(from).or_default();
                *count += 1;
                if *count <= MAX_LISTED {
                    is_within_limit = true;
                }
            }
            if !is_within_limit {
                continue;
            }

            for from in self.map.sources(shard) {
                let members = self.map.members(from).cloned().unwrap_or_default();
                incoming.push(IncomingShard {
                    shard,
                    config,
                    from,
                    members,
                    cursor: cursor.clone(),
                });
            }
        }
        incoming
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
            frozen: self.former.values().filter(|copy| copy.fate() != Fate::Dropped).count() as u64,
            received: self.received_shards.total(),
        }
    }

    pub(crate) fn overview(&self) -> GroupOverview {
        let serving = self.served_shards().map(|(id, shard)| (id, shard.table.len() as u64));
        GroupOverview { config: self.map.num, serving: serving.collect() }
    }
}
