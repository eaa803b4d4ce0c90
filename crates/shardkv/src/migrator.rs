//! Drives a group through configurations: *pulls* (fetches and installs) incoming shards, and drops
//! frozen copies. Does no I/O.
//!
//! Every replica has a [`Migrator`], but only the leader's is active. Progress is stored in the
//! group's log, so a new leader resumes where the old one stopped. All requests are idempotent, so
//! a deposed leader's migrator does no harm.
//!
//! ```text
//!   poll the group ─┬─▶ get the next configuration ─▶ Reconfigure
//!                   ├─▶ incoming: (Chunk ─▶ Install)* ─▶ Freeze ─▶ (Chunk ─▶ Install)*
//!                   ├─▶ frozen: installed by the new owner? ─▶ Drop ─▶ FreeDropped*
//!                   └─▶ report members, progress and load to the shardmaster
//! ```
//!
//! `Chunk` and `Freeze` go to the old owner. The other commands go to the migrator's own group.
//!
//! A shard that was reassigned before it had arrived may be at any of its recent owners, its *sources*.
//! The migrator pulls from all sources at once, and at most one source offers the shard. If the shard
//! is reassigned again before this group has frozen it, the shard *skips* this group, and the pull ends
//! in `Abandon`.

mod lost;
mod old_copies;
mod pull;

use std::time::Duration;

use paxosrsm::ClusterVersion;
use protocol::Time;
use shardmaster::{
    ConfigNum, ExpiredClients, Gid, GroupIdentity, GroupMembers, GroupReport, Members, ShardId,
    ShardMap,
};

use crate::{
    command::{
        Command, FrozenCopy, IncomingShard, MigratorCommand, PendingMigrations, Query, QueryResult,
        Response,
    },
    hash_map::Map,
    production::load::LoadMeter,
    task::{Call, CallId, GroupByOwner, Input, Task},
};
use pull::{CatchUp, PullId, PullStep, ShardPull};

/// How often a migrator polls its group.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often it polls once its group has had the same configuration and no migration for [`IDLE_AFTER`].
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_AFTER: Duration = Duration::from_secs(5);
/// The maximum number of shards pulled concurrently from one group.
pub const MAX_PULLS_PER_GROUP: usize = 16;
/// How often the migrator reports to the shardmaster while its progress is unchanged.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// A request that the server sends on behalf of the migrator.
#[derive(Clone, Debug, PartialEq)]
pub enum MigratorRequest {
    /// Asks the local replica whether it is the leader.
    Leadership,
    /// A query to the migrator's own group.
    LocalQuery(Query),
    /// A command to the migrator's own group.
    LocalCommand(Command),
    /// A query to another group.
    RemoteQuery {
        /// The other group.
        gid: Gid,
        /// The other group's replicas.
        members: GroupMembers,
        /// The query.
        query: Query,
    },
    /// A command to another group.
    RemoteCommand {
        /// The other group.
        gid: Gid,
        /// The other group's replicas.
        members: GroupMembers,
        /// The command.
        command: Command,
    },
    /// Asks the shardmaster for this group's next configuration.
    NextConfig {
        /// The migrator's own group.
        gid: Gid,
        /// The group's current configuration.
        current: ConfigNum,
        /// The group's identity.
        identity: GroupIdentity,
        /// The number of the group's membership.
        membership: u64,
    },
    /// Asks the shardmaster whether each group has installed the given configuration.
    Installed(Vec<(Gid, ConfigNum)>),
    /// Asks the shardmaster for the latest configuration, to refresh addresses.
    LatestConfig,
    /// Reports the group's members, progress and load to the shardmaster.
    Report(GroupReport),
    /// [Asks](paxosrsm::message::Request::AskForSpace) the local replica to admit this many bytes.
    AskForSpace(u64),
}

