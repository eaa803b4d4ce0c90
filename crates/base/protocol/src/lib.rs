//! A framework for I/O-free protocol cores that log their state before they send messages.
//!
//! A [`Core`] turns each [`Input`] into [`Effects`]: log records, requests, replies and outputs. A
//! [`DurableCore`] holds the messages back until the records are durable, then hands them to a
//! driver as [`Action`]s. The same core runs in a server, in the simulator and in a model checker.
//!
//! ```
//! use protocol::{Action, Core, Effects, Input, Lsn, NodeId, DurableCore, Time};
//!
//! struct Journal;
//!
//! impl Core for Journal {
//!     type Request = u32;
//!     type Reply = ();
//!     type Record = u32;
//!     type Output = ();
//!
//!     fn step(&mut self, _now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
//!         if let Input::Request { responder, request } = input {
//!             fx.save(request);
//!             fx.reply(responder, ());
//!         }
//!     }
//!
//!     fn deadline(&self) -> Option<Time> {
//!         None
//!     }
//! }
//!
//! let mut node = DurableCore::new(NodeId(1), Journal, Lsn(0));
//! node.on_request(Time::ZERO, 1, None, 42);
//! assert!(node.drain_records().eq([42]));
//! assert!(node.next_action().is_none()); // The reply waits for the log.
//!
//! node.on_durable(Time::ZERO, Lsn(1));
//! assert!(matches!(node.next_action(), Some(Action::Reply { request_id: 1, .. })));
//! ```
//!
//! # Guarantees
//!
//! - **Write-ahead.** An action is released only when the records of its step and of all earlier
//!   steps are durable. Earlier steps matter because a duplicate request saves nothing, yet its
//!   reply depends on the original's record. Only message types marked [`Immediate`] are exempt.
//! - **Ordered.** Held actions are released in order. Immediate actions may overtake them.
//! - **No shortcut for local votes.** A node's reply to itself also waits for the log, so a quorum
//!   of [`PeerReply`]s contains only durable votes.
//! - **At most one reply** per request: replying consumes the [`Responder`].
//!
//! # Assumptions
//!
//! - The core is deterministic: it uses no disk, socket or clock, and no randomness except [`Rng`].
//! - The driver appends all records in order, and reports them as durable only when they are.
//!
//! # Limits
//!
//! Membership is each core's own concern. There is no effect for reading from disk: a core emits an
//! output and receives the data in a later local request.
//!
//! # Where to start reading
//!
//! `core.rs` for the trait and its effects, then `durable_core.rs` for the write-ahead rule.
//! The production driver is `net::drive`.

#![deny(clippy::disallowed_methods)]

pub mod codec;
mod core;
mod disk_health;
mod durable_core;
mod histogram;
mod ids;
mod log;
pub mod record;
mod rng;
mod suspend;

pub use core::{Action, Core, Effects, Immediate, Input, MessageMap, PeerReply, Responder};
pub use disk_health::{
    DISK_HANG_TIMEOUT, DISK_STALL_TIMEOUT, DiskHealth, SLOW_DISK_PERIOD, SyncMonitor,
};
pub use durable_core::{DurableCore, Fork, ForkToken};
pub use histogram::Histogram;
pub use ids::{CallId, ClusterId, ClusterVersion, DiskId, Gid, Lsn, NodeId, SeqNum, Time};
pub use log::Log;
pub use rng::Rng;
pub use suspend::SuspendedTime;
