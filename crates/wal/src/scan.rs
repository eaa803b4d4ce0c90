//! Reads a log without modifying it, and distinguishes a torn tail from corruption.
//!
//! A record's *position* is its sequence number across all streams. Every record also carries the
//! *durable mark*: the highest position that was synced when the record was written. An invalid
//! record that a later durable mark covers may have been acknowledged, so it is corruption.
//! Otherwise it is a *torn tail*, part of a last batch that a crash interrupted, and is dropped.

use std::collections::BTreeMap;

use protocol::Lsn;

use crate::disk::read_file;
use crate::error::Corruption;
use crate::format::{
    DecodedHeader, MAX_STREAMS, RECORD_HEADER_LEN, RecordHeader, RecordKind, SEGMENT_HEADER_LEN,
    SegmentHeader, VERSION, peek_segment_number, segment_name, segment_number, was_written_for,
};
use crate::production::identity::DiskIdentity;
use crate::{Disk, OpenError, StreamId};

/// A segment that is part of the log.
pub(crate) struct ScannedSegment {
    pub(crate) header: SegmentHeader,
    pub(crate) len: u64,
    /// Highest LSN of each stream in this segment.
    pub(crate) highest_lsns: BTreeMap<u32, u64>,
}

/// The records of one stream scanned so far.
#[derive(Default)]
pub(crate) struct ScannedStream {
    pub(crate) first_needed: u64,
    pub(crate) next_lsn: u64,
    /// Records from `first_needed` on, by LSN. One that compaction has moved is missing until the
    /// scan reaches its copy.
    pub(crate) records: BTreeMap<u64, Vec<u8>>,
}

/// The result of scanning a log.
pub(crate) struct Scan {
    /// Oldest first; never empty.
    pub(crate) segments: Vec<ScannedSegment>,
    pub(crate) streams: Vec<ScannedStream>,
    /// The concatenated frames of the valid records in the last segment.
    pub(crate) last_frames: Vec<u8>,
    /// Segment files that are preallocated or no longer needed.
    pub(crate) unused_files: Vec<String>,
    pub(crate) highest_segment: u64,
    /// The place of a partially written record at the end of the log.
    pub(crate) torn_tail: Option<TornTail>,
    /// Position of the last valid record.
    pub(crate) position: u64,
    /// Highest position that is proven durable.
    pub(crate) durable_mark: u64,
}

/// The place at which a torn tail begins.
pub(crate) struct TornTail {
    pub(crate) file: String,
    pub(crate) offset: usize,
}

