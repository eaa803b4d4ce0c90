//! Slots, ballots and values.

use std::{borrow::Cow, cmp::Ordering, fmt, slice, sync::Arc};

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
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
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

/// Compares both fields as one number, which is faster than the derived order.
impl Ord for Ballot {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let key = |ballot: &Self| u128::from(ballot.round) << 64 | u128::from(ballot.node.0);
        key(self).cmp(&key(other))
    }
}

impl PartialOrd for Ballot {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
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
///
/// A node clones and moves each value several times, so the bytes are behind a single pointer.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Value {
    /// A placeholder with which a new leader fills a gap in the log.
    Noop,
    /// Application data: the value of a `Start` request, or a [batch](crate::core::batch) of commands.
    Data(Arc<Bytes>),
    /// A single command. It is not copied into a batch, so the log keeps the caller's whole buffer.
    Command(Arc<Bytes>),
}

impl Value {
    /// Creates a [`Value::Data`].
    pub fn data(bytes: impl Into<Bytes>) -> Self {
        Self::Data(Arc::new(bytes.into()))
    }

    /// Returns the bytes. A no-op has none.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Noop => &[],
            Self::Data(bytes) | Self::Command(bytes) => bytes,
        }
    }

    /// Returns the commands in a slot of a log without copying them, or `None` for a malformed batch.
    #[must_use]
    pub fn commands(&self) -> Option<Cow<'_, [Bytes]>> {
        match self {
            Self::Noop => Some(Cow::Borrowed(&[])),
            Self::Data(batch) => super::batch::unpack(batch).map(Cow::Owned),
            Self::Command(command) => Some(Cow::Borrowed(slice::from_ref(command))),
        }
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.as_bytes().len()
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
            _ => match (self.len() <= 64).then(|| self.commands()).flatten() {
                Some(commands) => f.debug_list().entries(commands.iter()).finish(),
                None => write!(f, "<{} bytes>", self.len()),
            },
        }
    }
}
