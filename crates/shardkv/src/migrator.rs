//! Drives a group through configurations: pulls incoming shards and drops outgoing ones. Does no
//! I/O.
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
//! A shard that was reassigned before it had arrived is pulled from all its recent owners at once.
//! At most one of them offers it. If the shard is reassigned again before this group has frozen it,
//! it *skips* this group, and the pull ends in `Abandon`.

mod lost;
mod old_copies;

use std::time::Duration;

use protocol::Time;
use shardmaster::{
    ConfigNum, ExpiredClients, Gid, GroupIdentity, GroupMembers, GroupReport, Members, ShardId,
    ShardMap,
};

use crate::{
    command::{
        Command, IncomingShard, MigratorCommand, PendingMigrations, Query, QueryResult, Response,
    },
    layer::Map,
    task::{Call, CallId, GroupByOwner, Input, Task},
    transfer::{TransferChunk, TransferCursor},
};

/// How often a migrator polls its group.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often it polls once its group has had the same configuration and no migration for [`IDLE_AFTER`].
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_AFTER: Duration = Duration::from_secs(5);
/// The maximum number of shards pulled concurrently from one group.
pub const MAX_PULLS_PER_GROUP: usize = 16;
/// How often the migrator reports to the shardmaster while its progress is unchanged.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest period over which operation rates are measured.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(1);
/// After the keys, the migrator copies the changes made meanwhile. After this many chunks of
/// changes it freezes the shard regardless, so that fast writers cannot prolong the migration
/// forever.
const MAX_CATCH_UP_ROUNDS: u32 = 16;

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
    RemoteQuery(Gid, GroupMembers, Query),
    /// A command to another group.
    RemoteCommand(Gid, GroupMembers, Command),
    /// Asks the shardmaster for this group's next configuration after the given one. The last field is
    /// the number of the group's membership.
    NextConfig(Gid, ConfigNum, GroupIdentity, u64),
    /// Asks the shardmaster whether each group has installed the given configuration.
    Installed(Vec<(Gid, ConfigNum)>),
    /// Asks the shardmaster for the latest configuration, to refresh addresses.
    LatestConfig,
    /// Reports the group's members, progress and load to the shardmaster.
    Report(GroupReport),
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
    /// Returns the old owner's replicas, unless `map` is too old: it may then list an earlier group
    /// with the same id.
    fn members_in(self, map: &ShardMap) -> Option<&GroupMembers> {
        map.members(self.gid).filter(|_| map.num > self.config)
    }
}

/// Identifies one attempt to pull a shard. Replies to an earlier attempt are ignored.
#[derive(Clone, Copy, Debug, PartialEq)]
struct PullId {
    source: Source,
    attempt: u64,
}

/// The progress of pulling one shard from its old owner.
#[derive(Clone, Debug)]
struct ShardPull {
    attempt: u64,
    members: GroupMembers,
    /// The start of the most recently requested chunk.
    cursor: TransferCursor,
    /// A chunk that arrived while the previous one was still being installed.
    prefetched: Option<TransferChunk>,
    is_installing: bool,
    catch_up_rounds: u32,
}

/// The step of a pull that a request performs.
#[derive(Clone, Debug, PartialEq)]
enum PullStep {
    Fetch,
    /// Carries the cursor after the chunk, and whether to freeze the old owner next.
    Install(TransferCursor, bool),
    Freeze,
}

/// The context needed to handle the reply to a request in flight.
#[derive(Clone, Debug, PartialEq)]
enum Purpose {
    Leadership,
    Poll,
    /// Carries the expired client ids that the group already knows, and whether it can advance.
    NextConfig(ExpiredClients, bool),
    LatestConfig,
    Installed(Vec<old_copies::FrozenCopy>),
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
    /// The time of the last measurement, and each shard's operation count at that time.
    last_counts: Option<(Time, Map<ShardId, u64>)>,
    /// Smoothed operations per second for each shard.
    rates: Map<ShardId, u32>,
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
        (!self.is_in_flight(&Purpose::Leadership)).then_some(self.next_poll)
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

