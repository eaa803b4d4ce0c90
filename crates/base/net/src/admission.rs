//! Limits on a server's incoming connections.
//!
//! Clients, nodes and unfinished handshakes have separate pools, so clients cannot displace nodes.
//! Together the pools stay below the process's limit of open files, so the write-ahead log can
//! always open a file.
//!
//! A full pool closes an old connection instead of refusing the new one. An operator therefore
//! always gets in. The evicted client reconnects with its next request.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::AbortHandle;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Counters,
    limits::{IDLE_TIMEOUT, MAX_HANDSHAKES, MIN_RESERVED_FILES},
};

/// The shortest time between two warnings about the same problem.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

static OPEN_FILE_LIMIT: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Whether a server has warned that the limit is low. The servers of a process share the limit.
static HAS_WARNED_OF_LIMIT: AtomicBool = AtomicBool::new(false);

/// Raises the soft limit of this process to 65,536 open files, as far as the system allows, and
/// returns the resulting limit.
pub fn raise_open_file_limit() -> usize {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

        // Some versions of macOS refuse more than 10,240, although they report no hard limit.
        for wanted in [10_240, 65_536] {
            let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
            let limit = maximum.map_or(wanted, |maximum| maximum.min(wanted));
            if current.is_some_and(|current| current < limit) {
                let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum });
            }
        }
        if let Some(limit) = getrlimit(Resource::Nofile).current {
            return usize::try_from(limit).unwrap_or(usize::MAX);
        }
    }
    usize::MAX
}

/// Declares how many files this process may open. A server that starts afterwards leaves a quarter
/// of the limit for its data files and outgoing connections.
pub fn set_open_file_limit(limit: usize) {
    OPEN_FILE_LIMIT.store(limit, Relaxed);
}

/// A kind of connection with its own limit.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pool {
    Handshakes,
    Clients,
    Nodes,
}

/// The open connections of a server.
pub(crate) struct Admission {
    /// The connections of each [`Pool`] by id, which is their order of arrival.
    pools: Mutex<[BTreeMap<u64, Arc<Activity>>; 3]>,
    capacities: [usize; 3],
    counters: Arc<Counters>,
    eviction_warnings: WarningLimiter,
}

/// The last use of a connection, and the handle that closes it.
struct Activity {
    opened_at: Instant,
    /// The microseconds from `opened_at` to the latest request, or 0 before the first.
    last_request: AtomicU64,
    task: AbortHandle,
}

impl Activity {
    fn has_sent_request(&self) -> bool {
        self.last_request.load(Relaxed) != 0
    }

    fn idle_since(&self) -> Instant {
        self.opened_at + Duration::from_micros(self.last_request.load(Relaxed))
    }
}

impl Admission {
    pub(crate) fn new(max_connections: usize, counters: Arc<Counters>) -> Self {
        let files = OPEN_FILE_LIMIT.load(Relaxed);
        // Of the unreserved descriptors, handshakes get 1/8, clients 4/8 and nodes 3/8.
        let eighth = files.saturating_sub((files / 4).max(MIN_RESERVED_FILES)) / 8;
        let handshakes = eighth.min(MAX_HANDSHAKES);
        let clients = (4 * eighth).min(max_connections);
        let nodes = (3 * eighth).min(max_connections);

        if clients < max_connections && !HAS_WARNED_OF_LIMIT.swap(true, Relaxed) {
            tracing::warn!(
                "the limit of {files} open files allows only {clients} clients; raise it with \
                 ulimit -n"
            );
        }

        Self {
            pools: Mutex::default(),
            capacities: [handshakes, clients, nodes].map(|capacity| capacity.max(1)),
            counters,
            eviction_warnings: WarningLimiter::default(),
        }
    }

    /// Returns the total capacity of all pools.
    pub(crate) fn capacity(&self) -> usize {
        self.capacities.iter().sum()
    }

    pub(crate) fn is_full(&self, pool: Pool) -> bool {
        self.pools.lock()[pool as usize].len() >= self.capacities[pool as usize]
    }

    /// Adds a new connection to the handshake pool. Aborting `task` must close the connection.
    pub(crate) fn admit(self: &Arc<Self>, task: AbortHandle) -> Permit {
        let id = self.counters.accepted.fetch_add(1, Relaxed);
        Counters::increment(&self.counters.open);

        let activity =
            Arc::new(Activity { opened_at: Instant::now(), last_request: AtomicU64::new(0), task });
        let mut permit =
            Permit { admission: Arc::clone(self), id, pool: Pool::Handshakes, activity };
        permit.move_to(Pool::Handshakes);
        permit
    }

    /// Closes the connections of clients that have sent no request for [`IDLE_TIMEOUT`].
    pub(crate) fn close_idle_clients(&self) {
        for activity in self.pools.lock()[Pool::Clients as usize].values() {
            if activity.idle_since().elapsed() >= IDLE_TIMEOUT {
                activity.task.abort();
                Counters::increment(&self.counters.idle);
            }
        }
    }

    /// Closes a connection that has never sent a request, or else the least recently used one. The
    /// newer half of the pool is exempt, so a new connection has time for its first request.
    fn evict(&self, pool: Pool, connections: &mut BTreeMap<u64, Arc<Activity>>) {
        let limit = connections.len();
        let older_half = connections.iter().take(limit.div_ceil(2));
        let (&id, victim) = older_half
            .min_by_key(|(_, activity)| (activity.has_sent_request(), activity.idle_since()))
            .expect("a full pool is not empty");
        victim.task.abort();
        connections.remove(&id);

        Counters::increment(&self.counters.evicted);
        if let Some(count) = self.eviction_warnings.on_event() {
            tracing::warn!(?pool, limit, count, "too many connections: closed the least used");
        }
    }
}

/// A connection's place in a pool. Dropping it frees the place.
pub(crate) struct Permit {
    admission: Arc<Admission>,
    id: u64,
    pool: Pool,
    activity: Arc<Activity>,
}

impl Permit {
    /// Moves the connection to `pool`, and evicts another one if that pool is full.
    pub(crate) fn move_to(&mut self, pool: Pool) {
        let mut pools = self.admission.pools.lock();
        pools[self.pool as usize].remove(&self.id);
        self.pool = pool;

        let connections = &mut pools[pool as usize];
        if connections.len() >= self.admission.capacities[pool as usize] {
            self.admission.evict(pool, connections);
        }
        connections.insert(self.id, Arc::clone(&self.activity));
    }

    pub(crate) fn on_request(&self) {
        let micros = self.activity.opened_at.elapsed().as_micros() as u64;
        self.activity.last_request.store(micros.max(1), Relaxed);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.admission.pools.lock()[self.pool as usize].remove(&self.id);
        self.admission.counters.open.fetch_sub(1, Relaxed);
    }
}

/// Limits the warnings about a problem that callers can cause at any rate.
#[derive(Default)]
pub(crate) struct WarningLimiter {
    state: Mutex<WarningState>,
}

#[derive(Default)]
struct WarningState {
    /// The time of the last warning.
    warned_at: Option<Instant>,
    /// The number of events since the last warning.
    events: u64,
}

impl WarningLimiter {
    /// Counts an event. If a warning is due, returns the number of events since the last warning.
    pub(crate) fn on_event(&self) -> Option<u64> {
        let mut state = self.state.lock();
        state.events += 1;
        if state.warned_at.is_some_and(|at| at.elapsed() < WARNING_INTERVAL) {
            return None;
        }
        state.warned_at = Some(Instant::now());
        Some(std::mem::take(&mut state.events))
    }
}
