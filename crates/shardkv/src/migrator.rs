//! The mover: it sees to it that a group gets what the configurations give it, and gives up what they
//! take away. Pure: it says what to ask whom, and is told what came of it.
//!
//! Every replica of a group has one, and the one beside the leader works. It keeps nothing that must
//! not be lost: how far a shard has come is in the group's log, so that any other goes on from there.
//! Whatever it asks may be asked twice, by itself or by another who believes that it leads.
//!
//! ```text
//!   look: duties? ─┬─▶ what comes next? ──▶ follow        (shardmaster, own group)
//!        ▲         ├─▶ image ─▶ install ─▶ image ... ─▶ freeze ─▶ image ─▶ install: served here
//!        └─────────┤   (old owner)  (own group)          (old owner)
//!                  ├─▶ have they got what we gave? ──▶ drop   (shardmaster, own group)
//!                  └─▶ sweep, report
//! ```

mod pull;

use std::time::Duration;

use bytes::Bytes;
use paxosrsm::Codec;
use protocol::{Time, mutants};
use shardmaster::{ConfigNum, ExpiredClients, Gid, Members, Report, ShardId, ShardMap};

use crate::{
    Map,
    command::{Command, PendingMigrations, Query, QueryResult, Response},
    transfer::Cursor,
};
use pull::{PullId, ShardPull};

/// How long it rests when there is nothing to do.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Shards that it fetches at a time from each group.
pub const MAX_PULLS_PER_GROUP: usize = 16;
/// How often it says how far it is, if that has not changed.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Operations are counted over no less than this.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(1);

/// What the mover wants to know or have done.
#[derive(Clone, Debug, PartialEq)]
pub enum MigratorRequest {
    /// Ask the own group.
    LocalQuery(Query),
    /// Tell the own group.
    LocalCommand(Command),
    /// Ask another group.
    RemoteQuery(Gid, Members, Query),
    /// Tell another group.
    RemoteCommand(Gid, Members, Command),
    /// Ask the shardmaster what comes next for a group that has come to this configuration.
    NextConfig(Gid, ConfigNum),
    /// Ask it whether each of these groups has everything that this configuration gave it.
    Installed(Vec<(Gid, ConfigNum)>),
    /// Ask it for the newest configuration: somebody may have moved.
    LatestConfig,
    /// Tell it how far the group is.
    Report(Report),
}

/// What came of an errand.
#[derive(Clone, Debug, PartialEq)]
pub enum MigratorReply {
    /// A group answered.
    QueryResult(QueryResult),
    /// A group did it, or says why not.
    Response(Response),
    /// The next configuration, if there is one, and the client ids that have expired.
    NextConfig(Option<ShardMap>, ExpiredClients),
    /// Whether each group has what it was given, in their order.
    Installed(Vec<bool>),
    /// The newest configuration.
    LatestConfig(ShardMap),
    /// Nobody answered in time. It may have been done.
    Timeout,
}

/// Names an errand until it is heard of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// What to go for now.
pub type Requests = Vec<(RequestId, MigratorRequest)>;

/// One move of one shard.
type MigrationId = (ShardId, ConfigNum);

#[derive(Clone, Debug, PartialEq)]
enum Purpose {
    Poll,
    /// With the expired ids that the group knows already.
    NextConfig(ExpiredClients),
    LatestConfig,
    Installed(Vec<MigrationId>),
    Reconfigure,
    Fetch(PullId),
    /// Up to this place, and whether that is enough for the old owner to stop.
    Install(PullId, Cursor, bool),
    Freeze(PullId),
    Report,
    Drop,
    FreeDropped(MigrationId),
}

/// See the module.
#[derive(Debug, Default)]
pub struct Migrator {
    gid: Gid,
    last_id: u64,
    in_flight: Map<RequestId, Purpose>,
    next_poll: Time,
    pulls: Map<MigrationId, ShardPull>,
    /// Fetched when a group does not answer: its addresses may have changed.
    latest_map: ShardMap,
    reported: Option<ConfigNum>,
    next_report: Time,
    /// Operations on each shard when they were last counted, and when.
    last_counts: Option<(Time, Map<ShardId, u64>)>,
    /// Operations a second on each, evened out.
    rates: Map<ShardId, u32>,
}

