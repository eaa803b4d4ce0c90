//! The replicated state of a group: its configuration and its shards.
//!
//! A group serves a shard only if its own log says so, and reads pass the same ownership check as
//! writes. `migration.rs` changes ownership, `execute.rs` writes, and `queries.rs` reads.
//! `scan.rs`, `expiry.rs`, `watch.rs` and `backup.rs` each add one feature.

#![deny(clippy::disallowed_methods)]

mod backup;
mod execute;
mod expiry;
mod lost;
mod migration;
mod queries;
mod scan;
mod shrink;
mod watch;

use std::collections::BTreeMap;

use kvpaxos::{Table, Timestamp};
use serde::{Deserialize, Serialize};
use shardmaster::{ConfigNum, ExpiredClients, Gid, Scheme, ShardId, ShardMap};

use crate::{
    Map,
    command::{Response, WrongGroup},
    shard::{OpCounter, Shard},
    transfer::TransferCursor,
};
pub use backup::{
    BackupCommand, BackupId, BackupQuery, BackupReply, ImageQuery, Inventory, MAX_PAUSE, ShardCopy,
};
pub(crate) use backup::{BackupPhase, MAX_TXNS_PER_QUERY};

/// The maximum number of entries in the lists for the migrator, recovery and operators. Incoming
/// shards are counted per old owner.
pub(crate) const MAX_LISTED: usize = 32;

/// The migration phase of an owned shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The shard is served and is not migrating.
    Serving,
    /// The shard is still served while its new owner copies it.
    Outgoing {
        /// The new owner.
        to: Gid,
        /// The configuration that reassigned the shard.
        config: ConfigNum,
    },
    /// The shard is being copied from its old owner and is not served here yet.
    Incoming {
        /// The configuration that reassigned the shard.
        config: ConfigNum,
        /// The position that the copy has reached.
        cursor: TransferCursor,
    },
}

impl Phase {
    /// Returns whether the shard is served in this phase.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        !matches!(self, Self::Incoming { .. })
    }
}

/// A shard that this group serves or is receiving.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedShard {
    /// The migration phase.
    pub phase: Phase,
    /// The shard's data.
    pub shard: Shard,
}

/// A shard that this group no longer serves. It is *frozen* until the new owner has installed it,
/// and then *dropped* until its memory is freed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredShard {
    /// The new owner. [`Gid::NONE`] if the shard is unassigned or the copy was abandoned.
    pub to: Gid,
    /// The shard's data when it was frozen.
    pub shard: Shard,
    /// Whether this copy can be freed: the new owner has installed the shard, or the copy is an
    /// abandoned partial one.
    pub is_dropped: bool,
}

/// The state machine of one replica group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    gid: Gid,
    pub(crate) map: ShardMap,
    pub(crate) expired: ExpiredClients,
    pub(crate) owned: BTreeMap<ShardId, OwnedShard>,
    /// Also keyed by configuration, because a shard can return and leave again before its old copy
    /// is freed.
    retired: BTreeMap<(ShardId, ConfigNum), RetiredShard>,
    /// For each shard, the last configuration that reassigned it while this group held it unfrozen.
    /// It proves to a group that waits under an earlier configuration that the shard will not come.
    last_held: Map<ShardId, ConfigNum>,
    /// The leader's time in the latest command that had one. `None` until a key has a deadline.
    pub(crate) now: Option<Timestamp>,
    /// `None` until a shard is watched.
    history_budget: Option<watch::HistoryBudget>,
    pub(crate) backup: backup::BackupState,
    /// Bytes freed by deletes and from dropped shards since the last call of `take_freed_bytes`.
    #[serde(skip)]
    pub(crate) freed_bytes: u64,
    #[serde(skip)]
    received_shards: OpCounter,
}

