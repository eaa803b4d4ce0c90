//! The open connections, with their users and their memory. It chooses those to evict.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use tokio_util::sync::CancellationToken;

use super::{Limits, PortFull, UserName};
use crate::metrics::{Metrics, Protocol, Refusal};

/// The memory that each connection may hold outside the budget, in bytes. So one with small requests
/// is never evicted for memory.
const OWN_BYTES: usize = 32 << 10;
/// A port has one spare connection for so many others, and at least [`MIN_SPARE_CONNECTIONS`]. With
/// those, a full port still answers probes, and tells a client why it is refused.
const CONNECTIONS_PER_SPARE: usize = 16;
const MIN_SPARE_CONNECTIONS: usize = 4;
/// About how many rounds of the scheduler a new connection has to log in before a flood evicts it.
/// A full port accepts only a part of its spare connections in each round, and at least one.
const ROUNDS_TO_LOG_IN: usize = 16;
/// Once evicted connections hold the budget divided by this, all others pause until that is freed.
const EVICTED_DIVISOR: usize = 8;

pub(super) struct Table {
    limits: Limits,
    metrics: Arc<Metrics>,
    last_id: u64,
    /// The connections that are not evicted, by their ids. A newer connection has a higher id.
    open: BTreeMap<u64, Connection>,
    /// The memory of those connections that counts against the budget, in bytes.
    open_bytes: usize,
    /// For each port, their ids by user. `None` has those that have not logged in.
    ids: [BTreeMap<Option<UserName>, BTreeSet<u64>>; 2],
    /// For each port, those that were refused, and only stay to be told so.
    refused: [BTreeSet<u64>; 2],
    /// The evicted connections that have not ended yet.
    evicted: BTreeMap<u64, Evicted>,
}

struct Evicted {
    cause: Refusal,
    /// The memory that counts against the budget until the connection has ended, in bytes.
    bytes: usize,
}

struct Connection {
    port: Protocol,
    peer: SocketAddr,
    user: Option<UserName>,
    bytes: usize,
    /// Whether it waits for the reply to a probe, which needs no login.
    is_probing: bool,
    eviction: CancellationToken,
}

impl Connection {
    fn budgeted_bytes(&self) -> usize {
        self.bytes.saturating_sub(OWN_BYTES)
    }
}

impl Table {
    pub(super) fn new(limits: Limits, metrics: Arc<Metrics>) -> Self {
        Self {
            limits,
            metrics,
            last_id: 0,
            open: BTreeMap::new(),
            open_bytes: 0,
            ids: [BTreeMap::new(), BTreeMap::new()],
            refused: [BTreeSet::new(), BTreeSet::new()],
            evicted: BTreeMap::new(),
        }
    }

