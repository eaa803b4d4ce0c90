//! Tests of the conformance suites: both disks pass, and deliberately buggy disks and logs fail.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use protocol::{Log, Lsn};
use wal::conformance::{check_disk, check_log};
use wal::{Disk, DiskFile, MemoryLog, RealDisk, SimDisk};

#[test]
fn real_disk_passes_conformance_suite() {
    let dir = tempfile::tempdir().unwrap();
    check_disk(|| RealDisk::open(dir.path()).expect("lock directory"));
}

#[test]
fn simulated_disk_passes_conformance_suite() {
    let disk = SimDisk::new();
    check_disk(|| disk.clone());
    // Simulate power loss before each reopen.
    for seed in 0..20 {
        check_disk(crash_and_reopen(&SimDisk::new(), seed));
    }
}

/// Returns a function that crashes the disk and returns it.
fn crash_and_reopen(disk: &SimDisk, seed: u64) -> impl FnMut() -> SimDisk + use<> {
    let (disk, mut crashes) = (disk.clone(), seed << 32);
    move || {
        disk.crash(crashes);
        crashes += 1;
        disk.clone()
    }
}

/// A violation of the `Disk` contract.
#[derive(Clone, Copy, Debug, PartialEq)]
enum DiskBug {
    SkipsDirectorySync,
    NonAtomicRename,
    SkipsFileSync,
    CreateOverwrites,
    ReadsPastEnd,
    UnsortedList,
    HandleFollowsName,
}

/// A simulated disk with one bug.
#[derive(Clone)]
struct BuggyDisk {
    disk: SimDisk,
    bug: DiskBug,
}

struct BuggyFile {
    disk: SimDisk,
    name: String,
    file: Arc<dyn DiskFile>,
    bug: DiskBug,
}

impl Disk for BuggyDisk {
    fn location(&self) -> String {
        format!("a disk with the bug {:?}", self.bug)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = self.disk.list()?;
        if self.bug == DiskBug::UnsortedList {
            names.reverse();
        }
        Ok(names)
    }

    fn open(&self, name: &str, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        if create && self.bug == DiskBug::CreateOverwrites {
            // A correct disk would fail with `AlreadyExists` instead.
            let _ = self.disk.remove(name);
        }
        let (disk, name, bug) = (self.disk.clone(), name.to_owned(), self.bug);
        let file = disk.open(&name, create)?;
        Ok(Arc::new(BuggyFile { disk, name, file, bug }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        if self.bug == DiskBug::NonAtomicRename && self.disk.list()?.iter().any(|name| name == from)
        {
            let _ = self.disk.remove(to);
            self.disk.sync_dir()?;
        }
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        if self.bug == DiskBug::SkipsDirectorySync { Ok(()) } else { self.disk.sync_dir() }
    }
}

impl DiskFile for BuggyFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self.file.read_at(offset, buffer) {
            Err(_) if self.bug == DiskBug::ReadsPastEnd => {
                buffer.fill(0);
                Ok(())
            }
            read => read,
        }
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        match self.bug {
            DiskBug::HandleFollowsName => self.disk.open(&self.name, false)?.write_at(offset, data),
            _ => self.file.write_at(offset, data),
        }
    }

    fn sync(&self) -> io::Result<()> {
        if self.bug == DiskBug::SkipsFileSync { Ok(()) } else { self.file.sync() }
    }
}

#[test]
fn suite_detects_every_disk_bug() {
    let bugs = [
        (DiskBug::SkipsDirectorySync, "log cannot be read"),
        (DiskBug::NonAtomicRename, "target cannot be read"),
        (DiskBug::SkipsFileSync, "synced bytes must survive"),
        (DiskBug::CreateOverwrites, "creating a file twice"),
        (DiskBug::ReadsPastEnd, "reading past the end must fail"),
        (DiskBug::UnsortedList, "complete and sorted"),
        (DiskBug::HandleFollowsName, "a handle must follow"),
    ];
    for (bug, expected) in bugs {
        let mut reopen = crash_and_reopen(&SimDisk::new(), 7);
        let message = sim::panic_message(&format!("{bug:?}"), || {
            check_disk(|| BuggyDisk { disk: reopen(), bug });
        });
        assert!(message.contains(expected), "{bug:?}: {message}");
    }
}

/// A violation of the `Log` contract.
#[derive(Clone, Copy, Debug, PartialEq)]
enum LogBug {
    ReportsUnsubmittedRecords,
    SkipsSync,
    ReportsTwice,
    CountsBytes,
    DropsEmptyRecords,
    CountsTruncatedRecordsTwice,
    LosesLastRecord,
    OverwritesRecoveredRecords,
    ReportsEmptySubmit,
}

