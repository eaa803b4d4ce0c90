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

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ServerEntry {
    server: MemberAddr,
    last_ping: Time,
    /// The view number in the server's last ping.
    reported_view: Option<ViewNum>,
    /// The primary that reported this server lost, and the end of the cooldown.
    cooldown: Option<(NodeId, Time)>,
    /// Whether its last ping reported that it has recovered the primary's state from disk.
    has_primary_state: bool,
}

impl ServerEntry {
    fn since_last_ping(&self, now: Time) -> Duration {
        now.since(self.last_ping)
    }
}

impl FailureDetector {
    /// Creates the detector at service startup. Members of `view` count as having just pinged, so
    /// the service's downtime causes no view change.
    pub(super) fn new(view: &View, now: Time) -> Self {
        let servers = view.servers().map(|server| {
            let server = server.clone();
            let node = server.member.node;
            (
                node,
                ServerEntry {
                    server,
                    last_ping: now,
                    reported_view: None,
                    cooldown: None,
                    has_primary_state: false,
                },
            )
        });
        let servers: BTreeMap<NodeId, ServerEntry> = servers.collect();
        let after = |delay| if servers.is_empty() { now } else { now.plus(delay) };
        let timeouts_start = after(RESTART_GRACE);
        let reconnects_end = after(RESTART_GRACE + FAILURE_TIMEOUT);
        Self { servers, last_ping: now, timeouts_start, reconnects_end }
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
        let server = ping.server.clone();
        let has_primary_state =
            view.primary.as_ref().is_some_and(|primary| ping.inherits_from(primary.member));
        let entry = ServerEntry {
            server,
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
            entry.cooldown = Some((primary, now.plus(BACKUP_COOLDOWN)));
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
                && entry.cooldown.is_none_or(|(primary, until)| primary != sender || until <= now)
        };
        let eligible = self.servers.values().filter(is_eligible);
        eligible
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
        let View { number, primary, backup } = &state.view;
        let Some(primary) = primary.clone() else { return Some(Outage::NoServers) };
        let backup = backup.clone();
        let view = *number;
        if !self.is_dead(now, primary.member) {
            return None;
        }
        let has_lost_state = self.servers.get(&primary.member.node).is_some_and(|entry| {
            entry.server.member.supersedes(primary.member) && !entry.has_primary_state
        });
        if !state.is_acknowledged {
            return Some(Outage::Unacknowledged { view, primary, has_lost_state });
        }
        match &backup {
            Some(server) if !self.is_dead(now, server.member) => None,
            _ => Some(Outage::NoLiveBackup { view, primary, backup, has_lost_state }),
        }
    }
}
