//! The operator's client: shows a cluster, removes nodes, and finalizes an upgrade.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{
    StreamExt,
    future::{join, join_all},
    stream::FuturesUnordered,
};
use net::{Addr, CallError, Identity, Network, deadline_after, limits::FIRST_CALL_TIMEOUT};
use paxosrsm::survivor::{UnresolvedNames, check_names};
use protocol::{ClusterId, ClusterVersion, NodeId};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    AdminError,
    connections::{Connections, RETRY_INTERVAL, addrs_of},
    discovery::{Location, find_registry},
    founding::Description,
    message::{Reply, Request, ask, describe},
    overview::Overview,
    planner::RemovalRefusal,
    registry::{FIRST_SET, Registry},
};

/// How long [`Admin::overview`] looks for the registry's leader. It is long enough for an election.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1500);
/// How often a restore tells the nodes that it is running. A node that has restarted waits for that.
const RESTORE_INTERVAL: Duration = Duration::from_secs(1);

/// Asks every node for its copy of the registry, and returns the newest with what its nodes report.
///
/// This needs no leader, so it serves to recover a cluster from the copy `known` of a stopped node.
/// `others` are the addresses of nodes that this copy may lack. Each node gets `timeout` to answer.
/// The names in `gone` need not resolve.
pub(crate) async fn survey(
    network: &Arc<dyn Network>,
    mut known: Registry,
    others: &[Addr],
    gone: &[Addr],
    timeout: Duration,
) -> Result<Overview, UnresolvedNames> {
    loop {
        let listed = known.nodes.values().map(|entry| Addr::from(entry.address.as_str()));
        let addrs: Vec<_> = listed.chain(others.iter().cloned()).collect();
        check_names(&**network, addrs.clone(), gone).await?;

        let answers = addrs.iter().map(|addr| describe(network, addr.as_str(), None, timeout));
        let nodes = join_all(answers).await.into_iter().flatten();
        let copies = nodes.filter_map(|node| node.member).map(|(_, copy)| copy);
        let newer =
            copies.filter(|copy| copy.cluster == known.cluster && copy.version > known.version);
        // A newer copy may list further nodes.
        let Some(newest) = newer.max_by_key(|copy| copy.version) else { break };
        known = newest;
    }

    let connections = Connections::new(network, &Identity::client_of(known.cluster));
    Ok(connections.observe_patiently(&known, timeout).await)
}

/// A client for the operator of a cluster.
pub struct Admin {
    network: Arc<dyn Network>,
    location: Location,
    /// The given address that has answered first.
    contact: Addr,
    connections: Connections,
    /// The newest registry that this client has seen.
    registry: Registry,
    timeout: Duration,
}

impl Admin {
    /// Finds the cluster through any of `addrs`. `timeout` limits this and each later request.
    ///
    /// # Errors
    ///
    /// [`AdminError::Unreachable`].
    pub async fn connect(
        network: &Arc<dyn Network>,
        addrs: &[Addr],
        timeout: Duration,
    ) -> Result<Self, AdminError> {
        Self::connect_to(network, addrs, None, timeout).await
    }

    /// Like [`connect`](Self::connect), but accepts only the nodes of `cluster`, if that is given.
    pub async fn connect_to(
        network: &Arc<dyn Network>,
        addrs: &[Addr],
        cluster: Option<ClusterId>,
        timeout: Duration,
    ) -> Result<Self, AdminError> {
        let (contact, registry) = find_registry(network, addrs, cluster, timeout).await?;
        let connections = Connections::new(network, &Identity::client_of(registry.cluster));
        let location = Location::new(addrs, &registry);
        Ok(Self { network: Arc::clone(network), location, contact, connections, registry, timeout })
    }

    /// Returns the newest registry that this client has seen.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Returns the nodes of the first set, as far as this client knows.
    #[must_use]
    pub fn first_set(&self) -> BTreeMap<NodeId, Addr> {
        addrs_of(&self.registry, FIRST_SET)
    }

    /// Returns what the registry's leader has last seen; [`findings`](crate::planner::findings)
    /// explains it. Without a leader, this client asks all nodes itself, and all times are zero.
    pub async fn overview(&mut self) -> Overview {
        let mut reply =
            self.ask_leader(|| Request::Overview, self.timeout.min(LEADER_TIMEOUT)).await.ok();

        // The advertised addresses may be slow or out of reach, as from behind a forwarded port.
        if reply.is_none() {
            let identity = Identity::client_of(self.registry.cluster);
            let contact = self.contact.as_str();
            reply =
                ask(&self.network, contact, identity, Request::Overview, self.timeout).await.ok();
        }

        if let Some(Reply::Overview(overview)) = reply {
            self.registry.clone_from(&overview.registry);
            return *overview;
        }
        let patience = self.timeout.min(FIRST_CALL_TIMEOUT);
        self.connections.observe_patiently(&self.registry, patience).await
    }

    /// Begins to remove `node`, unless that has begun before. The removal goes on by itself, and is
    /// over once [`Registry::retired`] has the node.
    ///
    /// # Errors
    ///
    /// If the removal could not finish, the registry has no leader, or the caller is no admin.
    pub async fn remove(&mut self, node: NodeId) -> Result<(), AdminError> {
        self.change_removal(|| Request::Remove(node)).await
    }

