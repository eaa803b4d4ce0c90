//! What scripts do with the replicated store.

use std::time::Duration;

use protocol::NodeId;
use sim::Fault;

use super::{Kv, Shape};
use crate::scene::lossy;

pub type Scene = crate::scene::Scene<Kv>;

impl Scene {
    pub fn calm(replicas: u16, seed: u64) -> Self {
        Self::lossy(replicas, seed, 0)
    }

    /// Replicas with default settings. Of all messages, `loss` per mille are lost.
    pub fn lossy(replicas: u16, seed: u64, loss: u64) -> Self {
        let mut shape = Shape::plain(replicas);
        shape.load.loss = loss;
        Self::new(shape, lossy(seed, loss))
    }

    /// Adds a client of these servers.
    pub fn client(&mut self, servers: &[u16]) -> usize {
        self.world.subject.add_client(servers.iter().copied().map(NodeId).collect())
    }

    pub fn leader(&self) -> Option<u16> {
        self.world.subject.group.leader(&self.world.view()).map(|node| node.0)
    }

    /// Clients of these servers.
    pub fn clients(&mut self, count: usize, servers: &[u16]) -> Vec<usize> {
        (0..count).map(|_| self.client(servers)).collect()
    }

    /// Links work within each group only, from now on.
    pub fn partition(&mut self, groups: &[&[u16]]) {
        let group = |group: &&[u16]| group.iter().map(|node| NodeId(*node)).collect();
        self.fault(Fault::Partition(groups.iter().map(group).collect()));
    }

    /// All links work again.
    pub fn heal(&mut self) {
        self.fault(Fault::Heal);
    }

    /// Everybody loses power and comes back with what their disks kept.
    pub fn restart_all(&mut self) {
        self.fault(Fault::CrashAll);
        for node in 1..=self.world.subject.shape.group.replicas {
            self.restart(node);
        }
    }

    /// Waits for a leader among `nodes`.
    pub fn leader_of(&mut self, nodes: &[u16]) -> u16 {
        self.until(Duration::from_secs(10), "a leader", |scene| {
            scene.leader().is_some_and(|leader| nodes.contains(&leader))
        });
        self.leader().expect("the leader is gone")
    }

    /// What the machine at `node` holds under `key`, whether it is up to date or not.
    pub fn held(&self, node: u16, key: &str) -> Option<Vec<u8>> {
        let view = self.world.view();
        let core = view.core(NodeId(node))?;
        core.machine().machine().get(key.as_bytes()).map(|(value, _)| value.to_vec())
    }

    /// How many slots the replica at `node` has applied; none if it is down.
    pub fn applied(&self, node: u16) -> Option<u64> {
        self.world.view().core(NodeId(node)).map(|core| core.applied().0)
    }

    /// Waits until every replica that is up has applied equally much.
    pub fn level(&mut self, limit: Duration) -> Duration {
        self.until(limit, "equally much applied everywhere", |scene| {
            let view = scene.world.view();
            let mut applied = view.cores().map(|(_, core)| core.applied());
            let first = applied.next();
            applied.all(|other| Some(other) == first)
        })
    }
}
