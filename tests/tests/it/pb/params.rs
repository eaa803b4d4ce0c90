//! What kind of day a seed makes: how many servers and clients, with disks or without.

use std::time::Duration;

use protocol::{NodeId, Rng};
use viewservice::SERVICE_NODE;

use crate::workload::WorkloadParams;

/// Sizes and knobs of one day.
#[derive(Clone, Debug)]
pub struct Params {
    /// Servers; the view service is one node more.
    pub servers: u16,
    /// Whether they write down what they have. If not, each life begins with nothing.
    pub is_durable: bool,
    /// Bytes of a log from which on the state is written down again.
    pub checkpoint_bytes: usize,
    pub load: WorkloadParams,
}

impl Params {
    /// So many servers with nothing but memory, and no clients but those of a script.
    pub fn new(servers: u16) -> Self {
        Self {
            servers,
            is_durable: false,
            checkpoint_bytes: pbservice::config::CHECKPOINT_BYTES,
            load: WorkloadParams::SCRIPTED,
        }
    }

    /// The shape of this seed's day.
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(0x9A_14_5E);
        let servers = [1, 2, 2, 3, 3, 3, 4, 5][rng.below(8) as usize];
        let mut params =
            Self { load: WorkloadParams::random(&mut rng, 7, 8), ..Self::new(servers) };
        params.load.clients += 1;
        params.load.mix.has_cas = false;
        params.is_durable = rng.chance(600);
        if rng.chance(800) {
            params.checkpoint_bytes = 500 << rng.below(8);
        }
        if rng.chance(300) {
            params.load.stragglers = 1 << rng.below(7);
        }
        params.load.timeout = Duration::from_millis(100 << rng.below(6));
        if rng.chance(150) {
            // A state with a few such values is transferred in many pieces.
            params.load.mix.padding = (50 + rng.below(300), 200_000);
        }
        params
    }

    /// The names of the servers.
    pub fn servers(&self) -> Vec<NodeId> {
        (1..=self.servers).map(NodeId).collect()
    }

    /// The names of all nodes: the view service and the servers.
    pub fn nodes(&self) -> Vec<NodeId> {
        [SERVICE_NODE].into_iter().chain(self.servers()).collect()
    }

    /// The configuration of one server.
    pub fn server_config(&self, me: NodeId) -> pbservice::Config {
        let config = pbservice::Config::new(me, format!("at {me}"));
        let config = if self.is_durable { config.durable() } else { config };
        pbservice::Config { checkpoint_bytes: self.checkpoint_bytes, ..config }
    }
}
