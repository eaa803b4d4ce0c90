//! The on-disk format of segments and frames.
//!
//! Integers are little-endian. The encoding is written by hand so that no dependency can change it,
//! and a golden file pins it. A record's header and padded payload form a *frame*.
//!
//! ```text
//! segment   header (4 KiB) | frame | frame | ... | seal, once a newer segment exists
//! frame     header (56 bytes) | payload, padded with zeros to a multiple of 8 bytes
//! ```
//!
//! The log's user numbers its records by *LSN*. The writer adds frames of its own, for marks and
//! truncations, and these get no LSN. Recovery must know of every frame whether it was synced, so
//! each frame also has a *frame number*.

use std::io;

use protocol::{DiskId, NodeId};

use crate::DiskFile;

/// Format version of segments and frames.
pub const VERSION: u32 = 2;

/// Length of a segment header in bytes. It fills a page, so that writing a frame never rewrites it.
pub const SEGMENT_HEADER_LEN: usize = 4096;

/// Length of a frame header in bytes.
pub const FRAME_HEADER_LEN: usize = 56;

/// Maximum payload length of a record in bytes.
pub const MAX_RECORD_LEN: usize = 16 << 20;

/// The bound on a frame number, an LSN or an incarnation in a file. Counting on from it cannot
/// overflow.
pub(crate) const MAX_COUNTER: u64 = 1 << 62;

pub(crate) const MAGIC: [u8; 8] = *b"SYNODWAL";

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// Carries the payload of the record `lsn`.
    Data = 1,
    /// Truncates the records below `lsn`.
    Truncate = 2,
    /// Has no payload. Written only to store its header's `durable_mark`.
    Mark = 3,
    /// Ends a segment that a newer one continues. It is no frame of the log: see [`Seal`].
    Seal = 4,
}

/// The header of a frame, with these byte offsets:
///
/// ```text
///  0 u32 checksum of bytes 4..56   12 u8 kind, 13..20 zero   32 u64 frame_number
///  4 u32 payload_crc               20 u32 prev_checksum      40 u64 segment
///  8 u32 len                       24 u64 lsn                48 u64 durable_mark
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    /// Checksum of the payload and its padding.
    pub(crate) payload_crc: u32,
    /// Payload length in bytes, without padding.
    pub(crate) len: u32,
    pub(crate) kind: FrameKind,
    /// Header checksum of the previous frame.
    pub(crate) prev_checksum: u32,
    /// The meaning depends on `kind`. Zero in a mark.
    pub(crate) lsn: u64,
    /// Counts the frames of all kinds, from 1.
    pub(crate) frame_number: u64,
    pub(crate) segment: u64,
    /// Highest frame number that was synced when this frame was written.
    pub(crate) durable_mark: u64,
}

/// Rounds a payload length up to a multiple of 8 bytes.
pub(crate) fn padded_len(len: usize) -> usize {
    len.div_ceil(8) * 8
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}

fn write_field(bytes: &mut [u8], offset: usize, value: &[u8]) {
    bytes[offset..offset + value.len()].copy_from_slice(value);
}

impl FrameHeader {
    /// Encodes the header at the start of `buffer`. Returns its checksum, the next frame's
    /// `prev_checksum`.
    pub(crate) fn encode(&self, buffer: &mut [u8]) -> u32 {
        let buffer = &mut buffer[..FRAME_HEADER_LEN];
        buffer.fill(0);
        write_field(buffer, 4, &self.payload_crc.to_le_bytes());
        write_field(buffer, 8, &self.len.to_le_bytes());
        buffer[12] = self.kind as u8;
        write_field(buffer, 20, &self.prev_checksum.to_le_bytes());
        write_field(buffer, 24, &self.lsn.to_le_bytes());
        write_field(buffer, 32, &self.frame_number.to_le_bytes());
        write_field(buffer, 40, &self.segment.to_le_bytes());
        write_field(buffer, 48, &self.durable_mark.to_le_bytes());

        let crc = crc32c::crc32c(&buffer[4..]);
        write_field(buffer, 0, &crc.to_le_bytes());
        crc
    }

    /// Returns the header at the start of `bytes` and its checksum, if it is valid. Does not check
    /// the payload.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Self, u32)> {
        let bytes = bytes.get(..FRAME_HEADER_LEN)?;
        let crc = u32_at(bytes, 0);
        let kind = match bytes[12] {
            1 => FrameKind::Data,
            2 => FrameKind::Truncate,
            3 => FrameKind::Mark,
            4 => FrameKind::Seal,
            _ => return None,
        };
        if crc != crc32c::crc32c(&bytes[4..]) {
            return None;
        }

