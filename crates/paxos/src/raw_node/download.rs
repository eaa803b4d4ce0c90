//! The receiving side of a snapshot transfer.
//!
//! The receiver asks for one chunk at a time, and for the next only after its program has taken the
//! previous one. It repeats unanswered requests, and turns to another peer if the transfer fails.

use std::time::Duration;

use protocol::{NodeId, Time};

use super::{RawNode, slot_of};
use crate::{
    Event, SnapshotChunk,
    core::LocalRequest,
    message::{Body, ChunkReply, UniqueId},
};

/// The minimum time after which a request for a chunk, or a failed download, is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum time after which a request is repeated. A chunk takes this long at 0.26 Mbit/s.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(8);
/// The number of unanswered requests in a row after which the sender counts as unreachable.
const MAX_UNANSWERED: u32 = 10;
/// The time that the program of a reachable sender may take to supply the next chunk.
pub(super) const CHUNK_TIMEOUT: Duration = Duration::from_secs(600);

/// The state of this node's download.
pub(super) enum Download {
    /// No download runs, and none starts before `until`.
    Idle { until: Time },
    /// Chunks are arriving.
    Running(Transfer),
    /// The program has all chunks of the snapshot with this index.
    Installing(u64),
}

/// A running download.
pub(super) struct Transfer {
    id: UniqueId,
    from: NodeId,
    /// The source of the first chunk. A sender that restarts may offer other bytes, which must not
    /// be appended to those already received.
    upload: Option<UniqueId>,
    /// The number of bytes that the program has taken.
    offset: u64,
    /// The chunk at `offset`, until the program takes it.
    chunk: Option<SnapshotChunk>,
    send_at: Time,
    /// Twice the time that the previous chunk took, within limits. Each repeated request brings
    /// another copy of the chunk, so with a fixed interval the copies would fill a slow link.
    retry_interval: Duration,
    unanswered: u32,
    advanced_at: Time,
}

impl Download {
    /// Returns the index of the snapshot that the program is installing.
    pub(super) fn installing(&self) -> Option<u64> {
        match self {
            Self::Installing(index) => Some(*index),
            _ => None,
        }
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        match self {
            Self::Running(Transfer { chunk: None, send_at, .. }) => Some(*send_at),
            _ => None,
        }
    }
}

impl<C> RawNode<C> {
    /// Handles the core's report that `from` has compacted slots that this node lacks. The core
    /// repeats the report for as long as they are missing.
    pub(super) fn on_snapshot_needed(&mut self, now: Time, from: NodeId) {
        if matches!(self.download, Download::Idle { until } if until <= now) {
            self.download = Download::Running(Transfer {
                id: self.next_id(),
                from,
                upload: None,
                offset: 0,
                chunk: None,
                send_at: Time::ZERO,
                retry_interval: RETRY_INTERVAL,
                unanswered: 0,
                advanced_at: now,
            });
        }
    }

    pub(super) fn tick_download(&mut self, now: Time, turn_start: Time) {
        if self.download.deadline().is_some_and(|deadline| deadline <= turn_start)
            && let Download::Running(transfer) = &mut self.download
        {
            let Transfer { id, from, offset, unanswered, advanced_at, .. } = *transfer;
            if unanswered >= MAX_UNANSWERED || now.since(advanced_at) > CHUNK_TIMEOUT {
                return self.abandon_download(now);
            }
            transfer.unanswered += 1;
            transfer.send_at = now.plus(transfer.retry_interval);
            self.send(from, Body::FetchChunk { download: id, offset });
        }
    }

    pub(super) fn on_chunk_reply(&mut self, now: Time, download: UniqueId, reply: ChunkReply) {
        let Download::Running(transfer) = &mut self.download else { return };
        match reply {
            _ if download != transfer.id => {}
            ChunkReply::Pending => transfer.unanswered = 0,
            ChunkReply::Failed => self.abandon_download(now),
            ChunkReply::Chunk { chunk, .. } if chunk.offset != transfer.offset => {}
            ChunkReply::Chunk { upload, chunk } => {
                let is_same_upload = *transfer.upload.get_or_insert(upload) == upload;
                if is_same_upload {
                    transfer.chunk = Some(chunk);
                } else {
                    self.abandon_download(now);
                }
            }
        }
    }

    /// Hands the chunk that has arrived to the program, and schedules the request for the next.
    pub(super) fn next_chunk(&mut self, now: Time) -> Option<Event<C>> {
        let Download::Running(transfer) = &mut self.download else { return None };
        let chunk = transfer.chunk.take()?;
        transfer.offset += chunk.data.len() as u64;
        transfer.send_at = Time::ZERO;
        transfer.unanswered = 0;
        transfer.retry_interval =
            (2 * now.since(transfer.advanced_at)).clamp(RETRY_INTERVAL, MAX_RETRY_INTERVAL);
        transfer.advanced_at = now;
        // The snapshot may be old, or this node may have caught up from another peer's log.
        if slot_of(chunk.index) <= self.core().delivered() {
            self.abandon_download(now);
            return None;
        }
        if chunk.is_last {
            self.download = Download::Installing(chunk.index);
            self.submit(LocalRequest::PauseDelivery);
        }
        Some(Event::SnapshotChunk(chunk))
    }

    fn abandon_download(&mut self, now: Time) {
        self.download = Download::Idle { until: now.plus(RETRY_INTERVAL) };
        self.paxos.core_mut().fetch_from_next_peer();
    }
}
