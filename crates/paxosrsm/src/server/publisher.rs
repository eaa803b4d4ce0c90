//! Passes a replica's leader and changes on to the program around it, and never waits for that program.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use protocol::NodeId;
use tokio::sync::{broadcast, watch};

use crate::consensus::Slot;

/// The capacity of the channel, in places. A subscriber that is further behind loses changes.
const MAX_UNREAD_PLACES: usize = 4096;
/// A change takes one place, and one more for each full multiple of this size. So the channel holds at most
/// 32 MiB, and one change.
const PLACE_BYTES: usize = 8 << 10;

/// A change of the state.
#[derive(Clone)]
pub(crate) struct Change {
    /// The index of the last entry that the change belongs to.
    pub(crate) index: Slot,
    pub(crate) cause: Cause,
}

#[derive(Clone)]
pub(crate) enum Cause {
    Command {
        command: Bytes,
        response: Bytes,
    },
    Snapshot,
    /// No change. It takes a place in the channel for the large command that follows.
    Padding,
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
        let Some(changes) = self.changes.get() else { return };

        // A send fails only if all subscribers have left.
        if let Cause::Command { command, response } = &cause {
            for _ in 0..(command.len() + response.len()) / PLACE_BYTES {
                let _ = changes.send(Change { index, cause: Cause::Padding });
            }
        }
        let _ = changes.send(Change { index, cause });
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
        Some(changes.get_or_init(|| broadcast::Sender::new(MAX_UNREAD_PLACES)).subscribe())
    }
}
