//! Serves a program's snapshot to a peer's [`Receiver`](crate::snapshot::Receiver).
//!
//! When a peer wants a snapshot, the node asks its program for one, offers the snapshot to the peer,
//! and reads chunks as the peer requests them. The snapshot can be read only once, from start to end.
//! So the node keeps the latest `MAX_WINDOW` chunks, in case one is lost and the peer asks again. If
//! the peer starts over and needs an older chunk, the upload fails.

use std::{
    collections::VecDeque,
    io::{self, ErrorKind, Read},
    mem,
    time::Duration,
};

use protocol::{NodeId, Time};
use tracing::Level;

use super::{RawNode, shorten, slot_of};
use crate::{
    Event, Slot,
    library::message::{Body, Tag, Transfer, UniqueId},
    snapshot::{Chunk, ChunkRequest, MAX_WINDOW, UNKNOWN_SIZE},
};

/// The size of a chunk. At 4 Mbit/s it arrives before the peer asks for it again.
const CHUNK_BYTES: usize = 256 << 10;
/// The time between attempts to read from a source that returns `WouldBlock`.
const READ_INTERVAL: Duration = Duration::from_millis(5);
/// The time that the program may take to supply a snapshot.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(600);
/// The time without a message from the peer after which its upload is dropped. Its hold on the
/// log stays, because the peer asks for no chunks while it loads the snapshot.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which a peer is referred to other nodes after its upload has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// This node's part in one peer's download.
pub(super) struct Upload {
    /// The time at which the program was asked for the snapshot. `None` after a failure.
    asked_at: Option<Time>,
    source: Option<Source>,
    expires_at: Time,
}

/// The snapshot that the program has supplied, and how far it was read.
struct Source {
    tag: Tag,
    data: Box<dyn Read + Send>,
    /// The chunks that were read last, oldest first.
    latest: VecDeque<Chunk<Tag>>,
    /// The offset of the next chunk.
    offset: u64,
    /// The bytes of the next chunk that were read so far.
    partial: Vec<u8>,
    /// The highest id among the peer's requests.
    newest_request: UniqueId,
    /// The highest offset for which the peer has waited. Chunks are read up to there.
    requested_offset: u64,
    /// The time of the next attempt to read, while the peer waits for a chunk.
    read_at: Option<Time>,
}

impl Upload {
    fn failed(now: Time) -> Self {
        Self { asked_at: None, source: None, expires_at: now.plus(FAILURE_PAUSE) }
    }

    fn tag(&self) -> Option<Tag> {
        self.source.as_ref().map(|source| source.tag)
    }

    pub(super) fn deadline(&self) -> Time {
        self.source.as_ref().and_then(|source| source.read_at).unwrap_or(self.expires_at)
    }
}

impl Source {
    fn new(tag: Tag, data: Box<dyn Read + Send>) -> Self {
        Self {
            tag,
            data,
            latest: VecDeque::new(),
            offset: 0,
            partial: Vec::new(),
            newest_request: UniqueId::default(),
            requested_offset: 0,
            read_at: None,
        }
    }

    /// Returns whether a chunk at `offset` is yet to be read, and lies within the peer's window.
    fn can_read_ahead_to(&self, offset: u64) -> bool {
        let window = self.offset..self.offset + (MAX_WINDOW * CHUNK_BYTES) as u64;
        let has_more = self.latest.back().is_none_or(|chunk| chunk.total == UNKNOWN_SIZE);
        window.contains(&offset) && has_more
    }

    /// Reads the next chunk, and one more byte to tell whether the chunk is the last.
    fn read_chunk(&mut self) -> io::Result<Chunk<Tag>> {
        let missing = CHUNK_BYTES + 1 - self.partial.len();
        self.data.by_ref().take(missing as u64).read_to_end(&mut self.partial)?;

        let rest = self.partial.split_off(self.partial.len().min(CHUNK_BYTES));
        let offset = self.offset;
        let bytes = mem::replace(&mut self.partial, rest);
        self.offset += bytes.len() as u64;
        let total = if self.partial.is_empty() { self.offset } else { UNKNOWN_SIZE };
        let chunk = Chunk { tag: self.tag, offset, total, bytes: bytes.into() };

        self.latest.drain(..self.latest.len().saturating_sub(MAX_WINDOW - 1));
        self.latest.push_back(chunk.clone());

        // Reading pauses until the peer asks for more.
        if total != UNKNOWN_SIZE || self.offset > self.requested_offset {
            self.read_at = None;
        }
        Ok(chunk)
    }
}

