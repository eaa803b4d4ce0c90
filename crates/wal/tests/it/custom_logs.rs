//! The storage of a node whose log is not a `FileLog`.

use std::sync::Arc;

use protocol::ClusterId;
use protocol::{Gid, Log, Lsn, NodeId};
use wal::{Disk, NodeStorage, OpenError, SimDisk, await_durable, directory::CLUSTER_FILE};

use super::NODE;
use super::conformance::{BuggyLog, LogBug};

/// Cuts the power, and opens the storages as a server does.
fn start(disk: &SimDisk, node: NodeId, groups: &[u32]) -> Result<Vec<NodeStorage>, OpenError> {
    disk.crash(0);
    let groups = groups.iter().copied().map(Gid).collect();
    let open = |disk, group| BuggyLog::open(disk, group, LogBug::None);
    let storages = NodeStorage::open_custom(Arc::new(disk.clone()), node, &groups, open)?;
    storages.into_iter().map(NodeStorage::check_log).collect()
}

/// Returns a disk on which group 2 has a record, and group 1 has none.
fn used_disk() -> SimDisk {
    let disk = SimDisk::new();
    let mut log = start(&disk, NODE, &[1, 2]).unwrap().remove(1).log;
    log.append(b"vote");
    log.submit();
    await_durable(&mut log, Lsn(1)).unwrap();
    disk
}

#[test]
fn first_cluster_id_survives_a_restart_and_seeds_differ() {
    let disk = SimDisk::new();
    let first = start(&disk, NODE, &[1, 2]).unwrap();
    for id in [7, 8] {
        first[0].cluster.save_id(ClusterId(id)).unwrap();
    }
    let second = start(&disk, NODE, &[1, 2]).unwrap();
    assert_eq!(second[1].cluster.id(), Some(ClusterId(7)));
    assert!(first[0].seed != first[1].seed && first[0].seed != second[0].seed);
}

#[test]
fn each_group_recovers_its_own_records() {
    let storages = start(&used_disk(), NODE, &[1, 2]).unwrap();
    let found: Vec<_> =
        storages.into_iter().map(|storage| (storage.group, storage.recovered)).collect();
    assert_eq!(found, [(Gid(1), (Lsn(1), vec![])), (Gid(2), (Lsn(1), vec![b"vote".to_vec()]))]);
}

#[test]
fn disk_of_another_node_or_with_an_unlisted_group_is_refused() {
    let disk = used_disk();
    assert!(matches!(start(&disk, NodeId(2), &[1, 2]), Err(OpenError::WrongOwner { .. })));
    assert!(matches!(start(&disk, NODE, &[1]), Err(OpenError::UnlistedGroup(Gid(2)))));
}

#[test]
fn node_that_lost_its_log_or_its_cluster_file_never_starts() {
    for (file, expected) in [("log-2", "must not vote"), (CLUSTER_FILE, "but no file cluster")] {
        let disk = used_disk();
        disk.remove(file).and_then(|()| disk.sync_dir()).unwrap();
        for _ in 0..2 {
            let error = start(&disk, NODE, &[1, 2]).err().expect(file);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
