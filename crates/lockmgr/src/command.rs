//! The types of the lock table's interface: names, lockers, commands, replies and events.

use std::{fmt, time::Duration};

use bytes::Bytes;
use protocol::SeqNum;
use serde::{Deserialize, Serialize};

/// The maximum length of a lock name, in bytes.
pub const MAX_NAME_LEN: usize = 1 << 10;

/// The maximum number of locks in one request to the service. A [`Table`](crate::Table) takes more.
pub const MAX_LOCKS_PER_REQUEST: usize = 1_024;

/// The name of a lock: opaque bytes. A lock without holders or waiters uses no memory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Name(pub Bytes);

impl Name {
    /// Returns whether the name has 1 to [`MAX_NAME_LEN`] bytes.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        !self.0.is_empty() && self.0.len() <= MAX_NAME_LEN
    }
}

impl From<&str> for Name {
    fn from(name: &str) -> Self {
        Self(Bytes::copy_from_slice(name.as_bytes()))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.escape_ascii())
    }
}

protocol::debug_as_display!(Name);

/// The id of a session or transaction. Never reused, so a late request cannot affect a new locker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Locker {
    /// The session id, or the id of the transaction's client.
    pub client: u64,
    /// A random number from the client. It keeps lockers distinct if a service that was restored
    /// from a copy issues `client` again. Not displayed.
    pub nonce: u64,
    /// The transaction's number within its client, or 0 for a session.
    pub number: u64,
}

impl Locker {
    /// Returns the locker for a session id, with nonce 0.
    #[must_use]
    pub const fn session(client: u64) -> Self {
        Self { client, nonce: 0, number: 0 }
    }
}

impl fmt::Display for Locker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number {
            0 => write!(f, "{}", self.client),
            number => write!(f, "{}.{number}", self.client),
        }
    }
}

protocol::debug_as_display!(Locker);

/// The start timestamp of a locker. Smaller is older, and locker ids break ties.
///
/// A retried transaction keeps its timestamp, so it eventually becomes the oldest and cannot
/// starve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StartTimestamp(pub u64);

/// The id of a request, displayed as `locker#seq`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockRequestId {
    /// The requesting locker.
    pub locker: Locker,
    /// The sequence number within that locker.
    pub seq: SeqNum,
}

impl fmt::Display for LockRequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.locker, self.seq.0)
    }
}

protocol::debug_as_display!(LockRequestId);

/// The fencing token of a grant. Tokens increase across all names, and in the service also across
/// restarts, but not across a restore from a copy.
///
/// A resource that rejects tokens below the largest it has seen is safe from lockers whose lease has
/// expired (Burrows, *The Chubby lock service*, section 2.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Token(pub u64);

/// A lock mode. `X` is stronger than `S`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockMode {
    /// Shared with other readers.
    S,
    /// Exclusive.
    X,
}

impl LockMode {
    /// Returns whether two lockers cannot hold the same lock in these modes.
    #[must_use]
    pub(crate) fn conflicts_with(self, other: Self) -> bool {
        self == Self::X || other == Self::X
    }
}

impl fmt::Display for LockMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl std::str::FromStr for LockMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "S" | "s" => Ok(Self::S),
            "X" | "x" => Ok(Self::X),
            _ => Err(format!("`{text}` is not a lock mode: use S or X")),
        }
    }
}

/// A lock to acquire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockSpec {
    /// The name of the lock.
    pub name: Name,
    /// The requested mode.
    pub mode: LockMode,
}

impl LockSpec {
    /// Creates a spec for `name` in `mode`.
    #[must_use]
    pub fn new(name: impl Into<Name>, mode: LockMode) -> Self {
        Self { name: name.into(), mode }
    }
}

/// The maximum length of a lease, a wait or a lock delay.
pub const MAX_DURATION: Duration = Duration::from_secs(3_600);

/// The maximum number of lockers in a table.
pub const MAX_LOCKERS: usize = 131_072;

/// The maximum number of holders and waiters in a table, summed over all locks.
pub const MAX_ENTRIES: usize = 1 << 20;

/// The maximum number of edges in the report of a deadlock.
pub const MAX_REPORTED_EDGES: usize = 64;

