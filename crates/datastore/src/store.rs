//! The state machine of a group: it wraps a [`Participant`], and passes the lower layers' requests down.
//!
//! On the way down it adds three rules. Nothing changes while a backup has paused the group. A write
//! first deletes those of its keys that are due. And the histories stay within their budget.

#![deny(clippy::disallowed_methods)]

pub(crate) mod backup;
pub(crate) mod expiry;
mod scan;
pub(crate) mod scheduler;
pub(crate) mod watch;

use bytes::Bytes;
use paxosrsm::{LazySnapshot, SnapshotReader, StateMachine, read_serde};
use serde::{Deserialize, Serialize};
use shardkv::{Gid, Group, MigratorCommand, ShardId};
use table::{Table, Timestamp};
use txn2pc::{Participant, Votes};

use crate::{Command, LAYER, Query, QueryResult, Response, StoreScheduler};

/// The format version, stored in the first byte of a snapshot. No lower layer has the same.
const SNAPSHOT_VERSION: u8 = 0x22;

/// The state machine of one replica group of the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    participant: Participant,
    /// The leader's time in the latest command that had one. `None` until a key has a deadline.
    now: Option<Timestamp>,
    history_budget: watch::HistoryBudget,
    pub(crate) backup: backup::BackupState,
}

impl StateMachine for Store {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Scheduler = StoreScheduler;

    fn apply(&mut self, command: Command) -> Response {
        let response = match command {
            Command::Backup(command) => return Response::Backup(self.apply_backup(command)),
            _ if self.is_paused() => return Response::Paused,
            _ if !command.is_within_limits() => return Response::Refused,
            Command::Tick(now) => self.tick(now),
            Command::DeleteDue(keys) => {
                self.delete_due_keys(&keys);
                Response::Ok
            }
            Command::StartWatch(shards) => self.update_tables(&shards, |it| _ = it.start_history()),
            Command::SkipVersions(shards, to) => self.update_tables(&shards, |it| it.skip_to(to)),
            Command::Shrink(max_bytes) => {
                self.shrink_histories(max_bytes);
                self.participant.apply(txn2pc::Command::Shrink(max_bytes));
                Response::Ok
            }
            Command::Txn2pc(command) => self.pass_down(command).into(),
        };
        self.trim_histories();
        response
    }

    fn query(&self, query: Query) -> QueryResult {
        match query {
            Query::Scan(shards, scan) => self.scan(&shards, scan),
            Query::Changes(query) => self.changes(&query),
            Query::Backup(query) => QueryResult::Backup(self.query_backup(query)),
            Query::Txn2pc(query) => self.participant.query(query).into(),
        }
    }

    fn cached_response(&self, command: &Bytes) -> Option<Response> {
        self.participant.cached_response(command).map(Response::Txn2pc)
    }

    fn allows_stale_read(query: &Bytes) -> bool {
        Participant::allows_stale_read(query)
    }

    fn needs_space(&self, command: &Command) -> bool {
        matches!(command, Command::Txn2pc(command) if self.participant.needs_space(command))
    }

    fn shrink_command(&self, max_bytes: u64) -> Option<Command> {
        let is_too_large = self.history_bytes() as u64 > max_bytes
            || self.participant.shrink_command(max_bytes).is_some();
        (is_too_large && !self.is_paused()).then_some(Command::Shrink(max_bytes))
    }

    fn take_freed_bytes(&mut self) -> u64 {
        self.participant.take_freed_bytes()
    }

    fn memory_bytes(&self) -> u64 {
        self.participant.memory_bytes()
    }

    fn keeps_old_version(&self) -> bool {
        self.backup.phase != backup::BackupPhase::Ended
    }

    fn snapshot(&self) -> LazySnapshot {
        LazySnapshot::from_serde(SNAPSHOT_VERSION, self.clone())
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read_serde(SNAPSHOT_VERSION, input)
    }
}

impl Store {
    /// Creates a group with no shards, at the initial configuration.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        let (now, history_budget, backup) = Default::default();
        Self { participant: Participant::below(LAYER, gid), now, history_budget, backup }
    }

    /// Replaces the default limits of the lower layers in a new store.
    #[must_use]
    pub fn with_limits(self, of_group: shardkv::Limits, limits: txn2pc::Limits) -> Self {
        Self { participant: self.participant.with_limits(of_group, limits), ..self }
    }

    /// Returns the wrapped participant.
    #[must_use]
    pub fn participant(&self) -> &Participant {
        &self.participant
    }

    /// Returns the group that the participant wraps.
    #[must_use]
    pub fn group(&self) -> &Group<Votes> {
        self.participant.group()
    }

    /// Prepares a state that lacks the end of its log for new use. See [`Group::skip_versions`].
    pub fn skip_versions(&mut self) {
        self.participant.group_mut().skip_versions();
    }

    fn pass_down(&mut self, command: txn2pc::Command) -> txn2pc::Response {
        use shardkv::Command::{Migrator, Write};
        use txn2pc::Command::{Exec, Prepare, Shardkv};
        let mut incoming = None;
        match &command {
            Exec { leader_time, body, .. } | Prepare { leader_time, body, .. } => {
                self.now = leader_time.or(self.now);
                self.delete_due_keys(body.keys());
            }
            Shardkv(Write(request)) => self.delete_due_keys(request.op.key()),
            Shardkv(Migrator(MigratorCommand::Install { shard, .. })) => {
                incoming = Some(*shard).filter(|shard| !self.group().is_serving(*shard));
            }
            _ => {}
        }
        let response = self.participant.apply(command);
        if let Some(arrived) = incoming.and_then(|shard| self.participant.group().serving(shard)) {
            self.history_budget.growth += watch::history_bytes(arrived);
            if expiry::has_deadlines(arrived) {
                // The last time that this group has logged may be from a wrong clock, long ago.
                self.now = Some(Timestamp::default());
            }
        }
        response
    }

    /// Calls `update` for those of `shards` that are served here, and returns their clocks.
    fn update_tables(&mut self, shards: &[ShardId], update: impl Fn(&mut Table)) -> Response {
        if let Some(hints) = self.group().wrong_group_for_all(shards) {
            return Response::WrongGroup(hints);
        }
        let clocks = shards.iter().flat_map(|&id| {
            self.participant.group_mut().update_if_serving(id, |shard| {
                shard.update_table(&update);
                (id, shard.clock())
            })
        });
        Response::Clocks(clocks.collect())
    }
}
