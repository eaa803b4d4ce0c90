//! A group: the shards that its own log says it serves, and those on their way.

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

/// How an image is written, its first byte.
const SNAPSHOT_VERSION: u8 = 1;

/// What a group does with a shard that is here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Serves it.
    Serving,
    /// Serves it, while its next owner copies it.
    Outgoing {
        /// To whom.
        to: Gid,
        /// By which configuration.
        config: ConfigNum,
    },
    /// Does not serve it yet: not all of it is here.
    Incoming {
        /// From whom.
        from: Gid,
        /// By which configuration.
        config: ConfigNum,
        /// How much is here.
        cursor: Cursor,
        /// As of which clock the last piece was read.
        as_of: Version,
    },
}

impl Phase {
    /// Whether it is served.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        !matches!(self, Self::Incoming { .. })
    }
}

/// A shard that is here, or comes here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedShard {
    /// What is done with it.
    pub phase: Phase,
    /// What is in it.
    pub shard: Shard,
}

/// A shard that this group does not serve any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredShard {
    /// Who has it now; nobody, if there was no group to give it to.
    pub to: Gid,
    /// What was in it when it was served last.
    pub shard: Shard,
    /// Its new owner has all of it; what is here may go.
    pub is_dropped: bool,
}

/// A group of a sharded store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    gid: Gid,
    map: ShardMap,
    expired: ExpiredClients,
    owned: BTreeMap<ShardId, OwnedShard>,
    /// By the configuration that gave it away: it may have come back and gone again meanwhile.
    retired: BTreeMap<(ShardId, ConfigNum), RetiredShard>,
    /// Bytes freed of what was given away, until somebody wants to know.
    #[serde(skip)]
    freed_bytes: u64,
}

impl Group {
    /// A group that has heard of no configuration.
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

    /// Which one.
    #[must_use]
    pub fn gid(&self) -> Gid {
        self.gid
    }

    /// The configuration that it has come to.
    #[must_use]
    pub fn map(&self) -> &ShardMap {
        &self.map
    }

    /// Every shard that is here or comes here.
    pub fn owned(&self) -> impl Iterator<Item = (ShardId, &OwnedShard)> {
        self.owned.iter().map(|(shard, owned)| (*shard, owned))
    }

    /// Every shard that it does not serve any more and still has, and which configuration gave it
    /// away.
    pub fn retired(&self) -> impl Iterator<Item = (ShardId, ConfigNum, &RetiredShard)> {
        self.retired.iter().map(|((shard, config), retired)| (*shard, *config, retired))
    }

    /// The shard that a key belongs to, if this group serves it.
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

    /// Says so if none of these shards is served here: then it is another group's business.
    fn reject_if_none_served(&self, shards: &[ShardId]) -> Option<Response> {
        if shards.iter().any(|shard| self.is_serving(*shard)) {
            return None;
        }
        self.wrong_group(shards).map(Response::WrongGroup)
    }

    /// Says so if one of these shards is not served here.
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