    pub(super) fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
        self.evict_for_memory();
    }

    /// Adds a connection. Returns its id, and a token that is cancelled when it must end.
    pub(super) fn insert(&mut self, port: Protocol, peer: SocketAddr) -> (u64, CancellationToken) {
        if self.is_full(port)
            && let Some(victim) = self.anonymous_to_evict(port)
        {
            self.evict(victim, Refusal::Connections);
        }

        self.last_id += 1;
        let id = self.last_id;
        let eviction = CancellationToken::new();
        self.add(id, Connection { port, peer, user: None, bytes: 0, is_probing: false, eviction });
        (id, self.open[&id].eviction.clone())
    }

    /// Returns the oldest connection of `port` that has not logged in. A connection that was
    /// refused goes first, and one that waits for a probe goes last.
    fn anonymous_to_evict(&self, port: Protocol) -> Option<u64> {
        // After the limit was lowered, all connections of a full port may have logged in.
        let anonymous = self.ids[port as usize].get(&None)?;
        let refused = self.refused[port as usize].first();
        let not_probing = anonymous.iter().find(|id| !self.open[id].is_probing);
        refused.or(not_probing).or(anonymous.first()).copied()
    }

    pub(super) fn set_probing(&mut self, id: u64, is_probing: bool) {
        if let Some(connection) = self.open.get_mut(&id) {
            connection.is_probing = is_probing;
        }
    }

    /// Records the user of a connection. Fails if the connection logs in, and its port has no room.
    pub(super) fn set_user(&mut self, id: u64, user: Option<&str>) -> Result<(), PortFull> {
        let Some(connection) = self.open.get(&id) else { return Ok(()) };
        if connection.user.as_deref() == user {
            return Ok(());
        }

        let Connection { port, peer, .. } = *connection;
        let is_logging_in = connection.user.is_none();
        if is_logging_in && self.logged_in_count(port) >= self.limits.connections {
            let Some(victim) = self.newest_of_dominant_user(port, user) else {
                self.metrics.refusal(port, Refusal::Connections, peer);
                self.refused[port as usize].insert(id);
                return Err(PortFull(self.limits.connections));
            };
            self.evict(victim, Refusal::Connections);
        }

        let connection = self.take(id).expect("it is open");
        self.add(id, Connection { user: user.map(UserName::from), ..connection });
        Ok(())
    }

    fn logged_in_count(&self, port: Protocol) -> usize {
        let users = self.ids[port as usize].iter().filter(|(name, _)| name.is_some());
        users.map(|(_, ids)| ids.len()).sum()
    }

    /// Returns the newest connection of a user, other than `except`, who has more than half of the
    /// connections that `port` allows. Such a user gives way, so that one user cannot keep others
    /// out.
    fn newest_of_dominant_user(&self, port: Protocol, except: Option<&str>) -> Option<u64> {
        let half = self.limits.connections.div_ceil(2);
        for (name, ids) in &self.ids[port as usize] {
            if name.is_some() && name.as_deref() != except && ids.len() > half {
                return ids.last().copied();
            }
        }
        None
    }

    /// Changes one charge of a connection from `before` to `after` bytes.
    pub(super) fn replace_bytes(&mut self, id: u64, before: usize, after: usize) {
        let Some(connection) = self.open.get_mut(&id) else { return };
        self.open_bytes -= connection.budgeted_bytes();
        connection.bytes = connection.bytes - before + after;
        self.open_bytes += connection.budgeted_bytes();
        self.evict_for_memory();
    }

    fn evict_for_memory(&mut self) {
        while self.open_bytes > self.limits.memory_bytes {
            let largest = self.open.iter().max_by_key(|(_, connection)| connection.bytes);
            let (&id, _) = largest.expect("some connection has the bytes");
            self.evict(id, Refusal::Memory);
        }
    }

    fn evict(&mut self, id: u64, cause: Refusal) {
        // The metrics have counted a refused connection already.
        let is_counted = self.refused.iter().any(|ids| ids.contains(&id));
        let connection = self.take(id).expect("it is open");
        if !is_counted {
            self.metrics.refusal(connection.port, cause, connection.peer);
        }
        self.evicted.insert(id, Evicted { cause, bytes: connection.budgeted_bytes() });
        connection.eviction.cancel();
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.take(id);
        self.evicted.remove(&id);
    }

    fn add(&mut self, id: u64, connection: Connection) {
        self.ids[connection.port as usize].entry(connection.user.clone()).or_default().insert(id);
        self.open_bytes += connection.budgeted_bytes();
        self.open.insert(id, connection);
    }

    fn take(&mut self, id: u64) -> Option<Connection> {
        let connection = self.open.remove(&id)?;
        self.refused[connection.port as usize].remove(&id);
        self.ids[connection.port as usize].retain(|_, ids| {
            ids.remove(&id);
            !ids.is_empty()
        });
        self.open_bytes -= connection.budgeted_bytes();
        Some(connection)
    }

    /// Returns whether a new connection would evict another.
    fn is_full(&self, port: Protocol) -> bool {
        let open: usize = self.ids[port as usize].values().map(BTreeSet::len).sum();
        open >= self.limits.connections + self.spare_connections()
    }

    /// Returns whether a new connection should wait for the next round of the scheduler.
    pub(super) fn should_wait(&self, port: Protocol) -> bool {
        let per_round = self.spare_connections().div_ceil(ROUNDS_TO_LOG_IN);
        self.is_full(port) && self.last_id.is_multiple_of(per_round as u64)
    }

    fn spare_connections(&self) -> usize {
        (self.limits.connections / CONNECTIONS_PER_SPARE).max(MIN_SPARE_CONNECTIONS)
    }

    /// Returns whether all connections must pause until the evicted ones have freed their memory.
    pub(super) fn is_overdrawn(&self) -> bool {
        self.memory_bytes() > self.limits.memory_bytes + self.limits.memory_bytes / EVICTED_DIVISOR
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.open_bytes + self.evicted.values().map(|evicted| evicted.bytes).sum::<usize>()
    }

    pub(super) fn user(&self, id: u64) -> Option<UserName> {
        self.open.get(&id)?.user.clone()
    }

    pub(super) fn eviction_cause(&self, id: u64) -> Option<&'static str> {
        self.evicted.get(&id).map(|evicted| evicted.cause.explain())
    }
}
