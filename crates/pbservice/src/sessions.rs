//! The session table, which makes commands take effect at most once.
//!
//! A client that gets no reply sends its command again, and an append would then be applied twice. So a
//! client opens a session and numbers its commands, and the table keeps each session's latest number
//! and response. If that number is 7, then command 8 is new, a retry of 7 gets the stored response, and
//! a delayed copy of 6 is stale. The table is part of the replicated state, so a promoted backup
//! recognizes retries too.

use std::collections::BTreeMap;

use protocol::SeqNum;

use crate::message::{Response, SessionId, SessionRow};

/// The maximum number of sessions. Opening another evicts the least recently used.
pub(crate) const MAX_SESSIONS: usize = 131_072;

/// The status of a request relative to its session's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestStatus {
    /// The request has not been applied.
    New,
    /// The request was already applied, with this response.
    Duplicate(Response),
    /// The session has applied a newer request, so the client no longer waits for this one.
    /// Sequence number 0, which precedes the first request, is always stale.
    StaleRequest,
    /// The session is not in the table, so the server cannot tell whether the request was applied.
    SessionExpired,
}

/// A session's latest request and response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Session {
    seq: SeqNum,
    response: Response,
    last_used: u64,
}

/// The session table. Deterministic: the same items produce the same table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SessionTable {
    rows: BTreeMap<SessionId, Session>,
    /// The sessions by `last_used`.
    lru: BTreeMap<u64, SessionId>,
    sessions_opened: u64,
    /// A logical clock that advances with each command and each opened session.
    clock: u64,
}

impl Session {
    fn row(&self, session: SessionId) -> SessionRow {
        let Self { seq, response, last_used } = *self;
        SessionRow { session, seq, response, last_used }
    }
}

impl SessionTable {
    /// Creates an empty table that continues from the given counters.
    pub(crate) fn with_counters(sessions_opened: u64, clock: u64) -> Self {
        Self { sessions_opened, clock, ..Self::default() }
    }

    /// Returns the number of sessions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns whether there are no sessions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the number of sessions ever opened.
    #[must_use]
    pub fn sessions_opened(&self) -> u64 {
        self.sessions_opened
    }

    /// Returns the logical clock: the number of commands applied and sessions opened so far.
    #[must_use]
    pub fn clock(&self) -> u64 {
        self.clock
    }

    /// Returns whether a request is new, a duplicate, stale or from an expired session.
    #[must_use]
    pub fn classify(&self, session: SessionId, seq: SeqNum) -> RequestStatus {
        match self.rows.get(&session) {
            None => RequestStatus::SessionExpired,
            Some(entry) if seq > entry.seq => RequestStatus::New,
            Some(entry) if seq == entry.seq && seq > SeqNum(0) => {
                RequestStatus::Duplicate(entry.response)
            }
            Some(_) => RequestStatus::StaleRequest,
        }
    }

    /// Returns the least recently used session if the table is full.
    pub(crate) fn eviction_candidate(&self) -> Option<SessionId> {
        if self.rows.len() < MAX_SESSIONS {
            return None;
        }
        self.lru.first_key_value().map(|(_, session)| *session)
    }

    /// Removes the session `evict`, if any, and opens the next one.
    ///
    /// `is_covered` tells whether a state transfer has already passed a session id, which is always so
    /// for a complete state. If not, the new session is not stored, because a later chunk will contain
    /// it.
    pub(crate) fn open(
        &mut self,
        nonce: u64,
        evict: Option<SessionId>,
        is_covered: impl Fn(SessionId) -> bool,
    ) -> SessionId {
        if let Some(session) = evict
            && let Some(entry) = self.rows.remove(&session)
        {
            self.lru.remove(&entry.last_used);
        }

        self.sessions_opened += 1;
        let session = SessionId { number: self.sessions_opened, nonce };
        let last_used = self.tick();
        if is_covered(session) {
            self.insert(SessionRow {
                session,
                seq: SeqNum(0),
                response: Response::Written,
                last_used,
            });
        }
        session
    }

    /// Advances the logical clock and returns its new value.
    pub(crate) fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Stores the response to a request. Does nothing for an unknown session.
    pub(crate) fn record(
        &mut self,
        session: SessionId,
        seq: SeqNum,
        response: Response,
        last_used: u64,
    ) {
        if self.rows.contains_key(&session) {
            self.insert(SessionRow { session, seq, response, last_used });
        }
    }

    /// Adds a row, or replaces the row of the same session.
    pub(crate) fn insert(&mut self, row: SessionRow) {
        let SessionRow { session, seq, response, last_used } = row;
        if let Some(old) = self.rows.insert(session, Session { seq, response, last_used }) {
            self.lru.remove(&old.last_used);
        }
        self.lru.insert(last_used, session);
    }

    /// Returns up to `max_rows` rows starting at `from`, and the id of the next row.
    pub(crate) fn rows_from(
        &self,
        from: SessionId,
        max_rows: usize,
    ) -> (Vec<SessionRow>, Option<SessionId>) {
        let mut rows = Vec::new();
        for (session, entry) in self.rows.range(from..) {
            if rows.len() == max_rows {
                return (rows, Some(*session));
            }
            rows.push(entry.row(*session));
        }
        (rows, None)
    }
}
