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

/// Sees to transactions that are prepared and do not come to their end: their client is gone, or each
/// of two waits for the other. A group knows that one is in somebody's way, and not what to do about it.
pub trait IntentResolver: Send + Sync + 'static {
    /// Does so beside one replica, for as long as that lives. Dropped when it stops.
    fn run(&self, context: ResolverContext) -> BoxFuture<'static, ()>;
}

/// Nobody: what is stuck stays so until its client comes back.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoResolver;

impl IntentResolver for NoResolver {
    fn run(&self, _: ResolverContext) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// The place of a resolver beside a replica.
pub struct ResolverContext {
    /// Which node.
    pub me: NodeId,
    /// Which group.
    pub gid: Gid,
    /// To every group, and to the shardmaster, as a node.
    pub connections: Connections,
    /// Differs from replica to replica.
    pub seed: u64,
    pub(super) notifications: mpsc::Receiver<Bytes>,
    pub(super) is_leader: Arc<AtomicBool>,
}

impl ResolverContext {
    /// What it should see to next. `None` when the replica is gone.
    pub async fn next_stuck(&mut self) -> Option<StuckTxn> {
        loop {
            if let Some(stuck) = StuckTxn::decode(&self.notifications.recv().await?) {
                return Some(stuck);
            }
        }
    }

    /// Whether the replica led a moment ago: one resolver of a group is enough.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.is_leader.load(Relaxed)
    }
}
