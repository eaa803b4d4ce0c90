//! Injects an error into each disk operation of a workload in turn.

use std::sync::Arc;

use protocol::{Log, Lsn};
use simulator::event;
use wal::await_durable;
use wal::internals::{DiskFault, DiskOp, FaultKind};
use wal::snapshots::{IntactSnapshot, SnapshotStore};
use wal::{FileLog, Integrity, SimDisk, internals::verify};

use super::crashes::{Model, assert_matches_model, opened};
use super::snapshots::{read_payload, sample_payload, save};
use super::{init_sim, inline_config, try_open_sim};

/// Number of records per incarnation.
const RECORDS: u64 = 28;

const FAULT_TARGETS: [Option<DiskOp>; 10] = [
    None,
    Some(DiskOp::List),
    Some(DiskOp::Open),
    Some(DiskOp::Create),
    Some(DiskOp::Read),
    Some(DiskOp::Write),
    Some(DiskOp::Sync),
    Some(DiskOp::Rename),
    Some(DiskOp::Remove),
    Some(DiskOp::SyncDir),
];

/// The results that a workload observed.
#[derive(Default)]
struct Observed {
    /// Highest submitted LSN.
    submitted: u64,
    /// Highest LSN reported durable.
    durable: u64,
    /// Index of the newest snapshot that was reported saved.
    snapshot: u64,
    has_failed: bool,
}

/// Returns a record whose length and bytes depend on its LSN.
fn record_for(lsn: u64) -> Vec<u8> {
    vec![lsn as u8; if lsn.is_multiple_of(2) { 1100 } else { 600 }]
}

/// Appends, rotates, truncates and saves snapshots, over two incarnations. Stops when the log fails.
fn run_workload(disk: &SimDisk) -> Observed {
    let mut observed = Observed::default();
    let snapshots = SnapshotStore::new(Arc::new(disk.clone()));
    for _ in 0..2 {
        event!("the process starts, and opens the log");
        let Ok((mut log, _)) = try_open_sim(disk, inline_config()) else {
            event!("  that fails");
            observed.has_failed = true;
            continue;
        };

        for number in 1..=RECORDS {
            observed.submitted += 1;
            log.append(&record_for(observed.submitted));
            log.submit();
            let report = await_durable(&mut log, Lsn(observed.submitted));
            event!("the replica writes a record, and keeps its last eight: {report:?}");
            let Ok(durable) = report else {
                observed.has_failed = true;
                assert_stays_failed(&mut log, &mut observed);
                return observed;
            };
            observed.durable = durable.0;
            log.truncate_prefix(Lsn(observed.durable.saturating_sub(7).max(1)));

            if number % 10 == 0 {
                log.wal().rotate();
                log.wal().flush_mark();
                let index = observed.durable;
                let saved = save(&snapshots, index);
                event!("a new segment, a mark and snapshot {index}; saved: {}", saved.is_ok());
                if saved.is_ok() {
                    observed.snapshot = index;
                } else {
                    observed.has_failed = true;
                }

                // A failed removal is harmless, so the workload continues.
                if snapshots.retain(&|index| index >= observed.snapshot).is_err() {
                    observed.has_failed = true;
                }
            }
        }
    }
    observed
}

/// Submits one more record to a log that has failed.
fn assert_stays_failed(log: &mut FileLog, observed: &mut Observed) {
    observed.submitted += 1;
    log.append(&record_for(observed.submitted));
    log.submit();
    let report = await_durable(log, Lsn(observed.submitted));
    assert!(report.is_err(), "Fail-stop: a record is reported after the error");
}

fn assert_recovers(disk: &SimDisk, observed: &Observed) {
    event!("the log recovers on a working disk");
    let (log, recovered) = opened(try_open_sim(disk, inline_config()));
    let model = Model {
        submitted: (1..=observed.submitted).map(record_for).collect(),
        durable: observed.durable,
        first_needed: observed.durable.saturating_sub(7),
    };
    assert_matches_model(&recovered, &model);

    let newest = SnapshotStore::new(Arc::new(disk.clone())).newest(read_payload).unwrap();
    let mut recovered_index = 0;
    if let Some(IntactSnapshot { index, contents }) = newest.snapshot {
        assert_eq!(contents, sample_payload(index));
        recovered_index = index;
    }
    assert!(recovered_index >= observed.snapshot, "snapshot {} was saved", observed.snapshot);

    drop(log);
    assert_eq!(verify(disk).unwrap().integrity, Integrity::Clean);
}

/// The result of [`run_with_fault`].
struct Case {
    observed: Observed,
    has_fault_fired: bool,
}

/// Runs the workload on a disk with `fault`, cuts the power, and checks the recovery.
fn run_with_fault(fault: DiskFault) -> Case {
    let disk = SimDisk::new();
    init_sim(&disk, inline_config());

    simulator::begin_run();
    event!("the disk will fail: {fault:?}");
    disk.inject_fault(fault);
    let observed = run_workload(&disk);
    let has_fault_fired = disk.has_fault_fired();
    disk.clear_faults();

    // In half of the cases, restart once before the power loss.
    if fault.after % 2 == 1 {
        assert_recovers(&disk, &observed);
    }

    event!("the power fails");
    if fault.kind == FaultKind::ScatteredWrite {
        disk.garble_unsynced(fault.after);
    }
    disk.crash(fault.after);
    assert_recovers(&disk, &observed);

    Case { observed, has_fault_fired }
}

/// Fails the n-th operation with each kind of fault, increasing n until the workload ends before
/// the fault.
#[test]
fn no_disk_error_loses_durable_data() {
    let mut cases = 0u64;
    let mut failed = 0u64;

    // The target `None` matches every operation. Soak runs also target each kind separately, which
    // adds cases where only that kind fails permanently.
    for op in FAULT_TARGETS.into_iter().filter(|op| op.is_none() || simulator::is_soak()) {
        for kind in
            [FaultKind::Eio, FaultKind::Enospc, FaultKind::ShortWrite, FaultKind::ScatteredWrite]
        {
            for is_permanent in [false, true] {
                for after in 0.. {
                    let Case { observed, has_fault_fired } =
                        run_with_fault(DiskFault { op, after, kind, is_permanent });
                    cases += 1;
                    if observed.has_failed {
                        failed += 1;
                        assert!(has_fault_fired, "error without an injected fault");
                    }
                    if !has_fault_fired {
                        assert_eq!(observed.durable, 2 * RECORDS);
                        break;
                    }
                }
            }
        }
    }

    simulator::assert_choice(
        failed > 500 && cases > 1000,
        "the workload can fail in over 500 ways",
    );
}
