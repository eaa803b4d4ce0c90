//! What a server needs to run a [`Consensus`] core: its recovery, and how its messages travel.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::{Addr, ConnectionClass, Network};
use protocol::{Core, Lsn, NodeId};
use serde::{Serialize, de::DeserializeOwned};

use super::{MountServices, NodeSetup, StartFuture};
use crate::consensus::{Consensus, Slot};

/// The records read back from the log of an engine's consensus core, with their LSNs.
pub type RecoveredRecords<E> = Vec<(Lsn, <<E as ConsensusEngine>::Consensus as Core>::Record)>;

/// A factory for a [`Consensus`] core, together with the network settings of its messages.
pub trait ConsensusEngine: Sized + Send + 'static {
    /// The I/O-free core.
    type Consensus: Consensus<
            Request: Serialize + DeserializeOwned + Send + 'static,
            Reply: Serialize + DeserializeOwned + Send + 'static,
            Record: Serialize + DeserializeOwned + Send + 'static,
        > + Send
        + 'static;

    /// Rebuilds the core from its log, for a state machine that was restored up to `applied`.
    ///
    /// `applied` is also the index of the replica's latest snapshot. The log may end before it, if
    /// the node crashed during an installation. `seed` differs for each start, and must be the core's
    /// only source of randomness.
    ///
    /// # Errors
    ///
    /// A description of the problem if the options are invalid or entries from `applied` on are
    /// missing.
    fn recover(
        &self,
        seed: u64,
        applied: Slot,
        records: RecoveredRecords<Self>,
    ) -> Result<Self::Consensus, String>;

    /// Receives the configured addresses, with the node's own, before [`recover`](Self::recover).
    fn prepare(&mut self, _addresses: BTreeMap<NodeId, String>) {}

    /// Returns whether the node joins a running group, whose members then tell it the cluster id.
    fn is_joining(&self) -> bool {
        false
    }

    /// Returns the class of the connection that carries `request` to a peer.
    fn connection_class(_request: &<Self::Consensus as Core>::Request) -> ConnectionClass {
        ConnectionClass::Bulk
    }

    /// Returns how long to wait for a peer's reply to `request`.
    fn call_timeout(_request: &<Self::Consensus as Core>::Request) -> Duration {
        Duration::from_secs(2)
    }

    /// Recovers the consensus cores of a node and starts it. Implementations need not override
    /// this.
    fn start(
        setup: NodeSetup<Self>,
        mount_services: MountServices<'_, Self>,
    ) -> StartFuture<'_, Self> {
        Box::pin(super::start(setup, mount_services))
    }
}

/// A node's identity, its network, and the addresses of its peers.
#[derive(Clone)]
pub struct NetworkConfig {
    /// The network to listen on and connect through.
    pub network: Arc<dyn Network>,
    /// The service whose cluster this node joins, or `None` if its group is a cluster of its own.
    pub parent: Option<net::Parent>,
    /// This node's id.
    pub me: NodeId,
    /// The addresses at which this node and its peers are reached. A founder lists all founders, and
    /// a joining node at least one member. Later the group's membership supplies the addresses.
    pub addrs: BTreeMap<NodeId, Addr>,
    /// The address to listen on, if it is not the node's own one in `addrs`.
    pub listen: Option<Addr>,
    /// The name of the service between the replicas. Servers that share a port need different ones.
    /// Default: [`SERVICE`](super::SERVICE).
    pub peer_service: &'static str,
    /// The seed for the jitter of the reconnect backoff.
    pub seed: u64,
}

impl NetworkConfig {
    /// Creates the settings of node `me`, using its id as the seed.
    #[must_use]
    pub fn new(network: &Arc<dyn Network>, me: NodeId, addrs: BTreeMap<NodeId, Addr>) -> Self {
        let (network, seed) = (Arc::clone(network), u64::from(me.0));
        Self { network, parent: None, me, addrs, listen: None, peer_service: super::SERVICE, seed }
    }
}