    /// Polls the group if that is due and the local replica is the leader.
    pub fn tick(&mut self, now: Time, is_leader: bool) -> Requests {
        let mut requests = Requests::new();
        if now < self.next_poll {
            return requests;
        }
        self.next_poll = now.plus(POLL_INTERVAL);
        if !is_leader {
            // Drop all state: the new leader resumes from the group's log.
            let Self { gid, members, last_id, next_poll, .. } = std::mem::take(self);
            *self = Self { gid, members, last_id, next_poll, ..Self::default() };
        } else if !self.is_in_flight(&Purpose::Poll) {
            self.send(
                Purpose::Poll,
                MigratorRequest::LocalQuery(Query::PendingMigrations),
                &mut requests,
            );
        }
        requests
    }

    /// Handles a reply and returns the next requests to send.
    pub fn on_reply(&mut self, now: Time, id: CallId, reply: MigratorReply) -> Requests {
        let mut requests = Requests::new();
        let Some(purpose) = self.in_flight.swap_remove(&id) else { return requests };
        match (purpose, reply) {
            (Purpose::Leadership, MigratorReply::Leadership(Some(members))) => {
                self.set_members(members);
                return self.tick(now, true);
            }
            (Purpose::Leadership, _) => return self.tick(now, false),
            (
                Purpose::Poll,
                MigratorReply::QueryResult(QueryResult::PendingMigrations(migrations)),
            ) => {
                self.on_pending_migrations(now, *migrations, &mut requests);
            }
            (
                Purpose::NextConfig(known, can_reconfigure),
                MigratorReply::NextConfig(map, expired),
            ) => {
                if expired > known {
                    let expire = MigratorRequest::LocalCommand(Command::Migrator(
                        MigratorCommand::ExpireClients(expired),
                    ));
                    self.send(Purpose::Reconfigure, expire, &mut requests);
                }
                if let Some(map) = map {
                    self.on_next_config(map, can_reconfigure, &mut requests);
                }
            }
            (Purpose::Installed(frozen), reply) => {
                for command in old_copies::drop_commands(&frozen, reply) {
                    let drop = MigratorRequest::LocalCommand(Command::Migrator(command));
                    self.send(Purpose::Drop, drop, &mut requests);
                }
            }
            (Purpose::LatestConfig, MigratorReply::LatestConfig(map)) => self.on_latest_config(map),
            (Purpose::NextConfig(..), MigratorReply::Outdated(config)) => {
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
            let reconfigure = Command::Migrator(MigratorCommand::Reconfigure(Box::new(map)));
            self.send(Purpose::Reconfigure, MigratorRequest::LocalCommand(reconfigure), requests);
        } else if !self.is_in_flight(&Purpose::LatestConfig) {
            // The group waits for a shard, and a later configuration may tell where its old owner is.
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

    /// Starts all outstanding work that is not already in flight.
    fn on_pending_migrations(
        &mut self,
        now: Time,
        migrations: PendingMigrations,
        requests: &mut Requests,
    ) {
        let installed = old_copies::installed_config(&migrations);
        let questions = old_copies::drop_questions(&migrations);
        let is_settled = migrations.can_reconfigure
            && migrations.frozen.is_empty()
            && migrations.dropped.is_empty();
        if !is_settled || self.reported < Some(installed) {
            self.busy_at = now;
        } else if now.since(self.busy_at) > IDLE_AFTER {
            self.next_poll = now.plus(IDLE_POLL_INTERVAL);
        }
        self.give_up_lost_shards(&migrations, requests);
        for incoming in migrations.incoming {
            self.start_pull(incoming, requests);
        }
        let is_dropping =
            |purpose: &Purpose| matches!(purpose, Purpose::Installed(_) | Purpose::Drop);
        if !migrations.frozen.is_empty() && !self.in_flight.values().any(is_dropping) {
            let request = MigratorRequest::Installed(questions);
            self.send(Purpose::Installed(migrations.frozen), request, requests);
        }
        for (shard, config) in migrations.dropped {
            let purpose = Purpose::FreeDropped(MigrationId { shard, config });
            if !self.is_in_flight(&purpose) {
                let free = MigratorRequest::LocalCommand(Command::Migrator(
                    MigratorCommand::FreeDropped { shard, config },
                ));
                self.send(purpose, free, requests);
            }
        }
        let is_reconfiguring =
            |purpose: &Purpose| matches!(purpose, Purpose::NextConfig(..) | Purpose::Reconfigure);
        if !self.in_flight.values().any(is_reconfiguring) {
            // Ask even if the group cannot advance: the reply also has the expired client ids.
            let current = migrations.config;
            self.send(
                Purpose::NextConfig(migrations.expired, migrations.can_reconfigure),
                MigratorRequest::NextConfig(
                    self.gid,
                    current,
                    self.members.identity,
                    self.members.number,
                ),
                requests,
            );
        }
        if self.reported < Some(installed) || now >= self.next_report {
            self.reported = Some(installed);
            self.next_report = now.plus(REPORT_INTERVAL);
            let load = self.update_rates(now, migrations.op_counts);
            let members = self.members.clone();
            let expired = migrations.expired;
            let gid = self.gid;
            let adopted = migrations.config;
            let report = GroupReport { gid, members, adopted, installed, expired, load };
            self.send(Purpose::Report, MigratorRequest::Report(report), requests);
        }
    }

    /// Returns operations per second for each shard that was measured before. Each rate is averaged
    /// with the previous one, so that a burst does not trigger a rebalance.
    fn update_rates(&mut self, now: Time, op_counts: Vec<(ShardId, u64)>) -> Vec<(ShardId, u32)> {
        if self
            .last_counts
            .as_ref()
            .is_some_and(|(counted_at, _)| now.since(*counted_at) < MIN_RATE_WINDOW)
        {
            return Vec::new();
        }
        let current = (now, op_counts.iter().copied().collect());
        let Some((counted_at, previous)) = self.last_counts.replace(current) else {
            return Vec::new();
        };
        let seconds = now.since(counted_at).as_secs_f64();
        let rate = |(shard, total): (ShardId, u64)| {
            let delta = total.saturating_sub(*previous.get(&shard)?);
            let rate = (delta as f64 / seconds) as u32;
            let previous_rate = self.rates.get(&shard).copied().unwrap_or(rate);
            Some((shard, u32::midpoint(rate, previous_rate)))
        };
        let rates: Vec<(ShardId, u32)> = op_counts.into_iter().filter_map(rate).collect();
        self.rates = rates.iter().copied().collect();
        rates
    }
}

/// The steps of pulling one shard.
impl Migrator {
    fn start_pull(&mut self, incoming: IncomingShard, requests: &mut Requests) {
        if self.is_lost(&incoming) {
            return;
        }
        let IncomingShard { shard, config, from, members, cursor } = incoming;
        let source = Source { shard, config, gid: from };
        let active = self.pulls.keys().filter(|source| source.gid == from).count();
        if active < MAX_PULLS_PER_GROUP && !self.pulls.contains_key(&source) {
            let members = source.members_in(&self.latest_map).cloned().unwrap_or(members);
            // `last_id` is unique per attempt, because every attempt sends a request.
            let pull = ShardPull {
                attempt: self.last_id,
                members,
                cursor,
                prefetched: None,
                is_installing: false,
                catch_up_rounds: 0,
            };
            self.pulls.insert(source, pull);
            self.fetch(source, requests);
        }
    }

    fn on_pull_reply(
        &mut self,
        now: Time,
        pull_id: PullId,
        step: PullStep,
        reply: MigratorReply,
        requests: &mut Requests,
    ) {
        let PullId { source, attempt } = pull_id;
        if self.pulls.get(&source).is_none_or(|pull| pull.attempt != attempt) {
            return;
        }
        match (step, reply) {
            (PullStep::Fetch, MigratorReply::QueryResult(QueryResult::Chunk(chunk))) => {
                self.on_fetched(source, chunk, requests);
            }
            (PullStep::Fetch, MigratorReply::QueryResult(QueryResult::Superseded)) => {
                let abandon = Command::Migrator(MigratorCommand::Abandon {
                    shard: source.shard,
                    config: source.config,
                });
                // Handle the reply like that to the last `Install`, which also ends the pull.
                let purpose = Purpose::Pull(pull_id, PullStep::Install(TransferCursor::End, false));
                self.send(purpose, MigratorRequest::LocalCommand(abandon), requests);
            }
            (PullStep::Install(next, should_freeze), MigratorReply::Response(Response::Ok)) => {
                self.on_installed(now, source, next, should_freeze, requests);
            }
            (PullStep::Freeze, MigratorReply::Response(Response::Ok)) => {
                self.fetch(source, requests);
            }
            (PullStep::Fetch, MigratorReply::QueryResult(QueryResult::NoSuchShard)) => {
                self.pulls.swap_remove(&source);
                self.without_copy.insert(source, ());
            }
            // A step failed. End the pull; a later poll restarts it.
            _ => drop(self.pulls.swap_remove(&source)),
        }
    }

    fn fetch(&mut self, source: Source, requests: &mut Requests) {
        let Some(pull) = self.pulls.get(&source) else { return };
        let pull_id = PullId { source, attempt: pull.attempt };
        let from = pull.cursor.clone();
        let query = Query::Chunk { shard: source.shard, config: source.config, from };
        let request = MigratorRequest::RemoteQuery(source.gid, pull.members.clone(), query);
        self.send(Purpose::Pull(pull_id, PullStep::Fetch), request, requests);
    }

    fn on_fetched(&mut self, source: Source, chunk: TransferChunk, requests: &mut Requests) {
        let Some(pull) = self.pulls.get_mut(&source) else { return };
        pull.prefetched = Some(chunk);
        if !pull.is_installing {
            self.install_next(source, requests);
        }
    }

    /// Installs the fetched chunk and prefetches the next one.
    fn install_next(&mut self, source: Source, requests: &mut Requests) {
        let Some(pull) = self.pulls.get_mut(&source) else { return };
        let Some(chunk) = pull.prefetched.take() else { return };
        let from = pull.cursor.clone();
        let next = chunk.next.clone();
        if chunk.items.is_empty() && next == from {
            return self.freeze_old_owner(source, requests);
        }
        pull.catch_up_rounds += u32::from(matches!(next, TransferCursor::Changes(..)));
        let should_freeze = chunk.is_caught_up || pull.catch_up_rounds == MAX_CATCH_UP_ROUNDS;
        pull.cursor = next.clone();
        pull.is_installing = true;
        let pull_id = PullId { source, attempt: pull.attempt };
        let install = Command::Migrator(MigratorCommand::Install {
            shard: source.shard,
            config: source.config,
            from,
            chunk,
        });
        self.send(
            Purpose::Pull(pull_id, PullStep::Install(next.clone(), should_freeze)),
            MigratorRequest::LocalCommand(install),
            requests,
        );
        if !should_freeze && next != TransferCursor::End {
            self.fetch(source, requests);
        }
    }

    fn on_installed(
        &mut self,
        now: Time,
        source: Source,
        next: TransferCursor,
        should_freeze: bool,
        requests: &mut Requests,
    ) {
        let Some(pull) = self.pulls.get_mut(&source) else { return };
        pull.is_installing = false;
        if next == TransferCursor::End {
            self.pulls.swap_remove(&source);
            self.poll_now(now);
        } else if should_freeze {
            self.freeze_old_owner(source, requests);
        } else {
            self.install_next(source, requests);
        }
    }

    fn freeze_old_owner(&mut self, source: Source, requests: &mut Requests) {
        let Some(pull) = self.pulls.get(&source) else { return };
        let freeze = Command::Migrator(MigratorCommand::Freeze {
            shard: source.shard,
            config: source.config,
        });
        let pull_id = PullId { source, attempt: pull.attempt };
        let members = pull.members.clone();
        let request = MigratorRequest::RemoteCommand(source.gid, members, freeze);
        self.send(Purpose::Pull(pull_id, PullStep::Freeze), request, requests);
    }
}
