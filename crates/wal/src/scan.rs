//! Reads a log without modifying it, and distinguishes a torn tail from corruption.
//!
//! A *frame* holds one record of the log's user, a truncation, or only a mark. Every frame has a
//! *frame number*, and carries the *durable mark*: the highest frame number that was synced when the
//! frame was written. Only records have an LSN:
//!
//! | frame number | contents | LSN | durable mark |
//! |---|---|---|---|
//! | 1 | the record `a` | 1 | 0 |
//! | 2 | only a mark | | 1 |
//! | 3 | the record `b` | 2 | 2 |
//!
//! An invalid frame that a later durable mark covers has been durable, so it is corruption. That holds
//! for frames 1 and 2 here. Any other invalid frame is a *torn tail*, part of a last batch that a crash
//! may have interrupted, and is dropped.

use std::collections::{BTreeMap, VecDeque};

use protocol::Lsn;

use crate::disk::read_file;
use crate::error::Corruption;
use crate::format::{
    DecodedHeader, FRAME_HEADER_LEN, FrameHeader, FrameKind, SEGMENT_HEADER_LEN, Seal,
    SegmentHeader, VERSION, peek_segment_number, segment_name, segment_number, was_written_for,
};
use crate::production::identity::DiskIdentity;
use crate::{Disk, OpenError};

/// A segment that is part of the log.
pub(crate) struct ScannedSegment {
    pub(crate) header: SegmentHeader,
    pub(crate) len: u64,
    /// The seal that the file lacks: the last segment always does.
    pub(crate) missing_seal: Option<Seal>,
}

/// The records that the scan has found so far.
pub(crate) struct ScannedRecords {
    /// LSN of the first record that is not truncated.
    pub(crate) first_needed: u64,
    /// LSN that the next record must have.
    pub(crate) next_lsn: u64,
    /// The payloads of the records that are not truncated. The last one precedes `next_lsn`.
    pub(crate) payloads: VecDeque<Vec<u8>>,
}

/// The result of scanning a log.
pub(crate) struct Scan {
    /// Oldest first; never empty.
    pub(crate) segments: Vec<ScannedSegment>,
    pub(crate) records: ScannedRecords,
    /// The concatenated valid frames in the last segment.
    pub(crate) last_frames: Vec<u8>,
    /// Segment files that are preallocated or no longer needed.
    pub(crate) unused_files: Vec<String>,
    pub(crate) highest_segment: u64,
    /// The place of a partially written frame at the end of the log.
    pub(crate) torn_tail: Option<TornTail>,
    /// Number of the last valid frame.
    pub(crate) last_frame: u64,
    /// Highest frame number that is proven durable.
    pub(crate) durable_mark: u64,
}

/// The place at which a torn tail begins.
pub(crate) struct TornTail {
    pub(crate) file: String,
    pub(crate) offset: usize,
}

