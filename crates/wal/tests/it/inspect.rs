//! Read-only inspection of a log, even while it is being written.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::{assert_matches, collections::BTreeMap};

use protocol::{Log, Lsn};
use wal::await_durable;
use wal::format::{FRAME_HEADER_LEN, SEGMENT_HEADER_LEN};
use wal::internals::FrameBody;
use wal::{
    Config, Integrity, OpenError, SimDisk,
    internals::{inspect, inspect_dir},
};

use super::{inline_config, log_with_record, open_dir, open_sim};

fn read_files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let bytes = fs::read(entry.path()).unwrap();
        files.insert(entry.file_name().into_string().unwrap(), bytes);
    }
    files
}

#[test]
fn inspection_visits_all_records_and_matches_stats() {
    let disk = SimDisk::new();
    let (mut log, _) = open_sim(&disk, inline_config());
    for lsn in 1..=30u64 {
        log.append(&[lsn as u8; 700]);
        log.submit();
        await_durable(&mut log, Lsn(lsn)).unwrap();
    }
    log.truncate_prefix(Lsn(11));
    log.wal().flush_mark();

    let mut last_lsn = Lsn(0);
    let mut marks = 0;
    let mut truncations = Vec::new();
    let mut last_frame = 0;
    let report = inspect(&disk, &mut |entry| {
        assert!(entry.frame_number > last_frame, "records out of order");
        last_frame = entry.frame_number;
        match entry.body {
            FrameBody::Data { lsn, payload } => {
                assert!(payload.iter().all(|byte| u64::from(*byte) == lsn.0));
                last_lsn = lsn;
            }
            FrameBody::Truncate { first_needed } => truncations.push(first_needed),
            FrameBody::Mark => marks += 1,
        }
    })
    .unwrap();

    assert_eq!(report.integrity, Integrity::Clean);
    assert_eq!(last_lsn, Lsn(30));
    assert_eq!(truncations, [Lsn(11)]);
    assert!(marks > 0);
    assert_eq!(report.first_lsn, Lsn(11));
    assert_eq!(report.records, 20);
    assert_eq!(report.live_bytes, 20 * 700);
    assert_eq!(report.segments as u64, log.wal().stats().segments);
    assert_eq!(report.last_frame, last_frame);
    // The final mark record covers all earlier batches, but not itself and the truncation beside it.
    assert_eq!(report.durable_mark, last_frame - 2);
}

/// Inspects repeatedly while the log fills and recycles small segments at full speed.
#[test]
fn concurrent_writes_are_never_reported_as_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config { segment_bytes: 256 << 10, ..Config::default() };
    let (mut log, _) = open_dir(dir.path(), config);
    let wal = Arc::clone(log.wal());

    let mut torn = 0u64;
    let mut visited = 0u64;
    let mut inspections = 0u64;
    let mut inconclusive = 0u64;
    std::thread::scope(|scope| {
        // The writer stops when this is dropped, which a failed assertion does too.
        let running = Arc::new(());
        let still_running = Arc::downgrade(&running);
        scope.spawn(move || {
            let mut lsn = 0;
            while still_running.strong_count() > 0 {
                for _ in 0..48 {
                    lsn += 1;
                    log.append(&vec![lsn as u8; 40 + (lsn % 7 * 300) as usize]);
                }
                log.submit();
                await_durable(&mut log, Lsn(lsn)).unwrap();
                log.truncate_prefix(Lsn(lsn.saturating_sub(120).max(1)));
            }
        });

        let target = if simulator::is_soak() { 300 } else { 100 };
        while inspections < target {
            let mut last = 0;
            let result = inspect_dir(dir.path(), &mut |entry| {
                assert!(entry.frame_number > last, "record visited twice");
                last = entry.frame_number;
                visited += 1;
            });
            inspections += 1;
            match result {
                Ok(report) => match report.integrity {
                    Integrity::Clean => {}
                    Integrity::TornTail { .. } => torn += 1,
                    Integrity::Corrupt(corruption) => {
                        panic!("inspection {inspections}: {corruption}")
                    }
                },
                Err(OpenError::Io { source, .. }) if source.to_string().contains("faster") => {
                    inconclusive += 1;
                }
                Err(error) => panic!("inspection {inspections}: {error}"),
            }
        }
    });

    assert!(inconclusive * 10 < inspections, "{inconclusive} of {inspections} inconclusive");
    println!("{inspections} inspections visited {visited} records; {torn} saw a partial batch");
    assert!(wal.stats().segments > 0 && visited > 0);
}

#[test]
fn inspection_takes_no_lock_and_modifies_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let log = log_with_record(dir.path(), b"record");
    inspect_dir(dir.path(), &mut |_| ()).expect("inspect an open log");
    drop(log);

    let before = read_files(dir.path());
    let report = inspect_dir(dir.path(), &mut |_| ()).unwrap();
    assert_eq!(report.integrity, Integrity::Clean);
    simulator::assert_same!(read_files(dir.path()), before);

    let missing = dir.path().join("none");
    assert_matches!(inspect_dir(&missing, &mut |_| ()), Err(OpenError::Empty { .. }));
    assert!(!missing.exists(), "inspection created the directory");
}

#[test]
fn inspection_visits_records_up_to_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = open_dir(dir.path(), Config::small());
    for lsn in 1..=9u64 {
        log.append(&[lsn as u8; 64]);
        log.submit();
        await_durable(&mut log, Lsn(lsn)).unwrap();
    }
    drop(log);

    let mut newest = dir.path().to_owned();
    inspect_dir(dir.path(), &mut |frame| newest = dir.path().join(frame.file)).unwrap();
    let mut bytes = fs::read(&newest).unwrap();
    let fifth_record = SEGMENT_HEADER_LEN + 4 * (FRAME_HEADER_LEN + 64);
    bytes[fifth_record + FRAME_HEADER_LEN + 14] ^= 1; // A byte of its payload.
    fs::write(&newest, bytes).unwrap();

    let mut visited = Vec::new();
    let report = inspect_dir(dir.path(), &mut |entry| {
        if let FrameBody::Data { lsn, .. } = entry.body {
            visited.push(lsn.0);
        }
    })
    .unwrap();
    let Integrity::Corrupt(corruption) = report.integrity else { panic!("{:?}", report.integrity) };
    assert_eq!(corruption.lsn, Some(Lsn(visited.len() as u64 + 1)), "{corruption}");
}
