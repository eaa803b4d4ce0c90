//! Files that another program changes while the log is open.

use std::fs;
use std::path::Path;

use protocol::{Log, Lsn};
use wal::await_durable;
use wal::{Config, Disk, RealDisk};

use super::open_dir;

/// The segment to which a new log appends: opening it has replaced the first one.
const SEGMENT: &str = "wal-000000000002";

/// Asserts that an idle log fails after `change`, which gets the directory and an older copy.
fn assert_log_fails_after(change: fn(&Path, &Path) -> std::io::Result<()>) {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("node");
    let copy = root.path().join("copy");
    let (mut log, _) = open_dir(&dir, Config::small());

    // The copy lacks the record that follows.
    fs::create_dir(&copy).unwrap();
    for name in [SEGMENT, "identity"] {
        fs::copy(dir.join(name), copy.join(name)).unwrap();
    }
    log.append(b"new");
    log.submit();
    await_durable(&mut log, Lsn(1)).unwrap();

    change(&dir, &copy).unwrap();
    let error = await_durable(&mut log, Lsn(2)).unwrap_err();
    assert!(error.to_string().contains("was removed or replaced"), "{error}");
}

#[test]
fn log_fails_when_its_directory_is_replaced() {
    assert_log_fails_after(|dir, copy| {
        fs::rename(dir, dir.with_extension("old"))?;
        fs::rename(copy, dir)
    });
}

#[test]
fn log_fails_when_its_segment_is_removed() {
    assert_log_fails_after(|dir, _| fs::remove_file(dir.join(SEGMENT)));
}

#[test]
fn log_fails_when_its_segment_is_replaced() {
    assert_log_fails_after(|dir, copy| fs::rename(copy.join(SEGMENT), dir.join(SEGMENT)));
}

#[test]
fn log_fails_when_its_segment_is_overwritten_in_place() {
    assert_log_fails_after(|dir, copy| {
        fs::copy(copy.join(SEGMENT), dir.join(SEGMENT))?;
        Ok(())
    });
}

#[test]
fn log_fails_when_its_identity_is_removed() {
    assert_log_fails_after(|dir, _| fs::remove_file(dir.join("identity")));
}

/// Another process may have locked the new directory.
#[test]
fn disk_leaves_a_directory_alone_that_has_replaced_its_own() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("node");
    let disk = RealDisk::create(&dir).unwrap();

    fs::rename(&dir, dir.with_extension("old")).unwrap();
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("a"), "other").unwrap();

    assert!(disk.open("a").is_err() && disk.create("b").is_err());
    assert!(disk.rename("a", "b").is_err() && disk.remove_gradually("a").is_err());
    assert_eq!(RealDisk::read_only(&dir).list().unwrap(), ["a"]);
}
