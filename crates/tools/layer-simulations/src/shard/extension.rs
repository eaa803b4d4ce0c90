//! How a layer above `shardkv` takes part in the simulation.

use std::time::Duration;

use bytes::Bytes;
use paxosrsm::{clerk::AttemptResult, message::ClientRequest};
use protocol::NodeId;
use shardkv::server::ReplicaContext;
use simulator::{CheckResult, ClusterView, CodeProbes, World};

use super::{Io, Node, ShardedStore};

/// The clients, background tasks and invariants of one layer. Their state is a field of the store.
#[allow(unused_variables, reason = "the defaults do nothing")]
pub(super) trait Extension {
    /// Starts the random clients.
    fn start(&self, store: &mut ShardedStore, io: &mut Io);

    /// Starts the work that a script has submitted.
    fn poll(&self, store: &mut ShardedStore, io: &mut Io) {}

    /// Starts the background tasks of a group's replica.
    fn on_replica_start(&self, store: &mut ShardedStore, node: NodeId, context: &ReplicaContext) {}

    /// Handles a notification from the scheduler of `node`.
    fn on_notification(&self, store: &mut ShardedStore, node: NodeId, bytes: &Bytes) {}

    /// Notes that `client` sends `request` to a group.
    fn on_send(&self, store: &mut ShardedStore, client: usize, request: &ClientRequest) {}

    /// Notes how the `request` that `client` has sent to replica `to` has ended.
    fn on_result(
        &self,
        store: &mut ShardedStore,
        client: usize,
        to: NodeId,
        request: &ClientRequest,
        result: &AttemptResult,
    ) {
    }

    /// Notes that `core` has replaced another leader.
    fn on_new_leader(&self, store: &mut ShardedStore, core: &Node) {}

    /// Returns how long a client waits for the reply to `request`.
    fn timeout(&self, request: &ClientRequest, usual: Duration) -> Duration {
        usual
    }

    /// Describes the pending operations, for the report of a stuck run.
    fn pending_work(&self, store: &ShardedStore) -> Vec<String> {
        Vec::new()
    }

    /// Checks the invariants after an event at `node`.
    fn check(&self, store: &mut ShardedStore, node: NodeId, core: &Node) -> CheckResult;

    /// Checks that the layer has nothing left to do.
    fn check_quiescent(&self, store: &ShardedStore, view: &ClusterView<'_, Node>) -> CheckResult;

    /// Asserts that the clients' history agrees with the final state.
    fn verify(&self, world: &World<ShardedStore>, probes: &mut CodeProbes) {}
}
