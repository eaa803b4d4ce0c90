//! How a client finds its cluster from a few addresses: at its start, and after each failure.
//!
//! A client follows the members of each group by asking those that it knows. That fails if all of them
//! have moved or were replaced. It then goes back to the addresses that it was given.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use net::{Addr, Identity, Network, deadline_after, limits::FIRST_CALL_TIMEOUT};
use paxosrsm::{StateMachine, client::Lookup};
use protocol::{ClusterId, NodeId};
use tokio::time::{Instant, sleep};

use crate::{
    AdminError,
    connections::{Connections, RETRY_INTERVAL, addrs_of},
    founding::Description,
    message::{Failure, describe},
    registry::{FIRST_SET, Registry},
};

/// Finds the cluster of the first node of `addrs` that answers. If `cluster` is given, the nodes of
/// other clusters do not count.
///
/// # Errors
///
/// If no address of `addrs` leads to such a node within `timeout`.
pub async fn discover(
    network: &Arc<dyn Network>,
    addrs: &[Addr],
    cluster: Option<ClusterId>,
    timeout: Duration,
) -> Result<Location, AdminError> {
    let (_, registry) = find_registry(network, addrs, cluster, timeout).await?;
    Ok(Location::new(addrs, &registry))
}

/// Where a cluster was found. Connections made from it find that cluster again while any of the given
/// addresses leads to one of its nodes, and never use another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    cluster: ClusterId,
    given: Vec<Addr>,
    first_set: BTreeMap<NodeId, Addr>,
}

impl Location {
    pub(crate) fn new(given: &[Addr], registry: &Registry) -> Self {
        let first_set = addrs_of(registry, FIRST_SET);
        Self { cluster: registry.cluster, given: given.to_vec(), first_set }
    }

    /// Returns the id of the cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the nodes that served the shardmaster and the lock service when the cluster was found.
    #[must_use]
    pub fn first_set(&self) -> &BTreeMap<NodeId, Addr> {
        &self.first_set
    }

    /// Returns connections to the sharded store. `seed` randomizes their backoff.
    #[must_use]
    pub fn store(&self, network: &Arc<dyn Network>, seed: u64) -> shardkv::Connections {
        let identity = Identity::client_of(self.cluster);
        let groups = paxosrsm::client::Connections::with_identity(
            Arc::clone(network),
            identity,
            BTreeMap::new(),
            seed,
        );
        shardkv::Connections::from_parts(groups, self.connect(network, seed ^ 1))
    }

    /// Returns connections to the lock service. `seed` randomizes their backoff.
    #[must_use]
    pub fn locks(&self, network: &Arc<dyn Network>, seed: u64) -> lockmgr::Connections {
        lockmgr::Connections::from_calls(self.connect(network, seed))
    }

    /// Returns connections to a service of the first set.
    fn connect<V: StateMachine>(
        &self,
        network: &Arc<dyn Network>,
        seed: u64,
    ) -> paxosrsm::client::Connections<V> {
        let shared = Arc::new((self.clone(), Arc::clone(network)));
        let lookup: Lookup = Arc::new(move || {
            let shared = Arc::clone(&shared);
            Box::pin(async move {
                let (location, network) = &*shared;
                Some(addrs_of(&location.read_registry(network).await?, FIRST_SET))
            })
        });

        let identity = Identity::client_of(self.cluster);
        let addrs = self.first_set.clone();
        paxosrsm::client::Connections::with_identity(Arc::clone(network), identity, addrs, seed)
            .with_lookup(lookup)
    }

    /// Reads the registry from its leader, through any of the given addresses. A node's own copy
    /// would not do: that of a node which is cut off would replace newer knowledge.
    pub(crate) async fn read_registry(&self, network: &Arc<dyn Network>) -> Option<Registry> {
        let mut reads: FuturesUnordered<_> =
            self.given.iter().map(|addr| self.read_through(network, addr)).collect();
        while let Some(read) = reads.next().await {
            if read.is_some() {
                return read;
            }
        }
        None
    }

    /// Reads the registry from the first set that the node at `addr` knows.
    async fn read_through(&self, network: &Arc<dyn Network>, addr: &Addr) -> Option<Registry> {
        let node = describe(network, addr.as_str(), None, FIRST_CALL_TIMEOUT).await.ok()?;
        let (_, copy) = node.member.filter(|(_, copy)| copy.cluster == self.cluster)?;
        let connections = Connections::new(network, &Identity::client_of(self.cluster));
        let registry = connections.read_from_any(&copy.with_addresses(&node.addresses)).await?;

        // The registry of a new cluster is empty until its founder has logged the first change.
        if registry.version == 0 {
            return None;
        }
        Some(registry.with_addresses(&node.addresses))
    }
}

/// Returns the address and the registry of the first node that answers with a registry, and is of
/// `cluster` if that is given.
pub(crate) async fn find_registry(
    network: &Arc<dyn Network>,
    addrs: &[Addr],
    cluster: Option<ClusterId>,
    timeout: Duration,
) -> Result<(Addr, Registry), AdminError> {
    let deadline = deadline_after(timeout);
    let ask = |addr| async move { (addr, ask_until(network, addr, cluster, deadline).await) };
    let mut attempts: FuturesUnordered<_> = addrs.iter().map(ask).collect();
    let mut causes = Vec::new();
    while let Some((addr, result)) = attempts.next().await {
        match result {
            Ok(registry) => return Ok((addr.clone(), registry)),
            Err(cause) => causes.push(cause),
        }
    }
    Err(AdminError::Unreachable(causes.join(", ")))
}

/// Asks the node at `addr` for its registry until `deadline`. An error is the last cause of failure.
async fn ask_until(
    network: &Arc<dyn Network>,
    addr: &Addr,
    cluster: Option<ClusterId>,
    deadline: Instant,
) -> Result<Registry, String> {
    let start = Instant::now();
    loop {
        // A new attempt soon finds a machine that was silent at first. The attempts get longer, so that
        // a link on which connecting is slow works too.
        let time_left = deadline.saturating_duration_since(Instant::now());
        let time_limit = (FIRST_CALL_TIMEOUT + start.elapsed()).min(time_left).max(RETRY_INTERVAL);
        let cause = match describe(network, addr.as_str(), None, time_limit).await {
            Ok(Description { member: Some((_, registry)), .. })
                if cluster.is_some_and(|id| id != registry.cluster) =>
            {
                format!("it belongs to another cluster, {}", registry.cluster)
            }
            Ok(Description { member: Some((_, registry)), addresses, .. })
                if !addrs_of(&registry, FIRST_SET).is_empty() =>
            {
                return Ok(registry.with_addresses(&addresses));
            }
            Ok(Description { cluster: Some(cluster), .. }) => {
                format!("it is new, and waits for its --cluster {cluster}: see its log")
            }
            Ok(Description { caller: Some(caller), .. }) => {
                format!("it is new, but the node at {caller} calls it: see its log")
            }
            Ok(Description { join, .. }) => {
                let join: Vec<_> = join.into_iter().collect();
                format!(
                    "it is new, unless its volume is missing, and waits for the nodes of --join {} \
                     or, in a new cluster, for `synod init`",
                    join.join(",")
                )
            }
            Err(Failure::Denied(cause)) => return Err(format!("{addr} ({cause})")),
            Err(cause) => cause.to_string(),
        };

        if Instant::now() + RETRY_INTERVAL >= deadline {
            return Err(format!("{addr} ({cause})"));
        }
        sleep(RETRY_INTERVAL).await;
    }
}
