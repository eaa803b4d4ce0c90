//! `FileStorage` and `SnapshotFile` on real files.

use std::{
    assert_matches, fs,
    io::{self, ErrorKind, Read},
    ops::RangeInclusive,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use paxos::{
    Applied, Config, Error, FileStorage, GroupIdentity, Node, NodeId, SnapshotChunk, SnapshotFile,
    Storage, StoredRecord,
};
use protocol::{Log, Lsn};
use tempfile::TempDir;

fn temporary_path() -> (TempDir, PathBuf) {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("file");
    (dir, path)
}

fn records(numbers: RangeInclusive<u64>, len: usize) -> Vec<StoredRecord> {
    numbers.map(|number| StoredRecord { number, data: vec![number as u8; len] }).collect()
}

/// Opens a storage with small segments.
fn open(path: &Path) -> FileStorage {
    if !path.exists() {
        wal::NodeStorage::init(path, NodeId(1), &wal::Config::small()).unwrap();
    }
    wal::NodeStorage::open(path, NodeId(1), wal::Config::small()).unwrap().into()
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
fn file_storage_deletes_records_that_are_not_needed() {
    let (_dir, path) = temporary_path();
    open(&path).write(&records(1..=3, 1), 3).unwrap();
    assert_eq!(open(&path).load().unwrap(), records(3..=3, 1));
}

#[test]
fn missing_directory_is_initialized_and_locked() {
    let (_dir, path) = temporary_path();
    let mut storage = FileStorage::open(&path, NodeId(1)).unwrap();
    assert_eq!(storage.load().unwrap(), []);
    assert!(FileStorage::open(&path, NodeId(1)).is_err(), "the directory is in use");
    drop(storage);
    assert!(FileStorage::open(&path, NodeId(2)).is_err(), "the directory belongs to n1");
    assert!(FileStorage::open(&path, NodeId(1)).is_ok());
}

#[test]
fn idle_node_stops_when_its_directory_is_moved() {
    let (_dir, path) = temporary_path();
    let storage = open(&path);
    let mut node =
        Node::<_, ()>::open(Config::new(NodeId(1), [NodeId(1)]), storage, Applied::NOTHING)
            .unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    let error = loop {
        assert!(Instant::now() < deadline, "the node still runs");
        match node.poll() {
            Err(error) => break error,
            Ok(Some(_)) => {}
            Ok(None) if node.leader().is_some() && path.exists() => {
                fs::rename(&path, path.with_extension("moved")).unwrap();
            }
            Ok(None) => std::thread::sleep(node.timeout().min(Duration::from_secs(30))),
        }
    };
    assert_matches!(error, Error::Storage(_));
    assert!(error.to_string().contains("was removed or replaced"), "{error}");
    assert!(node.poll().is_err());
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
    let mut storage = FileStorage::from(wal::NodeStorage { log, ..wal::NodeStorage::in_memory(0) });
    let error = storage.write(&records(1..=2, 1), 2).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull);
}

const GROUP: GroupIdentity = GroupIdentity(0x0102_0304_0506_0708);

fn at(index: u64) -> Applied {
    Applied { group: GROUP, index }
}

fn write(snapshots: &mut SnapshotFile, index: u64, state: &str) {
    snapshots.write(at(index), |file| file.write_all(state.as_bytes())).unwrap();
}

fn latest(snapshots: &SnapshotFile) -> Option<(u64, String)> {
    let (Applied { group, index }, file) = snapshots.read().unwrap()?;
    assert_eq!(group, GROUP);
    Some((index, io::read_to_string(file).unwrap()))
}

/// Returns the snapshot that a restart finds.
fn restored(snapshots: SnapshotFile, path: &Path) -> Option<(u64, String)> {
    drop(snapshots);
    latest(&SnapshotFile::open(path).unwrap())
}

/// Returns the only file in `dir`.
fn only_file(dir: &Path) -> PathBuf {
    let files: Vec<_> = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).collect();
    assert_eq!(files.len(), 1, "{files:?}");
    files[0].clone()
}

#[test]
fn snapshot_is_replaced_only_by_a_whole_newer_one() {
    let (_dir, path) = temporary_path();
    let mut snapshots = SnapshotFile::open(&path).unwrap();
    assert_eq!(latest(&snapshots), None);
    write(&mut snapshots, 5, "five");
    let older = snapshots.write(at(4), |file| file.write_all(b"four"));
    assert_eq!(older.unwrap_err().kind(), ErrorKind::InvalidInput);
    let failing =
        snapshots.write(at(6), |file| file.write_all(b"si").and(Err(ErrorKind::Other.into())));
    assert!(failing.is_err());
    assert_eq!(latest(&snapshots), Some((5, "five".into())));
    assert_eq!(only_file(&path).metadata().unwrap().permissions().mode() & 0o077, 0);

    // A file of this size would be shrunk in steps if `wal` removed it.
    let large = "6".repeat(9 << 20);
    write(&mut snapshots, 6, &large);
    let (_, in_transfer) = snapshots.read().unwrap().unwrap();
    write(&mut snapshots, 7, "");
    only_file(&path);
    assert_eq!(restored(snapshots, &path), Some((7, String::new())));
    simulator::assert_same!(io::read_to_string(in_transfer).unwrap(), large);
}