/// A single-file log with one bug.
struct BuggyLog {
    inner: MemoryLog,
    file: Arc<dyn DiskFile>,
    end: u64,
    /// Number of records from earlier incarnations.
    recovered: u64,
    appended: u64,
    submitted: u64,
    truncated: u64,
    /// Whether the next poll repeats the last reported LSN.
    has_spurious_report: bool,
    bug: LogBug,
}

impl BuggyLog {
    /// Opens the log. Each record is stored as a two-byte length and a payload.
    fn open(disk: &SimDisk, bug: LogBug) -> (Self, Lsn, Vec<Vec<u8>>) {
        let file = disk.open("records", false).unwrap_or_else(|_| {
            let file = disk.open("records", true).unwrap();
            disk.sync_dir().unwrap();
            file
        });
        let bytes = wal::read_file(disk, "records").unwrap();
        let (mut records, mut offset) = (Vec::new(), 0);
        while let Some(head) = bytes.get(offset..offset + 2) {
            let length = usize::from(u16::from_le_bytes([head[0], head[1]]));
            let Some(record) = bytes.get(offset + 2..offset + 2 + length) else { break };
            records.push(record.to_vec());
            offset += 2 + length;
        }
        if bug == LogBug::LosesLastRecord {
            records.pop();
        }
        let recovered = records.len() as u64;
        let (inner, end) = (MemoryLog::default(), offset as u64);
        let end = if bug == LogBug::OverwritesRecoveredRecords { 0 } else { end };
        let log = Self {
            inner,
            file,
            end,
            recovered,
            appended: 0,
            submitted: 0,
            truncated: 0,
            has_spurious_report: false,
            bug,
        };
        (log, Lsn(1), records)
    }
}

impl Log for BuggyLog {
    fn append(&mut self, record: &[u8]) {
        if !record.is_empty() || self.bug != LogBug::DropsEmptyRecords {
            let mut bytes = (record.len() as u16).to_le_bytes().to_vec();
            bytes.extend_from_slice(record);
            self.file.write_at(self.end, &bytes).unwrap();
            self.end += bytes.len() as u64;
        }
        self.inner.append(record);
        self.appended += 1;
        if self.bug == LogBug::ReportsUnsubmittedRecords {
            self.submit();
        }
    }

    fn submit(&mut self) {
        if self.bug != LogBug::SkipsSync {
            self.file.sync().unwrap();
        }
        self.has_spurious_report =
            self.bug == LogBug::ReportsEmptySubmit && self.appended == self.submitted;
        self.submitted = self.appended;
        self.inner.submit();
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        match self.inner.poll_durable(cx) {
            Poll::Ready(Ok(Lsn(count))) => Poll::Ready(Ok(Lsn(match self.bug {
                LogBug::CountsBytes => self.end,
                LogBug::CountsTruncatedRecordsTwice => count + self.truncated,
                _ => self.recovered + count,
            }))),
            Poll::Pending if self.bug == LogBug::ReportsTwice && self.submitted > 0 => {
                Poll::Ready(Ok(Lsn(self.recovered + self.submitted)))
            }
            Poll::Pending if std::mem::take(&mut self.has_spurious_report) => {
                Poll::Ready(Ok(Lsn(self.recovered + self.submitted)))
            }
            pending => pending,
        }
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        self.truncated = first_needed.0 - 1;
    }
}

#[test]
fn suite_detects_every_log_bug() {
    let bugs = [
        (LogBug::ReportsUnsubmittedRecords, "unsubmitted records must not be reported"),
        (LogBug::SkipsSync, "retained records must be recovered"),
        (LogBug::ReportsTwice, "must not be reported twice"),
        (LogBug::CountsBytes, "LSNs must be consecutive"),
        (LogBug::DropsEmptyRecords, "retained records must be recovered"),
        (LogBug::CountsTruncatedRecordsTwice, "truncation must not change LSNs"),
        (LogBug::LosesLastRecord, "retained records must be recovered"),
        (LogBug::OverwritesRecoveredRecords, "retained records must be recovered"),
        (LogBug::ReportsEmptySubmit, "an empty submit must report nothing"),
    ];
    for (bug, expected) in bugs {
        let disk = SimDisk::new();
        let crashes = Cell::new(0);
        let message = sim::panic_message(&format!("{bug:?}"), || {
            check_log(
                || {
                    disk.crash(crashes.replace(crashes.get() + 1));
                    BuggyLog::open(&disk, bug)
                },
                true,
            );
        });
        assert!(message.contains(expected), "{bug:?}: {message}");
    }
}
