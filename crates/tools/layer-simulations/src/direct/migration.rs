//! Steps through the migration of shards.
//!
//! A shard migrates in four steps. The shardmaster assigns the shard to another group, and both
//! groups advance to that configuration. The new owner copies chunks while the old owner still
//! serves. Once the copy has caught up, the old owner is frozen. The new owner then copies the
//! rest, and serves the shard.
//!
//! A test either takes these steps itself, to put its requests between them, or leaves them to
//! real migrators.

use std::collections::BTreeSet;

use paxosrsm::Service;
use shardkv::{
    Command, ConfigNum, Gid, IncomingShard, MigratorCommand, PendingMigrations, Query, QueryResult,
    Response, ShardId,
    layer::Shard,
    migrator::{MigratorReply, MigratorRequest},
    transfer::{TransferChunk, TransferCursor},
};
use shardmaster::{Change, ShardMap};

use super::{Harness, IDENTITY, MAX_STEPS, drive};
use crate::GroupMachine;

/// A chunk that was read from a shard's old owner, and that the new owner can install.
pub struct FetchedChunk {
    /// The new owner's request: the shard, its old owner, and the cursor at which the chunk starts.
    pub incoming: IncomingShard,
    pub chunk: TransferChunk,
}

/// Returns the state of the group's migrations, as its migrator would read it.
pub fn pending_migrations(group: &impl GroupMachine) -> PendingMigrations {
    match group.query_shardkv(Query::PendingMigrations) {
        QueryResult::PendingMigrations(migrations) => *migrations,
        other => panic!("expected pending migrations: {other:?}"),
    }
}

/// Migrates shards step by step, without a migrator.
impl<M: GroupMachine> Harness<M> {
    /// Creates a configuration that assigns a shard to group `to`. No group knows it yet.
    #[track_caller]
    pub fn assign(&mut self, shard: u16, to: u32) {
        self.change(Change::Move(ShardId(shard), Gid(to)));
    }

    /// Assigns a shard to group 2 and reconfigures groups 1 and 2.
    #[track_caller]
    pub fn begin_migration(&mut self, shard: u16) {
        self.assign(shard, 2);
        assert!(self.reconfigure(Gid(1)), "group 1 must advance to the new configuration");
        assert!(self.reconfigure(Gid(2)), "group 2 must advance to the new configuration");
    }

    /// Copies one chunk to group 2 without freezing the old owner.
    #[track_caller]
    pub fn copy_chunk(&mut self) -> TransferChunk {
        let fetched = self.fetch(Gid(2)).expect("the old owner offers a chunk");
        let response = self.install(Gid(2), &fetched.incoming, &fetched.chunk);
        assert_eq!(response, Response::Ok, "the next chunk");
        fetched.chunk
    }

    /// Advances a group to its next configuration, if possible. Returns whether it advanced.
    #[track_caller]
    pub fn reconfigure(&mut self, gid: Gid) -> bool {
        let group = self.groups.get(&gid).expect("the group exists");
        let migrations = pending_migrations(group);
        let Some(map) = self.next_config(gid, migrations.config) else { return false };
        if !migrations.can_reconfigure {
            return false;
        }

        let response =
            self.apply_migrator_command(gid, MigratorCommand::Reconfigure(Box::new(map)));
        assert_eq!(response, Response::Ok, "{gid} gets its next configuration");
        true
    }

    /// Asks the shardmaster for the configuration that follows `current` for this group.
    #[track_caller]
    fn next_config(&self, gid: Gid, current: ConfigNum) -> Option<ShardMap> {
        let identity = self.members.get(&gid).map_or(IDENTITY, |members| members.identity);
        let query = shardmaster::Query::NextConfig { gid, current, identity, membership: 0 };
        let shardmaster::QueryResult::NextConfig(map, _) = self.master.query(query) else {
            panic!("expected NextConfig")
        };
        map
    }

    /// Reads the next chunk of the first incoming shard of group `to`. Returns `None` if there is
    /// no such shard or no old owner offers it.
    pub fn fetch(&self, to: Gid) -> Option<FetchedChunk> {
        let migrations = pending_migrations(&self.groups[&to]);
        for incoming in migrations.incoming {
            let old_owner = &self.groups[&incoming.from];
            let query = Query::Chunk {
                shard: incoming.shard,
                config: incoming.config,
                from: incoming.cursor.clone(),
            };
            if let QueryResult::Chunk(chunk) = old_owner.query_shardkv(query) {
                return Some(FetchedChunk { incoming, chunk });
            }
        }
        None
    }

    /// Gives group `to` a chunk that starts at the cursor of `incoming`.
    pub fn install(
        &mut self,
        to: Gid,
        incoming: &IncomingShard,
        chunk: &TransferChunk,
    ) -> Response {
        let install = MigratorCommand::Install {
            shard: incoming.shard,
            config: incoming.config,
            from: incoming.cursor.clone(),
            chunk: chunk.clone(),
        };
        self.apply_migrator_command(to, install)
    }

