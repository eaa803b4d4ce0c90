//! Torn writes, bit flips and a full disk in the newest segment.

use std::ops::Range;
use std::{assert_matches, io};

use protocol::{Log, Lsn};
use wal::await_durable;
use wal::format::{FRAME_HEADER_LEN, SEGMENT_HEADER_LEN};
use wal::{Disk, Integrity, OpenError, SimDisk, internals::verify};

use super::{inline_config, open_sim, try_open_sim};

/// Returns the length of a record on disk, with its header and padding.
fn frame_len(payload_len: u64) -> u64 {
    FRAME_HEADER_LEN as u64 + payload_len.next_multiple_of(8)
}

/// Returns a log with five separately synced records of 30, 60, ... 150 bytes. Each proves that its
/// predecessors were durable, but nothing proves it for the last one.
fn log_with_five_batches() -> (SimDisk, Vec<Vec<u8>>) {
    let disk = SimDisk::new();
    let (mut log, _) = open_sim(&disk, inline_config());
    let records: Vec<Vec<u8>> = (1..=5u8).map(|n| vec![n; 30 * usize::from(n)]).collect();
    for (record, lsn) in records.iter().zip(1..) {
        log.append(record);
        log.submit();
        await_durable(&mut log, Lsn(lsn)).unwrap();
    }
    (disk, records)
}

/// Returns the newest segment's name, and the byte range of its last record.
fn locate_last_record(disk: &SimDisk) -> (String, Range<u64>) {
    let name = disk.list().unwrap().into_iter().rfind(|name| {
        let Some(number) = name.strip_prefix("wal-") else { return false };
        let bytes = wal::directory::read_file(disk, name).unwrap();
        // Bytes 40..48 hold the segment number, which is stale or zero in a free segment.
        bytes[40..48] == number.parse::<u64>().unwrap().to_le_bytes()
    });

    let frames: Vec<u64> = (1..=5u64).map(|n| frame_len(30 * n)).collect();
    // The records follow the segment header directly.
    let start = SEGMENT_HEADER_LEN as u64 + frames[..4].iter().sum::<u64>();
    (name.unwrap(), start..start + frames[4])
}

#[test]
fn partial_last_write_is_torn_tail() {
    let (intact, records) = log_with_five_batches();
    let (name, Range { start, end }) = locate_last_record(&intact);
    for cut in start..end {
        let disk = intact.synced_copy();
        let tail = vec![0; (end - cut) as usize];
        disk.open(&name).unwrap().write_at(cut, &tail).unwrap();

        let (_, recovered) =
            try_open_sim(&disk, inline_config()).unwrap_or_else(|error| panic!("{cut}: {error}"));
        let found = &recovered.records;
        // The record stays intact if the cut only affects its two bytes of padding, which are zero
        // anyway.
        assert!(*found == records[..4] || *found == records, "cut at {cut}");
        assert!(cut >= end - 2 || *found == records[..4], "accepted a record cut at {cut}");
    }
}

#[test]
fn bit_flip_in_last_batch_is_torn_tail() {
    let (intact, records) = log_with_five_batches();
    let (name, Range { start, end }) = locate_last_record(&intact);
    for offset in start..end {
        let disk = intact.synced_copy();
        disk.flip_bits(&name, offset, 1 << (offset % 8));

        let integrity = verify(&disk).unwrap().integrity;
        assert_eq!(integrity, Integrity::TornTail { file: name.clone(), offset: start });

        let (_, recovered) = try_open_sim(&disk, inline_config()).expect("a torn tail opens");
        assert_eq!(recovered.records, records[..4], "byte {offset}");
        let report = verify(&disk).unwrap();
        assert_eq!(report.integrity, Integrity::Clean, "torn tail remains after recovery");
    }
}

#[test]
fn bit_flip_before_last_batch_is_corruption() {
    let (intact, _) = log_with_five_batches();
    let (name, Range { start: last, .. }) = locate_last_record(&intact);
    for offset in SEGMENT_HEADER_LEN as u64..last {
        let disk = intact.synced_copy();
        disk.flip_bits(&name, offset, 0x20);
        let integrity = verify(&disk).unwrap().integrity;
        assert_matches!(
            integrity,
            Integrity::Corrupt(_),
            "{integrity:?} with byte {offset} damaged"
        );

        let Err(OpenError::Corrupt { corruption, .. }) = try_open_sim(&disk, inline_config())
        else {
            panic!("corruption at byte {offset} was not detected");
        };
        assert_eq!(corruption.file, name);
        assert!(
            corruption.offset <= offset && offset < corruption.offset + frame_len(120),
            "{corruption}"
        );
    }
}

#[test]
fn full_disk_fails_log_without_losing_records() {
    let disk = SimDisk::new();
    let (mut log, _) = open_sim(&disk, inline_config());
    disk.set_quota(Some(60 << 10));

    let mut durable = 0;
    let error = loop {
        assert!(durable < 100, "more records are durable than the disk can hold");
        log.append(&[durable as u8 + 1; 900]);
        log.submit();
        match await_durable(&mut log, Lsn(durable + 1)) {
            Ok(lsn) => durable = lsn.0,
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
    drop(log);

    disk.crash(3);
    disk.set_quota(None);
    let (_, recovered) = open_sim(&disk, inline_config());
    assert!(recovered.last_lsn().0 >= durable && durable > 0);
}
