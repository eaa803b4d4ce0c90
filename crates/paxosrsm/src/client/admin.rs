//! The calls with which an operator's tool finds and changes the members of a group.

use std::sync::Arc;

use net::{Addr, CallError};
use paxos::{Membership, MembershipChange};
use protocol::NodeId;

use super::Connections;
use crate::{
    consensus::RequestError,
    message::{NodeStatus, Reply, Request},
};

impl<V> Connections<V> {
    /// Stops following the membership, for a caller that chooses the addresses itself.
    #[must_use]
    pub fn pinned(self) -> Self {
        Self { directory: None, ..self }
    }

    /// Returns the address at which `node` is called.
    #[must_use]
    pub fn addr(&self, node: NodeId) -> Option<Addr> {
        self.peers.peer(node).map(|(addr, _)| addr)
    }

    /// Returns the status of `node`, which need not be a member yet. Later calls use `addr` too.
    pub async fn status_at(&self, node: NodeId, addr: Addr) -> Result<NodeStatus, CallError> {
        self.peers.set_addr(node, addr);
        self.status(node).await
    }

    /// Asks `server` to change the membership with the number `expected`, without retries. Returns
    /// the new membership once a majority of its voters has it.
    pub async fn change_membership(
        &self,
        server: NodeId,
        expected: u64,
        change: MembershipChange,
    ) -> Result<Result<Arc<Membership>, RequestError>, CallError> {
        let extract = |reply| match reply {
            Reply::Membership(membership) => Some(Ok(membership)),
            Reply::Error(error) => Some(Err(error)),
            _ => None,
        };
        self.request(server, Request::ChangeMembership { expected, change }, extract).await
    }
}
