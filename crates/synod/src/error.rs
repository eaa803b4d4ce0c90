//! How the program ends: a number for scripts, one sentence for people.

use std::fmt;

use kvpaxos::{MAX_KEY, MAX_KEYS_PER_CALL, MAX_VALUE};
use net::ClientError;

use crate::output::{self, Color};

/// The exit code of the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Done.
    Ok = 0,
    /// A check that was asked for failed.
    CheckFailed = 1,
    /// The command line makes no sense.
    Usage = 2,
    /// What was asked for is not there.
    NotFound = 3,
    /// Certainly not done: refused, or something else was there.
    Refused = 4,
    /// It may have happened: nobody answered in time.
    Unknown = 5,
    /// Certainly nothing was done: a port in use, nobody reachable, a wrong directory.
    Environment = 6,
    /// The disk failed, or what it holds is damaged.
    Storage = 7,
    /// SIGHUP ended it, and nothing is left of what it was at. This and the next are as a shell has
    /// them: 128 and the number of the signal.
    HungUp = 129,
    /// Ctrl-C did.
    Interrupted = 130,
    /// SIGTERM did.
    Terminated = 143,
}

/// Why the program ends with something other than success.
#[derive(Debug)]
pub struct CliError {
    /// The number for scripts.
    pub exit: Exit,
    /// The sentence for people; empty if everything was said already.
    pub message: String,
}

impl CliError {
    /// A failure that is said in one sentence.
    pub fn new(exit: Exit, message: impl fmt::Display) -> Self {
        Self { exit, message: message.to_string() }
    }

    /// An error in the command line or in other input from the user.
    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// A failure that was told already; only the number is left to say.
    #[must_use]
    pub fn silent(exit: Exit) -> Self {
        Self { exit, message: String::new() }
    }

    /// Says why on standard error, unless that was done.
    pub fn report(&self) {
        if !self.message.is_empty() {
            let prefix = output::colorize(&std::io::stderr(), Color::Red, "synod:");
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
            E::Record(_) | E::Recovery(_) => return undecodable_log(&error),
            E::Listen { addr, reason } => return cannot_listen(addr, reason),
            E::Config(_) => Exit::Usage,
            E::Io { source, .. } if is_disk_full(source.kind()) => Exit::Storage,
            _ => Exit::Environment,
        };
        Self::new(exit, error)
    }
}

/// Whether the disk, or what we may use of it, is full.
fn is_disk_full(kind: std::io::ErrorKind) -> bool {
    use std::io::ErrorKind as K;
    matches!(kind, K::StorageFull | K::QuotaExceeded | K::FileTooLarge)
}

/// A log that is whole and makes no sense to whoever opened it.
fn undecodable_log(error: &dyn std::error::Error) -> CliError {
    let message = format!(
        "{error}; is this the directory of a node of another kind? synod wal dump shows what it holds"
    );
    CliError::new(Exit::Storage, message)
}

fn cannot_listen(addr: &str, error: &std::io::Error) -> CliError {
    CliError::new(
        Exit::Environment,
        format!("cannot listen on {addr} ({error}): stop what uses it, or name another address"),
    )
}

/// The failure for a client's error. `is_not_found` picks the refusals that mean a missing object.
fn from_client_error<R: std::error::Error>(
    error: &ClientError<R>,
    is_not_found: fn(&R) -> bool,
) -> CliError {
    let exit = match error {
        ClientError::OutcomeUnknown => Exit::Unknown,
        ClientError::Unreachable(_) => Exit::Environment,
        ClientError::Refused(refusal) if is_not_found(refusal) => Exit::NotFound,
        _ => Exit::Refused,
    };
    CliError::new(exit, error)
}

/// The same for a key/value store, with its limits if one was exceeded.
fn from_store_error<R: std::error::Error>(error: &ClientError<R>) -> CliError {
    let mut cli_error = from_client_error(error, |_| false);
    if matches!(error, ClientError::TooLarge) {
        cli_error.message += &format!(
            ": a key may have {MAX_KEY} bytes and a value {MAX_VALUE}, after an append too; one call may have {MAX_KEYS_PER_CALL} keys and about as many bytes as one value"
        );
    }
    cli_error
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        from_store_error(&error)
    }
}

impl From<shardkv::Error> for CliError {
    fn from(error: shardkv::Error) -> Self {
        from_store_error(&error)
    }
}

impl From<txn2pc::Error> for CliError {
    fn from(error: txn2pc::Error) -> Self {
        use txn2pc::Error as E;
        let exit = match error {
            E::Unknown(_) | E::Forgotten(_) => Exit::Unknown,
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

/// Of a session that nobody named: that it is no more only means that nothing was done.
impl From<lockmgr::Error> for CliError {
    fn from(error: lockmgr::Error) -> Self {
        from_client_error(&error, |refusal| matches!(refusal, lockmgr::Refusal::NotHeld(_)))
    }
}

/// Everything else is trouble with the surroundings: files, threads, sockets.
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