/// A callback for each valid frame, in log order.
pub(crate) type Visitor<'a> = &'a mut dyn FnMut(&InspectedFrame<'_>);

/// The location of the next frame to read in a segment.
struct Cursor {
    /// Header checksum of the previous frame.
    prev_checksum: u32,
    offset: usize,
    frame_number: u64,
}

impl Scan {
    /// Reads the log that belongs to `identity`.
    pub(crate) fn read(disk: &dyn Disk, identity: &DiskIdentity) -> Result<Self, OpenError> {
        Self::read_with_visitor(disk, identity, &mut |_| ())
    }

    /// Reads the log, calling `visit` for each valid frame.
    pub(crate) fn read_with_visitor(
        disk: &dyn Disk,
        identity: &DiskIdentity,
        visit: Visitor<'_>,
    ) -> Result<Self, OpenError> {
        let dir = disk.location();
        let headers = read_segment_headers(disk, identity)?;
        let SegmentChain { live, proven } = link_segments(disk, &headers)?;

        let is_live = |number: u64| live.iter().any(|header| header.segment == number);
        let unused = headers.keys().copied().filter(|number| !is_live(*number));
        let mut scan = Self {
            segments: Vec::new(),
            // The records before the oldest segment are gone.
            records: ScannedRecords::starting_at(live[0].first_lsn),
            last_frames: Vec::new(),
            unused_files: unused.map(segment_name).collect(),
            highest_segment: headers.keys().next_back().copied().unwrap_or(0),
            torn_tail: None,
            last_frame: 0,
            durable_mark: 0,
        };

        for (index, header) in live.iter().enumerate() {
            let name = segment_name(header.segment);
            let bytes =
                read_file(disk, &name).map_err(OpenError::io(&dir, format!("read {name}")))?;
            scan.scan_segment(&bytes, &name, header, live.get(index + 1), visit)
                .map_err(|corruption| OpenError::Corrupt { dir: dir.clone(), corruption })?;
        }

        // The segments that were read are intact, but a newer or an older segment may be lost.
        if scan.last_frame < proven.frame_number {
            return Err(corrupt_header(dir, segment_name(proven.segment), scan.last_frame + 1));
        }
        scan.check_no_gaps(&dir)?;
        Ok(scan)
    }

    /// Returns the records that are not truncated.
    pub(crate) fn into_recovered(self) -> Recovered {
        Recovered {
            first_lsn: Lsn(self.records.first_needed),
            records: self.records.payloads.into(),
        }
    }

    /// Reads the frames of one segment, and checks that they end where they should.
    ///
    /// `bytes` is the whole file `name`. `next` is the header of the following segment, or `None`
    /// if this segment is the last.
    fn scan_segment(
        &mut self,
        bytes: &[u8],
        name: &str,
        header: &SegmentHeader,
        next: Option<&SegmentHeader>,
        visit: Visitor<'_>,
    ) -> Result<(), Corruption> {
        check_file_len(bytes, name, header)?;

        let start = Cursor {
            offset: SEGMENT_HEADER_LEN,
            frame_number: header.first_frame,
            prev_checksum: header.prev_checksum,
        };
        if header.first_lsn != self.records.next_lsn {
            return Err(corruption_at(name, bytes, &start, "records before it are missing"));
        }
        self.records.truncate_prefix(header.first_needed);
        self.durable_mark = header.durable_mark;

        let end_frame = next.map(|next| next.first_frame);
        let cursor = self.scan_frames(bytes, name, header.segment, start, end_frame, visit)?;
        self.last_frame = cursor.frame_number - 1;

        let seal = Seal::new(header.segment, cursor.offset, self.last_frame, cursor.prev_checksum);
        let is_sealed = seal.is_in(bytes);
        if is_sealed && next.is_none() {
            let reason = "the log goes on in a newer file, which is missing or has no valid header";
            return Err(corruption_at(name, bytes, &cursor, reason));
        }

        // The writer begins a segment only after it has synced all earlier frames. So only the last
        // segment can have a torn tail.
        match next {
            Some(next) => check_finished_segment(bytes, name, &cursor, next)?,
            None => self.classify_tail(bytes, name, header.segment, &cursor)?,
        }
        if header.durable_mark >= cursor.frame_number {
            let reason = "the segment's header proves that it was durable";
            return Err(corruption_at(name, bytes, &cursor, reason));
        }

        self.segments.push(ScannedSegment {
            header: header.clone(),
            len: bytes.len() as u64,
            missing_seal: if is_sealed { None } else { Some(seal) },
        });
        Ok(())
    }

    /// Reads the frames of `segment` from `cursor` on, and returns the place after the last of them.
    /// Stops at the first invalid frame, at a seal, or at `end_frame`, where the next segment takes over.
    fn scan_frames(
        &mut self,
        bytes: &[u8],
        name: &str,
        segment: u64,
        mut cursor: Cursor,
        end_frame: Option<u64>,
        visit: Visitor<'_>,
    ) -> Result<Cursor, Corruption> {
        while Some(cursor.frame_number) != end_frame {
            let expected = ExpectedFrame {
                segment,
                frame_number: cursor.frame_number,
                prev_checksum: cursor.prev_checksum,
            };
            let Some((header, checksum)) = verify_frame(&bytes[cursor.offset..], &expected) else {
                break;
            };
            if header.kind == FrameKind::Seal {
                break;
            }

            let payload = &bytes[cursor.offset + FRAME_HEADER_LEN..][..header.len as usize];
            let Some(body) = self.records.apply(&header, payload) else {
                return Err(corruption_at(name, bytes, &cursor, "records before it are missing"));
            };
            visit(&InspectedFrame {
                file: name,
                offset: cursor.offset as u64,
                frame_number: header.frame_number,
                durable_mark: header.durable_mark,
                body,
            });
            self.durable_mark = self.durable_mark.max(header.durable_mark);

            cursor = Cursor {
                offset: cursor.offset + header.frame_len(),
                frame_number: cursor.frame_number + 1,
                prev_checksum: checksum,
            };
        }
        Ok(cursor)
    }

    /// Classifies the end of the last segment as clean, torn or corrupt, and extracts its frames.
    ///
    /// `bytes` is the whole file, and its valid frames end at `cursor`. They become `last_frames`.
    /// The rest is either unused space or a torn frame. Sets `torn_tail` in the second case, which
    /// [`was_written_for`] recognizes.
    ///
    /// # Errors
    ///
    /// The [`corruption_at`] the cursor, if a later frame proves that the cursor's frame was durable. The
    /// reason is "the frame at byte N proves that it was durable".
    fn classify_tail(
        &mut self,
        bytes: &[u8],
        name: &str,
        segment: u64,
        cursor: &Cursor,
    ) -> Result<(), Corruption> {
        if let Some(proof_offset) =
            find_durability_proof(bytes, cursor.offset, segment, cursor.frame_number)
        {
            let reason = format!("the frame at byte {proof_offset} proves that it was durable");
            return Err(corruption_at(name, bytes, cursor, &reason));
        }

        // Nothing proves that the cursor's frame was durable, so the log ends here.
        let tail = &bytes[cursor.offset..];
        if was_written_for(tail, cursor.prev_checksum, cursor.frame_number, segment) {
            self.torn_tail = Some(TornTail { file: name.to_owned(), offset: cursor.offset });
        }
        self.last_frames = bytes[SEGMENT_HEADER_LEN..cursor.offset].to_vec();
        Ok(())
    }

    /// Checks that the log has all records that are not truncated. A gap means a durable record
    /// was lost.
    fn check_no_gaps(&self, dir: &str) -> Result<(), OpenError> {
        let Some(lsn) = self.records.first_missing() else { return Ok(()) };

        let oldest = &self.segments[0].header;
        let corruption = Corruption {
            file: segment_name(oldest.segment),
            offset: 0,
            frame_number: oldest.first_frame,
            lsn: Some(Lsn(lsn)),
            reason: "no segment holds this record; an older file is missing".to_owned(),
        };
        Err(OpenError::Corrupt { dir: dir.to_owned(), corruption })
    }
}

impl ScannedRecords {
    /// Begins a scan whose first record has the LSN `next_lsn`.
    fn starting_at(next_lsn: u64) -> Self {
        Self { first_needed: 1, next_lsn, payloads: VecDeque::new() }
    }

    /// Applies a valid frame, and returns its contents. Returns `None` if it holds a record that is
    /// not the next one.
    fn apply<'a>(&mut self, header: &FrameHeader, payload: &'a [u8]) -> Option<FrameBody<'a>> {
        match header.kind {
            FrameKind::Seal => unreachable!("the frames end before a seal"),
            FrameKind::Mark => Some(FrameBody::Mark),
            FrameKind::Truncate => {
                self.truncate_prefix(header.lsn);
                Some(FrameBody::Truncate { first_needed: Lsn(header.lsn) })
            }
            FrameKind::Data => {
                let lsn = header.lsn;
                if lsn != self.next_lsn {
                    return None;
                }
                self.next_lsn += 1;
                if lsn >= self.first_needed {
                    self.payloads.push_back(payload.to_vec());
                }
                Some(FrameBody::Data { lsn: Lsn(lsn), payload })
            }
        }
    }

    fn truncate_prefix(&mut self, first_needed: u64) {
        self.first_needed = self.first_needed.max(first_needed);
        while !self.payloads.is_empty() && self.first_found() < self.first_needed {
            self.payloads.pop_front();
        }
    }

    /// Returns the LSN of the first of the `payloads`.
    fn first_found(&self) -> u64 {
        self.next_lsn - self.payloads.len() as u64
    }

    /// Returns the LSN of the first record that the scan should have found, but has not.
    fn first_missing(&self) -> Option<u64> {
        // Only records that were appended can have been truncated.
        if self.first_needed > self.next_lsn {
            return Some(self.next_lsn);
        }
        if self.first_needed < self.first_found() {
            return Some(self.first_needed);
        }
        None
    }
}

