//! At most once: what is remembered of each client's latest request.

use std::{collections::BTreeMap, ops::Bound};

use crate::{
    command::{Response, SeqNum, SessionId},
    item::SessionRow,
};

/// The most sessions that are remembered. One more, and the least recently used is forgotten.
pub const MAX_SESSIONS: usize = 131_072;

/// What a request is, beside what was done before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestStatus {
    /// Not done before.
    New,
    /// Done before, and this came of it.
    Duplicate(Response),
    /// Overtaken by a later request of the same session; nobody waits for it any more.
    StaleRequest,
    /// Of a session that is not remembered: whether it was done, nobody can tell.
    SessionExpired,
}

/// What is remembered of one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Session {
    seq: SeqNum,
    response: Response,
    last_used: u64,
}

/// The table. Equal streams build equal tables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Sessions {
    rows: BTreeMap<SessionId, Session>,
    lru: BTreeMap<u64, SessionId>,
    sessions_opened: u64,
    clock: u64,
}

impl Session {
    fn row(&self, session: SessionId) -> SessionRow {
        let Self { seq, response, last_used } = *self;
        SessionRow { session, seq, response, last_used }
    }
}

impl Sessions {
    /// An empty table whose counters go on from these.
    pub(crate) fn with_counters(sessions_opened: u64, clock: u64) -> Self {
        Self { sessions_opened, clock, ..Self::default() }
    }

    /// How many sessions are remembered.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether none is.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Sessions opened so far, and requests and openings so far.
    #[must_use]
    pub fn counters(&self) -> (u64, u64) {
        (self.sessions_opened, self.clock)
    }

    /// What this request is.
    #[must_use]
    pub fn classify(&self, session: SessionId, seq: SeqNum) -> RequestStatus {
        match self.rows.get(&session) {
            None => RequestStatus::SessionExpired,
            Some(entry) if seq > entry.seq => RequestStatus::New,
            Some(entry) if seq == entry.seq => RequestStatus::Duplicate(entry.response),
            Some(_) => RequestStatus::StaleRequest,
        }
    }

    /// Which session must go before one more can be opened.
    pub(crate) fn eviction_candidate(&self) -> Option<SessionId> {
        if self.rows.len() < MAX_SESSIONS {
            return None;
        }
        self.lru.first_key_value().map(|(_, session)| *session)
    }

    /// Opens the next session; it is remembered if this part of the table is `is_covered`.
    pub(crate) fn open(
        &mut self,
        evict: Option<SessionId>,
        is_covered: impl Fn(SessionId) -> bool,
    ) -> SessionId {
        if let Some(session) = evict
            && let Some(entry) = self.rows.remove(&session)
        {
            self.lru.remove(&entry.last_used);
        }
        self.sessions_opened += 1;
        let session = SessionId(self.sessions_opened);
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

    /// One more request or opening; its number.
    pub(crate) fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// What came of a request. A session that is not there stays so.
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

    pub(crate) fn insert(&mut self, row: SessionRow) {
        let SessionRow { session, seq, response, last_used } = row;
        if let Some(old) = self.rows.insert(session, Session { seq, response, last_used }) {
            self.lru.remove(&old.last_used);
        }
        self.lru.insert(last_used, session);
    }

    /// Up to `max_rows` rows from `from` on, and where the next one is.
    pub(crate) fn rows_from(
        &self,
        from: SessionId,
        max_rows: usize,
    ) -> (Vec<SessionRow>, Option<SessionId>) {
        let mut rows = Vec::new();
        let remaining = self.rows.range((Bound::Included(from), Bound::Unbounded));
        for (session, entry) in remaining {
            if rows.len() == max_rows {
                return (rows, Some(*session));
            }
            rows.push(entry.row(*session));
        }
        (rows, None)
    }
}
