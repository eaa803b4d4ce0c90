//! The newest members that the clients of one group have heard of, and their addresses.
//!
//! A busy client hears of a change in the reply to its next request. An idle one would find all its
//! servers gone, so the directory also asks at intervals.
//!
//! An address that the caller has given stays in use while it works: behind a forwarded port, the
//! member's own address may be out of reach.
//!
//! The members cannot name their successors if all of them change or move at once. A [`Lookup`] can.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::{BoxFuture, join};
use net::{Addr, CallError, Peers};
use parking_lot::{Mutex, MutexGuard};
use protocol::{Gid, NodeId};
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
    task::AbortHandle,
    time::sleep,
};

use super::{ServiceReply, ServiceRequest, call};
use crate::{
    Members,
    consensus::RequestError,
    message::{Reply, Request},
};

/// How often a client asks for the members.
const CLIENT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node asks for the members of another group. Nodes are few, and must not miss a change.
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time between two calls of a [`Lookup`].
const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);

/// Finds the present servers of a group without asking its known members.
///
/// The result replaces all that the client knows, so a lookup returns `None` unless it is current.
pub type Lookup = Arc<dyn Fn() -> BoxFuture<'static, Option<BTreeMap<NodeId, Addr>>> + Send + Sync>;

pub(super) struct Directory {
    peers: Peers<ServiceRequest, ServiceReply>,
    /// The addresses from the caller, or from the latest lookup. Locked after `newest`.
    given: Mutex<BTreeMap<NodeId, Addr>>,
    lookup: Option<Lookup>,
    /// Notified when a request has found no server or no leader.
    failures: Arc<Notify>,
    /// Starts with the given addresses, as membership 0.
    pub(super) newest: watch::Sender<Members>,
    poller: Option<AbortHandle>,
}

impl Directory {
    /// Creates the directory. Inside a runtime, it polls until it is dropped.
    pub(super) fn new(
        peers: Peers<ServiceRequest, ServiceReply>,
        given: BTreeMap<NodeId, Addr>,
        lookup: Option<Lookup>,
    ) -> Arc<Self> {
        let newest = watch::Sender::new(unnumbered(&given));
        let failures = Arc::new(Notify::new());
        let is_node = peers.identity().node().is_some();
        let interval = if is_node { NODE_POLL_INTERVAL } else { CLIENT_POLL_INTERVAL };

        Arc::new_cyclic(|directory| {
            let poller = Handle::try_current().ok().map(|runtime| {
                let polls = poll(directory.clone(), interval);
                let lookups = look_up(directory.clone(), Arc::clone(&failures));
                runtime.spawn(join(polls, lookups)).abort_handle()
            });
            Self { peers, given: given.into(), lookup, failures, newest, poller }
        })
    }

