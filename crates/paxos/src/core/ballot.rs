//! Slots, ballots and values.

use std::fmt;

use bytes::Bytes;
use protocol::NodeId;
use serde::{Deserialize, Serialize};

/// The number of a Paxos instance, starting at 0. Each slot is decided independently.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slot(pub u64);

impl Slot {
    /// The highest valid slot. It is far enough below `u64::MAX` that increments cannot overflow.
    pub const MAX: Self = Self(1 << 62);

    /// Returns the following slot.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

protocol::debug_as_display!(Slot);
protocol::display_newtype!(Slot, "{}");

/// A proposal number (*Paxos Made Simple*, section 2.2), ordered by round and then by node.
///
/// Two nodes never share a ballot. A node never reuses one, even after a restart, because its own
/// promise is durable before it sends `Prepare`.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// The round. A candidate picks one above every round it has seen.
    pub round: u64,
    /// The node that owns this ballot.
    pub node: NodeId,
}

impl Ballot {
    /// A ballot lower than any that a candidate uses.
    pub const NONE: Self = Self { round: 0, node: NodeId(0) };
}

impl fmt::Debug for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.round, self.node.0)
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.round, self.node.0)
    }
}

/// The value of a slot.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Value {
    /// A placeholder with which a new leader fills a gap in the log.
    Noop,
    /// Application data: the value of a `Start` request, or a [batch](crate::core::batch) of commands.
    Data(Bytes),
}

impl Value {
    /// Returns the size in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Self::Noop => 0,
            Self::Data(bytes) => bytes.len(),
        }
    }

    /// Compares like `==`, but skips the bytes if both values share a buffer, as copies of a
    /// leader's own proposal do.
    pub(crate) fn fast_eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Data(left), Self::Data(right)) => {
                (left.as_ptr(), left.len()) == (right.as_ptr(), right.len()) || left == right
            }
            _ => self == other,
        }
    }

    /// Returns whether the value has no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Prints short values as text, short batches as lists, and anything else as its size.
impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Noop => write!(f, "no-op"),
            Self::Data(bytes) if bytes.len() <= 24 && bytes.iter().all(u8::is_ascii_graphic) => {
                write!(f, "{:?}", String::from_utf8_lossy(bytes))
            }
            Self::Data(bytes) if bytes.len() <= 64 => match crate::core::batch::unpack(bytes) {
                Some(commands) => f.debug_list().entries(commands).finish(),
                None => write!(f, "<{} bytes>", bytes.len()),
            },
            Self::Data(bytes) => write!(f, "<{} bytes>", bytes.len()),
        }
    }
}
