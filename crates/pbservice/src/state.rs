//! The map, the table of sessions, and how much of both is here.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    ops::Bound,
};

use bytes::{Bytes, BytesMut};
use protocol::mutants;

use crate::{
    command::{Command, MAX_VALUE, Response, SeqNum, SessionId},
    item::{ITEM_OVERHEAD, Item, MAX_CHUNK_BYTES, MAX_CHUNK_ROWS, PAIR_OVERHEAD},
    sessions::{RequestStatus, Sessions},
};

/// How much of the state is here. The keys come first, in order, then the sessions, in order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TransferProgress {
    /// The keys below this one.
    Keys(Bytes),
    /// All keys, and the sessions below this one.
    Sessions(SessionId),
    /// Everything.
    Complete,
}

impl TransferProgress {
    /// Nothing.
    #[must_use]
    pub const fn start() -> Self {
        Self::Keys(Bytes::new())
    }

    /// What is covered behind this item of a stream, if it may follow: the pieces come in order, each
    /// goes on where the last one ended, and gets on.
    #[must_use]
    pub fn advance(self, item: &Item) -> Option<Self> {
        match item {
            Item::Probe | Item::OpenSession { .. } | Item::Apply { .. } => Some(self),
            // With it a stream begins; where one goes on, it does not stand.
            Item::Begin { .. } => None,
            Item::Keys { pairs, up_to } => {
                let Self::Keys(from) = self else { return None };
                let is_valid =
                    is_ascending_within(&from, pairs.iter().map(|(key, _)| key), up_to.as_ref());
                let next = up_to.clone().map_or(Self::Sessions(SessionId(0)), Self::Keys);
                is_valid.then_some(next)
            }
            Item::Sessions { rows, up_to } => {
                let Self::Sessions(from) = self else { return None };
                let is_valid =
                    is_ascending_within(&from, rows.iter().map(|row| &row.session), up_to.as_ref());
                is_valid.then_some(up_to.map_or(Self::Complete, Self::Sessions))
            }
        }
    }

    fn covers_key(&self, covers_key: &Bytes) -> bool {
        match self {
            Self::Keys(up_to) => covers_key < up_to,
            Self::Sessions(_) | Self::Complete => true,
        }
    }

    fn covers_session(&self, covers_session: SessionId) -> bool {
        match self {
            Self::Keys(_) => false,
            Self::Sessions(up_to) => covers_session < *up_to,
            Self::Complete => true,
        }
    }
}

/// Whether these are in order, each once, none before `from`, all below `up_to`, and that is further.
fn is_ascending_within<'a, T: Ord + 'a>(
    from: &T,
    values: impl Iterator<Item = &'a T> + Clone,
    up_to: Option<&T>,
) -> bool {
    let starts_in_range = values.clone().next().is_none_or(|first| first >= from);
    let ends_in_range =
        |up_to: &T| up_to > from && values.clone().last().is_none_or(|last| last < up_to);
    starts_in_range
        && up_to.is_none_or(ends_in_range)
        && values.is_sorted_by(|previous, next| previous < next)
}

/// What an item came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A session was opened.
    SessionOpened(SessionId),
    /// A change was made.
    Applied(Response),
    /// Nothing that anybody waits for, or it concerns a part that is not here.
    NoResponse,
}

/// The state of a server, or the part of it that has arrived.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    values: BTreeMap<Bytes, Bytes>,
    sessions: Sessions,
    progress: TransferProgress,
    /// Of keys and values.
    bytes: usize,
}

impl State {
    /// A state of which nothing is here.
    #[must_use]
    pub fn missing() -> Self {
        Self {
            values: BTreeMap::new(),
            sessions: Sessions::default(),
            progress: TransferProgress::start(),
            bytes: 0,
        }
    }

    /// The whole state of a store to which nothing has happened.
    #[must_use]
    pub fn empty() -> Self {
        Self { progress: TransferProgress::Complete, ..Self::missing() }
    }

