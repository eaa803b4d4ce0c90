//! How one shard comes here: piece by piece, the next on its way while one is taken in.

use protocol::Time;
use shardmaster::{Gid, Members};

use super::{MAX_PULLS_PER_GROUP, MigrationId, Migrator, MigratorRequest, Purpose, Requests};
use crate::{
    command::{Command, IncomingShard, Query},
    transfer::{Cursor, TransferChunk},
};

/// The number of change chunks after which the old owner is frozen even if the copy has not caught
/// up. Otherwise fast writers could prolong a migration forever.
const MAX_CATCH_UP_ROUNDS: u32 = 16;
/// Identifies one attempt to pull a shard.
///
/// Replies to an abandoned attempt must be ignored. Keys may have changed position since, so mixing
/// chunks of two attempts could lose a key.
pub(super) type PullId = (MigrationId, u64);

/// The progress of pulling one shard from its old owner.
#[derive(Clone, Debug)]
pub(super) struct ShardPull {
    pub(super) attempt: u64,
    from: Gid,
    members: Members,
    /// The start of the most recently requested chunk.
    cursor: Cursor,
    /// A chunk that arrived while the previous one was still being installed.
    prefetched: Option<TransferChunk>,
    is_installing: bool,
    catch_up_rounds: u32,
}

impl Migrator {
    pub(super) fn start_pull(&mut self, incoming: IncomingShard, requests: &mut Requests) {
        let IncomingShard { shard, config, from, members, cursor } = incoming;
        let migration = (shard, config);
        let active = self.pulls.values().filter(|pull| pull.from == from).count();
        if active < MAX_PULLS_PER_GROUP && !self.pulls.contains_key(&migration) {
            let members = self.latest_map.members(from).cloned().unwrap_or(members);
            // `last_id` is unique per attempt, because every attempt sends a request.
            let pull = ShardPull {
                attempt: self.last_id,
                from,
                members,
                cursor,
                prefetched: None,
                is_installing: false,
                catch_up_rounds: 0,
            };
            self.pulls.insert(migration, pull);
            self.fetch(migration, requests);
        }
    }

    pub(super) fn fetch(&mut self, migration: MigrationId, requests: &mut Requests) {
        let Some(pull) = self.pulls.get(&migration) else { return };
        let (pull_id, from) = ((migration, pull.attempt), pull.cursor);
        let query = Query::Chunk { shard: migration.0, config: migration.1, from };
        let request = MigratorRequest::RemoteQuery(pull.from, pull.members.clone(), query);
        self.send(Purpose::Fetch(pull_id), request, requests);
    }

    pub(super) fn on_fetched(
        &mut self,
        migration: MigrationId,
        chunk: TransferChunk,
        requests: &mut Requests,
    ) {
        let Some(pull) = self.pulls.get_mut(&migration) else { return };
        pull.prefetched = Some(chunk);
        if !pull.is_installing {
            self.install_next(migration, requests);
        }
    }

    /// Installs the fetched chunk and prefetches the next one.
    fn install_next(&mut self, migration: MigrationId, requests: &mut Requests) {
        let Some(pull) = self.pulls.get_mut(&migration) else { return };
        let Some(chunk) = pull.prefetched.take() else { return };
        let (from, next) = (pull.cursor, chunk.next);
        if chunk.items.is_empty() && next == from {
            return self.freeze_old_owner(migration, requests);
        }
        pull.catch_up_rounds += u32::from(matches!(next, Cursor::Changes(_)));
        let should_freeze = chunk.is_caught_up || pull.catch_up_rounds == MAX_CATCH_UP_ROUNDS;
        (pull.cursor, pull.is_installing) = (next, true);
        let pull_id = (migration, pull.attempt);
        let install = Command::Install { shard: migration.0, config: migration.1, from, chunk };
        self.send(
            Purpose::Install(pull_id, next, should_freeze),
            MigratorRequest::LocalCommand(install),
            requests,
        );
        if !should_freeze && next != Cursor::End {
            self.fetch(migration, requests);
        }
    }

    pub(super) fn on_installed(
        &mut self,
        now: Time,
        migration: MigrationId,
        (next, should_freeze): (Cursor, bool),
        requests: &mut Requests,
    ) {
        let Some(pull) = self.pulls.get_mut(&migration) else { return };
        pull.is_installing = false;
        if next == Cursor::End {
            self.pulls.swap_remove(&migration);
            self.poll_now(now);
        } else if should_freeze {
            self.freeze_old_owner(migration, requests);
        } else {
            self.install_next(migration, requests);
        }
    }

    fn freeze_old_owner(&mut self, migration: MigrationId, requests: &mut Requests) {
        let Some(pull) = self.pulls.get(&migration) else { return };
        let freeze = Command::Freeze { shard: migration.0, config: migration.1 };
        let (pull_id, members) = ((migration, pull.attempt), pull.members.clone());
        let request = MigratorRequest::RemoteCommand(pull.from, members, freeze);
        self.send(Purpose::Freeze(pull_id), request, requests);
    }
}