/// The locking protocol that a locker follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Discipline {
    /// For sessions: acquires and releases in any order. The victim of a detected deadlock keeps
    /// its locks; only its request fails.
    Unrestricted,
    /// For transactions: two-phase locking (Eswaran et al., 1976), with no acquire after the first
    /// release. A deadlock victim loses all its locks.
    TwoPhase,
}

/// The options of a new locker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockerOptions {
    /// The locking protocol.
    pub discipline: Discipline,
    /// The time without a renewal after which the locker loses its locks. `None` never expires.
    pub lease: Option<Duration>,
    /// The time for which the locks stay blocked after the lease expires (Chubby, section 2.4).
    ///
    /// Protects resources that cannot check tokens. Should cover the locker's last writes in flight.
    pub lock_delay: Duration,
}

impl LockerOptions {
    /// The options of a transaction: two-phase locking without a lease.
    pub const TRANSACTION: Self =
        Self { discipline: Discipline::TwoPhase, lease: None, lock_delay: Duration::ZERO };

    /// Returns the options of a session with this lease and no lock delay.
    #[must_use]
    pub const fn session(lease: Duration) -> Self {
        Self {
            discipline: Discipline::Unrestricted,
            lease: Some(lease),
            lock_delay: Duration::ZERO,
        }
    }

    fn validate(&self) -> Result<(), InvalidCommand> {
        let is_lease_valid =
            self.lease.is_none_or(|lease| !lease.is_zero() && lease <= MAX_DURATION);
        if !is_lease_valid || self.lock_delay > MAX_DURATION {
            return Err(InvalidCommand::Duration);
        }
        Ok(())
    }
}

/// The behavior of a request that cannot be granted immediately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaitPolicy {
    /// Fail immediately. Under wound-wait, this does not abort a younger holder.
    NoWait,
    /// Wait for at most this time.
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

/// A request to acquire a set of locks atomically. Cancels the locker's previous request if that is
/// still waiting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acquire {
    /// The id of the request. A retry uses the same id.
    pub request_id: LockRequestId,
    /// The locks to acquire. A lock that the locker already holds is upgraded if necessary.
    pub specs: Vec<LockSpec>,
    /// The behavior on a conflict.
    pub wait_policy: WaitPolicy,
}

impl Acquire {
    /// Checks that the request names 1 to `max_locks` distinct locks, and does not wait too long.
    fn validate(&self, max_locks: usize) -> Result<(), InvalidCommand> {
        if self.specs.is_empty() || self.specs.len() > max_locks {
            return Err(InvalidCommand::LockList);
        }
        if !self.specs.iter().all(|spec| spec.name.is_valid()) {
            return Err(InvalidCommand::Name);
        }

        let mut names: Vec<_> = self.specs.iter().map(|spec| &spec.name).collect();
        names.sort_unstable();
        let has_duplicate = names.windows(2).any(|pair| pair[0] == pair[1]);
        if has_duplicate {
            return Err(InvalidCommand::LockList);
        }

        if self.wait_policy.timeout() > MAX_DURATION {
            return Err(InvalidCommand::Duration);
        }
        Ok(())
    }
}

/// A request to release one lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The id of the request. A retry uses the same id.
    pub request_id: LockRequestId,
    /// The lock to release.
    pub name: Name,
    /// If set, the lock is released only if it is held with this token.
    pub token: Option<Token>,
}

/// The reason for cancelling a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CancelReason {
    /// The locker withdraws it. If it has been granted meanwhile, the grant is undone.
    Requested,
    /// The request's wait timeout has elapsed.
    TimedOut,
}

