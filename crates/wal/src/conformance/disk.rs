//! The conformance suite for [`Disk`].

use std::io::ErrorKind;

use crate::Disk;
use crate::disk::{read_file, write_atomically};

/// Repetitions of each crash test, since a crash loses unsynced data only by chance.
const ROUNDS: u8 = 32;

/// Length of test data: slightly over two sectors, so that writes are unaligned.
const SAMPLE_LEN: usize = 1100;

/// Runs the conformance suite on a [`Disk`] implementation.
///
/// Each call to `reopen` must return the same, initially empty disk. The previous value has been
/// dropped by then. Synced data must survive between calls; unsynced data may be lost.
///
/// The suite tests durability across power loss only if `reopen` simulates it. It does not inject
/// I/O errors.
///
/// # Panics
///
/// If the disk violates a rule. The message names the rule.
pub fn check_disk<D: Disk>(mut reopen: impl FnMut() -> D) {
    {
        let disk = reopen();
        assert_eq!(file_names(&disk), [""; 0], "the disk must start empty");
        assert!(!disk.location().is_empty(), "the location must not be empty");
        check_directory_operations(&disk);
        check_reads_and_writes(&disk);
        check_handle_survives_rename(&disk);
        for name in file_names(&disk) {
            disk.remove(&name).expect("remove");
        }
        disk.sync_dir().expect("a healthy disk");
    }
    check_synced_data_survives(&mut reopen);
    check_rename_is_atomic(&mut reopen);
    check_synced_removal_survives(&mut reopen);
}

fn file_names(disk: &dyn Disk) -> Vec<String> {
    disk.list().expect("a healthy disk")
}

fn contents(disk: &dyn Disk, name: &str) -> Vec<u8> {
    read_file(disk, name).unwrap_or_else(|error| panic!("{name} cannot be read: {error}"))
}

/// Creates a file and syncs its contents, but not its directory entry.
fn create_synced_file(disk: &dyn Disk, name: &str, bytes: &[u8]) {
    let file = disk.open(name, true).expect("a new name");
    file.write_at(0, bytes).expect("a healthy disk");
    file.sync().expect("a healthy disk");
}

