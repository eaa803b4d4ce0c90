//! Keeps the log for the peers that need a snapshot, by the rule of [`Retention`].
//!
//! A peer may fetch the slots after its snapshot from any node, so the sender of the snapshot does not
//! see it catch up. The sender therefore asks at intervals. That also works after a lost message, or a
//! restart of the peer.

use std::time::Duration;

use protocol::{NodeId, Time};
use tracing::Level;

use super::RawNode;
use crate::{
    Slot,
    library::message::{Body, Transfer},
    snapshot::Retention,
};

/// The time between two questions to a peer that holds the log.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Holds {
    pub(super) retention: Retention,
    ask_at: Time,
}

impl Holds {
    pub(super) fn deadline(&self) -> Option<Time> {
        self.retention.is_held().then_some(self.ask_at)
    }
}

impl<C> RawNode<C> {
    /// Starts a new hold for `peer`. The snapshot that the program is about to supply covers all slots
    /// that the program has allowed to be compacted, so the peer needs only the later ones.
    pub(super) fn hold_log(&mut self, peer: NodeId) {
        let max_held_bytes = self.config().tuning.max_held_bytes;
        self.release_log(peer);
        self.holds.retention.hold(peer, self.delivery.compactable, max_held_bytes);
    }

    pub(super) fn release_log(&mut self, peer: NodeId) {
        self.holds.retention.release(|holder, _| holder == peer);
    }

    /// Asks the peers that hold the log how far they have come.
    pub(super) fn tick_holds(&mut self, now: Time, turn_start: Time) {
        if self.holds.deadline().is_none_or(|deadline| deadline > turn_start) {
            return;
        }

        self.holds.ask_at = now.plus(ASK_INTERVAL);
        let holders: Vec<_> = self.holds.retention.holders().collect();
        for peer in holders {
            self.send(peer, Body::Snapshot(Transfer::AskProgress));
        }
    }

    pub(super) fn on_progress(&mut self, peer: NodeId, peer_end: Slot) {
        let own_end = self.core().next_needed();
        if self.holds.retention.on_progress(peer, peer_end, own_end) {
            self.uploads.remove(&peer);
            let sentence = format!("no longer keeps its log for {peer}, which has caught up");
            self.notice(Level::INFO, sentence);
        }
    }

    /// Gives up on the peers whose holds have reached their bound. Their snapshots are of no use without
    /// the slots that follow, so their uploads end too.
    pub(super) fn end_exceeded_holds(&mut self) {
        while let Some(peer) = self.holds.retention.take_exceeded(self.log.appended_bytes) {
            let max_held_bytes = self.config().tuning.max_held_bytes;
            self.end_upload(peer);
            self.send(peer, Body::Snapshot(Transfer::HoldExceeded { max_held_bytes }));

            let sentence = format!(
                "no longer keeps its log for {peer}, which has not caught up while the log grew by \
                 {max_held_bytes} bytes: unless {peer} is down, raise `Tuning::max_held_bytes` or \
                 write less"
            );
            self.notice(Level::WARN, sentence);
        }
    }

    pub(super) fn on_hold_exceeded(&mut self, sender: NodeId, max_held_bytes: u64) {
        let sentence = format!(
            "cannot catch up, because the group writes more than {max_held_bytes} bytes while this \
             node downloads and loads a snapshot from {sender}: raise `Tuning::max_held_bytes` on all \
             nodes, load faster, or write less"
        );
        self.notice(Level::WARN, sentence);
    }
}
