//! The replicated state of a group: its configuration and its shards.
//!
//! A group serves a shard only if its own log says so, and reads pass the same ownership check as
//! writes. `migration.rs` changes ownership, `write.rs` writes, and `queries.rs` reads.

#![deny(clippy::disallowed_methods)]

mod lost;
mod migration;
mod production;
mod queries;
mod write;

use std::collections::BTreeMap;

use paxosrsm::ClientId;
use serde::{Deserialize, Serialize};
use shardmaster::{ConfigNum, ExpiredClients, Gid, Scheme, ShardId, ShardMap};

use crate::{
    attachment::Attachment,
    command::{LAYER, WrongGroup},
    hash_map::Map,
    limits::Limits,
    production::{account::Account, load::OpCounter},
    shard::Shard,
    transfer::TransferCursor,
};

/// The migration phase of an owned shard.
#[derive(Clone, Debug, PartialEq, Eq)]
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
        /// How far the copy has come.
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedShard<A = ()> {
    /// The migration phase.
    pub phase: Phase,
    /// The shard's data.
    pub shard: Shard<A>,
}

/// A shard that this group no longer serves. It is *frozen* until the new owner has installed it,
/// and then *dropped* until it is freed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerShard<A = ()> {
    /// This field and `is_dropped` are how a snapshot has the [`fate`](Self::fate).
    to: Gid,
    /// The shard's data when it was frozen.
    pub shard: Shard<A>,
    is_dropped: bool,
}

/// What is to become of a [`FormerShard`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It is kept until this group has installed it.
    FrozenFor(Gid),
    /// It is kept until the shard has an owner again.
    Unassigned,
    /// It can be freed: the new owner has installed the shard, the copy is an abandoned partial one, or the
    /// group has joined afresh.
    Dropped,
}

impl<A> FormerShard<A> {
    /// Returns what is to become of the copy.
    #[must_use]
    pub fn fate(&self) -> Fate {
        match self {
            Self { is_dropped: true, .. } => Fate::Dropped,
            Self { to: Gid::NONE, .. } => Fate::Unassigned,
            Self { to, .. } => Fate::FrozenFor(*to),
        }
    }
}

/// A former shard and its key, as [`Group::former`] lists them.
#[derive(Debug)]
pub struct FormerEntry<'a, A = ()> {
    /// The id of the shard.
    pub shard: ShardId,
    /// The configuration that reassigned the shard.
    pub config: ConfigNum,
    /// The group's copy of the shard.
    pub copy: &'a FormerShard<A>,
}

/// The state machine of one replica group. `A` is what a [higher layer](crate::layer) keeps in each
/// shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group<A = ()> {
    gid: Gid,
    pub(crate) top_layer: u8,
    // These two [`Limits`] are replicated, so that all replicas apply a command alike.
    max_responses: usize,
    max_chunk_bytes: usize,
    map: ShardMap,
    expired: ExpiredClients,
    owned: BTreeMap<ShardId, OwnedShard<A>>,
    /// Also keyed by configuration, because a shard can return and leave again before its old copy
    /// is freed.
    former: BTreeMap<(ShardId, ConfigNum), FormerShard<A>>,
    /// For each shard, the last configuration that reassigned it while this group had its current copy. If
    /// that configuration is 3, a group that waits for the shard under configuration 2 will never get it.
    last_current: Map<ShardId, ConfigNum>,
    pub(crate) account: Account,
    #[serde(skip)]
    received_shards: OpCounter,
}

impl Group {
    /// Creates a group with no shards, at the initial configuration.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        Self::below(LAYER, gid)
    }
}

impl<A: Attachment> Group<A> {
    /// Creates a group to be wrapped by the layers up to `top_layer`. It takes shards only from groups
    /// with the same layers.
    #[must_use]
    pub fn below(top_layer: u8, gid: Gid) -> Self {
        Self {
            gid,
            top_layer,
            max_responses: Limits::DEFAULT.max_responses,
            max_chunk_bytes: Limits::DEFAULT.max_chunk_bytes,
            map: ShardMap::initial(Scheme::default(), 1),
            expired: ExpiredClients::default(),
            owned: BTreeMap::new(),
            former: BTreeMap::new(),
            last_current: Map::default(),
            account: Account::default(),
            received_shards: OpCounter::default(),
        }
    }

