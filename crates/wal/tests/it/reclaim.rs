//! Space reclamation: truncation and segment recycling.

use protocol::{Log, Lsn};
use wal::await_durable;
use wal::{Config, SimDisk};

use super::{inline_config, open_dir, open_sim};

#[test]
fn log_that_is_truncated_as_it_grows_stays_small() {
    let disk = SimDisk::new();
    let (mut log, _) = open_sim(&disk, inline_config());
    for lsn in 1..=500u64 {
        assert_eq!(wal::internals::verify(&disk).unwrap().integrity, wal::Integrity::Clean);
        log.append(&[lsn as u8; 500]);
        log.submit();
        await_durable(&mut log, Lsn(lsn)).unwrap();
        log.truncate_prefix(Lsn(lsn));
        assert!(log.wal().stats().segments <= 2, "{:?}", log.wal().stats());
    }
    drop(log);

    disk.crash(9);
    let (_, recovered) = open_sim(&disk, inline_config());
    assert_eq!(recovered.last_lsn(), Lsn(500));
}

#[test]
fn repeated_reopening_does_not_grow_log() {
    let disk = SimDisk::new();
    let (mut log, _) = open_sim(&disk, inline_config());
    log.append(b"still here");
    log.submit();
    drop(log);

    for incarnation in 0..30 {
        let (log, recovered) = open_sim(&disk, inline_config());
        assert_eq!(recovered.records, [b"still here".to_vec()], "incarnation {incarnation}");
        assert_eq!(log.wal().stats().segments, 1, "incarnation {incarnation}");
    }
}

#[test]
fn truncation_survives_clean_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = open_dir(dir.path(), Config::small());
    for n in 0..10u8 {
        log.append(&[n]);
    }
    log.submit();
    await_durable(&mut log, Lsn(10)).unwrap();
    log.truncate_prefix(Lsn(9));
    drop(log);

    let (mut log, recovered) = open_dir(dir.path(), Config::small());
    assert_eq!(recovered.first_lsn, Lsn(9));
    assert_eq!(recovered.last_lsn(), Lsn(10));
    log.truncate_prefix(Lsn(11));
    drop(log);

    let (_, recovered) = open_dir(dir.path(), Config::small());
    assert_eq!(recovered.first_lsn, Lsn(11));
    assert_eq!(recovered.last_lsn(), Lsn(10));
}
