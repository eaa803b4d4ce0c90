//! Snapshot files: atomic saving, chunked reads, and fallback to an older snapshot.

use std::io::{self, Read};
use std::sync::Arc;

use protocol::Gid;
use wal::directory::read_file;
use wal::internals::{DiskFault, FaultKind};
use wal::snapshots::{IntactSnapshot, SnapshotHeader, SnapshotReader, SnapshotStore, file_name};
use wal::{Disk, NodeStorage, SimDisk};

use super::{NODE, inline_config};

/// Returns a payload that depends on the snapshot's index.
pub(super) fn sample_payload(index: u64) -> Vec<u8> {
    vec![index as u8; 1200]
}

pub(super) fn save(store: &SnapshotStore, index: u64) -> io::Result<u64> {
    store.save(index, Box::new(|output| output.write_all(&sample_payload(index))))?;
    Ok(index)
}

pub(super) fn read_payload(_: SnapshotHeader, payload: &mut SnapshotReader<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    payload.read_to_end(&mut bytes).unwrap();
    bytes
}

fn store(disk: &SimDisk) -> SnapshotStore {
    SnapshotStore::new(Arc::new(disk.clone()))
}

#[test]
fn newest_snapshot_is_readable_whole_and_in_chunks() {
    let disk = SimDisk::new();
    let snapshots = store(&disk);
    assert!(snapshots.newest(read_payload).unwrap().snapshot.is_none());

    save(&snapshots, 9).unwrap();
    let saved = save(&snapshots, 10).unwrap();
    let newest = snapshots.newest(read_payload).unwrap();
    assert_eq!(
        newest.snapshot,
        Some(IntactSnapshot { index: saved, contents: sample_payload(10) })
    );

    let file = read_file(&disk, &file_name(saved)).unwrap();
    for (offset, chunk) in [(0, &file[..900]), (900, &file[900..]), (u64::MAX, &[])] {
        let read = snapshots.read_chunk(saved, offset, 900).unwrap();
        assert_eq!(read, (file.len() as u64, chunk.to_vec()));
    }

    snapshots.retain(&|index| index == 10).unwrap();
    assert_eq!(snapshots.list().unwrap(), [saved]);
}

#[test]
fn corrupt_snapshot_is_skipped_and_reported() {
    let disk = SimDisk::new();
    let snapshots = store(&disk);
    let older = save(&snapshots, 1).unwrap();
    let newer = save(&snapshots, 2).unwrap();

    for byte in 0..read_file(&disk, &file_name(newer)).unwrap().len() as u64 {
        let corrupted = disk.synced_copy();
        corrupted.flip_bits(&file_name(newer), byte, 2);
        let newest = store(&corrupted).newest(read_payload).unwrap();
        let expected = IntactSnapshot { index: older, contents: sample_payload(1) };
        assert_eq!(newest.snapshot, Some(expected), "byte {byte}");
        assert_eq!(newest.skipped.len(), 1, "byte {byte}");
    }
}

#[test]
fn crash_during_save_leaves_old_or_new_snapshot() {
    let disk = SimDisk::new();
    let snapshots = store(&disk);
    save(&snapshots, 1).unwrap();

    disk.start_trace();
    save(&snapshots, 2).unwrap();
    let save_end = disk.trace_len();
    snapshots.retain(&|index| index == 2).unwrap();

    let trace = disk.take_trace().unwrap();
    trace.for_each_crash_image(0, 200, &mut protocol::Rng::new(2), |point, image| {
        let newest = store(image).newest(read_payload).unwrap();
        let IntactSnapshot { index, contents } =
            newest.snapshot.expect("the old or the new snapshot is intact");
        assert_eq!(contents, sample_payload(index));
        for listed in store(image).list().unwrap() {
            let is_intact = store(image).read(listed, read_payload).is_ok();
            assert!(is_intact, "a partial file has a snapshot's name");
        }
        assert!(point < save_end || index == 2, "a saved snapshot was lost");
    });
}

#[test]
fn failed_save_preserves_old_snapshot() {
    for after in 0..14 {
        let disk = SimDisk::new();
        let snapshots = store(&disk);
        save(&snapshots, 1).unwrap();

        disk.inject_fault(DiskFault {
            op: None,
            after,
            kind: FaultKind::Enospc,
            is_permanent: true,
        });
        let saved = save(&snapshots, 2);
        disk.clear_faults();
        disk.crash(after);

        let IntactSnapshot { index, .. } =
            store(&disk).newest(read_payload).unwrap().snapshot.expect("a snapshot exists");
        assert!(index == 2 || saved.is_err(), "fault after {after} operations");
        save(&store(&disk), 2).expect("retry despite leftover files");
    }
}

#[test]
fn renamed_snapshot_file_is_rejected() {
    let disk = SimDisk::new();
    save(&store(&disk), 1).unwrap();
    assert_eq!(store(&disk).read(1, read_payload).unwrap(), sample_payload(1));
    disk.rename(&file_name(1), &file_name(2)).unwrap();
    assert!(store(&disk).read(2, read_payload).is_err());
}