impl Migrator {
    /// The mover of a replica of `gid`.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        Self { gid, ..Self::default() }
    }

    /// When to call [`tick`](Self::tick).
    #[must_use]
    pub fn deadline(&self) -> Time {
        self.next_poll
    }

    /// Looks at the duties again at once.
    fn poll_now(&mut self, now: Time) {
        self.next_poll = self.next_poll.min(now);
    }

    /// Time to look. `is_leader` says whether the replica beside it leads; if not, it rests.
    pub fn tick(&mut self, now: Time, is_leader: bool) -> Requests {
        let mut requests = Requests::new();
        if now < self.next_poll {
            return requests;
        }
        self.next_poll = now.plus(POLL_INTERVAL);
        if !is_leader {
            // Whoever leads now knows as much as is needed.
            *self =
                Self { last_id: self.last_id, next_poll: self.next_poll, ..Self::new(self.gid) };
        } else if !self.in_flight.values().any(|purpose| *purpose == Purpose::Poll) {
            self.send(
                Purpose::Poll,
                MigratorRequest::LocalQuery(Query::PendingMigrations),
                &mut requests,
            );
        }
        requests
    }

    /// An errand has come to its end. What to go for next.
    pub fn on_reply(&mut self, now: Time, id: RequestId, reply: MigratorReply) -> Requests {
        let mut requests = Requests::new();
        let Some(purpose) = self.in_flight.swap_remove(&id) else { return requests };
        if let Purpose::Fetch(pull_id) | Purpose::Install(pull_id, ..) | Purpose::Freeze(pull_id) =
            &purpose
            && self.pulls.get(&pull_id.0).is_none_or(|pull| pull.attempt != pull_id.1)
        {
            return requests;
        }
        match (purpose, reply) {
            (
                Purpose::Poll,
                MigratorReply::QueryResult(QueryResult::PendingMigrations(migrations)),
            ) => {
                self.on_pending_migrations(now, *migrations, &mut requests);
            }
            (Purpose::NextConfig(known), MigratorReply::NextConfig(map, expired)) => {
                if expired > known {
                    self.send(
                        Purpose::Reconfigure,
                        MigratorRequest::LocalCommand(Command::ExpireClients(expired)),
                        &mut requests,
                    );
                }
                if let Some(map) = map {
                    let reconfigure =
                        MigratorRequest::LocalCommand(Command::Reconfigure(Box::new(map)));
                    self.send(Purpose::Reconfigure, reconfigure, &mut requests);
                }
            }
            (Purpose::Installed(migrations), MigratorReply::Installed(installed)) => {
                for (migration, _) in
                    migrations.into_iter().zip(installed).filter(|(_, is_installed)| *is_installed)
                {
                    let drop = MigratorRequest::LocalCommand(Command::Drop {
                        shard: migration.0,
                        config: migration.1,
                    });
                    self.send(Purpose::Drop, drop, &mut requests);
                }
            }
            (Purpose::LatestConfig, MigratorReply::LatestConfig(map)) => self.latest_map = map,
            (Purpose::Reconfigure | Purpose::FreeDropped(_), _) => self.poll_now(now),
            (
                Purpose::Fetch((migration, _)),
                MigratorReply::QueryResult(QueryResult::Chunk(chunk)),
            ) => {
                self.on_fetched(migration, chunk, &mut requests);
            }
            (
                Purpose::Install((migration, _), next, should_freeze),
                MigratorReply::Response(Response::Ok),
            ) => {
                self.on_installed(now, migration, (next, should_freeze), &mut requests);
            }
            (Purpose::Freeze((migration, _)), MigratorReply::Response(Response::Ok)) => {
                self.fetch(migration, &mut requests);
            }
            // The old owner is not so far, or cannot be reached: it is asked again by and by.
            (
                Purpose::Fetch(pull_id) | Purpose::Install(pull_id, ..) | Purpose::Freeze(pull_id),
                reply,
            ) => {
                self.pulls.swap_remove(&pull_id.0);
                let is_in_flight =
                    self.in_flight.values().any(|purpose| *purpose == Purpose::LatestConfig);
                if reply == MigratorReply::Timeout && !is_in_flight {
                    self.send(Purpose::LatestConfig, MigratorRequest::LatestConfig, &mut requests);
                }
            }
            // People wait for that.
            (Purpose::Report, MigratorReply::Timeout) => self.reported = None,
            // The next look at the duties repeats what is still needed.
            _ => {}
        }
        requests
    }

    /// What the bytes mean that an errand came back with.
    #[must_use]
    pub fn decode_reply(&self, id: RequestId, bytes: &Bytes) -> MigratorReply {
        use shardmaster::QueryResult as Told;
        let reply = match self.in_flight.get(&id) {
            Some(Purpose::Poll | Purpose::Fetch(..)) => {
                QueryResult::decode(bytes).map(MigratorReply::QueryResult)
            }
            Some(Purpose::NextConfig(_) | Purpose::Installed(_) | Purpose::LatestConfig) => {
                match Told::decode(bytes) {
                    Some(Told::NextConfig(map, expired)) => {
                        Some(MigratorReply::NextConfig(map, expired))
                    }
                    Some(Told::Installed(installed)) => Some(MigratorReply::Installed(installed)),
                    Some(Told::Map(map)) => Some(MigratorReply::LatestConfig(map)),
                    _ => None,
                }
            }
            // Whatever the shardmaster says to that, it has heard it.
            Some(Purpose::Report) => Some(MigratorReply::Response(Response::Ok)),
            Some(_) => Response::decode(bytes).map(MigratorReply::Response),
            None => None,
        };
        reply.unwrap_or(MigratorReply::Timeout)
    }

    fn send(&mut self, purpose: Purpose, request: MigratorRequest, requests: &mut Requests) {
        self.last_id += 1;
        let id = RequestId(self.last_id);
        self.in_flight.insert(id, purpose);
        requests.push((id, request));
    }

    /// Everything that there is to do and is not done already.
    fn on_pending_migrations(
        &mut self,
        now: Time,
        migrations: PendingMigrations,
        requests: &mut Requests,
    ) {
        let installed = match migrations.incoming.is_empty() {
            true => migrations.config,
            false => ConfigNum(migrations.config.0.saturating_sub(1)),
        };
        for incoming in migrations.incoming {
            self.start_pull(incoming, requests);
        }
        let is_in_flight =
            self.in_flight.values().any(|purpose| matches!(purpose, Purpose::Installed(_)));
        if !migrations.frozen.is_empty() && !is_in_flight {
            let new_owners =
                migrations.frozen.iter().map(|(_, config, to)| (*to, *config)).collect();
            let ids =
                migrations.frozen.iter().map(|(shard, config, _)| (*shard, *config)).collect();
            self.send(Purpose::Installed(ids), MigratorRequest::Installed(new_owners), requests);
        }
        for (shard, config) in migrations.dropped {
            if !self
                .in_flight
                .values()
                .any(|purpose| *purpose == Purpose::FreeDropped((shard, config)))
            {
                let free = MigratorRequest::LocalCommand(Command::FreeDropped { shard, config });
                self.send(Purpose::FreeDropped((shard, config)), free, requests);
            }
        }
        let is_in_flight =
            |purpose: &Purpose| matches!(purpose, Purpose::NextConfig(_) | Purpose::Reconfigure);
        if !self.in_flight.values().any(is_in_flight) {
            // Whoever is not free to go on still hears who is gone.
            let from =
                if migrations.can_reconfigure { migrations.config } else { ConfigNum(u64::MAX) };
            let from =
                if mutants::is_enabled("skips-a-configuration") { from.next() } else { from };
            self.send(
                Purpose::NextConfig(migrations.expired),
                MigratorRequest::NextConfig(self.gid, from),
                requests,
            );
        }
        if self.reported < Some(installed) || now >= self.next_report {
            self.reported = Some(installed);
            self.next_report = now.plus(REPORT_INTERVAL);
            let load = self.update_rates(now, migrations.op_counts);
            let report = Report { gid: self.gid, installed, load };
            self.send(Purpose::Report, MigratorRequest::Report(report), requests);
        }
    }

    /// Operations a second on each shard, the latest count and what was before to equal parts: a burst
    /// should not move anybody. Of shards that were not counted before nothing is said.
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
