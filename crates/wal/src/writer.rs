//! Group commit, segment rotation and space reclamation.
//!
//! **A record is reported durable only after its sync succeeded, and a failed sync is never
//! retried.** The writer combines the queued records into one write and one sync, and then reports
//! them. At most one batch is unsynced at a time. `log.rs` runs the writer on a thread, or inline
//! for simulations.
//!
//! Each frame gets a *frame number*. It also carries the *durable mark*, the highest synced frame
//! number, by which recovery tells corruption from a torn write.
//!
//! The oldest segment is released once the truncation of all its records is durable.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::time::{Duration, Instant};

use crate::config::LOW_SPACE_SEGMENTS;
use crate::format::{
    FRAME_HEADER_LEN, FrameHeader, FrameKind, SEGMENT_HEADER_LEN, Seal, SegmentHeader, padded_len,
    peek_payload_len, segment_name,
};
use crate::production::identity::DiskIdentity;
use crate::production::segment_pool::{FreeSegment, LiveSegment, SegmentPool};
use crate::production::space::Space;
use crate::shared::{Shared, WriterCommand};
use crate::{Config, disk};

/// Maximum capacity, in bytes, that the write buffer keeps between batches.
const MAX_RETAINED_BUFFER: usize = 4 << 20;

/// A frame without a payload: only space for its header.
const EMPTY_FRAME: [u8; FRAME_HEADER_LEN] = [0; FRAME_HEADER_LEN];

/// The place and the first frame header of a batch that was written.
pub(crate) struct WrittenBatch {
    segment: u64,
    offset: u64,
    first_header: [u8; FRAME_HEADER_LEN],
}

/// The writer of one log.
pub(crate) struct Writer {
    pub(crate) shared: Arc<Shared>,
    pub(crate) config: Config,
    pub(crate) identity: DiskIdentity,
    /// LSN that the next record gets.
    pub(crate) next_lsn: u64,
    /// LSN of the first record that is not truncated.
    pub(crate) first_needed: u64,
    /// Latest `first_needed` that was added to the log, possibly unsynced.
    pub(crate) logged_first_needed: u64,
    /// Latest `first_needed` that was synced.
    pub(crate) durable_first_needed: u64,
    /// Oldest first; the last one is written to. Never empty.
    pub(crate) segments: VecDeque<LiveSegment>,
    pub(crate) pool: SegmentPool,
    /// Offset of the next write in the current segment.
    pub(crate) offset: usize,
    /// Frames that are not written yet.
    pub(crate) buffer: Vec<u8>,
    /// Number of the last frame, which may still be in `buffer`.
    pub(crate) last_frame: u64,
    /// Header checksum of the last frame.
    pub(crate) prev_checksum: u32,
    /// The highest frame number that is synced.
    pub(crate) durable_mark: u64,
    /// Whether some record is not covered by a durable mark on disk, or a truncation is not yet
    /// logged.
    pub(crate) needs_mark: bool,
    /// Whether the disk has no space for [`LOW_SPACE_SEGMENTS`] further segments. The pool then keeps
    /// as few as it can.
    pub(crate) is_space_low: bool,
    /// Up to three batches that [`check_files`](Self::check_files) reads back: the last batch before
    /// the previous check, the first batch after that check, and the latest batch.
    pub(crate) recent_batches: Vec<WrittenBatch>,
}

impl Writer {
    /// Executes `batch` with one write and one sync, unless a segment fills up. On an error,
    /// poisons (permanently fails) the log and returns `false`.
    pub(crate) fn write_batch(&mut self, batch: &mut Vec<WriterCommand>) -> bool {
        let result = self.try_write_batch(batch);
        self.finish(result)
    }

    fn try_write_batch(&mut self, batch: &mut Vec<WriterCommand>) -> io::Result<()> {
        for command in batch.drain(..) {
            match command {
                WriterCommand::Append { frames } => {
                    self.append(&frames)?;
                    self.shared.recycle_buffer(frames);
                }
                WriterCommand::Truncate { first_needed } => self.truncate_prefix(first_needed),
                WriterCommand::Rotate => {
                    self.flush()?;
                    self.rotate(0)?;
                }
                WriterCommand::FlushMark => self.try_flush_mark()?,
            }
        }

        // A truncation is not worth a sync of its own. It waits for records, or for the idle mark.
        if !self.buffer.is_empty() {
            self.buffer_truncation()?;
            self.flush()?;
        }
        self.release_unneeded_segments();
        Ok(())
    }

