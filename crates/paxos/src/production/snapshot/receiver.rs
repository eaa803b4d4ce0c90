//! The receiver's rule: ask for a window of chunks, and hand them over in order.
//!
//! Asking for one chunk at a time would cost a round trip for each. Asking for all at once would fill a
//! slow link, and the memory in front of a slow disk. So the *window*, the limit on unanswered
//! requests, starts at 1 and grows to at most 8. It grows by one with each chunk that arrives within
//! 400 ms, and is halved by a slower chunk.
//!
//! A failed request pauses the download. The next offer of the same *tag*, which names the snapshot,
//! resumes the download without losing the chunks that have arrived.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use protocol::{NodeId, Time};

use super::{Chunk, ChunkRequest, MAX_CHUNK_BYTES, UNKNOWN_SIZE};
use crate::Slot;

/// The maximum number of consecutive chunks that are requested but not yet written.
pub const MAX_WINDOW: usize = 8;
/// The window grows while chunks arrive within this time, and shrinks otherwise. On a slow link, a
/// full window would make calls time out and delay heartbeats.
const TARGET_LATENCY: Duration = Duration::from_millis(400);
/// The number of pauses in a row after which a partial download yields to another peer's offer.
const MAX_PAUSES: u32 = 2;
/// How long a peer's snapshot is avoided after its download has failed.
const REJECTION_TIME: Duration = Duration::from_secs(1);

/// Downloads one snapshot at a time. `T` is the type of the tags.
///
/// After each input, send every [`next_request`](Self::next_request), and write every
/// [`next_chunk`](Self::next_chunk). A failed request pauses the download until the next offer.
#[derive(Debug, Default)]
pub struct Receiver<T> {
    download: Option<Download<T>>,
    /// The number of chunks that were handed over but are not yet written.
    unwritten: usize,
    /// The snapshot to avoid at each peer.
    rejected: BTreeMap<NodeId, Rejection<T>>,
    /// The peer that sent the last download, if the download was complete. That peer keeps the slots
    /// after its snapshot for this node.
    last_sender: Option<NodeId>,
    /// For each peer, the slot that this node lacked when it last turned away from that peer.
    passed_over: BTreeMap<NodeId, Slot>,
}

/// A snapshot whose download has failed.
#[derive(Debug)]
struct Rejection<T> {
    tag: T,
    until: Time,
}

#[derive(Debug)]
struct Download<T> {
    source: NodeId,
    tag: T,
    total: u64,
    /// The size of a full chunk, or 0 until the first one has arrived.
    chunk_bytes: u64,
    /// The offset after the last chunk that was requested.
    next_offset: u64,
    /// The chunks that are requested but not yet handed over, by offset.
    parts: BTreeMap<u64, Part>,
    /// The current limit on requests in flight.
    window: usize,
    is_paused: bool,
    /// The number of pauses since the last chunk arrived.
    pauses: u32,
}

#[derive(Debug)]
struct Part {
    state: PartState,
    /// The time of the first request for the chunk.
    requested_at: Time,
}

#[derive(Debug, PartialEq, Eq)]
enum PartState {
    Requested,
    Failed,
    Arrived(Bytes),
}

impl<T> Download<T> {
    fn new(source: NodeId, tag: T) -> Self {
        Self {
            source,
            tag,
            total: UNKNOWN_SIZE,
            chunk_bytes: 0,
            next_offset: 0,
            parts: BTreeMap::new(),
            window: 1,
            is_paused: false,
            pauses: 0,
        }
    }

    /// Returns the offsets of the chunks whose requests have neither a reply nor a failure.
    fn in_flight(&self) -> impl Iterator<Item = u64> {
        let requested = self.parts.iter().filter(|(_, part)| part.state == PartState::Requested);
        requested.map(|(offset, _)| *offset)
    }

    /// Returns whether `chunk` agrees with the earlier chunks on the size of the snapshot, and has
    /// the size that its offset demands.
    fn is_valid(&self, chunk: &Chunk<T>) -> bool {
        let len = chunk.bytes.len();
        let has_same_total =
            chunk.total == self.total || chunk.total == UNKNOWN_SIZE || self.total == UNKNOWN_SIZE;
        // Only an empty snapshot has an empty chunk.
        let is_in_range = chunk.total == 0
            || (chunk.offset < chunk.total && (1..=MAX_CHUNK_BYTES).contains(&len));
        // Only the last chunk is shorter than the first.
        let rest = chunk.total.checked_sub(chunk.offset);
        let has_full_size = rest.is_some_and(|rest| len as u64 == rest.min(self.chunk_bytes));
        has_same_total && is_in_range && has_full_size
    }
}

impl<T: Copy + Default + Eq> Receiver<T> {
    /// Returns whether to fetch the slot `needed` from another peer, instead of taking the snapshot of
    /// `from`. The sender of the last download has kept the slots after its snapshot, so that sender
    /// may still have a slot that `from` has compacted.
    pub fn should_pass_over(&mut self, from: NodeId, needed: Slot) -> bool {
        let has_other_sender = self.last_sender.is_some_and(|sender| sender != from);
        if self.download.is_some() || !has_other_sender {
            return false;
        }

        // Each peer is passed over only once for a slot, in case no other peer has the slot either.
        let previous = self.passed_over.insert(from, needed);
        previous != Some(needed)
    }

