//! Segments: rotated, reused, copied forward.

use protocol::{Log, Lsn};
use wal::suite::await_durable;
use wal::{Config, SimDisk, StreamId};

use super::{inline, open_dir, open_sim};

#[test]
fn an_idle_stream_does_not_pin_the_log() {
    let disk = SimDisk::new();
    let (wal, _) = open_sim(&disk, inline());
    let (mut idle, mut busy) = (wal.stream(StreamId(0)), wal.stream(StreamId(1)));
    idle.append(b"remember me");
    idle.append(b"and me");
    idle.push();
    for lsn in 1..=500u64 {
        assert_eq!(wal::verify(&disk).expect("no fault").verdict, wal::Verdict::Clean);
        busy.append(&[lsn as u8; 500]);
        busy.push();
        await_durable(&mut busy, Lsn(lsn)).expect("no fault");
        busy.forget(Lsn(lsn));
    }
    let stats = wal.stats();
    assert!(stats.segments <= 4, "{stats:?}");
    assert_eq!(stats.live_bytes, 17 + 500, "{stats:?}");
    drop((wal, idle, busy));
    disk.crash(9);
    let (_, recovered) = open_sim(&disk, inline());
    assert_eq!(recovered[0].records, [b"remember me".to_vec(), b"and me".to_vec()]);
    assert_eq!(recovered[0].first, Lsn(1));
    assert_eq!(recovered[1].last(), Lsn(500));
}

#[test]
fn opening_again_and_again_does_not_grow_the_log() {
    let disk = SimDisk::new();
    let (wal, _) = open_sim(&disk, inline());
    let mut log = wal.stream(StreamId(0));
    log.append(b"still here");
    log.push();
    drop((log, wal));
    for life in 0..30 {
        let (wal, recovered) = open_sim(&disk, inline());
        assert_eq!(recovered[0].records, [b"still here".to_vec()], "life {life}");
        assert!(wal.stats().segments <= 4, "life {life}: {:?}", wal.stats());
    }
}

#[test]
fn what_was_forgotten_stays_forgotten_after_a_clean_end() {
    let dir = tempfile::tempdir().expect("a directory");
    let (wal, _) = open_dir(dir.path(), Config::small());
    let mut log = wal.stream(StreamId(0));
    (0..10u8).for_each(|n| log.append(&[n]));
    log.push();
    await_durable(&mut log, Lsn(10)).expect("a healthy disk");
    log.forget(Lsn(9));
    drop((log, wal));
    let (wal, recovered) = open_dir(dir.path(), Config::small());
    assert_eq!((recovered[0].first, recovered[0].last()), (Lsn(9), Lsn(10)));
    let mut log = wal.stream(StreamId(0));
    log.forget(Lsn(11));
    drop((log, wal));
    let (_, recovered) = open_dir(dir.path(), Config::small());
    assert_eq!((recovered[0].first, recovered[0].last()), (Lsn(11), Lsn(10)));
}
