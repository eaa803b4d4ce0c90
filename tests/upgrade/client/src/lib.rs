//! The lines that the upgrade test exchanges with a client process.
//!
//! `cargo xtask upgrade` builds the program `upgrade-client` twice: against today's `cluster`, and
//! against that of the last release. The program reads one [`Request`] from each line of its standard
//! input, and writes an [`Outcome`] for each. So workloads, clock and checks exist once, in the driver.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// A call of `cluster::Client`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are the arguments of the call")]
pub enum Request {
    /// Reads a key, and replies with [`Reply::Value`].
    Get { key: String },
    /// Sets a key.
    Put { key: String, value: String },
    /// Appends to a key.
    Append { key: String, value: String },
    /// Deletes a key.
    Delete { key: String },
    /// Sets a key if it has the value `expect`, and replies with [`Reply::Swapped`].
    Cas { key: String, expect: Option<String>, value: String },
    /// Sets a key that expires after `ttl`.
    PutExpiring { key: String, value: String, ttl: Duration },
    /// Changes the deadline of a key.
    ExpireAt { key: String, deadline: SystemTime },
    /// Runs an interactive transaction, and replies with [`Reply::Reads`].
    Transaction(Vec<Step>),
    /// Waits for an exclusive lock, and replies with [`Reply::Token`].
    Acquire { name: String },
    /// Releases a lock.
    Release { name: String, token: u64 },
    /// Starts the one watch of this process.
    Watch { prefix: String },
    /// Replies with the [`Reply::Changes`] that the watch returns within `wait`.
    Changes { wait: Duration },
    /// Replies with the remaining [`Reply::Changes`] up to now.
    CatchUp,
}

/// A step of a transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are the arguments of the call")]
pub enum Step {
    /// Reads a key, and lets the commit validate the read.
    Read { key: String },
    /// Reads a key under a lock.
    ReadForUpdate { key: String },
    /// Appends to a key.
    Append { key: String, value: String },
}

/// The result of a [`Request`].
pub type Outcome = Result<Reply, Failure>;

/// The result of a successful call.
#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The call has no further result.
    Done,
    /// The value of a key.
    Value(Option<String>),
    /// Whether a compare-and-set has written its key.
    Swapped(bool),
    /// The values that the reads of a transaction have returned, in order.
    Reads(Vec<Option<String>>),
    /// The fencing token of a lock.
    Token(u64),
    /// Changes of watched keys, in the order of their arrival.
    Changes(Vec<Change>),
}

/// A change of a key's value. Changes of only the deadline are left out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The key.
    pub key: String,
    /// The new value, or `None` if the key was deleted or has expired.
    pub value: Option<String>,
}

/// The error of a call.
#[derive(Debug, Serialize, Deserialize)]
pub struct Failure {
    /// The text of the error.
    pub message: String,
    /// Whether the call may have been applied.
    pub is_outcome_unknown: bool,
}