    /// Replaces the default limits of a new group.
    #[must_use]
    pub fn with_limits(self, limits: Limits) -> Self {
        Self {
            max_responses: limits.max_responses,
            max_chunk_bytes: limits.max_chunk_bytes,
            ..self
        }
    }

    /// Returns the group's [`Limits::max_responses`].
    #[must_use]
    pub fn max_responses(&self) -> usize {
        self.max_responses
    }

    /// Returns the number of the highest [layer](crate::layer) that the group runs.
    #[must_use]
    pub fn top_layer(&self) -> u8 {
        self.top_layer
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

    /// Returns whether the group refuses this client id, and may have discarded its stored responses.
    #[must_use]
    pub fn is_expired(&self, client: ClientId) -> bool {
        self.expired.contains(client)
    }

    /// Returns the shards that the group serves or is receiving.
    pub fn owned(&self) -> impl Iterator<Item = (ShardId, &OwnedShard<A>)> {
        self.owned.iter().map(|(shard, owned)| (*shard, owned))
    }

    /// Returns the frozen and dropped shards that are not freed yet.
    pub fn former(&self) -> impl Iterator<Item = FormerEntry<'_, A>> {
        self.former.iter().map(|(&(shard, config), copy)| FormerEntry { shard, config, copy })
    }

    /// Returns the shard of `key`, if this group serves it.
    #[must_use]
    pub fn shard_for_key(&self, key: &[u8]) -> Option<&Shard<A>> {
        self.serving(self.map.shard_of(key))
    }

    /// Returns a shard, if this group serves it.
    #[must_use]
    pub fn serving(&self, shard: ShardId) -> Option<&Shard<A>> {
        let owned = self.owned.get(&shard)?;
        owned.phase.is_serving().then_some(&owned.shard)
    }

    /// Returns whether this group serves `shard`.
    #[must_use]
    pub fn is_serving(&self, shard: ShardId) -> bool {
        self.owned.get(&shard).is_some_and(|owned| owned.phase.is_serving())
    }

    /// Returns the shards that this group serves, in order.
    pub fn served_shards(&self) -> impl Iterator<Item = (ShardId, &Shard<A>)> {
        let served = self.owned.iter().filter(|(_, owned)| owned.phase.is_serving());
        served.map(|(shard, owned)| (*shard, &owned.shard))
    }

    /// Calls `update` for a shard that this group serves. Clients change a shard in no other way.
    ///
    /// # Errors
    ///
    /// If the shard is not served here.
    pub fn update_if_serving<T>(
        &mut self,
        shard: ShardId,
        update: impl FnOnce(&mut Shard<A>) -> T,
    ) -> Result<T, WrongGroup> {
        match self.owned.get_mut(&shard) {
            Some(owned) if owned.phase.is_serving() => {
                Ok(self.account.track(&mut owned.shard, update))
            }
            _ => Err(self.hints(shard)),
        }
    }

    /// Returns routing hints if any of `shards` is not served here.
    #[must_use]
    pub fn wrong_group(&self, shards: &[ShardId]) -> Option<WrongGroup> {
        shards.iter().find(|shard| !self.is_serving(**shard)).map(|missing| self.hints(*missing))
    }

    /// Returns routing hints if none of `shards` is served here.
    #[must_use]
    pub fn wrong_group_for_all(&self, shards: &[ShardId]) -> Option<WrongGroup> {
        if shards.iter().any(|shard| self.is_serving(*shard)) {
            return None;
        }
        self.wrong_group(shards)
    }

    /// Returns what a client needs to find `missing`, a shard that is not served here.
    fn hints(&self, missing: ShardId) -> WrongGroup {
        let previous_owner = match self.owned.get(&missing).map(|owned| &owned.phase) {
            Some(Phase::Incoming { .. }) => self.map.sources(missing).next().unwrap_or(Gid::NONE),
            _ => Gid::NONE,
        };
        WrongGroup { config: self.map.num, previous_owner }
    }
}
