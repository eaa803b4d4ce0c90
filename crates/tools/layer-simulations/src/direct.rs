//! A sharded store without a network or replicas: each request is applied by a function call.

#[cfg(feature = "datastore")]
mod backup;
pub mod clerk;
mod golden;
mod migration;
mod random_migration;
#[cfg(feature = "txn2pc")]
mod routing;
pub mod trace;
#[cfg(feature = "txn2pc")]
pub mod txn_model;

use std::collections::BTreeMap;

use bytes::Bytes;
use paxosrsm::{ClusterVersion, Service};
use protocol::NodeId;
use shardkv::{
    Gid, Response,
    migrator::{Migrator, MigratorReply, MigratorRequest},
    task::Task,
};
use shardmaster::{
    Change, Command, GroupIdentity, GroupMembers, JoiningGroup, Members, Query, QueryResult,
    Scheme, ShardMaster,
};

use crate::GroupMachine;

#[cfg(feature = "datastore")]
pub use backup::deliver_backup;
pub use golden::add_messages;
pub use migration::{FetchedChunk, pending_migrations};
pub use random_migration::{Restarts, random_migration};
#[cfg(feature = "txn2pc")]
pub use routing::{deliver, describe_request, describe_result, shards_of};

/// The identity of every group, unless a test replaces one. A new migrator has it too.
pub const IDENTITY: GroupIdentity = GroupIdentity(0);

/// The number of steps after which a loop of the harness is taken to be endless.
const MAX_STEPS: usize = 10_000;

/// A shardmaster and its groups. A key belongs to the shard that its first digit names.
#[derive(Clone)]
pub struct Harness<M> {
    pub master: ShardMaster,
    pub groups: BTreeMap<Gid, M>,
    /// What the migrators of these groups report, in place of [`IDENTITY`] and membership 0.
    pub members: BTreeMap<Gid, Members>,
    pub version: ClusterVersion,
}

/// Returns the replicas of a group, for example nodes 11, 12 and 13 for group 1.
pub fn members(gid: u32) -> GroupMembers {
    (1..=3).map(|index| (NodeId(gid as u16 * 10 + index), format!("host-{gid}:{index}"))).collect()
}

fn joining_groups(gids: &[u32]) -> BTreeMap<Gid, JoiningGroup> {
    let group = |gid| JoiningGroup { members: members(gid), identity: IDENTITY };
    gids.iter().map(|gid| (Gid(*gid), group(*gid))).collect()
}

pub fn joining(gids: &[u32]) -> Change {
    Change::Join(joining_groups(gids))
}

/// Returns the stored value of `key`, ignoring locks.
pub fn value(machine: &impl GroupMachine, key: &str) -> Option<Bytes> {
    let shard = machine.group().shard_for_key(key.as_bytes())?;
    Some(shard.table().get(key.as_bytes())?.value)
}

impl<M: GroupMachine> Harness<M> {
    /// Creates a store whose shards are assigned to `gids` round-robin.
    pub fn new(shards: u16, gids: &[u32]) -> Self {
        Self::with_scheme(Scheme::FirstByte, shards, gids)
    }

    pub fn with_scheme(scheme: Scheme, shards: u16, gids: &[u32]) -> Self {
        let master = ShardMaster::new(scheme, shards);
        let mut harness = Self {
            master,
            groups: BTreeMap::new(),
            members: BTreeMap::new(),
            version: ClusterVersion::NEWEST,
        };
        if !gids.is_empty() {
            let owners: Vec<_> =
                gids.iter().copied().map(Gid).cycle().take(shards.into()).collect();
            let master = ShardMaster::with_owners(scheme, joining_groups(gids), &owners);
            harness.master = master.expect("valid groups");
            for gid in gids {
                harness.group(*gid);
            }
            harness.migrate();
        }
        harness
    }

    /// Returns a group, which is created on first use.
    pub fn group(&mut self, gid: u32) -> &mut M {
        self.groups.entry(Gid(gid)).or_insert_with(|| M::new(Gid(gid)))
    }

    pub fn value(&self, key: &str) -> Option<Bytes> {
        self.groups.values().find_map(|group| value(group, key))
    }

    /// Returns a new migrator for a group.
    pub fn migrator(&self, gid: Gid) -> Migrator {
        let mut migrator = Migrator::new(gid);
        migrator.set_members(self.members.get(&gid).cloned().unwrap_or_default());
        migrator
    }

    /// Creates the next configuration. No group knows it yet.
    #[track_caller]
    pub fn change(&mut self, change: Change) {
        let response = self.master.apply(Command::Change(change));
        assert!(matches!(response, shardmaster::Response::Changed(_)), "{response:?}");
        for gid in self.master.latest().groups.clone().keys() {
            self.group(gid.0);
        }
    }

    /// Runs all migrators for long enough to install a few configurations.
    pub fn migrate(&mut self) {
        let mut migrators: Vec<_> =
            self.groups.keys().map(|gid| (*gid, self.migrator(*gid))).collect();
        for _ in 0..16 {
            for (gid, migrator) in &mut migrators {
                drive(migrator, |request| self.run(*gid, request));
            }
        }
    }

    /// Executes a request from the migrator of group `local`. A command that a higher layer refuses
    /// times out.
    pub fn run(&mut self, local: Gid, request: MigratorRequest) -> MigratorReply {
        let query_master = |query| match self.master.query(query) {
            QueryResult::NextConfig(map, expired) => MigratorReply::NextConfig(map, expired),
            QueryResult::Installed(installed) => MigratorReply::Installed(installed),
            QueryResult::Outdated(config) => MigratorReply::Outdated(config),
            other => panic!("unexpected answer: {other:?}"),
        };
        let apply = |group: &mut M, command: shardkv::Command| {
            group.apply_as(&command).map_or(MigratorReply::Timeout, MigratorReply::Response)
        };

        match request {
            MigratorRequest::Leadership => panic!("the test says who leads, with `tick`"),
            MigratorRequest::LocalQuery(query) => {
                MigratorReply::QueryResult(self.group(local.0).query_shardkv(query))
            }
            MigratorRequest::RemoteQuery { gid, query, .. } => {
                MigratorReply::QueryResult(self.group(gid.0).query_shardkv(query))
            }
            MigratorRequest::LocalCommand(command) => apply(self.group(local.0), command),
            MigratorRequest::RemoteCommand { gid, command, .. } => {
                apply(self.group(gid.0), command)
            }
            MigratorRequest::NextConfig { gid, current, identity, membership } => {
                query_master(Query::NextConfig { gid, current, identity, membership })
            }
            MigratorRequest::Installed(groups) => query_master(Query::Installed(groups)),
            MigratorRequest::LatestConfig => {
                MigratorReply::LatestConfig(self.master.latest().clone())
            }
            MigratorRequest::AskForSpace(_) => MigratorReply::Admitted(self.version),
            MigratorRequest::Report(report) => {
                self.master.apply(Command::Report(report));
                MigratorReply::Response(Response::Ok)
            }
        }
    }
}

/// Ticks `migrator` at its deadline and passes its requests to `run` until it is idle.
pub fn drive(migrator: &mut Migrator, mut run: impl FnMut(MigratorRequest) -> MigratorReply) {
    let now = migrator.deadline().expect("a next poll");
    let mut requests = migrator.tick_as_leader(now);
    for _ in 0..MAX_STEPS {
        if requests.is_empty() {
            return;
        }
        let (id, request) = requests.remove(0);
        requests.extend(migrator.on_reply(now, id, run(request)));
    }
    panic!("the migrator never stops sending requests");
}
