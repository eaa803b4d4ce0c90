//! Ends the wait for shards that only a lost group can have.
//!
//! One of a shard's sources has it. A source that has reached the configuration and has no copy will
//! never get one. So if all other sources answer that, the shard was with the lost one.
//!
//! Only the shard's latest owner starts it again. The lost group may have handed it to that owner
//! already, and an earlier one would then create a second copy.

use shardmaster::ConfigNum;

use super::{MigrationId, Migrator, Purpose, Requests, Source};
use crate::command::{IncomingShard, MigratorCommand, PendingMigrations};

impl Migrator {
    /// Returns whether the old owner has been declared lost.
    pub(super) fn is_lost(&self, incoming: &IncomingShard) -> bool {
        Source::of(incoming).members_in(&self.latest_map).unwrap_or(&incoming.members).is_empty()
    }

    /// Stops waiting for each incoming shard that only a lost group can have.
    pub(super) fn give_up_lost_shards(
        &mut self,
        migrations: &PendingMigrations,
        requests: &mut Requests,
    ) {
        self.without_copy.retain(|source, ()| source.config == migrations.config);

        // `incoming` has one entry for each source of a shard, and these entries are adjacent.
        for sources in migrations.incoming.chunk_by(|a, b| a.shard == b.shard) {
            let has_lost_source = sources.iter().any(|incoming| self.is_lost(incoming));
            let are_all_ruled_out = sources.iter().all(|incoming| {
                self.is_lost(incoming) || self.without_copy.contains_key(&Source::of(incoming))
            });
            let IncomingShard { shard, config, .. } = sources[0];
            let purpose = Purpose::GiveUp(MigrationId { shard, config });
            if !has_lost_source || !are_all_ruled_out || self.is_in_flight(&purpose) {
                continue;
            }

            let is_reassigned =
                self.latest_map.assignment(shard).is_some_and(|latest| latest.since > config);
            let command = if is_reassigned {
                MigratorCommand::Abandon { shard, config }
            } else {
                MigratorCommand::StartEmpty { shard, config }
            };
            self.commit(purpose, command, requests);
        }
    }

    /// Stops this group if it is the lost one, or the old majority of one that has gone on.
    pub(super) fn on_outdated(&mut self, config: ConfigNum, requests: &mut Requests) {
        if self.outdated_by != config {
            self.outdated_by = config;
            self.commit(Purpose::StopIfBehind, MigratorCommand::StopIfBehind(config), requests);
        }
    }
}