#[test]
fn snapshot_of_another_group_is_rejected() {
    let open = |disk: &SimDisk, group| {
        wal::init(disk, wal::random_disk_id(), NODE, &inline_config()).unwrap();
        NodeStorage::open_group(Arc::new(disk.clone()), NODE, group, inline_config()).unwrap()
    };
    let source = SimDisk::new();
    save(&open(&source, Gid(5)).snapshots, 1).unwrap();
    let file = read_file(&source, &file_name(1)).unwrap();

    for (group, is_accepted) in [(Gid(5), true), (Gid(4), false), (Gid::NONE, false)] {
        let target = SimDisk::new();
        let snapshots = open(&target, group).snapshots;
        wal::directory::write_atomically(&target, &file_name(1), &file).unwrap();
        assert_eq!(snapshots.read(1, read_payload).is_ok(), is_accepted, "{group}");
    }
}

/// A directory that has only snapshots would otherwise pass for an empty one.
#[test]
fn snapshot_of_another_format_is_refused_under_any_name() {
    let disk = SimDisk::new();
    save(&store(&disk), 1).unwrap();
    let mut file = read_file(&disk, &file_name(1)).unwrap();
    let (body, trailer) = file.split_last_chunk_mut::<12>().unwrap();
    body[8] = 4;
    trailer[8..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    wal::directory::write_atomically(&disk, "snap-000-00000000000000000001", &file).unwrap();

    let error = wal::directory::check_versions(&disk).unwrap_err();
    assert!(error.to_string().contains("has format version 4"), "{error}");
}

#[test]
fn failed_save_leaves_no_file() {
    let disk = SimDisk::new();
    disk.set_quota(Some(1000));
    assert!(save(&store(&disk), 1).is_err());
    assert!(disk.list().unwrap().is_empty());
}

#[test]
fn incomplete_download_is_rejected() {
    let source = SimDisk::new();
    let target = SimDisk::new();
    let index = save(&store(&source), 1).unwrap();
    let file = read_file(&source, &file_name(index)).unwrap();

    for cut in 0..file.len() {
        store(&target).write_chunk(index, 0, &file[..cut]).unwrap();
        assert!(store(&target).finish(index).is_err(), "cut at {cut}");
        assert!(target.list().unwrap().is_empty());
    }

    store(&target).write_chunk(index, 700, &file[700..]).unwrap();
    store(&target).write_chunk(index, 0, &file[..700]).unwrap();
    assert_eq!(store(&target).finish(index).unwrap(), file.len() as u64);
}

#[test]
fn snapshot_of_any_size_passes_through_a_pipe() {
    let len: u64 = if simulator::is_soak() { 5 << 30 } else { 1 << 20 };
    let header = SnapshotHeader { index: 1, group: Gid::NONE, cluster: None };
    let (mut input, mut output) = io::pipe().unwrap();
    let writer = std::thread::spawn(move || {
        let mut payload = io::repeat(7).take(len);
        header.write(&mut output, Box::new(|output| io::copy(&mut payload, output).map(drop)))
    });

    let header_and_trailer = 44;
    let read =
        SnapshotHeader::read(&mut input, len + header_and_trailer, |_, payload| payload.limit());
    assert_eq!(read.unwrap(), (header, len));
    writer.join().unwrap().unwrap();
}

#[test]
fn snapshot_reaches_the_disk_while_it_is_serialized() {
    let disk = SimDisk::new();
    let payload = Box::new(|output: &mut dyn io::Write| {
        for _ in 0..256 {
            output.write_all(&[7; 1024])?;
        }
        let written = disk.open(&disk.list()?[0])?.size()?;
        assert!(written >= 128 << 10, "only {written} bytes have left memory");
        Ok(())
    });
    store(&disk).save(1, payload).unwrap();
}

#[test]
fn old_snapshot_is_freed_in_steps_unless_it_has_another_link() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(wal::RealDisk::open(dir.path()).unwrap());
    let path = |index| dir.path().join(file_name(index));
    let files = [1, 2].map(|index| std::fs::File::create(path(index)).unwrap());
    for file in &files {
        file.set_len(20 << 20).unwrap();
    }
    std::fs::hard_link(path(2), dir.path().join("backup")).unwrap();

    SnapshotStore::new(disk.clone()).retain(&|_| false).unwrap();
    assert_eq!(disk.list().unwrap(), ["backup"]);
    assert_eq!(files.map(|file| file.metadata().unwrap().len() >> 20), [8, 20]);
}

#[test]
fn snapshot_that_is_removed_during_a_read_is_missing_not_corrupt() {
    // A decoder cannot capture variables.
    static STORE: std::sync::OnceLock<SnapshotStore> = std::sync::OnceLock::new();
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(wal::RealDisk::open(dir.path()).unwrap());
    let store = STORE.get_or_init(|| SnapshotStore::new(disk));
    let index = 1;
    store.save(index, Box::new(|output| output.write_all(&vec![0; 9 << 20]))).unwrap();

    let result = store.read(index, |_, _| STORE.wait().retain(&|_| false).unwrap());
    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::NotFound);
}
