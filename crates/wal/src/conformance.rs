//! Conformance suites for implementations of [`Log`] and [`Disk`].

use std::io::{self, ErrorKind};
use std::task::{Context, Poll, Waker};

use protocol::{Log, Lsn};

use crate::disk::{read_file, write_atomically};
use crate::{Disk, await_durable};

/// The LSN below which [`check_log`] truncates the log.
const TRUNCATION_POINT: Lsn = Lsn(101);

/// Polls the log without waiting.
fn poll_once(log: &mut impl Log) -> Poll<io::Result<Lsn>> {
    log.poll_durable(&mut Context::from_waker(Waker::noop()))
}

/// Runs the conformance suite on a [`Log`] implementation.
///
/// Each call to `open` must open the same, initially empty log, and return it with its first LSN
/// and recovered records. Unless `is_persistent`, `open` is called only once.
///
/// # Panics
///
/// If the log violates a rule. The message names the rule.
pub fn check_log<L: Log>(mut open: impl FnMut() -> (L, Lsn, Vec<Vec<u8>>), is_persistent: bool) {
    let (mut log, first, records) = open();
    assert_eq!((first, records.len()), (Lsn(1), 0), "a new log must be empty and start at LSN 1");
    assert!(poll_once(&mut log).is_pending(), "an empty log must report nothing");

    log.append(b"one");
    log.append(b"");
    assert!(poll_once(&mut log).is_pending(), "unsubmitted records must not be reported");
    log.submit();
    let durable = await_durable(&mut log, Lsn(2)).expect("await_durable");
    assert_eq!(durable, Lsn(2), "LSNs must be consecutive");
    assert!(poll_once(&mut log).is_pending(), "an LSN must not be reported twice");
    log.submit();
    assert!(poll_once(&mut log).is_pending(), "an empty submit must report nothing");

    let mut expected: Vec<Vec<u8>> = vec![b"one".to_vec(), Vec::new()];
    let mut previous = Lsn(2);
    for round in 0..40u64 {
        // Sizes around the 8-byte alignment and the 512-byte sector.
        for size in [1, 7, 8, 9, 511, 512, 700] {
            let record = vec![round as u8 ^ size as u8; size];
            log.append(&record);
            expected.push(record);
        }
        log.submit();
        if round % 4 == 0 {
            let durable =
                await_durable(&mut log, Lsn(expected.len() as u64)).expect("await_durable");
            assert!(durable > previous, "the durable LSN must increase");
            assert_eq!(
                durable,
                Lsn(expected.len() as u64),
                "only submitted records may be durable"
            );
            previous = durable;
        }
    }
    await_durable(&mut log, Lsn(expected.len() as u64)).expect("await_durable");
    log.truncate_prefix(TRUNCATION_POINT);
    log.append(b"after truncation");
    expected.push(b"after truncation".to_vec());
    log.submit();
    let durable = await_durable(&mut log, Lsn(expected.len() as u64)).expect("await_durable");
    assert_eq!(durable, Lsn(expected.len() as u64), "truncation must not change LSNs");
    log.truncate_prefix(TRUNCATION_POINT);
    log.submit();
    assert!(poll_once(&mut log).is_pending(), "truncation must report nothing");
    if is_persistent {
        check_log_after_reopen(log, &mut open, expected);
    }
}

fn check_log_after_reopen<L: Log>(
    log: L,
    open: &mut impl FnMut() -> (L, Lsn, Vec<Vec<u8>>),
    mut expected: Vec<Vec<u8>>,
) {
    drop(log);
    for incarnation in 0..3u8 {
        let (mut log, first, records) = open();
        assert!(first <= TRUNCATION_POINT, "needed records must not be truncated");
        let skipped = (first.0 - 1) as usize;
        assert_eq!(records, expected[skipped..], "retained records must be recovered unchanged");
        assert!(poll_once(&mut log).is_pending(), "recovered records must not be reported");
        let record = vec![incarnation; 100];
        log.append(&record);
        expected.push(record);
        log.submit();
        let durable = await_durable(&mut log, Lsn(expected.len() as u64)).expect("await_durable");
        assert_eq!(durable, Lsn(expected.len() as u64), "LSNs must continue after reopening");
    }
}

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
        disk.sync_dir().expect("sync_dir");
    }
    check_synced_data_survives(&mut reopen);
    check_rename_is_atomic(&mut reopen);
    check_synced_removal_survives(&mut reopen);
}

fn file_names(disk: &dyn Disk) -> Vec<String> {
    disk.list().expect("list")
}

fn contents(disk: &dyn Disk, name: &str) -> Vec<u8> {
    read_file(disk, name).unwrap_or_else(|error| panic!("{name} cannot be read: {error}"))
}

/// Creates a file and syncs its contents, but not its directory entry.
fn create_synced_file(disk: &dyn Disk, name: &str, bytes: &[u8]) {
    let file = disk.open(name, true).expect("open");
    file.write_at(0, bytes).expect("write_at");
    file.sync().expect("sync");
}

