//! How the program ends: a number for scripts, one sentence for people.

use std::fmt;

use kvpaxos::{MAX_KEY, MAX_KEYS_PER_CALL, MAX_VALUE};
use net::ClientError;

use crate::print::{self, Mood};

/// The exit code of the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Done.
    Ok = 0,
    /// A check that was asked for failed.
    Failed = 1,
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
pub struct Failure {
    /// The number for scripts.
    pub exit: Exit,
    /// The sentence for people; empty if everything was said already.
    pub why: String,
}

impl Failure {
    /// A failure that is said in one sentence.
    pub fn new(exit: Exit, why: impl fmt::Display) -> Self {
        Self { exit, why: why.to_string() }
    }

    /// An error in the command line or in other input from the user.
    pub fn usage(why: impl fmt::Display) -> Self {
        Self::new(Exit::Usage, why)
    }

    /// A failure that was told already; only the number is left to say.
    #[must_use]
    pub fn told(exit: Exit) -> Self {
        Self { exit, why: String::new() }
    }

    /// Says why on standard error, unless that was done.
    pub fn tell(&self) {
        if !self.why.is_empty() {
            let who = print::coloured(&std::io::stderr(), Mood::Bad, "synod:");
            eprintln!("{who} {}", self.why);
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl std::error::Error for Failure {}

impl From<wal::OpenError> for Failure {
    fn from(error: wal::OpenError) -> Self {
        use wal::OpenError as E;
        let exit = match &error {
            E::DamagedIdentity { .. } | E::Corrupt { .. } | E::Snapshots(_) => Exit::Storage,
            E::Record(_) | E::Recovery(_) => return unreadable(&error),
            E::Listen { addr, why } => return cannot_listen(addr, why),
            E::Config(_) => Exit::Usage,
            E::Io { source, .. } if no_room(source.kind()) => Exit::Storage,
            _ => Exit::Environment,
        };
        Self::new(exit, error)
    }
}

/// Whether the disk, or what we may use of it, is full.
fn no_room(kind: std::io::ErrorKind) -> bool {
    use std::io::ErrorKind as K;
    matches!(kind, K::StorageFull | K::QuotaExceeded | K::FileTooLarge)
}

/// A log that is whole and makes no sense to whoever opened it.
fn unreadable(error: &dyn std::error::Error) -> Failure {
    let why = format!(
        "{error}; is this the directory of a node of another kind? synod wal dump shows what it holds"
    );
    Failure::new(Exit::Storage, why)
}

fn cannot_listen(addr: &str, why: &std::io::Error) -> Failure {
    Failure::new(
        Exit::Environment,
        format!("cannot listen on {addr} ({why}): stop what uses it, or name another address"),
    )
}

/// The failure for a client's error. `is_not_found` picks the refusals that mean a missing object.
fn of_client<R: std::error::Error>(
    error: &ClientError<R>,
    is_not_found: fn(&R) -> bool,
) -> Failure {
    let exit = match error {
        ClientError::Unknown => Exit::Unknown,
        ClientError::Unreachable(_) => Exit::Environment,
        ClientError::Refused(refusal) if is_not_found(refusal) => Exit::NotFound,
        _ => Exit::Refused,
    };
    Failure::new(exit, error)
}

/// The same for a key/value store, with its limits if one was exceeded.
fn of_store<R: std::error::Error>(error: &ClientError<R>) -> Failure {
    let mut failure = of_client(error, |_| false);
    if matches!(error, ClientError::TooLarge) {
        failure.why += &format!(
            ": a key may have {MAX_KEY} bytes and a value {MAX_VALUE}, after an append too; one call may have {MAX_KEYS_PER_CALL} keys and about as many bytes as one value"
        );
    }
    failure
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        of_store(&error)
    }
}

impl From<shardkv::Error> for Failure {
    fn from(error: shardkv::Error) -> Self {
        of_store(&error)
    }
}

impl From<txn2pc::Error> for Failure {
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

impl From<shardmaster::Error> for Failure {
    fn from(error: shardmaster::Error) -> Self {
        use shardmaster::Refusal as R;
        of_client(&error, |why| matches!(why, R::Absent(_) | R::NoShard(_) | R::Gone(_)))
    }
}

/// Of a session that nobody named: that it is no more only means that nothing was done.
impl From<lockmgr::Error> for Failure {
    fn from(error: lockmgr::Error) -> Self {
        of_client(&error, |why| matches!(why, lockmgr::Refusal::NotHeld(_)))
    }
}

/// Everything else is trouble with the surroundings: files, threads, sockets.
impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(failure) => failure,
            Err(error) => Self::new(Exit::Environment, format!("{error:#}")),
        }
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::new(Exit::Environment, error)
    }
}
