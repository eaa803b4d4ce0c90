//! How one shard comes here: piece by piece, the next on its way while one is taken in.

use protocol::Time;
use shardmaster::{Gid, Members};

use super::{MAX_PULLS_PER_GROUP, MigrationId, Migrator, MigratorRequest, Purpose, Requests};
use crate::{
    command::{Command, IncomingShard, Query},
    transfer::{Cursor, TransferChunk},
};

/// Pieces of what was written meanwhile, after which the old owner stops serving although there is
/// more: somebody writes faster than it can be copied.
const MAX_CATCH_UP_ROUNDS: u32 = 16;
/// A part of a journey: of which move, and of which journey. One that was given up may still have
/// something under way, and a piece that was asked for then does not fit to one that was read since: a key
/// may have gone from the one to the other.
pub(super) type PullId = (MigrationId, u64);

/// A shard that is being fetched.
#[derive(Clone, Debug)]
pub(super) struct ShardPull {
    pub(super) attempt: u64,
    from: Gid,
    members: Members,
    /// What was asked for last begins here.
    cursor: Cursor,
    /// That, if it came while the piece before it was still being taken in.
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
            // No other one has this number: each begins with an errand.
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

    /// The group takes in what is here, while the next piece is on its way.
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

    /// Nearly all of it is here.
    fn freeze_old_owner(&mut self, migration: MigrationId, requests: &mut Requests) {
        let Some(pull) = self.pulls.get(&migration) else { return };
        let freeze = Command::Freeze { shard: migration.0, config: migration.1 };
        let (pull_id, members) = ((migration, pull.attempt), pull.members.clone());
        let request = MigratorRequest::RemoteCommand(pull.from, members, freeze);
        self.send(Purpose::Freeze(pull_id), request, requests);
    }
}