/// Header fields that the next frame must have. They rule out stale frames in a recycled segment.
struct ExpectedFrame {
    segment: u64,
    frame_number: u64,
    prev_checksum: u32,
}

/// Returns the header of the frame at the start of `bytes`, and the header's checksum.
///
/// Returns `None` unless the header is intact and matches `expected`, and `payload_crc` is the
/// [`crc32c::crc32c`] of the padded payload. `bytes` may end anywhere.
fn verify_frame(bytes: &[u8], expected: &ExpectedFrame) -> Option<(FrameHeader, u32)> {
    let (header, checksum) = FrameHeader::decode(bytes)?;
    let is_expected = header.segment == expected.segment
        && header.frame_number == expected.frame_number
        && header.prev_checksum == expected.prev_checksum;
    if !is_expected {
        return None;
    }

    let payload = bytes.get(FRAME_HEADER_LEN..header.frame_len())?;
    if crc32c::crc32c(payload) != header.payload_crc {
        return None;
    }
    Some((header, checksum))
}

/// Returns the offset of an intact frame header of `segment`, at or after `from`, whose durable
/// mark covers `frame_number`. The frame's payload may be damaged.
///
/// Tries every 8-byte boundary, because an invalid frame's length cannot be trusted.
fn find_durability_proof(
    bytes: &[u8],
    from: usize,
    segment: u64,
    frame_number: u64,
) -> Option<usize> {
    let last = bytes.len().checked_sub(FRAME_HEADER_LEN)?;
    for offset in (from..=last).step_by(8) {
        let candidate = &bytes[offset..];
        if peek_segment_number(candidate) == segment
            && let Some((header, _)) = FrameHeader::decode(candidate)
            && header.frame_number > frame_number
            && header.durable_mark >= frame_number
        {
            return Some(offset);
        }
    }
    None
}

