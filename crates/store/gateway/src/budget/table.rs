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
    /// The connections that are not evicted, and their memory in bytes.
    open: BTreeMap<u64, Connection>,
    open_bytes: usize,
    /// For each port, their ids by user. `None` has those that have not logged in.
    ids: [BTreeMap<Option<UserName>, BTreeSet<u64>>; 2],
    /// For each port, those that were refused, and only stay to be told so.
    refused: [BTreeSet<u64>; 2],
    /// The evicted connections that have not ended yet, with their memory in bytes.
    evicted: BTreeMap<u64, (Refusal, usize)>,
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
        let (open, ids, refused, evicted) = Default::default();
        Self { limits, metrics, last_id: 0, open, open_bytes: 0, ids, refused, evicted }
    }

    pub(super) fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
        self.evict_for_memory();
    }

    /// Adds a connection. Returns its id, and a token that is cancelled when it must end.
    pub(super) fn insert(&mut self, port: Protocol, peer: SocketAddr) -> (u64, CancellationToken) {
        // After the limit was lowered, all connections of a full port may have logged in.
        if let Some(anonymous) = self.ids[port as usize].get(&None).filter(|_| self.is_full(port)) {
            let not_probing = anonymous.iter().find(|id| !self.open[id].is_probing);
            let oldest = self.refused[port as usize].first().or(not_probing).or(anonymous.first());
            self.evict(*oldest.expect("no set of ids is empty"), Refusal::Connections);
        }
        self.last_id += 1;
        let id = self.last_id;
        let eviction = CancellationToken::new();
        self.add(id, Connection { port, peer, user: None, bytes: 0, is_probing: false, eviction });
        (id, self.open[&id].eviction.clone())
    }

    pub(super) fn set_probing(&mut self, id: u64, is_probing: bool) {
        self.open.entry(id).and_modify(|connection| connection.is_probing = is_probing);
    }

    pub(super) fn set_user(&mut self, id: u64, user: Option<&str>) -> Result<(), PortFull> {
        let changed = self.open.get(&id).filter(|it| it.user.as_deref() != user);
        let Some(&Connection { port, peer, user: ref before, .. }) = changed else { return Ok(()) };
        let mut users = self.ids[port as usize].iter().filter(|(name, _)| name.is_some());
        let limit = self.limits.connections;
        if before.is_none() && users.clone().map(|(_, ids)| ids.len()).sum::<usize>() >= limit {
            let largest =
                users.find(|(name, ids)| name.as_deref() != user && ids.len() > limit.div_ceil(2));
            let Some(&newest) = largest.and_then(|(_, ids)| ids.last()) else {
                self.metrics.refusal(port, Refusal::Connections, peer);
                self.refused[port as usize].insert(id);
                return Err(PortFull(limit));
            };
            self.evict(newest, Refusal::Connections);
        }
        let connection = self.take(id).expect("it is open");
        self.add(id, Connection { user: user.map(UserName::from), ..connection });
        Ok(())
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
            self.evict(*largest.expect("some connection has the bytes").0, Refusal::Memory);
        }
    }

    fn evict(&mut self, id: u64, cause: Refusal) {
        let is_counted = self.refused.iter().any(|ids| ids.contains(&id));
        let connection = self.take(id).expect("it is open");
        if !is_counted {
            self.metrics.refusal(connection.port, cause, connection.peer);
        }
        self.evicted.insert(id, (cause, connection.budgeted_bytes()));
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
        self.ids[connection.port as usize].retain(|_, ids| !(ids.remove(&id) && ids.is_empty()));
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

    pub(super) fn is_overdrawn(&self) -> bool {
        self.memory_bytes() > self.limits.memory_bytes + self.limits.memory_bytes / EVICTED_DIVISOR
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.open_bytes + self.evicted.values().map(|(_, bytes)| bytes).sum::<usize>()
    }

    pub(super) fn user(&self, id: u64) -> Option<UserName> {
        self.open.get(&id)?.user.clone()
    }

    pub(super) fn eviction_cause(&self, id: u64) -> Option<&'static str> {
        self.evicted.get(&id).map(|(cause, _)| cause.explain())
    }
}