impl<C> RawNode<C> {
    /// Asks the program for a snapshot, or offers the one that it has supplied.
    pub(super) fn on_snapshot_wanted(&mut self, now: Time, by: NodeId, beyond: Slot) {
        if self.core().lacks_snapshot() {
            self.send(by, Body::Snapshot(Transfer::Offer(None)));
            return;
        }

        let expires_at = now.plus(IDLE_TIMEOUT);
        let Some(upload) = self.uploads.get_mut(&by) else {
            self.uploads.insert(by, Upload { asked_at: Some(now), source: None, expires_at });
            self.hold_log(by);
            self.events.push_back(Event::SnapshotRequested { by });
            let sentence =
                format!("asks its program for a snapshot, because {by} lacks compacted commands");
            self.notice(Level::INFO, sentence);
            return;
        };
        let Some(asked_at) = upload.asked_at else {
            // The last upload has just failed, so the peer should try another node.
            self.send(by, Body::Snapshot(Transfer::Offer(None)));
            return;
        };

        upload.expires_at = expires_at;
        match upload.tag() {
            Some(tag) if slot_of(tag.index) > beyond => {
                self.send(by, Body::Snapshot(Transfer::Offer(Some(tag))));
            }
            Some(_) => self.fail_upload(by, "the snapshot is older than the receiver's state"),
            None if now.since(asked_at) < PROGRAM_TIMEOUT => {}
            None => {
                self.fail_upload(by, "the program has not called `send_snapshot` in ten minutes");
            }
        }
    }

    /// Takes the program's snapshot if the peer still waits for one.
    pub(super) fn start_upload(&mut self, to: NodeId, index: u64, data: Box<dyn Read + Send>) {
        let tag = Tag { index, sender: self.config().me, upload: self.next_id() };
        if let Some(upload) = self.uploads.get_mut(&to)
            && upload.asked_at.is_some()
            && upload.source.is_none()
        {
            upload.source = Some(Source::new(tag, data));
            self.send(to, Body::Snapshot(Transfer::Offer(Some(tag))));
        }
    }

    /// Sends a chunk again if it was read lately, or else lets `tick_uploads` read up to the chunk.
    pub(super) fn on_chunk_request(
        &mut self,
        now: Time,
        from: NodeId,
        id: UniqueId,
        ChunkRequest { tag, offset }: ChunkRequest<Tag>,
    ) {
        let upload = self.uploads.get_mut(&from).filter(|upload| upload.tag() == Some(tag));
        let Some(Upload { source: Some(source), expires_at, .. }) = upload else {
            let reason = "the sender has restarted, or has given this snapshot up".to_owned();
            self.send(from, Body::Snapshot(Transfer::Gone { tag, reason }));
            return;
        };

        *expires_at = now.plus(IDLE_TIMEOUT);
        source.newest_request = source.newest_request.max(id);

        if let Some(chunk) = source.latest.iter().find(|chunk| chunk.offset == offset).cloned() {
            self.send(from, Body::Snapshot(Transfer::Chunk(chunk)));
        } else if offset < source.offset && id == source.newest_request {
            // The chunk is no longer kept, and cannot be read again. This is the peer's newest request
            // and not a delayed one, so the peer has started over.
            self.fail_upload(from, "the receiver has started over");
        } else if source.can_read_ahead_to(offset) {
            source.requested_offset = source.requested_offset.max(offset);
            source.read_at = Some(Time::ZERO);
        }
    }

    /// Drops the idle uploads, and reads and sends the chunks for which peers wait.
    pub(super) fn tick_uploads(&mut self, now: Time, turn_start: Time) {
        self.uploads.retain(|_, upload| upload.expires_at > turn_start);

        while let Some((&to, Upload { source: Some(source), .. })) =
            self.uploads.iter_mut().find(|(_, upload)| upload.deadline() <= turn_start)
        {
            match source.read_chunk() {
                Ok(chunk) => self.send(to, Body::Snapshot(Transfer::Chunk(chunk))),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    source.read_at = Some(now.plus(READ_INTERVAL));
                }
                Err(error) => {
                    self.fail_upload(to, &format!("reading the snapshot has failed: {error}"));
                }
            }
        }
    }

    /// Drops a snapshot that the peer's program has refused, so that it is not sent again from the cache.
    pub(super) fn on_snapshot_refused(&mut self, by: NodeId, tag: Tag, reason: &str) {
        // The upload may have expired while the peer was checking the snapshot.
        if self.uploads.get(&by).is_none_or(|upload| upload.tag() == Some(tag)) {
            self.end_upload(by);
            let sentence = format!("has sent a snapshot that {by} refuses: {}", shorten(reason));
            self.notice(Level::WARN, sentence);
        }
    }

    /// Ends the upload to `to`, and tells both operators why.
    fn fail_upload(&mut self, to: NodeId, reason: &str) {
        let reason = shorten(reason);
        self.notice(Level::WARN, format!("cannot send a snapshot to {to}: {reason}"));
        if let Some(tag) = self.uploads.get(&to).and_then(Upload::tag) {
            self.send(to, Body::Snapshot(Transfer::Gone { tag, reason }));
        }
        self.end_upload(to);
    }

    /// Ends the upload to `to` and its hold on the log, and refers that peer to other nodes for a while.
    pub(super) fn end_upload(&mut self, to: NodeId) {
        self.uploads.insert(to, Upload::failed(self.now));
        self.release_log(to);
    }
}