/// Checks that a segment's file still has the length that its header notes. That length was synced
/// before the header, so a crash cannot have shortened the file.
fn check_file_len(bytes: &[u8], name: &str, header: &SegmentHeader) -> Result<(), Corruption> {
    if (bytes.len() as u64) < header.len {
        let cursor = Cursor {
            offset: bytes.len(),
            frame_number: header.first_frame,
            prev_checksum: header.prev_checksum,
        };
        let reason = format!("the file is shorter than its original {} bytes", header.len);
        return Err(corruption_at(name, bytes, &cursor, &reason));
    }
    Ok(())
}

/// Checks that the valid frames of a segment, which end at `cursor`, are exactly the frames that
/// the header of the `next` segment continues.
fn check_finished_segment(
    bytes: &[u8],
    name: &str,
    cursor: &Cursor,
    next: &SegmentHeader,
) -> Result<(), Corruption> {
    if cursor.frame_number != next.first_frame {
        return Err(corruption_at(name, bytes, cursor, "invalid frame in a finished segment"));
    }
    if cursor.prev_checksum != next.prev_checksum {
        let reason = "the checksum chain does not continue in the next segment";
        return Err(corruption_at(name, bytes, cursor, reason));
    }
    Ok(())
}

/// Describes corruption at `cursor` in the file `name`. Names the record if its header is intact.
fn corruption_at(name: &str, bytes: &[u8], cursor: &Cursor, reason: &str) -> Corruption {
    let lsn = match FrameHeader::decode(&bytes[cursor.offset..]) {
        Some((header, _)) if header.kind == FrameKind::Data => Some(Lsn(header.lsn)),
        _ => None,
    };
    Corruption {
        file: name.to_owned(),
        offset: cursor.offset as u64,
        frame_number: cursor.frame_number,
        lsn,
        reason: reason.to_owned(),
    }
}