/// The result of a [`MigratorRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum MigratorReply {
    /// The members of the group if the local replica is its leader, and otherwise `None`.
    Leadership(Option<Members>),
    /// A group answered a query.
    QueryResult(QueryResult),
    /// A group responded to a command, or the shardmaster received a report.
    Response(Response),
    /// The next configuration, if there is one, and the client ids that have expired.
    NextConfig(Option<ShardMap>, ExpiredClients),
    /// Whether each group has installed its configuration, in request order.
    Installed(Vec<bool>),
    /// The latest configuration.
    LatestConfig(ShardMap),
    /// The group must stop serving unless it has adopted this configuration.
    Outdated(ConfigNum),
    /// The group has room for the bytes, and may use the commands of this cluster version.
    Admitted(ClusterVersion),
    /// The other group does not know the request, because it has not been upgraded.
    Unsupported,
    /// No usable reply arrived in time. The request may have been applied.
    Timeout,
}

/// The requests to send now.
pub type Requests = Vec<(CallId, MigratorRequest)>;

/// A shard and the configuration that reassigned it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct MigrationId {
    shard: ShardId,
    config: ConfigNum,
}

/// A migration, and an old owner that may have its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Source {
    shard: ShardId,
    config: ConfigNum,
    gid: Gid,
}

impl Source {
    fn of(incoming: &IncomingShard) -> Self {
        Self { shard: incoming.shard, config: incoming.config, gid: incoming.from }
    }

    /// Returns the old owner's replicas, unless `map` is too old: it may then list an earlier group
    /// with the same id.
    fn members_in(self, map: &ShardMap) -> Option<&GroupMembers> {
        if map.num > self.config { map.members(self.gid) } else { None }
    }
}

/// The context needed to handle the reply to a request in flight.
#[derive(Clone, Debug, PartialEq)]
enum Purpose {
    Leadership,
    Poll,
    NextConfig {
        /// The expired client ids that the group already knows.
        known_expired: ExpiredClients,
        can_reconfigure: bool,
    },
    LatestConfig,
    Installed(Vec<FrozenCopy>),
    /// A `Reconfigure` or `ExpireClients` command.
    Reconfigure,
    Pull(PullId, PullStep),
    Report,
    Drop,
    FreeDropped(MigrationId),
    /// Ends the wait for a shard that only a lost group can have.
    GiveUp(MigrationId),
    StopIfBehind,
}

/// The migration driver of one replica.
#[derive(Debug, Default)]
pub struct Migrator {
    gid: Gid,
    members: Members,
    last_id: u64,
    in_flight: Map<CallId, Purpose>,
    next_poll: Time,
    /// The time of the last poll that found work.
    busy_at: Time,
    pulls: Map<Source, ShardPull>,
    /// It outlasts a pull, which ends at each failure.
    catch_ups: Map<Source, CatchUp>,
    /// The latest configuration, fetched while incoming shards hold the group back. It has the
    /// present members of their old owners.
    latest_map: ShardMap,
    /// For the incoming shards, the old owners that have answered that they have no copy.
    without_copy: Map<Source, ()>,
    /// The configuration in the last `StopIfBehind`.
    outdated_by: ConfigNum,
    /// The configuration last reported to the shardmaster as installed.
    reported: Option<ConfigNum>,
    next_report: Time,
    load: LoadMeter,
}

impl Task for Migrator {
    type Request = MigratorRequest;
    type Reply = MigratorReply;

    fn step(
        &mut self,
        now: Time,
        input: Input<MigratorReply>,
        _: GroupByOwner<'_>,
    ) -> Vec<Call<MigratorRequest>> {
        let mut requests = Requests::new();
        match input {
            Input::Wake => {
                self.send(Purpose::Leadership, MigratorRequest::Leadership, &mut requests);
            }
            Input::Reply(id, reply) => requests = self.on_reply(now, id, reply),
        }
        requests
            .into_iter()
            .map(|(id, request)| Call { id, delay: Duration::ZERO, request })
            .collect()
    }

    fn deadline(&self) -> Option<Time> {
        if self.is_in_flight(&Purpose::Leadership) { None } else { Some(self.next_poll) }
    }

    fn is_finished(&self) -> bool {
        false
    }
}