    /// Cancels the removal of `node`, unless it is not leaving. A group that drains for its sake gets
    /// shards again.
    ///
    /// # Errors
    ///
    /// If its replacement has gone too far, the registry has no leader, or the caller is no admin.
    pub async fn cancel_removal(&mut self, node: NodeId) -> Result<(), AdminError> {
        self.change_removal(|| Request::CancelRemoval(node)).await
    }

    /// Turns the [newest cluster version](ClusterVersion::NEWEST) on, unless it is on. From then on no node
    /// can go back to an older release. Returns once the nodes that answer use the version; the others
    /// follow when they return.
    ///
    /// # Errors
    ///
    /// If a node has not run a release with that version, the registry has no leader, or the caller is no admin.
    pub async fn finalize_upgrade(&mut self) -> Result<(), AdminError> {
        let version = ClusterVersion::NEWEST;
        let deadline = deadline_after(self.timeout);
        loop {
            // A node reports its build a moment after its start, so a refusal waits for the deadline too.
            self.overview().await;
            let lacking = self.registry.nodes_lacking(version);
            let mut result = Err(AdminError::NotUpgraded(lacking.clone()));

            if lacking.is_empty() {
                result = Err(AdminError::NoLeader);
                let mut is_any_behind = false;
                for reply in self.tell_all_nodes(|| Request::Finalize(version)).await {
                    match reply {
                        Ok(Reply::Noted) => result = Ok(()),
                        Ok(_) => is_any_behind = true,
                        Err(CallError::Denied(denied)) => return Err(AdminError::Denied(denied)),
                        Err(_) => {}
                    }
                }
                // Until the overview has the version, a report of the status would still advise this step.
                let is_reported = self.registry.cluster_version() >= version;
                if result.is_ok() && !is_any_behind && is_reported {
                    return result;
                }
            }

            if Instant::now() >= deadline {
                return result;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Runs `restore`, and meanwhile lets the groups take data beyond their quota and their memory for data.
    ///
    /// A full group has passed one of these limits by a few percent, so its backup would not fit without
    /// that. Check first that the data [fits](crate::room::Room::shortage). This needs the role `admin`.
    pub async fn while_restoring<T>(&mut self, restore: impl Future<Output = T>) -> T {
        self.tell_all_nodes(|| Request::Restoring { is_running: true }).await;
        let repeat = async {
            loop {
                sleep(RESTORE_INTERVAL).await;
                // This finds the nodes that have joined since.
                self.overview().await;
                self.tell_all_nodes(|| Request::Restoring { is_running: true }).await;
            }
        };

        let result = tokio::select! {
            result = restore => result,
            never = repeat => never,
        };
        self.tell_all_nodes(|| Request::Restoring { is_running: false }).await;
        result
    }

    /// Sends a request to each node.
    async fn tell_all_nodes(&self, request: impl Fn() -> Request) -> Vec<Result<Reply, CallError>> {
        let call = |node: &NodeId| self.connections.call(&self.registry, *node, request());
        join_all(self.registry.nodes.keys().map(call)).await
    }

    async fn change_removal(&mut self, request: impl Fn() -> Request) -> Result<(), AdminError> {
        let deadline = deadline_after(self.timeout);
        loop {
            let time_left = deadline.saturating_duration_since(Instant::now());
            match self.ask_leader(&request, time_left).await? {
                // The node to remove may be a leader that has just failed.
                Reply::Removal(Err(RemovalRefusal::Electing(_))) if !time_left.is_zero() => {
                    sleep(RETRY_INTERVAL).await;
                }
                Reply::Removal(result) => return Ok(result?),
                _ => return Err(AdminError::NoLeader),
            }
        }
    }

    /// Sends a request to all nodes of the first set, of which only the leader serves it.
    async fn ask_leader(
        &mut self,
        request: impl Fn() -> Request,
        timeout: Duration,
    ) -> Result<Reply, AdminError> {
        let deadline = deadline_after(timeout);
        loop {
            let known = self.registry.clone();
            let call = |node| self.connections.call(&known, node, request());
            let mut replies: FuturesUnordered<_> = known.nodes_of(FIRST_SET).map(call).collect();
            while let Some(reply) = replies.next().await {
                match reply {
                    Err(CallError::Denied(denied)) => return Err(AdminError::Denied(denied)),
                    Err(_) | Ok(Reply::Unavailable(_)) => {}
                    Ok(reply) => return Ok(reply),
                }
            }
            if Instant::now() >= deadline {
                return Err(AdminError::NoLeader);
            }

            // The first set may have other nodes or addresses by now. Without a leader, the newest
            // copy of the registry is the best that can be had.
            let call = |node| self.connections.call(&known, node, Request::Describe(None));
            let copies = join_all(known.nodes_of(FIRST_SET).map(call));
            let current = timeout_at(deadline, self.location.read_registry(&self.network));
            let (copies, current) = join(copies, current).await;
            for reply in copies {
                if let Ok(Reply::Description(Description { member: Some((_, newer)), .. })) = reply
                    && newer.version > self.registry.version
                {
                    self.registry = newer;
                }
            }
            if let Ok(Some(current)) = current {
                self.registry = current;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
