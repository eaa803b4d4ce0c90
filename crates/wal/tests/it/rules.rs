//! One small test for each rule of the writer and of recovery, on a log without threads.

use std::task::{Context, Poll, Wake, Waker};
use std::{
    assert_matches,
    sync::{Arc, OnceLock},
};

use protocol::{Log, Lsn};
use wal::format::{FRAME_HEADER_LEN, SEGMENT_HEADER_LEN};
use wal::{
    Disk, FileLog, OpenError, SimDisk,
    internals::{DiskOp, FaultKind},
};

use super::{open_sim, tiny_config, transient_fault, try_open_sim};

// The offsets of fields in a record.
const LEN: usize = 8;
const PREV_CHECKSUM: usize = 20;
const FRAME_NUMBER: usize = 32;
const SEGMENT: usize = 40;
const PAYLOAD: usize = FRAME_HEADER_LEN;

/// The segment to which a new log appends.
const FILE: &str = "wal-000000000002";

/// Writes one batch, with a record for each word.
fn write(log: &mut FileLog, batch: &str) {
    for record in batch.split(' ') {
        log.append(record.as_bytes());
    }
    log.submit();
}

fn log_with_batches(batches: &[&str]) -> (SimDisk, FileLog) {
    let disk = SimDisk::new();
    let (mut log, _) = open_sim(&disk, tiny_config());
    for batch in batches {
        write(&mut log, batch);
    }
    (disk, log)
}

/// Returns the records after a restart, or why the log does not open.
fn recover(disk: &SimDisk) -> String {
    match try_open_sim(disk, tiny_config()) {
        Ok((_, recovered)) if recovered.records.is_empty() => "no records".to_owned(),
        Ok((_, recovered)) => recovered.records.join(&b' ').escape_ascii().to_string(),
        Err(OpenError::Corrupt { corruption, .. }) => {
            format!("corruption at frame {}", corruption.frame_number)
        }
        Err(error) => error.to_string(),
    }
}

/// Returns the offset of a record whose predecessors have at most 8 bytes each.
fn offset_of(frame: usize) -> usize {
    SEGMENT_HEADER_LEN + (frame - 1) * (FRAME_HEADER_LEN + 8)
}

fn damage(disk: &SimDisk, frame: usize, field: usize) {
    disk.flip_bits(FILE, (offset_of(frame) + field) as u64, 0x20);
}

/// Changes a field of a header, but keeps its checksum valid.
fn rewrite(disk: &SimDisk, frame: usize, field: usize) {
    damage(disk, frame, field);
    let bytes = wal::directory::read_file(disk, FILE).unwrap();
    let offset = offset_of(frame);
    let checksum = crc32c::crc32c(&bytes[offset + 4..offset + FRAME_HEADER_LEN]);
    disk.open(FILE).unwrap().write_at(offset as u64, &checksum.to_le_bytes()).unwrap();
}

/// Ends the disk's trace, and returns the kind of each operation.
fn operations(disk: &SimDisk) -> String {
    let changes = disk.take_trace().unwrap().describe();
    changes.iter().filter_map(|change| change.split(' ').next()).collect::<Vec<_>>().join(", ")
}

/// A waker that notes what the disk has done until the wakeup.
struct Observer {
    disk: SimDisk,
    operations: OnceLock<String>,
}

impl Wake for Observer {
    fn wake(self: Arc<Self>) {
        self.operations.get_or_init(|| operations(&self.disk));
    }
}

#[test]
fn batch_is_reported_after_one_write_and_one_sync() {
    let (disk, mut log) = log_with_batches(&[]);
    let observer = Arc::new(Observer { disk: disk.clone(), operations: OnceLock::new() });
    assert!(log.poll_durable(&mut Context::from_waker(&observer.clone().into())).is_pending());

    disk.start_trace();
    write(&mut log, "a b");
    let before_report = observer.operations.get().expect("the batch was never reported");
    assert_eq!(before_report, "write, sync", "the disk operations before the report");
}

#[test]
fn failed_write_or_sync_is_not_retried_and_fails_every_later_batch() {
    for op in [DiskOp::Write, DiskOp::Sync] {
        let (disk, mut log) = log_with_batches(&[]);
        disk.inject_fault(transient_fault(op, 0, FaultKind::ShortWrite));
        for batch in ["a", "b"] {
            write(&mut log, batch);
            let report = log.poll_durable(&mut Context::from_waker(Waker::noop()));
            assert_matches!(report, Poll::Ready(Err(_)), "{report:?} after a failed {op:?}");
        }
    }
}

#[test]
fn intact_records_survive_every_restart() {
    let (disk, _) = log_with_batches(&["a b", "c"]);
    assert_eq!(recover(&disk), "a b c", "in the segment that the writer has written");
    assert_eq!(recover(&disk), "a b c", "in the copy of `last_frames` that recovery has written");
}

#[test]
fn unused_space_is_no_torn_tail() {
    let (disk, _) = log_with_batches(&["a"]);
    assert_eq!(wal::internals::verify(&disk).unwrap().integrity, wal::Integrity::Clean);
}

