//! The storage of a node whose log is not a `FileLog`.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use protocol::{Gid, Log, Lsn, NodeId};
use wal::{Disk, NodeStorage, OpenError, ROSTER_FILE, SimDisk, await_durable};

use super::NODE;
use super::conformance::{BuggyLog, LogBug};

/// Cuts the power, and opens the storages as a server does.
fn start(disk: &SimDisk, node: NodeId, groups: &[u32]) -> Result<Vec<NodeStorage>, OpenError> {
    disk.crash(0);
    let groups = groups.iter().copied().map(Gid).collect();
    let open = |disk, group| BuggyLog::open(disk, group, LogBug::None);
    let storages = NodeStorage::open_custom(Arc::new(disk.clone()), node, &groups, open)?;
    let check = |storage: NodeStorage| match pin!(storage.check_log())
        .poll(&mut Context::from_waker(Waker::noop()))
    {
        Poll::Ready(checked) => checked,
        Poll::Pending => unreachable!("a roster file is durable at once"),
    };
    storages.into_iter().map(check).collect()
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
fn disk_id_survives_a_restart_and_seeds_differ() {
    let (disk, other) = (SimDisk::new(), SimDisk::new());
    let [first, second, third] = [&disk, &disk, &other].map(|d| start(d, NODE, &[1, 2]).unwrap());
    assert_eq!(first[0].roster.load().disk, second[1].roster.load().disk);
    assert_ne!(first[0].roster.load().disk, third[0].roster.load().disk);
    assert!(first[0].seed != first[1].seed && first[0].seed != second[0].seed);
}

#[test]
fn each_group_recovers_its_own_records() {
    let storages = start(&used_disk(), NODE, &[1, 2]).unwrap();
    let found: Vec<_> = storages.into_iter().map(|s| (s.group, s.recovered.1)).collect();
    assert_eq!(found, [(Gid(1), vec![]), (Gid(2), vec![b"vote".to_vec()])]);
}

#[test]
fn disk_of_another_node_or_with_an_unlisted_group_is_refused() {
    let disk = used_disk();
    assert!(matches!(start(&disk, NodeId(2), &[1, 2]), Err(OpenError::WrongOwner { .. })));
    assert!(matches!(start(&disk, NODE, &[1]), Err(OpenError::UnlistedGroup(Gid(2)))));
}

#[test]
fn node_that_lost_its_log_or_its_roster_never_starts() {
    for (file, expected) in [("log-2", "must not vote"), (ROSTER_FILE, "but no roster")] {
        let disk = used_disk();
        disk.remove(file).and_then(|()| disk.sync_dir()).unwrap();
        for _ in 0..2 {
            let error = start(&disk, NODE, &[1, 2]).err().expect(file);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
