//! Snapshot files: atomic saving, chunked reads, and fallback to an older snapshot.

use std::sync::Arc;

use wal::sim_disk::{Fault, FaultKind};
use wal::snapshots::Header;
use wal::{Disk, SimDisk, SnapshotId, SnapshotStore, StreamId};

use super::snapshot_image;

const STREAM: StreamId = StreamId(0);

fn store(disk: &SimDisk) -> SnapshotStore {
    SnapshotStore::new(Arc::new(disk.clone()))
}

#[test]
fn newest_snapshot_is_readable_whole_and_in_chunks() {
    let disk = SimDisk::new();
    let snapshots = store(&disk);
    assert!(snapshots.newest(STREAM).unwrap().snapshot.is_none());
    let payload = snapshot_image(10);
    snapshots.save(STREAM, 9, snapshot_image(9)).unwrap();
    snapshots.save(StreamId(5), 99, snapshot_image(99)).unwrap();
    let saved = snapshots.save(STREAM, 10, payload.clone()).unwrap();
    let newest = snapshots.newest(STREAM).unwrap();
    assert_eq!(newest.snapshot, Some((saved, payload.clone())));
    for (offset, chunk) in [(0, &payload[..900]), (900, &payload[900..]), (u64::MAX, &[])] {
        let read = snapshots.read_chunk(&saved, offset, 900).unwrap();
        assert_eq!(read, (payload.len() as u64, chunk.to_vec()));
    }
    snapshots.remove_below(STREAM, 10).unwrap();
    assert_eq!(snapshots.list(STREAM).unwrap(), [saved]);
}

#[test]
fn corrupt_snapshot_is_skipped_and_reported() {
    let disk = SimDisk::new();
    let snapshots = store(&disk);
    let older = snapshots.save(STREAM, 1, snapshot_image(1)).unwrap();
    let newer = snapshots.save(STREAM, 2, snapshot_image(2)).unwrap();
    for byte in 0..snapshot_image(2).len() as u64 {
        assert!(Header::verify(&snapshot_image(2)[..byte as usize]).is_err(), "cut at {byte}");
        let corrupted = disk.synced_copy();
        corrupted.flip_bits(&newer.file_name(), byte, 2);
        let newest = store(&corrupted).newest(STREAM).unwrap();
        assert_eq!(newest.snapshot, Some((older, snapshot_image(1))), "byte {byte}");
        assert_eq!(newest.skipped.len(), 1, "byte {byte}");
    }
}

#[test]
fn crash_during_save_leaves_old_or_new_snapshot() {
    let disk = SimDisk::new();
    let snapshots = store(&disk);
    snapshots.save(STREAM, 1, snapshot_image(1)).unwrap();
    disk.start_trace();
    snapshots.save(STREAM, 2, snapshot_image(2)).unwrap();
    let save_end = disk.trace_len();
    snapshots.remove_below(STREAM, 2).unwrap();
    let trace = disk.take_trace().unwrap();
    trace.for_each_crash_image(0, 200, &mut protocol::Rng::new(2), |point, image| {
        let newest = store(image).newest(STREAM).unwrap();
        let (snapshot, payload) = newest.snapshot.expect("the old or the new snapshot is intact");
        assert_eq!(payload, snapshot_image(snapshot.index));
        assert!(newest.skipped.is_empty(), "a partial file has a snapshot's name");
        assert!(point < save_end || snapshot.index == 2, "a saved snapshot was lost");
    });
}

#[test]
fn failed_save_preserves_old_snapshot() {
    for after in 0..10 {
        let disk = SimDisk::new();
        let snapshots = store(&disk);
        snapshots.save(STREAM, 1, snapshot_image(1)).unwrap();
        disk.inject_fault(Fault { op: None, after, kind: FaultKind::Enospc, is_permanent: true });
        let saved = snapshots.save(STREAM, 2, snapshot_image(2));
        disk.clear_faults();
        disk.crash(after);
        let (snapshot, _) =
            store(&disk).newest(STREAM).unwrap().snapshot.expect("a snapshot exists");
        assert!(snapshot.index == 2 || saved.is_err(), "fault after {after} operations");
        store(&disk).save(STREAM, 2, snapshot_image(2)).expect("retry despite leftover files");
    }
}

#[test]
fn renamed_snapshot_file_is_rejected() {
    for (stream, index) in [(0, 1), (4, 1), (5, 2)] {
        let disk = SimDisk::new();
        let saved = store(&disk).save(StreamId(5), 1, snapshot_image(1)).unwrap();
        let image = store(&disk).read(&saved).expect("read under the original name");
        assert_eq!(Header::verify(&image), Header::verify(&snapshot_image(1)));
        let renamed = SnapshotId { stream: StreamId(stream), index };
        disk.rename(&saved.file_name(), &renamed.file_name()).unwrap();
        assert!(store(&disk).read(&renamed).is_err(), "{renamed:?}");
    }
}