#[test]
fn durable_mark_is_the_last_frame_of_the_previous_batch() {
    let (disk, _) = log_with_batches(&["a b", "c d", "e"]);
    let mut marks = Vec::new();
    wal::internals::inspect(&disk, &mut |record| marks.push(record.durable_mark)).unwrap();
    assert_eq!(marks, [0, 0, 2, 2, 4]);
}

#[test]
fn idle_log_syncs_exactly_one_mark() {
    let (disk, log) = log_with_batches(&["a"]);
    for (call, expected) in [("first", "write, sync"), ("second", "")] {
        disk.start_trace();
        log.wal().flush_mark();
        assert_eq!(operations(&disk), expected, "the disk operations of the {call} call");
    }
}

/// The sectors of a batch reach the disk in any order, so the intact `c` proves nothing.
#[test]
fn damaged_record_that_no_mark_covers_is_dropped_with_all_later_ones() {
    let (disk, _) = log_with_batches(&["a", "b c"]);
    damage(&disk, 2, PAYLOAD);
    assert_eq!(recover(&disk), "a");
}

#[test]
fn damaged_record_that_a_later_mark_covers_is_corruption() {
    for (what, places) in [
        ("the payload of b", &[(2, PAYLOAD)][..]),
        ("the length of b", &[(2, LEN)]),
        ("the payloads of b and c", &[(2, PAYLOAD), (3, PAYLOAD)]),
    ] {
        // The header of c has the durable mark 2.
        let (disk, _) = log_with_batches(&["a b", "c"]);
        for (frame, field) in places {
            damage(&disk, *frame, *field);
        }
        assert_eq!(recover(&disk), "corruption at frame 2", "after damage to {what}");
    }
}

#[test]
fn mark_counts_even_in_the_last_bytes_of_a_segment() {
    let len = tiny_config().segment_bytes as usize - SEGMENT_HEADER_LEN - 2 * FRAME_HEADER_LEN;
    let (disk, log) = log_with_batches(&[&"a".repeat(len)]);
    log.wal().flush_mark();
    damage(&disk, 1, PAYLOAD);
    assert_eq!(recover(&disk), "corruption at frame 1");
}

#[test]
fn mark_of_another_segment_proves_nothing() {
    let (disk, _) = log_with_batches(&["a b", "c"]);
    damage(&disk, 2, PAYLOAD);
    rewrite(&disk, 3, SEGMENT);
    assert_eq!(recover(&disk), "a");
}

/// No record covers the last batch, but recovery has synced its copy before the copy's header.
#[test]
fn damaged_record_that_recovery_has_returned_is_corruption() {
    let (disk, _) = log_with_batches(&["a b"]);
    assert_eq!(recover(&disk), "a b");

    let mut copy = String::new();
    wal::internals::inspect(&disk, &mut |record| record.file.clone_into(&mut copy)).unwrap();
    disk.flip_bits(&copy, (offset_of(2) + PAYLOAD) as u64, 0x20);
    assert_eq!(recover(&disk), "corruption at frame 2");
}

/// A recycled file contains stale records with valid checksums.
#[test]
fn record_is_accepted_only_at_its_own_place() {
    for (name, field) in
        [("segment", SEGMENT), ("frame_number", FRAME_NUMBER), ("prev_checksum", PREV_CHECKSUM)]
    {
        let (disk, _) = log_with_batches(&["a b"]);
        rewrite(&disk, 2, field);
        assert_eq!(recover(&disk), "a", "b has an unexpected `{name}`");
    }
}

#[test]
fn idle_log_syncs_pending_truncations() {
    let (disk, mut log) = log_with_batches(&["a b"]);
    log.truncate_prefix(Lsn(2));
    log.wal().flush_mark();
    assert_eq!(recover(&disk), "b");
}

#[test]
fn segment_is_kept_if_only_its_last_record_is_needed() {
    let (_, mut log) = log_with_batches(&["a", "b"]);
    log.truncate_prefix(Lsn(2));
    log.wal().rotate();
    assert_eq!(
        log.wal().stats().segments,
        2,
        "the segment ends with record 2, the first that is needed"
    );
}

#[test]
fn old_segments_are_released_exactly_when_their_truncation_is_durable() {
    let (_, mut log) = log_with_batches(&[]);
    for batch in ["a", "b"] {
        write(&mut log, batch);
        log.wal().rotate();
    }

    log.truncate_prefix(Lsn(3));
    assert_eq!(log.wal().stats().segments, 3, "the truncation is only in memory");
    write(&mut log, "c");
    assert_eq!(log.wal().stats().segments, 1, "`flush` has synced the truncation with c");
}

#[test]
fn log_whose_first_record_is_lost_after_a_rotation_stays_empty() {
    let (disk, mut log) = log_with_batches(&[]);
    disk.start_trace();
    let record = "a".repeat(tiny_config().segment_bytes as usize);
    write(&mut log, &record);

    let trace = disk.take_trace().unwrap();
    trace.for_each_crash_image(0, 4, &mut protocol::Rng::new(1), |_, image| {
        let first = recover(image);
        assert!(first == record || first == "no records", "{first}");
        assert_eq!(recover(image), first, "after a second restart");
    });
}
