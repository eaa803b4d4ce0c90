//! The calls with which an operator's tool finds and changes the members of a group.

use std::sync::Arc;

use net::{Addr, CallError};
use paxos::{Membership, MembershipChange};
use protocol::NodeId;

use crate::{
    client::Connections,
    consensus::RequestError,
    message::{Reply, Request},
};

impl<V> Connections<V> {
    /// Returns the address at which `node` is called.
    #[must_use]
    pub fn addr(&self, node: NodeId) -> Option<Addr> {
        self.peers.peer(node).map(|(addr, _)| addr)
    }

    /// Calls `node`, which need not be a member yet, at `addr` from now on.
    pub fn set_addr(&self, node: NodeId, addr: Addr) {
        self.peers.set_addr(node, addr);
    }

    /// Asks `leader` to hand its leadership to the voter `to`, and does not wait for that. Only a
    /// node may ask.
    pub async fn transfer_leadership(&self, leader: NodeId, to: NodeId) -> Result<(), CallError> {
        let extract = |reply| matches!(reply, Reply::Done(_)).then_some(());
        self.request(leader, Request::TransferLeadership(to), extract).await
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
