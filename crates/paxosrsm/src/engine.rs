//! How a group gets its agreement: Multi-Paxos among many, or one node alone.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::{Addr, Lane, Network};
use paxos::Paxos;
use protocol::{Lsn, NodeId};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    agreement::{Agreement, Index},
    server::{self, Mounts, Setup, Starting},
    solo::Solo,
};

/// Multi-Paxos among many, as an engine: its knobs.
pub use paxos::Config as MultiPaxos;

/// The records of an engine's agreement, with their numbers.
pub type Past<E> = Vec<(Lsn, <<E as Engine>::Agreement as protocol::Core>::Record)>;

/// What a group needs to know of the engine that orders its commands.
pub trait Engine: Sized + Send + 'static {
    /// The pure part.
    type Agreement: Agreement<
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
        records: Past<Self>,
    ) -> Result<Self::Agreement, String>;

    /// Which connection to a peer a request takes.
    fn lane(_request: &<Self::Agreement as protocol::Core>::Request) -> Lane {
        Lane::Bulk
    }

    /// How long a peer's answer is waited for.
    fn patience(_request: &<Self::Agreement as protocol::Core>::Request) -> Duration {
        Duration::from_secs(2)
    }

    /// Recovers the agreements of a node and starts it. Implementations keep the default.
    fn start(setup: Setup<Self>, mounts: Mounts<'_, Self>) -> Starting<'_, Self> {
        Box::pin(server::start(setup, mounts))
    }
}

/// Who else there is, and how to get to them.
#[derive(Clone)]
pub struct Neighbours {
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

impl Neighbours {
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

impl Engine for paxos::Config {
    type Agreement = Paxos;

    fn recover(&self, seed: u64, applied: Index, records: Past<Self>) -> Result<Paxos, String> {
        let paxos = Paxos::recover(self.clone(), seed, applied, records)
            .map_err(|error| error.to_string())?;
        let floor = paxos.ledger().floor();
        if floor > applied {
            return Err(format!(
                "the log begins at slot {floor}, but the newest sound snapshot ends at {}",
                applied.0
            ));
        }
        Ok(paxos)
    }

    fn lane(request: &paxos::Request) -> Lane {
        paxos::server::lane(request)
    }

    fn patience(request: &paxos::Request) -> Duration {
        paxos::server::patience(request)
    }

    /// Repeats the default, so that the server is compiled here and not in each crate above.
    #[inline(never)]
    fn start(setup: Setup<Self>, mounts: Mounts<'_, Self>) -> Starting<'_, Self> {
        Box::pin(server::start(setup, mounts))
    }
}

/// A group of one, as an engine.
#[derive(Clone, Copy, Debug)]
pub struct Single(pub NodeId);

impl Engine for Single {
    type Agreement = Solo;

    fn recover(&self, _seed: u64, applied: Index, records: Past<Self>) -> Result<Solo, String> {
        Solo::recover(self.0, applied, records)
    }
}