    fn given(&self) -> MutexGuard<'_, BTreeMap<NodeId, Addr>> {
        self.given.lock()
    }

    /// Returns a directory for `peers` that knows what this one knows. `lookup` replaces this one's.
    pub(super) fn reopen(
        &self,
        peers: Peers<ServiceRequest, ServiceReply>,
        lookup: Option<Lookup>,
    ) -> Arc<Self> {
        let given = self.given().clone();
        let directory = Self::new(peers, given, lookup.or_else(|| self.lookup.clone()));
        directory.learn(&self.newest.borrow());
        directory
    }

    /// Returns the newest members and the given servers. The members may be out of date themselves, if
    /// they came from a node that does not know of its removal.
    fn nodes(&self) -> Vec<NodeId> {
        let newest = self.newest.borrow();
        let nodes: BTreeSet<_> = newest.addrs.keys().chain(self.given().keys()).copied().collect();
        nodes.into_iter().collect()
    }

    /// Learns what the result of a request to `node` says about the members and their addresses.
    pub(super) fn on_attempt(&self, node: NodeId, result: &Result<ServiceReply, CallError>) {
        match result {
            Ok(Reply::Members(members)) => self.learn(members),
            Ok(Reply::Error(RequestError::NotLeader(_))) => self.failures.notify_one(),
            Ok(_) => {}
            Err(error) => {
                self.on_error(node, error);
                self.failures.notify_one();
            }
        }
    }

    /// Adopts `members` if they are newer, or if they are the founders and only some were given.
    pub(super) fn learn(&self, members: &Members) {
        self.newest.send_if_modified(|known| {
            let has_more_founders = known.number == 0
                && known.addrs.len() < members.addrs.len()
                && known.addrs.keys().all(|node| members.addrs.contains_key(node));
            if !members.is_newer_than(known.number) && !has_more_founders {
                return false;
            }

            // New and moved members get their own address, unless the caller has given one.
            let given = self.given();
            for (node, addr) in &members.addrs {
                let is_given = |old: &String| given.get(node) == Some(&old.as_str().into());
                if known.addrs.get(node).is_none_or(|old| old != addr && !is_given(old)) {
                    self.peers.set_addr(*node, addr.as_str().into());
                }
            }
            for node in known.addrs.keys() {
                if !given.contains_key(node) && !members.addrs.contains_key(node) {
                    self.peers.remove(*node);
                }
            }

            known.clone_from(members);
            true
        });
    }

    /// Starts over with the servers of a lookup. A recovered group may have a lower membership
    /// number than the known one, so that is forgotten too.
    fn reset(&self, found: BTreeMap<NodeId, Addr>) {
        self.newest.send_modify(|known| {
            let mut given = self.given();
            let old = known.addrs.keys().chain(given.keys());
            for node in old.filter(|node| !found.contains_key(node)) {
                self.peers.remove(*node);
            }
            for (node, addr) in &found {
                self.peers.set_addr(*node, addr.clone());
            }
            *known = unnumbered(&found);
            *given = found;
        });
    }

    /// Switches between the given and the learned address of `node` if one of them has failed.
    fn on_error(&self, node: NodeId, error: &CallError) {
        let known = self.newest.borrow();
        let given = self.given();
        let (Some(given), Some(learned)) = (given.get(&node), known.addrs.get(&node)) else {
            return;
        };
        let CallError::NotConnected(Some(failed)) = error else { return };

        let has_given_failed = failed.addr == *given;
        let has_learned_failed = failed.addr.as_str() == learned;
        if has_given_failed && !has_learned_failed {
            self.peers.set_addr(node, learned.as_str().into());
        } else if has_learned_failed && !has_given_failed {
            self.peers.set_addr(node, given.clone());
        }
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if let Some(poller) = &self.poller {
            poller.abort();
        }
    }
}

/// Returns `addrs` as membership 0, which any member's own replaces.
fn unnumbered(addrs: &BTreeMap<NodeId, Addr>) -> Members {
    let addrs = addrs.iter().map(|(node, addr)| (*node, addr.to_string())).collect();
    Members { addrs, ..Members::default() }
}

/// Calls the directory's lookup, if it has one, after each failure.
/// Returns `None` once the directory is dropped.
async fn look_up(directory: Weak<Directory>, failures: Arc<Notify>) -> Option<()> {
    loop {
        failures.notified().await;
        let lookup = directory.upgrade()?.lookup.clone()?;
        if let Some(found) = lookup().await.filter(|found| !found.is_empty()) {
            directory.upgrade()?.reset(found);
        }
        sleep(LOOKUP_INTERVAL).await;
    }
}

/// Asks one member in each interval. They take turns, because one that is cut off knows no change.
/// Returns `None` once the directory is dropped.
async fn poll(directory: Weak<Directory>, interval: Duration) -> Option<()> {
    let mut last = None;
    loop {
        sleep(interval).await;

        // The turn begins after the node that was asked last.
        let mut nodes = directory.upgrade()?.nodes();
        nodes.sort_by_key(|node| last.is_some_and(|last| *node <= last));
        for node in nodes {
            last = Some(node);
            let reply = call(&directory.upgrade()?.peers, node, (Gid::NONE, Request::Members));
            match reply.await {
                Ok(Reply::Members(members)) => {
                    directory.upgrade()?.learn(&members);
                    break;
                }
                Ok(_) => {}
                Err(error) => directory.upgrade()?.on_error(node, &error),
            }
        }
    }
}
