//! A crash-safe write-ahead log with group commit, and storage for snapshots.
//!
//! A data directory holds one replica: its [`FileLog`], its snapshots, and two small files that say
//! whose they are. One sync covers all records that are waiting.
//!
//! ```
//! use protocol::{Log, Lsn, NodeId};
//! use wal::{Config, FileLog, await_durable};
//!
//! // A new node initializes its directory once.
//! let dir = tempfile::tempdir()?;
//! let node = NodeId(1);
//! wal::init_dir(dir.path(), wal::random_disk_id(), node, &Config::small())?;
//!
//! let (mut log, _) = FileLog::open_dir(dir.path(), node, Config::small())?;
//! log.append(b"vote");
//! log.submit();
//! await_durable(&mut log, Lsn(1))?; // Blocks. Async code calls `poll_durable`.
//!
//! // After a restart, the log returns the record.
//! drop(log);
//! let (_log, recovered) = FileLog::open_dir(dir.path(), node, Config::small())?;
//! assert_eq!(recovered.records, [b"vote"]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Guarantees
//!
//! - **Durable.** A record that was reported durable survives power loss at any moment.
//! - **Ordered.** The records are recovered in order, without gaps, partial records or stale data.
//! - **Corruption is reported**, with file and offset, and the log does not open. Only a *torn
//!   tail* is dropped: the incomplete last batch, which was never reported durable.
//! - **Fail-stop.** After a failed write or sync, or on a full disk, the log returns an error
//!   until it is reopened. [`space`] lets a store refuse writes before its disk is full.
//!   The log also fails within a second if another program removes or replaces its files.
//!
//! # Assumptions
//!
//! - Data and directory entries survive power loss once a sync has succeeded. A failed sync
//!   guarantees nothing.
//! - After a crash, each unsynced 512-byte sector may be old, new or half of each.
//! - One process at a time uses the directory. A lock on the directory enforces this.
//!
//! # Limits
//!
//! Records are read back only when the log is opened. There is no repair from peers and no
//! encryption.
//!
//! Corruption of the last batch looks like a torn tail if the node crashed before writing anything
//! else. To limit this risk, a log that is idle for 20 ms records that its last batch was synced.
//!
//! # Where to start reading
//!
//! The files at the top of `src` are the log itself: `log.rs` for the API, [`format`](mod@format)
//! for the bytes, `writer.rs` for group commit, `scan.rs` and `recovery.rs` for restarts.
//! `production/` has what a real node needs around the log, such as its identity and its snapshots.
//! `testing/` has the simulated disk and the conformance suites.
//!
//! Servers receive their log through [`NodeStorage`]. To replace the log, implement
//! [`protocol::Log`], test it with `conformance::check_log`, and pass it to
//! [`NodeStorage::open_custom`].

mod blocking;
mod config;
mod disk;
mod error;
pub mod format;
mod log;
mod production;
mod recovery;
mod scan;
mod shared;
mod testing;
mod writer;

pub use blocking::await_durable;
pub use config::Config;
pub use disk::{Disk, DiskFile, DiskUsage, FileUsage};
pub use error::{Corruption, OpenError};
pub use log::{FileLog, Wal};
pub use production::identity::random_disk_id;
pub use production::inspect::{Inspection, Integrity, verify_dir};
pub use production::real_disk::RealDisk;
pub use production::startup::{init, init_dir};
pub use production::storage::NodeStorage;
pub use production::{snapshots, space, storage};
pub use scan::Recovered;
pub use shared::Stats;
pub use testing::memory_log::MemoryLog;
#[cfg(feature = "testing")]
pub use testing::{conformance, sim_disk::SimDisk};

/// The small files that a data directory has beside its log and its snapshots.
///
/// [`NodeStorage`] creates and checks these files. A server needs this module only to read one of them
/// itself, or to add a file of its own.
pub mod directory {
    pub use crate::disk::{read_file, write_atomically};
    pub use crate::production::cluster_file::{CLUSTER_FILE, ClusterFile};
    pub use crate::production::identity::{DiskIdentity, IDENTITY_FILE};
    pub use crate::production::versions::{check_versions, raise_version};
}

/// What only tests and tools need: reading the records of a log without opening it, and the faults of
/// the simulated disk.
pub mod internals {
    pub use crate::config::{IDLE_MARK_DELAY_MS, MIN_SEGMENT_BYTES};
    pub use crate::production::inspect::{inspect, inspect_dir, read_records, verify};
    pub use crate::scan::{FrameBody, InspectedFrame};
    #[cfg(feature = "testing")]
    pub use crate::testing::sim_disk::{DiskFault, DiskOp, FaultKind, SECTOR_LEN, Trace};
}