impl Group {
    /// Creates a group with no shards, at the initial configuration.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        Self {
            gid,
            map: ShardMap::initial(Scheme::default(), 1),
            expired: ExpiredClients::default(),
            owned: BTreeMap::new(),
            retired: BTreeMap::new(),
            last_held: Map::default(),
            now: None,
            history_budget: None,
            backup: backup::BackupState::default(),
            freed_bytes: 0,
            received_shards: OpCounter::default(),
        }
    }

    /// Returns the group's id.
    #[must_use]
    pub fn gid(&self) -> Gid {
        self.gid
    }

    /// Returns the group's current configuration.
    #[must_use]
    pub fn map(&self) -> &ShardMap {
        &self.map
    }

    /// Returns the shards that the group serves or is receiving.
    pub fn owned(&self) -> impl Iterator<Item = (ShardId, &OwnedShard)> {
        self.owned.iter().map(|(shard, owned)| (*shard, owned))
    }

    /// Returns the frozen and dropped shards that are not freed yet, each with the configuration
    /// that reassigned it.
    pub fn retired(&self) -> impl Iterator<Item = (ShardId, ConfigNum, &RetiredShard)> {
        self.retired.iter().map(|((shard, config), retired)| (*shard, *config, retired))
    }

    /// Returns the shard of `key`, if this group serves it.
    #[must_use]
    pub fn shard_for_key(&self, key: &[u8]) -> Option<&Shard> {
        self.serving(self.map.shard_of(key))
    }

    pub(crate) fn serving(&self, shard: ShardId) -> Option<&Shard> {
        let owned = self.owned.get(&shard)?;
        owned.phase.is_serving().then_some(&owned.shard)
    }

    pub(crate) fn serving_mut(&mut self, shard: ShardId) -> Option<&mut Shard> {
        let owned = self.owned.get_mut(&shard)?;
        owned.phase.is_serving().then_some(&mut owned.shard)
    }

    pub(crate) fn is_serving(&self, shard: ShardId) -> bool {
        self.owned.get(&shard).is_some_and(|owned| owned.phase.is_serving())
    }

    pub(crate) fn served_shards(&self) -> impl Iterator<Item = (ShardId, &Shard)> {
        let served = self.owned.iter().filter(|(_, owned)| owned.phase.is_serving());
        served.map(|(shard, owned)| (*shard, &owned.shard))
    }

    /// Calls `update` for those of `shards` that are served here, and returns their clocks.
    pub(crate) fn update_tables(
        &mut self,
        shards: &[ShardId],
        update: impl Fn(&mut Table),
    ) -> Response {
        self.reject_if_none_served(shards).unwrap_or_else(|| {
            let clocks = shards.iter().filter_map(|shard| {
                let table = &mut self.serving_mut(*shard)?.table;
                update(table);
                Some((*shard, table.clock()))
            });
            Response::Clocks(clocks.collect())
        })
    }

    /// Returns a `WrongGroup` response if none of `shards` is served here.
    pub(crate) fn reject_if_none_served(&self, shards: &[ShardId]) -> Option<Response> {
        self.wrong_group_for_all(shards).map(Response::WrongGroup)
    }

    /// Returns routing hints if none of `shards` is served here.
    fn wrong_group_for_all(&self, shards: &[ShardId]) -> Option<WrongGroup> {
        if shards.iter().any(|shard| self.is_serving(*shard)) {
            return None;
        }
        self.wrong_group(shards)
    }

    /// Returns routing hints if any of `shards` is not served here.
    pub(crate) fn wrong_group(&self, shards: &[ShardId]) -> Option<WrongGroup> {
        let missing = shards.iter().find(|shard| !self.is_serving(**shard))?;
        let previous_owner = match self.owned.get(missing).map(|owned| &owned.phase) {
            Some(Phase::Incoming { .. }) => self.map.sources(*missing).next().unwrap_or(Gid::NONE),
            _ => Gid::NONE,
        };
        Some(WrongGroup { config: self.map.num, previous_owner })
    }
}