/// A callback for each valid record, in log order.
pub(crate) type Visitor<'a> = &'a mut dyn FnMut(&InspectedRecord<'_>);

/// The location of the next record to read in a segment.
struct Cursor {
    /// Header checksum of the previous record.
    prev_checksum: u32,
    offset: usize,
    position: u64,
}

impl Scan {
    /// Reads the log that belongs to `identity`.
    pub(crate) fn read(disk: &dyn Disk, identity: &DiskIdentity) -> Result<Self, OpenError> {
        Self::read_with_visitor(disk, identity, &mut |_| ())
    }

    /// Reads the log, calling `visit` for each valid record.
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
            streams: (0..MAX_STREAMS).map(|_| ScannedStream::default()).collect(),
            last_frames: Vec::new(),
            unused_files: unused.map(segment_name).collect(),
            highest_segment: headers.keys().next_back().copied().unwrap_or(0),
            torn_tail: None,
            position: 0,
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
        if scan.position < proven.position {
            return Err(corrupt_header(dir, segment_name(proven.segment), scan.position + 1));
        }
        scan.check_no_gaps(&dir)?;
        Ok(scan)
    }

    /// Returns the streams that ever held a record.
    pub(crate) fn used_streams(&self) -> impl Iterator<Item = (StreamId, &ScannedStream)> {
        (0u32..).map(StreamId).zip(&self.streams).filter(|(_, stream)| stream.next_lsn > 0)
    }

    /// Returns the retained records of each stream that ever held a record.
    pub(crate) fn into_recovered_streams(self) -> Vec<RecoveredStream> {
        (0u32..)
            .zip(self.streams)
            .filter(|(_, stream)| stream.next_lsn > 0)
            .map(|(id, stream)| RecoveredStream {
                stream: StreamId(id),
                first_lsn: Lsn(stream.first_needed),
                records: stream.records.into_values().collect(),
            })
            .collect()
    }

    /// Reads the records of one segment, and checks that they end where they should.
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

        self.apply_stream_bounds(header);
        // The writer begins a segment only after it has synced all earlier records.
        self.durable_mark = header.first_position - 1;

        let mut scanned = ScannedSegment {
            header: header.clone(),
            len: bytes.len() as u64,
            highest_lsns: BTreeMap::new(),
        };
        let end_position = next.map(|next| next.first_position);
        let cursor = self.scan_records(bytes, name, &mut scanned, end_position, visit)?;
        self.position = cursor.position - 1;

        // For the same reason, only the last segment can have a torn tail.
        match next {
            Some(next) => check_finished_segment(bytes, name, &cursor, next)?,
            None => self.classify_tail(bytes, name, &scanned, &cursor)?,
        }
        self.segments.push(scanned);
        Ok(())
    }

    /// Applies the truncations that a segment's header notes. The oldest header also says at which
    /// LSN each stream continues, because the earlier records are gone.
    fn apply_stream_bounds(&mut self, header: &SegmentHeader) {
        let is_oldest = self.segments.is_empty();
        for (stream, bounds) in self.streams.iter_mut().zip(&header.streams) {
            // Take `next_lsn` only from the oldest header. A header written by recovery already
            // counts the copied records that follow it.
            if is_oldest && bounds.next_lsn > 0 {
                stream.next_lsn = bounds.next_lsn;
                stream.first_needed = bounds.first_needed;
            }
            stream.truncate_prefix(bounds.first_needed);
        }
    }

    /// Reads a segment's records, and returns the place after the last of them. Stops at the first
    /// invalid record, or at `end_position`, where the next segment takes over.
    fn scan_records(
        &mut self,
        bytes: &[u8],
        name: &str,
        scanned: &mut ScannedSegment,
        end_position: Option<u64>,
        visit: Visitor<'_>,
    ) -> Result<Cursor, Corruption> {
        let mut cursor = Cursor {
            offset: SEGMENT_HEADER_LEN,
            position: scanned.header.first_position,
            prev_checksum: scanned.header.prev_checksum,
        };

        while Some(cursor.position) != end_position {
            let expected = ExpectedRecord {
                segment: scanned.header.segment,
                position: cursor.position,
                prev_checksum: cursor.prev_checksum,
            };
            let Some((header, checksum)) = verify_record(&bytes[cursor.offset..], &expected) else {
                break;
            };

            let payload = &bytes[cursor.offset + RECORD_HEADER_LEN..][..header.len as usize];
            let Some(body) = self.apply_record(&header, payload, scanned) else {
                return Err(corruption_at(name, bytes, &cursor, "records before it are missing"));
            };
            visit(&InspectedRecord {
                file: name,
                offset: cursor.offset as u64,
                position: header.position,
                durable_mark: header.durable_mark,
                body,
            });
            self.durable_mark = self.durable_mark.max(header.durable_mark);

            cursor = Cursor {
                offset: cursor.offset + header.frame_len(),
                position: cursor.position + 1,
                prev_checksum: checksum,
            };
        }
        Ok(cursor)
    }

    /// Applies a valid record of the segment `scanned` to its stream, and returns the record's
    /// contents. Returns `None` if the record would leave a gap in its stream.
    fn apply_record<'a>(
        &mut self,
        header: &RecordHeader,
        payload: &'a [u8],
        scanned: &mut ScannedSegment,
    ) -> Option<RecordBody<'a>> {
        let id = StreamId(header.stream);
        let stream = &mut self.streams[header.stream as usize];
        match header.kind {
            RecordKind::Mark => Some(RecordBody::Mark),
            RecordKind::Truncate => {
                stream.truncate_prefix(header.lsn);
                Some(RecordBody::Truncate { stream: id, first_needed: Lsn(header.lsn) })
            }
            RecordKind::Data => {
                let lsn = header.lsn;
                if !stream.insert(lsn, payload) {
                    return None;
                }
                let highest = scanned.highest_lsns.entry(header.stream).or_default();
                *highest = (*highest).max(lsn);
                Some(RecordBody::Data { stream: id, lsn: Lsn(lsn), payload })
            }
        }
    }

    /// Classifies the end of the last segment as clean, torn or corrupt, and extracts its records.
    ///
    /// `bytes` is the whole file, and its valid records end at `cursor`. They become `last_frames`.
    /// Sets `torn_tail` if what follows [`was_written_for`] that place, unlike unused space.
    ///
    /// # Errors
    ///
    /// The [`corruption_at`] the cursor, if a later record proves that its position was durable.
    fn classify_tail(
        &mut self,
        bytes: &[u8],
        name: &str,
        scanned: &ScannedSegment,
        cursor: &Cursor,
    ) -> Result<(), Corruption> {
        let segment = scanned.header.segment;
        if let Some(proof_offset) =
            find_durability_proof(bytes, cursor.offset, segment, cursor.position)
        {
            let reason = format!("the record at byte {proof_offset} proves that it was durable");
            return Err(corruption_at(name, bytes, cursor, &reason));
        }

        // Nothing proves that the cursor's position was durable, so the log ends here.
        let tail = &bytes[cursor.offset..];
        if was_written_for(tail, cursor.prev_checksum, cursor.position, segment) {
            self.torn_tail = Some(TornTail { file: name.to_owned(), offset: cursor.offset });
        }
        self.last_frames = bytes[SEGMENT_HEADER_LEN..cursor.offset].to_vec();
        Ok(())
    }

    /// Checks that every stream has all its retained records. A gap means an acknowledged record
    /// was lost.
    fn check_no_gaps(&self, dir: &str) -> Result<(), OpenError> {
        for (id, stream) in (0..).zip(&self.streams) {
            if let Some(lsn) = stream.first_missing() {
                let oldest = &self.segments[0].header;
                let corruption = Corruption {
                    file: segment_name(oldest.segment),
                    offset: 0,
                    position: oldest.first_position,
                    record: Some((id, lsn)),
                    reason: "no segment holds this record; an older file is missing".to_owned(),
                };
                return Err(OpenError::Corrupt { dir: dir.to_owned(), corruption });
            }
        }
        Ok(())
    }
}

