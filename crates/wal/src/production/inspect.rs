//! Read-only inspection and verification of a log.
//!
//! No lock is taken, so a server may be writing concurrently. A scan can then miss a renamed
//! segment. It can also see a half-written record followed by a later batch, which looks like
//! corruption. That record is complete by the next scan, so [`inspect_dir`] reports a failure only
//! when two consecutive scans agree on it.

use std::path::Path;
use std::thread;
use std::time::Duration;

use protocol::Lsn;

use crate::error::Corruption;
use crate::production::identity::DiskIdentity;
use crate::scan::{InspectedFrame, Scan};
use crate::{Disk, OpenError, RealDisk, Recovered};

/// Maximum number of scans of a log that keeps changing.
const MAX_ATTEMPTS: usize = 20;

/// Pause between scans.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The result of inspecting a log. If the log is corrupt, only `identity` and `integrity` are set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The node and the disk that the log belongs to.
    pub identity: DiskIdentity,
    /// Integrity of the log.
    pub integrity: Integrity,
    /// Number of segments in use, including the current one.
    pub segments: usize,
    /// Number of segment files that are preallocated or no longer needed.
    pub unused_segments: usize,
    /// Number of the last valid frame.
    pub last_frame: u64,
    /// The highest frame number that the log itself proves to be durable.
    pub durable_mark: u64,
    /// LSN of the first retained record. Earlier records were truncated.
    pub first_lsn: Lsn,
    /// Number of retained records.
    pub records: u64,
    /// Total payload bytes of the retained records.
    pub live_bytes: u64,
}

impl Inspection {
    /// Returns whether the log has ever had a record, even if all its records are truncated.
    #[must_use]
    pub fn has_had_records(&self) -> bool {
        self.first_lsn > Lsn(1) || self.records > 0
    }
}

/// The integrity of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Integrity {
    /// Every frame is valid.
    Clean,
    /// The last batch was torn by a crash or is still being written. It was never reported durable.
    TornTail {
        /// The last segment's file name.
        file: String,
        /// Byte offset of the first incomplete frame.
        offset: u64,
    },
    /// Durable records are corrupt or missing.
    Corrupt(Corruption),
}

/// Scans the log on `disk` once, calling `visit` for each valid frame. Holds all retained records
/// in memory.
///
/// # Errors
///
/// Fails like [`FileLog::open`](crate::FileLog::open), except that corruption is returned as an
/// [`Integrity`].
pub fn inspect(
    disk: &dyn Disk,
    visit: &mut dyn FnMut(&InspectedFrame<'_>),
) -> Result<Inspection, OpenError> {
    let identity = DiskIdentity::peek(disk)?;
    let scan = match Scan::read_with_visitor(disk, &identity, visit) {
        Ok(scan) => scan,
        Err(OpenError::Corrupt { corruption, .. }) => {
            return Ok(Inspection {
                identity,
                integrity: Integrity::Corrupt(corruption),
                segments: 0,
                unused_segments: 0,
                last_frame: 0,
                durable_mark: 0,
                first_lsn: Lsn(1),
                records: 0,
                live_bytes: 0,
            });
        }
        Err(error) => return Err(error),
    };

    let integrity = match &scan.torn_tail {
        Some(tail) => Integrity::TornTail { file: tail.file.clone(), offset: tail.offset as u64 },
        None => Integrity::Clean,
    };
    Ok(Inspection {
        identity,
        integrity,
        segments: scan.segments.len(),
        unused_segments: scan.unused_files.len(),
        last_frame: scan.last_frame,
        durable_mark: scan.durable_mark,
        first_lsn: Lsn(scan.records.first_needed),
        records: scan.records.payloads.len() as u64,
        live_bytes: scan.records.payloads.iter().map(|payload| payload.len() as u64).sum(),
    })
}

/// Inspects the log in `dir`, which a running server may be writing.
///
/// Calls `visit` once for each frame, in log order, up to any corruption.
///
/// # Errors
///
/// Fails like [`inspect`], or if the log changes too fast for a consistent scan.
pub fn inspect_dir(
    dir: &Path,
    visit: &mut dyn FnMut(&InspectedFrame<'_>),
) -> Result<Inspection, OpenError> {
    let disk = RealDisk::read_only(dir);
    if !dir.is_dir() {
        return Err(OpenError::Empty { dir: disk.location() });
    }

    let mut last_visited = 0;
    let mut previous_failure = None;
    for _ in 0..MAX_ATTEMPTS {
        // A repeated scan begins with frames that `visit` has already seen.
        let result = inspect(&disk, &mut |entry| {
            if entry.frame_number > last_visited {
                last_visited = entry.frame_number;
                visit(entry);
            }
        });

        // A failure counts only if the next scan finds the same failure.
        let failure = match &result {
            Ok(Inspection { integrity: Integrity::Corrupt(corruption), .. }) => {
                corruption.to_string()
            }
            Ok(_) => return result,
            Err(error) => error.to_string(),
        };
        if previous_failure.as_ref() == Some(&failure) {
            return result;
        }
        previous_failure = Some(failure);
        thread::sleep(RETRY_INTERVAL);
    }

    let source = std::io::Error::other("it changes faster than it can be read; try again");
    Err(OpenError::io(&disk.location(), "read the log")(source))
}

/// Calls [`inspect`] without a visitor.
pub fn verify(disk: &dyn Disk) -> Result<Inspection, OpenError> {
    inspect(disk, &mut |_| ())
}

/// Calls [`inspect_dir`] without a visitor.
pub fn verify_dir(dir: &Path) -> Result<Inspection, OpenError> {
    inspect_dir(dir, &mut |_| ())
}

/// Returns the records that opening the log would recover, without modifying the disk.
///
/// # Errors
///
/// Fails like [`FileLog::open`](crate::FileLog::open). Errors may be transient while the log is
/// being written.
pub fn read_records(disk: &dyn Disk) -> Result<Recovered, OpenError> {
    let identity = DiskIdentity::peek(disk)?;
    Ok(Scan::read(disk, &identity)?.into_recovered())
}
