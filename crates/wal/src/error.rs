//! Every reason why a log, an identity or a snapshot does not open, each in one sentence that
//! names the directory or file and the next step.

use std::io;

/// Why a directory, or the server on it, did not open. Nothing was acknowledged and nothing was destroyed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Nothing is there: a first start, or a lost disk, and only a person can know which.
    #[error(
        "{dir} holds no node yet: run `synod init` once if this is a new node; if it had data, its disk is lost and it must not vote"
    )]
    Empty {
        /// The directory.
        dir: String,
    },
    /// Some files of a node are there, but not all that `init` writes.
    #[error(
        "{dir} is half created ({reason}): if this node never ran, empty the directory and run `synod init`; otherwise restore the missing file"
    )]
    PartiallyInitialized {
        /// The directory.
        dir: String,
        /// What is missing, or what is there that should not be.
        reason: String,
    },
    /// `init` was asked to create a node where one lives already.
    #[error(
        "{dir} already holds a node ({file}): start it without `synod init`, or choose another directory"
    )]
    AlreadyInitialized {
        /// The directory.
        dir: String,
        /// The file that proves it.
        file: String,
    },
    /// The data belongs to somebody else.
    #[error(
        "{file} in {dir} belongs to {found}, not to {expected}: start the node that owns it, or choose another directory"
    )]
    WrongOwner {
        /// The directory.
        dir: String,
        /// The file that says so.
        file: String,
        /// Whose it is.
        found: String,
        /// Who asked.
        expected: String,
    },
    /// The identity file does not verify.
    #[error(
        "the identity in {dir} is damaged ({reason}): restore it from a copy, or replace the node; it must not vote as it is"
    )]
    CorruptIdentity {
        /// The directory.
        dir: String,
        /// What did not fit.
        reason: String,
    },
    /// Another process has the directory open.
    #[error(
        "{dir} is in use by another process: stop that process first, or choose another directory"
    )]
    Locked {
        /// The directory.
        dir: String,
    },
    /// A file of a format this program does not know.
    #[error(
        "{file} in {dir} has format version {found} and this program reads version {supported}: use the version of synod that wrote it"
    )]
    UnknownVersion {
        /// The directory.
        dir: String,
        /// The file.
        file: String,
        /// The version found.
        found: u32,
        /// The version known.
        supported: u32,
    },
    /// Acknowledged data is missing or spoilt. Nothing was truncated.
    #[error(
        "acknowledged data is corrupt in {dir}: {corruption}; nothing was changed: run `synod wal verify`, then restore the file or replace the node"
    )]
    Corrupt {
        /// The directory.
        dir: String,
        /// Where, and what.
        corruption: Corruption,
    },
    /// A knob is out of its range.
    #[error("the configuration is wrong: {0}")]
    Config(String),
    /// The log has records of a group that this node was not told to host.
    #[error(
        "the directory also holds {0}, which is not named: name it too, or its other members wait for this node in vain"
    )]
    UnlistedGroup(protocol::Gid),
    /// A record is intact, but another service or version wrote it.
    #[error("the log holds a record that cannot be read: {0}")]
    Record(#[from] protocol::record::RecordError),
    /// The records and the snapshot are intact, but the server cannot recover from them.
    #[error("{0}")]
    Recovery(String),
    /// The disk failed while the snapshots were read.
    #[error("the snapshots cannot be read: {0}")]
    Snapshots(io::Error),
    /// The server's address is in use or is not one of this machine.
    #[error("cannot listen on {addr}: {reason}")]
    Listen {
        /// The address.
        addr: String,
        /// The network's error.
        reason: io::Error,
    },
    /// The disk refused. The kind of the source is kept.
    #[error("cannot {operation} in {dir}: {source}")]
    Io {
        /// The directory.
        dir: String,
        /// What was tried.
        operation: String,
        /// What the system said.
        source: io::Error,
    },
}

/// Where acknowledged data is spoilt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The segment's file name.
    pub file: String,
    /// Bytes from the start of the file.
    pub offset: u64,
    /// The position (the count over all streams) of the record that should be there.
    pub position: u64,
    /// The stream and the record's number in it, where they could still be read.
    pub record: Option<(u32, u64)>,
    /// What did not fit.
    pub reason: String,
}

impl std::fmt::Display for Corruption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at byte {}, position {}", self.file, self.offset, self.position)?;
        if let Some((stream, lsn)) = self.record {
            write!(f, ", stream {stream} record {lsn}")?;
        }
        write!(f, " ({})", self.reason)
    }
}

impl OpenError {
    /// Converts the error of listening on `addr`.
    pub fn listen(addr: &impl ToString) -> impl FnOnce(io::Error) -> Self {
        |reason| Self::Listen { addr: addr.to_string(), reason }
    }

    pub(crate) fn io(dir: &str, operation: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let (dir, operation) = (dir.to_owned(), operation.into());
        move |source| Self::Io { dir, operation, source }
    }
}
