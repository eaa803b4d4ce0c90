//! The lock table: holders, queues and deadlines.
//!
//! [`TableState`] changes only through commands and has no clock, so it can be replicated.
//! [`Timers`] holds the deadlines and turns each one that passes into a command. [`Table`] combines
//! the two for use in one process.

#![deny(clippy::disallowed_methods)]

mod grant;
mod lock;
mod state;
mod timers;
mod view;
mod waits_for;

use protocol::Time;

use crate::{Command, Grant, LockEvent, Locker, Policy, Reply};
pub use state::TableState;
pub(crate) use state::{ENTRY_BYTES, LOCKER_BYTES};
pub(crate) use timers::RETRY_INTERVAL;
pub use timers::Timers;
pub use view::{HolderView, LockView, MAX_LOCKS_SHOWN, TableView, WaiterView};

/// A lock table in the memory of one process.
#[derive(Debug)]
pub struct Table {
    state: TableState,
    timers: Timers,
}

impl Table {
    /// Creates an empty table that issues no fencing tokens.
    #[must_use]
    pub fn without_tokens(policy: Policy) -> Self {
        Self { state: TableState::without_tokens(policy), timers: Timers::default() }
    }

    /// Creates an empty table that issues fencing tokens. Each new table starts again at token 1.
    #[must_use]
    pub fn with_tokens(policy: Policy) -> Self {
        Self { state: TableState::with_tokens(policy), timers: Timers::default() }
    }

    /// Returns the holders and queues.
    #[must_use]
    pub fn state(&self) -> &TableState {
        &self.state
    }

    /// Returns the time at which to call [`advance`](Self::advance).
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.timers.deadline()
    }

    /// Fires the timers due at `now`: lease expiries, timeouts, lock delays and deadlock searches.
    pub fn advance(&mut self, now: Time, events: &mut Vec<LockEvent>) {
        while self.deadline().is_some_and(|deadline| deadline <= now) {
            for command in self.timers.fire(&self.state, now) {
                self.execute(now, &command, events);
            }
        }
    }

    /// Advances to `now` and applies `command`. Appends its side effects to `events`.
    pub fn apply(&mut self, now: Time, command: Command, events: &mut Vec<LockEvent>) -> Reply {
        self.advance(now, events);
        self.execute(now, &command, events)
    }

    /// Returns the locks of `locker`, ordered by name.
    pub fn held_by(&self, locker: Locker) -> impl Iterator<Item = Grant> {
        self.state.held_by(locker)
    }

    fn execute(&mut self, now: Time, command: &Command, events: &mut Vec<LockEvent>) -> Reply {
        let first_new = events.len();
        let reply = self.state.apply(command, events);
        self.timers.on_applied(&self.state, now, command, &reply, &events[first_new..]);
        reply
    }
}
