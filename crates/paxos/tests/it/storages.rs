//! `FileStorage`, `WalStorage` and `SnapshotFile` on real files.

use std::{
    fs,
    io::{self, ErrorKind, Read},
    ops::RangeInclusive,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use paxos::{
    Config, Error, FileStorage, Node, NodeId, SnapshotChunk, SnapshotFile, Storage, StoredRecord,
};
use tempfile::TempDir;

fn temporary_file() -> (TempDir, PathBuf) {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("file");
    (dir, path)
}

fn records(numbers: RangeInclusive<u64>, len: usize) -> Vec<StoredRecord> {
    numbers.map(|number| StoredRecord { number, data: vec![number as u8; len] }).collect()
}

fn load(path: &Path) -> io::Result<Vec<StoredRecord>> {
    FileStorage::open(path)?.load()
}

/// Appends `records` in a run of their own, and returns the bytes of the file.
fn append(path: &Path, records: &[StoredRecord]) -> Vec<u8> {
    let mut storage = FileStorage::open(path).unwrap();
    storage.load().unwrap();
    storage.write(records, 1).unwrap();
    fs::read(path).unwrap()
}

/// Returns each copy of `bytes` that is cut short or has one wrong byte.
fn damaged(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    (0..bytes.len()).flat_map(|at| {
        let mut changed = bytes.to_vec();
        changed[at] ^= 0x10;
        [bytes[..at].to_vec(), changed]
    })
}

#[test]
fn file_storage_drops_a_torn_tail() {
    let (_dir, path) = temporary_file();
    let synced = append(&path, &records(1..=1, 1));
    let unfinished = append(&path, &records(2..=3, 1)).split_off(synced.len());
    let record_len = unfinished.len() / 2;
    for tail in damaged(&unfinished).step_by(5).chain([vec![0; 100]]) {
        fs::write(&path, [&synced[..], &tail].concat()).unwrap();
        let intact = 1 + u64::from(tail.starts_with(&unfinished[..record_len]));
        // An intact record behind the torn one must not return when the gap is filled.
        let next = vec![StoredRecord { number: intact + 1, data: vec![99] }];
        append(&path, &next);
        assert_eq!(load(&path).unwrap(), [records(1..=intact, 1), next].concat());
    }
}

#[test]
fn file_storage_refuses_corruption() {
    let (_dir, path) = temporary_file();
    append(&path, &records(1..=1, 1));
    for bytes in damaged(&append(&path, &records(2..=2, 1))) {
        fs::remove_file(&path).unwrap(); // Overwriting a file makes some file systems sync it.
        fs::write(&path, &bytes).unwrap();
        let error = load(&path).expect_err("a finished write is damaged");
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert!(error.to_string().starts_with(path.to_str().unwrap()), "{error}");
        assert_eq!(fs::read(&path).unwrap(), bytes, "the file is left as it was");
    }
}

#[test]
fn file_storage_stays_locked_across_a_rewrite() {
    let (_dir, path) = temporary_file();
    let mut storage = FileStorage::open(&path).unwrap();
    storage.load().unwrap();
    storage.write(&records(1..=3, 50_000), 3).unwrap();
    assert_eq!(FileStorage::open(&path).unwrap_err().kind(), ErrorKind::ResourceBusy);
    drop(storage);
    assert_eq!(load(&path).unwrap().len(), 1);
}

#[test]
fn file_storage_stays_locked_when_all_other_files_are_removed() {
    let (dir, path) = temporary_file();
    let _storage = FileStorage::open(&path).unwrap();
    let files = fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path());
    files.filter(|file| *file != path).for_each(|file| fs::remove_file(file).unwrap());
    assert_eq!(FileStorage::open(&path).unwrap_err().kind(), ErrorKind::ResourceBusy);
}

#[test]
fn file_storage_refuses_to_write_after_its_file_has_changed() {
    type Change = fn(&Path, &[u8]) -> io::Result<()>;
    let changes: [Change; 3] = [
        |path, _| fs::remove_file(path),
        |path, older| fs::write(path, older),
        |path, _| {
            let copy = path.with_extension("copy");
            fs::copy(path, &copy).and_then(|_| fs::rename(copy, path))
        },
    ];
    for change in changes {
        let (_dir, path) = temporary_file();
        let older = append(&path, &records(1..=1, 1));
        let mut storage = FileStorage::open(&path).unwrap();
        storage.load().unwrap();
        storage.write(&records(2..=2, 1), 1).unwrap();
        change(&path, &older).unwrap();
        let error = storage.write(&records(3..=3, 1), 1).unwrap_err();
        assert!(error.to_string().contains("was removed or replaced"), "{error}");
    }
}

