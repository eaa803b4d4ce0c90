//! Helpers for scripted scenarios on the replicated store.

use std::time::Duration;

use kvpaxos::Store;
use paxosrsm::{ConsensusEngine, MultiPaxos, sessions::Sessions};
use protocol::NodeId;
use simulator::{Fault, lossy_plan};

use super::{KvStore, Params};
use crate::{scenarios::Setup, sim_cluster::SimCluster};

pub type KvCluster<E = MultiPaxos> = SimCluster<KvStore<E>>;

impl KvCluster {
    pub fn reliable(replicas: u16, seed: u64) -> Self {
        Self::lossy(replicas, seed, 0)
    }

    /// Starts replicas with default parameters, on links that lose `loss` per mille of the
    /// messages.
    pub fn lossy(replicas: u16, seed: u64, loss: u64) -> Self {
        let mut params = Params::new(replicas);
        params.workload.loss = loss;
        Self::new(params, lossy_plan(seed, loss))
    }
}

impl<E: ConsensusEngine> KvCluster<E> {
    pub fn members(&self) -> Vec<u16> {
        (1..=self.world.system.params.group.replicas).collect()
    }

    /// Adds a client that contacts only `servers`.
    pub fn add_client(&mut self, servers: &[u16]) -> usize {
        self.world.system.add_client(servers.iter().copied().map(NodeId).collect())
    }

    pub fn leader(&self) -> Option<u16> {
        self.world.system.group.leader(&self.world.view()).map(|node| node.0)
    }

    /// Adds `count` clients that contact only `servers`.
    pub fn add_clients(&mut self, count: usize, servers: &[u16]) -> Vec<usize> {
        (0..count).map(|_| self.add_client(servers)).collect()
    }

    /// Cuts all links between different `groups`. The other nodes form one more group.
    pub fn partition(&mut self, groups: &[&[u16]]) {
        let group = |group: &&[u16]| group.iter().map(|node| NodeId(*node)).collect();
        self.inject(Fault::Partition(groups.iter().map(group).collect()));
    }

    /// Restores all links.
    pub fn heal(&mut self) {
        self.inject(Fault::Heal);
    }

    /// Cuts the power of all replicas and restarts them from their disks.
    pub fn restart_all(&mut self) {
        self.inject(Fault::CrashAll);
        for node in self.members() {
            self.restart(node);
        }
    }

    /// Waits for a leader among `nodes`.
    pub fn wait_for_leader(&mut self, nodes: &[u16]) -> u16 {
        self.wait_until(Duration::from_secs(10), "a leader", |cluster| {
            cluster.leader().is_some_and(|leader| nodes.contains(&leader))
        });
        self.leader().expect("a leader")
    }

    /// Returns the value of `key` in the state machine at `node`, which may be stale.
    pub fn local_value(&self, node: u16, key: &str) -> Option<Vec<u8>> {
        let view = self.world.view();
        let core = view.core(NodeId(node))?;
        core.machine::<Sessions<Store>>()?
            .service()
            .get(key.as_bytes())
            .map(|(value, _)| value.to_vec())
    }

    /// Returns how many slots `node` has applied, or `None` if it is down.
    pub fn applied(&self, node: u16) -> Option<u64> {
        self.world.view().core(NodeId(node)).map(|core| core.applied().0)
    }

    /// Waits until all running replicas have the same applied index.
    pub fn wait_until_caught_up(&mut self, timeout: Duration) -> Duration {
        self.wait_until(timeout, "all replicas to catch up", |cluster| {
            let view = cluster.world.view();
            let mut applied = view.cores().map(|(_, core)| core.applied());
            let first = applied.next();
            applied.all(|other| Some(other) == first)
        })
    }
}

pub fn kv_replicas(replicas: u16) -> Setup<KvCluster> {
    Box::new(move |seed| KvCluster::reliable(replicas, seed))
}