    /// Whether nothing has ever happened to it.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.values.is_empty() && self.sessions.counters() == (0, 0)
    }

    /// Whether everything is here.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.progress == TransferProgress::Complete
    }

    /// How much is here.
    #[must_use]
    pub fn progress(&self) -> &TransferProgress {
        &self.progress
    }

    /// The value of `key`.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.values.get(key)
    }

    /// Every key and its value, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.values.iter()
    }

    /// How many keys it has.
    #[must_use]
    pub fn len(&self) -> usize {
        self.values.len()
    }

    /// Whether it has none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// The bytes of all keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// About how many bytes a walk over all of it takes.
    #[must_use]
    pub fn transfer_bytes(&self) -> usize {
        self.bytes + PAIR_OVERHEAD * self.values.len() + ITEM_OVERHEAD * self.sessions.len()
    }

    /// The table of sessions.
    #[must_use]
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// A hash of the keys, values and sessions, comparable between servers of the same build.
    /// It reads the whole state, so it is meant for tests.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }

    /// What this request is, beside what was done before it.
    #[must_use]
    pub fn classify(&self, session: SessionId, seq: SeqNum) -> RequestStatus {
        self.sessions.classify(session, seq)
    }

    /// What stands at the next place of the stream happens to the part that is here; the rest will
    /// come in a piece that was cut after it. Total: what makes no sense changes nothing.
    pub fn apply(&mut self, item: &Item) -> Outcome {
        match item {
            Item::Probe => Outcome::NoResponse,
            Item::OpenSession { evict } => {
                let progress = &self.progress;
                let session =
                    self.sessions.open(*evict, |session| progress.covers_session(session));
                Outcome::SessionOpened(session)
            }
            Item::Apply { session, seq, command } => {
                let last_used = self.sessions.tick();
                if !self.progress.covers_key(command.key()) {
                    return Outcome::NoResponse;
                }
                let response = self.execute(command);
                if self.progress.covers_session(*session) {
                    self.sessions.record(*session, *seq, response, last_used);
                }
                Outcome::Applied(response)
            }
            // In its own log a server finds the pieces of its checkpoints, which it has no use for
            // while it has everything.
            Item::Begin { .. } | Item::Keys { .. } | Item::Sessions { .. }
                if self.is_complete() =>
            {
                Outcome::NoResponse
            }
            Item::Begin { sessions_opened, clock } => {
                *self = Self {
                    sessions: Sessions::with_counters(*sessions_opened, *clock),
                    ..Self::missing()
                };
                Outcome::NoResponse
            }
            Item::Keys { pairs, up_to } => {
                for (key, value) in pairs {
                    self.set(key, value);
                }
                self.progress = match up_to {
                    Some(key) => TransferProgress::Keys(key.clone()),
                    None => TransferProgress::Sessions(SessionId(0)),
                };
                Outcome::NoResponse
            }
            Item::Sessions { rows, up_to } => {
                for row in rows {
                    self.sessions.insert(*row);
                }
                self.progress =
                    up_to.map_or(TransferProgress::Complete, TransferProgress::Sessions);
                Outcome::NoResponse
            }
        }
    }

    /// The first piece of a walk over this state.
    #[must_use]
    pub fn begin_transfer(&self) -> Item {
        let (sessions_opened, clock) = self.sessions.counters();
        Item::Begin { sessions_opened, clock }
    }

    /// The piece behind what is covered by then, and what is covered with it. To be applied behind
    /// everything that has happened to this state so far and before anything else does.
    #[must_use]
    pub fn next_chunk(&self, progress: &TransferProgress) -> (Item, TransferProgress) {
        self.next_chunk_with_limits(progress, MAX_CHUNK_BYTES, MAX_CHUNK_ROWS)
    }

    /// The same, with so many bytes of keys and values or so many rows in it.
    pub(crate) fn next_chunk_with_limits(
        &self,
        progress: &TransferProgress,
        max_bytes: usize,
        max_rows: usize,
    ) -> (Item, TransferProgress) {
        match progress {
            TransferProgress::Keys(from) => {
                let (pairs, up_to) = self.pairs_from(from, max_bytes);
                let next = match &up_to {
                    Some(key) => TransferProgress::Keys(key.clone()),
                    None => TransferProgress::Sessions(SessionId(0)),
                };
                (Item::Keys { pairs, up_to }, next)
            }
            TransferProgress::Sessions(_)
                if mutants::is_enabled("forgets-the-table-on-transfer") =>
            {
                (Item::Sessions { rows: Vec::new(), up_to: None }, TransferProgress::Complete)
            }
            TransferProgress::Sessions(from) => {
                let (rows, up_to) = self.sessions.rows_from(*from, max_rows);
                let next = up_to.map_or(TransferProgress::Complete, TransferProgress::Sessions);
                (Item::Sessions { rows, up_to }, next)
            }
            TransferProgress::Complete => (Item::Probe, TransferProgress::Complete),
        }
    }

    fn pairs_from(&self, from: &Bytes, max_bytes: usize) -> (Vec<(Bytes, Bytes)>, Option<Bytes>) {
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        let remaining = self.values.range::<Bytes, _>((Bound::Included(from), Bound::Unbounded));
        for (key, value) in remaining {
            if bytes >= max_bytes {
                return (pairs, Some(key.clone()));
            }
            bytes += key.len() + value.len() + PAIR_OVERHEAD;
            pairs.push((key.clone(), value.clone()));
        }
        (pairs, None)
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
        // In place, unless a reply still refers to the old bytes.
        let mut grown = BytesMut::from(std::mem::take(value));
        grown.extend_from_slice(suffix);
        *value = grown.freeze();
        self.bytes += suffix.len();
        Response::Written
    }
}
