//! Makes a [`Group`] a replicated state machine: passes each command and query to its handler.

#![deny(clippy::disallowed_methods)]

use bytes::Bytes;
use paxosrsm::{Codec, LazySnapshot, SnapshotReader, StateMachine, read_serde};

use crate::{
    Attachment, Command, Group, MigratorCommand, Query, QueryResult, Response, TransferCursor,
    WriteRequest,
};

/// The format version, stored in the first byte of a snapshot.
const SNAPSHOT_VERSION: u8 = 9;

impl<A: Attachment> StateMachine for Group<A> {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Scheduler = ();

    fn apply(&mut self, command: Command) -> Response {
        match command {
            Command::Write(request) => self.write(request, |_, _| true),
            Command::Migrator(command) => self.apply_migrator(command),
            Command::Close(request) => self.close(request),
        }
    }

    /// Keeps the retries of a large write from filling the log. Small ones are not looked up: logging
    /// their rare retries costs less than a second search for every request.
    fn cached_response(&self, command: &Bytes) -> Option<Response> {
        if command.len() <= net::limits::LARGE_FRAME {
            return None;
        }
        self.recorded_response(&WriteRequest::decode(command)?).cloned().map(Response::Done)
    }

    fn needs_space(&self, command: &Command) -> bool {
        match command {
            // A retry must still get its response, and a write for another group its `WrongGroup`.
            Command::Write(request) => {
                let shard = request.key().and_then(|key| self.shard_for_key(key));
                request.op.needs_space()
                    && shard.is_some_and(|shard| shard.sessions.record(request.id).is_none())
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
            // A full group must still hand over shards and free space.
            Command::Close(_)
            | Command::Migrator(
                MigratorCommand::Reconfigure(_)
                | MigratorCommand::ExpireClients(_)
                | MigratorCommand::Freeze { .. }
                | MigratorCommand::Drop { .. }
                | MigratorCommand::FreeDropped { .. }
                | MigratorCommand::Abandon { .. }
                | MigratorCommand::StartEmpty { .. }
                | MigratorCommand::StopIfBehind(_),
            ) => false,
        }
    }

    fn query(&self, query: Query) -> QueryResult {
        match query {
            Query::Get(key) => self.get(&key),
            Query::Chunk { shard, config, from } => self.transfer_chunk(shard, config, from),
            Query::PendingMigrations => {
                QueryResult::PendingMigrations(Box::new(self.pending_migrations()))
            }
            Query::Overview => QueryResult::Overview(self.overview()),
            Query::LocalMap => QueryResult::Map(Box::new(self.map().clone())),
            Query::LocalStats => QueryResult::Stats(self.stats()),
            Query::TopLayer => QueryResult::TopLayer(self.top_layer),
        }
    }

    fn allows_stale_read(query: &Bytes) -> bool {
        // A layer and a tag are all that these have, so no key is decoded here.
        query.len() == 2
            && matches!(Query::decode(query), Some(Query::LocalMap | Query::LocalStats))
    }

    fn take_freed_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.freed_bytes)
    }

    fn memory_bytes(&self) -> u64 {
        let owned = self.owned().map(|(_, owned)| &owned.shard);
        let shards = owned.chain(self.retired().map(|(.., retired)| &retired.shard));
        shards.map(|shard| shard.table.memory_bytes() as u64).sum()
    }

    fn snapshot(&self) -> LazySnapshot {
        // The clone shares the keys of the shards instead of copying them.
        LazySnapshot::from_serde(SNAPSHOT_VERSION, self.clone())
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read_serde(SNAPSHOT_VERSION, input)
    }
}
