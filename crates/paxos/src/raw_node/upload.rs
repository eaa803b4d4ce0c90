//! The sending side of a snapshot transfer.
//!
//! The sender reads a chunk when the peer asks for it, and keeps only that chunk, in case the peer
//! asks again.

use std::{
    io::{self, ErrorKind, Read},
    mem,
    time::Duration,
};

use protocol::{NodeId, Time};

use super::{RawNode, download::CHUNK_TIMEOUT};
use crate::{
    Event, SnapshotChunk,
    message::{Body, ChunkReply, UniqueId},
};

/// The maximum size of a chunk. At 4 Mbit/s it arrives before the peer asks for it again.
const MAX_CHUNK_BYTES: usize = 256 << 10;
/// The time between attempts to read from a source that returns `WouldBlock`.
const READ_INTERVAL: Duration = Duration::from_millis(5);
/// The time without a request from the peer after which its upload is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// This node's part in one peer's latest download.
pub(super) struct Upload {
    download: UniqueId,
    /// The offset that the peer has asked for.
    offset: u64,
    /// The answer for `offset`.
    reply: ChunkReply,
    /// The snapshot, from `send_snapshot` until its end or an error.
    source: Option<Source>,
    /// The time of the next attempt to read, while the peer waits for `source`.
    read_at: Option<Time>,
    /// The time at which the program was asked for the snapshot.
    asked_at: Time,
    expires_at: Time,
}

struct Source {
    id: UniqueId,
    index: u64,
    data: Box<dyn Read + Send>,
}

impl Upload {
    /// Takes the program's snapshot if the peer still waits for one.
    pub(super) fn start(&mut self, id: UniqueId, index: u64, data: Box<dyn Read + Send>) {
        if self.is_waiting_for_program() {
            self.source = Some(Source { id, index, data });
            self.read_at = Some(Time::ZERO);
        }
    }

    pub(super) fn deadline(&self) -> Time {
        self.read_at.unwrap_or(self.expires_at)
    }

    fn is_waiting_for_program(&self) -> bool {
        self.source.is_none() && matches!(self.reply, ChunkReply::Pending)
    }

    /// Returns whether this upload can serve `download`. A new download takes over a recent request
    /// to the program, so that the program does not prepare a second snapshot.
    fn can_serve(&self, now: Time, download: UniqueId) -> bool {
        download == self.download
            || (self.is_waiting_for_program() && now.since(self.asked_at) < CHUNK_TIMEOUT)
    }

    /// Returns the answer to a request for `offset`, or `None` if that request is outdated or the
    /// chunk is about to be read.
    fn on_fetch(&mut self, offset: u64) -> Option<ChunkReply> {
        match &self.reply {
            _ if offset < self.offset => None,
            reply if offset == self.offset => Some(reply.clone()),
            ChunkReply::Chunk { chunk, .. }
                if !chunk.is_last && offset == chunk.offset + chunk.data.len() as u64 =>
            {
                self.offset = offset;
                self.reply = ChunkReply::Pending;
                self.read_at = Some(Time::ZERO);
                None
            }
            _ => Some(ChunkReply::Failed),
        }
    }

    /// Reads the chunk for which the peer waits. Returns `None` if the source has no data yet.
    fn read(&mut self, now: Time) -> Option<ChunkReply> {
        let source = self.source.as_mut()?;
        self.reply = match source.read_chunk(self.offset) {
            Ok(chunk) => ChunkReply::Chunk { upload: source.id, chunk },
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.read_at = Some(now.plus(READ_INTERVAL));
                return None;
            }
            Err(_) => ChunkReply::Failed,
        };
        self.read_at = None;
        if !matches!(&self.reply, ChunkReply::Chunk { chunk, .. } if !chunk.is_last) {
            self.source = None;
        }
        Some(self.reply.clone())
    }
}

impl Source {
    fn read_chunk(&mut self, offset: u64) -> io::Result<SnapshotChunk> {
        let mut data = Vec::new();
        let is_last = match self.data.by_ref().take(MAX_CHUNK_BYTES as u64).read_to_end(&mut data) {
            Ok(length) => length < MAX_CHUNK_BYTES,
            Err(error) if error.kind() == ErrorKind::WouldBlock && !data.is_empty() => false,
            Err(error) => return Err(error),
        };
        Ok(SnapshotChunk { index: self.index, offset, data: data.into(), is_last })
    }
}

impl<C> RawNode<C> {
    pub(super) fn on_fetch_chunk(
        &mut self,
        now: Time,
        from: NodeId,
        download: UniqueId,
        offset: u64,
    ) {
        let expires_at = now.plus(IDLE_TIMEOUT);
        let reply = match self.uploads.get_mut(&from) {
            Some(upload) if download < upload.download => None,
            Some(upload) if upload.can_serve(now, download) => {
                upload.download = download;
                upload.expires_at = expires_at;
                upload.on_fetch(offset)
            }
            _ if offset > 0 => Some(ChunkReply::Failed),
            _ => {
                let (reply, source, read_at) = (ChunkReply::Pending, None, None);
                let upload =
                    Upload { download, offset, reply, source, read_at, asked_at: now, expires_at };
                self.uploads.insert(from, upload);
                self.events.push_back(Event::SnapshotRequested { by: from });
                Some(ChunkReply::Pending)
            }
        };
        if let Some(reply) = reply {
            self.send(from, Body::FetchChunkReply { download, reply });
        }
    }

    pub(super) fn tick_uploads(&mut self, now: Time, turn_start: Time) {
        let mut uploads = mem::take(&mut self.uploads);
        uploads.retain(|_, upload| upload.expires_at > turn_start);
        for (to, upload) in &mut uploads {
            if upload.deadline() <= turn_start
                && let Some(reply) = upload.read(now)
            {
                self.send(*to, Body::FetchChunkReply { download: upload.download, reply });
            }
        }
        self.uploads = uploads;
    }
}
