//! The log entries, queries and answers of the lock service.

use serde::{Deserialize, Serialize};

use crate::{
    Command, Name, Owner, Policy, Refusal, Reply, RequestId, Token, View, table::LockView,
};

/// An entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// A client's command. A repeated `Open` opens another session; all others apply at most once.
    Client(Command),
    /// A leader restarts all timers. The first such entry fixes the deadlock policy.
    NewEpoch(Policy),
    /// Timers have fired at the leader. Ignored if a newer epoch has begun.
    Timeouts {
        /// The epoch in which the timers ran.
        epoch: u64,
        /// Their commands.
        commands: Vec<Command>,
    },
}

/// A request that is confirmed like a linearizable read and never logged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Restarts the lease of a session.
    Renew(Owner),
    /// Returns the current outcome of a request.
    Outcome(RequestId),
    /// Like `Outcome`, but the leader holds the answer back for a while if the request is waiting.
    AwaitOutcome(RequestId),
    /// Returns one lock.
    Inspect(Name),
    /// Returns an overview of the table.
    View,
}

/// The answer to an [`Entry`] or a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceReply {
    /// The outcome of a client's command, or the refusal to renew a session that has ended.
    Outcome(Reply),
    /// The session lives for at least its lease, counted from when the renewal was sent.
    Renewed {
        /// The session's grants up to this token were lost to a wound.
        revoked_up_to: Token,
    },
    /// One lock, if it is held or requested.
    Lock(Option<LockView>),
    /// An overview of the table.
    View(View),
    /// A new epoch has begun, under this policy.
    Policy(Policy),
    /// The first deadlock victims of a `Timeouts` entry.
    Victims(Vec<(Owner, Refusal)>),
}

paxosrsm::impl_codec!(Entry, Query, ServiceReply);
