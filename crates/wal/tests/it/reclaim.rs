//! Space reclamation: truncation, segment recycling and compaction.

use protocol::{Log, Lsn};
use wal::await_durable;
use wal::{Config, SimDisk, StreamId};

use super::{inline_config, open_dir, open_sim};

#[test]
fn idle_stream_does_not_pin_old_segments() {
    let disk = SimDisk::new();
    let (wal, _) = open_sim(&disk, inline_config());
    let mut idle = wal.stream(StreamId(0));
    let mut busy = wal.stream(StreamId(1));
    idle.append(b"remember me");
    idle.append(b"and me");
    idle.submit();
    for lsn in 1..=500u64 {
        assert_eq!(wal::internals::verify(&disk).unwrap().verdict, wal::Integrity::Clean);
        busy.append(&[lsn as u8; 500]);
        busy.submit();
        await_durable(&mut busy, Lsn(lsn)).unwrap();
        busy.truncate_prefix(Lsn(lsn));
    }
    let stats = wal.stats();
    assert!(stats.segments <= 4, "{stats:?}");
    let idle_bytes = b"remember me".len() + b"and me".len();
    assert_eq!(stats.live_bytes, idle_bytes as u64 + 500, "{stats:?}");
    drop((wal, idle, busy));
    disk.crash(9);
    let (_, recovered) = open_sim(&disk, inline_config());
    assert_eq!(recovered[0].records, [b"remember me".to_vec(), b"and me".to_vec()]);
    assert_eq!(recovered[0].first_lsn, Lsn(1));
    assert_eq!(recovered[1].last_lsn(), Lsn(500));
}

#[test]
fn repeated_reopening_does_not_grow_log() {
    let disk = SimDisk::new();
    let (wal, _) = open_sim(&disk, inline_config());
    let mut log = wal.stream(StreamId(0));
    log.append(b"still here");
    log.submit();
    drop((log, wal));
    for incarnation in 0..30 {
        let (wal, recovered) = open_sim(&disk, inline_config());
        assert_eq!(recovered[0].records, [b"still here".to_vec()], "incarnation {incarnation}");
        assert!(wal.stats().segments <= 4, "incarnation {incarnation}: {:?}", wal.stats());
    }
}

#[test]
fn truncation_survives_clean_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, _) = open_dir(dir.path(), Config::small());
    let mut log = wal.stream(StreamId(0));
    for n in 0..10u8 {
        log.append(&[n]);
    }
    log.submit();
    await_durable(&mut log, Lsn(10)).unwrap();
    log.truncate_prefix(Lsn(9));
    drop((log, wal));
    let (wal, recovered) = open_dir(dir.path(), Config::small());
    assert_eq!((recovered[0].first_lsn, recovered[0].last_lsn()), (Lsn(9), Lsn(10)));
    let mut log = wal.stream(StreamId(0));
    log.truncate_prefix(Lsn(11));
    drop((log, wal));
    let (_, recovered) = open_dir(dir.path(), Config::small());
    assert_eq!((recovered[0].first_lsn, recovered[0].last_lsn()), (Lsn(11), Lsn(10)));
}
