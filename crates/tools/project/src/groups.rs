//! Replicated groups of `paxosrsm`, on a host's network and disk.

use net::NodeAddrs;
use paxosrsm::{Builder, MultiPaxos, Service};
use protocol::{Gid, NodeId};

use crate::{Host, machine::Port};

/// The bytes of commands after which a replica takes a snapshot. It is small, so that short runs take some.
const SNAPSHOT_BYTES: u64 = 64 << 10;

impl Host {
    /// Returns the builder of this server's replica in the group of `members`, which include this server.
    ///
    /// A server belongs to one group. Start the replica with your own [`Service`]:
    ///
    /// ```no_run
    /// # async fn f(host: project::Host, members: &[project::NodeId], initial: impl paxosrsm::Service)
    /// # -> anyhow::Result<()> {
    /// let mut server = host.group(members)?.start(initial).await?;
    /// server.wait().await?; // Not `run`, which waits for Ctrl-C.
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// On a client, or if this server's replica is already open.
    pub fn group(&self, members: &[NodeId]) -> anyhow::Result<Builder> {
        self.group_with_id(Gid::NONE, members)
    }

    /// Like [`group`](Self::group), for Synod's sharded layers, whose requests and directories name their
    /// group. A design of one's own does not need it, and [`group_client`](Self::group_client) cannot reach it.
    ///
    /// # Errors
    ///
    /// As `group`.
    pub fn group_with_id(&self, gid: Gid, members: &[NodeId]) -> anyhow::Result<Builder> {
        let builder = paxosrsm::Server::builder(self.id(), self.group_addrs(members))
            .network(self.network())
            .storage(self.storage("group", gid)?)
            .snapshot_bytes(SNAPSHOT_BYTES)
            .consensus(|me, founders| MultiPaxos::new(me, founders).tuning(crate::short_log()));
        Ok(builder)
    }

    /// Returns a client of the group of `members`, which runs the service `S`. Keep it, and clone it for
    /// each task: a new client opens new connections, and a new session in the group's state.
    #[must_use]
    pub fn group_client<S: Service>(&self, members: &[NodeId]) -> paxosrsm::Client<S> {
        paxosrsm::Client::with_network(self.network(), self.group_addrs(members))
    }

    /// Returns the addresses at which the replicas of a [`group`](Self::group) listen.
    #[must_use]
    pub fn group_addrs(&self, members: &[NodeId]) -> NodeAddrs {
        NodeAddrs(members.iter().map(|&node| (node, self.addr(node, Port::Layer))).collect())
    }
}
