//! Space reclamation.

use std::io;

use super::Writer;
use crate::format::{RECORD_HEADER_LEN, RecordHeader, RecordKind, SEGMENT_HEADER_LEN};

impl Writer {
    /// Releases unneeded segments, and compacts while there are too many and it saves space.
    pub(super) fn reclaim(&mut self) -> io::Result<()> {
        self.release_unneeded_segments();
        // Compact each segment at most once. Further rounds would only copy the copies.
        for _ in 0..self.segments.len() {
            if self.segments.len() <= self.config.max_segments || !self.is_worth_compacting() {
                break;
            }
            self.compact_oldest_segment()?;
            self.release_unneeded_segments();
        }
        Ok(())
    }

    /// Releases the oldest segments while none of their records is needed.
    ///
    /// Only durable truncations count. Otherwise recovery could expect a record whose segment was
    /// already recycled.
    fn release_unneeded_segments(&mut self) {
        while self.segments.len() > 1 {
            let streams = &self.streams;
            let oldest = &self.segments[0];
            let is_needed = |(stream, highest): (&u32, &u64)| {
                streams[*stream as usize].durable_first_needed <= *highest
            };
            if oldest.highest_lsns.iter().any(is_needed) {
                break;
            }
            if let Some(old) = self.segments.pop_front() {
                self.pool.release(old.number, old.len, old.file);
            }
        }
    }

    /// Returns whether less than half of the log is live, so that compaction frees more than it
    /// writes.
    fn is_worth_compacting(&self) -> bool {
        let live_bytes: u64 = self
            .streams
            .iter()
            .map(|s| s.live_bytes + (s.lengths.len() * (RECORD_HEADER_LEN + 8)) as u64)
            .sum();
        live_bytes * 2
            < self.segments.iter().map(|live| live.len - SEGMENT_HEADER_LEN as u64).sum::<u64>()
    }

    /// Copies the oldest segment's live records to the end of the log. Recovery uses the last copy.
    fn compact_oldest_segment(&mut self) -> io::Result<()> {
        let oldest = &self.segments[0];
        let (number, file, end) =
            (oldest.number, oldest.file.clone(), self.segments[1].first_position);
        let mut position = oldest.first_position;
        let highest_lsns = oldest.highest_lsns.clone();
        let mut bytes = vec![0; oldest.len as usize];
        file.read_at(0, &mut bytes)?;
        let mut offset = SEGMENT_HEADER_LEN;
        while position < end {
            let remaining = &bytes[offset..];
            let Some((header, _)) = RecordHeader::decode(remaining)
                .filter(|(header, _)| (header.segment, header.position) == (number, position))
            else {
                return Err(Self::corrupt_segment(number));
            };
            let frame =
                remaining.get(..header.frame_len()).ok_or_else(|| Self::corrupt_segment(number))?;
            let is_live = header.kind == RecordKind::Data
                && highest_lsns.contains_key(&header.stream)
                && self.streams[header.stream as usize].first_needed <= header.lsn;
            if is_live {
                if crc32c::crc32c(&frame[RECORD_HEADER_LEN..]) != header.payload_crc {
                    return Err(Self::corrupt_segment(number));
                }
                self.buffer_record(RecordKind::Data, header.stream, header.lsn, frame, header.len)?;
            }
            offset += frame.len();
            position += 1;
        }
        self.buffer_truncations()?;
        self.flush()?;
        self.segments[0].highest_lsns.clear();
        Ok(())
    }
}
