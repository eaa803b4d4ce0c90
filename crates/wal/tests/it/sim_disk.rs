//! The failure model of the simulated disk.

use std::{io, sync::Arc};

use wal::directory::read_file;
use wal::internals::{DiskFault, DiskOp, FaultKind};
use wal::{Disk, DiskFile, SimDisk};

use super::transient_fault;

/// Returns a disk with the file `a`, whose contents are synced but whose directory entry is not.
fn synced_file(content: &[u8]) -> (SimDisk, Arc<dyn DiskFile>) {
    let disk = SimDisk::new();
    let file = disk.create("a").unwrap();
    file.write_at(0, content).unwrap();
    file.sync().unwrap();
    (disk, file)
}

/// Visits the states that `disk` could have if power failed now.
fn for_each_crash_image(disk: &SimDisk, mut visit: impl FnMut(&SimDisk)) {
    disk.start_trace();
    let trace = disk.take_trace().unwrap();
    trace.for_each_crash_image(0, 100, &mut protocol::Rng::new(1), |_, image| visit(image));
}

#[test]
fn failed_sync_leaves_pages_readable_but_not_durable() {
    let disk = SimDisk::new();
    let file = disk.create("a").unwrap();
    disk.sync_dir().unwrap();
    file.write_at(0, b"old").unwrap();
    file.sync().unwrap();

    file.write_at(0, b"new").unwrap();
    disk.inject_fault(transient_fault(DiskOp::Sync, 0, FaultKind::Eio));
    assert!(file.sync().is_err());
    file.sync().expect("the second sync finds nothing dirty");

    let read = |disk: &SimDisk| read_file(disk, "a").unwrap();
    assert_eq!(read(&disk), b"new", "reads still show what was written");
    let outcomes: Vec<Vec<u8>> = (0..64).map(|seed| read(&disk.crash_image(seed))).collect();
    assert!(outcomes.contains(&b"old".to_vec()) && outcomes.contains(&b"new".to_vec()));
}

#[test]
fn write_that_fails_entirely_does_not_extend_the_file() {
    let (disk, file) = synced_file(b"old");
    disk.inject_fault(DiskFault { op: None, after: 0, kind: FaultKind::Eio, is_permanent: false });
    assert!(file.write_at(1000, b"new").is_err());
    assert_eq!(file.size().unwrap(), 3);
}

#[test]
fn unsynced_directory_entry_may_be_lost() {
    let (disk, _file) = synced_file(&[7; 1000]);
    let has_file = |seed: &u64| disk.crash_image(*seed).list().unwrap().len() == 1;
    let survivals = (0..64).filter(has_file).count();
    assert!(0 < survivals && survivals < 64, "the file survives {survivals} of 64 crashes");

    disk.sync_dir().unwrap();
    for_each_crash_image(&disk, |image| {
        assert_eq!(read_file(image, "a").unwrap(), [7; 1000]);
    });
}

#[test]
fn few_crash_images_are_enumerated_exhaustively() {
    let (disk, file) = synced_file(&[1; 1024]);
    disk.sync_dir().unwrap();
    file.write_at(0, &[2; 1024]).unwrap();

    let mut contents = std::collections::BTreeSet::new();
    for_each_crash_image(&disk, |image| {
        contents.insert(read_file(image, "a").unwrap());
    });
    // Two sectors with four outcomes each: old, new, or either half written.
    assert_eq!(contents.len(), 16);
}

#[test]
fn quota_limits_growth_and_crash_invalidates_handles() {
    let disk = SimDisk::new();
    let file = disk.create("a").unwrap();
    disk.set_quota(Some(600));
    file.write_at(0, &[0; 600]).expect("within the quota");
    let error = file.write_at(600, &[0; 1]).expect_err("beyond the quota");
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);

    disk.crash(1);
    assert!(file.size().is_err());
}
