//! Injects an error into each disk operation of a workload in turn.

use std::sync::Arc;

use protocol::{Log, Lsn};
use simulator::event;
use wal::await_durable;
use wal::internals::{DiskFault, DiskOp, FaultKind};
use wal::{Integrity, SimDisk, StreamId, internals::verify, snapshots::SnapshotStore};

use super::crashes::{Model, assert_matches_models, opened};
use super::snapshots::{read_payload, sample_payload, save};
use super::{inline_config, open_sim, try_open_sim};

/// Number of records per stream and incarnation.
const ROUNDS: u64 = 14;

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
    /// Highest submitted LSN of each stream.
    submitted: [u64; 2],
    /// Highest LSN reported durable for each stream.
    durable: [u64; 2],
    /// Index of the newest snapshot that was reported saved.
    snapshot: u64,
    has_failed: bool,
}

/// Returns a record whose length depends on its stream and whose bytes depend on its LSN.
fn record_for(stream: usize, lsn: u64) -> Vec<u8> {
    vec![lsn as u8; 600 + 500 * stream]
}

/// Appends, rotates, truncates and saves snapshots, over two incarnations with two streams. Stops
/// when the log fails.
fn run_workload(disk: &SimDisk) -> Observed {
    let mut observed = Observed::default();
    let snapshots = SnapshotStore::new(Arc::new(disk.clone()));
    for _ in 0..2 {
        event!("the process starts, and opens the log");
        let Ok((wal, _)) = try_open_sim(disk, inline_config()) else {
            event!("  that fails");
            observed.has_failed = true;
            continue;
        };
        let mut logs = [wal.stream(StreamId(0)), wal.stream(StreamId(1))];
        // Continue after the last durable record.
        observed.submitted = observed.durable;
        let mut is_poisoned = false;
        for round in 0..ROUNDS {
            for (id, log) in logs.iter_mut().enumerate() {
                observed.submitted[id] += 1;
                log.append(&record_for(id, observed.submitted[id]));
                log.submit();
                let report = await_durable(log, Lsn(observed.submitted[id]));
                event!("stream {id} writes a record, and keeps its last four: {report:?}");
                match report {
                    Ok(durable) => {
                        assert!(!is_poisoned, "Fail-stop: a record is reported after the error");
                        observed.durable[id] = durable.0;
                    }
                    Err(_) => {
                        is_poisoned = true;
                        observed.has_failed = true;
                    }
                }
                log.truncate_prefix(Lsn(observed.durable[id].saturating_sub(3).max(1)));
            }
            if round % 5 == 4 && !is_poisoned {
                wal.rotate();
                wal.flush_mark();
                let index = observed.durable[0];
                let saved = save(&snapshots, StreamId(0), index);
                event!("a new segment, a mark and snapshot {index}; saved: {}", saved.is_ok());
                if saved.is_ok() {
                    observed.snapshot = index;
                } else {
                    observed.has_failed = true;
                }
                // A failed removal is harmless, so the workload continues.
                observed.has_failed |=
                    snapshots.retain(StreamId(0), &|index| index >= observed.snapshot).is_err();
            }
            if is_poisoned {
                return observed;
            }
        }
    }
    observed
}

fn assert_recovers(disk: &SimDisk, observed: &Observed) {
    event!("the log recovers on a working disk");
    let (wal, recovered) = opened(try_open_sim(disk, inline_config()));
    let model = |id: usize| Model {
        submitted: (1..=observed.submitted[id]).map(|lsn| record_for(id, lsn)).collect(),
        durable: observed.durable[id],
        first_needed: observed.durable[id].saturating_sub(3),
    };
    assert_matches_models(&recovered, &[0, 1].map(model));
    let newest =
        SnapshotStore::new(Arc::new(disk.clone())).newest(StreamId(0), read_payload).unwrap();
    let recovered_index = newest.snapshot.map_or(0, |(snapshot, payload)| {
        assert_eq!(payload, sample_payload(snapshot.index));
        snapshot.index
    });
    assert!(recovered_index >= observed.snapshot, "snapshot {} was saved", observed.snapshot);
    drop(wal);
    assert_eq!(verify(disk).unwrap().verdict, Integrity::Clean);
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
                    let disk = SimDisk::new();
                    drop(open_sim(&disk, inline_config()));
                    let fault = DiskFault { op, after, kind, is_permanent };
                    simulator::begin_run();
                    event!("the disk will fail: {fault:?}");
                    disk.inject_fault(fault);
                    let observed = run_workload(&disk);
                    let has_fault_fired = disk.has_fault_fired();
                    disk.clear_faults();
                    // In half of the cases, restart once before the power loss.
                    if after % 2 == 1 {
                        assert_recovers(&disk, &observed);
                    }
                    event!("the power fails");
                    if kind == FaultKind::ScatteredWrite {
                        disk.garble_unsynced(after);
                    }
                    disk.crash(after);
                    assert_recovers(&disk, &observed);
                    cases += 1;
                    failed += u64::from(observed.has_failed);
                    assert!(
                        has_fault_fired || !observed.has_failed,
                        "error without an injected fault"
                    );
                    if !has_fault_fired {
                        assert_eq!(observed.durable, [2 * ROUNDS; 2]);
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
