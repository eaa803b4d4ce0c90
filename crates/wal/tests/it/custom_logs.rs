//! The storage of a node whose log is not a `FileLog`.

use std::sync::Arc;

use protocol::ClusterId;
use protocol::{Gid, Log, Lsn, NodeId};
use wal::directory::CLUSTER_FILE;
use wal::{Disk, NodeStorage, OpenError, Recovered, SimDisk, await_durable};

use super::NODE;
use super::conformance::{BuggyLog, LogBug};

const GROUP: Gid = Gid(2);

/// Cuts the power, and opens the storage as a server does.
fn start(disk: &SimDisk, node: NodeId, group: Gid) -> Result<NodeStorage, OpenError> {
    disk.crash(0);
    let open = |disk| BuggyLog::open(disk, LogBug::None);
    NodeStorage::open_custom(Arc::new(disk.clone()), node, group, open)?.check_log()
}

/// Returns a disk whose log has a record.
fn used_disk() -> SimDisk {
    let disk = SimDisk::new();
    let mut log = start(&disk, NODE, GROUP).unwrap().log;
    log.append(b"vote");
    log.submit();
    await_durable(&mut log, Lsn(1)).unwrap();
    disk
}

#[test]
fn first_cluster_id_survives_a_restart_and_seeds_differ() {
    let disk = SimDisk::new();
    let first = start(&disk, NODE, GROUP).unwrap();
    for id in [7, 8] {
        first.cluster.save_id(ClusterId(id)).unwrap();
    }

    let second = start(&disk, NODE, GROUP).unwrap();
    assert_eq!(second.cluster.id(), Some(ClusterId(7)));
    assert_ne!(first.seed, second.seed);
}

#[test]
fn storage_has_its_group_and_the_recovered_records() {
    let storage = start(&used_disk(), NODE, GROUP).unwrap();
    assert_eq!(storage.group, GROUP);
    assert_eq!(storage.recovered, Recovered { first_lsn: Lsn(1), records: vec![b"vote".to_vec()] });
}

#[test]
fn disk_of_another_node_or_group_is_refused() {
    let disk = used_disk();
    assert!(matches!(start(&disk, NodeId(2), GROUP), Err(OpenError::WrongIdentity { .. })));
    assert!(matches!(start(&disk, NODE, Gid(1)), Err(OpenError::WrongIdentity { .. })));
}

#[test]
fn node_that_lost_its_log_or_its_cluster_file_never_starts() {
    for (file, expected) in [("log", "must not vote"), (CLUSTER_FILE, "but no file cluster")] {
        let disk = used_disk();
        disk.remove(file).unwrap();
        disk.sync_dir().unwrap();

        for _ in 0..2 {
            let error = start(&disk, NODE, GROUP).err().expect(file);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
