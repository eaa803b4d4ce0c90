//! The log on redb: its conformance, and the storage of a node that uses it.

use std::{io, sync::Arc};

use layer_suites::Parts;
use protocol::{Gid, Log, Lsn, NodeId, Rng};
use swaps::redb_log::RedbLog;
use wal::conformance::{Directory, check_log, check_log_on};
use wal::storage::OpenedLog;
use wal::{Disk, NodeStorage, OpenError, RealDisk, Recovered, SimDisk, await_durable};

#[test]
fn conforms() {
    check_log(RedbLog::open);
}

#[test]
fn conforms_on_real_disk() {
    check_log_on(|dir: &Directory| {
        let disk = RealDisk::open(dir.path()).map_err(io::Error::other)?;
        RedbLog::open(Arc::new(disk))
    });
}

fn open_storage(disk: Arc<dyn Disk>, node: NodeId, group: Gid) -> Result<NodeStorage, OpenError> {
    NodeStorage::open_custom(disk, node, group, RedbLog::open)
}

#[test]
fn carries_the_stores() {
    layer_suites::check_stores(Parts::default().storage(open_storage));
}

#[test]
fn node_starts_after_a_power_cut_at_any_point_of_its_first_start() {
    let open = |disk: &SimDisk| open_storage(Arc::new(disk.clone()), NodeId(1), Gid(1));
    let disk = SimDisk::new();
    disk.start_trace();
    let _storage = open(&disk).unwrap();
    disk.take_trace().unwrap().for_each_crash_image(0, 4, &mut Rng::new(0), |point, image| {
        let storage = open(image).unwrap_or_else(|error| panic!("at change {point}: {error}"));
        assert_eq!(storage.recovered, Recovered { first_lsn: Lsn(1), records: Vec::new() });
    });
}

/// The file grows far enough that redb shrinks it after each truncation.
#[test]
fn space_of_truncated_records_is_reused() {
    let disk = SimDisk::new();
    let open = |disk: SimDisk| RedbLog::open(Arc::new(disk)).unwrap();
    let mut log = open(disk.clone()).log;
    let mut last = 0;

    for round in 0..10 {
        // Small commits follow the truncation, because redb frees pages only in later ones.
        for len in [100_000; 20].into_iter().chain([1; 5]) {
            log.append(&vec![round; len]);
            log.submit();
            last = await_durable(&mut log, Lsn(last + 1)).unwrap().0;
            if len == 1 {
                log.truncate_prefix(Lsn(last));
            }
        }

        let OpenedLog { first_lsn, records, .. } = open(disk.crash_image(round.into()));
        assert_eq!(first_lsn.0 + records.len() as u64 - 1, last);
        assert_eq!(records.last(), Some(&vec![round]));
    }

    let size = disk.open("log.redb").unwrap().size().unwrap();
    assert!(size < 10_000_000, "{size} bytes after 20 MB of records");
}
