//! Every disk call of a workload fails in turn.

use std::sync::Arc;

use protocol::{Log, Lsn};
use wal::simdisk::{Call, Fault, Trouble};
use wal::suite::await_durable;
use wal::{SimDisk, Snapshots, StreamId, Verdict, verify};

use super::{inline, open_sim, snapshot_image, try_open_sim};

const CALLS: [Option<Call>; 10] = [
    None,
    Some(Call::List),
    Some(Call::Open),
    Some(Call::Create),
    Some(Call::Read),
    Some(Call::Write),
    Some(Call::Sync),
    Some(Call::Rename),
    Some(Call::Remove),
    Some(Call::SyncDir),
];

/// What a workload was told.
#[derive(Default)]
struct Told {
    /// Records handed over and reported durable, of each stream.
    handed: [u64; 2],
    durable: [u64; 2],
    /// The newest snapshot that was reported saved.
    snapshot: u64,
    /// Whether anything failed.
    failed: bool,
}

/// Two lives of two streams: records, segments, forgetting, snapshots. A log that has failed is
/// tried on, and must refuse.
fn workload(disk: &SimDisk) -> Told {
    let mut told = Told::default();
    let snapshots = Snapshots::new(Arc::new(disk.clone()));
    for _ in 0..2 {
        let Ok((wal, _)) = try_open_sim(disk, inline()) else {
            told.failed = true;
            continue;
        };
        let mut logs = [wal.stream(StreamId(0)), wal.stream(StreamId(1))];
        // What a life finds is where it goes on.
        told.handed = told.durable;
        let mut poisoned = false;
        for round in 0..14u64 {
            for (id, log) in logs.iter_mut().enumerate() {
                told.handed[id] += 1;
                log.append(&vec![told.handed[id] as u8; 600 + 500 * id]);
                log.push();
                match await_durable(log, Lsn(told.handed[id])) {
                    Ok(durable) => {
                        assert!(!poisoned, "a log that had failed reported again");
                        told.durable[id] = durable.0;
                    }
                    Err(_) => (poisoned, told.failed) = (true, true),
                }
                log.forget(Lsn(told.durable[id].saturating_sub(3).max(1)));
            }
            if round % 5 == 4 && !poisoned {
                wal.rotate();
                wal.settle();
                let index = told.durable[0];
                let saved = snapshots.save(StreamId(0), index, snapshot_image(index));
                match saved.is_ok() {
                    true => told.snapshot = index,
                    false => told.failed = true,
                }
                // An old snapshot that stays is no loss.
                told.failed |= snapshots.remove_below(StreamId(0), told.snapshot).is_err();
            }
            if poisoned {
                return told;
            }
        }
    }
    told
}

fn recovered_right(disk: &SimDisk, told: &Told, case: &str) {
    let (wal, recovered) = open_sim(disk, inline());
    for id in 0..2 {
        let found = recovered.iter().find(|found| found.stream.0 as usize == id);
        let (first, last) = found.map_or((1, 0), |found| (found.first.0, found.last().0));
        let (durable, handed) = (told.durable[id], told.handed[id]);
        assert!(durable <= last && last <= handed, "{case}: {durable} <= {last} <= {handed}");
        assert!(first <= durable.saturating_sub(3).max(1), "{case}: begins at {first}");
        for (lsn, record) in (first..).zip(found.iter().flat_map(|found| &found.records)) {
            assert_eq!(*record, vec![lsn as u8; 600 + 500 * id], "{case}");
        }
    }
    let newest = Snapshots::new(Arc::new(disk.clone())).newest(StreamId(0)).expect("no fault");
    let there = newest.found.map_or(0, |(snapshot, payload)| {
        assert_eq!(payload, snapshot_image(snapshot.index), "{case}");
        snapshot.index
    });
    assert!(there >= told.snapshot, "{case}: snapshot {} was saved", told.snapshot);
    drop(wal);
    assert_eq!(verify(disk).expect("readable").verdict, Verdict::Clean, "{case}");
}

/// The n-th call of each kind fails in each way, for every n until the workload ends untouched.
#[test]
fn each_kind_of_call_that_fails_in_each_way_loses_nothing() {
    let (mut cases, mut failed) = (0u64, 0u64);
    // `None` already fails each call once. The others add a lasting failure of one kind of call.
    for call in CALLS.into_iter().filter(|call| call.is_none() || sim::is_soak()) {
        for trouble in [Trouble::Eio, Trouble::Enospc, Trouble::Short] {
            for forever in [false, true] {
                for after in 0.. {
                    let disk = SimDisk::new();
                    drop(open_sim(&disk, inline()));
                    disk.fail(Fault { call, after, trouble, forever });
                    let told = workload(&disk);
                    let met = disk.met();
                    let case = format!("{call:?} {after} {trouble:?} forever {forever}");
                    disk.heal();
                    // Half of the cases, the process comes back without a power cut first.
                    if after % 2 == 1 {
                        recovered_right(&disk, &told, &case);
                    }
                    disk.crash(after);
                    recovered_right(&disk, &told, &case);
                    cases += 1;
                    failed += u64::from(told.failed);
                    assert!(met || !told.failed, "{case}: nothing failed, and yet it did");
                    if !met {
                        assert_eq!(told.durable, [28, 28], "{case}");
                        break;
                    }
                }
            }
        }
    }
    assert!(failed > 500 && cases > 1000, "{cases} cases, {failed} failed");
}
