//! Liveness: who was heard when, and what that makes the service believe.
//!
//! All of it is forgotten when the service ends, and none of it can hurt anybody's data.

use std::{collections::BTreeMap, time::Duration};

use protocol::{NodeId, Time};

use crate::{
    core::succession::{Suspicions, ViewState},
    message::{MAX_SERVERS, Outage, Ping, RequestError, ServerStatus},
    pinger::PING_INTERVAL,
    view::{Member, Role, Server, View, ViewNum},
};

/// So many intervals without a ping, and a server is taken for dead.
pub const DEAD_PINGS: u32 = 5;

/// Silent for longer than this is dead.
const FAILURE_TIMEOUT: Duration = PING_INTERVAL.saturating_mul(DEAD_PINGS);

/// An idle server is appointed only if it was heard within this time: better no backup for a
/// moment than one that has just died.
const CANDIDATE_TIMEOUT: Duration = PING_INTERVAL.saturating_mul(2);

/// A name is taken while a life under it was heard within one and a half intervals.
const REJOIN_DELAY: Duration = Duration::from_millis(150);

/// A backup that its primary reported lost is not given to it again for so long: both reach the
/// service, but not each other, and trying at once would change the view without end.
pub const BACKUP_COOLDOWN: Duration = Duration::from_secs(2);

/// For so long after its own restart the service thinks nothing of anybody's silence: a server that
/// lost its connection may pause for a second before it tries again.
const RESTART_GRACE: Duration = Duration::from_secs(1);

/// When nobody at all was heard for so long, it was most likely the service that was not there: its
/// machine slept, or its network was away. Silence counts anew from then on, or the first ping of a
/// returning crowd would find all the others dead.
const ISOLATION_TIMEOUT: Duration = PING_INTERVAL.saturating_mul(3);

/// An idle server that was silent for longer than this is forgotten.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Everybody who was heard in this life of the service, and the members of the view.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct FailureDetector {
    /// The newest life heard of each server.
    servers: BTreeMap<NodeId, ServerEntry>,
    /// When anybody was heard last.
    last_ping: Time,
    /// No silence before this time means anything.
    timeouts_start: Time,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ServerEntry {
    server: Server,
    last_ping: Time,
    /// The view it named.
    reported_view: Option<ViewNum>,
    /// Reported lost by this primary, which is not given it again before this time.
    cooldown: Option<(NodeId, Time)>,
}

impl ServerEntry {
    fn since_last_ping(&self, now: Time) -> Duration {
        now.since(self.last_ping)
    }
}

impl FailureDetector {
    /// The roll of a service that begins to live at `now`: the members of the view are taken as
    /// just heard, so that its own absence costs none of them its place.
    pub(super) fn new(view: &View, now: Time) -> Self {
        let servers = view.servers().map(|server| {
            let server = server.clone();
            let node = server.member.node;
            (node, ServerEntry { server, last_ping: now, reported_view: None, cooldown: None })
        });
        let servers: BTreeMap<NodeId, ServerEntry> = servers.collect();
        let timeouts_start = if servers.is_empty() { now } else { now.plus(RESTART_GRACE) };
        Self { servers, last_ping: now, timeouts_start }
    }

    /// Whether a new life of `node` may have a name.
    ///
    /// # Errors
    ///
    /// [`RequestError::NodeIdInUse`] while an earlier life seems to go on, [`RequestError::TooManyServers`].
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

    /// A ping was heard.
    ///
    /// # Errors
    ///
    /// [`RequestError::Superseded`] if a later life of the same server was heard,
    /// [`RequestError::TooManyServers`].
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
            // A new life has a new beginning.
            Some(entry) if entry.server.member == member => entry.cooldown,
            Some(_) => None,
            None if self.servers.len() >= MAX_SERVERS => return Err(RequestError::TooManyServers),
            None => None,
        };
        let server = ping.server.clone();
        let entry =
            ServerEntry { server, last_ping: now, reported_view: Some(ping.view), cooldown };
        self.servers.insert(member.node, entry);
        Ok(())
    }

    /// Idle servers that nobody has heard for long make room for others.
    fn evict_idle(&mut self, now: Time, view: &View) {
        self.servers.retain(|_, entry| {
            entry.since_last_ping(now) <= EVICTION_TIMEOUT
                || view.role(entry.server.member) != Role::Idle
        });
    }

    /// The backup of `view` does not answer its primary, `by`.
    pub(super) fn on_backup_lost(&mut self, now: Time, view: &View, primary: NodeId) {
        let Some(backup) = &view.backup else { return };
        if let Some(entry) = self.servers.get_mut(&backup.member.node)
            && entry.server.member == backup.member
        {
            entry.cooldown = Some((primary, now.plus(BACKUP_COOLDOWN)));
        }
    }

    /// What is to be believed when `sender` pings.
    pub(super) fn suspicions(&self, now: Time, view: &View, sender: NodeId) -> Suspicions {
        let is_dead = |server: &Option<Server>| {
            server.as_ref().is_some_and(|server| self.is_dead(now, server.member))
        };
        Suspicions {
            is_primary_dead: is_dead(&view.primary),
            is_backup_dead: is_dead(&view.backup),
            candidate: self.candidate(now, view, sender),
        }
    }

    /// Whether a life is over, as far as can be known: silent for too long, or a later one of the
    /// same server was heard.
    fn is_dead(&self, now: Time, member: Member) -> bool {
        self.servers.get(&member.node).is_none_or(|entry| {
            let silence = now.since(entry.last_ping.max(self.timeouts_start));
            entry.server.member.supersedes(member) || silence > FAILURE_TIMEOUT
        })
    }

    /// The idle server that has waited longest in its life, among those that are surely there.
    fn candidate(&self, now: Time, view: &View, sender: NodeId) -> Option<Server> {
        let is_eligible = |entry: &&ServerEntry| {
            entry.server.member.node != sender
                && view.role(entry.server.member) == Role::Idle
                && entry.since_last_ping(now) <= CANDIDATE_TIMEOUT
                && entry.cooldown.is_none_or(|(primary, until)| primary != sender || until <= now)
        };
        let eligible = self.servers.values().filter(is_eligible);
        eligible.min_by_key(|entry| entry.server.member.incarnation).map(|it| it.server.clone())
    }

    /// Everybody, for people.
    pub(super) fn status(&self, now: Time, view: &View) -> Vec<ServerStatus> {
        let status_of = |entry: &ServerEntry| ServerStatus {
            server: entry.server.clone(),
            since_last_ping: entry.since_last_ping(now),
            reported_view: entry.reported_view,
            role: view.role(entry.server.member),
        };
        self.servers.values().map(status_of).collect()
    }

    /// Why nobody serves, if so.
    pub(super) fn outage(&self, now: Time, state: &ViewState) -> Option<Outage> {
        let View { number, primary, backup } = &state.view;
        let Some(primary) = primary.clone() else { return Some(Outage::NoServers) };
        let backup = backup.clone();
        let view = *number;
        if !self.is_dead(now, primary.member) {
            return None;
        }
        let has_restarted = |entry: &ServerEntry| entry.server.member.supersedes(primary.member);
        let has_lost_state = self.servers.get(&primary.member.node).is_some_and(has_restarted);
        if !state.is_acknowledged {
            return Some(Outage::Unacknowledged { view, primary, has_lost_state });
        }
        match &backup {
            Some(server) if !self.is_dead(now, server.member) => None,
            _ => Some(Outage::NoLiveBackup { view, primary, backup, has_lost_state }),
        }
    }
}
