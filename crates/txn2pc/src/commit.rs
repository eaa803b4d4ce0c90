//! Two-phase commit: a transaction is committed exactly when all its shards have logged a yes vote.
//!
//! The three roles are the [`Coordinator`], the [`Participant`](crate::Participant), whose shards
//! each cast a [`Vote`], and the [`Resolver`], which stands in for a failed coordinator. An
//! application needs none of them, because [`Client`](crate::Client) and [`server`](crate::server)
//! run them. They are public so that you can drive the protocol one message at a time.
//!
//! The files, in the order in which to read them:
//!
//! - `coordinator.rs`: the client asks for the votes, and sends the decision.
//! - `votes.rs`: a shard votes once and never changes its vote.
//! - `locks.rs`: a yes vote locks the transaction's keys until the decision.
//! - `participant.rs`: a group applies these rules to the shards that it serves.
//! - `recovery.rs`: if the coordinator fails, anybody can count the votes again. At a group's leader,
//!   `recovery_manager.rs` does.
//! - `reach.rs`: a shard that was never asked cannot vote yes, so its vote need not be awaited.
//! - `attempt.rs`: the shards may forget their votes only once all of them have the decision.
//!
//! `execute.rs` is the shortcut for a transaction within one group. The other files store, move and
//! report what these decide. None of them does I/O.
//!
//! Four enums say how a transaction stands. Each answers another question:
//!
//! | enum | question | answered by | has the results or the reason | can be undecided |
//! |---|---|---|---|---|
//! | `Vote` | Can you commit your part? | one shard, which must now vote | yes | yes: `Yes` |
//! | `TxnStatus` | What have you recorded? | one shard, which may be `Absent` | no | yes |
//! | `GlobalTxnStatus` | What follows from all statuses? | a resolver | no | yes |
//! | `Outcome` | How did it end? | a shard's stored status, or the coordinator | yes | no |

#![deny(clippy::disallowed_methods)]

pub(crate) mod attempt;
pub(crate) mod coordinator;
pub(crate) mod driver;
mod execute;
pub(crate) mod locks;
pub(crate) mod migration;
pub(crate) mod participant;
mod queries;
mod reach;
pub(crate) mod recovery;
pub(crate) mod recovery_manager;
pub(crate) mod statuses;
pub(crate) mod votes;

pub use coordinator::Coordinator;
pub use driver::{Call, ClientExpired, RequestResult};
pub use recovery::{OnMissingVote, Resolver};
pub use recovery_manager::RecoveryManager;
pub use statuses::{DecisionKind, Ending, StoredStatus, StoredStatuses};
pub use votes::Vote;
