//! The replicated state of a group: shard ownership, command dispatch and queries.
//!
//! A group serves a shard only if its own log says so, and reads pass the same ownership check as
//! writes. `execute.rs` applies transactions, and `migration.rs` changes ownership.

#![deny(clippy::disallowed_methods)]

mod execute;
mod migration;
mod read;

use std::collections::BTreeMap;

use bytes::Bytes;
use kvpaxos::Version;
use paxosrsm::state_machine::{LazySnapshot, StateMachine, decode};
use protocol::mutants;
use serde::{Deserialize, Serialize};
use shardmaster::{ConfigNum, ExpiredClients, Gid, Scheme, ShardId, ShardMap};

use crate::{
    TxnId,
    command::{Command, Query, QueryResult, Response, WrongGroup},
    shard::Shard,
    transfer::Cursor,
    txn_scheduler::TxnScheduler,
};

/// The format version, stored in the first byte of a snapshot.
const SNAPSHOT_VERSION: u8 = 1;

/// The migration phase of an owned shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
        /// The old owner.
        from: Gid,
        /// The configuration that reassigned the shard.
        config: ConfigNum,
        /// The position that the copy has reached.
        cursor: Cursor,
        /// The shard's clock when the last installed chunk was read.
        as_of: Version,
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

/// A frozen shard, kept until its new owner has installed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredShard {
    /// The new owner, or [`Gid::NONE`] while the shard is unassigned.
    pub to: Gid,
    /// The shard's data when it was frozen.
    pub shard: Shard,
    /// Whether the new owner has installed the shard, so that this copy can be freed.
    pub is_dropped: bool,
}

/// The state machine of one replica group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    gid: Gid,
    map: ShardMap,
    expired: ExpiredClients,
    owned: BTreeMap<ShardId, OwnedShard>,
    /// Also keyed by configuration, because a shard can return and leave again before its old copy
    /// is freed.
    retired: BTreeMap<(ShardId, ConfigNum), RetiredShard>,
    /// Bytes freed from dropped shards since the last call of `take_freed_bytes`.
    #[serde(skip)]
    freed_bytes: u64,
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
            freed_bytes: 0,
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

    /// Returns the frozen shards that are not freed yet, each with the configuration that
    /// reassigned it.
    pub fn retired(&self) -> impl Iterator<Item = (ShardId, ConfigNum, &RetiredShard)> {
        self.retired.iter().map(|((shard, config), retired)| (*shard, *config, retired))
    }

    /// Returns the shard of `key`, if this group serves it.
    #[must_use]
    pub fn shard_for_key(&self, key: &[u8]) -> Option<&Shard> {
        let owned = self.owned.get(&self.map.shard_of(key))?;
        owned.phase.is_serving().then_some(&owned.shard)
    }

    fn serving_mut(&mut self, shard: ShardId) -> Option<&mut Shard> {
        let owned = self.owned.get_mut(&shard)?;
        owned.phase.is_serving().then_some(&mut owned.shard)
    }

    fn is_serving(&self, shard: ShardId) -> bool {
        self.owned.get(&shard).is_some_and(|owned| owned.phase.is_serving())
    }

    /// Returns a `WrongGroup` response if none of `shards` is served here.
    fn reject_if_none_served(&self, shards: &[ShardId]) -> Option<Response> {
        if shards.iter().any(|shard| self.is_serving(*shard)) {
            return None;
        }
        self.wrong_group(shards).map(Response::WrongGroup)
    }

    /// Returns routing hints if any of `shards` is not served here.
    fn wrong_group(&self, shards: &[ShardId]) -> Option<WrongGroup> {
        let missing = shards.iter().find(|shard| !self.is_serving(**shard))?;
        let previous_owner = match self.owned.get(missing).map(|owned| owned.phase) {
            Some(Phase::Incoming { from, .. }) => from,
            _ => Gid::NONE,
        };
        Some(WrongGroup { config: self.map.num, previous_owner })
    }
}

impl StateMachine for Group {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Scheduler = TxnScheduler;

    fn apply(&mut self, command: Command) -> Response {
        if !command.is_within_limits() {
            return Response::Refused;
        }
        match command {
            Command::Exec { id, first_incomplete, body, .. } => {
                self.exec(id, first_incomplete, &body)
            }
            Command::Prepare { id, first_incomplete, body, participants, start_ts } => {
                self.prepare(id, first_incomplete, &body, (&participants, start_ts))
            }
            Command::Decide(decisions) => {
                let shards: Vec<ShardId> =
                    decisions.iter().map(|decision| decision.shard).collect();
                self.reject_if_none_served(&shards).unwrap_or_else(|| {
                    Response::TxnStatus(
                        decisions.iter().map(|decision| self.decide(decision)).collect(),
                    )
                })
            }
            Command::Fence { id, shard, participants } => self
                .reject_if_none_served(&[shard])
                .unwrap_or_else(|| Response::TxnStatus(vec![self.fence(id, shard, &participants)])),
            Command::Forget(txns) => {
                txns.into_iter().for_each(|(id, shard)| self.forget(id, shard));
                Response::Ok
            }
            Command::Reconfigure(map) => self.reconfigure(*map),
            Command::ExpireClients(expired) => self.expire_clients(expired),
            Command::Freeze { shard, config } => self.freeze_shard(shard, config),
            Command::Install { shard, config, from, chunk } => {
                self.install((shard, config), from, &chunk)
            }
            Command::Drop { shard, config } => self.drop_shard(shard, config),
            Command::FreeDropped { shard, config } => self.free_dropped(shard, config),
        }
    }

    fn query(&self, query: Query) -> QueryResult {
        match query {
            Query::Read(keys) => self.read(&keys, TxnId::NONE),
            Query::ReadForUpdate(id, _, keys) => self.read(&keys, id),
            Query::Validate(expected) => self.validate(&expected),
            Query::Scan(shard, prefix, from) => self.scan(shard, &prefix, from),
            Query::TxnStatus(id, shard) => self.txn_status(id, shard),
            Query::Participants(id) => QueryResult::Participants(self.participants(id)),
            Query::OrphanedTxns => QueryResult::OrphanedTxns(self.orphaned_txns()),
            Query::PreparedTxns => QueryResult::PreparedTxns(self.prepared_txns()),
            Query::Chunk { shard, config, from } => self.transfer_chunk((shard, config), from),
            Query::PendingMigrations => {
                QueryResult::PendingMigrations(Box::new(self.pending_migrations()))
            }
            Query::Overview => QueryResult::Overview(self.overview()),
        }
    }

    fn take_freed_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.freed_bytes)
    }

    fn snapshot(&self) -> LazySnapshot {
        LazySnapshot::from_serde(SNAPSHOT_VERSION, self.clone()) // Keys and values are shared, not copied.
    }

    fn restore(snapshot: &Bytes) -> Option<Self> {
        let (version, payload) = snapshot.split_first()?;
        let mut group: Option<Self> = decode(payload).filter(|_| *version == SNAPSHOT_VERSION);
        if mutants::is_enabled("forgets-its-votes-at-a-restart") {
            let owned = group.iter_mut().flat_map(|group| group.owned.values_mut());
            owned.for_each(|owned| owned.shard.forget_prepared());
        }
        group
    }
}
