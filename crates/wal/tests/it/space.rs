//! Disks that are full, or nearly so.

use protocol::{Log, Lsn};
use wal::await_durable;
use wal::internals::{DiskOp, FaultKind};
use wal::{Config, Disk, FileLog, SimDisk, space::Space};

use super::{init_sim, inline_config, open_sim, transient_fault};

fn write(log: &mut FileLog, lsn: u64) {
    log.append(&[7; 900]);
    log.submit();
    await_durable(log, Lsn(lsn)).unwrap();
}

#[test]
fn briefly_full_disk_does_not_fail_log_later() {
    for inline in [true, false] {
        let disk = SimDisk::new();
        let (mut log, _) = open_sim(&disk, Config { inline, ..inline_config() });
        disk.inject_fault(transient_fault(DiskOp::Create, 0, FaultKind::Enospc));
        for lsn in 1..=40 {
            write(&mut log, lsn);
        }
        assert!(disk.has_fault_fired());
    }
}

#[test]
fn segments_double_up_to_their_full_size_but_not_by_restarts() {
    let disk = SimDisk::new();
    disk.set_quota(Some(1 << 30));
    let config = Config {
        first_segment_bytes: 256 << 10,
        segment_bytes: 1 << 20,
        inline: true,
        ..Config::default()
    };
    let sizes_kib = || {
        let mut files = disk.usage().unwrap().files;
        files.retain(|file| file.name.starts_with("wal-"));
        files.sort_by(|a, b| a.name.cmp(&b.name));
        files.iter().map(|file| file.len >> 10).collect::<Vec<_>>()
    };

    for _ in 0..3 {
        let (log, _) = open_sim(&disk, config);
        drop(log);
        assert_eq!(sizes_kib(), [256, 256]);
    }

    let (mut log, _) = open_sim(&disk, config);
    for _ in 0..150 {
        log.append(&[7; 10_000]);
    }
    write(&mut log, 151);
    assert_eq!(sizes_kib(), [256, 256, 512, 1024, 1024]);
}

#[test]
fn segment_size_out_of_range_is_refused_by_name() {
    for bytes in [0, u64::MAX] {
        for (name, config) in [
            ("segment_bytes", Config { segment_bytes: bytes, ..Config::default() }),
            ("first_segment_bytes", Config { first_segment_bytes: bytes, ..Config::default() }),
        ] {
            let error = config.validate().unwrap_err().to_string();
            assert!(error.contains(&format!("{name} is {bytes}, but must be between")), "{error}");
        }
    }
}

#[test]
fn restart_needs_no_free_space() {
    // With the default options, the segments have not reached their full size.
    for config in [Config::small(), Config { inline: true, ..Config::default() }] {
        let disk = SimDisk::new();
        init_sim(&disk, config);

        // Shrink the disk to the size of its files. `usage` works only once a quota is set.
        disk.set_quota(Some(0));
        disk.set_quota(Some(disk.usage().unwrap().files.iter().map(|file| file.len).sum()));

        for lsn in 1..=20 {
            let (mut log, recovered) = open_sim(&disk, config);
            assert_eq!(recovered.records.len() as u64, lsn - 1);
            write(&mut log, lsn);
        }
    }
}

#[test]
fn logs_on_one_disk_count_all_their_reserves_and_snapshots() {
    let first = Space {
        available_bytes: 1000,
        snapshot_bytes: 10,
        unfinished_bytes: 0,
        reserve_bytes: 100,
    };
    let second =
        Space { available_bytes: 900, snapshot_bytes: 20, unfinished_bytes: 0, reserve_bytes: 200 };
    assert_eq!(Space::of_shared_disk(&[first]), first);
    assert_eq!(
        Space::of_shared_disk(&[first, second]),
        Space { available_bytes: 800, snapshot_bytes: 30, unfinished_bytes: 0, reserve_bytes: 300 }
    );
}

#[test]
fn unfinished_snapshot_takes_no_space_from_other_logs() {
    let before =
        Space { available_bytes: 1000, snapshot_bytes: 0, unfinished_bytes: 0, reserve_bytes: 100 };
    let writing = Space { unfinished_bytes: 300, ..before };
    let other = Space { available_bytes: 700, ..before };
    assert_eq!(Space::of_shared_disk(&[writing]), writing);

    // The other log may have measured before the snapshot began.
    for spaces in [[before, before], [writing, other], [other, writing], [writing, before]] {
        assert_eq!(Space::of_shared_disk(&spaces).available_bytes, 900, "{spaces:?}");
    }
}

#[test]
fn reserve_suffices_to_restart_write_and_reclaim() {
    let config = Config { inline: true, ..Config::small() };
    for quota_kib in (300..364).step_by(16) {
        let disk = SimDisk::new();
        disk.set_quota(Some(quota_kib << 10));
        let (mut log, _) = open_sim(&disk, config);

        // Fill the disk up to its reserve.
        let mut lsn = 0;
        while log.wal().space().available_bytes > 0 {
            lsn += 1;
            assert!(lsn < 500, "more records are durable than the disk can hold");
            write(&mut log, lsn);
        }
        assert!(lsn > 130, "only {lsn} records fit");

        drop(log);
        let (mut log, _) = open_sim(&disk, config);
        for lsn in lsn + 1..lsn + 10 {
            write(&mut log, lsn);
        }

        log.truncate_prefix(Lsn(lsn));
        log.wal().flush_mark();
        assert!(
            log.wal().space().available_bytes > config.segment_bytes,
            "{:?}",
            log.wal().space()
        );
    }
}
