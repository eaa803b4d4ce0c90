//! The replicated state (keys and sessions) and its transfer in chunks.
//!
//! The primary keeps applying operations during a transfer, so its chunks show the state at different
//! times. Chunks and operations travel in one ordered stream, and the backup applies an operation only
//! to the part of the state that it has received. Suppose that the backup has the keys below `m`. It
//! applies an append to `c`, because no later chunk contains `c`. It skips an append to `x`, because
//! the chunk with `x` is read later and includes that append. After the last chunk, the states are
//! equal.
//!
//! A checkpoint in the log consists of the same chunks, and is replayed by the same rule.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
};

use bytes::{Bytes, BytesMut};
use protocol::SeqNum;

use crate::{
    message::{
        Command, ITEM_OVERHEAD, MAX_CHUNK_BYTES, MAX_CHUNK_ROWS, MAX_VALUE, PAIR_OVERHEAD,
        Response, SessionId, StreamItem,
    },
    sessions::{RequestStatus, SessionTable},
};

/// The part of the state that a transfer has covered. Keys are sent first, then sessions, each in
/// order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TransferProgress {
    /// The keys below this one.
    Keys(Bytes),
    /// All keys, and the sessions below this one.
    Sessions(SessionId),
    /// All keys and sessions.
    Complete,
}

impl TransferProgress {
    /// Returns the progress before the first chunk.
    #[must_use]
    pub const fn start() -> Self {
        Self::Keys(Bytes::new())
    }

    /// Returns the progress after `item`, or `None` if it is a chunk that does not continue the
    /// transfer.
    #[must_use]
    pub fn advance(self, item: &StreamItem) -> Option<Self> {
        match item {
            StreamItem::Probe | StreamItem::OpenSession { .. } | StreamItem::Apply { .. } => {
                Some(self)
            }
            // Valid only as the first item of a stream.
            StreamItem::Begin { .. } => None,
            StreamItem::Keys { pairs, up_to } => {
                let Self::Keys(from) = self else { return None };
                let keys = pairs.iter().map(|(key, _)| key);
                if !is_ascending_within(&from, keys, up_to.as_ref()) {
                    return None;
                }
                Some(Self::after_keys(up_to.clone()))
            }
            StreamItem::Sessions { rows, up_to } => {
                let Self::Sessions(from) = self else { return None };
                let sessions = rows.iter().map(|row| &row.session);
                if !is_ascending_within(&from, sessions, up_to.as_ref()) {
                    return None;
                }
                Some(Self::after_sessions(*up_to))
            }
        }
    }

    /// Returns the progress after a chunk of keys with the upper bound `up_to`.
    fn after_keys(up_to: Option<Bytes>) -> Self {
        match up_to {
            Some(key) => Self::Keys(key),
            None => Self::Sessions(SessionId::lowest(0)),
        }
    }

    /// Returns the progress after a chunk of sessions with the upper bound `up_to`.
    fn after_sessions(up_to: Option<SessionId>) -> Self {
        match up_to {
            Some(session) => Self::Sessions(session),
            None => Self::Complete,
        }
    }

    fn covers_key(&self, key: &Bytes) -> bool {
        match self {
            Self::Keys(up_to) => key < up_to,
            Self::Sessions(_) | Self::Complete => true,
        }
    }

    fn covers_session(&self, session: SessionId) -> bool {
        match self {
            Self::Keys(_) => false,
            Self::Sessions(up_to) => session < *up_to,
            Self::Complete => true,
        }
    }
}

/// Returns whether `from..up_to` is non-empty and `values` are strictly ascending within it.
fn is_ascending_within<'a, T: Ord + 'a>(
    from: &T,
    values: impl Iterator<Item = &'a T> + Clone,
    up_to: Option<&T>,
) -> bool {
    let starts_in_range = values.clone().next().is_none_or(|first| first >= from);
    let ends_in_range = up_to
        .is_none_or(|up_to| up_to > from && values.clone().last().is_none_or(|last| last < up_to));
    starts_in_range && ends_in_range && values.is_sorted_by(|previous, next| previous < next)
}