        let header = Self {
            payload_crc: u32_at(bytes, 4),
            len: u32_at(bytes, 8),
            kind,
            prev_checksum: u32_at(bytes, 20),
            lsn: u64_at(bytes, 24),
            frame_number: u64_at(bytes, 32),
            segment: u64_at(bytes, 40),
            durable_mark: u64_at(bytes, 48),
        };

        if header.len as usize > MAX_RECORD_LEN {
            return None;
        }
        Some((header, crc))
    }

    /// Returns the length of the header and padded payload in bytes.
    pub(crate) fn frame_len(&self) -> usize {
        FRAME_HEADER_LEN + padded_len(self.len as usize)
    }
}

/// A frame header behind the last frame of a segment, which says that a newer segment exists.
///
/// Without it, a log whose newest file was deleted would pass for an intact, shorter log.
pub(crate) struct Seal {
    /// The place in the file at which the segment's frames end.
    pub(crate) offset: u64,
    pub(crate) bytes: [u8; FRAME_HEADER_LEN],
}

impl Seal {
    /// Returns the seal of `segment`, whose last frame has this number and header checksum.
    pub(crate) fn new(segment: u64, offset: usize, last_frame: u64, prev_checksum: u32) -> Self {
        let header = FrameHeader {
            payload_crc: 0,
            len: 0,
            kind: FrameKind::Seal,
            prev_checksum,
            lsn: 0,
            frame_number: last_frame + 1,
            segment,
            durable_mark: last_frame,
        };
        let mut bytes = [0; FRAME_HEADER_LEN];
        header.encode(&mut bytes);
        Self { offset: offset as u64, bytes }
    }

    /// Returns whether `file`, the contents of the segment, has this seal.
    pub(crate) fn is_in(&self, file: &[u8]) -> bool {
        file[self.offset as usize..].starts_with(&self.bytes)
    }

    /// Writes and syncs the seal. The header of the newer segment must be durable.
    pub(crate) fn write(&self, file: &dyn DiskFile) -> io::Result<()> {
        file.write_at(self.offset, &self.bytes)?;
        file.sync()
    }
}

/// Reads a frame header's segment number without validation, as a cheap filter before decoding.
pub(crate) fn peek_segment_number(bytes: &[u8]) -> u64 {
    u64_at(bytes, 40)
}

/// Reads a frame header's payload length without validation.
pub(crate) fn peek_payload_len(bytes: &[u8]) -> u32 {
    u32_at(bytes, 8)
}

/// Sets the payload length of a frame header that the writer has yet to complete.
pub(crate) fn set_payload_len(bytes: &mut [u8], len: u32) {
    write_field(bytes, 8, &len.to_le_bytes());
}

/// The header of a segment, with these byte offsets. Unused bytes are zero.
///
/// ```text
///  0 "SYNODWAL"                  48 u64 previous_segment    88 u64 len
///  8 u32 version                 56 u64 oldest_segment      96 u64 first_lsn
/// 12 u32 checksum of the rest    64 u64 first_frame        104 u64 first_needed
/// 16 u64 disk                    72 u32 prev_checksum      112 u64 durable_mark
/// 32 u16 node                    80 u64 incarnation
/// 40 u64 segment
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) disk: DiskId,
    pub(crate) node: NodeId,
    pub(crate) segment: u64,
    /// Zero if this segment has no predecessor.
    pub(crate) previous_segment: u64,
    /// Oldest segment that was still needed when this one was started.
    pub(crate) oldest_segment: u64,
    /// Number of the first frame. If an older segment has frames from this number on, recovery
    /// ignores them.
    pub(crate) first_frame: u64,
    /// Header checksum of the frame before `first_frame`.
    pub(crate) prev_checksum: u32,
    pub(crate) incarnation: u64,
    /// Preallocated and synced file length in bytes, or zero if not recorded.
    pub(crate) len: u64,
    /// LSN that the segment's first record has, or will have.
    pub(crate) first_lsn: u64,
    /// LSN of the first record that was not truncated when this header was written.
    pub(crate) first_needed: u64,
    /// Highest frame number that was synced when this header was written. In the copy that recovery
    /// makes of a segment, this mark covers the copied frames.
    pub(crate) durable_mark: u64,
}

