//! The replicated state of a group: shard ownership, command dispatch and queries.
//!
//! A group serves a shard only if its own log says so, and reads pass the same ownership check as
//! writes. `execute.rs` applies transactions, and `migration.rs` changes ownership.

#![deny(clippy::disallowed_methods)]

mod execute;
mod migration;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvpaxos::Version;
use paxosrsm::{
    ClientId,
    state_machine::{LazySnapshot, SnapshotReader, StateMachine, fingerprint, read_serde},
};
use serde::{Deserialize, Serialize};
use shardmaster::{ConfigNum, ExpiredClients, Gid, GroupIdentity, Scheme, ShardId, ShardMap};

use crate::{
    Map, MiniTransaction, ReadResult, TxnId,
    command::{
        Command, Decision, GroupOverview, IncomingShard, PendingMigrations, PreparedTxn, Query,
        QueryResult, Response, WrongGroup,
    },
    session::RequestRecord,
    shard::{Intent, Shard},
    transfer::TransferCursor,
    txn::{MAX_OPERATIONS, Op},
    txn_scheduler::TxnScheduler,
};

/// The format version, stored in the first byte of a snapshot.
const SNAPSHOT_VERSION: u8 = 4;
/// The maximum total size of the values in one read result. A single value always fits.
const MAX_RESULT_BYTES: usize = 2 << 20;
/// The maximum number of keys examined for one page of a scan.
const MAX_SCANNED_KEYS: usize = 4096;
/// The size at which a page ends. The last entry may exceed it.
const MAX_PAGE_BYTES: usize = 256 << 10;
/// The maximum number of entries in the lists for the migrator, recovery and operators. Incoming
/// shards are counted per old owner.
const MAX_LISTED: usize = 32;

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
        /// The configuration that reassigned the shard.
        config: ConfigNum,
        /// The position that the copy has reached.
        cursor: TransferCursor,
        /// The shard's latest version at the old owner when the last installed chunk was read.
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
    identity: Option<GroupIdentity>,
    map: ShardMap,
    expired: ExpiredClients,
    owned: BTreeMap<ShardId, OwnedShard>,
    /// Also keyed by configuration, because a shard can return and leave again before its old copy
    /// is freed.
    retired: BTreeMap<(ShardId, ConfigNum), RetiredShard>,
    /// For each shard, the last configuration that reassigned it while this group held it unfrozen.
    /// It proves to a group that waits under an earlier configuration that the shard will not come.
    last_held: Map<ShardId, ConfigNum>,
    /// Bytes freed by deletes and from dropped shards since the last call of `take_freed_bytes`.
    #[serde(skip)]
    freed_bytes: u64,
}

impl Group {
    /// Creates a group with no shards, at the initial configuration.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        Self {
            gid,
            identity: None,
            map: ShardMap::initial(Scheme::default(), 1),
            expired: ExpiredClients::default(),
            owned: BTreeMap::new(),
            retired: BTreeMap::new(),
            last_held: Map::default(),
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

    /// Returns the frozen and dropped shards that are not freed yet, each with the configuration
    /// that reassigned it.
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
            Some(Phase::Incoming { .. }) => self.map.sources(*missing).next().unwrap_or(Gid::NONE),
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
            Command::Prepare { id, first_incomplete, body, participants, start } => {
                self.prepare(id, first_incomplete, &body, &participants, start.timestamp)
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
                self.install(shard, config, from, &chunk)
            }
            Command::Drop { shard, config } => self.drop_shard(shard, config),
            Command::FreeDropped { shard, config } => self.free_dropped(shard, config),
            Command::Abandon { shard, config } => self.abandon(shard, config),
            Command::Identify(identity) => {
                Response::Identity(*self.identity.get_or_insert(identity))
            }
        }
    }

    fn cached_response(&self, command: &Bytes) -> Option<Response> {
        self.recorded_outcome(command)
    }

    fn needs_space(&self, command: &Command) -> bool {
        match command {
            // A retry only asks for the recorded result.
            Command::Exec { id, body, .. } | Command::Prepare { id, body, .. } => {
                // For a shard that is served elsewhere, the client must get `WrongGroup`.
                body.ops.iter().any(|(key, op)| {
                    !matches!(op, Op::Get | Op::Delete) && self.shard_for_key(key).is_some()
                }) && !self.has_record(*id, body)
            }
            // Refusing these chunks blocks no key, because the old owner still serves the shard.
            // Later chunks may follow the freeze, and must be accepted. In the rare case that a copy
            // starts over after the freeze, the shard waits for space: it may exceed the reserve.
            Command::Install { from, .. } => {
                matches!(from, TransferCursor::Start | TransferCursor::Keys(..))
            }
            _ => false,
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
            Query::OrphanedTxns(after) => QueryResult::OrphanedTxns(self.orphaned_txns(after)),
            Query::SetClock(_) => QueryResult::Unchanged,
            Query::PreparedTxns => QueryResult::PreparedTxns(self.prepared_txns()),
            Query::Chunk { shard, config, from } => self.transfer_chunk(shard, config, from),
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
        // The clone shares the pages of the shards instead of copying them.
        LazySnapshot::from_serde(SNAPSHOT_VERSION, self.clone())
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read_serde(SNAPSHOT_VERSION, input)
    }
}

