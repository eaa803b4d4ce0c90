//! The state machine of a group: it wraps a [`Participant`], and passes the lower layers' requests down.
//!
//! On the way down it adds four rules. Nothing changes while a backup has paused the group. No client is
//! served until a restore has finished. A write first deletes those of its keys that have expired. And the
//! histories stay within their budget.

#![deny(clippy::disallowed_methods)]

pub(crate) mod backup;
mod delete;
pub(crate) mod expiry;
pub(crate) mod restore;
mod scan;
pub(crate) mod scheduler;
mod space;
pub(crate) mod watch;

use std::{borrow::BorrowMut, fmt::Debug};

use net::{Caller, ConnectionLimits, Role};
use paxosrsm::{
    ClusterVersion, LazySnapshot, Metered,
    RequestError::{Malformed, TooLarge},
    SnapshotReader, StateMachine,
    state_machine::{InvalidRequest, read},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use shardkv::{Gid, Group, ShardId, layer::TableUpdate};
use table::Timestamp;
use txn2pc::{Participant, layer::ShardTxns};

use crate::{Command, LAYER, Query, QueryResult, Response, store::scheduler::StoreScheduler};

/// The format version, stored in the first byte of a snapshot. No lower layer has the same.
const SNAPSHOT_VERSION: u8 = 0x23;
/// The format of a snapshot that ends with the marks of restores. Only cluster version 2 has any.
const SNAPSHOT_VERSION_WITH_MARKS: u8 = 0x24;

/// The state machine of one replica group of the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store<P = Participant> {
    participant: P,
    /// The leader's time in the latest command that had one. `None` until a key has a deadline.
    now: Option<Timestamp>,
    history_budget: watch::HistoryBudget,
    pub(crate) backup: backup::BackupState,
    /// A snapshot has this after the other fields, so that a state without it keeps the older format.
    #[serde(skip)]
    restore: restore::RestoreState,
}

/// The state machine below a [`Store`]: a [`Participant`], or a test's wrapper of one.
pub trait Lower
where
    Self: StateMachine<Command = txn2pc::Command, Response = txn2pc::Response>,
    Self: StateMachine<Query = txn2pc::Query, QueryResult = txn2pc::QueryResult>,
    Self: Metered + BorrowMut<Participant> + Clone + Debug + Serialize + DeserializeOwned,
{
}

impl Lower for Participant {}

#[deny(clippy::missing_trait_methods)]
impl<P: Lower> StateMachine for Store<P> {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Scheduler = StoreScheduler<P::Scheduler>;

    const SERVICE: &'static str = P::SERVICE;
    const LIMITS: ConnectionLimits = P::LIMITS;
    const NEEDS_GROUP_TIME: bool = true;

    fn apply(&mut self, command: Command) -> Response {
        let response = match command {
            _ if self.is_closed_to_command(&command) => return Response::Paused,
            Command::Backup(command) => return Response::Backup(self.apply_backup(command)),
            _ if self.is_paused() => return Response::Paused,
            _ if !command.is_within_limits() => return Response::Refused,
            Command::Tick(now) => self.tick(now),
            Command::DeleteExpired(keys) => {
                self.delete_expired_keys(&keys);
                Response::Ok
            }
            Command::StartWatch(shards) => self.update_tables(&shards, TableUpdate::StartHistory),
            Command::SkipVersions(shards, to) => {
                self.update_tables(&shards, TableUpdate::SkipTo(to))
            }
            Command::Shrink(max_bytes) => {
                self.shrink_histories(max_bytes);
                self.participant.apply(txn2pc::Command::Shrink(max_bytes));
                Response::Ok
            }
            Command::Restore(command) => self.apply_restore(command),
            Command::DeleteListed(command) => self.delete_listed(command),
            Command::Txn2pc(command) => self.pass_down(command).into(),
        };
        self.trim_histories();
        response
    }

    fn query(&self, query: Query) -> QueryResult {
        match query {
            _ if self.is_closed_to_query(&query) => QueryResult::Closed,
            Query::Scan(shards, scan) => self.scan(&shards, scan),
            Query::Changes(query) => self.changes(&query),
            Query::Backup(query) => QueryResult::Backup(self.query_backup(query)),
            Query::Marks(shards) => match self.group().wrong_group_for_all(&shards) {
                Some(hints) => QueryResult::WrongGroup(hints),
                None => QueryResult::Marks(self.marks(&shards)),
            },
            Query::IsClosed if self.is_closed() => QueryResult::Closed,
            Query::IsClosed => QueryResult::Open,
            Query::Txn2pc(query) => self.query_below(query).into(),
        }
    }

    /// Clients may list, delete and watch, and administrators may back up and restore. The other commands come
    /// only from the leader itself.
    fn validate_command(caller: Caller, command: &Command) -> Result<(), InvalidRequest> {
        match command {
            Command::StartWatch(_) => {}
            Command::DeleteListed(_) => require_version(caller, ClusterVersion::V2)?,
            Command::SkipVersions(..) | Command::Backup(_) => caller.require(Role::Admin)?,
            Command::Restore(_) => {
                require_version(caller, ClusterVersion::V2)?;
                caller.require(Role::Admin)?;
            }
            Command::Tick(_) | Command::DeleteExpired(_) | Command::Shrink(_) => {
                caller.require(Role::Node)?;
                return Err(Malformed.into());
            }
            Command::Txn2pc(command) => P::validate_command(caller, command)?,
        }
        if !command.is_within_limits() {
            return Err(TooLarge.into());
        }
        Ok(())
    }

