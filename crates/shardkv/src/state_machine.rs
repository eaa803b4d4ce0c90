//! Makes a [`Group`] a replicated state machine: passes each command and query to its handler.

#![deny(clippy::disallowed_methods)]

use net::{Caller, ConnectionLimits, Role};
use paxosrsm::{
    ClusterVersion, LazySnapshot,
    RequestError::{Malformed, TooLarge},
    SnapshotReader, StateMachine,
    state_machine::{InvalidRequest, read_serde},
};

use crate::{
    attachment::Attachment,
    command::{Command, MigratorCommand, Query, QueryResult, Response},
    group::Group,
    limits::MAX_CALLS_PER_CONNECTION,
};

/// The format version, stored in the first byte of a snapshot.
const SNAPSHOT_VERSION: u8 = 10;

impl<A: Attachment> StateMachine for Group<A> {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Scheduler = ();

    const SERVICE: &'static str = "shards";
    const LIMITS: ConnectionLimits =
        ConnectionLimits { max_in_flight: MAX_CALLS_PER_CONNECTION, ..ConnectionLimits::CLIENT };

    fn apply(&mut self, command: Command) -> Response {
        match command {
            Command::Write(request) => self.write(request, |_, _| true),
            Command::Migrator(command) => self.apply_migrator(command),
            Command::Close(request) => self.close(request),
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
            Query::Reserved(shard) => QueryResult::Reserved(self.reserved_bytes(shard)),
            Query::TopLayer => QueryResult::TopLayer(self.top_layer),
            Query::Rest { shard, config, from } => {
                QueryResult::Rest(self.rest_bytes(shard, config, &from))
            }
        }
    }

    /// Clients may write keys, and other nodes may also freeze a shard. The other commands come only from
    /// the node's own migrator.
    fn validate_command(caller: Caller, command: &Command) -> Result<(), InvalidRequest> {
        match command {
            Command::Write(request) => {
                if request.key().is_none() {
                    return Err(TooLarge.into());
                }
            }
            Command::Close(request) => {
                if !request.shards.is_sorted_by(|a, b| a < b) || !request.closed.is_valid() {
                    return Err(Malformed.into());
                }
            }
            Command::Migrator(command) => {
                caller.require(Role::Node)?;
                let is_known_freeze = match command {
                    MigratorCommand::Freeze { .. } => true,
                    MigratorCommand::FreezeWithin { .. } => caller.version >= ClusterVersion::V2,
                    _ => false,
                };
                if caller.node.is_none() || !is_known_freeze {
                    return Err(Malformed.into());
                }
            }
        }
        Ok(())
    }

    fn validate_query(caller: Caller, query: &Query) -> Result<(), InvalidRequest> {
        match query {
            Query::Get(_) | Query::Overview | Query::TopLayer => Ok(()),
            Query::LocalMap | Query::LocalStats => Ok(()),
            Query::Chunk { .. } | Query::Rest { .. } if caller.node.is_some() => Ok(()),
            Query::Chunk { .. }
            | Query::Rest { .. }
            | Query::Reserved(_)
            | Query::PendingMigrations => Err(Malformed.into()),
        }
    }

    /// Keeps the retries of a large write from filling the log. Small ones are not looked up: logging
    /// their rare retries costs less than a second search for every request.
    fn cached_response(&self, command: &Command) -> Option<Response> {
        match command {
            Command::Write(request) if request.op.size() > net::limits::LARGE_FRAME => {
                self.stored_response(request).cloned().map(Response::Done)
            }
            _ => None,
        }
    }

    fn allows_stale_read(query: &Query) -> bool {
        matches!(query, Query::LocalMap | Query::LocalStats)
    }

    fn snapshot(&self) -> LazySnapshot {
        // The clone shares the keys of the shards instead of copying them.
        LazySnapshot::from_serde(SNAPSHOT_VERSION, self.clone())
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read_serde(SNAPSHOT_VERSION, input)
    }
}