/// A change to the table. Timeouts are commands too, so the sequence of commands determines the
/// state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Opens a session. The table assigns its id and start timestamp.
    Open {
        /// The session's options.
        options: LockerOptions,
        /// A random number, which becomes part of the id.
        nonce: u64,
    },
    /// Adds a locker whose id and start timestamp the caller chooses. Does nothing if the locker
    /// exists.
    ///
    /// The table does not remember closed lockers, so the caller must never register one again.
    Register {
        /// The new locker.
        locker: Locker,
        /// The start timestamp, which determines the locker's priority.
        start_ts: StartTimestamp,
        /// The locker's options.
        options: LockerOptions,
    },
    /// Acquires locks.
    Acquire(Acquire),
    /// Releases a lock.
    Release(Release),
    /// Cancels an acquire request.
    Cancel {
        /// The request to cancel.
        request_id: LockRequestId,
        /// The reason, which determines whether a grant is undone.
        reason: CancelReason,
    },
    /// Marks a transaction as prepared: it has voted to commit. From then on the deadlock policy
    /// cannot abort it, and its lease cannot expire.
    Prepare(Locker),
    /// Removes a locker and releases all its locks.
    Close(Locker),
    /// Expires the leases of these lockers in one step, so that no freed lock is granted to one of
    /// them.
    Expire(Vec<Locker>),
    /// Ends the lock delay of an expired locker and releases its locks.
    EndLockDelay(Locker),
    /// Breaks every waits-for cycle through this locker by refusing the cycle's youngest member.
    BreakDeadlocks(Locker),
}

impl Command {
    /// Checks the service's limits that do not depend on the table's state.
    ///
    /// # Errors
    ///
    /// The limit that the command exceeds.
    pub fn validate(&self) -> Result<(), InvalidCommand> {
        self.validate_with(MAX_LOCKS_PER_REQUEST)
    }

    /// Like [`validate`](Self::validate), for requests of up to `max_locks` locks.
    pub(crate) fn validate_with(&self, max_locks: usize) -> Result<(), InvalidCommand> {
        match self {
            Self::Open { options, .. } | Self::Register { options, .. } => options.validate(),
            Self::Acquire(acquire) => acquire.validate(max_locks),
            Self::Release(release) if !release.name.is_valid() => Err(InvalidCommand::Name),
            _ => Ok(()),
        }
    }
}

/// One lock of a granted request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The name of the lock.
    pub name: Name,
    /// The mode now held. May be stronger than requested if the locker already held the lock.
    pub mode: LockMode,
    /// The fencing token, if the table issues tokens.
    pub token: Option<Token>,
}

/// An edge of the waits-for graph: `waiter` requests `name`, and `blocker` holds that lock or is
/// ahead in its queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitEdge {
    /// The waiting request.
    pub waiter: LockRequestId,
    /// The contended lock.
    pub name: Name,
    /// The mode that the waiter requests.
    pub requested_mode: LockMode,
    /// The conflicting locker.
    pub blocker: Locker,
    /// The mode that the blocker holds or requests.
    pub blocker_mode: LockMode,
    /// Whether the blocker holds the lock, rather than preceding the waiter in the queue.
    pub is_holder: bool,
}

impl fmt::Display for WaitEdge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { waiter, name, requested_mode, blocker, blocker_mode, is_holder } = self;
        let relation = if *is_holder { "held" } else { "requested earlier" };
        write!(
            f,
            "{waiter} requests `{name}` in {requested_mode}, {relation} in {blocker_mode} by \
             {blocker}"
        )
    }
}

