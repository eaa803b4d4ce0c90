//! How a group gets its agreement: Multi-Paxos among many, or one node alone.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::{Addr, ConnectionClass, Network};
use paxos::Paxos;
use protocol::{Lsn, NodeId};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    agreement::{Consensus, Index},
    server::{self, MountServices, NodeSetup, StartFuture},
    single_node::SingleNode,
};

/// Multi-Paxos among many, as an engine: its knobs.
pub use paxos::Config as MultiPaxos;

/// The records of an engine's agreement, with their numbers.
pub type RecoveredRecords<E> =
    Vec<(Lsn, <<E as ConsensusEngine>::Consensus as protocol::Core>::Record)>;

/// What a group needs to know of the engine that orders its commands.
pub trait ConsensusEngine: Sized + Send + 'static {
    /// The pure part.
    type Consensus: Consensus<
            Request: Serialize + DeserializeOwned + Send + 'static,
            Reply: Serialize + DeserializeOwned + Send + 'static,
            Record: Serialize + DeserializeOwned + Send + 'static,
        > + Send
        + 'static;

    /// The agreement as it was, for a machine that was restored up to `applied`.
    ///
    /// # Errors
    ///
    /// One sentence.
    fn recover(
        &self,
        seed: u64,
        applied: Index,
        records: RecoveredRecords<Self>,
    ) -> Result<Self::Consensus, String>;

    /// Which connection to a peer a request takes.
    fn connection_class(
        _request: &<Self::Consensus as protocol::Core>::Request,
    ) -> ConnectionClass {
        ConnectionClass::Bulk
    }

    /// How long a peer's answer is waited for.
    fn call_timeout(_request: &<Self::Consensus as protocol::Core>::Request) -> Duration {
        Duration::from_secs(2)
    }

    /// Recovers the agreements of a node and starts it. Implementations keep the default.
    fn start(
        setup: NodeSetup<Self>,
        mount_services: MountServices<'_, Self>,
    ) -> StartFuture<'_, Self> {
        Box::pin(server::start(setup, mount_services))
    }
}

/// Who else there is, and how to get to them.
#[derive(Clone)]
pub struct NetworkConfig {
    /// How others are reached.
    pub network: Arc<dyn Network>,
    /// The number that every node of this installation shares.
    pub cluster: u64,
    /// This node.
    pub me: NodeId,
    /// Every node that shares a group with this one, this one among them, and where it listens.
    pub addrs: BTreeMap<NodeId, Addr>,
    /// For the jitter of reconnecting.
    pub seed: u64,
}

impl NetworkConfig {
    /// For node `me`, whose id serves as the seed.
    #[must_use]
    pub fn new(
        network: &Arc<dyn Network>,
        cluster: u64,
        me: NodeId,
        addrs: BTreeMap<NodeId, Addr>,
    ) -> Self {
        Self { network: Arc::clone(network), cluster, me, addrs, seed: u64::from(me.0) }
    }
}

impl ConsensusEngine for paxos::Config {
    type Consensus = Paxos;

    fn recover(
        &self,
        seed: u64,
        applied: Index,
        records: RecoveredRecords<Self>,
    ) -> Result<Paxos, String> {
        let paxos = Paxos::recover(self.clone(), seed, applied, records)
            .map_err(|error| error.to_string())?;
        let floor = paxos.acceptor().floor();
        if floor > applied {
            return Err(format!(
                "the log begins at slot {floor}, but the newest sound snapshot ends at {}",
                applied.0
            ));
        }
        Ok(paxos)
    }

    fn connection_class(request: &paxos::Request) -> ConnectionClass {
        paxos::server::connection_class(request)
    }

    fn call_timeout(request: &paxos::Request) -> Duration {
        paxos::server::call_timeout(request)
    }

    /// Repeats the default, so that the server is compiled here and not in each crate above.
    #[inline(never)]
    fn start(
        setup: NodeSetup<Self>,
        mount_services: MountServices<'_, Self>,
    ) -> StartFuture<'_, Self> {
        Box::pin(server::start(setup, mount_services))
    }
}

/// A group of one, as an engine.
#[derive(Clone, Copy, Debug)]
pub struct SingleNodeEngine(pub NodeId);

impl ConsensusEngine for SingleNodeEngine {
    type Consensus = SingleNode;

    fn recover(
        &self,
        _seed: u64,
        applied: Index,
        records: RecoveredRecords<Self>,
    ) -> Result<SingleNode, String> {
        SingleNode::recover(self.0, applied, records)
    }
}