/// The header of each segment file by its number, or `None` for a file without a valid header.
type SegmentHeaders = BTreeMap<u64, Option<SegmentHeader>>;

fn read_segment_headers(
    disk: &dyn Disk,
    identity: &DiskIdentity,
) -> Result<SegmentHeaders, OpenError> {
    let names = disk.list().map_err(OpenError::io(&disk.location(), "list the files"))?;
    let mut headers = BTreeMap::new();
    for number in names.iter().filter_map(|name| segment_number(name)) {
        headers.insert(number, read_segment_header(disk, number, identity)?);
    }
    Ok(headers)
}

/// Returns the header of segment `number`, or `None` if it has no valid header.
fn read_segment_header(
    disk: &dyn Disk,
    number: u64,
    identity: &DiskIdentity,
) -> Result<Option<SegmentHeader>, OpenError> {
    let dir = disk.location();
    let file = segment_name(number);
    let handle = disk.open(&file).map_err(OpenError::io(&dir, format!("open {file}")))?;
    let size = handle.size().map_err(OpenError::io(&dir, format!("get the size of {file}")))?;
    if size < SEGMENT_HEADER_LEN as u64 {
        return Ok(None);
    }

    let mut bytes = vec![0; SEGMENT_HEADER_LEN];
    handle.read_at(0, &mut bytes).map_err(OpenError::io(&dir, format!("read {file}")))?;
    let header = match SegmentHeader::decode(&bytes) {
        DecodedHeader::Invalid => return Ok(None),
        DecodedHeader::UnknownVersion(found) => {
            return Err(OpenError::UnknownVersion { dir, file, found, supported: VERSION });
        }
        DecodedHeader::Valid(header) => header,
    };

    if header.disk != identity.disk || header.node != identity.node {
        let foreign = DiskIdentity::new(header.disk, header.node);
        let found = foreign.describe();
        let expected = identity.describe();
        return Err(OpenError::WrongIdentity { dir, file, found, expected });
    }
    if !header.is_consistent() {
        return Err(corrupt_header(dir, file, header.first_frame));
    }
    // A recycled file keeps its old header until the writer starts using it.
    if header.segment != number {
        return Ok(None);
    }
    Ok(Some(header))
}

/// The segment files that form the log.
struct SegmentChain {
    /// The headers of the segments, oldest first.
    live: Vec<SegmentHeader>,
    /// Highest durable mark found in newer files that lack a valid header. If the live segments end
    /// before this frame, durable records were lost.
    proven: ProvenMark,
}

/// A durable mark, and the file in which it was found. The mark 0 proves nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ProvenMark {
    frame_number: u64,
    segment: u64,
}

