//! Initialization, ownership and locking of a data directory.

use std::sync::Arc;
use std::{assert_matches, fs};

use protocol::{ClusterId, ClusterVersion, Gid, NodeId};
use wal::directory::{ClusterFile, DiskIdentity, IDENTITY_FILE, raise_version, read_file};
use wal::{
    Config, Disk, FileLog, NodeStorage, OpenError, RealDisk, SimDisk, init, init_dir, verify_dir,
};

use super::{DISK, NODE, init_sim, inline_config, open_dir};

fn open_error(dir: &std::path::Path) -> OpenError {
    match FileLog::open_dir(dir, NODE, Config::small()) {
        Err(error) => {
            let text = error.to_string();
            assert!(text.contains(&dir.display().to_string()), "no directory in: {text}");
            error
        }
        Ok(_) => panic!("the log should not open"),
    }
}

#[test]
fn directory_cannot_be_opened_twice() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open_dir(dir.path(), Config::small());
    assert_matches!(open_error(dir.path()), OpenError::Locked { .. });
    verify_dir(dir.path()).expect("verification needs no lock");

    drop(log);
    let (_log, _) = open_dir(dir.path(), Config::small());
}

#[test]
fn empty_missing_or_partially_initialized_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    assert_matches!(open_error(&dir.path().join("absent")), OpenError::Empty { .. });
    assert_matches!(open_error(dir.path()), OpenError::Empty { .. });

    init_dir(dir.path(), DISK, NODE, &Config::small()).unwrap();
    let second_init = init_dir(dir.path(), DISK, NODE, &Config::small());
    assert_matches!(second_init, Err(OpenError::AlreadyInitialized { .. }));

    // A log that has been opened without an identity, and an identity without a log.
    drop(open_dir(dir.path(), Config::small()));
    let identity = fs::read(dir.path().join("identity")).unwrap();
    fs::remove_file(dir.path().join("identity")).unwrap();
    assert_matches!(open_error(dir.path()), OpenError::PartiallyInitialized { .. });
    let second_init = init_dir(dir.path(), DISK, NODE, &Config::small());
    assert_matches!(second_init, Err(OpenError::PartiallyInitialized { .. }));
    fs::write(dir.path().join("identity"), &identity).unwrap();
    for entry in fs::read_dir(dir.path()).unwrap().map(Result::unwrap) {
        if entry.file_name().to_string_lossy().starts_with("wal-") {
            fs::remove_file(entry.path()).unwrap();
        }
    }
    assert_matches!(open_error(dir.path()), OpenError::PartiallyInitialized { .. });
}

#[test]
fn foreign_or_corrupt_identity_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    init_dir(dir.path(), DISK, NodeId(2), &Config::small()).unwrap();
    assert_matches!(open_error(dir.path()), OpenError::WrongIdentity { .. });

    let path = dir.path().join("identity");
    let intact = fs::read(&path).unwrap();
    for byte in 0..intact.len() {
        let mut corrupted = intact.clone();
        corrupted[byte] ^= 4;
        fs::write(&path, corrupted).unwrap();
        let error = open_error(dir.path());
        let is_in_version = (8..12).contains(&byte);
        let is_expected = if is_in_version {
            matches!(error, OpenError::UnknownVersion { .. })
        } else {
            matches!(error, OpenError::CorruptIdentity { .. })
        };
        assert!(is_expected, "byte {byte}: {error}");
    }

    for len in 0..intact.len() {
        fs::write(&path, &intact[..len]).unwrap();
        assert_matches!(open_error(dir.path()), OpenError::CorruptIdentity { .. });
    }
}

#[test]
fn segment_of_other_node_or_version_is_rejected() {
    let own = tempfile::tempdir().unwrap();
    let foreign = tempfile::tempdir().unwrap();
    init_dir(own.path(), DISK, NODE, &Config::small()).unwrap();
    init_dir(foreign.path(), protocol::DiskId(5), NODE, &Config::small()).unwrap();

    let segment = "wal-000000000001";
    let intact = fs::read(own.path().join(segment)).unwrap();
    fs::copy(foreign.path().join(segment), own.path().join(segment)).unwrap();
    assert_matches!(open_error(own.path()), OpenError::WrongIdentity { .. });

    let mut newer = intact;
    // The format version is at byte 8.
    newer[8] = 9;
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&newer[..12]), &newer[16..4096]);
    newer[12..16].copy_from_slice(&checksum.to_le_bytes());
    fs::write(own.path().join(segment), newer).unwrap();
    assert_matches!(open_error(own.path()), OpenError::UnknownVersion { found: 9, .. });
}

