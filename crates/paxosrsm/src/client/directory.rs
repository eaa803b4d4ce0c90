//! The newest members that the clients of one group have heard of, and their addresses.
//!
//! A busy client hears of a change in the reply to its next request. An idle one would find all its
//! servers gone, so the directory also asks at intervals.
//!
//! An address that the caller has given stays in use while it works: behind a forwarded port, the
//! member's own address may be out of reach.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use net::{Addr, CallError, Peers};
use protocol::{Gid, NodeId};
use tokio::{runtime::Handle, sync::watch, task::AbortHandle, time::sleep};

use super::{ServiceReply, ServiceRequest, call};
use crate::{
    Members,
    message::{Reply, Request},
};

/// How often a client asks for the members.
const CLIENT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node asks for the members of another group. Nodes are few, and must not miss a change.
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Directory {
    peers: Peers<ServiceRequest, ServiceReply>,
    given: BTreeMap<NodeId, Addr>,
    /// Starts with the given addresses, as membership 0.
    pub(super) newest: watch::Sender<Members>,
    poller: Option<AbortHandle>,
}

impl Directory {
    /// Creates the directory. Inside a runtime, it polls until it is dropped.
    pub(super) fn new(
        peers: Peers<ServiceRequest, ServiceReply>,
        given: BTreeMap<NodeId, Addr>,
    ) -> Arc<Self> {
        let addrs = given.iter().map(|(node, addr)| (*node, addr.to_string())).collect();
        let newest = watch::Sender::new(Members { addrs, ..Members::default() });
        let is_node = peers.identity().node().is_some();
        let interval = if is_node { NODE_POLL_INTERVAL } else { CLIENT_POLL_INTERVAL };
        Arc::new_cyclic(|directory| {
            let spawn = |runtime: Handle| runtime.spawn(poll(directory.clone(), interval));
            let poller = Handle::try_current().ok().map(|runtime| spawn(runtime).abort_handle());
            Self { peers, given, newest, poller }
        })
    }

    /// Returns a directory for `peers` that knows what this one knows.
    pub(super) fn reopen(&self, peers: Peers<ServiceRequest, ServiceReply>) -> Arc<Self> {
        let directory = Self::new(peers, self.given.clone());
        directory.learn(&self.newest.borrow());
        directory
    }

    /// Returns the newest members and the given servers. The members may be out of date themselves, if
    /// they came from a node that does not know of its removal.
    fn nodes(&self) -> Vec<NodeId> {
        let newest = self.newest.borrow();
        Vec::from_iter(BTreeSet::from_iter(newest.addrs.keys().chain(self.given.keys()).copied()))
    }

    /// Adopts `members` if they are newer.
    pub(super) fn learn(&self, members: &Members) {
        self.newest.send_if_modified(|known| {
            if !members.is_newer_than(known.number) {
                return false;
            }
            for (node, addr) in &members.addrs {
                let is_given = |old: &String| self.given.get(node) == Some(&old.as_str().into());
                if known.addrs.get(node).is_none_or(|old| old != addr && !is_given(old)) {
                    self.peers.set_addr(*node, addr.as_str().into());
                }
            }
            for node in known.addrs.keys().filter(|node| !self.given.contains_key(node)) {
                if !members.addrs.contains_key(node) {
                    self.peers.remove(*node);
                }
            }
            known.clone_from(members);
            true
        });
    }

    /// Switches between the given and the learned address of `node` if one of them has failed.
    pub(super) fn on_error(&self, node: NodeId, error: &CallError) {
        let known = self.newest.borrow();
        let (Some(given), Some(learned)) = (self.given.get(&node), known.addrs.get(&node)) else {
            return;
        };
        let CallError::NotConnected(Some(failed)) = error else { return };
        match (failed.addr == *given, failed.addr.as_str() == learned) {
            (true, false) => self.peers.set_addr(node, learned.as_str().into()),
            (false, true) => self.peers.set_addr(node, given.clone()),
            _ => {}
        }
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        self.poller.iter().for_each(AbortHandle::abort);
    }
}

/// Asks one member in each interval. They take turns, because one that is cut off knows no change.
async fn poll(directory: Weak<Directory>, interval: Duration) -> Option<()> {
    let mut last = None;
    loop {
        sleep(interval).await;
        let mut nodes = directory.upgrade()?.nodes();
        nodes.sort_by_key(|node| Some(*node) <= last);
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
