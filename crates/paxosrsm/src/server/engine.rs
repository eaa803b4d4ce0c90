//! What a server needs to run a [`Consensus`] core: its recovery, and how its messages travel.

use std::{collections::BTreeMap, time::Duration};

use net::ConnectionClass;
use protocol::{Core, Lsn, NodeId};
use serde::{Serialize, de::DeserializeOwned};

use super::{NodeSetup, StartFuture};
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
    /// only source of randomness. `records` may begin with some that the core has truncated.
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
    fn start(setup: NodeSetup<Self>) -> StartFuture<Self> {
        Box::pin(super::start(setup))
    }
}
