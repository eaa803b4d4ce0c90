//! Tests of the conformance suites: our disks and logs pass, and deliberately buggy ones fail.

use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::thread::{self, JoinHandle};

use protocol::{Log, Lsn, record};
use wal::conformance::{Directory, check_disk, check_log, check_log_on, check_volatile_log};
use wal::directory::{read_file, write_atomically};
use wal::storage::OpenedLog;
use wal::{Config, Disk, DiskFile, MemoryLog, NodeStorage, RealDisk, Recovered, SimDisk};

use super::{DISK, NODE, tiny_config};

#[test]
fn real_disk_conforms() {
    check_disk(|dir: &Directory| RealDisk::open(dir.path()).map_err(io::Error::other));
}

#[test]
fn simulated_disk_conforms() {
    check_disk(|disk: &SimDisk| Ok(disk.clone()));
}

fn open_file_log(disk: Arc<dyn Disk>, config: Config) -> io::Result<OpenedLog<impl Log + use<>>> {
    if disk.list()?.is_empty() {
        wal::init(&*disk, DISK, NODE, &config).map_err(io::Error::other)?;
    }
    let storage = NodeStorage::open_on(disk, NODE, config).map_err(io::Error::other)?;
    let Recovered { first_lsn, records } = storage.recovered;
    Ok(OpenedLog { log: storage.log, first_lsn, records })
}

#[test]
fn file_log_conforms() {
    for inline in [true, false] {
        check_log(|disk| open_file_log(disk, Config { inline, ..tiny_config() }));
    }
}

#[test]
fn file_log_conforms_on_real_disk() {
    check_log_on(|dir: &Directory| {
        let disk = RealDisk::open(dir.path()).map_err(io::Error::other)?;
        open_file_log(Arc::new(disk), Config::small())
    });
}

#[test]
fn memory_log_conforms() {
    check_volatile_log(MemoryLog::default);
}

/// Asserts that `suite` fails with a message that starts with `expected` and tells how to repeat it.
fn assert_fails(bug: impl std::fmt::Debug, expected: &str, suite: impl FnOnce()) {
    let message = simulator::panic_message(&format!("{bug:?}"), suite);
    assert!(message.starts_with(expected), "{bug:?}: {message}");
    assert!(message.contains("`SYNOD_SEED=") && message.contains("cargo test conformance::"));
}

/// A violation of the `Disk` contract.
#[derive(Clone, Copy, Debug, PartialEq)]
enum DiskBug {
    SkipsDirectorySync,
    NonAtomicRename,
    SkipsFileSync,
    SyncsBeforeNextWrite,
    RemovesSimilarName,
    PostponesGradualRemoval,
    RecreatesLostFile,
    CreateOverwrites,
    ReadsPastEnd,
    UnsortedList,
    HandleFollowsName,
}

/// A simulated disk with one bug.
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

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        if name == "vote" && self.bug == DiskBug::RecreatesLostFile {
            let _ = self.disk.create(name);
        }
        let file = self.disk.open(name)?;
        Ok(Arc::new(BuggyFile {
            disk: self.disk.clone(),
            name: name.to_owned(),
            file,
            bug: self.bug,
        }))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        if self.bug == DiskBug::CreateOverwrites {
            // A correct disk would fail with `AlreadyExists` instead.
            let _ = self.disk.remove(name);
        }
        let file = self.disk.create(name)?;
        Ok(Arc::new(BuggyFile {
            disk: self.disk.clone(),
            name: name.to_owned(),
            file,
            bug: self.bug,
        }))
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
        if self.bug == DiskBug::RemovesSimilarName {
            let _ = self.disk.remove(&format!("{name}.tmp"));
        }
        self.disk.remove(name)
    }

    fn remove_gradually(&self, name: &str) -> io::Result<()> {
        if self.bug == DiskBug::PostponesGradualRemoval { Ok(()) } else { self.remove(name) }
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
            DiskBug::HandleFollowsName => self.disk.open(&self.name)?.write_at(offset, data),
            DiskBug::SyncsBeforeNextWrite => {
                self.file.sync()?;
                self.file.write_at(offset, data)
            }
            _ => self.file.write_at(offset, data),
        }
    }

    fn sync(&self) -> io::Result<()> {
        match self.bug {
            DiskBug::SkipsFileSync => Ok(()),
            DiskBug::SyncsBeforeNextWrite if self.name == "log" => Ok(()),
            _ => self.file.sync(),
        }
    }
}

