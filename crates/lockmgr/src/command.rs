//! What the table is told, and what it says.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{LockSpec, MAX_LOCKS_PER_REQUEST, Mode, Name, Owner, RequestId, StartTimestamp, Token};

/// The longest lease, wait and lock delay that anybody can ask for.
pub const MAX_DURATION: Duration = Duration::from_secs(3_600);

/// The table as a whole has at most so many owners.
pub const MAX_OWNERS: usize = 131_072;

/// The most holds and queue entries in a table, over all names and owners.
pub const MAX_ENTRIES: usize = 1 << 20;

/// The chain of a deadlock is told up to so many links.
pub const MAX_REPORTED_EDGES: usize = 64;

/// What an owner may do with its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Discipline {
    /// Takes and gives back as it likes: a session of the lock service. A victim of a deadlock loses
    /// the one request.
    Unrestricted,
    /// Takes, then gives back, and never takes again (Eswaran and others, *The Notions of
    /// Consistency and Predicate Locks*, 1976): a transaction. A victim loses everything.
    TwoPhase,
}

/// The terms under which an owner comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerOptions {
    /// What it may do.
    pub discipline: Discipline,
    /// How long it may be silent before all it has is taken away. `None`: for ever.
    pub lease: Option<Duration>,
    /// How long after that nobody gets what it held, for resources that cannot check tokens
    /// (*Chubby*, 2.4: lock-delay). An estimate of how long its last words may be under way.
    pub lock_delay: Duration,
}

impl OwnerOptions {
    /// A transaction in a leader's memory: two phases, no lease.
    pub const TRANSACTION: Self =
        Self { discipline: Discipline::TwoPhase, lease: None, lock_delay: Duration::ZERO };

    /// A session of the lock service, with this lease.
    #[must_use]
    pub const fn session(lease: Duration) -> Self {
        Self {
            discipline: Discipline::Unrestricted,
            lease: Some(lease),
            lock_delay: Duration::ZERO,
        }
    }
}

/// How long a request waits if it cannot be granted at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaitPolicy {
    /// Not at all. Then it also pushes nobody aside.
    NoWait,
    /// So long.
    Timeout(Duration),
}

impl WaitPolicy {
    pub(crate) fn timeout(self) -> Duration {
        match self {
            Self::NoWait => Duration::ZERO,
            Self::Timeout(timeout) => timeout,
        }
    }
}

/// A request for locks: all of them, or none. It cancels the owner's previous request if that waits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acquire {
    /// Who asks, by which number. Asked again under the same number it is the same request.
    pub request_id: RequestId,
    /// What is wanted. A name that is held already is made stronger if need be.
    pub specs: Vec<LockSpec>,
    /// How long it waits.
    pub wait_policy: WaitPolicy,
}

/// A request to give one name back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// Who asks, by which number.
    pub request_id: RequestId,
    /// What is given back.
    pub name: Name,
    /// Only if it is held by this token.
    pub token: Option<Token>,
}

/// Why a waiting request is taken back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CancelReason {
    /// The owner withdraws it. If it has been granted meanwhile, the grant is undone.
    Requested,
    /// It has waited as long as it said.
    TimedOut,
}

/// What changes the table. Nothing else does: also what time brings is a command, so that a log of
/// commands is the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// A new session, named and aged by the table.
    Open(OwnerOptions),
    /// An owner that brings its name and age. Said twice, it is said once. That it is not said again
    /// after the owner has left is the home's duty, which gives numbers that grow and refuses old ones:
    /// the table remembers nobody who left.
    Register {
        /// Who.
        owner: Owner,
        /// How old.
        start_ts: StartTimestamp,
        /// Under which terms.
        options: OwnerOptions,
    },
    /// Locks are wanted.
    Acquire(Acquire),
    /// A lock is given back.
    Release(Release),
    /// A request that waits is taken back.
    Cancel {
        /// Which.
        request_id: RequestId,
        /// Why.
        reason: CancelReason,
    },
    /// This owner can no longer yield: it is prepared, and others decide about it. Its lease never
    /// ends from here on.
    Prepare(Owner),
    /// An owner is done, well or not: all it has is given back.
    Close(Owner),
    /// These owners were silent longer than their leases. All of them at once: nothing that one of
    /// them had is granted to another.
    Expire(Vec<Owner>),
    /// The lock delay of this expired owner is over: its locks are released.
    EndLockDelay(Owner),
    /// Breaks every waits-for cycle through this owner by refusing the cycle's youngest member.
    BreakDeadlocks(Owner),
}

impl Command {
    /// Checks the limits that do not depend on the table's state.
    ///
    /// # Errors
    ///
    /// The limit that the command exceeds.
    pub fn validate(&self) -> Result<(), InvalidCommand> {
        let require = |is_valid: bool, error| is_valid.then_some(()).ok_or(error);
        match self {
            Self::Open(options) | Self::Register { options, .. } => {
                let lease = options.lease.unwrap_or(MAX_DURATION);
                require(
                    !lease.is_zero() && lease.max(options.lock_delay) <= MAX_DURATION,
                    InvalidCommand::Duration,
                )
            }
            Self::Acquire(Acquire { specs, wait_policy, .. }) => {
                require(
                    (1..=MAX_LOCKS_PER_REQUEST).contains(&specs.len()),
                    InvalidCommand::LockList,
                )?;
                require(specs.iter().all(|spec| spec.name.is_valid()), InvalidCommand::Name)?;
                let mut names: Vec<_> = specs.iter().map(|spec| &spec.name).collect();
                names.sort_unstable();
                require(names.windows(2).all(|pair| pair[0] != pair[1]), InvalidCommand::LockList)?;
                require(wait_policy.timeout() <= MAX_DURATION, InvalidCommand::Duration)
            }
            Self::Release(release) => require(release.name.is_valid(), InvalidCommand::Name),
            _ => Ok(()),
        }
    }
}

