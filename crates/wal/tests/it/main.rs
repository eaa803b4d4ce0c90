//! Tests of the write-ahead log, and their shared helpers.

use std::path::Path;
use std::sync::Arc;

use protocol::{Log, Lsn, NodeId};
use wal::internals::{DiskFault, DiskOp, FaultKind};
use wal::{Config, Disk, FileLog, OpenError, Recovered, SimDisk, directory::DiskIdentity, init};

// Helpers, without tests
mod sample_logs;

// The rules of writing and recovering
mod rules;

// Group commit, damaged records and truncation
mod corrupt_segments;
mod durability;
mod faults;
mod forged_files;
mod reclaim;

// The data directory, snapshots and full disks
mod changed_files;
mod custom_logs;
mod identity;
mod inspect;
mod sim_disk;
mod snapshots;
mod space;

// Crashes, disk errors and corruption at every point
mod corruption;
mod crashes;
mod disk_errors;

// The conformance suites
mod conformance;

// Recorded traces and byte formats
mod scripts;

const DISK: protocol::DiskId = protocol::DiskId(0xC1);
const NODE: NodeId = NodeId(1);

/// Opens the log in `dir`, initializing it if necessary.
fn open_dir(dir: &Path, config: Config) -> (FileLog, Recovered) {
    match wal::init_dir(dir, DISK, NODE, &config) {
        Ok(_) | Err(OpenError::AlreadyInitialized { .. }) => {}
        Err(error) => panic!("{error}"),
    }
    FileLog::open_dir(dir, NODE, config).unwrap_or_else(|error| panic!("{error}"))
}

/// Creates a log with one durable record in `dir`.
fn log_with_record(dir: &Path, record: &[u8]) -> FileLog {
    let (mut log, _) = open_dir(dir, Config::small());
    log.append(record);
    log.submit();
    wal::await_durable(&mut log, Lsn(1)).unwrap();
    log
}

/// Opens the log on an initialized simulated disk.
fn try_open_sim(disk: &SimDisk, config: Config) -> Result<(FileLog, Recovered), OpenError> {
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let identity = DiskIdentity::open(&*shared, NODE)?;
    FileLog::open(shared, &identity, config)
}

/// Opens the log on a simulated disk, initializing it if necessary.
fn open_sim(disk: &SimDisk, config: Config) -> (FileLog, Recovered) {
    match init(disk, DISK, NODE, &config) {
        Ok(_) | Err(OpenError::AlreadyInitialized { .. }) => {}
        Err(error) => panic!("{error}"),
    }
    try_open_sim(disk, config).unwrap_or_else(|error| panic!("{error}"))
}

/// Initializes a simulated disk, and opens and closes its log once.
fn init_sim(disk: &SimDisk, config: Config) {
    let (log, _) = open_sim(disk, config);
    drop(log);
}

/// Returns a fault that fails one operation of the kind `op`, once `after` of them have succeeded.
fn transient_fault(op: DiskOp, after: u64, kind: FaultKind) -> DiskFault {
    DiskFault { op: Some(op), after, kind, is_permanent: false }
}

/// Returns a deterministic configuration with small segments and no threads.
fn inline_config() -> Config {
    Config { segment_bytes: 12 << 10, inline: true, ..Config::default() }
}

/// Returns a configuration in which a few records fill a segment.
fn tiny_config() -> Config {
    Config { segment_bytes: 8 << 10, ..inline_config() }
}

// The example
#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_example_runs() {
    quickstart::main().unwrap();
}