    /// Starts or resumes a download. Returns `false` if this snapshot of this peer is avoided.
    pub fn on_offer(&mut self, now: Time, from: NodeId, tag: T) -> bool {
        if let Some(rejection) = self.rejected.get(&from)
            && rejection.tag == tag
            && now < rejection.until
        {
            return false;
        }

        match &mut self.download {
            Some(download) if !download.is_paused => {}
            Some(download) if download.tag == tag => {
                download.source = from;
                download.is_paused = false;
            }
            // Another peer offers a different snapshot. Retry the old source before starting over.
            Some(download)
                if download.source != from
                    && download.chunk_bytes > 0
                    && download.pauses < MAX_PAUSES =>
            {
                download.is_paused = false;
            }
            _ => self.download = Some(Download::new(from, tag)),
        }
        true
    }

    /// Returns the next request to send, and its recipient.
    pub fn next_request(&mut self, now: Time) -> Option<(NodeId, ChunkRequest<T>)> {
        let download = self.download.as_mut()?;
        if download.is_paused || download.in_flight().count() >= download.window {
            return None;
        }

        // Failed chunks come first, because no later chunk can be handed over before them.
        let failed = download.parts.iter().find(|(_, part)| part.state == PartState::Failed);
        let has_room = download.parts.len() + self.unwritten < MAX_WINDOW;
        let offset = if let Some((offset, _)) = failed {
            *offset
        } else if download.next_offset < download.total && has_room {
            let offset = download.next_offset;
            download.next_offset += download.chunk_bytes;
            offset
        } else {
            return None;
        };

        download
            .parts
            .entry(offset)
            .and_modify(|part| part.state = PartState::Requested)
            .or_insert(Part { state: PartState::Requested, requested_at: now });
        Some((download.source, ChunkRequest { tag: download.tag, offset }))
    }

    /// Takes a chunk, which may be late or a duplicate. An invalid one rejects the download.
    pub fn on_chunk(&mut self, now: Time, chunk: Chunk<T>) {
        let Some(download) = self.download.as_mut().filter(|own| own.tag == chunk.tag) else {
            return;
        };
        let requested_at = match download.parts.get(&chunk.offset) {
            None | Some(Part { state: PartState::Arrived(_), .. }) => return,
            Some(part) => part.requested_at,
        };

        // The sender picks the size of the chunks, and the first chunk shows it.
        if chunk.offset == 0 {
            download.chunk_bytes = chunk.bytes.len() as u64;
            download.next_offset = download.chunk_bytes;
        }
        if !download.is_valid(&chunk) {
            self.reject(now);
            return;
        }

        let is_fast = now.since(requested_at) <= TARGET_LATENCY;
        let window = if is_fast { download.window + 1 } else { download.window / 2 };
        download.window = window.clamp(1, MAX_WINDOW);
        download.is_paused = false;
        download.pauses = 0;

        let Chunk { offset, total, bytes, .. } = chunk;
        download.parts.insert(offset, Part { state: PartState::Arrived(bytes), requested_at });
        download.total = download.total.min(total);
        // While the size was unknown, chunks beyond the end may have been requested.
        download.parts.retain(|other, _| *other < total || *other == offset);
    }

    /// Returns the chunk that follows the previous one, if it has arrived. Offset 0 starts a new
    /// snapshot. Call [`on_written`](Self::on_written) once the chunk has left the memory.
    pub fn next_chunk(&mut self) -> Option<Chunk<T>> {
        let Download { tag, total, parts, .. } = self.download.as_mut()?;
        let (&offset, first) = parts.first_key_value()?;
        let PartState::Arrived(bytes) = &first.state else { return None };

        let chunk = Chunk { tag: *tag, offset, total: *total, bytes: bytes.clone() };
        parts.pop_first();
        self.unwritten += 1;
        Some(chunk)
    }

    /// Makes room in the window for one more chunk.
    pub fn on_written(&mut self) {
        self.unwritten -= 1;
    }

    /// Pauses the download if it still waits for `request`, which has failed.
    pub fn on_failed(&mut self, request: ChunkRequest<T>) {
        if let Some(download) = self.download.as_mut().filter(|own| own.tag == request.tag)
            && let Some(part) = download.parts.get_mut(&request.offset)
            && part.state == PartState::Requested
        {
            part.state = PartState::Failed;
            if !download.is_paused {
                download.pauses += 1;
            }
            download.is_paused = true;
            download.window = 1;
        }
    }

    /// Returns the requests that have neither a reply nor a failure.
    pub fn in_flight(&self) -> impl Iterator<Item = ChunkRequest<T>> {
        self.download.iter().flat_map(|download| {
            download.in_flight().map(|offset| ChunkRequest { tag: download.tag, offset })
        })
    }

    /// Returns the source and the tag of the download, also of a paused or complete one.
    pub fn current(&self) -> Option<(NodeId, T)> {
        self.download.as_ref().map(|download| (download.source, download.tag))
    }

    /// Returns whether an offer could start or resume a download.
    pub(crate) fn needs_offer(&self) -> bool {
        self.download.as_ref().is_none_or(|download| download.is_paused)
    }

    /// Returns whether all chunks are written.
    pub fn is_complete(&self) -> bool {
        let Some(download) = &self.download else { return false };
        download.next_offset >= download.total && download.parts.is_empty() && self.unwritten == 0
    }

    /// Ends the download, because its snapshot is installed or no longer needed.
    pub fn finish(&mut self) {
        self.last_sender = match &self.download {
            Some(download) if self.is_complete() => Some(download.source),
            _ => None,
        };
        self.download = None;
    }

    /// Ends the download, and avoids that snapshot of that peer for a while.
    pub fn reject(&mut self, now: Time) {
        if let Some(Download { source, tag, .. }) = self.download.take() {
            self.rejected.insert(source, Rejection { tag, until: now.plus(REJECTION_TIME) });
        }
    }
}
