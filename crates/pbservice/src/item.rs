//! One place in the stream that a primary sends its backup, and that both write to their logs.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::{Command, MAX_KEY, MAX_VALUE, Response, SeqNum, SessionId};

/// Bytes of keys and values from which on a piece is full; one pair more may stand in it.
pub const MAX_CHUNK_BYTES: usize = 128 << 10;
/// Rows of sessions in one piece.
pub const MAX_CHUNK_ROWS: usize = 2_048;
/// What a pair costs beside its bytes, in bytes: an upper bound.
pub const PAIR_OVERHEAD: usize = 16;
/// What an item or a row costs beside the bytes it carries, in bytes: an upper bound.
pub const ITEM_OVERHEAD: usize = 48;
/// A store that was used so often is a lie: the half of what the counter can count.
const MAX_CLOCK: u64 = u64::MAX / 2;

/// A place in the stream of one view, counted from 1. Zero is before the first.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position(pub u64);

/// What stands at one place of the stream.
///
/// The state travels in the same stream as the operations, in pieces. Each piece is cut from the
/// live state at its place, so whoever applies the items in order has, at every place, exactly the
/// part of the sender's state that the pieces so far have covered.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Item {
    /// Nothing. Whoever has it had not left the view when it came.
    Probe,
    /// A session begins; this one, the least recently used, makes room for it.
    OpenSession {
        /// Forgotten from here on.
        evict: Option<SessionId>,
    },
    /// A request that was not done before.
    Apply {
        /// Whose.
        session: SessionId,
        /// Which of his.
        seq: SeqNum,
        /// What he wants.
        command: Command,
    },
    /// The state begins anew: nothing is covered, and these are its counters.
    Begin {
        /// Sessions opened so far.
        sessions_opened: u64,
        /// Requests and openings so far.
        clock: u64,
    },
    /// All keys from where the last piece ended up to a bound.
    Keys {
        /// In order.
        pairs: Vec<(Bytes, Bytes)>,
        /// Every key below it is covered now; `None`: every key.
        up_to: Option<Bytes>,
    },
    /// All sessions from where the last piece ended up to a bound. They come behind the keys.
    Sessions {
        /// In order.
        rows: Vec<SessionRow>,
        /// Every session below it is covered now; `None`: the state is whole.
        up_to: Option<SessionId>,
    },
}

/// What is remembered of one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionRow {
    /// Whose.
    pub session: SessionId,
    /// His latest request; 0 before the first.
    pub seq: SeqNum,
    /// What came of it.
    pub response: Response,
    /// When he last did something, in uses of the whole store.
    pub last_used: u64,
}

impl Item {
    /// About how many bytes it takes, in a frame or in memory.
    #[must_use]
    pub fn size(&self) -> usize {
        ITEM_OVERHEAD
            + match self {
                Self::Probe | Self::OpenSession { .. } | Self::Begin { .. } => 0,
                Self::Apply { command, .. } => command.size(),
                Self::Keys { pairs, .. } => {
                    pairs.iter().map(|(key, value)| key.len() + value.len() + PAIR_OVERHEAD).sum()
                }
                Self::Sessions { rows, .. } => rows.len() * ITEM_OVERHEAD,
            }
    }

    /// Whether it carries a part of the state rather than an operation.
    #[must_use]
    pub fn is_chunk(&self) -> bool {
        matches!(self, Self::Begin { .. } | Self::Keys { .. } | Self::Sessions { .. })
    }

    /// Whether it changes nothing that must be remembered.
    #[must_use]
    pub fn is_probe(&self) -> bool {
        matches!(self, Self::Probe)
    }

    /// Whether every part of it is within its limit: what a primary sends always is.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        match self {
            Self::Probe | Self::OpenSession { .. } => true,
            Self::Apply { command, .. } => command.is_within_limits(),
            Self::Begin { sessions_opened, clock } => sessions_opened.max(clock) <= &MAX_CLOCK,
            Self::Keys { pairs, up_to } => {
                let cost = |(key, value): &(Bytes, Bytes)| key.len() + value.len() + PAIR_OVERHEAD;
                let before_last: usize = pairs.iter().rev().skip(1).map(cost).sum();
                let pair_fits = |(key, value): &(Bytes, Bytes)| {
                    key.len() <= MAX_KEY && value.len() <= MAX_VALUE
                };
                let bound_fits = up_to.as_ref().is_none_or(|key| key.len() <= MAX_KEY);
                bound_fits && before_last < MAX_CHUNK_BYTES && pairs.iter().all(pair_fits)
            }
            Self::Sessions { rows, .. } => {
                rows.len() <= MAX_CHUNK_ROWS && rows.iter().all(|row| row.last_used <= MAX_CLOCK)
            }
        }
    }
}
