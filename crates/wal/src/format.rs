//! The bytes on disk, field by field, little endian. Ours alone: no serializer decides them, and
//! golden tests hold them still.
//!
//! ```text
//! segment   header (8 KiB) | record | record | ...
//! record    header (56 bytes) | payload, padded with zeros to 8 bytes
//! ```

use protocol::NodeId;

use crate::identity::ClusterId;

/// The format of segments, records and their headers.
pub const VERSION: u32 = 1;

/// Bytes of a segment's header, its table of streams included.
pub const SEGMENT_HEADER_LEN: usize = 8192;

/// Bytes of a record's header.
pub const RECORD_HEADER_LEN: usize = 56;

/// The longest payload of one record, in bytes.
pub const MAX_RECORD_LEN: usize = 16 << 20;

/// How many streams can share one log: their ids are below this.
pub const MAX_STREAMS: usize = 256;

const MAGIC: [u8; 8] = *b"SYNODWAL";
const STREAM_TABLE_OFFSET: usize = 128;

/// One stream of records in a log that several share. Below [`MAX_STREAMS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u32);

protocol::display_newtype!(StreamId, "stream {}");

/// What a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// A stream's record; `lsn` is its number there.
    Data = 1,
    /// The stream needs nothing below `lsn` any more.
    Truncate = 2,
    /// Says nothing but its durable mark.
    Mark = 3,
}

/// The header of one record.
///
/// ```text
///  0 u32 checksum of bytes 4..56      16 u32 stream       32 u64 position
///  4 u32 checksum of payload and pad  20 u32 chain        40 u64 segment
///  8 u32 payload length               24 u64 lsn          48 u64 durable mark
/// 12 u8 kind, 13..16 zero
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) payload_crc: u32,
    pub(crate) len: u32,
    pub(crate) kind: RecordKind,
    pub(crate) stream: u32,
    pub(crate) prev_checksum: u32,
    pub(crate) lsn: u64,
    pub(crate) position: u64,
    pub(crate) segment: u64,
    pub(crate) durable_mark: u64,
}

/// The bytes of a payload of `len` bytes with its padding.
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

impl RecordHeader {
    /// Writes the header into the first bytes of `into` and returns its checksum, which is the
    /// chain value of the next record.
    pub(crate) fn encode(&self, into: &mut [u8]) -> u32 {
        let into = &mut into[..RECORD_HEADER_LEN];
        into.fill(0);
        write_field(into, 4, &self.payload_crc.to_le_bytes());
        write_field(into, 8, &self.len.to_le_bytes());
        into[12] = self.kind as u8;
        write_field(into, 16, &self.stream.to_le_bytes());
        write_field(into, 20, &self.prev_checksum.to_le_bytes());
        write_field(into, 24, &self.lsn.to_le_bytes());
        write_field(into, 32, &self.position.to_le_bytes());
        write_field(into, 40, &self.segment.to_le_bytes());
        write_field(into, 48, &self.durable_mark.to_le_bytes());
        let crc = crc32c::crc32c(&into[4..]);
        write_field(into, 0, &crc.to_le_bytes());
        crc
    }

    /// The header at the start of `bytes` and its checksum, if it verifies. The payload is not
    /// looked at.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Self, u32)> {
        let bytes = bytes.get(..RECORD_HEADER_LEN)?;
        let crc = u32_at(bytes, 0);
        let kind = match bytes[12] {
            1 => RecordKind::Data,
            2 => RecordKind::Truncate,
            3 => RecordKind::Mark,
            _ => return None,
        };
        if crc != crc32c::crc32c(&bytes[4..]) {
            return None;
        }
        let header = Self {
            payload_crc: u32_at(bytes, 4),
            len: u32_at(bytes, 8),
            kind,
            stream: u32_at(bytes, 16),
            prev_checksum: u32_at(bytes, 20),
            lsn: u64_at(bytes, 24),
            position: u64_at(bytes, 32),
            segment: u64_at(bytes, 40),
            durable_mark: u64_at(bytes, 48),
        };
        let is_in_range =
            header.len as usize <= MAX_RECORD_LEN && (header.stream as usize) < MAX_STREAMS;
        is_in_range.then_some((header, crc))
    }

    /// Header and padded payload together, in bytes.
    pub(crate) fn frame_len(&self) -> usize {
        RECORD_HEADER_LEN + padded_len(self.len as usize)
    }
}

/// The segment number that a record at the start of `bytes` would claim: a quick look before the
/// checksum is worth computing.
pub(crate) fn peek_segment_number(bytes: &[u8]) -> u64 {
    u64_at(bytes, 40)
}

/// What a stream keeps and what comes next, as a segment's header says it. Zeros: not a stream yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamBounds {
    pub(crate) first_needed: u64,
    pub(crate) next_lsn: u64,
}