/// The result of [`State::apply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyOutcome {
    /// A session was opened.
    SessionOpened(SessionId),
    /// A command was applied.
    Applied(Response),
    /// The item was a probe, a chunk, or a command for a key that the transfer has not reached.
    NoResponse,
}

/// A server's keys and sessions. Incomplete during a transfer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    values: BTreeMap<Bytes, Bytes>,
    sessions: SessionTable,
    progress: TransferProgress,
    /// The total size of keys and values.
    bytes: usize,
}

impl State {
    /// Returns the state of a server that has received no chunk yet.
    #[must_use]
    pub fn missing() -> Self {
        Self {
            values: BTreeMap::new(),
            sessions: SessionTable::default(),
            progress: TransferProgress::start(),
            bytes: 0,
        }
    }

    /// Returns the complete state of a new store.
    #[must_use]
    pub fn empty() -> Self {
        Self { progress: TransferProgress::Complete, ..Self::missing() }
    }

    /// Returns whether no operation was ever applied.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.values.is_empty() && self.sessions.sessions_opened() == 0 && self.sessions.clock() == 0
    }

    /// Returns whether all keys and sessions are present.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.progress == TransferProgress::Complete
    }

    /// Returns the part of the state that is present.
    #[must_use]
    pub fn progress(&self) -> &TransferProgress {
        &self.progress
    }

    /// Returns the value of `key`.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.values.get(key)
    }

    /// Iterates over the key/value pairs in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.values.iter()
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.values.len()
    }

    /// Returns whether there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns the total size of keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the approximate size of a full transfer or checkpoint.
    #[must_use]
    pub fn transfer_bytes(&self) -> usize {
        self.bytes + PAIR_OVERHEAD * self.values.len() + ITEM_OVERHEAD * self.sessions.len()
    }

    /// Returns the session table.
    #[must_use]
    pub fn sessions(&self) -> &SessionTable {
        &self.sessions
    }

    /// Returns a hash of the keys, values and sessions, comparable between servers of the same
    /// build. Reads the entire state, so it is meant for tests.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }

    /// See [`SessionTable::classify`].
    #[must_use]
    pub fn classify(&self, session: SessionId, seq: SeqNum) -> RequestStatus {
        self.sessions.classify(session, seq)
    }

    /// Applies the next item of a stream or log.
    ///
    /// During a transfer, an operation affects only the keys and sessions that the chunks have
    /// covered so far. Its other effects arrive in a later chunk.
    pub fn apply(&mut self, item: &StreamItem) -> ApplyOutcome {
        match item {
            StreamItem::Probe => ApplyOutcome::NoResponse,
            StreamItem::OpenSession { nonce, evict } => {
                let progress = &self.progress;
                let session =
                    self.sessions.open(*nonce, *evict, |session| progress.covers_session(session));
                ApplyOutcome::SessionOpened(session)
            }
            StreamItem::Apply { session, seq, command } => {
                // The clock advances even for a skipped command, to stay equal to the sender's.
                let last_used = self.sessions.tick();
                if !self.progress.covers_key(command.key()) {
                    return ApplyOutcome::NoResponse;
                }

                let response = self.execute(command);
                if self.progress.covers_session(*session) {
                    self.sessions.record(*session, *seq, response, last_used);
                }
                ApplyOutcome::Applied(response)
            }
            // Log replay encounters checkpoint chunks, which a complete state does not need.
            StreamItem::Begin { .. } | StreamItem::Keys { .. } | StreamItem::Sessions { .. }
                if self.is_complete() =>
            {
                ApplyOutcome::NoResponse
            }
            StreamItem::Begin { sessions_opened, clock } => {
                *self = Self {
                    sessions: SessionTable::with_counters(*sessions_opened, *clock),
                    ..Self::missing()
                };
                ApplyOutcome::NoResponse
            }
            StreamItem::Keys { pairs, up_to } => {
                for (key, value) in pairs {
                    self.set(key, value);
                }
                self.progress = TransferProgress::after_keys(up_to.clone());
                ApplyOutcome::NoResponse
            }
            StreamItem::Sessions { rows, up_to } => {
                for row in rows {
                    self.sessions.insert(*row);
                }
                self.progress = TransferProgress::after_sessions(*up_to);
                ApplyOutcome::NoResponse
            }
        }
    }

    /// Returns the first item of a transfer or checkpoint.
    #[must_use]
    pub fn begin_transfer(&self) -> StreamItem {
        StreamItem::Begin {
            sessions_opened: self.sessions.sessions_opened(),
            clock: self.sessions.clock(),
        }
    }

    /// Returns the chunk that follows `progress`, and the new progress.
    ///
    /// The receiver must apply it after all operations applied here so far, and before any later
    /// one.
    #[must_use]
    pub fn next_chunk(&self, progress: &TransferProgress) -> (StreamItem, TransferProgress) {
        self.next_chunk_with_limits(progress, MAX_CHUNK_BYTES, MAX_CHUNK_ROWS)
    }

    /// Like [`next_chunk`](Self::next_chunk), with explicit size limits.
    pub(crate) fn next_chunk_with_limits(
        &self,
        progress: &TransferProgress,
        max_bytes: usize,
        max_rows: usize,
    ) -> (StreamItem, TransferProgress) {
        match progress {
            TransferProgress::Keys(from) => {
                let (pairs, up_to) = self.pairs_from(from, max_bytes);
                let next = TransferProgress::after_keys(up_to.clone());
                (StreamItem::Keys { pairs, up_to }, next)
            }
            TransferProgress::Sessions(from) => {
                let (rows, up_to) = self.sessions.rows_from(*from, max_rows);
                let next = TransferProgress::after_sessions(up_to);
                (StreamItem::Sessions { rows, up_to }, next)
            }
            TransferProgress::Complete => (StreamItem::Probe, TransferProgress::Complete),
        }
    }

    /// Returns about `max_bytes` of pairs starting at `from`, and the next key.
    fn pairs_from(&self, from: &Bytes, max_bytes: usize) -> (Vec<(Bytes, Bytes)>, Option<Bytes>) {
        let mut pairs = Vec::new();
        let mut bytes = 0;
        for (key, value) in self.values.range::<Bytes, _>(from..) {
            if bytes >= max_bytes {
                return (pairs, Some(key.clone()));
            }
            bytes += key.len() + value.len() + PAIR_OVERHEAD;
            pairs.push((key.clone(), value.clone()));
        }
        (pairs, None)
    }

    /// Frees up to `count` keys of a state that is no longer needed. Returns the rest, if any.
    pub(crate) fn free_keys(mut self, count: usize) -> Option<Self> {
        for _ in 0..count {
            let (key, value) = self.values.pop_first()?;
            self.bytes -= key.len() + value.len();
        }
        Some(self)
    }

    fn set(&mut self, key: &Bytes, value: &Bytes) {
        self.bytes += key.len() + value.len();
        if let Some(old) = self.values.insert(key.clone(), value.clone()) {
            self.bytes -= key.len() + old.len();
        }
    }

    fn execute(&mut self, command: &Command) -> Response {
        match command {
            Command::Put(key, value) => {
                self.set(key, value);
                Response::Written
            }
            Command::Append(key, suffix) => self.append(key, suffix),
            Command::Delete(key) => match self.values.remove(key) {
                Some(old) => {
                    self.bytes -= key.len() + old.len();
                    Response::Deleted(true)
                }
                None => Response::Deleted(false),
            },
        }
    }

    fn append(&mut self, key: &Bytes, suffix: &Bytes) -> Response {
        let Some(value) = self.values.get_mut(key) else {
            self.set(key, suffix);
            return Response::Written;
        };
        if value.len() + suffix.len() > MAX_VALUE {
            return Response::TooLarge;
        }

        // Append in place, unless a reply still refers to the old bytes.
        let mut grown = BytesMut::from(std::mem::take(value));
        grown.extend_from_slice(suffix);
        *value = grown.freeze();
        self.bytes += suffix.len();
        Response::Written
    }
}