/// Queries.
impl Group {
    /// Reads `keys`, ignoring the locks held by transaction `id`.
    fn read(&self, keys: &[Bytes], id: TxnId) -> QueryResult {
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
    fn scan(&self, shard: ShardId, prefix: &[u8], from: Option<u64>) -> QueryResult {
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
        // A cursor holds the epoch in its upper 32 bits and the index in its lower 32 bits.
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
    fn validate(&self, expected: &[(Bytes, bool, Version)]) -> QueryResult {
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

    fn txn_status(&self, id: TxnId, shard: ShardId) -> QueryResult {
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

    /// Returns the transaction's intents (pending writes and locks) in the served shards.
    pub fn intents(&self, id: TxnId) -> impl Iterator<Item = &Intent> {
        self.served_shards().filter_map(move |(_, shard)| shard.intents.get(&id))
    }

    /// Returns whether this group serves `shard` and the transaction is prepared in that shard.
    pub(crate) fn is_prepared_in(&self, id: TxnId, shard: ShardId) -> bool {
        self.is_serving(shard) && self.owned[&shard].shard.intents.contains_key(&id)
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

    fn participants(&self, id: TxnId) -> Option<Vec<ShardId>> {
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
    fn orphaned_txns(&self, after: Option<(ShardId, TxnId)>) -> Vec<Decision> {
        let is_expired = |client: &ClientId| self.expired.contains(*client);
        let shards =
            self.served_shards().skip_while(|(id, _)| after.is_some_and(|(first, _)| *id < first));
        let orphaned = shards.flat_map(|(shard_id, shard)| {
            let clients = shard
                .sessions
                .iter_from(ClientId::lowest(0))
                .take_while(move |(client, _)| is_expired(client));
            clients.flat_map(move |(client, session)| {
                session.records.iter().filter_map(move |(seq, record)| match record {
                    RequestRecord::Finished { outcome, participants, .. }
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
        orphaned
            .filter(|decision| Some((decision.shard, decision.id)) > after)
            .take(MAX_LISTED)
            .collect()
    }

    fn prepared_txns(&self) -> Vec<PreparedTxn> {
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
    fn transfer_chunk(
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

    fn pending_migrations(&self) -> PendingMigrations {
        let mut listed: Map<Gid, usize> = Map::default();
        let mut incoming = Vec::new();
        for (shard, owned) in self.owned() {
            let Phase::Incoming { config, cursor, .. } = owned.phase else { continue };
            for from in self.map.sources(shard) {
                // Limit per old owner, so that one unreachable group cannot stall the other pulls.
                let count = listed.entry(from).or_default();
                *count += 1;
                if *count <= MAX_LISTED {
                    let members = self.map.members(from).cloned().unwrap_or_default();
                    incoming.push(IncomingShard { shard, config, from, members, cursor });
                }
            }
        }
        let dropped = self.retired.iter().filter(|(_, copy)| copy.is_dropped);
        let frozen = self.retired.iter().filter(|(_, copy)| !copy.is_dropped && copy.to.is_some());
        PendingMigrations {
            identity: self.identity,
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

    fn overview(&self) -> GroupOverview {
        let serving = self.served_shards().map(|(shard_id, shard)| (shard_id, shard.len() as u64));
        GroupOverview { config: self.map.num, serving: serving.collect() }
    }
}