/// A crash may leave any content in the header of the segment that the writer was about to begin.
#[test]
fn torn_version_of_a_new_segment_is_no_newer_format() {
    let dir = tempfile::tempdir().unwrap();
    init_dir(dir.path(), DISK, NODE, &Config::small()).unwrap();

    let mut torn = fs::read(dir.path().join("wal-000000000001")).unwrap();
    torn[8] = 9;
    fs::write(dir.path().join("wal-000000000002"), torn).unwrap();
    wal::directory::check_versions(&RealDisk::read_only(dir.path())).unwrap();
    FileLog::open_dir(dir.path(), NODE, Config::small()).unwrap();
}

#[test]
fn every_open_durably_increments_incarnation() {
    let disk = SimDisk::new();
    init_sim(&disk, inline_config());

    let mut last = DiskIdentity::peek(&disk).unwrap().incarnation;
    for seed in 0..20 {
        let identity = DiskIdentity::open(&disk, NODE).unwrap();
        assert_eq!(identity.incarnation, last + 1);
        last = identity.incarnation;
        disk.crash(seed);
        assert_eq!(DiskIdentity::peek(&disk).unwrap().incarnation, last);
    }
}

/// Returns the number by which release 0.1 decides whether it may open the directory. It takes only 4.
fn file_version(disk: &SimDisk) -> u8 {
    read_file(disk, IDENTITY_FILE).unwrap()[8]
}

#[test]
fn raised_version_survives_crashes_and_starts_and_never_falls() {
    let disk = SimDisk::new();
    init_sim(&disk, inline_config());
    let before = DiskIdentity::open(&disk, NODE).unwrap();
    assert_eq!((before.version, file_version(&disk)), (ClusterVersion::V1, 4));

    assert_eq!(raise_version(&disk, NODE, ClusterVersion::V2).unwrap(), ClusterVersion::V2);
    disk.crash(1);
    assert_eq!(raise_version(&disk, NODE, ClusterVersion::V1).unwrap(), ClusterVersion::V2);
    let incarnation = before.incarnation + 1;
    let expected = DiskIdentity { version: ClusterVersion::V2, incarnation, ..before };
    assert_eq!(DiskIdentity::open(&disk, NODE).unwrap(), expected);
    assert_eq!(file_version(&disk), 5);
}

#[test]
fn directory_of_another_log_gets_an_identity_only_when_it_is_raised() {
    let disk = SimDisk::new();
    assert_eq!(raise_version(&disk, NODE, ClusterVersion::V1).unwrap(), ClusterVersion::V1);
    assert_eq!(disk.list().unwrap(), [""; 0]);

    raise_version(&disk, NODE, ClusterVersion::V2).unwrap();
    assert_eq!(file_version(&disk), 5);
}

#[test]
fn interrupted_init_is_complete_or_can_be_repeated() {
    let disk = SimDisk::new();
    disk.start_trace();
    init(&disk, DISK, NODE, &inline_config()).unwrap();
    let trace = disk.take_trace().unwrap();

    let mut complete = 0;
    let mut empty = 0;
    trace.for_each_crash_image(0, 40, &mut protocol::Rng::new(1), |_, image| {
        match super::try_open_sim(image, inline_config()) {
            Ok(_) => complete += 1,
            Err(OpenError::Empty { .. }) => {
                empty += 1;
                init(image, DISK, NODE, &inline_config()).unwrap();
                super::try_open_sim(image, inline_config()).unwrap();
            }
            Err(other) => panic!("{other}"),
        }
    });
    assert!(complete > 0 && empty > 0, "{complete} complete, {empty} empty");
}

/// `init` replaces a first segment that has no identity, so that segment must never hold a record.
#[test]
fn first_segment_is_never_written_after_init() {
    let disk = SimDisk::new();
    init(&disk, DISK, NODE, &inline_config()).unwrap();
    let first = "wal-000000000001";
    let initial = read_file(&disk, first).unwrap();

    let (mut log, _) = super::try_open_sim(&disk, inline_config()).unwrap();
    protocol::Log::append(&mut log, b"a vote");
    protocol::Log::submit(&mut log);
    if let Ok(now) = read_file(&disk, first) {
        assert_eq!(now, initial);
    }
}