#[test]
fn suite_detects_every_disk_bug() {
    let bugs = [
        (DiskBug::SkipsDirectorySync, "Identity"),
        (DiskBug::SkipsFileSync, "Durable"),
        (DiskBug::SyncsBeforeNextWrite, "Durable"),
        (DiskBug::NonAtomicRename, "Identity"),
        (DiskBug::RecreatesLostFile, "Lost file"),
        (DiskBug::RemovesSimilarName, "Files"),
        (DiskBug::PostponesGradualRemoval, "Files"),
        (DiskBug::CreateOverwrites, "Files"),
        (DiskBug::ReadsPastEnd, "Files"),
        (DiskBug::UnsortedList, "Files"),
        (DiskBug::HandleFollowsName, "Files"),
    ];
    for (bug, expected) in bugs {
        let open = |disk: &SimDisk| Ok(BuggyDisk { disk: disk.clone(), bug });
        assert_fails(bug, expected, || check_disk(open));
    }
}

/// A violation of the `Log` contract.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum LogBug {
    None,
    NeverSyncs,
    SyncsOnlyWhenDropped,
    ReportsBeforeItsThreadHasSynced,
    TrustsUnsyncedRecovery,
    DropsEmptyRecords,
    LosesLastRecord,
    OverwritesRecoveredRecords,
    RecoversPadding,
    RestartsLsnsWhenEmpty,
    TruncatesTooMuch,
    FallsBackToOlderFile,
    ForgetsError,
    ReportsUnsubmittedRecords,
    ReportsTwice,
    ReportsEmptySubmit,
    CountsBytes,
    CountsTruncatedRecordsTwice,
}

/// A log with one bug. Each `submit` replaces a file that holds the first LSN and all records.
pub(super) struct BuggyLog {
    disk: Arc<dyn Disk>,
    name: String,
    first: u64,
    records: Vec<Vec<u8>>,
    submitted: u64,
    progress: Arc<Mutex<Progress>>,
    thread: Option<JoinHandle<()>>,
    bug: LogBug,
}

#[derive(Default)]
struct Progress {
    unreported: Option<u64>,
    has_failed: bool,
    waker: Option<Waker>,
}

impl BuggyLog {
    pub(super) fn open(disk: Arc<dyn Disk>, bug: LogBug) -> io::Result<OpenedLog<Self>> {
        let name = "log".to_owned();
        let read = read_file(&*disk, &name).or_else(|_| read_file(&*disk, &format!("{name}.old")));
        let (mut first, mut records): (u64, Vec<Vec<u8>>) = match read {
            Err(error) if error.kind() == ErrorKind::NotFound => (1, Vec::new()),
            read => record::decode(&read?).unwrap_or((1, Vec::new())),
        };
        if bug != LogBug::TrustsUnsyncedRecovery {
            disk.sync_dir()?;
        }

        match bug {
            LogBug::LosesLastRecord => {
                records.pop();
            }
            LogBug::RecoversPadding if !records.is_empty() => records.push(Vec::new()),
            LogBug::DropsEmptyRecords => records.retain(|record| !record.is_empty()),
            LogBug::RestartsLsnsWhenEmpty if records.is_empty() => first = 1,
            _ => {}
        }

        let submitted = first + records.len() as u64 - 1;
        let mut kept = records.clone();
        if bug == LogBug::OverwritesRecoveredRecords {
            kept.fill(Vec::new());
        }
        let log = Self {
            disk,
            name,
            first,
            records: kept,
            submitted,
            progress: Arc::default(),
            thread: None,
            bug,
        };
        Ok(OpenedLog { log, first_lsn: Lsn(first), records })
    }