impl ScannedStream {
    /// Stores the stream's next record, or a copy of an earlier one. Returns `false` if `lsn` would
    /// leave a gap.
    fn insert(&mut self, lsn: u64, payload: &[u8]) -> bool {
        if self.next_lsn == 0 {
            self.first_needed = 1;
            self.next_lsn = 1;
        }
        if lsn > self.next_lsn {
            return false;
        }

        self.next_lsn = self.next_lsn.max(lsn + 1);
        if lsn >= self.first_needed {
            self.records.insert(lsn, payload.to_vec());
        }
        true
    }

    fn truncate_prefix(&mut self, first_needed: u64) {
        self.records = self.records.split_off(&first_needed);
        self.first_needed = self.first_needed.max(first_needed);
    }

    /// Returns the LSN of the first record that the scan should have found, but has not.
    fn first_missing(&self) -> Option<u64> {
        // Only records that were appended can have been truncated.
        if self.first_needed > self.next_lsn.max(1) {
            return Some(self.next_lsn);
        }

        // The keys are sorted, so they match the expected LSNs one by one up to the first gap.
        let mut found = self.records.keys();
        (self.first_needed..self.next_lsn).find(|lsn| found.next() != Some(lsn))
    }
}

/// Header fields that the next record must have. They rule out stale records in a recycled segment.
struct ExpectedRecord {
    segment: u64,
    position: u64,
    prev_checksum: u32,
}

/// Returns the header of the record at the start of `bytes`, and the header's checksum.
///
/// Returns `None` unless the header is intact and matches `expected`, and `payload_crc` is the
/// [`crc32c::crc32c`] of the padded payload. `bytes` may end anywhere.
fn verify_record(bytes: &[u8], expected: &ExpectedRecord) -> Option<(RecordHeader, u32)> {
    let (header, checksum) = RecordHeader::decode(bytes)?;
    let is_expected = header.segment == expected.segment
        && header.position == expected.position
        && header.prev_checksum == expected.prev_checksum;
    if !is_expected {
        return None;
    }

    let payload = bytes.get(RECORD_HEADER_LEN..header.frame_len())?;
    if crc32c::crc32c(payload) != header.payload_crc {
        return None;
    }
    Some((header, checksum))
}

/// Returns the offset of an intact record header of `segment`, at or after `from`, whose durable
/// mark covers `position`. The record's payload may be damaged.
///
/// Tries every 8-byte boundary, because an invalid record's length cannot be trusted.
fn find_durability_proof(bytes: &[u8], from: usize, segment: u64, position: u64) -> Option<usize> {
    let last = bytes.len().checked_sub(RECORD_HEADER_LEN)?;
    for offset in (from..=last).step_by(8) {
        let candidate = &bytes[offset..];
        if peek_segment_number(candidate) == segment
            && let Some((header, _)) = RecordHeader::decode(candidate)
            && header.position > position
            && header.durable_mark >= position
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
            position: header.first_position,
            prev_checksum: header.prev_checksum,
        };
        let reason = format!("the file is shorter than its original {} bytes", header.len);
        return Err(corruption_at(name, bytes, &cursor, &reason));
    }
    Ok(())
}

/// Checks that the valid records of a segment, which end at `cursor`, are exactly the records that
/// the header of the `next` segment continues.
fn check_finished_segment(
    bytes: &[u8],
    name: &str,
    cursor: &Cursor,
    next: &SegmentHeader,
) -> Result<(), Corruption> {
    if cursor.position != next.first_position {
        return Err(corruption_at(name, bytes, cursor, "invalid record in a finished segment"));
    }
    if cursor.prev_checksum != next.prev_checksum {
        let reason = "the checksum chain does not continue in the next segment";
        return Err(corruption_at(name, bytes, cursor, reason));
    }
    Ok(())
}

