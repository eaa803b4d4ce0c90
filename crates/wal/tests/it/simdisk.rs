//! The failures that the simulated disk produces.

use std::{io, sync::Arc};

use wal::disk::read_whole;
use wal::simdisk::{Call, Fault, Trouble};
use wal::{Disk, DiskFile, SimDisk};

/// A disk with the file `a`. Its content is synced, its name is not.
fn synced_file(content: &[u8]) -> (SimDisk, Arc<dyn DiskFile>) {
    let disk = SimDisk::new();
    let file = disk.open("a", true).expect("a new file");
    file.write_at(0, content).expect("no fault");
    file.sync().expect("no fault");
    (disk, file)
}

fn each_image(disk: &SimDisk, mut visit: impl FnMut(&SimDisk)) {
    disk.start_trace();
    let trace = disk.take_trace().expect("a recording");
    trace.walk(0, 100, &mut protocol::Rng::new(1), |_, image| visit(image));
}

#[test]
fn a_failed_sync_marks_pages_clean_and_shows_them_until_the_power_goes() {
    let disk = SimDisk::new();
    let file = disk.open("a", true).expect("a new file");
    disk.sync_dir().expect("no fault");
    file.write_at(0, b"old").expect("no fault");
    file.sync().expect("no fault");
    file.write_at(0, b"new").expect("no fault");
    let (call, trouble) = (Some(Call::Sync), Trouble::Eio);
    disk.fail(Fault { call, after: 0, trouble, forever: false });
    assert!(file.sync().is_err());
    file.sync().expect("the second sync finds nothing dirty");
    let read = |disk: &SimDisk| read_whole(disk, "a").expect("a file");
    assert_eq!(read(&disk), b"new", "reads still show what was written");
    let outcomes: Vec<Vec<u8>> = (0..64).map(|seed| read(&disk.image(seed))).collect();
    assert!(outcomes.contains(&b"old".to_vec()) && outcomes.contains(&b"new".to_vec()));
}

#[test]
fn names_that_were_not_synced_may_come_or_go() {
    let (disk, _file) = synced_file(&[7; 1000]);
    let mut there = [0, 0];
    for seed in 0..64 {
        there[usize::from(disk.image(seed).list().expect("no fault").len() == 1)] += 1;
    }
    assert!(there[0] > 0 && there[1] > 0, "{there:?}");
    disk.sync_dir().expect("no fault");
    each_image(&disk, |image| {
        assert_eq!(read_whole(image, "a").expect("a file"), [7; 1000]);
    });
}

#[test]
fn a_small_tree_of_crash_images_is_walked_completely() {
    let (disk, file) = synced_file(&[1; 1024]);
    disk.sync_dir().expect("no fault");
    file.write_at(0, &[2; 1024]).expect("no fault");
    let mut seen = std::collections::BTreeSet::new();
    each_image(&disk, |image| {
        seen.insert(read_whole(image, "a").expect("a file"));
    });
    // Two sectors, each old, new, or half of each in two ways.
    assert_eq!(seen.len(), 16);
}

#[test]
fn a_crash_ends_old_handles_and_a_quota_ends_growth() {
    let disk = SimDisk::new();
    let file = disk.open("a", true).expect("a new file");
    disk.set_quota(Some(600));
    file.write_at(0, &[0; 600]).expect("within the quota");
    let error = file.write_at(600, &[0; 1]).expect_err("beyond the quota");
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    disk.crash(1);
    assert!(file.size().is_err());
}