    fn validate_query(caller: Caller, query: &Query) -> Result<(), InvalidRequest> {
        match query {
            Query::Scan(..) | Query::Changes(_) => {}
            Query::Backup(_) => caller.require(Role::Admin)?,
            Query::Marks(_) => require_version(caller, ClusterVersion::V2)?,
            Query::IsClosed => return Err(Malformed.into()),
            Query::Txn2pc(query) => P::validate_query(caller, query)?,
        }
        if !query.is_within_limits() {
            return Err(TooLarge.into());
        }
        Ok(())
    }

    fn cached_response(&self, command: &Command) -> Option<Response> {
        let Command::Txn2pc(command) = command else { return None };
        self.participant.cached_response(command).map(Response::Txn2pc)
    }

    fn allows_stale_read(query: &Query) -> bool {
        matches!(query, Query::Txn2pc(query) if P::allows_stale_read(query))
    }

    fn snapshot(&self) -> LazySnapshot {
        if self.restore == restore::RestoreState::default() {
            LazySnapshot::from_serde(SNAPSHOT_VERSION, self.clone())
        } else {
            let state = (self.clone(), self.restore.clone());
            LazySnapshot::from_serde(SNAPSHOT_VERSION_WITH_MARKS, state)
        }
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        match read(input)? {
            SNAPSHOT_VERSION => read(input),
            SNAPSHOT_VERSION_WITH_MARKS => {
                let (store, restore) = read(input)?;
                Some(Self { restore, ..store })
            }
            _ => None,
        }
    }
}

/// Refuses a request of `version` as a node of an older release would, until that version is turned on.
fn require_version(caller: Caller, version: ClusterVersion) -> Result<(), InvalidRequest> {
    if caller.version < version {
        return Err(Malformed.into());
    }
    Ok(())
}

impl Store {
    /// Creates a group with no shards, at the initial configuration.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        Self::wrap(Participant::below(LAYER, gid))
    }

    /// Replaces the default limits of the lower layers in a new store.
    #[must_use]
    pub fn with_limits(self, of_group: shardkv::Limits, limits: txn2pc::Limits) -> Self {
        Self { participant: self.participant.with_limits(of_group, limits), ..self }
    }
}

impl<P: Lower> Store<P> {
    /// Wraps a participant that was [created](Participant::below) for this layer.
    pub fn wrap(participant: P) -> Self {
        Self {
            participant,
            now: None,
            history_budget: watch::HistoryBudget::default(),
            backup: backup::BackupState::default(),
            restore: restore::RestoreState::default(),
        }
    }

    /// Returns the wrapped participant.
    #[must_use]
    pub fn participant(&self) -> &Participant {
        self.participant.borrow()
    }

    /// Returns the group that the participant wraps.
    #[must_use]
    pub fn group(&self) -> &Group<ShardTxns> {
        self.participant.borrow().group()
    }

    /// Prepares a state that lacks the end of its log for new use. See [`Group::skip_versions`].
    pub fn skip_versions(&mut self) {
        self.participant.borrow_mut().skip_versions();
    }

    /// Applies a command of a lower layer, after deleting those of its keys that have expired.
    fn pass_down(&mut self, command: txn2pc::Command) -> txn2pc::Response {
        use txn2pc::Command::{Exec, Prepare, Shardkv};
        if let Exec { leader_time, body, .. } | Prepare { leader_time, body, .. } = &command {
            self.now = leader_time.or(self.now);
            self.delete_expired_keys(body.keys());
        }
        self.delete_expired_keys(command.written_key());

        let incoming = command.incoming_shard().filter(|shard| !self.group().is_serving(*shard));
        let mark = restore::mark_in(&command);
        let is_of_migrator = matches!(command, Shardkv(shardkv::Command::Migrator(_)));
        let response = self.participant.apply(command);

        // If the command has completed a shard, the shard brings its history, its deadlines and its mark along.
        if let Some(shard) = incoming
            && let Some(arrived) = self.participant.borrow().group().serving(shard)
        {
            self.history_budget.growth += watch::history_bytes(arrived);
            if expiry::has_deadlines(arrived) {
                // The last time that this group has logged may be from a wrong clock, long ago.
                self.now = Some(Timestamp::default());
            }
            self.receive_mark(shard, mark);
        }
        if is_of_migrator {
            self.update_is_closed();
        }
        response
    }

    /// Evaluates a query of a lower layer, and adds the mark of a shard that leaves.
    fn query_below(&self, query: txn2pc::Query) -> txn2pc::QueryResult {
        let txn2pc::Query::Shardkv(shardkv::Query::Chunk { shard, .. }) = query else {
            return self.participant.query(query);
        };

        let mut result = self.participant.query(query);
        if let txn2pc::QueryResult::Shardkv(shardkv::QueryResult::Chunk(chunk)) = &mut result {
            self.send_mark(shard, chunk);
        }
        result
    }

    /// Updates those of `shards` that are served here, and returns their last versions.
    fn update_tables(&mut self, shards: &[ShardId], update: TableUpdate) -> Response {
        if let Some(hints) = self.group().wrong_group_for_all(shards) {
            return Response::WrongGroup(hints);
        }

        for shard in shards {
            self.participant.borrow_mut().update_table(*shard, update);
        }
        let versions = shards.iter().filter_map(|&id| Some((id, self.table(id)?.last_version())));
        Response::LastVersions(versions.collect())
    }
}
