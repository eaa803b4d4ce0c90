//! The nouns: what is locked, who locks it, and by what numbers both are told apart.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The maximum length of a lock name, in bytes.
pub const MAX_NAME_LEN: usize = 1 << 10;

/// The maximum number of locks in one request.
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

/// The id of a session or transaction. Never reused, so a late request cannot affect a new owner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Owner {
    /// The session id, or the id of the transaction's client.
    pub client: u64,
    /// The transaction's number within its client, or 0 for a session.
    pub number: u64,
}

impl Owner {
    /// Returns the owner for a session id.
    #[must_use]
    pub const fn session(client: u64) -> Self {
        Self { client, number: 0 }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number {
            0 => write!(f, "{}", self.client),
            number => write!(f, "{}.{number}", self.client),
        }
    }
}

protocol::debug_as_display!(Owner);

/// The start timestamp of an owner. Smaller is older, and owner ids break ties.
///
/// A retried transaction keeps its timestamp, so it eventually becomes the oldest and cannot
/// starve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StartTimestamp(pub u64);

/// The sequence number of a request. Starts at 1 and increases with each request of an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SeqNum(pub u64);

/// The id of a request, displayed as `owner#seq`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// The requesting owner.
    pub owner: Owner,
    /// The sequence number within that owner.
    pub seq: SeqNum,
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.owner, self.seq.0)
    }
}

protocol::debug_as_display!(RequestId);

/// The fencing token of a grant. Tokens increase across all names, and in the service also across
/// restarts.
///
/// A resource that rejects tokens below the largest it has seen is safe from owners whose lease has
/// expired (Burrows, *The Chubby lock service*, section 2.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Token(pub u64);

/// A lock mode. `X` is stronger than `S`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Mode {
    /// Shared with other readers.
    S,
    /// Exclusive.
    X,
}

impl Mode {
    /// Returns whether two owners cannot hold the same lock in these modes.
    #[must_use]
    pub fn conflicts_with(self, other: Self) -> bool {
        self == Self::X || other == Self::X
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl std::str::FromStr for Mode {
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
    pub mode: Mode,
}

impl LockSpec {
    /// Creates a spec for `name` in `mode`.
    #[must_use]
    pub fn new(name: impl Into<Name>, mode: Mode) -> Self {
        Self { name: name.into(), mode }
    }
}
