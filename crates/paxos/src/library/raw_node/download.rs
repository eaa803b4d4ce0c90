//! Connects a snapshot's [`Receiver`] to the program, and to a transport that may lose messages.
//!
//! When the core reports that a peer has compacted slots that this node lacks, the node sends that peer
//! `Wanted`. The peer's `Offer` starts the download. The node then requests chunks, and hands them to
//! the program in order. After the last chunk, delivery pauses until the program has installed or
//! refused the snapshot. The transport reports no lost message, so one timer fails all unanswered
//! requests.

use std::{mem, time::Duration};

use protocol::{NodeId, Time};
use tracing::Level;

use super::{RawNode, shorten, slot_of};
use crate::{
    Event, Mode, Slot, SnapshotChunk,
    core::LocalRequest,
    library::message::{Body, Tag, Transfer},
    snapshot::{Chunk, Receiver},
};

/// The time after the last request for a chunk at which all unanswered requests fail. The time doubles
/// with each such failure, or the repeated chunks would fill a slow link.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The most doublings. A chunk takes 8 s at 0.26 Mbit/s.
const MAX_DOUBLINGS: u32 = 3;
/// The time without progress after which a node reports [`Event::StateMissing`].
const STATE_MISSING_INTERVAL: Duration = Duration::from_secs(5);

/// The state of this node's download.
#[derive(Default)]
pub(super) struct Download {
    receiver: Receiver<Tag>,
    /// The index of the snapshot whose last chunk the program has received.
    pub(super) installing: Option<u64>,
    /// Whether the node has asked for a snapshot since it last installed one.
    has_asked: bool,
    last_request_at: Time,
    doublings: u32,
    missing_state: Option<MissingState>,
}

/// Notes that the program's state ends before the log begins.
struct MissingState {
    /// The slot at which the state ends.
    end: Slot,
    /// The time of the last progress or report.
    since: Time,
}

impl Download {
    pub(super) fn deadline(&self) -> Option<Time> {
        let is_waiting = self.receiver.in_flight().next().is_some();
        let timeout = MIN_TIMEOUT * (1 << self.doublings);
        is_waiting.then(|| self.last_request_at.plus(timeout))
    }
}

impl<C> RawNode<C> {
    /// Handles the core's report that `from` has compacted slots that this node lacks. The core
    /// repeats the report for as long as they are missing.
    pub(super) fn on_snapshot_needed(&mut self, from: NodeId) {
        let delivered = self.core().delivered();
        if self.download.receiver.should_pass_over(from, delivered) {
            self.paxos.core_mut().fetch_from_next_peer();
        } else if self.download.receiver.needs_offer() && self.download.installing.is_none() {
            self.send(from, Body::Snapshot(Transfer::Wanted { beyond: delivered }));
            if !mem::replace(&mut self.download.has_asked, true) {
                let sentence =
                    "needs a snapshot, because it lacks commands that a peer has compacted";
                self.notice(Level::INFO, sentence.to_owned());
            }
        }
    }

    /// Handles a message of a transfer, in which this node is either the sender or the receiver.
    pub(super) fn on_transfer(&mut self, now: Time, from: NodeId, message: Transfer) {
        let Download { receiver, installing, last_request_at, doublings, .. } = &mut self.download;
        match message {
            Transfer::Wanted { beyond } => self.on_snapshot_wanted(now, from, beyond),
            Transfer::Request(id, request) => self.on_chunk_request(now, from, id, request),
            Transfer::Refused { tag, reason } => self.on_snapshot_refused(from, tag, &reason),
            Transfer::Progress(peer_end) => self.on_progress(from, peer_end),
            Transfer::AskProgress => {
                self.send(from, Body::Snapshot(Transfer::Progress(self.core().next_needed())));
            }
            Transfer::HoldExceeded { max_held_bytes } => {
                self.on_hold_exceeded(from, max_held_bytes);
            }
            // The other messages belong to a download, which waits until the program has installed
            // the previous snapshot.
            _ if installing.is_some() => {}
            Transfer::Offer(tag) => {
                let is_taken = tag.is_some_and(|tag| receiver.on_offer(now, from, tag));
                if !is_taken {
                    self.paxos.core_mut().fetch_from_next_peer();
                }
            }
            Transfer::Gone { tag, reason } => {
                if receiver.current() == Some((from, tag)) {
                    receiver.reject(now);
                    let reason = shorten(&reason);
                    let sentence = format!("cannot download the snapshot of {from}: {reason}");
                    self.notice(Level::WARN, sentence);
                }
            }
            Transfer::Chunk(chunk) => {
                // A quick answer shows that the link is fast enough for a shorter timeout.
                if now.since(*last_request_at) < MIN_TIMEOUT / 4 {
                    *doublings = doublings.saturating_sub(1);
                }
                receiver.on_chunk(now, chunk);
            }
        }
    }

