//! Passes a replica's leader and changes on to the program around it, and never waits for that program.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use protocol::NodeId;
use tokio::sync::{broadcast, watch};

use crate::consensus::Slot;

/// The number of changes by which a subscriber may be behind. It loses older ones.
const MAX_UNREAD_CHANGES: usize = 4096;

/// A change of the state.
#[derive(Clone)]
pub(crate) struct Change {
    /// The index of the last entry that the change belongs to.
    pub(crate) index: Slot,
    pub(crate) cause: Cause,
}

#[derive(Clone)]
pub(crate) enum Cause {
    Command { command: Bytes, response: Bytes },
    Snapshot,
}

/// The driver's end. Dropping it closes the channels.
#[derive(Default)]
pub(super) struct Publisher {
    pub(super) leader: watch::Sender<Option<NodeId>>,
    /// The first subscriber creates the channel, whose buffer most replicas never need.
    changes: Arc<OnceLock<broadcast::Sender<Change>>>,
}

/// The program's end.
#[derive(Clone)]
pub(crate) struct Publications {
    pub(crate) leader: watch::Receiver<Option<NodeId>>,
    changes: Weak<OnceLock<broadcast::Sender<Change>>>,
}

impl Publisher {
    pub(super) fn publications(&self) -> Publications {
        Publications { leader: self.leader.subscribe(), changes: Arc::downgrade(&self.changes) }
    }

    pub(super) fn publish(&self, index: Slot, cause: Cause) {
        if let Some(changes) = self.changes.get() {
            // All subscribers may have left.
            let _ = changes.send(Change { index, cause });
        }
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.leader.send_replace(None);
    }
}

impl Publications {
    /// Returns a receiver of all later changes, or `None` if the replica has stopped.
    pub(crate) fn subscribe(&self) -> Option<broadcast::Receiver<Change>> {
        let changes = self.changes.upgrade()?;
        Some(changes.get_or_init(|| broadcast::Sender::new(MAX_UNREAD_CHANGES)).subscribe())
    }
}
