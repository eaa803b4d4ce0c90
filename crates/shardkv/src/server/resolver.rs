//! What a group asks of whoever drives transactions: see to those that are stuck.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use paxosrsm::Codec;
use protocol::{Gid, NodeId};
use tokio::sync::mpsc;

use crate::{Connections, txn_scheduler::StuckTxn};

/// Resolves prepared transactions whose coordinator has failed or which are deadlocked.
///
/// A group can detect such a transaction but cannot decide it alone. `txn2pc` provides the
/// implementation.
pub trait IntentResolver: Send + Sync + 'static {
    /// Returns the resolver task for one replica. The task is dropped when the node shuts down.
    fn run(&self, context: ResolverContext) -> BoxFuture<'static, ()>;
}

/// A resolver that does nothing. A prepared transaction keeps its locks until a client decides it.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoResolver;

impl IntentResolver for NoResolver {
    fn run(&self, _: ResolverContext) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// The identity, connections and notifications that a replica gives its [`IntentResolver`].
pub struct ResolverContext {
    /// The local node.
    pub me: NodeId,
    /// The replica's group.
    pub gid: Gid,
    /// Connections to all groups and the shardmaster, with the permissions of a node.
    pub connections: Connections,
    /// A random seed that differs between replicas.
    pub seed: u64,
    pub(super) notifications: mpsc::Receiver<Bytes>,
    pub(super) is_leader: Arc<AtomicBool>,
}

impl ResolverContext {
    /// Waits for the next stuck transaction. Returns `None` once the replica has stopped.
    pub async fn next_stuck(&mut self) -> Option<StuckTxn> {
        loop {
            if let Some(stuck) = StuckTxn::decode(&self.notifications.recv().await?) {
                return Some(stuck);
            }
        }
    }

    /// Returns whether the replica was the leader at the last poll.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.is_leader.load(Relaxed)
    }
}
