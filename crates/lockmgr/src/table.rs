//! The lock table: holders, queues and deadlines.
//!
//! [`State`] changes only through commands and knows no time, so it can be replicated. [`Timers`]
//! holds the deadlines and turns each one that passes into a command. [`Table`] combines the two for
//! use in one process.

#![deny(clippy::disallowed_methods)]

mod grant;
mod graph;
mod lock;
mod state;
mod timers;
mod view;

use protocol::Time;

use crate::{Command, Grant, News, Owner, Reply, Rule};
pub use state::State;
pub(crate) use timers::RETRY;
pub use timers::Timers;
pub use view::{Held, LockView, MAX_SHOWN, View, Wanted};

/// A lock table in the memory of one process.
#[derive(Debug)]
pub struct Table {
    state: State,
    timers: Timers,
}

impl Table {
    /// An empty table without fencing tokens, which its successor would repeat after a restart.
    #[must_use]
    pub fn volatile(rule: Rule) -> Self {
        Self { state: State::new(rule, false), timers: Timers::default() }
    }

    /// An empty table with fencing tokens. They are valid only as long as the table lives.
    #[must_use]
    pub fn fenced(rule: Rule) -> Self {
        Self { state: State::new(rule, true), timers: Timers::default() }
    }

    /// The holders and queues.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// When to call [`advance`](Self::advance) next.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.timers.deadline()
    }

    /// Ends the leases, waits, lock delays and deadlocks that are due at `now`.
    pub fn advance(&mut self, now: Time, news: &mut Vec<News>) {
        while self.deadline().is_some_and(|at| at <= now) {
            for command in self.timers.fire(&self.state, now) {
                self.execute(now, &command, news);
            }
        }
    }

    /// Advances to `now` and applies `command`. Its effects on other requests are added to `news`.
    pub fn apply(&mut self, now: Time, command: Command, news: &mut Vec<News>) -> Reply {
        self.advance(now, news);
        self.execute(now, &command, news)
    }

    /// The locks of `owner`, ordered by name.
    pub fn held_by(&self, owner: Owner) -> impl Iterator<Item = Grant> {
        self.state.held_by(owner)
    }

    fn execute(&mut self, now: Time, command: &Command, news: &mut Vec<News>) -> Reply {
        let earlier = news.len();
        let reply = self.state.apply(command, news);
        self.timers.on_applied(&self.state, now, command, &reply, &news[earlier..]);
        reply
    }
}
