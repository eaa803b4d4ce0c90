//! Founding: the members of a new group record each other's disk ids before any of them votes.
//!
//! [`protocol::Roster`] has the rules. This module exchanges the rosters over the network, and
//! stops a node whose disk the group does not accept.
//!
//! A node reads rosters only from its configured addresses. Incoming connections never change its
//! roster, so a stray caller cannot disturb a new group.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use futures_util::future::{BoxFuture, join, join_all};
use protocol::{ClusterId, NodeId, Roster, RosterStore};
use tokio::time::{Instant, sleep};

use crate::{
    Addr, Identity, Network,
    handshake::{ConnectionRefusal, HandshakeError, INFO_SERVICE, NodeInfo, fetch_info},
    limits::{
        CONNECT_TIMEOUT, FOUNDING_REPORT_DELAY, MAX_FOUNDING_INTERVAL, MIN_FOUNDING_INTERVAL,
        OVERDUE_CONNECT_TIMEOUT,
    },
};

/// The service whose cluster a group joins: a shardmaster or a view service.
#[derive(Clone, Debug, Default)]
pub struct Parent {
    /// The service name in the handshake.
    pub service: &'static str,
    /// The nodes that provide the service.
    pub addrs: BTreeMap<NodeId, Addr>,
}

/// The reason why a node must stop. [`RunningNode::wait`](crate::RunningNode::wait) returns
/// this inside its [`io::Error`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The node's disk is new, and the member at this address founded the group without that disk.
    #[error("this data directory is new and must not vote, because the group at {0} predates it")]
    Replaced(Addr),
    /// A peer knows of a vote that the node's log lacks.
    #[error(
        "this data directory is an older copy and must not vote, because it lacks votes that its node has cast"
    )]
    OlderCopy,
    /// The member at this address has noted another disk for this node, but is not founded yet.
    #[error("this node must not vote, because {0} is founding the group with another directory")]
    ReplacedWhileFounding(Addr),
    /// The node at this address belongs to another cluster or group. A restarted node reports this
    /// only if that is true of most of its peers, or of most nodes of its [`Parent`].
    #[error("the node at {0} belongs to another cluster or group than this data directory")]
    Foreign(Addr),
    /// A view service that has never been used was called by a server of another cluster. It has
    /// probably replaced the view service of that cluster.
    #[error("this data directory is new, but the servers of an older cluster use this address")]
    AddressInUse,
}

/// The task that founds a node's group. The node neither makes nor serves calls before that.
pub struct Founding {
    network: Arc<dyn Network>,
    others: BTreeMap<NodeId, Addr>,
    parent: Option<Parent>,
    store: Arc<dyn RosterStore>,
    identity: Identity,
    started_at: Instant,
}

/// The roster at each address, or the reason why it could not be read.
type Replies<'a> = Vec<(&'a Addr, Result<Roster, HandshakeError>)>;

