//! What the connections of a gateway may use, and which one is closed when that runs out.
//!
//! | resource | when it runs out |
//! |---|---|
//! | connections of a port | the oldest one that has not logged in is closed |
//! | connections that have logged in | the new one is refused, unless another user has most of them |
//! | memory | the connection that holds the most is closed, as with Redis's `maxmemory-clients` |
//! | requests in the store, and running scripts | they wait, and no user can take all |
//! | time on the gateway's thread | connections with much work take turns, and the others go first |

mod semaphore;
mod table;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use paxosrsm::memory::MemoryLimit;
use rustix::process::{Resource, getrlimit};
use tokio::{task::yield_now, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    metrics::{Metrics, Protocol},
    outages::Outages,
};
use semaphore::FairSemaphore;
pub(crate) use semaphore::{Busy, MAX_WAIT, Permit};
use table::Table;

/// The memory of a process from which on its gateway has the largest [`Limits`], in bytes.
const LARGE_PROCESS_BYTES: u64 = 4 << 30;
/// The largest value of [`Limits::connections`].
const MAX_CONNECTIONS: u64 = 4096;
/// The largest value of [`Limits::memory_bytes`].
const MAX_MEMORY_BYTES: u64 = 256 << 20;
/// The largest value of [`Limits::store_permits`].
const MAX_STORE_PERMITS: u64 = 1024;
/// The largest value of [`Limits::scripts`].
const MAX_SCRIPTS: u64 = 8;
/// The fewest scripts that may run at a time. Then one slow script does not hold up its user's others.
const MIN_SCRIPTS: usize = 3;
/// The bytes of a request that need one permit.
const PERMIT_BYTES: usize = 4 << 10;
/// The bytes that are counted for each key of such a request, besides its content.
pub(crate) const KEY_OVERHEAD: usize = 64;
/// The permits for each key that is read, whose value may have 1 MiB.
const READ_PERMITS: usize = 4;
/// The most keys of one read that need permits. No more values of 1 MiB fit into the largest reply.
const MAX_COUNTED_READS: usize = 8;
/// The bytes of requests and replies that a connection handles before it waits for its next turn.
pub(crate) const TURN_BYTES: usize = 8 << 10;

/// The time between two checks whether the [`Limits`] have changed.
const LIMITS_INTERVAL: Duration = Duration::from_millis(100);

/// A function that returns a gateway's limits, which change with its process's memory.
pub type CurrentLimits = Arc<dyn Fn() -> Limits + Send + Sync>;

/// The name of a user. It is empty if no login is needed.
pub(crate) type UserName = Arc<str>;

/// The limits of a gateway's connections.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The connections that each port serves. The default is 4,096, or a tenth of the open files.
    pub connections: usize,
    /// The memory for the requests and replies of all connections, beyond the first 32 KiB of each.
    /// The default is 256 MiB.
    pub memory_bytes: usize,
    /// The permits for requests in the store, of which a small write takes one and a read four. They
    /// bound the copies that the store's client and the replicas make. The default is 1,024.
    pub store_permits: usize,
    /// The scripts that run at a time, each on a thread. The default is 8.
    pub scripts: usize,
}

impl Limits {
    /// Returns the present limits for a process with this `memory`. From a limit of 4 GiB down to 256 MiB
    /// they shrink in proportion. Those on requests [shrink further](MemoryLimit::bytes_for_budgets) while
    /// little memory is free.
    #[must_use]
    pub fn within(memory: &MemoryLimit) -> Self {
        let bytes = (memory.bytes)().max(MemoryLimit::MIN_BYTES);
        Self::scaled(bytes, memory.bytes_for_budgets().max(MemoryLimit::MIN_BYTES / 4))
    }

    fn scaled(limit_bytes: u64, bytes_for_budgets: u64) -> Self {
        let scale = |max: u64, bytes: u64| {
            (max * bytes.min(LARGE_PROCESS_BYTES) / LARGE_PROCESS_BYTES) as usize
        };
        // The node's own connections may take 3/4 of the open files, and its logs need some.
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 10;
        Self {
            connections: scale(MAX_CONNECTIONS, limit_bytes).min(files as usize),
            memory_bytes: scale(MAX_MEMORY_BYTES, bytes_for_budgets),
            store_permits: scale(MAX_STORE_PERMITS, bytes_for_budgets),
            scripts: scale(MAX_SCRIPTS, limit_bytes).max(MIN_SCRIPTS),
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::scaled(u64::MAX, u64::MAX)
    }
}

/// The reason why a connection is refused.
#[derive(Debug, thiserror::Error)]
#[error(
    "max number of clients reached: this port takes {0} connections (a tenth of `ulimit -Hn`, one \
     for each MiB of memory, at most {MAX_CONNECTIONS}); close some, or use another node"
)]
pub(crate) struct PortFull(usize);

/// The resources of a gateway.
pub(crate) struct ConnectionBudget {
    table: Mutex<Table>,
    store: FairSemaphore,
    scripts: FairSemaphore,
    /// The line in which busy connections wait for their next turn. See [`Account::pace`].
    turn: tokio::sync::Mutex<()>,
    pub(crate) outages: Outages,
}