#[test]
fn snapshot_is_assembled_from_consecutive_chunks() {
    let (_dir, path) = temporary_path();
    let mut snapshots = SnapshotFile::open(&path).unwrap();
    let chunk = |index, offset, data: &'static str| SnapshotChunk {
        group: GROUP,
        index,
        offset,
        data: data.into(),
        is_last: false,
    };
    let last_chunk =
        |index, offset, data| SnapshotChunk { is_last: true, ..chunk(index, offset, data) };

    for (index, offset) in [(8, 3), (9, 2)] {
        assert!(!snapshots.receive(chunk(8, 0, "ei")).unwrap());
        assert!(snapshots.receive(last_chunk(index, offset, "ht")).is_err());
    }

    assert!(!snapshots.receive(chunk(8, 0, "abandoned")).unwrap());
    assert!(!snapshots.receive(chunk(9, 0, "ni")).unwrap());
    write(&mut snapshots, 2, "local");
    assert_eq!(latest(&snapshots), Some((2, "local".into())));

    assert!(snapshots.receive(last_chunk(9, 2, "ne")).unwrap());
    assert!(snapshots.receive(last_chunk(8, 0, "older")).is_err());
    assert_eq!(restored(snapshots, &path), Some((9, "nine".into())));
    only_file(&path);
}

#[test]
fn corrupt_snapshot_is_never_read_to_its_end() {
    let (_dir, path) = temporary_path();
    let mut snapshots = SnapshotFile::open(&path).unwrap();
    write(&mut snapshots, 5, "five");
    drop(snapshots);
    let file = only_file(&path);
    let intact = fs::read(&file).unwrap();
    let replace = |bytes: &[u8]| {
        fs::remove_file(&file).unwrap(); // Overwriting a file makes some file systems sync it.
        fs::write(&file, bytes).unwrap();
    };

    let snapshots = SnapshotFile::open(&path).unwrap();
    for bytes in damaged(&intact) {
        replace(&bytes);
        let read = snapshots.read().and_then(|found| {
            let (_, mut file) = found.unwrap();
            file.read_exact(&mut [0; 4])
        });
        assert_eq!(read.unwrap_err().kind(), ErrorKind::InvalidData);
    }

    drop(snapshots);
    for bytes in damaged(&intact) {
        replace(&bytes);
        assert!(SnapshotFile::open(&path).unwrap().read().unwrap().is_none());
    }

    // A peer's snapshot may be older than the damaged one.
    let mut snapshots = SnapshotFile::open(&path).unwrap();
    assert_eq!(only_file(&path), file);
    write(&mut snapshots, 4, "four");
    assert_eq!(restored(snapshots, &path), Some((4, "four".into())));
    only_file(&path);
}

#[test]
fn snapshot_of_a_newer_format_is_refused() {
    let (_dir, path) = temporary_path();
    write(&mut SnapshotFile::open(&path).unwrap(), 5, "five");
    let file = only_file(&path);
    let mut bytes = fs::read(&file).unwrap();
    let end = bytes.len();
    bytes[8] = 99;
    let checksum = crc32c::crc32c(&bytes[..end - 12]);
    bytes[end - 4..].copy_from_slice(&checksum.to_le_bytes());
    fs::write(&file, bytes).unwrap();
    let error = SnapshotFile::open(&path).unwrap_err().to_string();
    assert!(error.contains("format version 99 and this program reads version 5"), "{error}");
}

#[test]
fn saved_initial_state_is_never_replaced_by_an_empty_one() {
    let (_dir, path) = temporary_path();
    let mut snapshots = SnapshotFile::open(&path).unwrap();
    write(&mut snapshots, 0, "initial");
    write(&mut snapshots, 5, "five");
    let damage = |index| {
        let name = wal::snapshots::file_name(index);
        fs::write(path.join(name), "damaged").unwrap();
    };
    damage(5);
    assert_eq!(restored(snapshots, &path), Some((0, "initial".into())));
    damage(0);
    let error = SnapshotFile::open(&path).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidData);
    assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
}

#[test]
fn files_stay_in_place_when_the_working_directory_changes() {
    simulator::in_own_process(|| {
        let dir = TempDir::new().unwrap();
        let other = TempDir::new().unwrap();
        std::env::set_current_dir(&dir).unwrap();
        let mut storage = open(Path::new("log"));
        let mut snapshots = SnapshotFile::open("snapshot").unwrap();
        std::env::set_current_dir(&other).unwrap();
        storage.write(&records(1..=4, 50_000), 3).unwrap(); // Starts new segments.
        write(&mut snapshots, 5, "five");
        drop(storage);
        assert_eq!(open(&dir.path().join("log")).load().unwrap().pop().unwrap().number, 4);
        assert_eq!(restored(snapshots, &dir.path().join("snapshot")), Some((5, "five".into())));
    });
}
