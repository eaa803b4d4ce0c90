//! Liveness: a timeout-based failure detector.
//!
//! Its state is kept only in memory. A wrong suspicion can cause an unnecessary view change, but
//! never data loss.

use std::{collections::BTreeMap, time::Duration};

use protocol::{NodeId, Time};

use crate::{
    core::succession::{Suspicions, ViewState},
    message::{MAX_SERVERS, Outage, Ping, RequestError, ServerStatus},
    pinger::PING_INTERVAL,
    view::{Member, MemberAddr, View, ViewNum, ViewRole},
};

/// The number of missed ping intervals after which a server is suspected dead.
pub const DEAD_PINGS: u32 = 5;

/// [`DEAD_PINGS`] as a duration.
const FAILURE_TIMEOUT: Duration = PING_INTERVAL.saturating_mul(DEAD_PINGS);

/// An idle server (neither primary nor backup) is appointed backup only if it pinged within this
/// time. Kept short to avoid appointing a server that has just crashed.
const CANDIDATE_TIMEOUT: Duration = PING_INTERVAL.saturating_mul(2);

/// The time after a server's last ping during which a join with its node id is rejected.
const REJOIN_DELAY: Duration = Duration::from_millis(150);

/// The time before a backup that was reported lost may be paired with the same primary again.
///
/// Without it, two servers that reach the service but not each other would cause endless view
/// changes.
pub const BACKUP_COOLDOWN: Duration = Duration::from_secs(2);

/// The delay before timeouts start after a service restart. It covers the servers' maximum
/// reconnect backoff.
const RESTART_GRACE: Duration = Duration::from_secs(1);

/// The time without any ping after which the service assumes that it was itself paused or
/// partitioned.
///
/// All timeouts then restart. Otherwise the first ping to arrive would make every other server look
/// dead.
const ISOLATION_TIMEOUT: Duration = PING_INTERVAL.saturating_mul(3);

/// The time without a ping after which an idle server is removed from the table.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks the last ping of the view's members and of all idle servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct FailureDetector {
    /// The newest known incarnation (run of the server process) of each node.
    servers: BTreeMap<NodeId, ServerEntry>,
    /// The time of the last ping from any server.
    last_ping: Time,
    /// Silence before this time does not count toward a timeout.
    timeouts_start: Time,
    /// The time by which every live server has pinged the restarted service.
    reconnects_end: Time,
}

/// What the detector knows about one server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ServerEntry {
    server: MemberAddr,
    last_ping: Time,
    /// The view number in the server's last ping.
    reported_view: Option<ViewNum>,
    /// Set when a primary reports that it has lost this server as its backup.
    cooldown: Option<Cooldown>,
    /// Whether its last ping reported that it has recovered the primary's state from disk.
    has_primary_state: bool,
}

/// A period in which a server is not appointed as the backup of one primary. See
/// [`BACKUP_COOLDOWN`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Cooldown {
    /// The primary that could not reach the server.
    primary: NodeId,
    ends_at: Time,
}

impl ServerEntry {
    fn since_last_ping(&self, now: Time) -> Duration {
        now.since(self.last_ping)
    }

    /// Returns whether this server may not become the backup of `primary` yet.
    fn is_in_cooldown(&self, now: Time, primary: NodeId) -> bool {
        self.cooldown.is_some_and(|cooldown| cooldown.primary == primary && now < cooldown.ends_at)
    }
}

impl FailureDetector {
    /// Creates the detector at service startup. Members of `view` count as having just pinged, so
    /// the service's downtime causes no view change.
    pub(super) fn new(view: &View, now: Time) -> Self {
        let mut servers = BTreeMap::new();
        for server in view.servers() {
            let entry = ServerEntry {
                server: server.clone(),
                last_ping: now,
                reported_view: None,
                cooldown: None,
                has_primary_state: false,
            };
            servers.insert(server.member.node, entry);
        }

        // Before the first view, there are no members to wait for.
        if servers.is_empty() {
            return Self { servers, last_ping: now, timeouts_start: now, reconnects_end: now };
        }
        Self {
            servers,
            last_ping: now,
            timeouts_start: now.plus(RESTART_GRACE),
            reconnects_end: now.plus(RESTART_GRACE + FAILURE_TIMEOUT),
        }
    }

    /// Returns whether the service has just restarted, so a live server may not have pinged yet.
    pub(super) fn is_awaiting_reconnects(&self, now: Time) -> bool {
        now < self.reconnects_end
    }

    /// Checks that `node` may join: its id is not in use and the table is not full.
    pub(super) fn check_join(
        &mut self,
        now: Time,
        view: &View,
        node: NodeId,
    ) -> Result<(), RequestError> {
        self.evict_idle(now, view);
        match self.servers.get(&node) {
            Some(entry) if entry.since_last_ping(now) < REJOIN_DELAY => {
                Err(RequestError::NodeIdInUse)
            }
            None if self.servers.len() >= MAX_SERVERS => Err(RequestError::TooManyServers),
            _ => Ok(()),
        }
    }

