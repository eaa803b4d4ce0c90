//! Wraps a group of `shardkv`: a [`Participant`] handles the requests of transactions, and passes the
//! others down.
//!
//! A plain write or get must respect the locks of prepared transactions, of which `shardkv` knows
//! nothing. So those two are checked on their way down.

#![deny(clippy::disallowed_methods)]

use bytes::Bytes;
use net::{Caller, ConnectionLimits, Role};
use paxosrsm::{
    LazySnapshot,
    RequestError::{Malformed, TooLarge},
    SnapshotReader, StateMachine,
    state_machine::{InvalidRequest, read_serde},
};
use shardkv::{Gid, Group, ShardId, WriteRequest, layer::TableUpdate};
use table::Write;

use crate::{
    command::{Command, LAYER, Query, QueryResult, Response},
    commit::{participant::Participant, votes::ShardTxns},
    limits::Limits,
    txn::{Access, MAX_OPERATIONS},
    waiting::TxnScheduler,
};

/// The format version, stored in the first byte of a snapshot. No lower layer has the same.
const SNAPSHOT_VERSION: u8 = 0x13;

impl Participant {
    /// Applies a plain write, unless a prepared transaction has read or written its key.
    fn write(&mut self, request: WriteRequest) -> Response {
        let mut blocker = None;
        // The closure says whether the key may be written.
        let response = self.group.write(request, |txns, key| {
            blocker = txns.locks.conflicting_txn(key, Access::Write, None);
            blocker.is_none()
        });

        match blocker {
            Some(blocker) => Response::Blocked(blocker),
            None => response.into(),
        }
    }

    /// Reads a key, unless a prepared transaction writes it: that one may be acknowledged already.
    fn get(&self, key: Bytes) -> QueryResult {
        if let Some(shard) = self.group.shard_for_key(&key)
            && let Some(blocker) = shard.attachment.locks.conflicting_txn(&key, Access::Read, None)
        {
            return QueryResult::Blocked(blocker);
        }
        self.group.query(shardkv::Query::Get(key)).into()
    }
}

#[deny(clippy::missing_trait_methods)]
impl StateMachine for Participant {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Scheduler = TxnScheduler;

    const SERVICE: &'static str = Group::<ShardTxns>::SERVICE;
    const LIMITS: ConnectionLimits = Group::<ShardTxns>::LIMITS;
    const NEEDS_GROUP_TIME: bool = true;

    fn apply(&mut self, command: Command) -> Response {
        let response = match command {
            _ if !command.is_within_limits() => Response::Refused,
            Command::Exec { leader_time, id, first_incomplete, body, .. } => {
                self.exec(id, first_incomplete, &body, leader_time.unwrap_or_default())
            }
            Command::Prepare { leader_time, id, first_incomplete, body, participants, start } => {
                let now = leader_time.unwrap_or_default();
                self.prepare(id, first_incomplete, &body, &participants, start.timestamp, now)
            }
            Command::Decide { decisions, .. } => self.decide(decisions),
            Command::ForceVote { id, first_incomplete, shard, participants } => {
                self.force_vote(id, first_incomplete, shard, &participants)
            }
            Command::Forget(txns) => self.forget(txns),
            Command::Shrink(max_bytes) => {
                self.trim_results(max_bytes);
                Response::Ok
            }
            Command::Shardkv(shardkv::Command::Write(request)) => self.write(request),
            Command::Shardkv(
                command @ (shardkv::Command::Migrator(_) | shardkv::Command::Close(_)),
            ) => self.group.apply(command).into(),
        };

        self.limit_results();
        response
    }

    fn query(&self, query: Query) -> QueryResult {
        match query {
            Query::Read(keys) => self.read(&keys, None),
            Query::ReadForUpdate { id, keys, .. } => self.read(&keys, Some(id)),
            Query::Validate(reads) => self.validate(&reads),
            Query::TxnStatus(id, shard) => self.txn_status(id, shard),
            Query::Participants(id) => QueryResult::Participants(self.participants(id)),
            Query::OrphanedTxns(after) => QueryResult::OrphanedTxns(self.orphaned_txns(after)),
            Query::PreparedTxns => QueryResult::PreparedTxns(self.prepared_txns()),
            // The replicated state has no clock, so the leader's scheduler fills these two in.
            Query::Time(shard) => match self.group.wrong_group(&[shard]) {
                Some(hints) => QueryResult::WrongGroup(hints),
                None => QueryResult::Time(None),
            },
            Query::OldestPrepared => QueryResult::OldestPrepared(None),
            Query::Shardkv(shardkv::Query::Get(key)) => self.get(key),
            Query::Shardkv(query) => self.group.query(query).into(),
        }
    }

