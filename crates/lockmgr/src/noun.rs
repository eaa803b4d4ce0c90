//! The nouns: what is locked, who locks it, and by what numbers both are told apart.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A name is at most so long (bytes).
pub const MAX_NAME_LEN: usize = 1 << 10;

/// One request wants at most so many names.
pub const MAX_LOCKS_PER_REQUEST: usize = 1_024;

/// What is locked: any bytes. The table knows nothing of what they mean, and a name that nobody
/// holds or waits for takes no room.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Name(pub Bytes);

impl Name {
    /// Whether it can be locked: it says something, and is not too long.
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

/// Who locks. A session of the lock service is number 0 of its client; a transaction is named by
/// its client and its number there. The same owner never comes back: what expired or left must
/// not be taken for somebody new.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Owner {
    /// Whose it is.
    pub client: u64,
    /// Which one of that client's.
    pub number: u64,
}

impl Owner {
    /// The session of this number.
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

/// How old an owner is: the smaller, the older. A transaction that is tried again keeps it, so
/// that it is the oldest one day. Equals are told apart by their owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StartTimestamp(pub u64);

/// The number of a request. Each request of an owner has a larger one than the last, starting at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SeqNum(pub u64);

/// One request of one owner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// Whose.
    pub owner: Owner,
    /// Which.
    pub seq: SeqNum,
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.owner, self.seq.0)
    }
}

protocol::debug_as_display!(RequestId);

/// The fencing token of a grant: each is larger than all that the table gave before, over all
/// names and all lives. A resource that refuses tokens smaller than the largest it has seen is
/// safe from an owner that was taken for dead (Burrows, *The Chubby lock service*, 2.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Token(pub u64);

/// How a name is held or requested. `X` is the stronger mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Mode {
    /// Shared with other readers.
    S,
    /// Exclusive.
    X,
}

impl Mode {
    /// Whether two owners cannot hold one name in these modes.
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
            _ => Err(format!("`{text}` is not a lock mode: give S or X")),
        }
    }
}

/// A name, and how it is wanted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockSpec {
    /// What.
    pub name: Name,
    /// How.
    pub mode: Mode,
}

impl LockSpec {
    /// This name in this mode.
    #[must_use]
    pub fn new(name: impl Into<Name>, mode: Mode) -> Self {
        Self { name: name.into(), mode }
    }
}
