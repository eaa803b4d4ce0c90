//! Ends the wait for shards that only a lost group can have.
//!
//! One of a shard's sources has it. A source that has reached the configuration and has no copy will
//! never get one. So if all other sources answer that, the shard was with the lost one.
//!
//! Only the shard's latest owner starts it again. The lost group may have handed it to that owner
//! already, and an earlier one would then create a second copy.

use shardmaster::ConfigNum;

use super::{MigrationId, Migrator, MigratorRequest, Purpose, Requests, Source};
use crate::command::{Command, IncomingShard, MigratorCommand, PendingMigrations};

fn source(incoming: &IncomingShard) -> Source {
    Source { shard: incoming.shard, config: incoming.config, gid: incoming.from }
}

impl Migrator {
    /// Returns whether the old owner has been declared lost.
    pub(super) fn is_lost(&self, incoming: &IncomingShard) -> bool {
        source(incoming).members_in(&self.latest_map).unwrap_or(&incoming.members).is_empty()
    }

    pub(super) fn give_up_lost_shards(
        &mut self,
        migrations: &PendingMigrations,
        requests: &mut Requests,
    ) {
        self.without_copy.retain(|source, ()| source.config == migrations.config);
        for sources in migrations.incoming.chunk_by(|a, b| a.shard == b.shard) {
            let IncomingShard { shard, config, .. } = sources[0];
            let purpose = Purpose::GiveUp(MigrationId { shard, config });
            let is_ruled_out =
                |from| self.is_lost(from) || self.without_copy.contains_key(&source(from));
            if !sources.iter().any(|from| self.is_lost(from))
                || !sources.iter().all(is_ruled_out)
                || self.is_in_flight(&purpose)
            {
                continue;
            }
            let is_reassigned =
                self.latest_map.assignment(shard).is_some_and(|it| it.since > config);
            let command = if is_reassigned {
                MigratorCommand::Abandon { shard, config }
            } else {
                MigratorCommand::StartEmpty { shard, config }
            };
            self.send(purpose, MigratorRequest::LocalCommand(Command::Migrator(command)), requests);
        }
    }

    /// Stops this group if it is the lost one, or the old majority of one that has gone on.
    pub(super) fn on_outdated(&mut self, config: ConfigNum, requests: &mut Requests) {
        if std::mem::replace(&mut self.outdated_by, config) != config {
            let stop = Command::Migrator(MigratorCommand::StopIfBehind(config));
            self.send(Purpose::StopIfBehind, MigratorRequest::LocalCommand(stop), requests);
        }
    }
}
