//! The check that keeps a node from voting after it has lost its log but kept its roster.
//!
//! Before a group's first record counts as durable, the roster store notes that the log is in use.
//! An empty log is refused from then on. This needs nothing of the [`Log`], which cannot tell a
//! missing file from a first start.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use protocol::{Gid, Log, Lsn, RosterStore};

use crate::{NodeStorage, OpenError};

impl NodeStorage {
    /// Checks that the log is not lost, and lets later starts check that too. A server calls this
    /// before it uses the log.
    ///
    /// # Errors
    ///
    /// [`OpenError::LogLost`], or if the roster cannot be saved.
    pub async fn check_log(self) -> Result<Self, OpenError> {
        let (group, roster) = (self.group, Arc::clone(&self.roster));
        let is_empty = self.recovered.0 <= Lsn(1) && self.recovered.1.is_empty();
        match (is_empty, roster.is_log_used(group)) {
            (true, true) => Err(OpenError::LogLost(group)),
            (false, true) => Ok(self),
            (true, false) => {
                let log = Box::new(NewLog { log: self.log, group, roster, state: State::Empty });
                Ok(Self { log, ..self })
            }
            // The directory was restored, or the node crashed just before the note.
            (false, false) => {
                roster.note_log_used(group).map_err(OpenError::Roster)?;
                roster.wait_until_durable().await;
                Ok(self)
            }
        }
    }
}

/// A log that reports its first durable record only once the note is durable too.
struct NewLog {
    log: Box<dyn Log + Send>,
    group: Gid,
    roster: Arc<dyn RosterStore>,
    state: State,
}

enum State {
    Empty,
    /// The records up to this LSN are durable, and wait for the note.
    Noting(Lsn, Pin<Box<dyn Future<Output = ()> + Send>>),
    Noted,
}

impl Log for NewLog {
    fn append(&mut self, record: &[u8]) {
        self.log.append(record);
    }

    fn submit(&mut self) {
        self.log.submit();
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        if let State::Empty = self.state {
            let durable = ready!(self.log.poll_durable(cx))?;
            self.roster.note_log_used(self.group)?;
            self.state = State::Noting(durable, self.roster.wait_until_durable());
        }
        let State::Noting(durable, note) = &mut self.state else {
            return self.log.poll_durable(cx);
        };
        ready!(note.as_mut().poll(cx));
        let durable = *durable;
        self.state = State::Noted;
        Poll::Ready(Ok(durable))
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        self.log.truncate_prefix(first_needed);
    }
}