    /// Records a ping. Fails if a newer incarnation of the sender is known or the table is full.
    pub(super) fn on_ping(
        &mut self,
        now: Time,
        view: &View,
        ping: &Ping,
    ) -> Result<(), RequestError> {
        // If no server at all was heard for a while, the service itself was probably cut off.
        if now.since(self.last_ping) > ISOLATION_TIMEOUT {
            self.timeouts_start = self.timeouts_start.max(now);
        }
        self.last_ping = now;
        self.evict_idle(now, view);

        let member = ping.member();
        let cooldown = match self.servers.get(&member.node) {
            Some(entry) if entry.server.member.supersedes(member) => {
                return Err(RequestError::Superseded { by: entry.server.member.incarnation });
            }
            // A cooldown does not carry over to a new incarnation.
            Some(entry) if entry.server.member == member => entry.cooldown,
            Some(_) => None,
            None if self.servers.len() >= MAX_SERVERS => return Err(RequestError::TooManyServers),
            None => None,
        };

        let has_primary_state =
            view.primary.as_ref().is_some_and(|primary| ping.inherits_from(primary.member));
        let entry = ServerEntry {
            server: ping.server.clone(),
            last_ping: now,
            reported_view: Some(ping.view),
            cooldown,
            has_primary_state,
        };
        self.servers.insert(member.node, entry);
        Ok(())
    }

    /// Removes idle servers that have been silent for [`EVICTION_TIMEOUT`].
    fn evict_idle(&mut self, now: Time, view: &View) {
        self.servers.retain(|_, entry| {
            entry.since_last_ping(now) <= EVICTION_TIMEOUT
                || view.role(entry.server.member) != ViewRole::Idle
        });
    }

    /// Starts the cooldown for the backup of `view`, which `primary` cannot reach.
    pub(super) fn on_backup_lost(&mut self, now: Time, view: &View, primary: NodeId) {
        let Some(backup) = &view.backup else { return };
        if let Some(entry) = self.servers.get_mut(&backup.member.node)
            && entry.server.member == backup.member
        {
            entry.cooldown = Some(Cooldown { primary, ends_at: now.plus(BACKUP_COOLDOWN) });
        }
    }

    /// Returns which members of `view` seem dead, and a backup candidate other than `sender`.
    pub(super) fn suspicions(&self, now: Time, view: &View, sender: NodeId) -> Suspicions {
        let is_dead = |server: &Option<MemberAddr>| {
            server.as_ref().is_some_and(|server| self.is_dead(now, server.member))
        };
        Suspicions {
            is_primary_dead: is_dead(&view.primary),
            is_backup_dead: is_dead(&view.backup),
            candidate: self.candidate(now, view, sender),
        }
    }

    /// Returns whether `member` has timed out or was superseded by a newer incarnation.
    fn is_dead(&self, now: Time, member: Member) -> bool {
        self.servers.get(&member.node).is_none_or(|entry| {
            let silence = now.since(entry.last_ping.max(self.timeouts_start));
            entry.server.member.supersedes(member) || silence > FAILURE_TIMEOUT
        })
    }

    /// Returns the next backup candidate: the live idle server with the oldest incarnation.
    fn candidate(&self, now: Time, view: &View, sender: NodeId) -> Option<MemberAddr> {
        let is_eligible = |entry: &&ServerEntry| {
            entry.server.member.node != sender
                && view.role(entry.server.member) == ViewRole::Idle
                && entry.since_last_ping(now) <= CANDIDATE_TIMEOUT
                && !entry.is_in_cooldown(now, sender)
        };
        self.servers
            .values()
            .filter(is_eligible)
            .min_by_key(|entry| entry.server.member.incarnation)
            .map(|entry| entry.server.clone())
    }

    /// Returns the status of every known server.
    pub(super) fn status(&self, now: Time, view: &View) -> Vec<ServerStatus> {
        let status_of = |entry: &ServerEntry| ServerStatus {
            server: entry.server.clone(),
            since_last_ping: entry.since_last_ping(now),
            reported_view: entry.reported_view,
            role: view.role(entry.server.member),
        };
        self.servers.values().map(status_of).collect()
    }

    /// Returns the reason why no server can act as primary, if any.
    pub(super) fn outage(&self, now: Time, state: &ViewState) -> Option<Outage> {
        let Some(primary) = state.view.primary.clone() else { return Some(Outage::NoServers) };
        if !self.is_dead(now, primary.member) {
            return None;
        }

        let view = state.view.number;
        let has_lost_state = self.servers.get(&primary.member.node).is_some_and(|entry| {
            entry.server.member.supersedes(primary.member) && !entry.has_primary_state
        });
        if !state.is_acknowledged {
            return Some(Outage::Unacknowledged { view, primary, has_lost_state });
        }

        let backup = state.view.backup.clone();
        if backup.as_ref().is_some_and(|backup| !self.is_dead(now, backup.member)) {
            // The backup will take over at its next ping.
            return None;
        }
        Some(Outage::NoLiveBackup { view, primary, backup, has_lost_state })
    }
}
