//! Exit codes, and the mapping of each layer's errors to them.

use std::fmt;

use datastore::{BackupError, MAX_KEY, MAX_VALUE, WatchError, watch::WatchEnded};
use kvpaxos::MAX_KEYS_PER_CALL;
use net::ClientError;

use crate::color::{Color, colorize};

/// The exit code of the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The command succeeded.
    Ok = 0,
    /// A requested check failed, or the store is not serving.
    CheckFailed = 1,
    /// The command line or the input is invalid.
    Usage = 2,
    /// The requested key or object does not exist.
    NotFound = 3,
    /// Not applied: the request was refused, or its condition did not hold.
    Refused = 4,
    /// Outcome unknown: the request timed out and may have been applied.
    Unknown = 5,
    /// Not applied because of the environment, such as a busy port, unreachable nodes or a wrong
    /// directory.
    Environment = 6,
    /// The disk failed or holds corrupt data.
    Storage = 7,
    /// SIGHUP stopped the command. As in a shell, the code is 128 plus the signal number.
    HungUp = 129,
    /// SIGINT (Ctrl-C) stopped the command.
    Interrupted = 130,
    /// SIGTERM stopped the command.
    Terminated = 143,
}

/// An error that ends a command.
#[derive(Debug)]
pub struct CliError {
    /// The exit code.
    pub exit: Exit,
    /// The message for standard error. Empty if the error has already been reported.
    pub message: String,
}

impl CliError {
    /// Creates an error with a one-line message.
    pub fn new(exit: Exit, message: impl fmt::Display) -> Self {
        Self { exit, message: message.to_string() }
    }

    /// Creates an error for an invalid command line or invalid input.
    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates an error that sets the exit code but prints nothing.
    #[must_use]
    pub fn silent(exit: Exit) -> Self {
        Self { exit, message: String::new() }
    }

    /// Prints the message, if any, to standard error.
    pub fn report(&self) {
        if !self.message.is_empty() {
            let prefix = colorize(&std::io::stderr(), Color::Red, "synod:");
            eprintln!("{prefix} {}", self.message);
        }
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for CliError {}

impl From<wal::OpenError> for CliError {
    fn from(error: wal::OpenError) -> Self {
        use wal::OpenError as E;
        let exit = match &error {
            E::CorruptIdentity { .. } | E::Corrupt { .. } | E::Snapshots(_) => Exit::Storage,
            E::Record(protocol::record::RecordError::Version(_)) => {
                let message = format!("{error}: run the version that wrote it");
                return Self::new(Exit::Environment, message);
            }
            E::Record(_) | E::Recovery(_) => return undecodable_log(&error),
            E::Listen { addr, reason } => return cannot_listen(addr, reason),
            E::Removed => Exit::Ok,
            E::Config(_) => Exit::Usage,
            E::Io { source, .. } | E::ClusterFile(source) if is_disk_full(source.kind()) => {
                Exit::Storage
            }
            _ => Exit::Environment,
        };
        Self::new(exit, error)
    }
}

/// Returns whether the disk is full, or a quota or file size limit was reached.
pub(crate) fn is_disk_full(kind: std::io::ErrorKind) -> bool {
    use std::io::ErrorKind as K;
    matches!(kind, K::StorageFull | K::QuotaExceeded | K::FileTooLarge)
}

/// Returns the error for an intact log whose records this service cannot decode or replay.
fn undecodable_log(error: &dyn std::error::Error) -> CliError {
    let message = format!(
        "{error}; the directory may belong to another service: inspect it with synod wal dump"
    );
    CliError::new(Exit::Storage, message)
}

fn cannot_listen(addr: &str, error: &std::io::Error) -> CliError {
    CliError::new(
        Exit::Environment,
        format!("cannot listen on {addr} ({error}): check the address, or free the port"),
    )
}

/// Converts a client error. `is_not_found` selects the refusals that mean a missing object.
fn from_client_error<R: std::error::Error>(
    error: &ClientError<R>,
    is_not_found: fn(&R) -> bool,
) -> CliError {
    let exit = match error {
        ClientError::OutcomeUnknown => Exit::Unknown,
        ClientError::Unreachable(_) => {
            return CliError::new(Exit::Environment, format!("{error}; see `synod status`"));
        }
        ClientError::Refused(refusal) if is_not_found(refusal) => Exit::NotFound,
        _ => Exit::Refused,
    };
    CliError::new(exit, error)
}

/// Converts a key/value client's error, and adds the size limits if one was exceeded.
fn from_store_error<R: std::error::Error>(error: &ClientError<R>) -> CliError {
    let mut cli_error = from_client_error(error, |_| false);
    if matches!(error, ClientError::TooLarge) {
        cli_error.message += &format!(
            "; the limits are {MAX_KEY} bytes per key, {MAX_VALUE} bytes per value (including \
             appends), and about {MAX_VALUE} bytes per request ({MAX_KEYS_PER_CALL} keys without shards)"
        );
    }
    cli_error
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        from_store_error(&error)
    }
}

impl From<BackupError> for CliError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Refused(failure) => Self::new(Exit::Environment, failure),
            _ => from_store_error(&error),
        }
    }
}