    /// Fails the requests for chunks that have timed out, and sends the next ones.
    pub(super) fn tick_download(&mut self, now: Time, turn_start: Time) {
        let download = &mut self.download;
        if download.deadline().is_some_and(|deadline| deadline <= turn_start) {
            let lost: Vec<_> = download.receiver.in_flight().collect();
            for request in lost {
                download.receiver.on_failed(request);
            }
            download.doublings = (download.doublings + 1).min(MAX_DOUBLINGS);
            if let Some((sender, _)) = download.receiver.current() {
                let sentence =
                    format!("gets no chunks of the snapshot of {sender}, and asks again");
                self.notice(Level::WARN, sentence);
            }
        }

        while let Some((to, request)) = self.download.receiver.next_request(now) {
            self.download.last_request_at = now;
            let id = self.next_id();
            self.send(to, Body::Snapshot(Transfer::Request(id, request)));
        }
    }

    /// Returns `StateMissing` if it is due. This needs no deadline, because fetches wake the node.
    pub(super) fn next_state_missing(&mut self, now: Time) -> Option<Event<C>> {
        let delivered = self.core().delivered();
        if delivered >= self.core().chosen_log().floor() || self.config().mode == Mode::Explicit {
            return None;
        }

        let Download { receiver, installing, missing_state, .. } = &mut self.download;
        // A state that has grown is progress, so the interval starts again.
        if missing_state.as_ref().is_some_and(|missing| missing.end != delivered) {
            *missing_state = None;
        }
        let missing = missing_state.get_or_insert(MissingState { end: delivered, since: now });
        let is_receiving = !receiver.needs_offer() || installing.is_some();
        if is_receiving || now.since(missing.since) < STATE_MISSING_INTERVAL {
            return None;
        }

        missing.since = now;
        let sentence = "has a state that ends before its log begins, and no peer is sending a newer \
                        one: start a member whose state is intact, or restore this node's snapshot";
        self.notice(Level::ERROR, sentence.to_owned());
        Some(Event::StateMissing)
    }

    /// Hands the next chunk to the program.
    pub(super) fn next_chunk(&mut self) -> Option<Event<C>> {
        let delivered = self.core().delivered();
        let receiver = &mut self.download.receiver;
        let Chunk { tag: Tag { index, sender, .. }, offset, bytes: data, .. } =
            receiver.next_chunk()?;
        receiver.on_written();

        // This node may have caught up from another peer's log.
        if slot_of(index) <= delivered {
            receiver.finish();
            return None;
        }

        let is_last = receiver.is_complete();
        if is_last {
            self.download.installing = Some(index);
            self.submit(LocalRequest::PauseDelivery);
            let sentence = format!(
                "has downloaded a snapshot from {sender}, and waits for its program to load it"
            );
            self.notice(Level::INFO, sentence);
        }

        let group = self.group().expect("only a member gets snapshots");
        Some(Event::SnapshotChunk(SnapshotChunk { group, index, offset, data, is_last }))
    }

    /// Goes on after the snapshot with this `index`, which is now the program's state.
    pub(super) fn finish_download(&mut self, index: u64) {
        self.download.receiver.finish();
        self.download.has_asked = false;
        self.delivery.applied = index;
        self.submit(LocalRequest::Install(slot_of(index)));
        let sentence = format!(
            "has installed a snapshot up to slot {}, and fetches the later slots",
            slot_of(index)
        );
        self.notice(Level::INFO, sentence);
    }

    /// Goes on with the program's old state, and turns to another peer.
    pub(super) fn reject_download(&mut self, reason: &str) {
        let (sender, tag) = self.download.receiver.current().expect("the download is complete");
        self.download.receiver.reject(self.now);
        self.paxos.core_mut().fetch_from_next_peer();
        // Installing what the core has delivered already only ends its pause.
        self.submit(LocalRequest::Install(self.core().delivered()));

        let reason = shorten(reason);
        self.notice(Level::WARN, format!("refuses the snapshot of {sender}: {reason}"));
        self.send(sender, Body::Snapshot(Transfer::Refused { tag, reason }));
    }
}