impl Migrator {
    /// Creates the migrator for a replica of `gid`.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        Self { gid, ..Self::default() }
    }

    /// Sets the members that the local replica knows, and reports them at the next poll if they have
    /// changed.
    pub fn set_members(&mut self, members: Members) {
        if members != self.members {
            self.members = members;
            self.reported = None;
        }
    }

    fn poll_now(&mut self, now: Time) {
        self.next_poll = self.next_poll.min(now);
    }

    /// Polls the group if that is due. The local replica must be the leader.
    pub fn tick_as_leader(&mut self, now: Time) -> Requests {
        let mut requests = Requests::new();
        if now < self.next_poll {
            return requests;
        }

        self.next_poll = now.plus(POLL_INTERVAL);
        if !self.is_in_flight(&Purpose::Poll) {
            let poll = MigratorRequest::LocalQuery(Query::PendingMigrations);
            self.send(Purpose::Poll, poll, &mut requests);
        }
        requests
    }

    /// Drops all work instead of a poll that is due, because the local replica is not the leader. The
    /// leader's migrator resumes that work from the group's log.
    pub fn tick_as_follower(&mut self, now: Time) {
        if now < self.next_poll {
            return;
        }

        *self = Self {
            gid: self.gid,
            members: std::mem::take(&mut self.members),
            // The ids go on, so that a late reply cannot pass for the reply to a new request.
            last_id: self.last_id,
            next_poll: now.plus(POLL_INTERVAL),
            ..Self::default()
        };
    }

    /// Handles a reply and returns the next requests to send.
    pub fn on_reply(&mut self, now: Time, id: CallId, reply: MigratorReply) -> Requests {
        let mut requests = Requests::new();
        let Some(purpose) = self.in_flight.swap_remove(&id) else { return requests };

        match (purpose, reply) {
            (Purpose::Leadership, MigratorReply::Leadership(Some(members))) => {
                self.set_members(members);
                return self.tick_as_leader(now);
            }
            (Purpose::Leadership, _) => self.tick_as_follower(now),
            (
                Purpose::Poll,
                MigratorReply::QueryResult(QueryResult::PendingMigrations(migrations)),
            ) => {
                self.on_pending_migrations(now, *migrations, &mut requests);
            }
            (
                Purpose::NextConfig { known_expired, can_reconfigure },
                MigratorReply::NextConfig(map, expired),
            ) => {
                if expired > known_expired {
                    let expire = MigratorCommand::ExpireClients(expired);
                    self.commit(Purpose::Reconfigure, expire, &mut requests);
                }
                if let Some(map) = map {
                    self.on_next_config(map, can_reconfigure, &mut requests);
                }
            }
            (Purpose::Installed(frozen), reply) => {
                for command in old_copies::drop_commands(&frozen, reply) {
                    self.commit(Purpose::Drop, command, &mut requests);
                }
            }
            (Purpose::LatestConfig, MigratorReply::LatestConfig(map)) => self.on_latest_config(map),
            (Purpose::NextConfig { .. }, MigratorReply::Outdated(config)) => {
                self.on_outdated(config, &mut requests);
            }
            (Purpose::StopIfBehind, MigratorReply::Timeout) => self.outdated_by = ConfigNum(0),
            (Purpose::Reconfigure | Purpose::FreeDropped(_) | Purpose::GiveUp(_), _) => {
                self.poll_now(now);
            }
            (Purpose::Pull(pull_id, step), reply) => {
                self.on_pull_reply(now, pull_id, step, reply, &mut requests);
            }
            // Report again soon: old owners and operators wait for this.
            (Purpose::Report, MigratorReply::Timeout) => self.reported = None,
            // The next poll repeats whatever is still needed.
            _ => {}
        }
        requests
    }

    fn on_next_config(&mut self, map: ShardMap, can_reconfigure: bool, requests: &mut Requests) {
        // A group that has left, drained and joined again starts over, so shards that were
        // incoming before it left do not hold it back.
        if can_reconfigure || map.since(self.gid) == Some(map.num) {
            let reconfigure = MigratorCommand::Reconfigure(Box::new(map));
            self.commit(Purpose::Reconfigure, reconfigure, requests);
        } else if !self.is_in_flight(&Purpose::LatestConfig) {
            // The group cannot advance, because it waits for a shard. Fetch the latest configuration,
            // which may have new addresses of the old owner, or declare that owner lost.
            self.send(Purpose::LatestConfig, MigratorRequest::LatestConfig, requests);
        }
    }

    /// Ends the pulls from groups whose members have changed. The next poll restarts them.
    fn on_latest_config(&mut self, map: ShardMap) {
        self.pulls.retain(|source, pull| {
            source.members_in(&map).is_none_or(|members| *members == pull.members)
        });
        self.latest_map = map;
    }

    fn is_in_flight(&self, purpose: &Purpose) -> bool {
        self.in_flight.values().any(|pending| pending == purpose)
    }

    fn send(&mut self, purpose: Purpose, request: MigratorRequest, requests: &mut Requests) {
        self.last_id += 1;
        let id = CallId(self.last_id);
        self.in_flight.insert(id, purpose);
        requests.push((id, request));
    }

    /// Sends `command` to the migrator's own group.
    fn commit(&mut self, purpose: Purpose, command: MigratorCommand, requests: &mut Requests) {
        self.send(purpose, MigratorRequest::LocalCommand(Command::Migrator(command)), requests);
    }

    /// Starts all outstanding work that is not already in flight.
    fn on_pending_migrations(
        &mut self,
        now: Time,
        migrations: PendingMigrations,
        requests: &mut Requests,
    ) {
        let installed = old_copies::installed_config(&migrations);
        let has_progress = self.reported.is_none_or(|reported| reported < installed);
        let is_settled = migrations.can_reconfigure
            && migrations.frozen.is_empty()
            && migrations.dropped.is_empty();
        if !is_settled || has_progress {
            self.busy_at = now;
        } else if now.since(self.busy_at) > IDLE_AFTER {
            self.next_poll = now.plus(IDLE_POLL_INTERVAL);
        }

        self.give_up_lost_shards(&migrations, requests);
        self.forget_catch_ups(&migrations);
        for incoming in &migrations.incoming {
            self.start_pull(incoming, requests);
        }

        self.ask_about_frozen_copies(&migrations, requests);
        self.free_dropped_copies(&migrations, requests);
        self.ask_for_next_config(&migrations, requests);

        if has_progress || now >= self.next_report {
            self.reported = Some(installed);
            self.next_report = now.plus(REPORT_INTERVAL);
            let report = GroupReport {
                gid: self.gid,
                members: self.members.clone(),
                adopted: migrations.config,
                installed,
                expired: migrations.expired,
                load: self.load.update_rates(now, migrations.op_counts),
            };
            self.send(Purpose::Report, MigratorRequest::Report(report), requests);
        }
    }

    /// Asks the shardmaster which frozen copies their new owners have installed.
    fn ask_about_frozen_copies(&mut self, migrations: &PendingMigrations, requests: &mut Requests) {
        let is_dropping =
            |purpose: &Purpose| matches!(purpose, Purpose::Installed(_) | Purpose::Drop);
        if migrations.frozen.is_empty() || self.in_flight.values().any(is_dropping) {
            return;
        }

        let request = MigratorRequest::Installed(old_copies::drop_questions(migrations));
        self.send(Purpose::Installed(migrations.frozen.clone()), request, requests);
    }

    /// Frees the next batch of keys of each dropped copy.
    fn free_dropped_copies(&mut self, migrations: &PendingMigrations, requests: &mut Requests) {
        for &(shard, config) in &migrations.dropped {
            let purpose = Purpose::FreeDropped(MigrationId { shard, config });
            if !self.is_in_flight(&purpose) {
                self.commit(purpose, MigratorCommand::FreeDropped { shard, config }, requests);
            }
        }
    }

    /// Asks the shardmaster for the next configuration. The migrator asks even if the group cannot
    /// advance, because the reply also has the expired client ids.
    fn ask_for_next_config(&mut self, migrations: &PendingMigrations, requests: &mut Requests) {
        let is_reconfiguring = |purpose: &Purpose| {
            matches!(purpose, Purpose::NextConfig { .. } | Purpose::Reconfigure)
        };
        if self.in_flight.values().any(is_reconfiguring) {
            return;
        }

        let purpose = Purpose::NextConfig {
            known_expired: migrations.expired,
            can_reconfigure: migrations.can_reconfigure,
        };
        let request = MigratorRequest::NextConfig {
            gid: self.gid,
            current: migrations.config,
            identity: self.members.identity,
            membership: self.members.number,
        };
        self.send(purpose, request, requests);
    }
}
