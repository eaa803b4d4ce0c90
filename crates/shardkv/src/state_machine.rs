//! Makes a [`Group`] a replicated state machine: passes each command and query to its handler.

#![deny(clippy::disallowed_methods)]

use bytes::Bytes;
use paxosrsm::state_machine::{LazySnapshot, SnapshotReader, StateMachine, read_serde};

use crate::{
    Group, GroupScheduler, TxnId,
    command::{
        Command, MigratorCommand, ParticipantCommand, Query, QueryKind, QueryResult, Response,
    },
    transfer::TransferCursor,
};

/// The format version, stored in the first byte of a snapshot.
const SNAPSHOT_VERSION: u8 = 6;

impl StateMachine for Group {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Scheduler = GroupScheduler;

    fn apply(&mut self, command: Command) -> Response {
        if !command.is_within_limits() {
            return Response::Refused;
        }
        let response = match command {
            Command::Backup(command) => Response::Backup(self.apply_backup(command)),
            _ if self.is_paused() => return Response::Paused,
            Command::Exec { leader_time, id, first_incomplete, body, .. } => {
                self.now = leader_time.or(self.now);
                self.exec(id, first_incomplete, &body)
            }
            Command::Participant(command) => self.apply_participant(command),
            Command::Forget(txns) => {
                txns.into_iter().for_each(|(id, shard)| self.forget(id, shard));
                Response::Ok
            }
            Command::Migrator(command) => self.apply_migrator(command),
            Command::Tick(now) => self.tick(now),
            Command::Shrink(max_bytes) => self.shrink(max_bytes),
            Command::StartWatch(shards) => self.start_watch(&shards),
            Command::SkipVersions(shards, to) => self.update_tables(&shards, |it| it.skip_to(to)),
        };
        self.trim_histories();
        response
    }

    fn cached_response(&self, command: &Bytes) -> Option<Response> {
        self.recorded_outcome(command)
    }

    fn needs_space(&self, command: &Command) -> bool {
        match command {
            // A retry only asks for the recorded result.
            Command::Exec { id, body, .. }
            | Command::Participant(ParticipantCommand::Prepare { id, body, .. }) => {
                // For a shard that is served elsewhere, the client must get `WrongGroup`.
                body.ops
                    .iter()
                    .any(|(key, op)| op.needs_space() && self.shard_for_key(key).is_some())
                    && !self.has_record(*id, body)
            }
            // Refusing these chunks blocks no key, because the old owner still serves the shard.
            // Later chunks may follow the freeze, and must be accepted. In the rare case that a copy
            // starts over after the freeze, the shard waits for space: it may exceed the reserve.
            Command::Migrator(MigratorCommand::Install { from, .. }) => {
                matches!(
                    from,
                    TransferCursor::Start | TransferCursor::History(..) | TransferCursor::Keys(..)
                )
            }
            // A full group must still release locks, hand over shards and free space.
            Command::Participant(
                ParticipantCommand::Decide { .. } | ParticipantCommand::Fence { .. },
            )
            | Command::Migrator(
                MigratorCommand::Reconfigure(_)
                | MigratorCommand::ExpireClients(_)
                | MigratorCommand::Freeze { .. }
                | MigratorCommand::Drop { .. }
                | MigratorCommand::FreeDropped { .. }
                | MigratorCommand::Abandon { .. }
                | MigratorCommand::StartEmpty { .. }
                | MigratorCommand::StopIfBehind(_),
            )
            | Command::Forget(_)
            | Command::Tick(_)
            | Command::Shrink(_)
            | Command::StartWatch(_)
            | Command::SkipVersions(..)
            | Command::Backup(_) => false,
        }
    }

    fn query(&self, query: Query) -> QueryResult {
        match query {
            Query::Read(keys) => self.read(&keys, TxnId::NONE),
            Query::ReadForUpdate(id, _, keys) => self.read(&keys, id),
            Query::Validate(expected) => self.validate(&expected),
            Query::Scan(shards, scan) => self.scan(&shards, scan),
            Query::Changes(query) => self.changes(&query),
            Query::Backup(query) => QueryResult::Backup(self.query_backup(query)),
            Query::TxnStatus(id, shard) => self.txn_status(id, shard),
            Query::Participants(id) => QueryResult::Participants(self.participants(id)),
            Query::OrphanedTxns(after) => QueryResult::OrphanedTxns(self.orphaned_txns(after)),
            Query::PreparedTxns => QueryResult::PreparedTxns(self.prepared_txns()),
            Query::Chunk { shard, config, from } => self.transfer_chunk(shard, config, from),
            Query::PendingMigrations => {
                QueryResult::PendingMigrations(Box::new(self.pending_migrations()))
            }
            Query::Overview => QueryResult::Overview(self.overview()),
            Query::LocalMap => QueryResult::Map(Box::new(self.map.clone())),
            Query::LocalStats => QueryResult::Stats(self.stats()),
            Query::Time(shard) => {
                self.wrong_group(&[shard]).map_or(QueryResult::Time(None), QueryResult::WrongGroup)
            }
        }
    }

    fn allows_stale_read(query: &Bytes) -> bool {
        matches!(Query::peek(query), Some(QueryKind::LocalMap | QueryKind::LocalStats))
    }

    fn shrink_command(&self, max_bytes: u64) -> Option<Command> {
        self.can_shrink(max_bytes).then_some(Command::Shrink(max_bytes))
    }

    fn take_freed_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.freed_bytes)
    }

    fn snapshot(&self) -> LazySnapshot {
        // The clone shares the keys of the shards instead of copying them.
        LazySnapshot::from_serde(SNAPSHOT_VERSION, self.clone())
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read_serde(SNAPSHOT_VERSION, input)
    }
}