/// The reason why a request failed or a locker lost its locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// A [`WaitPolicy::NoWait`] request conflicts with a holder or a queued request.
    #[error("`{name}` is held or requested by {by}")]
    Conflict {
        /// The contended lock.
        name: Name,
        /// The conflicting locker.
        by: Locker,
    },
    /// A [`WaitPolicy::NoWait`] request conflicts with an expired locker whose lock delay is not
    /// over. For the empty name, see [`IN_GRACE_PERIOD`](crate::IN_GRACE_PERIOD).
    #[error("{}", describe_delay(.0))]
    LockDelay(Name),
    /// Under wait-die, the request would have to wait for an older locker.
    #[error("`{name}` is held or requested by the older locker {by}")]
    Died {
        /// The contended lock.
        name: Name,
        /// The older locker.
        by: Locker,
    },
    /// Under wound-wait, an older locker requested a conflicting lock. This locker has lost all its
    /// locks.
    #[error("wounded by the older locker {by}, which requested `{name}`")]
    Wounded {
        /// The contended lock.
        name: Name,
        /// The older locker.
        by: Locker,
    },
    /// The locker was the youngest member of this waits-for cycle.
    #[error("deadlock: {}", format_cycle(.0))]
    Deadlock(Vec<WaitEdge>),
    /// The wait timeout elapsed before the request could be granted.
    #[error("timed out waiting for the lock")]
    TimedOut,
    /// The locker cancelled the request, made a newer one, or was closed.
    #[error("the request was cancelled")]
    Cancelled,
    /// The locker has expired, was closed or never existed. It holds no locks.
    #[error("session {0} has expired or was closed: open a new session")]
    UnknownLocker(Locker),
    /// The locker has made a newer request. This copy of an older one is not applied.
    #[error("request {0} is outdated: its locker has made a newer one")]
    StaleRequest(LockRequestId),
    /// A transaction requested a lock after a release (the shrinking phase of two-phase locking),
    /// which aborts it, or after it was prepared, which does not.
    #[error("two-phase locking: {0} cannot acquire locks after a release or prepare")]
    Shrinking(Locker),
    /// The locker cannot be prepared while this request waits.
    #[error("request {0} is still waiting")]
    StillWaiting(LockRequestId),
    /// A release failed: the locker does not hold the lock with that token, or is prepared.
    #[error("cannot release `{0}`: not held by this locker, or held with another token")]
    NotHeld(Name),
    /// The command failed validation and was not applied.
    #[error("{0}")]
    Invalid(InvalidCommand),
    /// The table has reached a size limit.
    #[error("too many {0}: try again later")]
    TableFull(TableLimit),
}

impl Refusal {
    /// Returns the bytes of the names and edges that it contains.
    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::Conflict { name, .. }
            | Self::Died { name, .. }
            | Self::Wounded { name, .. }
            | Self::LockDelay(name)
            | Self::NotHeld(name) => name.0.len(),
            Self::Deadlock(edges) => {
                edges.iter().map(|edge| size_of::<WaitEdge>() + edge.name.0.len()).sum()
            }
            _ => 0,
        }
    }
}

fn describe_delay(name: &Name) -> String {
    if name.is_valid() {
        return format!(
            "`{name}` is in its lock-delay period: the previous locker's lease expired"
        );
    }
    "the lock service was recovered, and grants nothing until all earlier leases have run out"
        .to_owned()
}

fn format_cycle(edges: &[WaitEdge]) -> String {
    edges.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// The part of a command that failed validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum InvalidCommand {
    /// A name is empty or longer than [`MAX_NAME_LEN`].
    #[error("a lock name must have 1 to 1024 bytes")]
    Name,
    /// A request has no locks, too many, or a duplicate.
    #[error("a request must name 1 to 1024 distinct locks")]
    LockList,
    /// A lease is zero, or a lease, wait or lock delay exceeds [`MAX_DURATION`].
    #[error("a lease, wait or lock delay may last up to one hour, and a lease must not be zero")]
    Duration,
}

/// The size limit that a table has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TableLimit {
    /// See [`MAX_LOCKERS`].
    #[error("sessions")]
    Lockers,
    /// See [`MAX_ENTRIES`].
    #[error("locks")]
    Entries,
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// A session with this id was opened.
    Opened(Locker),
    /// The locker now holds all requested locks.
    Granted(Vec<Grant>),
    /// The request is queued. A later [`LockEvent`] reports its outcome.
    Waiting,
    /// The command was applied and has no result.
    Done,
    /// The command was refused.
    Refused(Refusal),
}

/// A side effect of a command on a queued request or on a locker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockEvent {
    /// A queued request was granted all its locks.
    Granted(LockRequestId, Vec<Grant>),
    /// A queued request was refused and has left the queues.
    Refused(LockRequestId, Refusal),
    /// A locker was aborted or has expired, and holds no locks any more.
    LocksLost(Locker, Refusal),
}

impl LockEvent {
    pub(crate) fn locker(&self) -> Locker {
        match self {
            Self::Granted(request_id, _) | Self::Refused(request_id, _) => request_id.locker,
            Self::LocksLost(locker, _) => *locker,
        }
    }
}