    /// Returns a function that saves the present records.
    fn saver(&self) -> impl FnOnce() -> io::Result<()> + use<> {
        let disk = self.disk.clone();
        let name = self.name.clone();
        let bug = self.bug;
        let mut bytes = vec![];
        record::encode(&(self.first, &self.records), &mut bytes);

        move || {
            if bug == LogBug::FallsBackToOlderFile
                && let Ok(old) = read_file(&*disk, &name)
            {
                write_atomically(&*disk, &format!("{name}.old"), &old)?;
            }
            if bug == LogBug::NeverSyncs {
                let _ = disk.remove(&name);
                return disk.create(&name)?.write_at(0, &bytes);
            }
            write_atomically(&*disk, &name, &bytes)
        }
    }
}

impl Log for BuggyLog {
    fn append(&mut self, record: &[u8]) {
        self.records.push(record.to_vec());
        if self.bug == LogBug::ReportsUnsubmittedRecords {
            self.submit();
        }
    }

    fn submit(&mut self) {
        let last = self.first + self.records.len() as u64 - 1;
        let is_new = self.submitted < last;
        self.submitted = last;
        let lsn = match self.bug {
            LogBug::CountsBytes => last + self.records.concat().len() as u64,
            LogBug::CountsTruncatedRecordsTwice => last + self.first - 1,
            _ => last,
        };
        let report = (is_new || self.bug == LogBug::ReportsEmptySubmit).then_some(lsn);

        let save = self.saver();
        let progress = self.progress.clone();
        let bug = self.bug;
        // The report comes first, which is harmless only if the caller waits for the whole job.
        let job = move || {
            let mut state = progress.lock().unwrap();
            state.unreported = report.or(state.unreported);
            if let Some(waker) = state.waker.take() {
                waker.wake();
            }
            drop(state);
            if bug != LogBug::SyncsOnlyWhenDropped && save().is_err() {
                progress.lock().unwrap().has_failed = true;
            }
        };

        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
        match bug {
            LogBug::ReportsBeforeItsThreadHasSynced => self.thread = Some(thread::spawn(job)),
            _ => job(),
        }
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        let mut progress = self.progress.lock().unwrap();
        progress.waker = Some(cx.waker().clone());
        if progress.has_failed {
            progress.has_failed = self.bug != LogBug::ForgetsError;
            return Poll::Ready(Err(ErrorKind::Other.into()));
        }

        let report = progress.unreported;
        if self.bug != LogBug::ReportsTwice {
            progress.unreported = None;
        }
        match report {
            Some(lsn) => Poll::Ready(Ok(Lsn(lsn))),
            None => Poll::Pending,
        }
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        let mut first = first_needed.0;
        if self.bug == LogBug::TruncatesTooMuch {
            first += 1;
        }
        let count = first.saturating_sub(self.first).min(self.records.len() as u64);
        self.records.drain(..count as usize);
        self.first += count;
    }
}

impl Drop for BuggyLog {
    fn drop(&mut self) {
        if self.bug == LogBug::SyncsOnlyWhenDropped {
            let _ = self.saver()();
        }
    }
}

#[test]
fn suite_detects_every_log_bug() {
    check_log(|disk| BuggyLog::open(disk, LogBug::None));

    let bugs = [
        (LogBug::NeverSyncs, "Durable"),
        (LogBug::SyncsOnlyWhenDropped, "Durable"),
        (LogBug::ReportsBeforeItsThreadHasSynced, "Durable"),
        (LogBug::TrustsUnsyncedRecovery, "Durable"),
        (LogBug::DropsEmptyRecords, "Durable"),
        (LogBug::LosesLastRecord, "Durable"),
        (LogBug::OverwritesRecoveredRecords, "Durable"),
        (LogBug::RecoversPadding, "Intact"),
        (LogBug::RestartsLsnsWhenEmpty, "Identity"),
        (LogBug::TruncatesTooMuch, "Truncation"),
        (LogBug::FallsBackToOlderFile, "Lost log"),
        (LogBug::ForgetsError, "Fail-stop"),
        (LogBug::ReportsUnsubmittedRecords, "Reports"),
        (LogBug::ReportsTwice, "Reports"),
        (LogBug::ReportsEmptySubmit, "Reports"),
        (LogBug::CountsBytes, "Reports"),
        (LogBug::CountsTruncatedRecordsTwice, "Reports"),
    ];
    for (bug, expected) in bugs {
        assert_fails(bug, expected, || check_log(|disk| BuggyLog::open(disk, bug)));
    }
}
