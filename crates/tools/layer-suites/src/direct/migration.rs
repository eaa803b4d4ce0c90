//! Steps through the migration of shards.

use paxosrsm::Service;
use shardkv::{
    Command, Gid, IncomingShard, MigratorCommand, PendingMigrations, Query, QueryResult, Response,
    ShardId,
    migrator::{MigratorReply, MigratorRequest},
    transfer::{TransferChunk, TransferCursor},
};
use shardmaster::Change;

use super::{Harness, IDENTITY, MAX_STEPS, drive};
use crate::GroupMachine;

pub fn pending_migrations(group: &impl GroupMachine) -> PendingMigrations {
    match group.query_shardkv(Query::PendingMigrations) {
        QueryResult::PendingMigrations(migrations) => *migrations,
        other => panic!("expected pending migrations: {other:?}"),
    }
}

/// Migrates shards step by step, without a migrator.
impl<M: GroupMachine> Harness<M> {
    #[track_caller]
    pub fn assign(&mut self, shard: u16, to: u32) {
        self.change(Change::Move(ShardId(shard), Gid(to)));
    }

    /// Assigns a shard to group 2 and reconfigures groups 1 and 2.
    #[track_caller]
    pub fn begin_migration(&mut self, shard: u16) {
        self.assign(shard, 2);
        assert!(self.reconfigure(Gid(1)) && self.reconfigure(Gid(2)));
    }

    /// Copies one chunk to group 2 without freezing the old owner.
    #[track_caller]
    pub fn copy_chunk(&mut self) -> TransferChunk {
        let (incoming, chunk) = self.fetch(Gid(2)).expect("the old owner offers a chunk");
        assert_eq!(self.install(Gid(2), &incoming, &chunk), Response::Ok, "the next chunk");
        chunk
    }

    /// Advances a group to its next configuration, if possible. Returns whether it advanced.
    #[track_caller]
    pub fn reconfigure(&mut self, gid: Gid) -> bool {
        let group = self.groups.get_mut(&gid).expect("the group exists");
        let PendingMigrations { config: current, can_reconfigure, .. } = pending_migrations(group);
        let identity = self.members.get(&gid).map_or(IDENTITY, |members| members.identity);
        let next = self.master.query(shardmaster::Query::NextConfig {
            gid,
            current,
            identity,
            membership: 0,
        });

        let shardmaster::QueryResult::NextConfig(map, _) = next else {
            panic!("expected NextConfig")
        };
        let Some(map) = map else { return false };
        if !can_reconfigure {
            return false;
        }

        assert_eq!(
            group.apply_shardkv(Command::Migrator(MigratorCommand::Reconfigure(Box::new(map)))),
            Response::Ok,
            "{gid} gets its next configuration"
        );
        true
    }

    /// Reads the next chunk of the first incoming shard of group `to`. Returns `None` if there is
    /// no such shard or no old owner offers it.
    pub fn fetch(&self, to: Gid) -> Option<(IncomingShard, TransferChunk)> {
        let migrations = pending_migrations(&self.groups[&to]);
        for incoming in migrations.incoming {
            let query = Query::Chunk {
                shard: incoming.shard,
                config: incoming.config,
                from: incoming.cursor.clone(),
            };
            if let QueryResult::Chunk(chunk) = self.groups[&incoming.from].query_shardkv(query) {
                return Some((incoming, chunk));
            }
        }
        None
    }

    pub fn install(
        &mut self,
        to: Gid,
        incoming: &IncomingShard,
        chunk: &TransferChunk,
    ) -> Response {
        let IncomingShard { shard, config, cursor, .. } = incoming.clone();
        let install =
            MigratorCommand::Install { shard, config, from: cursor, chunk: chunk.clone() };
        self.group(to.0).apply_shardkv(Command::Migrator(install))
    }

    /// Copies one chunk and returns whether there was one. Freezes the old owner when the copy
    /// catches up, and compares both copies after the last chunk.
    #[track_caller]
    pub fn step_migration(&mut self, to: Gid) -> bool {
        let Some((incoming, chunk)) = self.fetch(to) else { return false };
        assert_eq!(self.install(to, &incoming, &chunk), Response::Ok, "the next chunk");

        let IncomingShard { shard, config, from, .. } = incoming;
        if chunk.is_caught_up {
            let response = self
                .group(from.0)
                .apply_shardkv(Command::Migrator(MigratorCommand::Freeze { shard, config }));
            assert_eq!(response, Response::Ok, "{from} gets the freeze of {shard}");
        }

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

    /// Asserts that the new owner's copy of a shard equals the old owner's frozen copy, except for what
    /// only expired clients needed.
    #[track_caller]
    pub(super) fn assert_exact_transfer(&self, to: Gid, incoming: &IncomingShard) {
        let mut former = self.groups[&incoming.from].group().former();
        let frozen = former
            .find(|former| former.shard == incoming.shard && former.config == incoming.config)
            .map(|former| former.copy)
            .expect("exact transfer: the old owner must have a frozen copy when the copy ends");
        let mut owned = self.groups[&to].group().owned();
        let (_, installed) =
            owned.find(|(shard, _)| *shard == incoming.shard).expect("the new copy");

        let expired = pending_migrations(&self.groups[&to]).expired;
        let old = frozen.shard.debug_dump(expired);
        let new = installed.shard.debug_dump(expired);
        assert!(
            new == old,
            "exact transfer: {} changed on its way to {to}\n{}",
            incoming.shard,
            simulator::text_difference(&new, &old)
        );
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
            let overview = self.overview();
            let mut running = overview.draining_groups();
            running.extend(overview.map.groups.keys());
            running.retain(|gid| !dead.contains(&gid.0));

            for gid in &running {
                drive(&mut self.migrator(*gid), |request| match request {
                    MigratorRequest::RemoteQuery { gid: to, .. } if !running.contains(&to) => {
                        MigratorReply::Timeout
                    }
                    request => self.run(*gid, request),
                });
            }

            if self.master == before.master && self.groups == before.groups {
                return;
            }
        }
        panic!("the migrators never stop changing the groups");
    }
}
