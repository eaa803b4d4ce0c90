//! A lock table with deadlock handling, and a replicated lock service with leases and fencing
//! tokens.
//!
//! A *locker*, which is a session or a transaction, holds named locks in shared or exclusive mode.
//! Use a [`Table`] within one process, or a [`Session`] to call the replicated service.
//!
//! ```
//! use std::time::Duration;
//!
//! use lockmgr::{
//!     Acquire, Command, LockMode, LockRequestId, LockSpec, LockerOptions, Policy, Reply, SeqNum,
//!     Table, Token, WaitPolicy,
//! };
//! use protocol::Time;
//!
//! let mut table = Table::with_tokens(Policy::Detect);
//! let mut events = Vec::new();
//!
//! // Open a session with a lease of ten seconds.
//! let open = Command::Open { options: LockerOptions::session(Duration::from_secs(10)), nonce: 0 };
//! let Reply::Opened(locker) = table.apply(Time::ZERO, open, &mut events) else {
//!     panic!("an empty table has room for a session");
//! };
//!
//! // Acquire a lock exclusively. The grant comes with the table's first fencing token.
//! let acquire = Command::Acquire(Acquire {
//!     request_id: LockRequestId { locker, seq: SeqNum(1) },
//!     specs: vec![LockSpec::new("backups", LockMode::X)],
//!     wait_policy: WaitPolicy::NoWait,
//! });
//! let Reply::Granted(grants) = table.apply(Time::ZERO, acquire, &mut events) else {
//!     panic!("no other session holds the lock");
//! };
//! assert_eq!(grants[0].token, Some(Token(1)));
//! ```
//!
//! # Guarantees
//!
//! - **Mutual exclusion.** An exclusive holder is the only holder. A locker keeps a lock until it
//!   releases it, its lease expires or the deadlock [`Policy`] aborts it.
//! - **Atomic, at most once.** A request gets all of its locks or none. Duplicates and the late
//!   requests of an ended session change nothing.
//! - **Ordered.** A request is granted by the command that unblocks it, and never before a
//!   conflicting request that precedes it in a queue. Deadlocks are prevented or broken.
//! - **Durable and fenced.** The service keeps locks and queues across failovers and restarts,
//!   never shortens a lease, and gives each grant a [`Token`] larger than all earlier ones.
//! - **Bounded.** The numbers of lockers, held locks and waiters are [limited](limits), as is each
//!   wait.
//!
//! # Assumptions
//!
//! - The protected resource checks tokens, because a client whose lease has expired may still be
//!   running. For other resources, the lock delay gives best-effort protection.
//! - Clocks run at about the same rate. A client whose machine was suspended may consider an expired
//!   lease valid until its next renewal.
//! - A client does not use another client's session: sessions are not authenticated.
//!
//! # Limits
//!
//! The table must fit in memory. A locker has one outstanding request. There are no range,
//! intention or update locks.
//!
//! # Where to start reading
//!
//! `table/lock.rs` and `table/grant.rs` for the table, `table/waits_for.rs` for deadlocks, and
//! `session.rs` for the client. For leases, read [`Timers`] in `table/timers.rs`, and then
//! [`LockScheduler`] in `state_machine/leader.rs`, which runs the timers on the leader.
//! The chapter *lockmgr* of Synod's book explains the design.
//!
//! ```text
//!   Session ── acquire, release ──▶ replicated log ──▶ TableState, on every replica
//!      │                                 ▲               │
//!      │                  expiry, timeout, deadlock      │ starts and stops
//!      │                                 │               ▼
//!      └────── renew (not logged) ─────▶ Timers, on the leader only
//! ```

mod client;
mod command;
mod message;
mod policy;
mod production;
pub mod server;
mod session;
mod state_machine;
mod table;

pub use client::{Connections, Error};
pub use command::{
    Acquire, CancelReason, Command, Discipline, Grant, InvalidCommand, LockEvent, LockMode,
    LockRequestId, LockSpec, Locker, LockerOptions, Name, Refusal, Release, Reply, StartTimestamp,
    TableLimit, Token, WaitEdge, WaitPolicy,
};
pub use policy::{DEADLOCK_SEARCH_DELAY, Policy, Priority};
pub use production::grace::IN_GRACE_PERIOD;
pub use protocol::SeqNum;
pub use session::{LockLoss, Session};
pub use state_machine::{LockScheduler, LockStateMachine};
pub use table::{HolderView, LockView, Table, TableState, TableView, Timers, WaiterView};

/// The limits of requests, of the lock table and of what it reports.
pub mod limits {
    pub use crate::{
        command::{
            MAX_DURATION, MAX_ENTRIES, MAX_LOCKERS, MAX_LOCKS_PER_REQUEST, MAX_NAME_LEN,
            MAX_REPORTED_EDGES,
        },
        production::grace::MAX_GRACE_PERIOD,
        table::MAX_LOCKS_SHOWN,
    };
}

/// What only tests, tools and health checks need: the service's messages, its log entries with their
/// results, and the list of policies.
pub mod internals {
    pub use crate::{
        message::{LockServiceReply, LogEntry, Query},
        policy::POLICIES,
        state_machine::{Applied, Response},
    };
}
