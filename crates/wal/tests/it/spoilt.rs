//! Damaged or missing segments.

use protocol::{Log, Lsn};
use wal::suite::await_durable;
use wal::{OpenError, SimDisk, StreamId, Verdict, verify};

use super::{inline, open_sim, try_open_sim};

/// Sixty records over several segments, all kept, the last one covered by a mark.
fn several_segments() -> SimDisk {
    let disk = SimDisk::new();
    let (wal, _) = open_sim(&disk, inline());
    let mut log = wal.stream(StreamId(0));
    for lsn in 1..=60u64 {
        log.append(&[lsn as u8; 700]);
        log.push();
        await_durable(&mut log, Lsn(lsn)).expect("no fault");
    }
    wal.settle();
    disk.copy()
}

fn segments(disk: &SimDisk) -> Vec<String> {
    let mut names = wal::Disk::list(disk).expect("no fault");
    names.retain(|name| {
        name.starts_with("wal-") && wal::disk::read_whole(disk, name).expect("no fault")[0] != 0
    });
    names
}

#[test]
fn rot_in_a_finished_segment_is_corruption() {
    let whole = several_segments();
    let names = segments(&whole);
    assert!(names.len() > 4);
    for name in &names[..names.len() - 1] {
        for offset in (8192..8192 + 700 * 8).step_by(29) {
            let disk = whole.copy();
            disk.flip(name, offset, 1 << (offset % 8));
            match try_open_sim(&disk, inline()) {
                Err(OpenError::Corrupt { damage, .. }) => assert_eq!(damage.file, *name),
                Err(other) => panic!("{name} byte {offset}: {other}"),
                Ok(_) => panic!("{name} byte {offset}: believed"),
            }
        }
    }
}

#[test]
fn a_missing_segment_is_corruption_not_a_short_log() {
    let whole = several_segments();
    let names = segments(&whole);
    for name in &names[..names.len() - 1] {
        let disk = whole.copy();
        wal::Disk::remove(&disk, name).expect("no fault");
        assert!(matches!(try_open_sim(&disk, inline()), Err(OpenError::Corrupt { .. })), "{name}");
        assert!(matches!(verify(&disk).expect("readable").verdict, Verdict::Corrupt(_)));
    }
}

#[test]
fn the_newest_segment_wiped_up_to_its_last_record_is_corruption() {
    let (disk, mut last) = (several_segments(), None);
    wal::survey(&disk, &mut |it| last = Some((it.file.to_owned(), it.offset))).expect("no fault");
    let (name, offset) = last.expect("a record");
    let file = wal::Disk::open(&disk, &name, false).expect("no fault");
    file.write_at(0, &vec![0; offset as usize]).expect("no fault");
    assert!(matches!(try_open_sim(&disk, inline()), Err(OpenError::Corrupt { .. })));
}
