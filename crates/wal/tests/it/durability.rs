//! Durability, group commit and shutdown on a healthy disk.

use std::io;
use std::sync::{Arc, Condvar, Mutex};
use std::task::{Context, Waker};
use std::time::Instant;

use protocol::{Log, Lsn};
use wal::await_durable;
use wal::{Config, Disk, DiskFile, FileLog, SimDisk, directory::DiskIdentity};

use super::{NODE, init_sim, inline_config, log_with_record, open_dir, open_sim};

/// A barrier that is open at first, and blocks threads while it is closed.
#[derive(Default)]
struct Gate {
    is_closed: Mutex<bool>,
    opened: Condvar,
}

impl Gate {
    fn close(&self) {
        *self.is_closed.lock().unwrap() = true;
    }

    fn open(&self) {
        *self.is_closed.lock().unwrap() = false;
        self.opened.notify_all();
    }

    fn wait_until_open(&self) {
        let mut is_closed = self.is_closed.lock().unwrap();
        while *is_closed {
            is_closed = self.opened.wait(is_closed).unwrap();
        }
    }
}

/// A disk whose file syncs block while the gate is closed.
struct GatedDisk {
    disk: SimDisk,
    gate: Arc<Gate>,
}

struct GatedFile {
    file: Arc<dyn DiskFile>,
    gate: Arc<Gate>,
}

impl Disk for GatedDisk {
    fn location(&self) -> String {
        self.disk.location()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(GatedFile { file: self.disk.open(name)?, gate: self.gate.clone() }))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(GatedFile { file: self.disk.create(name)?, gate: self.gate.clone() }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }
}

impl DiskFile for GatedFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, data)
    }

    fn sync(&self) -> io::Result<()> {
        self.gate.wait_until_open();
        self.file.sync()
    }
}

/// Opens a log on `disk`, and returns it with the gate of its syncs.
fn open_gated(disk: SimDisk) -> (FileLog, Arc<Gate>) {
    init_sim(&disk, Config::small());

    let gate = Arc::new(Gate::default());
    let shared: Arc<dyn Disk> = Arc::new(GatedDisk { disk, gate: gate.clone() });
    let identity = DiskIdentity::open(&*shared, NODE).unwrap();
    let (log, _) = FileLog::open(shared, &identity, Config::small()).unwrap();
    (log, gate)
}

#[test]
fn mark_covers_records_that_were_still_in_the_buffer() {
    let disk = SimDisk::new();
    let (mut log, gate) = open_gated(disk.clone());

    // The rotation blocks the writer, so that the record and the mark arrive in one batch.
    gate.close();
    log.wal().rotate();
    log.append(b"vote");
    log.submit();
    log.wal().flush_mark();
    gate.open();
    drop(log);

    let report = wal::internals::verify(&disk).unwrap();
    assert_eq!(report.durable_mark, report.last_frame - 1, "the last durable mark");
}

/// The gate blocks the first sync, so the result does not depend on thread scheduling.
#[test]
fn records_submitted_during_sync_share_next_sync() {
    let (mut log, gate) = open_gated(SimDisk::new());
    let before = log.wal().stats();

    gate.close();
    for _ in 0..65 {
        log.append(&[7; 256]);
        log.submit();
    }
    let report = log.poll_durable(&mut Context::from_waker(Waker::noop()));
    gate.open();
    assert!(report.is_pending(), "{report:?} before the sync has finished");

    await_durable(&mut log, Lsn(65)).unwrap();
    let after = log.wal().stats();
    assert_eq!(after.records - before.records, 65);
    // Expect the blocked sync, one for the remaining records, and up to two more, because the log
    // writes its durable mark when it becomes idle.
    assert!(after.syncs - before.syncs <= 4, "{} syncs", after.syncs - before.syncs);
}

#[test]
fn timing_recovers_100_mib_within_two_seconds() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config::default();
    let (mut log, _) = open_dir(dir.path(), config);
    let record = [0x5A; 1024];
    let count = 100 << 10;
    for number in 1..=count {
        log.append(&record);
        if number % 512 == 0 {
            log.submit();
        }
    }
    await_durable(&mut log, Lsn(count)).unwrap();
    drop(log);

    let started = Instant::now();
    let (_log, recovered) = open_dir(dir.path(), config);
    let elapsed = started.elapsed();
    println!("{} records of 1 KiB recovered in {elapsed:?}", recovered.records.len());
    assert_eq!(recovered.records.len() as u64, count);
    assert!(elapsed.as_secs_f64() < 2.0, "{elapsed:?}");
}

#[test]
fn record_may_exceed_segment_size_but_not_limit() {
    let disk = SimDisk::new();
    let (mut log, _) = open_sim(&disk, inline_config());
    for size in [100, 100_000, 100] {
        log.append(&vec![size as u8; size]);
        log.submit();
    }
    await_durable(&mut log, Lsn(3)).expect("large records get a large segment");
    drop(log);

    let (mut log, recovered) = open_sim(&disk, inline_config());
    let sizes: Vec<usize> = recovered.records.iter().map(Vec::len).collect();
    assert_eq!(sizes, [100, 100_000, 100]);

    log.append(&vec![0; wal::format::MAX_RECORD_LEN]);
    log.submit();
    await_durable(&mut log, Lsn(4)).expect("exactly the limit");

    log.append(&vec![0; wal::format::MAX_RECORD_LEN + 1]);
    log.submit();
    let error = await_durable(&mut log, Lsn(5)).expect_err("beyond the limit");
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
}

#[test]
fn dropping_last_handle_flushes_and_stops_threads() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = open_dir(dir.path(), Config::small());
    for _ in 0..100 {
        log.append(&[3; 100]);
        log.submit();
    }

    let wal = Arc::clone(log.wal());
    drop(log);
    drop(wal);

    // The writer holds the directory lock, so reopening proves that it has stopped.
    let (_, recovered) = open_dir(dir.path(), Config::small());
    assert_eq!(recovered.records.len(), 100);
    assert_eq!(recovered.last_lsn(), Lsn(100));
}

#[test]
fn full_queue_loses_no_records_or_wakeups() {
    let disk = SimDisk::new();
    let (mut log, gate) = open_gated(disk.clone());

    // Submit more records than the queue can hold, first to a blocked writer and then to a busy one.
    gate.close();
    for number in 1..=20_000u64 {
        log.append(&number.to_le_bytes());
        log.submit();
        if number == 5000 {
            gate.open();
            await_durable(&mut log, Lsn(number)).unwrap();
        }
    }
    await_durable(&mut log, Lsn(20_000)).unwrap();
    drop(log);

    disk.crash(4);
    let (_, recovered) = open_sim(&disk, Config::small());
    for (record, number) in recovered.records.iter().zip(1u64..) {
        assert_eq!(*record, number.to_le_bytes());
    }
    assert_eq!(recovered.last_lsn(), Lsn(20_000));
}

#[test]
fn idle_log_writes_durable_mark() {
    let dir = tempfile::tempdir().unwrap();
    let log = log_with_record(dir.path(), b"alone");

    // Poll for two syncs: the record, and its durable mark after the idle delay.
    let deadline = Instant::now() + std::time::Duration::from_secs(30);
    while log.wal().stats().syncs < 2 {
        assert!(Instant::now() < deadline, "no mark was written: {:?}", log.wal().stats());
        std::thread::yield_now();
    }
    assert_eq!(log.wal().stats().records, 1);
}