/// Asserts that a leader without requests stops once `path` is moved away.
fn assert_idle_node_stops(storage: impl Storage, path: &Path) {
    let mut node = Node::<_, ()>::open(Config::new(NodeId(1), [NodeId(1)]), storage, 0).unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    let error = loop {
        assert!(Instant::now() < deadline, "the node still runs");
        match node.poll() {
            Err(error) => break error,
            Ok(Some(_)) => {}
            Ok(None) if node.leader().is_some() && path.exists() => {
                fs::rename(path, path.with_extension("moved")).unwrap();
            }
            Ok(None) => std::thread::sleep(node.timeout().min(Duration::from_secs(30))),
        }
    };
    assert!(matches!(error, Error::Storage(_)));
    assert!(error.to_string().contains("was removed or replaced"), "{error}");
    assert!(node.poll().is_err());
}

#[test]
fn idle_node_stops_when_its_file_is_moved() {
    let (_dir, path) = temporary_file();
    assert_idle_node_stops(FileStorage::open(&path).unwrap(), &path);
}

#[test]
fn files_are_readable_by_their_owner_alone() {
    let (dir, path) = temporary_file();
    append(&path, &records(1..=1, 1));
    write(&mut SnapshotFile::open(dir.path().join("snapshot")).unwrap(), 5, "five");
    for file in fs::read_dir(&dir).unwrap().flatten() {
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o077, 0, "{file:?}");
    }
}

#[cfg(feature = "wal")]
mod wal_storage {
    use std::task::{Context, Poll};

    use paxos::WalStorage;
    use protocol::{Log, Lsn};

    use super::*;

    #[test]
    fn deletes_records_that_are_not_needed() {
        let (_dir, path) = temporary_file();
        wal::NodeStorage::init(&path, NodeId(1), &wal::Config::small()).unwrap();
        let open = || wal::NodeStorage::open(&path, NodeId(1), wal::Config::small()).unwrap();
        WalStorage::from(open()).write(&records(1..=3, 1), 3).unwrap();
        assert_eq!(WalStorage::from(open()).load().unwrap(), records(3..=3, 1));
    }

    #[test]
    fn missing_directory_is_initialized() {
        let (_dir, path) = temporary_file();
        assert_eq!(WalStorage::open(&path, NodeId(1)).unwrap().load().unwrap(), []);
        assert!(WalStorage::open(&path, NodeId(2)).is_err(), "the directory belongs to n1");
    }

    #[test]
    fn idle_node_stops_when_its_directory_is_moved() {
        let (_dir, path) = temporary_file();
        wal::NodeStorage::init(&path, NodeId(1), &wal::Config::small()).unwrap();
        let storage = wal::NodeStorage::open(&path, NodeId(1), wal::Config::small()).unwrap();
        assert_idle_node_stops(WalStorage::from(storage), &path);
    }

    /// A log that returns the given results of `poll_durable`, last one first.
    struct ScriptedLog(Vec<io::Result<Lsn>>);

    impl Log for ScriptedLog {
        fn append(&mut self, _: &[u8]) {}

        fn submit(&mut self) {}

        fn poll_durable(&mut self, _: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
            Poll::Ready(self.0.pop().unwrap())
        }

        fn truncate_prefix(&mut self, _: Lsn) {
            panic!("truncated before the write was durable");
        }
    }

    #[test]
    fn write_fails_unless_its_last_record_is_durable() {
        let log = Box::new(ScriptedLog(vec![Err(ErrorKind::StorageFull.into()), Ok(Lsn(1))]));
        let mut storage =
            WalStorage::from(wal::NodeStorage { log, ..wal::NodeStorage::in_memory(0) });
        let error = storage.write(&records(1..=2, 1), 2).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
    }
}

fn write(snapshots: &mut SnapshotFile, index: u64, state: &str) {
    snapshots.write(index, |file| file.write_all(state.as_bytes())).unwrap();
}