fn error_kind<T>(result: std::io::Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

fn check_directory_operations(disk: &dyn Disk) {
    assert_eq!(
        error_kind(disk.open("b", false)),
        Some(ErrorKind::NotFound),
        "opening a missing file"
    );
    for name in ["b", "a", "c-1", "C", "a.tmp"] {
        create_synced_file(disk, name, name.as_bytes());
    }
    assert_eq!(
        file_names(disk),
        ["C", "a", "a.tmp", "b", "c-1"],
        "the list must be complete and sorted"
    );
    assert_eq!(
        error_kind(disk.open("b", true)),
        Some(ErrorKind::AlreadyExists),
        "creating a file twice"
    );
    assert_eq!(contents(disk, "b"), b"b", "a failed create must change nothing");

    disk.rename("a", "b").expect("rename");
    assert_eq!(file_names(disk), ["C", "a.tmp", "b", "c-1"], "one name for another");
    assert_eq!(contents(disk, "b"), b"a", "the name stands for the other file now");
    assert_eq!(
        error_kind(disk.rename("a", "b")),
        Some(ErrorKind::NotFound),
        "no such name any more"
    );
    assert_eq!(contents(disk, "b"), b"a", "a refused renaming changes nothing");

    disk.remove("b").expect("the name is there");
    assert_eq!(error_kind(disk.open("b", false)), Some(ErrorKind::NotFound), "it was removed");
    assert_eq!(error_kind(disk.remove("b")), Some(ErrorKind::NotFound), "it was removed before");
    let recreated = disk.open("b", true).expect("the name is free again");
    assert_eq!(recreated.size().expect("a healthy disk"), 0, "a new file of an old name is empty");
}

fn check_reads_and_writes(disk: &dyn Disk) {
    let file = disk.open("bytes", true).expect("a new name");
    file.write_at(10, b"middle").expect("a healthy disk");
    assert_eq!(
        file.size().expect("a healthy disk"),
        16,
        "the file must end at the last written byte"
    );
    assert_eq!(contents(disk, "bytes"), b"\0\0\0\0\0\0\0\0\0\0middle", "a hole reads as zeros");
    file.write_at(12, b"--").expect("a healthy disk");
    file.write_at(16, &[7; SAMPLE_LEN]).expect("a healthy disk");
    file.write_at(0, b"front").expect("a healthy disk");
    assert_eq!(
        file.size().expect("a healthy disk"),
        16 + SAMPLE_LEN as u64,
        "overwrites must not extend the file"
    );

    // Writes are visible through every handle, even before a sync.
    let other = disk.open("bytes", false).expect("it was created");
    let mut head = [0; 16];
    other.read_at(0, &mut head).expect("it is long enough");
    assert_eq!(&head, b"front\0\0\0\0\0mi--le");
    let mut tail = vec![0; SAMPLE_LEN];
    other.read_at(16, &mut tail).expect("it is long enough");
    assert!(tail.iter().all(|byte| *byte == 7), "a long write must be complete");
    let past_end = other.read_at(17, &mut tail);
    assert_eq!(
        error_kind(past_end),
        Some(ErrorKind::UnexpectedEof),
        "reading past the end must fail"
    );
    other.sync().expect("a healthy disk");
}

fn check_handle_survives_rename(disk: &dyn Disk) {
    let file = disk.open("first", true).expect("a new name");
    file.write_at(0, b"1").expect("a healthy disk");
    disk.rename("first", "second").expect("the name is there");
    let other = disk.open("first", true).expect("the name is free");
    other.write_at(0, b"a stranger").expect("a healthy disk");
    file.write_at(1, b"2").expect("it is open");
    file.sync().expect("it is open");
    assert_eq!(contents(disk, "second"), b"12", "a handle follows its file, not the name");
    assert_eq!(contents(disk, "first"), b"a stranger");
}

/// Bytes of one round, different from those of every other.
fn sample_bytes(round: u8, length: usize) -> Vec<u8> {
    (0..length).map(|index| round ^ (index % 251) as u8).collect()
}

fn check_synced_data_survives<D: Disk>(reopen: &mut impl FnMut() -> D) {
    let mut expected = Vec::new();
    for round in 0..ROUNDS {
        let disk = reopen();
        if round > 0 {
            let has_survived = contents(&disk, "log").starts_with(&expected);
            assert!(has_survived, "synced bytes must survive later unsynced writes");
        } else {
            create_synced_file(&disk, "log", b"");
            disk.sync_dir().expect("a healthy disk");
        }
        let file = disk.open("log", false).expect("its name was synced");
        let appended = sample_bytes(round, SAMPLE_LEN);
        file.write_at(expected.len() as u64, &appended).expect("a healthy disk");
        file.sync().expect("a healthy disk");
        expected.extend_from_slice(&appended);
        // This unsynced write may be lost, but must not damage the synced bytes.
        file.write_at(expected.len() as u64, &[round; SAMPLE_LEN]).expect("a healthy disk");
    }
    reopen().remove("log").expect("its name was synced");
}

fn check_rename_is_atomic<D: Disk>(reopen: &mut impl FnMut() -> D) {
    let mut old = sample_bytes(0, SAMPLE_LEN);
    {
        let disk = reopen();
        write_atomically(&disk, "place", &old).expect("a healthy disk");
    }
    for round in 1..ROUNDS {
        let new = sample_bytes(round, SAMPLE_LEN - usize::from(round));
        let disk = reopen();
        assert_eq!(contents(&disk, "place"), old, "a synced renaming is there");
        // Repeat the steps of `write_atomically` without the final directory sync.
        let _ = disk.remove("place.new");
        create_synced_file(&disk, "place.new", &new);
        disk.rename("place.new", "place").expect("both names are there");
        assert_eq!(contents(&disk, "place"), new);
        drop(disk);
        let disk = reopen();
        let found = contents(&disk, "place");
        assert!(found == old || found == new, "a rename must leave the old or the new file");
        old = sample_bytes(round | 0x80, SAMPLE_LEN);
        write_atomically(&disk, "place", &old).expect("a healthy disk");
    }
    reopen().remove("place").expect("its name was synced");
}

fn check_synced_removal_survives<D: Disk>(reopen: &mut impl FnMut() -> D) {
    for round in 0..ROUNDS {
        let disk = reopen();
        assert!(!file_names(&disk).iter().any(|name| name == "gone"), "a synced removal is there");
        assert_eq!(round > 0, file_names(&disk).iter().any(|name| name == "kept"), "a synced name");
        if round > 0 {
            assert_eq!(contents(&disk, "kept"), sample_bytes(round - 1, SAMPLE_LEN));
        }
        let _ = disk.remove("kept");
        create_synced_file(&disk, "kept", &sample_bytes(round, SAMPLE_LEN));
        create_synced_file(&disk, "gone", b"soon");
        disk.sync_dir().expect("a healthy disk");
        disk.remove("gone").expect("the name is there");
        disk.sync_dir().expect("a healthy disk");
    }
}