    /// Writes and syncs the buffer, then reports its records as durable. Does nothing if it is empty.
    ///
    /// Only a successful sync advances `durable_mark` to `last_frame` and `durable_first_needed` to
    /// `logged_first_needed`, and leads to [`consume_buffer`](Self::consume_buffer) and
    /// [`report_durable`](Self::report_durable). An error is returned without a retry.
    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }

        let started = Instant::now();
        let file = self.current().file.clone();
        file.write_at(self.offset as u64, &self.buffer)?;
        file.sync()?;
        self.consume_buffer(started.elapsed());

        self.durable_mark = self.last_frame;
        self.durable_first_needed = self.logged_first_needed;
        self.report_durable();
        Ok(())
    }

    /// Moves `offset` past the buffer and empties it. Writing and syncing it took `elapsed`.
    fn consume_buffer(&mut self, elapsed: Duration) {
        self.shared.counters.record_sync(elapsed);

        // The first two entries stay, and the last entry is always the latest batch.
        self.recent_batches.truncate(2);
        self.recent_batches.push(WrittenBatch {
            segment: self.current().number,
            offset: self.offset as u64,
            first_header: *self.buffer.first_chunk().expect("a frame begins with its header"),
        });

        self.offset += self.buffer.len();
        self.buffer.clear();
        if self.buffer.capacity() > MAX_RETAINED_BUFFER {
            self.buffer = Vec::new();
        }
    }

    /// Writes the durable mark and a pending truncation, if needed. Returns `false` on an error.
    pub(crate) fn flush_mark(&mut self) -> bool {
        let result = self.try_flush_mark();
        self.finish(result)
    }

    /// Returns whether `flush_mark` would write anything.
    pub(crate) fn needs_mark(&self) -> bool {
        self.needs_mark
    }

    /// Poisons the log on an error, and wakes a blocked log. Returns whether `result` is `Ok`.
    fn finish(&mut self, result: io::Result<()>) -> bool {
        if let Err(error) = &result {
            self.shared.poison(error);
        }
        self.shared.counters.segments.store(self.segments.len() as u64, Relaxed);
        self.shared.wake_if_blocked();
        result.is_ok()
    }

    /// If `needs_mark` is set, syncs a [pending truncation](Self::buffer_truncation) and a
    /// [mark](Self::buffer_mark), clears the flag and releases the unneeded segments.
    ///
    /// The mark covers all appended records, including those that are still in the buffer. It need
    /// not cover the truncation, whose loss only brings old records back.
    fn try_flush_mark(&mut self) -> io::Result<()> {
        if !self.needs_mark {
            return Ok(());
        }

        // A mark covers only synced records, so the buffered records are synced first.
        self.flush()?;
        self.buffer_truncation()?;
        self.buffer_mark()?;
        self.flush()?;

        self.needs_mark = false;
        self.release_unneeded_segments();
        Ok(())
    }

    /// Buffers a frame that carries only the durable mark.
    fn buffer_mark(&mut self) -> io::Result<()> {
        self.buffer_frame(FrameKind::Mark, 0, &EMPTY_FRAME)
    }

    /// Assigns LSNs to submitted frames and buffers them.
    fn append(&mut self, frames: &[u8]) -> io::Result<()> {
        let mut remaining = frames;
        while !remaining.is_empty() {
            let frame_len = FRAME_HEADER_LEN + padded_len(peek_payload_len(remaining) as usize);
            let (frame, following) = remaining.split_at(frame_len);
            self.buffer_frame(FrameKind::Data, self.next_lsn, frame)?;

            // The record counts only now. If `buffer_frame` has flushed the earlier records to begin
            // a new segment, that flush must not report this record.
            self.next_lsn += 1;
            self.shared.counters.records.fetch_add(1, Relaxed);
            remaining = following;
        }
        Ok(())
    }

    /// Completes a frame's header and buffers it, rotating first if the segment is full. The header
    /// must already hold the payload length.
    fn buffer_frame(&mut self, kind: FrameKind, lsn: u64, frame: &[u8]) -> io::Result<()> {
        // The segment keeps the space for its seal.
        let needed = frame.len() + FRAME_HEADER_LEN;
        if self.offset + self.buffer.len() + needed > self.current().len as usize {
            self.flush()?;
            self.rotate(needed)?;
        }

        let header = FrameHeader {
            payload_crc: crc32c::crc32c(&frame[FRAME_HEADER_LEN..]),
            len: peek_payload_len(frame),
            kind,
            prev_checksum: self.prev_checksum,
            lsn,
            frame_number: self.last_frame + 1,
            segment: self.current().number,
            durable_mark: self.durable_mark,
        };
        let start = self.buffer.len();
        self.buffer.extend_from_slice(frame);
        self.prev_checksum = header.encode(&mut self.buffer[start..]);
        self.last_frame += 1;

        if kind != FrameKind::Mark {
            self.needs_mark = true;
        }
        Ok(())
    }

    /// Forgets the records below `first_needed`. The truncation is logged later, by
    /// [`buffer_truncation`](Self::buffer_truncation) or in the header of the next segment.
    fn truncate_prefix(&mut self, first_needed: u64) {
        // Records that were not yet appended cannot be truncated.
        let first_needed = first_needed.min(self.next_lsn);
        if first_needed > self.first_needed {
            self.first_needed = first_needed;
            self.needs_mark = true;
        }
    }

    /// Buffers a `Truncate` frame if the latest truncation is not yet logged.
    fn buffer_truncation(&mut self) -> io::Result<()> {
        if self.logged_first_needed < self.first_needed {
            self.buffer_frame(FrameKind::Truncate, self.first_needed, &EMPTY_FRAME)?;
            self.logged_first_needed = self.first_needed;
        }
        Ok(())
    }

    /// Reports all appended records as durable, and wakes the log's task if that is news.
    fn report_durable(&self) {
        let durable_lsn = self.next_lsn - 1;
        if self.shared.durable_lsn.swap(durable_lsn, Release) < durable_lsn {
            self.shared.wake();
        }
    }

    /// Starts a new segment with space for at least `needed` bytes. Its header is synced after
    /// all earlier records, and then the old segment is sealed, before any later record.
    fn rotate(&mut self, needed: usize) -> io::Result<()> {
        assert!(self.buffer.is_empty(), "flush before rotating");

        let FreeSegment { number, len, file } =
            self.pool.take((SEGMENT_HEADER_LEN + needed) as u64)?;
        let header = self.segment_header(number, len);
        file.write_at(0, &header.encode())?;
        file.sync()?;

        let old = self.current();
        Seal::new(old.number, self.offset, self.last_frame, self.prev_checksum)
            .write(&*old.file)?;

        // The synced header includes the latest truncation.
        self.logged_first_needed = self.first_needed;
        self.durable_first_needed = self.first_needed;

        self.offset = SEGMENT_HEADER_LEN;
        self.segments.push_back(LiveSegment { number, len, file, first_lsn: header.first_lsn });
        self.pool.replenish();
        Ok(())
    }

    /// Returns the header for an empty segment that follows the current one.
    pub(crate) fn segment_header(&self, segment: u64, len: u64) -> SegmentHeader {
        SegmentHeader {
            disk: self.identity.disk,
            node: self.identity.node,
            segment,
            previous_segment: self.segments.back().map_or(0, |live| live.number),
            oldest_segment: self.segments.front().map_or(segment, |live| live.number),
            first_frame: self.last_frame + 1,
            prev_checksum: self.prev_checksum,
            incarnation: self.identity.incarnation,
            len,
            first_lsn: self.next_lsn,
            first_needed: self.first_needed,
            durable_mark: self.durable_mark,
        }
    }

    /// Checks that a restart would find what was written. If not, poisons the log and returns
    /// `false`.
    pub(crate) fn check_files(&mut self) -> bool {
        let result = self.pool.disk.check_files().and_then(|()| self.check_contents());
        self.finish(result)
    }

    /// Detects a segment that was overwritten in place, as `cp` does. Reading back the latest batch
    /// is not enough, because it may have been written into the copy.
    fn check_contents(&mut self) -> io::Result<()> {
        for batch in &self.recent_batches {
            let Some(segment) = self.segments.iter().find(|live| live.number == batch.segment)
            else {
                continue;
            };
            let mut found = [0; FRAME_HEADER_LEN];
            match segment.file.read_at(batch.offset, &mut found) {
                Ok(()) if found == batch.first_header => {}
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
                // The file holds other bytes, or has become shorter.
                _ => return Err(disk::replaced(&segment_name(batch.segment))),
            }
        }

        // Keep only the latest batch, which the next check reads again.
        let older_count = self.recent_batches.len().saturating_sub(1);
        self.recent_batches.drain(..older_count);
        Ok(())
    }

    fn current(&self) -> &LiveSegment {
        self.segments.back().expect("a segment is always in use")
    }
}