    /// Clients may coordinate and resolve transactions. Only nodes clean up after expired clients.
    fn validate_command(caller: Caller, command: &Command) -> Result<(), InvalidRequest> {
        match command {
            Command::Exec { .. } | Command::Prepare { .. } => {}
            Command::Decide { .. } | Command::ForceVote { .. } => {}
            Command::Forget(_) => caller.require(Role::Node)?,
            // The leader proposes this command by itself, so nobody may send it.
            Command::Shrink(_) => {
                caller.require(Role::Node)?;
                return Err(Malformed.into());
            }
            Command::Shardkv(command) => Group::<ShardTxns>::validate_command(caller, command)?,
        }

        if !command.is_within_limits() {
            return Err(TooLarge.into());
        }
        Ok(())
    }

    fn validate_query(caller: Caller, query: &Query) -> Result<(), InvalidRequest> {
        match query {
            Query::Shardkv(query) => Group::<ShardTxns>::validate_query(caller, query),
            Query::OrphanedTxns(_) if caller.node.is_none() => Err(Malformed.into()),
            _ if query.keys().len() > MAX_OPERATIONS => Err(TooLarge.into()),
            _ => Ok(()),
        }
    }

    fn cached_response(&self, command: &Command) -> Option<Response> {
        match command {
            Command::Exec { id, body, .. } => self.stored_outcome(*id, body),
            Command::Shardkv(command) => self.group.cached_response(command).map(Response::Shardkv),
            _ => None,
        }
    }

    fn allows_stale_read(query: &Query) -> bool {
        match query {
            Query::Shardkv(query) => Group::<ShardTxns>::allows_stale_read(query),
            query => matches!(query, Query::OldestPrepared),
        }
    }

    fn snapshot(&self) -> LazySnapshot {
        LazySnapshot::from_serde(SNAPSHOT_VERSION, self.clone())
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read_serde(SNAPSHOT_VERSION, input)
    }
}

impl Participant {
    /// Creates a participant with no shards, at the initial configuration.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        Self::below(LAYER, gid)
    }

    /// Creates a participant to be wrapped. See [`Group::below`].
    #[must_use]
    pub fn below(top_layer: u8, gid: Gid) -> Self {
        Self {
            group: Group::below(top_layer, gid),
            max_result_bytes: Limits::DEFAULT.max_result_bytes,
            result_growth: 0,
        }
    }

    /// Replaces the default limits of a new participant, and of the group that it wraps.
    #[must_use]
    pub fn with_limits(self, of_group: shardkv::Limits, limits: Limits) -> Self {
        let group = self.group.with_limits(of_group);
        Self { group, max_result_bytes: limits.max_result_bytes, ..self }
    }

    /// Returns the wrapped group.
    #[must_use]
    pub fn group(&self) -> &Group<ShardTxns> {
        &self.group
    }

    /// Changes a key outside of any transaction. Does nothing if the key is locked or not served here.
    ///
    /// A wrapper can change a key in no other way, apart from commands.
    pub fn write_if_unlocked(&mut self, key: &[u8], write: &Write) {
        let _ = self.group.update_if_serving(self.group.map().shard_of(key), |shard| {
            if !shard.attachment.locks.is_locked(key) {
                shard.write(key, write);
            }
        });
    }

    /// Updates the table of a shard, if it is served here.
    pub fn update_table(&mut self, shard: ShardId, update: TableUpdate) {
        let freed = self.group.update_if_serving(shard, |shard| shard.update_table(update));
        self.group.count_freed(freed.unwrap_or(0));
    }

    /// See [`Group::skip_versions`].
    pub fn skip_versions(&mut self) {
        self.group.skip_versions();
    }
}
