//! What kind of day a seed makes: how many servers and clients, with disks or without.

use std::time::Duration;

use protocol::{NodeId, Rng};
use viewservice::SERVICE_NODE;

use crate::workload::Load;

/// Sizes and knobs of one day.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Servers; the view service is one node more.
    pub servers: u16,
    /// Whether they write down what they have. If not, each life begins with nothing.
    pub durable: bool,
    /// Bytes of a log from which on the state is written down again.
    pub checkpoint_bytes: usize,
    pub load: Load,
}

impl Shape {
    /// So many servers with nothing but memory, and no clients but those of a script.
    pub fn plain(servers: u16) -> Self {
        Self {
            servers,
            durable: false,
            checkpoint_bytes: pbservice::config::CHECKPOINT_BYTES,
            load: Load::NONE,
        }
    }

    /// The shape of this seed's day.
    pub fn of_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(0x9A_14_5E);
        let servers = [1, 2, 2, 3, 3, 3, 4, 5][rng.below(8) as usize];
        let mut shape = Self { load: Load::random(&mut rng, 7, 8), ..Self::plain(servers) };
        shape.load.clients += 1;
        shape.load.mix.has_cas = false;
        shape.durable = rng.chance(600);
        if rng.chance(800) {
            shape.checkpoint_bytes = 500 << rng.below(8);
        }
        if rng.chance(300) {
            shape.load.stragglers = 1 << rng.below(7);
        }
        shape.load.patience = Duration::from_millis(100 << rng.below(6));
        if rng.chance(150) {
            // A state with a few such values is transferred in many pieces.
            shape.load.mix.padding = (50 + rng.below(300), 200_000);
        }
        shape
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
    pub fn server(&self, me: NodeId) -> pbservice::Config {
        let config = pbservice::Config::new(me, format!("at {me}"));
        let config = if self.durable { config.durable() } else { config };
        pbservice::Config { checkpoint_bytes: self.checkpoint_bytes, ..config }
    }
}
