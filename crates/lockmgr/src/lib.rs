//! A lock table with deadlock handling, and a replicated lock service with leases and fencing tokens.
//!
//! # What it promises
//!
//! An owner, which is a session or a transaction, holds a name in shared or exclusive mode until it
//! releases the name, its lease expires or the deadlock policy aborts it. A request gets all of its
//! names or none, has a timeout, and takes effect at most once. Deadlocks are prevented or broken.
//! The service keeps locks and queues across failovers and restarts, never shortens a lease, and
//! gives each grant a token that is larger than all earlier ones.
//!
//! # What it assumes
//!
//! A client whose lease has expired may still be running. Only a resource that checks tokens is
//! safe from it; for others there is the lock delay, which is an estimate. Clocks run at about the
//! same rate. The table fits in memory.
//!
//! # The idea in one picture
//!
//! ```text
//!   Session ── acquire, release ──▶ replicated log ──▶ State, on every replica
//!      │                                 ▲               │
//!      │                  expiry, timeout, deadlock      │ starts and stops
//!      │                                 │               ▼
//!      └────── renew (not logged) ─────▶ Timers, on the leader only
//! ```
//!
//! [`Table`] is the same state with the same timers in one process, without a log.
//!
//! # Invariants
//!
//! * An exclusive holder is the only holder.
//! * A request is granted by the command that unblocks it.
//! * No request is granted before a conflicting one that precedes it in a queue.
//! * A session that has ended never returns, and its late requests change nothing.
//! * Owners, holds and queue entries are bounded.
//!
//! # What was left out
//!
//! Range, intention and update locks. Several outstanding requests of one owner. Authentication:
//! any client that knows a session's id can act for it.
//!
//! # Reading order
//!
//! The table: [`noun`], [`command`], [`policy`], [`table`]. The service: [`message`], [`state_machine`],
//! [`leader`], [`server`]. Its client: [`client`], [`session`].

pub mod client;
pub mod command;
pub mod leader;
pub mod message;
pub mod noun;
pub mod policy;
pub mod server;
pub mod session;
pub mod state_machine;
pub mod table;

pub use client::{Connections, Error};
pub use command::{
    Acquire, CancelReason, Command, Discipline, Grant, InvalidCommand, LockEvent, MAX_DURATION,
    MAX_ENTRIES, MAX_OWNERS, MAX_REPORTED_EDGES, OwnerOptions, Refusal, Release, Reply, TableLimit,
    WaitEdge, WaitPolicy,
};
pub use noun::{
    LockSpec, MAX_LOCKS_PER_REQUEST, MAX_NAME_LEN, Mode, Name, Owner, RequestId, SeqNum,
    StartTimestamp, Token,
};
pub use policy::Policy;
pub use session::{LockLoss, Session};
pub use state_machine::LockStateMachine;
pub use table::{State, Table, View};