/// The result of decoding a segment header.
#[derive(Debug)]
pub(crate) enum DecodedHeader {
    /// The magic bytes, version and checksum match.
    Valid(SegmentHeader),
    /// The header is unwritten, torn or corrupt.
    Invalid,
    /// The magic bytes and the checksum match, but the format version is unsupported.
    UnknownVersion(u32),
}

impl SegmentHeader {
    /// Returns whether a writer can have produced these numbers, which a checksum does not prove.
    pub(crate) fn is_consistent(&self) -> bool {
        let counters = [self.first_frame, self.first_lsn, self.first_needed];
        self.previous_segment < self.segment
            && counters.iter().all(|counter| (1..=MAX_COUNTER).contains(counter))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; SEGMENT_HEADER_LEN];
        write_field(&mut bytes, 0, &MAGIC);
        write_field(&mut bytes, 8, &VERSION.to_le_bytes());
        write_field(&mut bytes, 16, &self.disk.0.to_le_bytes());
        write_field(&mut bytes, 32, &self.node.0.to_le_bytes());
        write_field(&mut bytes, 40, &self.segment.to_le_bytes());
        write_field(&mut bytes, 48, &self.previous_segment.to_le_bytes());
        write_field(&mut bytes, 56, &self.oldest_segment.to_le_bytes());
        write_field(&mut bytes, 64, &self.first_frame.to_le_bytes());
        write_field(&mut bytes, 72, &self.prev_checksum.to_le_bytes());
        write_field(&mut bytes, 80, &self.incarnation.to_le_bytes());
        write_field(&mut bytes, 88, &self.len.to_le_bytes());
        write_field(&mut bytes, 96, &self.first_lsn.to_le_bytes());
        write_field(&mut bytes, 104, &self.first_needed.to_le_bytes());
        write_field(&mut bytes, 112, &self.durable_mark.to_le_bytes());

        let crc = header_crc(&bytes);
        write_field(&mut bytes, 12, &crc.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> DecodedHeader {
        let Some(bytes) = bytes.get(..SEGMENT_HEADER_LEN) else { return DecodedHeader::Invalid };
        // A crash may leave any version in a torn header, so only the checksum makes it count.
        if bytes[..8] != MAGIC || u32_at(bytes, 12) != header_crc(bytes) {
            return DecodedHeader::Invalid;
        }
        let version = u32_at(bytes, 8);
        if version != VERSION {
            return DecodedHeader::UnknownVersion(version);
        }

        DecodedHeader::Valid(Self {
            disk: DiskId(u64_at(bytes, 16)),
            node: NodeId(u16::from_le_bytes([bytes[32], bytes[33]])),
            segment: u64_at(bytes, 40),
            previous_segment: u64_at(bytes, 48),
            oldest_segment: u64_at(bytes, 56),
            first_frame: u64_at(bytes, 64),
            prev_checksum: u32_at(bytes, 72),
            incarnation: u64_at(bytes, 80),
            len: u64_at(bytes, 88),
            first_lsn: u64_at(bytes, 96),
            first_needed: u64_at(bytes, 104),
            durable_mark: u64_at(bytes, 112),
        })
    }
}

/// Returns the checksum of a segment header, which covers all bytes but those of the checksum.
fn header_crc(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..])
}

/// The number of the segment that [`init`](crate::init) creates.
pub(crate) const FIRST_SEGMENT: u64 = 1;

/// Returns the file name of a segment.
pub(crate) fn segment_name(segment: u64) -> String {
    format!("wal-{segment:012}")
}

/// Parses the segment number from a file name. Returns `None` for other files.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("wal-")?;
    if digits.len() != 12 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

/// Returns whether `bytes` start with a possibly torn frame header with the given fields.
///
/// Two of the three must match, because stale data in a recycled file can match one by chance.
pub(crate) fn was_written_for(
    bytes: &[u8],
    prev_checksum: u32,
    frame_number: u64,
    segment: u64,
) -> bool {
    let holds = |offset, field: &[u8]| bytes.get(offset..offset + field.len()) == Some(field);
    let matches = [
        holds(20, &prev_checksum.to_le_bytes()),
        holds(32, &frame_number.to_le_bytes()),
        holds(40, &segment.to_le_bytes()),
    ];
    matches.into_iter().filter(|is_match| *is_match).count() >= 2
}

#[cfg(test)]
mod tests;
