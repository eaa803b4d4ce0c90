//! The receiver's rule: ask for a window of chunks, and hand them over in order.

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
    /// For each peer, the snapshot to avoid and until when.
    rejected: BTreeMap<NodeId, (T, Time)>,
    /// The source of the last download if it was complete, which keeps its log for this node.
    holder: Option<NodeId>,
    /// For each peer, the slot that this node lacked when it last turned away from that peer.
    passed_over: BTreeMap<NodeId, Slot>,
}

#[derive(Debug, Default)]
struct Download<T> {
    source: NodeId,
    tag: T,
    total: u64,
    /// The size of a full chunk, or 0 until the first one has arrived.
    chunk_bytes: u64,
    /// The offset after the last chunk that was requested.
    next_offset: u64,
    /// The chunks that are not yet handed over, by offset, with the time of their first request.
    parts: BTreeMap<u64, (Part, Time)>,
    /// The current limit on requests in flight.
    window: usize,
    is_paused: bool,
    /// The number of pauses since the last chunk arrived.
    pauses: u32,
}

#[derive(Debug, PartialEq, Eq)]
enum Part {
    Requested,
    Failed,
    Arrived(Bytes),
}

impl<T: Copy + Default + Eq> Receiver<T> {
    /// Returns whether to fetch the slot `needed` elsewhere, instead of taking the snapshot of
    /// `from`. After a download, its source may be the only peer that still has the slot.
    pub fn should_pass_over(&mut self, from: NodeId, needed: Slot) -> bool {
        self.download.is_none()
            && self.holder.is_some_and(|holder| holder != from)
            && self.passed_over.insert(from, needed) != Some(needed)
    }

    /// Starts or resumes a download. Returns `false` if this snapshot of this peer is avoided.
    pub fn on_offer(&mut self, now: Time, from: NodeId, tag: T) -> bool {
        if self.rejected.get(&from).is_some_and(|(avoided, until)| *avoided == tag && now < *until)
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
            Some(Download {
                source, chunk_bytes: 1.., pauses: ..MAX_PAUSES, is_paused, ..
            }) if *source != from => {
                *is_paused = false;
            }
            _ => {
                let source = from;
                let total = UNKNOWN_SIZE;
                let window = 1;
                self.download =
                    Some(Download { source, tag, total, window, ..Download::default() });
            }
        }
        true
    }

    /// Returns the next request to send, and its recipient.
    pub fn next_request(&mut self, now: Time) -> Option<(NodeId, ChunkRequest<T>)> {
        let download = self.download.as_mut().filter(|download| !download.is_paused)?;
        let Download { parts, next_offset, .. } = download;
        if parts.values().filter(|(part, _)| *part == Part::Requested).count() >= download.window {
            return None;
        }
        let offset = match parts.iter().find(|(_, (part, _))| *part == Part::Failed) {
            Some((offset, _)) => *offset,
            None if *next_offset < download.total && parts.len() + self.unwritten < MAX_WINDOW => {
                std::mem::replace(next_offset, *next_offset + download.chunk_bytes)
            }
            None => return None,
        };
        parts.entry(offset).or_insert((Part::Requested, now)).0 = Part::Requested;
        Some((download.source, ChunkRequest { tag: download.tag, offset }))
    }

    /// Takes a chunk, which may be late or a duplicate. An invalid one rejects the download.
    pub fn on_chunk(&mut self, now: Time, chunk: Chunk<T>) {
        let Chunk { tag, offset, total, bytes } = chunk;
        let Some(download) = self.download.as_mut().filter(|own| own.tag == tag) else { return };
        let Some((part @ (Part::Requested | Part::Failed), requested_at)) =
            download.parts.get_mut(&offset)
        else {
            return;
        };
        let len = bytes.len() as u64;
        if offset == 0 {
            download.chunk_bytes = len;
            download.next_offset = len;
        }
        let is_valid = (total == download.total || total.max(download.total) == UNKNOWN_SIZE)
            && (offset < total && (1..=MAX_CHUNK_BYTES).contains(&bytes.len()) || total == 0)
            && total.checked_sub(offset).map(|rest| rest.min(download.chunk_bytes)) == Some(len);
        if !is_valid {
            return self.reject(now);
        }
        let is_fast = now.since(*requested_at) <= TARGET_LATENCY;
        let window = if is_fast { download.window + 1 } else { download.window / 2 };
        *part = Part::Arrived(bytes);
        (download.window, download.total) =
            (window.clamp(1, MAX_WINDOW), total.min(download.total));
        download.is_paused = false;
        download.pauses = 0;
        download.parts.retain(|other, _| *other < total || *other == offset);
    }

    /// Returns the chunk that follows the previous one, if it has arrived. Offset 0 starts a new
    /// snapshot. Call [`on_written`](Self::on_written) once the chunk has left the memory.
    pub fn next_chunk(&mut self) -> Option<Chunk<T>> {
        let Download { tag, total, parts, .. } = self.download.as_mut()?;
        let (&offset, (Part::Arrived(bytes), _)) = parts.first_key_value()? else { return None };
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
            && let Some((part @ Part::Requested, _)) = download.parts.get_mut(&request.offset)
        {
            download.pauses += u32::from(!download.is_paused);
            *part = Part::Failed;
            download.is_paused = true;
            download.window = 1;
        }
    }

    /// Returns the requests that have neither a reply nor a failure.
    pub fn in_flight(&self) -> impl Iterator<Item = ChunkRequest<T>> {
        self.download.iter().flat_map(|Download { tag, parts, .. }| {
            let requested = parts.iter().filter(|(_, (part, _))| *part == Part::Requested);
            requested.map(|(&offset, _)| ChunkRequest { tag: *tag, offset })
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
        let is_taken = |own: &Download<T>| own.next_offset >= own.total && own.parts.is_empty();
        self.unwritten == 0 && self.download.as_ref().is_some_and(is_taken)
    }

    /// Ends the download, because its snapshot is installed or no longer needed.
    pub fn finish(&mut self) {
        self.holder = self.current().map(|(source, _)| source).filter(|_| self.is_complete());
        self.download = None;
    }

    /// Ends the download, and avoids that snapshot of that peer for a while.
    pub fn reject(&mut self, now: Time) {
        if let Some(Download { source, tag, .. }) = self.download.take() {
            self.rejected.insert(source, (tag, now.plus(REJECTION_TIME)));
        }
    }
}