// Space reclamation.
impl Writer {
    /// Measures and publishes the disk's [`Space`], and retries a preallocation that failed on a
    /// full disk.
    pub(crate) fn measure_space(&mut self) {
        let Some(usage) = self.pool.disk.usage() else { return };
        let segment_bytes = self.config.segment_bytes;
        self.is_space_low = usage.free_bytes / segment_bytes < LOW_SPACE_SEGMENTS;

        let live_bytes = self.segments.iter().map(|live| live.len).sum();
        let unwritten_bytes = self.current().len - self.offset as u64;
        self.shared.set_space(Space::new(&usage, segment_bytes, live_bytes, unwritten_bytes));

        if usage.free_bytes >= self.pool.next_len() {
            self.pool.replenish();
        }
    }

    /// [Releases](SegmentPool::release) segments to the pool, oldest first, up to the first that is
    /// current or has a needed record. A segment's records end before the `first_lsn` of the
    /// following segment.
    ///
    /// Only a durable truncation counts. Otherwise recovery could expect a record whose segment was
    /// already recycled.
    fn release_unneeded_segments(&mut self) {
        while let Some(following) = self.segments.get(1) {
            let is_needed = self.durable_first_needed < following.first_lsn;
            if is_needed {
                break;
            }

            let released = self.segments.pop_front().expect("there are at least two segments");
            self.pool.release(released, self.is_space_low);
        }
    }
}
