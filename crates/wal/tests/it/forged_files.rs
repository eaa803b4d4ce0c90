//! Files with valid checksums, and with numbers that no writer produces.

use crc32c::{crc32c, crc32c_append};
use protocol::{Log, Lsn};
use wal::format::{FRAME_HEADER_LEN, SEGMENT_HEADER_LEN};
use wal::{OpenError, SimDisk, directory::IDENTITY_FILE};

use super::{open_sim, tiny_config, try_open_sim};

/// The segment to which a new log appends.
const SEGMENT: &str = "wal-000000000002";

// The offsets of fields in a segment's header, in a record's header, and in the identity.
const PREVIOUS_SEGMENT: usize = 48;
const FIRST_FRAME: usize = 64;
const FIRST_LSN: usize = 96;
const FIRST_NEEDED: usize = 104;
const DURABLE_MARK: usize = 112;
const LSN: usize = 24;
const INCARNATION: usize = 32;

fn set(bytes: &mut [u8], offset: usize, field: &[u8]) {
    bytes[offset..][..field.len()].copy_from_slice(field);
}

/// Checks that a log with one record and its truncation is refused once `forge` has changed `file`.
fn assert_refused(file: &str, forge: impl FnOnce(&mut [u8])) {
    let disk = SimDisk::new();
    let (mut log, _) = open_sim(&disk, tiny_config());
    log.append(b"8 bytes.");
    log.submit();
    log.truncate_prefix(Lsn(2));
    log.wal().flush_mark();
    drop(log);

    let mut bytes = wal::directory::read_file(&disk, file).unwrap();
    forge(&mut bytes);
    wal::directory::write_atomically(&disk, file, &bytes).unwrap();

    let error = try_open_sim(&disk, tiny_config()).err();
    let is_refused =
        matches!(error, Some(OpenError::Corrupt { .. } | OpenError::CorruptIdentity { .. }));
    assert!(is_refused, "{error:?}");
}

fn assert_header_refused(fields: &[(usize, u64)]) {
    assert_refused(SEGMENT, |bytes| {
        for (offset, value) in fields {
            set(bytes, *offset, &value.to_le_bytes());
        }
        let checksum = crc32c_append(crc32c(&bytes[..12]), &bytes[16..SEGMENT_HEADER_LEN]);
        set(bytes, 12, &checksum.to_le_bytes());
    });
}

#[test]
fn segment_that_precedes_itself_is_refused() {
    assert_header_refused(&[(PREVIOUS_SEGMENT, 2)]);
}

#[test]
fn frame_number_out_of_range_is_refused() {
    assert_header_refused(&[(FIRST_FRAME, 0)]);
    assert_header_refused(&[(FIRST_FRAME, u64::MAX)]);
    assert_header_refused(&[(DURABLE_MARK, u64::MAX)]);
}

#[test]
fn impossible_lsns_in_a_header_are_refused() {
    for (needed, first) in [(3, 1), (3, 2), (0, 1), (1, 0), (u64::MAX, u64::MAX)] {
        assert_header_refused(&[(FIRST_NEEDED, needed), (FIRST_LSN, first)]);
    }
}

#[test]
fn last_incarnation_is_refused() {
    assert_refused(IDENTITY_FILE, |bytes| {
        set(bytes, INCARNATION, &u64::MAX.to_le_bytes());
        set(bytes, 12, &[0; 4]);
        set(bytes, 12, &crc32c(bytes).to_le_bytes());
    });
}

#[test]
fn records_that_a_header_only_announces_take_no_memory() {
    assert_header_refused(&[(FIRST_NEEDED, 1), (FIRST_LSN, 1 << 60)]);
}

#[test]
fn truncation_beyond_the_last_record_is_refused() {
    assert_refused(SEGMENT, |bytes| {
        let rest = &mut bytes[SEGMENT_HEADER_LEN + FRAME_HEADER_LEN + 8..];
        let (truncation, rest) = rest.split_at_mut(FRAME_HEADER_LEN);
        rest.fill(0);
        set(truncation, LSN, &u64::MAX.to_le_bytes());
        set(truncation, 0, &crc32c(&truncation[4..]).to_le_bytes());
    });
}