impl ConnectionBudget {
    pub(crate) fn new(limits: Limits, metrics: Arc<Metrics>) -> Self {
        Self {
            table: Mutex::new(Table::new(limits, metrics)),
            store: FairSemaphore::new(limits.store_permits, "requests"),
            scripts: FairSemaphore::new(limits.scripts, "scripts"),
            turn: tokio::sync::Mutex::new(()),
            outages: Outages::default(),
        }
    }

    /// Applies each change of the limits. Connections beyond a lowered number stay open.
    pub(crate) async fn follow(&self, limits: CurrentLimits) {
        loop {
            sleep(LIMITS_INTERVAL).await;
            let limits = limits();
            self.table.lock().set_limits(limits);
            self.store.resize(limits.store_permits);
            self.scripts.resize(limits.scripts);
        }
    }

    /// Opens the account of a new connection. The caller must [close](Account::close) it.
    pub(crate) async fn open(self: &Arc<Self>, port: Protocol, peer: SocketAddr) -> Arc<Account> {
        if self.table.lock().should_wait(port) {
            // Lets the latest connections log in, and the evicted ones free their files.
            yield_now().await;
        }
        let (id, eviction) = self.table.lock().insert(port, peer);
        Arc::new(Account {
            budget: Arc::clone(self),
            id,
            eviction,
            turn_bytes: AtomicUsize::new(0),
        })
    }

    /// Returns the bytes that count against [`Limits::memory_bytes`].
    pub(crate) fn memory_bytes(&self) -> usize {
        self.table.lock().memory_bytes()
    }
}

/// One connection's use of the [`ConnectionBudget`].
pub(crate) struct Account {
    budget: Arc<ConnectionBudget>,
    pub(crate) id: u64,
    eviction: CancellationToken,
    /// The bytes that the connection has handled in its present turn.
    turn_bytes: AtomicUsize,
}

impl Account {
    /// Runs `work`, but drops it and returns `None` as soon as the connection is evicted.
    pub(crate) async fn until_evicted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.eviction.cancelled() => None,
            result = work => Some(result),
        }
    }

    /// Returns why the connection has been evicted, if it has.
    pub(crate) fn eviction_cause(&self) -> Option<&'static str> {
        self.budget.table.lock().eviction_cause(self.id)
    }

    /// Records that the connection has ended.
    pub(crate) fn close(&self) {
        self.budget.table.lock().remove(self.id);
    }

    /// Records who is logged in, if anybody. After an error, the connection must end.
    pub(crate) fn set_user(&self, user: Option<&str>) -> Result<(), PortFull> {
        self.budget.table.lock().set_user(self.id, user)
    }

    /// Runs a probe. Meanwhile the connection is the last to give way to a new one.
    pub(crate) async fn probe<T>(&self, probe: impl Future<Output = T>) -> T {
        self.budget.table.lock().set_probing(self.id, true);
        let result = probe.await;
        self.budget.table.lock().set_probing(self.id, false);
        result
    }

    pub(crate) fn user(&self) -> UserName {
        self.budget.table.lock().user(self.id).unwrap_or_default()
    }

    /// Counts `bytes` of memory until the result is dropped.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let mut charge = Charge { account: Arc::clone(self), bytes: 0 };
        charge.set(bytes);
        charge
    }

    /// Returns `bytes`, which are counted until their last clone is dropped.
    pub(crate) fn charged(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        struct Charged {
            _charge: Charge,
            bytes: Bytes,
        }
        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        Bytes::from_owner(Charged { _charge: self.charge(bytes.len()), bytes })
    }

    /// Waits until the store may get a request of `bytes` that `reads` so many values.
    pub(crate) async fn store_permit(&self, reads: usize, bytes: usize) -> Result<Permit, Busy> {
        let for_request = 1 + bytes / PERMIT_BYTES;
        let for_values = READ_PERMITS * reads.min(MAX_COUNTED_READS);
        self.budget.store.acquire(self.user(), for_request.max(for_values)).await
    }

    /// Returns the groups that are down. A request that needs one must not wait with a permit.
    pub(crate) fn outages(&self) -> &Outages {
        &self.budget.outages
    }

    /// Waits until a script may take a thread.
    pub(crate) async fn script_permit(&self) -> Result<Permit, Busy> {
        self.budget.scripts.acquire(self.user(), 1).await
    }

    /// Counts work on `bytes` of requests or replies, and waits until the connection may go on.
    ///
    /// Only one connection gets a new turn in each round of the scheduler. So the rounds stay short
    /// for the store's client and for connections with little work, however many others are busy.
    pub(crate) async fn pace(&self, bytes: usize) {
        if self.turn_bytes.fetch_add(bytes, Relaxed) + bytes >= TURN_BYTES {
            let _turn = self.budget.turn.lock().await;
            yield_now().await;
            self.begin_turn();
        }

        // An evicted connection frees its memory when its task runs next.
        while self.budget.table.lock().is_overdrawn() {
            yield_now().await;
        }
    }

    /// Begins a turn at once, for a connection that has waited for its client.
    pub(crate) fn begin_turn(&self) {
        self.turn_bytes.store(0, Relaxed);
    }
}

/// Memory that a connection holds. Its growth may evict any connection, also its own.
pub(crate) struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

impl Charge {
    pub(crate) fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before != bytes {
            self.account.budget.table.lock().replace_bytes(self.account.id, before, bytes);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
