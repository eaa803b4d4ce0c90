//! What a group asks of whoever drives transactions: see to those that are stuck.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use paxosrsm::Coded;
use protocol::{Gid, NodeId};
use tokio::sync::mpsc;

use crate::{Connections, admission::Stuck};

/// Sees to transactions that are prepared and do not come to their end: their client is gone, or each
/// of two waits for the other. A group knows that one is in somebody's way, and not what to do about it.
pub trait IntentResolver: Send + Sync + 'static {
    /// Does so beside one replica, for as long as that lives. Dropped when it stops.
    fn run(&self, post: Post) -> BoxFuture<'static, ()>;
}

/// Nobody: what is stuck stays so until its client comes back.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoResolver;

impl IntentResolver for NoResolver {
    fn run(&self, _: Post) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// The place of a resolver beside a replica.
pub struct Post {
    /// Which node.
    pub me: NodeId,
    /// Which group.
    pub gid: Gid,
    /// To every group, and to the shardmaster, as a node.
    pub connections: Connections,
    /// Differs from replica to replica.
    pub seed: u64,
    pub(super) notices: mpsc::Receiver<Bytes>,
    pub(super) leads: Arc<AtomicBool>,
}

impl Post {
    /// What it should see to next. `None` when the replica is gone.
    pub async fn notice(&mut self) -> Option<Stuck> {
        loop {
            if let Some(notice) = Stuck::decode(&self.notices.recv().await?) {
                return Some(notice);
            }
        }
    }

    /// Whether the replica led a moment ago: one resolver of a group is enough.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.leads.load(Relaxed)
    }
}