/// Returns the snapshot that a restart would find.
fn restored(path: &Path) -> Option<(u64, String)> {
    let (index, file) = SnapshotFile::open(path).unwrap().read().unwrap()?;
    Some((index, io::read_to_string(file).unwrap()))
}

#[test]
fn snapshot_is_replaced_only_by_a_whole_newer_one() {
    let (dir, path) = temporary_file();
    let mut snapshots = SnapshotFile::open(&path).unwrap();
    assert_eq!(restored(&path), None);
    write(&mut snapshots, 5, "five");
    let older = snapshots.write(4, |file| file.write_all(b"four"));
    assert_eq!(older.unwrap_err().kind(), ErrorKind::InvalidInput);
    let failing =
        snapshots.write(6, |file| file.write_all(b"si").and(Err(ErrorKind::Other.into())));
    assert!(failing.is_err());
    assert_eq!(restored(&path), Some((5, "five".into())));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no unfinished file is left");

    let (_, in_transfer) = snapshots.read().unwrap().unwrap();
    write(&mut snapshots, 7, "");
    assert_eq!(restored(&path), Some((7, String::new())));
    assert_eq!(io::read_to_string(in_transfer).unwrap(), "five");
}

#[test]
fn snapshot_is_assembled_from_consecutive_chunks() {
    let (_dir, path) = temporary_file();
    let mut snapshots = SnapshotFile::open(&path).unwrap();
    let chunk = |index, offset, data: &'static str, is_last| SnapshotChunk {
        index,
        offset,
        data: data.into(),
        is_last,
    };
    for (index, offset) in [(8, 3), (9, 2)] {
        assert!(!snapshots.receive(chunk(8, 0, "ei", false)).unwrap());
        assert!(snapshots.receive(chunk(index, offset, "ht", true)).is_err());
    }
    assert!(!snapshots.receive(chunk(8, 0, "abandoned", false)).unwrap());
    assert!(!snapshots.receive(chunk(9, 0, "ni", false)).unwrap());
    write(&mut snapshots, 2, "local");
    assert_eq!(restored(&path), Some((2, "local".into())));
    assert!(snapshots.receive(chunk(9, 2, "ne", true)).unwrap());
    assert!(snapshots.receive(chunk(8, 0, "older", true)).is_err());
    assert_eq!(restored(&path), Some((9, "nine".into())));
}

#[test]
fn corrupt_snapshot_is_never_read_to_its_end() {
    let (_dir, path) = temporary_file();
    let mut snapshots = SnapshotFile::open(&path).unwrap();
    write(&mut snapshots, 5, "five");
    for bytes in damaged(&fs::read(&path).unwrap()) {
        fs::remove_file(&path).unwrap();
        fs::write(&path, bytes).unwrap();
        assert_eq!(SnapshotFile::open(&path).unwrap_err().kind(), ErrorKind::InvalidData);
        let read = snapshots.read().and_then(|found| found.unwrap().1.read_exact(&mut [0; 4]));
        assert_eq!(read.unwrap_err().kind(), ErrorKind::InvalidData);
    }
}

#[test]
fn files_stay_in_place_when_the_working_directory_changes() {
    sim::in_own_process(|| {
        let (dir, other) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        std::env::set_current_dir(&dir).unwrap();
        let mut storage = FileStorage::open("log").unwrap();
        let mut snapshots = SnapshotFile::open("snapshot").unwrap();
        storage.load().unwrap();
        std::env::set_current_dir(&other).unwrap();
        storage.write(&records(1..=3, 50_000), 3).unwrap(); // Rewrites the file.
        storage.write(&records(4..=4, 1), 3).unwrap();
        write(&mut snapshots, 5, "five");
        drop(storage);
        let last = load(&dir.path().join("log")).unwrap().pop().unwrap().number;
        assert_eq!((last, restored(&dir.path().join("snapshot"))), (4, Some((5, "five".into()))));
    });
}

#[test]
fn file_formats_are_stable() {
    let (dir, path) = temporary_file();
    let mut golden = sim::Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/files.txt");
    golden.add("FileStorage", &append(&dir.path().join("log"), &records(1..=2, 3)));
    write(&mut SnapshotFile::open(&path).unwrap(), 5, "five");
    golden.add("SnapshotFile", &fs::read(&path).unwrap());
    golden.finish();
}
