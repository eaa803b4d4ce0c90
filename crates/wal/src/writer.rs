//! Group commit, segment rotation and space reclamation.
//!
//! **A record is reported durable only after its sync succeeded, and a failed sync is never
//! retried.** The writer combines the queued records of all streams into one write and one sync,
//! then notifies the streams. At most one batch is unsynced at a time. `log.rs` runs the writer on a
//! thread, or inline for simulations.
//!
//! Each record gets an LSN within its stream and a *position* across all streams. It also carries
//! the *durable mark*, the highest synced position, by which recovery tells corruption from a torn
//! write.
//!
//! The oldest segment is released once all its records are truncated. If there are too many
//! segments, *compaction* copies its live records to the end of the log, so that an idle stream
//! cannot pin it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::time::{Duration, Instant};

use crate::format::{
    RECORD_HEADER_LEN, RecordHeader, RecordKind, SEGMENT_HEADER_LEN, SegmentHeader, StreamBounds,
    padded_len, peek_payload_len, segment_name,
};
use crate::production::identity::DiskIdentity;
use crate::production::segment_pool::{FreeSegment, LiveSegment, SegmentPool};
use crate::production::space::Space;
use crate::shared::{Shared, WriterCommand};
use crate::{Config, disk};

/// Maximum capacity, in bytes, that the write buffer keeps between batches.
const MAX_RETAINED_BUFFER: usize = 4 << 20;

/// The frame of a record without a payload: only space for its header.
const EMPTY_FRAME: [u8; RECORD_HEADER_LEN] = [0; RECORD_HEADER_LEN];

/// The writer's state for one stream.
#[derive(Default)]
pub(crate) struct StreamState {
    /// LSN of the first record that is not truncated.
    pub(crate) first_needed: u64,
    /// Zero until the stream's first record is appended.
    pub(crate) next_lsn: u64,
    /// Latest `first_needed` that was added to the log, possibly unsynced.
    pub(crate) logged_first_needed: u64,
    /// Latest `first_needed` that was synced.
    pub(crate) durable_first_needed: u64,
    /// Payload lengths of the records from `first_needed` on.
    pub(crate) lengths: VecDeque<u32>,
    /// Sum of `lengths`.
    pub(crate) live_bytes: u64,
}

/// The place and the first record header of a batch that was written.
pub(crate) struct WrittenBatch {
    segment: u64,
    offset: u64,
    first_header: [u8; RECORD_HEADER_LEN],
}