impl From<datastore::RestoreError> for CliError {
    fn from(error: datastore::RestoreError) -> Self {
        from_store_error(&error)
    }
}

impl From<WatchEnded> for CliError {
    fn from(ended: WatchEnded) -> Self {
        let message = match ended {
            WatchEnded::Compacted => {
                "the store no longer has the changes that this watch needs: start again with \
                 --initial, and without the old position file"
            }
            WatchEnded::ForeignPosition => {
                "the position is of another store or prefix: check --addr, or start again with \
                 --initial and without the old position file"
            }
        };
        Self::new(Exit::Refused, message)
    }
}

impl From<WatchError> for CliError {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Refused(ended) => ended.into(),
            _ => from_store_error(&error),
        }
    }
}

impl From<txn2pc::Error> for CliError {
    fn from(error: txn2pc::Error) -> Self {
        use txn2pc::Error as E;
        let exit = match error {
            E::OutcomeUnknown(_) | E::Forgotten(_) | E::StatusUnavailable { .. } => Exit::Unknown,
            E::Aborted(_) | E::Contended | E::TooLarge => Exit::Refused,
            E::Store(error) => return error.into(),
        };
        Self::new(exit, error)
    }
}

impl From<shardmaster::Error> for CliError {
    fn from(error: shardmaster::Error) -> Self {
        use shardmaster::Refusal as R;
        from_client_error(&error, |refusal| {
            matches!(refusal, R::NoSuchGroup(_) | R::NoSuchShard(_) | R::ConfigDiscarded(_))
        })
    }
}

/// An expired session maps to `Refused`, not `NotFound`, because the user never names a session.
impl From<lockmgr::Error> for CliError {
    fn from(error: lockmgr::Error) -> Self {
        from_client_error(&error, |refusal| matches!(refusal, lockmgr::Refusal::NotHeld(_)))
    }
}

impl From<cluster::AdminError> for CliError {
    fn from(error: cluster::AdminError) -> Self {
        use cluster::{AdminError as E, planner::RemovalRefusal};
        let exit = match error {
            E::Unreachable(_) => Exit::Environment,
            E::NoLeader => Exit::Unknown,
            E::Refused(RemovalRefusal::NoSuchNode(_)) => Exit::NotFound,
            E::Refused(_) | E::Denied(_) | E::NotUpgraded(_) => Exit::Refused,
        };
        Self::new(exit, error)
    }
}

/// Refuses a change that a cluster of `synod start` would undo. `hint` names the command to use.
pub(crate) fn placed_by_cluster(hint: &str) -> CliError {
    let reason = "a cluster of `synod start` places its replicas and groups by itself";
    CliError::new(Exit::Refused, format!("not applied: {reason}: {hint}"))
}

/// All other errors come from the environment: files, threads or sockets.
impl From<anyhow::Error> for CliError {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(cli_error) => cli_error,
            Err(error) => Self::new(Exit::Environment, format!("{error:#}")),
        }
    }
}

impl From<std::io::Error> for CliError {
    fn from(error: std::io::Error) -> Self {
        Self::new(Exit::Environment, error)
    }
}
