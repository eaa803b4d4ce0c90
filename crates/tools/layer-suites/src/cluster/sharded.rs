//! A sharded store in a [`TestCluster`]: a shardmaster, and the nodes that host groups.

use net::conformance::free_addrs;
use protocol::Gid;
use shardkv::{Client, Connections};
use shardmaster::{GroupMembers, JoiningGroup};

use super::{Parts, Service, TIMEOUT, TestCluster};
use crate::Layer;

/// Lists of group ids. The groups of each list share their nodes.
pub type Placement = &'static [&'static [u32]];

impl TestCluster {
    /// Starts a sharded store on [`Parts::fast`].
    pub async fn sharded(layer: Layer, placement: Placement) -> Self {
        Self::sharded_on(Parts::fast(), layer, placement).await
    }

    /// Starts a sharded store that no group has joined yet. The nodes of the shardmaster are numbered
    /// from 1, those of the first list of groups from 11, and so on.
    pub async fn sharded_on(parts: Parts, layer: Layer, placement: Placement) -> Self {
        let mut cluster = Self::group(parts, Service::Master).await;
        for (row, gids) in (1..).zip(placement) {
            let groups = gids.iter().copied().map(Gid).collect();
            cluster.add_group(Service::Shards(groups, layer), row * 10 + 1).await;
        }
        cluster
    }

    /// Connects to the sharded store.
    #[must_use]
    pub fn shard_connections(&self, seed: u64) -> Connections {
        Connections::new(self.network("client"), self.addrs(), seed)
    }

    /// Returns a client for single keys, which every layer serves.
    #[must_use]
    pub fn shard_client(&self, seed: u64) -> Client {
        Client::new(self.shard_connections(seed), seed)
    }

    /// Returns a client of the shardmaster.
    #[must_use]
    pub fn master(&self) -> shardmaster::Client {
        shardmaster::Client::new(self.shard_connections(77).master().clone(), 77)
    }

    /// Returns the nodes of a group with their addresses.
    #[must_use]
    pub fn members(&self, gid: u32) -> GroupMembers {
        let host = self.hosts.values().find(
            |host| matches!(&host.service, Service::Shards(groups, _) if groups.contains(&Gid(gid))),
        );
        let addrs = &host.expect("a known group").addrs;
        addrs.iter().map(|(node, addr)| (*node, addr.to_string())).collect()
    }

    /// Returns what the shardmaster must know to add a group.
    pub async fn identify(&self, gid: u32) -> JoiningGroup {
        let addrs = self.members(gid).into_iter().map(|(node, addr)| (node, addr.into())).collect();
        self.shard_connections(78).identify(Gid(gid), addrs, TIMEOUT).await.expect("an identity")
    }

    /// Adds a group, and waits until it serves its shards.
    pub async fn join(&self, gid: u32) {
        let mut master = self.master();
        let num = master.join(Gid(gid), self.identify(gid).await).await.expect("join");
        let installed = master.wait_until_installed(num, TIMEOUT).await;
        assert_eq!(installed, Ok(true), "progress: group {gid} installs its shards");
    }

    /// Removes a group, and waits until it has handed its shards over.
    pub async fn leave(&self, gid: u32) {
        let mut master = self.master();
        let num = master.leave(Gid(gid)).await.expect("leave");
        let installed = master.wait_until_installed(num, TIMEOUT).await;
        assert_eq!(installed, Ok(true), "progress: group {gid} hands over its shards");
    }

    /// Restarts the nodes of a group on new addresses.
    pub async fn relocate(&mut self, gid: u32) {
        let nodes: Vec<_> = self.members(gid).into_keys().collect();
        let addrs = free_addrs(&*self.parts.network, &nodes).await;
        for node in nodes {
            self.stop(node).await;
            self.hosts.get_mut(&node).expect("a known node").addrs = addrs.clone();
            self.start(node).await;
        }
    }

    /// Stops the shardmaster's nodes.
    pub async fn stop_masters(&mut self) {
        for node in self.addrs().into_keys() {
            self.stop(node).await;
        }
    }
}

#[cfg(feature = "txn2pc")]
impl TestCluster {
    /// Connects to a sharded store that has transactions.
    #[must_use]
    pub fn txn_connections(&self, seed: u64) -> txn2pc::Connections {
        txn2pc::Connections::from(self.shard_connections(seed))
    }

    /// Returns a client for transactions.
    #[must_use]
    pub fn txn_client(&self, seed: u64) -> txn2pc::Client {
        txn2pc::Client::new(self.txn_connections(seed), seed)
    }

    /// Returns a client of all layers.
    #[cfg(feature = "datastore")]
    #[must_use]
    pub fn datastore_client(&self, seed: u64) -> datastore::Client {
        datastore::Client::new(self.txn_connections(seed), seed)
    }
}