/// The writer of one log.
pub(crate) struct Writer {
    pub(crate) shared: Arc<Shared>,
    pub(crate) config: Config,
    pub(crate) identity: DiskIdentity,
    pub(crate) streams: Vec<StreamState>,
    /// Oldest first; the last one is written to. Never empty.
    pub(crate) segments: VecDeque<LiveSegment>,
    pub(crate) pool: SegmentPool,
    /// Offset of the next write in the current segment.
    pub(crate) offset: usize,
    /// Framed records that are not written yet.
    pub(crate) buffer: Vec<u8>,
    /// Position of the last record, which may still be in `buffer`.
    pub(crate) position: u64,
    /// Header checksum of the last record.
    pub(crate) prev_checksum: u32,
    /// The highest position that is synced.
    pub(crate) durable_mark: u64,
    /// Whether some record is not covered by a durable mark on disk, or a truncation is not yet
    /// logged.
    pub(crate) needs_mark: bool,
    /// Streams with records in the current batch.
    pub(crate) streams_to_notify: Vec<u32>,
    /// Whether the disk has no space for [`Config::max_segments`] further segments. The log then
    /// keeps as few as it can.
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
                WriterCommand::Append { stream, frames } => {
                    self.append(stream, &frames)?;
                    self.shared.recycle_buffer(stream, frames);
                }
                WriterCommand::Truncate { stream, first_needed } => {
                    self.truncate_prefix(stream, first_needed);
                }
                WriterCommand::Rotate => {
                    self.flush()?;
                    self.rotate(0)?;
                }
                WriterCommand::FlushMark => self.try_flush_mark()?,
            }
        }

        // A truncation is not worth a sync of its own. It waits for records, or for the idle mark.
        if !self.buffer.is_empty() {
            self.buffer_truncations()?;
            self.flush()?;
        }
        self.reclaim()
    }

    /// Writes and syncs the buffer, then reports its records as durable. Does nothing if it is empty.
    ///
    /// Only a successful sync advances the durable mark and each stream's `durable_first_needed`,
    /// and leads to [`consume_buffer`](Self::consume_buffer) and
    /// [`notify_streams`](Self::notify_streams). An error is returned without a retry.
    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }

        let started = Instant::now();
        let file = self.current().file.clone();
        file.write_at(self.offset as u64, &self.buffer)?;
        file.sync()?;
        self.consume_buffer(started.elapsed());

        self.durable_mark = self.position;
        for state in &mut self.streams {
            state.durable_first_needed = state.logged_first_needed;
        }
        self.notify_streams();
        Ok(())
    }

    /// Moves `offset` past the buffer and empties it. Writing and syncing it took `elapsed`.
    fn consume_buffer(&mut self, elapsed: Duration) {
        self.shared.counters.record_sync(elapsed);

        // This batch replaces the third entry, so that the third entry is always the latest batch.
        self.recent_batches.truncate(2);
        self.recent_batches.push(WrittenBatch {
            segment: self.current().number,
            offset: self.offset as u64,
            first_header: *self.buffer.first_chunk().expect("a record begins with its header"),
        });

        self.offset += self.buffer.len();
        self.buffer.clear();
        if self.buffer.capacity() > MAX_RETAINED_BUFFER {
            self.buffer = Vec::new();
        }
    }

    /// Writes the durable mark and pending truncations, if needed. Returns `false` on an error.
    pub(crate) fn flush_mark(&mut self) -> bool {
        let result = self.try_flush_mark();
        self.finish(result)
    }

    /// Returns whether `flush_mark` would write anything.
    pub(crate) fn needs_mark(&self) -> bool {
        self.needs_mark
    }

    /// Poisons the log on an error, and wakes blocked streams. Returns whether `result` is `Ok`.
    fn finish(&mut self, result: io::Result<()>) -> bool {
        if let Err(error) = &result {
            self.shared.poison(error);
        }
        self.shared.counters.segments.store(self.segments.len() as u64, Relaxed);
        self.shared.wake_blocked_streams();
        result.is_ok()
    }

    /// If `needs_mark` is set, syncs the pending truncations and a [mark](Self::buffer_mark), clears
    /// the flag and [reclaims](Self::reclaim) space.
    ///
    /// The mark covers all appended records, including those that are still in the buffer.
    fn try_flush_mark(&mut self) -> io::Result<()> {
        if !self.needs_mark {
            return Ok(());
        }

        // A mark covers only synced records, so the buffered records are synced first.
        self.flush()?;
        self.buffer_truncations()?;
        self.buffer_mark()?;
        self.flush()?;

        self.needs_mark = false;
        self.reclaim()
    }

    /// Buffers a record that carries only the durable mark. The record belongs to no stream, so its
    /// stream id and its LSN are zero.
    fn buffer_mark(&mut self) -> io::Result<()> {
        self.buffer_record(RecordKind::Mark, 0, 0, &EMPTY_FRAME)
    }

    /// Assigns LSNs to a stream's submitted frames and buffers them.
    fn append(&mut self, stream: u32, frames: &[u8]) -> io::Result<()> {
        let mut remaining = frames;
        while !remaining.is_empty() {
            let frame_len = RECORD_HEADER_LEN + padded_len(peek_payload_len(remaining) as usize);
            let (frame, following) = remaining.split_at(frame_len);
            self.append_frame(stream, frame)?;
            remaining = following;
        }

        self.shared.set_live_bytes(stream, self.streams[stream as usize].live_bytes);
        if !self.streams_to_notify.contains(&stream) {
            self.streams_to_notify.push(stream);
        }
        Ok(())
    }

    /// Buffers one submitted frame as the stream's next record.
    fn append_frame(&mut self, stream: u32, frame: &[u8]) -> io::Result<()> {
        let state = &mut self.streams[stream as usize];
        if state.next_lsn == 0 {
            state.first_needed = 1;
            state.next_lsn = 1;
            state.logged_first_needed = 1;
        }
        let lsn = state.next_lsn;
        self.buffer_record(RecordKind::Data, stream, lsn, frame)?;

        // The record counts only now. If `buffer_record` has begun a new segment, the header of
        // that segment must not include the record.
        let len = peek_payload_len(frame);
        let state = &mut self.streams[stream as usize];
        state.next_lsn += 1;
        state.lengths.push_back(len);
        state.live_bytes += u64::from(len);
        self.shared.counters.records.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Completes a frame's header and buffers it, rotating first if the segment is full. The header
    /// must already hold the payload length.
    fn buffer_record(
        &mut self,
        kind: RecordKind,
        stream: u32,
        lsn: u64,
        frame: &[u8],
    ) -> io::Result<()> {
        if self.offset + self.buffer.len() + frame.len() > self.current().len as usize {
            self.flush()?;
            self.rotate(frame.len())?;
        }

        let header = RecordHeader {
            payload_crc: crc32c::crc32c(&frame[RECORD_HEADER_LEN..]),
            len: peek_payload_len(frame),
            kind,
            stream,
            prev_checksum: self.prev_checksum,
            lsn,
            position: self.position + 1,
            segment: self.current().number,
            durable_mark: self.durable_mark,
        };
        let start = self.buffer.len();
        self.buffer.extend_from_slice(frame);
        self.prev_checksum = header.encode(&mut self.buffer[start..]);
        self.position += 1;

        if kind != RecordKind::Mark {
            self.needs_mark = true;
        }
        if kind == RecordKind::Data {
            let highest = self.current_mut().highest_lsns.entry(stream).or_default();
            *highest = (*highest).max(lsn);
        }
        Ok(())
    }

    /// Forgets a stream's records below `first_needed`. The truncation is logged later, by
    /// [`buffer_truncations`](Self::buffer_truncations) or in the header of the next segment.
    fn truncate_prefix(&mut self, stream: u32, first_needed: u64) {
        let state = &mut self.streams[stream as usize];
        // Records that were not yet appended cannot be truncated.
        let first_needed = first_needed.min(state.next_lsn);
        while state.first_needed < first_needed {
            let len = state.lengths.pop_front().expect("every live record has a length");
            state.live_bytes -= u64::from(len);
            state.first_needed += 1;
            self.needs_mark = true;
        }
        self.shared.set_live_bytes(stream, state.live_bytes);
    }

    /// Buffers a `Truncate` record for each truncation that is not yet logged.
    fn buffer_truncations(&mut self) -> io::Result<()> {
        for stream in 0..self.streams.len() {
            let state = &mut self.streams[stream];
            if state.logged_first_needed < state.first_needed {
                let first_needed = state.first_needed;
                state.logged_first_needed = first_needed;
                self.buffer_record(
                    RecordKind::Truncate,
                    stream as u32,
                    first_needed,
                    &EMPTY_FRAME,
                )?;
            }
        }
        Ok(())
    }

    /// Publishes the durable LSN of each stream in the batch.
    fn notify_streams(&mut self) {
        for stream in self.streams_to_notify.drain(..) {
            let durable_lsn = self.streams[stream as usize].next_lsn - 1;
            let shared_stream = &self.shared.streams[stream as usize];
            shared_stream.durable_lsn.store(durable_lsn, Release);
            shared_stream.wake();
        }
    }

    /// Starts a new segment with space for at least `frame_len` bytes. Its header is synced after
    /// all earlier records and before any later one.
    fn rotate(&mut self, frame_len: usize) -> io::Result<()> {
        assert!(self.buffer.is_empty(), "flush before rotating");

        let FreeSegment { number, len, file } =
            self.pool.take((SEGMENT_HEADER_LEN + frame_len) as u64)?;
        let first_position = self.position + 1;
        let header = self.segment_header(number, len, first_position, self.prev_checksum);
        file.write_at(0, &header.encode())?;
        file.sync()?;

        // The synced header includes every stream's truncation.
        for state in &mut self.streams {
            state.logged_first_needed = state.first_needed;
            state.durable_first_needed = state.first_needed;
        }

        self.offset = SEGMENT_HEADER_LEN;
        self.segments.push_back(LiveSegment {
            number,
            len,
            file,
            first_position,
            highest_lsns: BTreeMap::new(),
        });
        self.pool.replenish();
        Ok(())
    }

    /// Returns the header for a segment that follows the current one.
    pub(crate) fn segment_header(
        &self,
        segment: u64,
        len: u64,
        first_position: u64,
        prev_checksum: u32,
    ) -> SegmentHeader {
        SegmentHeader {
            disk: self.identity.disk,
            node: self.identity.node,
            segment,
            previous_segment: self.segments.back().map_or(0, |live| live.number),
            oldest_segment: self.segments.front().map_or(segment, |live| live.number),
            first_position,
            prev_checksum,
            incarnation: self.identity.incarnation,
            len,
            streams: self
                .streams
                .iter()
                .map(|state| StreamBounds {
                    first_needed: state.first_needed,
                    next_lsn: state.next_lsn,
                })
                .collect(),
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
            let mut found = [0; RECORD_HEADER_LEN];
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

    fn current_mut(&mut self) -> &mut LiveSegment {
        self.segments.back_mut().expect("a segment is always in use")
    }

    /// Returns the error for corruption found during compaction.
    fn corrupt_segment(number: u64) -> io::Error {
        let name = segment_name(number);
        io::Error::new(io::ErrorKind::InvalidData, format!("{name} was corrupted while in use"))
    }
}

// Space reclamation.
impl Writer {
    /// Measures and publishes the disk's [`Space`], and retries a preallocation that failed on a
    /// full disk.
    pub(crate) fn measure_space(&mut self) {
        let Some(usage) = self.pool.disk.usage() else { return };
        let Config { segment_bytes, max_segments, .. } = self.config;
        self.is_space_low = usage.free_bytes / segment_bytes < max_segments as u64;

        let live_bytes = self.segments.iter().map(|live| live.len).sum();
        let unwritten_bytes = self.current().len - self.offset as u64;
        self.shared.set_space(Space::new(&usage, segment_bytes, live_bytes, unwritten_bytes));

        if usage.free_bytes >= self.pool.next_len() {
            self.pool.replenish();
        }
    }

    /// Releases unneeded segments, and compacts while too many remain and compaction saves space.
    fn reclaim(&mut self) -> io::Result<()> {
        self.release_unneeded_segments();

        let max_segments = if self.is_space_low { 2 } else { self.config.max_segments };
        // Compact each segment at most once. Further rounds would only copy the copies.
        for _ in 0..self.segments.len() {
            if self.segments.len() <= max_segments || !self.is_worth_compacting() {
                break;
            }
            self.compact_oldest_segment()?;
            self.release_unneeded_segments();
        }
        Ok(())
    }

    /// Releases segments to the pool, oldest first, up to the first that is current or has a needed
    /// record.
    ///
    /// Only durable truncations count. Otherwise recovery could expect a record whose segment was
    /// already recycled.
    fn release_unneeded_segments(&mut self) {
        while self.segments.len() > 1 {
            let oldest = &self.segments[0];
            let is_needed = oldest.highest_lsns.iter().any(|(stream, highest)| {
                self.streams[*stream as usize].durable_first_needed <= *highest
            });
            if is_needed {
                break;
            }

            let released = self.segments.pop_front().expect("there are at least two segments");
            self.pool.release(released, self.is_space_low);
        }
    }

    /// Returns whether less than half of the log is live, so that compaction frees more than it
    /// writes.
    fn is_worth_compacting(&self) -> bool {
        // Each record also needs a header and up to 8 bytes of padding.
        let live_bytes: u64 = self
            .streams
            .iter()
            .map(|state| state.live_bytes + (state.lengths.len() * (RECORD_HEADER_LEN + 8)) as u64)
            .sum();
        let capacity: u64 =
            self.segments.iter().map(|live| live.len - SEGMENT_HEADER_LEN as u64).sum();
        live_bytes * 2 < capacity
    }

    /// Copies the oldest segment's live records to the end of the log. Recovery uses the last copy.
    fn compact_oldest_segment(&mut self) -> io::Result<()> {
        let oldest = &self.segments[0];
        let number = oldest.number;
        let positions = oldest.first_position..self.segments[1].first_position;
        let highest_lsns = oldest.highest_lsns.clone();
        let mut bytes = vec![0; oldest.len as usize];
        oldest.file.read_at(0, &mut bytes)?;

        let mut offset = SEGMENT_HEADER_LEN;
        for position in positions {
            let remaining = &bytes[offset..];
            let header = match RecordHeader::decode(remaining) {
                Some((header, _)) if header.segment == number && header.position == position => {
                    header
                }
                _ => return Err(Self::corrupt_segment(number)),
            };
            let Some(frame) = remaining.get(..header.frame_len()) else {
                return Err(Self::corrupt_segment(number));
            };
            offset += frame.len();

            let is_live = header.kind == RecordKind::Data
                && highest_lsns.contains_key(&header.stream)
                && self.streams[header.stream as usize].first_needed <= header.lsn;
            if !is_live {
                continue;
            }
            // The copy gets a new checksum, which would hide damage to the payload.
            if crc32c::crc32c(&frame[RECORD_HEADER_LEN..]) != header.payload_crc {
                return Err(Self::corrupt_segment(number));
            }
            self.buffer_record(RecordKind::Data, header.stream, header.lsn, frame)?;
        }

        // The segment may be released only when the copies are durable, and so are the truncations
        // of the records that were not copied.
        self.buffer_truncations()?;
        self.flush()?;
        self.segments[0].highest_lsns.clear();
        Ok(())
    }
}