#[test]
fn read_only_disk_rejects_writes() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::read_only(dir.path());
    assert!(disk.create("a").is_err());
    assert!(disk.remove("a").is_err());
}

#[test]
fn new_node_does_not_take_over_files_of_an_old_one() {
    for name in ["snap-00000000000000005000", "cluster"] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(name), "old").unwrap();
        let error = init_dir(dir.path(), DISK, NODE, &Config::small()).unwrap_err();
        assert!(error.to_string().contains(name), "{error}");
    }
}

#[test]
fn cluster_file_of_another_disk_or_with_any_damaged_byte_is_rejected() {
    let open = |disk: &SimDisk| NodeStorage::open_on(Arc::new(disk.clone()), NODE, inline_config());
    let create_cluster_file = |disk: &SimDisk| {
        init(disk, wal::random_disk_id(), NODE, &inline_config()).unwrap();
        open(disk).unwrap().cluster.save_id(ClusterId(7)).unwrap();
        read_file(disk, "cluster").unwrap()
    };
    let own = SimDisk::new();
    let intact = create_cluster_file(&own);
    let other = create_cluster_file(&SimDisk::new());

    let open_with = |bytes: &[u8]| {
        wal::directory::write_atomically(&own, "cluster", bytes).unwrap();
        open(&own).err()
    };
    assert_matches!(open_with(&other), Some(OpenError::WrongIdentity { .. }));
    for byte in 0..intact.len() {
        let mut damaged = intact.clone();
        damaged[byte] ^= 4;
        assert_matches!(open_with(&damaged), Some(OpenError::CorruptIdentity { .. }));
    }
    assert!(open_with(&intact).is_none());
}

#[test]
fn directory_of_another_group_is_rejected() {
    let disk = SimDisk::new();
    init(&disk, DISK, NODE, &inline_config()).unwrap();
    let open =
        |group| NodeStorage::open_group(Arc::new(disk.clone()), NODE, group, inline_config());
    open(Gid(1)).expect("the first group takes the directory");

    let error = open(Gid(2)).err().expect("another group").to_string();
    assert!(error.contains("belongs to group 1, not to group 2"), "{error}");
    assert!(open(Gid(1)).is_ok());
}

#[test]
fn replicas_of_a_node_share_one_cluster_id() {
    let file_with = |id: Option<u64>| {
        let file = NodeStorage::in_memory(0).cluster;
        if let Some(id) = id {
            file.save_id(ClusterId(id)).unwrap();
        }
        file
    };

    let files = [None, Some(7), None].map(file_with);
    ClusterFile::share_id(&files).unwrap();
    assert!(files.iter().all(|file| file.id() == Some(ClusterId(7))));

    let files = [None, Some(7), Some(8)].map(file_with);
    assert_matches!(ClusterFile::share_id(&files), Err(OpenError::WrongIdentity { .. }));
    assert_eq!(files[0].id(), None);
}

#[test]
fn files_stay_in_place_when_the_working_directory_changes() {
    simulator::in_own_process(|| {
        let dir = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let relative = std::path::Path::new(".");
        std::env::set_current_dir(&dir).unwrap();
        let disk = RealDisk::open(relative).unwrap();
        let reader = RealDisk::read_only(relative);

        std::env::set_current_dir(&other).unwrap();
        wal::directory::write_atomically(&disk, "file", b"vote").unwrap();
        assert_eq!(fs::read(dir.path().join("file")).unwrap(), b"vote");
        assert_eq!(reader.list().unwrap(), ["file"]);
        assert_eq!(disk.location(), "directory .");
    });
}

#[test]
fn segment_behind_a_symbolic_link_is_not_ignored() {
    use protocol::Log;

    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let mut log = super::log_with_record(dir.path(), b"old");
    log.wal().rotate();
    log.append(b"new");
    log.submit();
    drop(log);

    let mut newest = String::new();
    wal::internals::inspect_dir(dir.path(), &mut |entry| entry.file.clone_into(&mut newest))
        .unwrap();
    let link = dir.path().join(&newest);
    let target = other.path().join(&newest);
    fs::rename(&link, &target).unwrap();
    std::os::unix::fs::symlink(&target, &link).unwrap();

    let (_log, recovered) = open_dir(dir.path(), Config::small());
    assert_eq!(recovered.records, [b"old", b"new"]);
}
