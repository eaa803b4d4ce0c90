//! The log entries, queries and replies of the lock service.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    Command, LockRequestId, Locker, Name, Policy, Refusal, Reply, TableView, Token, table::LockView,
};

/// An entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogEntry {
    /// A client's command. A repeated `Open` opens another session; all others apply at most once.
    Client(Command),
    /// Starts an epoch: the leader restarts all timers, and earlier timers no longer count. The
    /// first such entry also sets the deadlock policy permanently.
    NewEpoch(Policy),
    /// Timers have fired at the leader. Ignored if a newer epoch has begun.
    Timeouts {
        /// The epoch in which the timers ran.
        epoch: u64,
        /// The commands of the fired timers.
        commands: Vec<Command>,
    },
    /// Makes all later tokens higher than this one.
    SkipTokens(Token),
}

/// A request that is confirmed like a linearizable read and never logged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Restarts the lease of a session.
    Renew(Locker),
    /// Returns the current outcome of a request.
    Outcome(LockRequestId),
    /// Like `Outcome`, but a long poll: the leader delays the reply while the request is waiting.
    AwaitOutcome(LockRequestId),
    /// Returns the holders and waiters of one lock.
    Inspect(Name),
    /// Returns an overview of the table.
    View,
    /// Returns for how long a recovered service still opens no session. Release 0.1.0 refuses this query.
    GracePeriod,
}

/// The reply to a [`LogEntry`] or a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockServiceReply {
    /// The outcome of a client's command, or the refusal to renew a session that has ended.
    Outcome(Reply),
    /// The session stays valid for at least its lease, counted from when the renewal was sent.
    Renewed {
        /// The session's grants up to this token were revoked under wound-wait. Zero if none were.
        revoked_up_to: Token,
    },
    /// One lock, if it is held or requested.
    Lock(Option<LockView>),
    /// An overview of the table.
    View(TableView),
    /// A new epoch has begun, under this policy.
    Policy(Policy),
    /// The reply to `Timeouts`: the lockers whose requests were refused to break deadlocks. Long
    /// lists are truncated.
    Victims(Vec<(Locker, Refusal)>),
    /// The reply to `SkipTokens`: the highest token that was issued or skipped.
    LastToken(Token),
    /// What is left of the grace period, rounded up. Zero if there is none.
    GracePeriod(Duration),
}