/// One lock of a granted request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// What.
    pub name: Name,
    /// How it is held now: as wanted, or stronger if it was held before.
    pub mode: Mode,
    /// What the resource should check. Only a table that outlives its process gives one.
    pub token: Option<Token>,
}

/// One step of a chain of owners that wait for each other: `waiter` wants `name`, which `blocker`
/// has, or wants and comes first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitEdge {
    /// Which request waits.
    pub waiter: RequestId,
    /// For what.
    pub name: Name,
    /// How it wants it.
    pub requested_mode: Mode,
    /// For whom it waits.
    pub blocker: Owner,
    /// How that one has it, or wants it.
    pub blocker_mode: Mode,
    /// Whether that one holds it, or only waits in front.
    pub is_holder: bool,
}

impl std::fmt::Display for WaitEdge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { waiter, name, requested_mode, blocker, blocker_mode, is_holder } = self;
        let relation = if *is_holder { "held" } else { "wanted earlier" };
        write!(
            f,
            "{waiter} wants `{name}` in {requested_mode}, {relation} in {blocker_mode} by {blocker}"
        )
    }
}

/// Why something is not granted, or no longer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// It is not free, and the request or the policy would not wait.
    #[error("`{name}` is taken by {by}")]
    Conflict {
        /// What.
        name: Name,
        /// By whom.
        by: Owner,
    },
    /// Its last owner expired, and the delay is not over.
    #[error("`{0}` is in its lock-delay period: the previous owner's lease expired")]
    LockDelay(Name),
    /// An older owner is in the way, and the policy lets nobody wait for an older one.
    #[error("`{name}` is wanted or held by {by}, which is older")]
    Died {
        /// What.
        name: Name,
        /// Who is in the way.
        by: Owner,
    },
    /// An older owner needed what this one had.
    #[error("{by}, which is older, needed `{name}`")]
    Wounded {
        /// What.
        name: Name,
        /// By whom.
        by: Owner,
    },
    /// It was the youngest of a circle that waited for itself.
    #[error("deadlock: {}", format_cycle(.0))]
    Deadlock(Vec<WaitEdge>),
    /// It waited as long as it had said.
    #[error("it was not free for as long as the request would wait")]
    TimedOut,
    /// Its owner took it back.
    #[error("the request was taken back")]
    Cancelled,
    /// The owner is not known: its lease ran out, it left, or it never was.
    #[error("{0} has no locks and can get none: its lease ran out, or it left: open a new session")]
    UnknownOwner(Owner),
    /// The owner has made a newer request. This copy of an older one is not applied.
    #[error("request {0} is outdated: its owner has made a newer one")]
    StaleRequest(RequestId),
    /// A transaction gave something back and wanted more.
    #[error("{0} has given locks back: a transaction takes none after that")]
    Shrinking(Owner),
    /// The owner cannot be pinned while this request waits.
    #[error("request {0} is still waiting")]
    StillWaiting(RequestId),
    /// What is to be given back is not held, or not by that token.
    #[error("`{0}` is not held so by who gives it back")]
    NotHeld(Name),
    /// A name, a number or a time that cannot be.
    #[error("{0}")]
    Invalid(InvalidCommand),
    /// A table is full.
    #[error("there are too many {0} already: try again later")]
    TableFull(TableLimit),
}

fn format_cycle(edges: &[WaitEdge]) -> String {
    edges.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// What cannot be asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum InvalidCommand {
    /// A name of no bytes, or of too many.
    #[error("a name has 1 to 1024 bytes")]
    Name,
    /// No name, too many, or one twice.
    #[error("a request wants 1 to 1024 names, each once")]
    LockList,
    /// A lease, wait or delay that is too long, or a lease of nothing.
    #[error("a lease lasts up to one hour and more than nothing; a wait or delay up to one hour")]
    Duration,
}

/// Which table is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TableLimit {
    /// See [`MAX_OWNERS`].
    #[error("sessions")]
    Owners,
    /// See [`MAX_ENTRIES`].
    #[error("locks")]
    Entries,
}

/// What the author of a command is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// A session has this name.
    Opened(Owner),
    /// All that was wanted is held.
    Granted(Vec<Grant>),
    /// Not yet: a [`LockEvent`] will tell.
    Waiting,
    /// It is done.
    Done,
    /// No, and nothing has changed but what the refusal says.
    Refused(Refusal),
}

/// What others are told: it came about through a command that was not theirs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockEvent {
    /// A request that waited has all it wanted.
    Granted(RequestId, Vec<Grant>),
    /// A request that waited will not be granted.
    Refused(RequestId, Refusal),
    /// An owner lost what it held.
    LocksLost(Owner, Refusal),
}

impl LockEvent {
    pub(crate) fn owner(&self) -> Owner {
        match self {
            Self::Granted(request_id, _) | Self::Refused(request_id, _) => request_id.owner,
            Self::LocksLost(owner, _) => *owner,
        }
    }
}