impl Founding {
    /// Loads the roster of node `me`. The members of its group are itself and those in `addrs`.
    ///
    /// # Errors
    ///
    /// If the roster has noted other members, or cannot be saved.
    pub fn open(
        network: &Arc<dyn Network>,
        me: NodeId,
        addrs: &BTreeMap<NodeId, Addr>,
        parent: Option<Parent>,
        store: Arc<dyn RosterStore>,
    ) -> BoxFuture<'static, io::Result<Self>> {
        let (network, mut others) = (Arc::clone(network), addrs.clone());
        Box::pin(async move {
            let stored = store.load();
            let members = others.keys().copied().chain([me]).collect();
            let roster = Roster { node: me, members, ..stored.clone() };
            if roster != stored {
                if !stored.disks.is_empty() {
                    let reason = "a founded group cannot change its members";
                    return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
                }
                store.save(&roster)?;
                store.wait_until_durable().await;
            }
            others.remove(&me);
            let identity = Identity::new(NodeInfo { roster, addrs: others.clone() });
            let founding =
                Self { network, others, parent, store, identity, started_at: Instant::now() };
            founding.advance(&[]).await?;
            Ok(founding)
        })
    }

    /// Returns the identity for the node's server and outgoing connections.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity.clone()
    }

    /// Founds the group. If the group is already founded, checks instead that the configured
    /// addresses belong to this node's cluster.
    ///
    /// # Errors
    ///
    /// An [`IdentityError`], or the error from saving the roster. The node must then stop.
    #[must_use]
    pub fn run(self) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            if self.roster().is_founded { self.check_addresses().await } else { self.found().await }
        })
    }

    fn roster(&self) -> Roster {
        self.identity.info().roster.clone()
    }

    async fn save(&self, roster: Roster) -> io::Result<()> {
        self.store.save(&roster)?;
        self.store.wait_until_durable().await;
        self.identity.publish(roster);
        Ok(())
    }

    /// Takes all steps that the rosters of `others` allow.
    async fn advance(&self, others: &[Roster]) -> io::Result<()> {
        if self.parent.is_none() || self.roster().parent.is_some() {
            while let Some(next) = self.roster().advance(others) {
                self.save(next).await?;
            }
        }
        Ok(())
    }

    async fn fetch_rosters<'a>(
        &self,
        addrs: &'a BTreeMap<NodeId, Addr>,
        service: &str,
    ) -> Replies<'a> {
        let hello = &self.identity.hello(service);
        // Early rounds do not wait long for a dead node. Later ones allow for a slow name server.
        let time_limit =
            CONNECT_TIMEOUT + OVERDUE_CONNECT_TIMEOUT.min(self.started_at.elapsed() / 2);
        let mut calls = Vec::new();
        for (node, addr) in addrs {
            calls.push(async move {
                match fetch_info(&*self.network, addr, hello, time_limit).await {
                    Ok(info) if info.roster.node == *node => (addr, Ok(info.roster)),
                    Ok(info) => {
                        let (expected, found) = (*node, info.roster.node);
                        (addr, Err(HandshakeError::WrongNode { expected, found }))
                    }
                    Err(error) => (addr, Err(error)),
                }
            });
        }
        join_all(calls).await
    }

    async fn found(&self) -> io::Result<()> {
        let (start, mut reported) = (self.started_at, Vec::new());
        loop {
            let mut missing = self.learn_parent().await?;
            let (roster, mut others) = (self.roster(), Vec::new());
            let mut replies = self.fetch_rosters(&self.others, INFO_SERVICE).await;
            // Check founded members first: only their refusal shows that the group may have served.
            replies.sort_by_key(|(_, reply)| !matches!(reply, Ok(other) if other.is_founded));
            for (addr, reply) in replies {
                match reply {
                    Ok(other) if roster.is_refused_by(&other) => {
                        return Err(io::Error::other(match other.is_founded {
                            _ if !other.members.contains(&roster.node) => {
                                IdentityError::Foreign(addr.clone())
                            }
                            true => IdentityError::Replaced(addr.clone()),
                            false => IdentityError::ReplacedWhileFounding(addr.clone()),
                        }));
                    }
                    Ok(other) => {
                        missing
                            .extend(roster.mismatch(&other).map(|why| format!("{addr} ({why})")));
                        others.push(other);
                    }
                    Err(error) => missing.push(format!("{addr} ({error})")),
                }
            }
            self.advance(&others).await?;
            if let Some(cluster) = self.identity.cluster() {
                tracing::info!("this node now belongs to cluster {cluster}");
                return Ok(());
            }
            *self.identity.missing() = missing.first().cloned().unwrap_or("its peers".to_owned());
            let has_changed = !missing.is_empty() && missing != reported;
            if has_changed && start.elapsed() >= FOUNDING_REPORT_DELAY {
                let hint = match roster.disks.is_empty() {
                    true => "",
                    false => "; if one lost its disk before the group served, recreate all nodes",
                };
                tracing::warn!("this node is new and waits for {}{hint}", missing.join(", "));
                reported = missing;
            }
            pause(start).await;
        }
    }

    /// Notes the cluster id on which the parent's reachable nodes agree. If there is none, returns
    /// a description of each node that this node is waiting for.
    async fn learn_parent(&self) -> io::Result<Vec<String>> {
        let roster = self.roster();
        let Some(parent) = self.parent.as_ref().filter(|_| roster.disks.is_empty()) else {
            return Ok(Vec::new());
        };
        let (mut clusters, mut missing) = (BTreeSet::<ClusterId>::new(), Vec::new());
        for (addr, reply) in self.fetch_rosters(&parent.addrs, parent.service).await {
            clusters.extend(reply.as_ref().ok().and_then(Roster::cluster));
            let reason = reply.err().map_or("its nodes disagree".to_owned(), |e| e.to_string());
            missing.push(format!("the {} service at {addr} ({reason})", parent.service));
        }
        let cluster = clusters.first().copied().filter(|_| clusters.len() == 1);
        if cluster != roster.parent {
            self.save(Roster { parent: cluster, ..roster }).await?;
        }
        Ok(if cluster.is_some() { Vec::new() } else { missing })
    }

    /// Stops a restarted node that was given the addresses of another cluster.
    ///
    /// The other cluster refuses such a node's connections. But without this check the node would
    /// keep running, and that cluster's clients could connect to it by mistake.
    async fn check_addresses(&self) -> io::Result<()> {
        let (start, roster) = (self.started_at, self.roster());
        let mut others = self.others.clone();
        let Parent { service, addrs: mut parents } = self.parent.clone().unwrap_or_default();
        loop {
            let replies = join(
                self.fetch_rosters(&others, INFO_SERVICE),
                self.fetch_rosters(&parents, service),
            )
            .await;
            let has_member = has_own_node(replies.0, &|other| other.disks == roster.disks)?;
            let has_parent = has_own_node(replies.1, &|_| true)?;
            others.retain(|_, _| !has_member);
            parents.retain(|_, _| !has_parent);
            if others.is_empty() && parents.is_empty() {
                return Ok(());
            }
            pause(start).await;
        }
    }
}

/// Returns whether a reply comes from this node's own group or cluster, as judged by `is_own`.
/// Fails if none does and most come from another group or cluster.
fn has_own_node(replies: Replies<'_>, is_own: &dyn Fn(&Roster) -> bool) -> io::Result<bool> {
    let (total, mut foreign) = (replies.len(), Vec::new());
    for (addr, reply) in replies {
        match reply {
            Ok(other) if is_own(&other) => return Ok(true),
            Ok(Roster { is_founded: true, .. })
            | Err(HandshakeError::Refused(ConnectionRefusal::WrongCluster { .. })) => {
                foreign.push(addr);
            }
            _ => {}
        }
    }
    if foreign.len() > total / 2 {
        return Err(io::Error::other(IdentityError::Foreign(foreign[0].clone())));
    }
    Ok(false)
}

/// Sleeps between two rounds, for a tenth of the time since `start`.
async fn pause(start: Instant) {
    sleep((start.elapsed() / 10).clamp(MIN_FOUNDING_INTERVAL, MAX_FOUNDING_INTERVAL)).await;
}