    /// Copies one chunk and returns whether there was one. Freezes the old owner when the copy
    /// catches up, and compares both copies after the last chunk.
    #[track_caller]
    pub fn step_migration(&mut self, to: Gid) -> bool {
        let Some(FetchedChunk { incoming, chunk }) = self.fetch(to) else { return false };
        let response = self.install(to, &incoming, &chunk);
        assert_eq!(response, Response::Ok, "the next chunk");

        if chunk.is_caught_up {
            self.freeze_old_owner(&incoming);
        }

        let shard = incoming.shard;
        let is_complete = chunk.next == TransferCursor::End;
        let is_serving = self.groups[&to].group().is_serving(shard);
        assert_eq!(
            is_serving, is_complete,
            "{to} must serve {shard} exactly from the last chunk on"
        );

        if is_complete {
            self.assert_exact_transfer(to, &incoming);
        }
        true
    }

    /// Stops the old owner from serving the shard, so that the copy can end.
    #[track_caller]
    fn freeze_old_owner(&mut self, incoming: &IncomingShard) {
        let IncomingShard { shard, config, from, .. } = *incoming;
        let response = self.apply_migrator_command(from, MigratorCommand::Freeze { shard, config });
        assert_eq!(response, Response::Ok, "{from} gets the freeze of {shard}");
    }

    fn apply_migrator_command(&mut self, gid: Gid, command: MigratorCommand) -> Response {
        self.group(gid.0).apply_shardkv(Command::Migrator(command))
    }

    /// Asserts that the new owner's copy of a shard equals the old owner's frozen copy, except for
    /// what only expired clients needed.
    #[track_caller]
    pub(super) fn assert_exact_transfer(&self, to: Gid, incoming: &IncomingShard) {
        let frozen = self
            .frozen_copy(incoming)
            .expect("exact transfer: the old owner must have a frozen copy when the copy ends");
        let installed = self.owned_copy(to, incoming.shard).expect("the new copy");

        // The new owner may already have discarded the responses of expired clients.
        let expired = pending_migrations(&self.groups[&to]).expired;
        let old = frozen.debug_dump(expired);
        let new = installed.debug_dump(expired);
        assert!(
            new == old,
            "exact transfer: {} changed on its way to {to}\n{}",
            incoming.shard,
            simulator::text_difference(&new, &old)
        );
    }

    /// Returns the copy of an incoming shard that its old owner has frozen for this migration.
    fn frozen_copy(&self, incoming: &IncomingShard) -> Option<&Shard<M::Attachment>> {
        let old_owner = self.groups[&incoming.from].group();
        for former in old_owner.former() {
            if former.shard == incoming.shard && former.config == incoming.config {
                return Some(&former.copy.shard);
            }
        }
        None
    }

    /// Returns the copy of a shard that a group serves or is receiving.
    fn owned_copy(&self, gid: Gid, wanted: ShardId) -> Option<&Shard<M::Attachment>> {
        for (shard, owned) in self.groups[&gid].group().owned() {
            if shard == wanted {
                return Some(&owned.shard);
            }
        }
        None
    }

    /// Reconfigures all groups and copies shards until nothing changes.
    #[track_caller]
    pub fn finish_migrations(&mut self) {
        let gids: Vec<Gid> = self.groups.keys().copied().collect();
        for _ in 0..MAX_STEPS {
            let mut made_progress = false;
            for gid in &gids {
                let has_reconfigured = self.reconfigure(*gid);
                let has_copied = self.step_migration(*gid);
                if has_reconfigured || has_copied {
                    made_progress = true;
                }
            }

            if !made_progress {
                return;
            }
        }
        panic!("the groups accept configurations or chunks without end");
    }
}

/// Migrates shards with real migrators.
impl<M: GroupMachine> Harness<M> {
    /// Returns the shardmaster's overview of the store.
    pub fn overview(&self) -> shardmaster::Overview {
        match self.master.query(shardmaster::Query::Overview) {
            shardmaster::QueryResult::Overview(overview) => overview,
            other => panic!("expected an overview: {other:?}"),
        }
    }

    /// Runs the migrators until nothing changes. The `dead` groups neither act nor answer, and
    /// neither do groups that have left and are no longer draining.
    #[track_caller]
    pub fn migrate_without(&mut self, dead: &[u32]) {
        for _ in 0..MAX_STEPS {
            let before = self.clone();
            let running = self.running_groups(dead);
            for gid in &running {
                self.run_migrator(*gid, &running);
            }

            if self.master == before.master && self.groups == before.groups {
                return;
            }
        }
        panic!("the migrators never stop changing the groups");
    }

    /// Returns the groups of the latest configuration and the draining ones, without the `dead`.
    fn running_groups(&self, dead: &[u32]) -> BTreeSet<Gid> {
        let overview = self.overview();
        let mut running = overview.draining_groups();
        running.extend(overview.map.groups.keys());
        running.retain(|gid| !dead.contains(&gid.0));
        running
    }

    /// Runs a new migrator of a group until it is idle. Only the `running` groups answer its
    /// queries.
    fn run_migrator(&mut self, gid: Gid, running: &BTreeSet<Gid>) {
        let mut migrator = self.migrator(gid);
        drive(&mut migrator, |request| match request {
            MigratorRequest::RemoteQuery { gid: to, .. } if !running.contains(&to) => {
                MigratorReply::Timeout
            }
            request => self.run(gid, request),
        });
    }
}