/// Describes corruption at `cursor` in the file `name`. Names the record if its header is intact.
fn corruption_at(name: &str, bytes: &[u8], cursor: &Cursor, reason: &str) -> Corruption {
    let record = match RecordHeader::decode(&bytes[cursor.offset..]) {
        Some((header, _)) if header.kind == RecordKind::Data => Some((header.stream, header.lsn)),
        _ => None,
    };
    Corruption {
        file: name.to_owned(),
        offset: cursor.offset as u64,
        position: cursor.position,
        record,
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
        let foreign = DiskIdentity { disk: header.disk, node: header.node, incarnation: 0 };
        let found = foreign.describe_owner();
        let expected = identity.describe_owner();
        return Err(OpenError::WrongOwner { dir, file, found, expected });
    }
    if !header.is_consistent() {
        return Err(corrupt_header(dir, file, header.first_position));
    }
    // A recycled file keeps its old header until the writer starts using it.
    if header.segment != number {
        return Ok(None);
    }
    Ok(Some(*header))
}

/// The segment files that form the log.
struct SegmentChain {
    /// The headers of the segments, oldest first.
    live: Vec<SegmentHeader>,
    /// Highest durable mark found in newer files that lack a valid header. If the live segments end
    /// before this position, durable records were lost.
    proven: ProvenPosition,
}

/// A durable mark, and the file in which it was found. Position 0 proves nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ProvenPosition {
    position: u64,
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
        if proven.position > 0 {
            return Err(corrupt_header(dir, segment_name(proven.segment), proven.position));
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
            return Err(corrupt_header(dir, file, current.first_position));
        };
        live.push(previous.clone());
        current = previous;
    }
    live.reverse();
    Ok(SegmentChain { live, proven })
}

/// Returns the highest durable mark of all intact record headers in the files of `segments`.
fn highest_durable_mark(
    disk: &dyn Disk,
    segments: impl Iterator<Item = u64>,
) -> Result<ProvenPosition, OpenError> {
    let dir = disk.location();
    let mut highest = ProvenPosition::default();
    for segment in segments {
        let file = segment_name(segment);
        let bytes = read_file(disk, &file).map_err(OpenError::io(&dir, format!("read {file}")))?;
        for header in record_headers(&bytes, segment) {
            highest = highest.max(ProvenPosition { position: header.durable_mark, segment });
        }
    }
    Ok(highest)
}

/// Returns every intact record header in `bytes` that was written for `segment`.
fn record_headers(bytes: &[u8], segment: u64) -> impl Iterator<Item = RecordHeader> {
    let candidates = bytes.windows(RECORD_HEADER_LEN).skip(SEGMENT_HEADER_LEN).step_by(8);
    candidates
        .filter(move |candidate| peek_segment_number(candidate) == segment)
        .filter_map(RecordHeader::decode)
        .map(|(header, _)| header)
}

fn corrupt_header(dir: String, file: String, position: u64) -> OpenError {
    let reason = "the segment was in use, but its header is invalid".to_owned();
    OpenError::Corrupt {
        dir,
        corruption: Corruption { file, offset: 0, position, record: None, reason },
    }
}

/// The records of one stream that were found when the log was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredStream {
    /// Id of the stream.
    pub stream: StreamId,
    /// LSN of the first retained record. Earlier records were truncated.
    pub first_lsn: Lsn,
    /// Consecutive records, starting at `first_lsn`.
    pub records: Vec<Vec<u8>>,
}

impl RecoveredStream {
    /// Returns the LSN of the stream's last record, even if that record was truncated.
    #[must_use]
    pub fn last_lsn(&self) -> Lsn {
        Lsn(self.first_lsn.0 + self.records.len() as u64 - 1)
    }
}

/// A valid record on disk, which its stream may already have truncated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InspectedRecord<'a> {
    /// The segment's file name.
    pub file: &'a str,
    /// Byte offset in the file.
    pub offset: u64,
    /// Sequence number across all streams.
    pub position: u64,
    /// Highest position that was synced when this record was written.
    pub durable_mark: u64,
    /// Contents of the record.
    pub body: RecordBody<'a>,
}

/// The contents of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordBody<'a> {
    /// A record appended to a stream, or a copy made by compaction.
    Data {
        /// Id of the stream.
        stream: StreamId,
        /// Sequence number within the stream.
        lsn: Lsn,
        /// The appended bytes.
        payload: &'a [u8],
    },
    /// A truncation of a stream's prefix.
    Truncate {
        /// Id of the stream.
        stream: StreamId,
        /// LSN of the first retained record.
        first_needed: Lsn,
    },
    /// A record that only carries the durable mark.
    Mark,
}