fn error_kind<T>(result: io::Result<T>) -> Option<ErrorKind> {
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
    assert_eq!(file_names(disk), ["C", "a.tmp", "b", "c-1"], "the list after a rename");
    assert_eq!(contents(disk, "b"), b"a", "a rename must replace its target");
    assert_eq!(
        error_kind(disk.rename("a", "b")),
        Some(ErrorKind::NotFound),
        "renaming a missing file"
    );
    assert_eq!(contents(disk, "b"), b"a", "a failed rename must change nothing");

    disk.remove("b").expect("remove");
    assert_eq!(
        error_kind(disk.open("b", false)),
        Some(ErrorKind::NotFound),
        "opening a removed file"
    );
    assert_eq!(error_kind(disk.remove("b")), Some(ErrorKind::NotFound), "removing a file twice");
    let recreated = disk.open("b", true).expect("open");
    assert_eq!(recreated.size().expect("size"), 0, "a recreated file must be empty");
}

fn check_reads_and_writes(disk: &dyn Disk) {
    let file = disk.open("bytes", true).expect("open");
    file.write_at(10, b"middle").expect("write_at");
    assert_eq!(file.size().expect("size"), 16, "the file must end at the last written byte");
    assert_eq!(contents(disk, "bytes"), b"\0\0\0\0\0\0\0\0\0\0middle", "a hole must read as zeros");
    file.write_at(12, b"--").expect("write_at");
    file.write_at(16, &[7; SAMPLE_LEN]).expect("write_at");
    file.write_at(0, b"front").expect("write_at");
    assert_eq!(
        file.size().expect("size"),
        16 + SAMPLE_LEN as u64,
        "overwrites must not extend the file"
    );

    // Writes are visible through every handle, even before a sync.
    let other = disk.open("bytes", false).expect("open");
    let mut head = [0; 16];
    other.read_at(0, &mut head).expect("read_at");
    assert_eq!(&head, b"front\0\0\0\0\0mi--le");
    let mut tail = vec![0; SAMPLE_LEN];
    other.read_at(16, &mut tail).expect("read_at");
    assert!(tail.iter().all(|byte| *byte == 7), "a long write must be complete");
    let past_end = other.read_at(17, &mut tail);
    assert_eq!(
        error_kind(past_end),
        Some(ErrorKind::UnexpectedEof),
        "reading past the end must fail"
    );
    other.sync().expect("sync");
}

fn check_handle_survives_rename(disk: &dyn Disk) {
    let file = disk.open("first", true).expect("open");
    file.write_at(0, b"1").expect("write_at");
    disk.rename("first", "second").expect("rename");
    let other = disk.open("first", true).expect("open");
    other.write_at(0, b"other file").expect("write_at");
    file.write_at(1, b"2").expect("write_at");
    file.sync().expect("sync");
    assert_eq!(contents(disk, "second"), b"12", "a handle must follow a renamed file");
    assert_eq!(contents(disk, "first"), b"other file");
}

/// Returns test data that differs for each round.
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
            disk.sync_dir().expect("sync_dir");
        }
        let file = disk.open("log", false).expect("open");
        let appended = sample_bytes(round, SAMPLE_LEN);
        file.write_at(expected.len() as u64, &appended).expect("write_at");
        file.sync().expect("sync");
        expected.extend_from_slice(&appended);
        // This unsynced write may be lost, but must not damage the synced bytes.
        file.write_at(expected.len() as u64, &[round; SAMPLE_LEN]).expect("write_at");
    }
    reopen().remove("log").expect("remove");
}

fn check_rename_is_atomic<D: Disk>(reopen: &mut impl FnMut() -> D) {
    let mut old = sample_bytes(0, SAMPLE_LEN);
    {
        let disk = reopen();
        write_atomically(&disk, "target", &old).expect("write_atomically");
    }
    for round in 1..ROUNDS {
        let new = sample_bytes(round, SAMPLE_LEN - usize::from(round));
        let disk = reopen();
        assert_eq!(contents(&disk, "target"), old, "a synced rename must survive");
        // Repeat the steps of `write_atomically` without the final directory sync.
        let _ = disk.remove("target.new");
        create_synced_file(&disk, "target.new", &new);
        disk.rename("target.new", "target").expect("rename");
        assert_eq!(contents(&disk, "target"), new);
        drop(disk);
        let disk = reopen();
        let found = contents(&disk, "target");
        assert!(found == old || found == new, "a rename must leave the old or the new file");
        old = sample_bytes(round | 0x80, SAMPLE_LEN);
        write_atomically(&disk, "target", &old).expect("write_atomically");
    }
    reopen().remove("target").expect("remove");
}

fn check_synced_removal_survives<D: Disk>(reopen: &mut impl FnMut() -> D) {
    for round in 0..ROUNDS {
        let disk = reopen();
        assert!(
            !file_names(&disk).iter().any(|name| name == "gone"),
            "a synced removal must survive"
        );
        assert_eq!(
            round > 0,
            file_names(&disk).iter().any(|name| name == "kept"),
            "a synced creation must survive"
        );
        if round > 0 {
            assert_eq!(contents(&disk, "kept"), sample_bytes(round - 1, SAMPLE_LEN));
        }
        let _ = disk.remove("kept");
        create_synced_file(&disk, "kept", &sample_bytes(round, SAMPLE_LEN));
        create_synced_file(&disk, "gone", b"soon");
        disk.sync_dir().expect("sync_dir");
        disk.remove("gone").expect("remove");
        disk.sync_dir().expect("sync_dir");
    }
}
