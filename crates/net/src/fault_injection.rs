//! Fault injection for any [`Network`]: partitions, delays and connection resets.
//!
//! The connecting end applies the faults of both directions, so each fault affects a connection
//! exactly once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::task::AtomicWaker;
use tokio::sync::watch;

use crate::{Addr, Connection, FaultyNetwork, Network};

/// The maximum number of dropped connections kept open during a partition. Further ones close
/// immediately.
const MAX_DEFERRED_CLOSES: usize = 1024;

/// Controls the faults between nodes, which are identified by labels. Clones share their state.
#[derive(Clone)]
pub struct FaultInjector {
    state: Arc<Mutex<FaultState>>,
    changes: watch::Sender<u64>,
}

struct FaultState {
    links: BTreeMap<(String, String), Arc<Link>>,
    labels: BTreeMap<Addr, String>,
    cuts: BTreeSet<(String, String)>,
    isolated: BTreeSet<String>,
    /// Connections dropped during a partition. The other side must not see them close until it
    /// heals.
    deferred_closes: Vec<(Arc<Link>, Connection)>,
}

/// One direction between two nodes.
#[derive(Default)]
pub(crate) struct Link {
    is_cut: AtomicBool,
    delay_nanos: AtomicU64,
    resets: AtomicU64,
    wakers: Mutex<Vec<Weak<StreamWakers>>>,
}

/// The wakers of a stream's reader and writer, woken whenever the faults change.
#[derive(Default)]
pub(crate) struct StreamWakers {
    pub(crate) reader: AtomicWaker,
    pub(crate) writer: AtomicWaker,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Held for a few instructions that do not panic; were it otherwise, the state is still whole.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Default for FaultInjector {
    fn default() -> Self {
        Self::new()
    }
}

impl FaultInjector {
    /// Creates an injector with no active faults.
    #[must_use]
    pub fn new() -> Self {
        let state = FaultState {
            links: BTreeMap::new(),
            labels: BTreeMap::new(),
            cuts: BTreeSet::new(),
            isolated: BTreeSet::new(),
            deferred_closes: Vec::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), changes: watch::Sender::new(0) }
    }

    /// Returns the view of `network` for the node called `label`.
    #[must_use]
    pub fn wrap(&self, network: Arc<dyn Network>, label: &str) -> FaultyNetwork {
        FaultyNetwork::new(network, label, self.clone())
    }

    /// Blocks all bytes from `from` to `to`, and new connections between the two.
    ///
    /// Existing connections stay open and still deliver bytes in the other direction.
    pub fn cut(&self, from: &str, to: &str) {
        self.change(|state| state.cuts.insert((from.into(), to.into())));
    }

    /// Undoes [`cut`](Self::cut). The blocked bytes are delivered.
    pub fn heal(&self, from: &str, to: &str) {
        self.change(|state| state.cuts.remove(&(from.into(), to.into())));
    }

    /// Cuts all links to and from `label`.
    pub fn isolate(&self, label: &str) {
        self.change(|state| state.isolated.insert(label.into()));
    }

    /// Undoes [`isolate`](Self::isolate).
    pub fn rejoin(&self, label: &str) {
        self.change(|state| state.isolated.remove(label));
    }

    /// Ends every cut, isolation and delay.
    pub fn clear(&self) {
        self.change(|state| {
            state.cuts.clear();
            state.isolated.clear();
            for link in state.links.values() {
                link.delay_nanos.store(0, Ordering::Release);
            }
        });
    }

    /// Sets the added latency from `from` to `to`. Bytes stay in order.
    pub fn delay(&self, from: &str, to: &str, delay: Duration) {
        let nanos = u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX);
        self.change(|state| state.link(from, to).delay_nanos.store(nanos, Ordering::Release));
    }

    /// Resets all existing connections between `a` and `b`.
    pub fn reset(&self, a: &str, b: &str) {
        self.change(|state| {
            for link in [state.link(a, b), state.link(b, a)] {
                link.resets.fetch_add(1, Ordering::AcqRel);
            }
        });
    }

    fn change<T>(&self, change: impl FnOnce(&mut FaultState) -> T) {
        let mut state = lock(&self.state);
        change(&mut state);
        let released = state.update_links();
        drop(state);
        // Dropping a stream may take the lock again.
        drop(released);
        self.changes.send_modify(|count| *count += 1);
    }

    pub(crate) fn register_addr(&self, label: &str, addr: Addr) {
        lock(&self.state).labels.insert(addr, label.into());
    }

    /// Returns the outbound and inbound links between `label` and the node at `addr`.
    pub(crate) fn links(&self, label: &str, addr: &Addr) -> (Arc<Link>, Arc<Link>) {
        let mut state = lock(&self.state);
        let remote = state.labels.get(addr).cloned().unwrap_or_else(|| addr.to_string());
        (state.link(label, &remote), state.link(&remote, label))
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    pub(crate) fn defer_close(&self, link: Arc<Link>, stream: Connection) {
        let mut state = lock(&self.state);
        if state.deferred_closes.len() < MAX_DEFERRED_CLOSES {
            state.deferred_closes.push((link, stream));
        }
    }
}

impl FaultState {
    fn link(&mut self, from: &str, to: &str) -> Arc<Link> {
        let pair = (from.to_owned(), to.to_owned());
        let is_cut = self.is_cut(&pair);
        let link = self.links.entry(pair).or_insert_with(|| {
            let link = Link::default();
            link.is_cut.store(is_cut, Ordering::Release);
            Arc::new(link)
        });
        Arc::clone(link)
    }

    fn is_cut(&self, pair: &(String, String)) -> bool {
        self.cuts.contains(pair)
            || self.isolated.contains(&pair.0)
            || self.isolated.contains(&pair.1)
    }

    /// Applies the current cuts to all links and wakes their streams. Returns the deferred
    /// connections that can now be closed.
    fn update_links(&mut self) -> Vec<(Arc<Link>, Connection)> {
        for (pair, link) in &self.links {
            link.is_cut.store(self.is_cut(pair), Ordering::Release);
            lock(&link.wakers).retain(|wakers| {
                let Some(wakers) = wakers.upgrade() else { return false };
                wakers.reader.wake();
                wakers.writer.wake();
                true
            });
        }
        let (kept, released) = std::mem::take(&mut self.deferred_closes)
            .into_iter()
            .partition(|(link, _)| link.is_cut());
        self.deferred_closes = kept;
        released
    }
}

impl Link {
    pub(crate) fn is_cut(&self) -> bool {
        self.is_cut.load(Ordering::Acquire)
    }

    pub(crate) fn delay(&self) -> Duration {
        Duration::from_nanos(self.delay_nanos.load(Ordering::Acquire))
    }

    pub(crate) fn resets(&self) -> u64 {
        self.resets.load(Ordering::Acquire)
    }

    pub(crate) fn register_wakers(&self, wakers: &Arc<StreamWakers>) {
        lock(&self.wakers).push(Arc::downgrade(wakers));
    }
}
