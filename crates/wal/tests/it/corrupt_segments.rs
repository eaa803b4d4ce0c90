//! Detection of corrupt or missing segments.

use std::{assert_matches, collections::BTreeMap};

use protocol::{Log, Lsn};
use wal::await_durable;
use wal::format::{FRAME_HEADER_LEN, SEGMENT_HEADER_LEN};
use wal::internals::FrameBody;
use wal::{Integrity, OpenError, SimDisk, internals::verify};

use super::{inline_config, open_sim, try_open_sim};

/// Returns a log of 60 records over several segments. A final mark record proves them all durable.
fn log_with_several_segments() -> SimDisk {
    let disk = SimDisk::new();
    let (mut log, _) = open_sim(&disk, inline_config());
    for lsn in 1..=60u64 {
        log.append(&[lsn as u8; 700]);
        log.submit();
        await_durable(&mut log, Lsn(lsn)).unwrap();
    }
    log.wal().flush_mark();
    disk.synced_copy()
}

/// Returns the segment files that have a header, unlike the zero-filled preallocated ones.
fn started_segments(disk: &SimDisk) -> Vec<String> {
    let mut names = wal::Disk::list(disk).unwrap();
    names.retain(|name| {
        name.starts_with("wal-") && wal::directory::read_file(disk, name).unwrap()[0] != 0
    });
    names
}

#[test]
fn bit_flip_in_finished_segment_is_corruption() {
    let intact = log_with_several_segments();
    let names = started_segments(&intact);
    assert!(names.len() > 4);

    let start = SEGMENT_HEADER_LEN as u64;
    for name in &names[..names.len() - 1] {
        // Sample the bytes of about the first eight records.
        for offset in (start..start + 700 * 8).step_by(29) {
            let disk = intact.synced_copy();
            disk.flip_bits(name, offset, 1 << (offset % 8));
            match try_open_sim(&disk, inline_config()) {
                Err(OpenError::Corrupt { corruption, .. }) => assert_eq!(corruption.file, *name),
                Err(other) => panic!("{name} byte {offset}: {other}"),
                Ok(_) => panic!("{name} byte {offset}: corruption was not detected"),
            }
        }
    }
}

#[test]
fn missing_segment_is_corruption() {
    let intact = log_with_several_segments();
    for name in &started_segments(&intact) {
        let disk = intact.synced_copy();
        wal::Disk::remove(&disk, name).unwrap();
        assert!(
            matches!(try_open_sim(&disk, inline_config()), Err(OpenError::Corrupt { .. })),
            "{name}"
        );
        assert_matches!(verify(&disk).unwrap().integrity, Integrity::Corrupt(_));
    }
}

/// Returns a copy of `disk` without the segment that has the last frame.
fn without_newest_segment(disk: &SimDisk) -> SimDisk {
    let disk = disk.synced_copy();
    let mut newest = String::new();
    wal::internals::inspect(&disk, &mut |frame| frame.file.clone_into(&mut newest)).unwrap();
    wal::Disk::remove(&disk, &newest).unwrap();
    disk
}

/// Release 0.1.0 wrote no seals, and a crash in a rotation leaves none either.
#[test]
fn opening_a_log_seals_its_finished_segments() {
    let disk = log_with_several_segments();
    let mut ends = BTreeMap::new();
    wal::internals::inspect(&disk, &mut |frame| {
        let payload_len = match frame.body {
            FrameBody::Data { payload, .. } => payload.len().next_multiple_of(8),
            _ => 0,
        };
        ends.insert(frame.file.to_owned(), frame.offset + (FRAME_HEADER_LEN + payload_len) as u64);
    })
    .unwrap();
    for (name, end) in ends {
        let file = wal::Disk::open(&disk, &name).unwrap();
        file.write_at(end, &[0; FRAME_HEADER_LEN]).unwrap();
        file.sync().unwrap();
    }
    assert_eq!(verify(&without_newest_segment(&disk)).unwrap().integrity, Integrity::Clean);

    let (_log, recovered) = open_sim(&disk, inline_config());
    assert_eq!(recovered.records.len(), 60);
    assert_matches!(
        verify(&without_newest_segment(&disk)).unwrap().integrity,
        Integrity::Corrupt(_)
    );
}

#[test]
fn newest_segment_zeroed_except_last_record_is_corruption() {
    let disk = log_with_several_segments();
    let mut last = None;
    wal::internals::inspect(&disk, &mut |entry| last = Some((entry.file.to_owned(), entry.offset)))
        .unwrap();
    let (name, offset) = last.unwrap();

    let file = wal::Disk::open(&disk, &name).unwrap();
    file.write_at(0, &vec![0; offset as usize]).unwrap();
    assert!(matches!(try_open_sim(&disk, inline_config()), Err(OpenError::Corrupt { .. })));
}