/// Finds the log's segments by following `previous_segment` from the newest valid header.
fn link_segments(disk: &dyn Disk, headers: &SegmentHeaders) -> Result<SegmentChain, OpenError> {
    let dir = disk.location();
    let newest = headers.values().flatten().next_back();

    // A later file without a valid header is a free segment, an interrupted copy of the last
    // segment, or corrupt. Only a corrupt one has a durable mark beyond the end of the log.
    let first_later = newest.map_or(0, |header| header.segment + 1);
    let later_files = headers.range(first_later..).map(|(number, _)| *number);
    let proven = highest_durable_mark(disk, later_files)?;

    let Some(newest) = newest else {
        if proven.frame_number > 0 {
            return Err(corrupt_header(dir, segment_name(proven.segment), proven.frame_number));
        }
        let reason = "no log segment has a valid header".to_owned();
        return Err(OpenError::PartiallyInitialized { dir, reason });
    };

    let mut live = vec![newest.clone()];
    let mut current = newest;
    while current.previous_segment >= newest.oldest_segment && current.previous_segment > 0 {
        // The file may have been released since the newest header was written. If a needed record
        // is gone with the file, `check_no_gaps` reports that.
        let Some(file_header) = headers.get(&current.previous_segment) else {
            break;
        };
        let Some(previous) = file_header else {
            let file = segment_name(current.previous_segment);
            return Err(corrupt_header(dir, file, current.first_frame));
        };
        live.push(previous.clone());
        current = previous;
    }
    live.reverse();
    Ok(SegmentChain { live, proven })
}

/// Returns the highest durable mark of all intact frame headers in the files of `segments`.
fn highest_durable_mark(
    disk: &dyn Disk,
    segments: impl Iterator<Item = u64>,
) -> Result<ProvenMark, OpenError> {
    let dir = disk.location();
    let mut highest = ProvenMark::default();
    for segment in segments {
        let file = segment_name(segment);
        let bytes = read_file(disk, &file).map_err(OpenError::io(&dir, format!("read {file}")))?;
        for header in frame_headers(&bytes, segment) {
            highest = highest.max(ProvenMark { frame_number: header.durable_mark, segment });
        }
    }
    Ok(highest)
}

/// Returns every intact frame header in `bytes` that was written for `segment`.
fn frame_headers(bytes: &[u8], segment: u64) -> impl Iterator<Item = FrameHeader> {
    let candidates = bytes.windows(FRAME_HEADER_LEN).skip(SEGMENT_HEADER_LEN).step_by(8);
    candidates
        .filter(move |candidate| peek_segment_number(candidate) == segment)
        .filter_map(FrameHeader::decode)
        .map(|(header, _)| header)
}

fn corrupt_header(dir: String, file: String, frame_number: u64) -> OpenError {
    let reason = "the segment was in use, but its header is invalid".to_owned();
    OpenError::Corrupt {
        dir,
        corruption: Corruption { file, offset: 0, frame_number, lsn: None, reason },
    }
}

/// The records that were found when the log was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// LSN of the first retained record. Earlier records were truncated.
    pub first_lsn: Lsn,
    /// Consecutive records, starting at `first_lsn`.
    pub records: Vec<Vec<u8>>,
}

impl Recovered {
    /// Returns the LSN of the last record, even if that record was truncated. It is 0 in a new log.
    #[must_use]
    pub fn last_lsn(&self) -> Lsn {
        Lsn(self.first_lsn.0 + self.records.len() as u64 - 1)
    }
}

/// A valid frame on disk, which may already be truncated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InspectedFrame<'a> {
    /// The segment's file name.
    pub file: &'a str,
    /// Byte offset in the file.
    pub offset: u64,
    /// Counts the frames of all kinds, from 1.
    pub frame_number: u64,
    /// Highest frame number that was synced when this frame was written.
    pub durable_mark: u64,
    /// Contents of the frame.
    pub body: FrameBody<'a>,
}

/// The contents of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameBody<'a> {
    /// A record that the log's user has appended.
    Data {
        /// Counts the appended records, from 1.
        lsn: Lsn,
        /// The appended bytes.
        payload: &'a [u8],
    },
    /// A truncation of the log's prefix.
    Truncate {
        /// LSN of the first retained record.
        first_needed: Lsn,
    },
    /// A frame that only carries the durable mark.
    Mark,
}
