//! One place in the stream that a primary sends its backup, and that both write to their logs.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::{Command, MAX_KEY, MAX_VALUE, Response, SeqNum, SessionId};

/// The size at which a chunk of keys is full. Its last pair may exceed the limit.
pub const MAX_CHUNK_BYTES: usize = 128 << 10;
/// The maximum number of sessions in a chunk.
pub const MAX_CHUNK_ROWS: usize = 2_048;
/// An upper bound on the encoding overhead of a key/value pair, in bytes.
pub const PAIR_OVERHEAD: usize = 16;
/// An upper bound on the encoding overhead of an item or session row, in bytes.
pub const ITEM_OVERHEAD: usize = 48;
/// The largest counter value accepted from a peer. Leaves enough headroom to rule out overflow.
const MAX_CLOCK: u64 = u64::MAX / 2;

/// A position in the replication stream of one view, starting at 1.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position(pub u64);

/// An element of the replication stream and of the log: an operation or a chunk of the state.
///
/// Each chunk is read from the live state at its position. A receiver that applies the items in
/// order therefore always matches the sender on the range that the chunks have covered.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Item {
    /// A no-op. Its acknowledgment proves that the backup was still in the view.
    Probe,
    /// Opens the next session.
    OpenSession {
        /// The least recently used session, if the table is full.
        evict: Option<SessionId>,
    },
    /// Applies a command that is not a duplicate.
    Apply {
        /// The client's session.
        session: SessionId,
        /// The sequence number within the session.
        seq: SeqNum,
        /// The command.
        command: Command,
    },
    /// Starts a state transfer or checkpoint.
    Begin {
        /// The number of sessions opened so far.
        sessions_opened: u64,
        /// The session table's logical clock.
        clock: u64,
    },
    /// A chunk of keys that starts where the previous chunk ended.
    Keys {
        /// The key/value pairs, in key order.
        pairs: Vec<(Bytes, Bytes)>,
        /// The exclusive upper bound; `None` in the last chunk of keys.
        up_to: Option<Bytes>,
    },
    /// A chunk of sessions that starts where the previous chunk ended. Sessions follow all keys.
    Sessions {
        /// The sessions, in id order.
        rows: Vec<SessionRow>,
        /// The exclusive upper bound; `None` in the last chunk, which completes the state.
        up_to: Option<SessionId>,
    },
}

/// One entry of the session table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionRow {
    /// The session id.
    pub session: SessionId,
    /// The latest applied sequence number; 0 before the first command.
    pub seq: SeqNum,
    /// The response to that command.
    pub response: Response,
    /// The table's logical clock at the session's last use.
    pub last_used: u64,
}

impl Item {
    /// Returns the approximate size in bytes, encoded or in memory.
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

    /// Returns whether this is part of a state transfer rather than an operation.
    #[must_use]
    pub fn is_chunk(&self) -> bool {
        matches!(self, Self::Begin { .. } | Self::Keys { .. } | Self::Sessions { .. })
    }

    /// Returns whether this is a probe, which need not be logged.
    #[must_use]
    pub fn is_probe(&self) -> bool {
        matches!(self, Self::Probe)
    }

    /// Returns whether the item respects all limits. Items from a correct primary always do.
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
