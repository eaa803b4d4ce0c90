//! Ends the wait for shards that only a lost group can have.
//!
//! An incoming shard is at one of its *sources*, the earlier owners that the configuration lists. A
//! source that has reached this configuration and has no copy will never get a copy. So if one source
//! is lost and all other sources answer `NoSuchShard`, the shard was at the lost source.
//!
//! Only the shard's latest owner starts the shard again without keys (`StartEmpty`). Suppose that this
//! group waits under configuration 5, and configuration 6 assigns the shard to group 3. The lost group
//! may have handed the shard to group 3 already. So this group only stops waiting (`Abandon`), or two
//! groups could serve the shard.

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

    /// Proposes that this group stop serving, because the shardmaster has found it outdated. The group
    /// was declared lost, or it is behind a configuration that was reported as installed under its id.
    pub(super) fn on_outdated(&mut self, config: ConfigNum, requests: &mut Requests) {
        if self.outdated_by != config {
            self.outdated_by = config;
            self.commit(Purpose::StopIfBehind, MigratorCommand::StopIfBehind(config), requests);
        }
    }
}
