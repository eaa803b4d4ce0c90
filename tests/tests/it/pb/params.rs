//! The parameters and the random fault plan of a run of the primary/backup store.

use std::time::Duration;

use protocol::{NodeId, Rng};
use viewservice::SERVICE_NODE;

use crate::workload::WorkloadParams;

#[derive(Clone, Debug)]
pub struct Params {
    /// The number of servers, not counting the view service.
    pub servers: u16,
    /// Whether servers log their state. Otherwise they restart empty.
    pub is_durable: bool,
    /// The log size that triggers a checkpoint.
    pub checkpoint_bytes: usize,
    pub load: WorkloadParams,
}

impl Params {
    /// Returns the defaults: in-memory servers and scripted clients only.
    pub fn new(servers: u16) -> Self {
        Self {
            servers,
            is_durable: false,
            checkpoint_bytes: pbservice::config::CHECKPOINT_BYTES,
            load: WorkloadParams::SCRIPTED,
        }
    }

    /// Draws random parameters.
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
            // A few such values make a state transfer take many chunks.
            params.load.mix.padding = (50 + rng.below(300), 200_000);
        }
        params
    }

    pub fn servers(&self) -> Vec<NodeId> {
        (1..=self.servers).map(NodeId).collect()
    }

    /// Returns the ids of the view service and all servers.
    pub fn nodes(&self) -> Vec<NodeId> {
        [SERVICE_NODE].into_iter().chain(self.servers()).collect()
    }

    pub fn server_config(&self, me: NodeId) -> pbservice::Config {
        let config = pbservice::Config::new(me, format!("at {me}"));
        let config = if self.is_durable { config.durable() } else { config };
        pbservice::Config { checkpoint_bytes: self.checkpoint_bytes, ..config }
    }
}