/// The header of one segment.
///
/// ```text
///  0 "SYNODWAL"        16 u128 cluster          40 u64 segment     64 u64 first position
///  8 u32 version       32 u16 node, zeros       48 u64 previous    72 u32 chain, zeros
/// 12 u32 checksum of all else                   56 u64 oldest      80 u64 incarnation
///                                                                  88 u64 length of the file
/// 128 table: for each of 256 streams u64 keep, u64 next; zeros to the end
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) segment: u64,
    /// The segment before this one; zero for the first of all.
    pub(crate) previous_segment: u64,
    /// The oldest segment that was needed when this one began.
    pub(crate) oldest_segment: u64,
    /// The position of the first record here. What an older segment holds from there on is void.
    pub(crate) first_position: u64,
    pub(crate) prev_checksum: u32,
    pub(crate) incarnation: u64,
    /// The length of the file when it began; it was filled and synced before. Zero: not said.
    pub(crate) len: u64,
    pub(crate) streams: Vec<StreamBounds>,
}

/// What the first bytes of a segment's file turn out to be.
#[derive(Debug)]
pub(crate) enum DecodedHeader {
    /// A header that verifies.
    Valid(Box<SegmentHeader>),
    /// Zeros, or a header that was being written when the power went.
    Invalid,
    /// One of ours, of a format we do not know.
    UnknownVersion(u32),
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; SEGMENT_HEADER_LEN];
        write_field(&mut bytes, 0, &MAGIC);
        write_field(&mut bytes, 8, &VERSION.to_le_bytes());
        write_field(&mut bytes, 16, &self.cluster.0.to_le_bytes());
        write_field(&mut bytes, 32, &self.node.0.to_le_bytes());
        write_field(&mut bytes, 40, &self.segment.to_le_bytes());
        write_field(&mut bytes, 48, &self.previous_segment.to_le_bytes());
        write_field(&mut bytes, 56, &self.oldest_segment.to_le_bytes());
        write_field(&mut bytes, 64, &self.first_position.to_le_bytes());
        write_field(&mut bytes, 72, &self.prev_checksum.to_le_bytes());
        write_field(&mut bytes, 80, &self.incarnation.to_le_bytes());
        write_field(&mut bytes, 88, &self.len.to_le_bytes());
        for (bounds, offset) in self.streams.iter().zip((STREAM_TABLE_OFFSET..).step_by(16)) {
            write_field(&mut bytes, offset, &bounds.first_needed.to_le_bytes());
            write_field(&mut bytes, offset + 8, &bounds.next_lsn.to_le_bytes());
        }
        let crc = header_crc(&bytes);
        write_field(&mut bytes, 12, &crc.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> DecodedHeader {
        let Some(bytes) = bytes.get(..SEGMENT_HEADER_LEN) else { return DecodedHeader::Invalid };
        if bytes[..8] != MAGIC {
            return DecodedHeader::Invalid;
        }
        // Magic and version share a sector, so a torn header never shows a wrong version.
        let version = u32_at(bytes, 8);
        if version != VERSION {
            return DecodedHeader::UnknownVersion(version);
        }
        if u32_at(bytes, 12) != header_crc(bytes) {
            return DecodedHeader::Invalid;
        }
        let bounds = |offset| StreamBounds {
            first_needed: u64_at(bytes, offset),
            next_lsn: u64_at(bytes, offset + 8),
        };
        DecodedHeader::Valid(Box::new(Self {
            cluster: ClusterId(u128::from_le_bytes(bytes[16..32].try_into().expect("16 bytes"))),
            node: NodeId(u16::from_le_bytes([bytes[32], bytes[33]])),
            segment: u64_at(bytes, 40),
            previous_segment: u64_at(bytes, 48),
            oldest_segment: u64_at(bytes, 56),
            first_position: u64_at(bytes, 64),
            prev_checksum: u32_at(bytes, 72),
            incarnation: u64_at(bytes, 80),
            len: u64_at(bytes, 88),
            streams: (0..MAX_STREAMS)
                .map(|stream| bounds(STREAM_TABLE_OFFSET + 16 * stream))
                .collect(),
        }))
    }
}

fn header_crc(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..])
}

/// The file name of a segment.
pub(crate) fn segment_name(segment: u64) -> String {
    format!("wal-{segment:012}")
}

/// The segment number in a file name, if it is a segment's.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("wal-")?;
    if digits.len() != 12 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

/// Whether `bytes` begin with a possibly damaged record header for this place: at least two of its
/// three fields match. The old contents of a reused file can match one by chance.
pub(crate) fn was_written_for(
    bytes: &[u8],
    prev_checksum: u32,
    position: u64,
    segment: u64,
) -> bool {
    let field_matches =
        |offset, field: &[u8]| u8::from(bytes.get(offset..offset + field.len()) == Some(field));
    field_matches(20, &prev_checksum.to_le_bytes())
        + field_matches(32, &position.to_le_bytes())
        + field_matches(40, &segment.to_le_bytes())
        >= 2
}
