//! Errors from opening a node's data directory.

use std::io;

/// An error from opening a data directory or starting a server on it. No stored records were
/// modified.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory is missing or uninitialized. Only an operator can tell a new node from one
    /// that lost its disk.
    #[error(
        "{dir} holds no node yet: initialize it once if this is a new node; if it had data, its disk is lost and it must not vote"
    )]
    Empty {
        /// Data directory.
        dir: String,
    },
    /// The directory has only some of the files that `init` creates.
    #[error(
        "{dir} is partially initialized ({reason}): if this node never ran, empty the directory \
         and create it again; otherwise restore the missing file, or replace the node"
    )]
    PartiallyInitialized {
        /// Data directory.
        dir: String,
        /// Description of the missing part.
        reason: String,
    },
    /// `init` was called on a directory that already holds a node.
    #[error(
        "{dir} already holds a node ({file}): open it without initializing it, or choose another directory"
    )]
    AlreadyInitialized {
        /// Data directory.
        dir: String,
        /// Name of the existing file.
        file: String,
    },
    /// A file belongs to another node or disk.
    #[error(
        "{file} in {dir} belongs to {found}, not to {expected}: start the node that owns it, or choose another directory"
    )]
    WrongIdentity {
        /// Data directory.
        dir: String,
        /// File name.
        file: String,
        /// The node, disk, group or cluster that the file names.
        found: String,
        /// Node that tried to open the file.
        expected: String,
    },
    /// The identity file or the cluster file is malformed or fails its checksum.
    #[error(
        "the identity in {dir} is corrupt ({reason}): restore it from a backup, or replace \
         the node; until then it must not vote"
    )]
    CorruptIdentity {
        /// Data directory.
        dir: String,
        /// The check that failed.
        reason: String,
    },
    /// The log of this group is empty, but the cluster file notes that it has had records.
    #[error(
        "the log of {0} is empty but has had records, so this node must not vote: put the \
         original log back, or treat the disk as lost and replace the node"
    )]
    LogLost(protocol::Gid),
    /// Another process has the directory open.
    #[error(
        "{dir} is in use by another process: stop that process first, or choose another directory"
    )]
    Locked {
        /// Data directory.
        dir: String,
    },
    /// A file has an unsupported format version.
    #[error(
        "the file `{file}` in {dir} has format version {found} and this program reads version {supported}: {}",
        next_step_for_version(*found, *supported)
    )]
    UnknownVersion {
        /// Data directory.
        dir: String,
        /// File name.
        file: String,
        /// Version of the file.
        found: u32,
        /// Version that this build reads.
        supported: u32,
    },
    /// Durable records are corrupt or missing. The log was not truncated.
    #[error(
        "durable data is corrupt in {dir}: {corruption}; nothing was changed: verify the log, and replace the node; do not start it from an older copy"
    )]
    Corrupt {
        /// Data directory.
        dir: String,
        /// Location and cause.
        corruption: Corruption,
    },
    /// An option is out of range.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// A record is intact, but another service or version wrote it.
    #[error("the log holds a record that cannot be read: {0}")]
    Record(#[from] protocol::record::RecordError),
    /// The newest snapshot is intact, but another service or version wrote it.
    #[error(
        "the newest snapshot belongs to another version of this program or another type of state \
         machine: run the version that wrote it"
    )]
    ForeignSnapshot,
    /// The records and the snapshot are intact, but the server cannot recover from them.
    #[error("{0}")]
    Recovery(String),
    /// The disk failed while the snapshots were read.
    #[error("the snapshots cannot be read: {0}")]
    Snapshots(io::Error),
    /// The cluster file cannot be saved.
    #[error("the cluster file cannot be saved: {0}")]
    ClusterFile(io::Error),
    /// Each of the node's groups has removed it.
    #[error(
        "this node was removed from its group, and its data directory is no longer needed, unless \
         the group was recovered without it"
    )]
    Removed,
    /// The server's address is in use or is not local.
    #[error("cannot listen on {addr}: {reason}")]
    Listen {
        /// Listen address.
        addr: String,
        /// Underlying error.
        reason: io::Error,
    },
    /// A disk operation failed.
    #[error("cannot {operation} in {dir}: {source}")]
    Io {
        /// Data directory.
        dir: String,
        /// The operation that failed.
        operation: String,
        /// Underlying error.
        source: io::Error,
    },
}

/// Returns what to do with a file whose format version is `found`.
///
/// Each release reads the formats of all earlier releases, so an unknown older format was never released.
fn next_step_for_version(found: u32, supported: u32) -> &'static str {
    if found < supported {
        "it is from before release 0.1.0, and nothing was changed; \
         take a backup with the program that wrote it, and restore that into a new store"
    } else {
        "use the version that wrote it"
    }
}

/// The location and cause of corruption in a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The segment's file name.
    pub file: String,
    /// Byte offset in the file.
    pub offset: u64,
    /// Number of the expected frame.
    pub frame_number: u64,
    /// LSN of the record, if known.
    pub lsn: Option<protocol::Lsn>,
    /// The check that failed.
    pub reason: String,
}

impl std::fmt::Display for Corruption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at byte {}, frame {}", self.file, self.offset, self.frame_number)?;
        if let Some(lsn) = self.lsn {
            write!(f, ", record {}", lsn.0)?;
        }
        write!(f, " ({})", self.reason)
    }
}

impl OpenError {
    /// Returns a `map_err` adapter for a failure to listen on `addr`.
    pub fn listen(addr: &impl ToString) -> impl FnOnce(io::Error) -> Self {
        |reason| Self::Listen { addr: addr.to_string(), reason }
    }

    pub(crate) fn io(dir: &str, operation: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let dir = dir.to_owned();
        let operation = operation.into();
        move |source| Self::Io { dir, operation, source }
    }
}
