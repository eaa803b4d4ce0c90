//! Replicates a deterministic state machine over a consensus log.
//!
//! Implement [`StateMachine`], and every replica applies the same commands in the same order. Wrap
//! it in [`Sessions`], and clients may retry: a repeated request takes effect once.
//!
//! ```
//! use bytes::Bytes;
//! use paxosrsm::{LazySnapshot, SnapshotReader, StateMachine, conformance, read_serde};
//!
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Command = u64;
//!     type Response = u64;
//!     type Query = Bytes;
//!     type QueryResult = u64;
//!     type Scheduler = ();
//!
//!     fn apply(&mut self, amount: u64) -> u64 {
//!         self.0 = self.0.wrapping_add(amount);
//!         self.0
//!     }
//!     fn query(&self, _: Bytes) -> u64 {
//!         self.0
//!     }
//!     fn snapshot(&self) -> LazySnapshot {
//!         LazySnapshot::from_serde(1, self.0)
//!     }
//!     fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
//!         read_serde(1, input).map(Self)
//!     }
//! }
//!
//! conformance::state_machine(|| Counter(0), &[1, 2, 3], &[Bytes::new()]);
//! ```
//!
//! [`server::open`] then runs a replica of it on a network.
//!
//! # Guarantees
//!
//! - **Linearizable.** A command is answered after it was committed and applied. A query sees every
//!   command that was acknowledged before the query was sent.
//! - **At most once.** With [`Sessions`], a retry returns the cached response, also after restarts
//!   and snapshots. A failed request is reported as *not applied* or as *outcome unknown*.
//! - **Identical replicas.** Replicas at the same [`Slot`] have the same state and snapshot bytes.
//! - **Durable.** The log is truncated only up to a durable snapshot.
//! - **Bounded.** Sessions, forwarded requests, queued reads and snapshot transfers have limits.
//!
//! # Assumptions
//!
//! - The state machine is deterministic: no clock, randomness or hash order.
//!   `conformance::state_machine` tests this.
//! - The [`Consensus`] implementation commits entries in order and without gaps.
//!   `testkit::check_consensus` tests this.
//! - A client does not use another client's session: sessions are not authenticated.
//!
//! # Limits
//!
//! The state must fit in memory, and snapshots are not incremental. Only
//! the leader evaluates linearizable queries. A session has one request in flight; a client that
//! needs more opens more sessions.
//!
//! # Where to start reading
//!
//! [`state_machine`] for the traits to implement, `core.rs` for the replica, [`sessions`]
//! for deduplication, [`clerk`] for the client's retries. `docs/paxosrsm.md` follows one request
//! through all of them.

pub mod clerk;
mod client;
pub mod client_service;
#[cfg(feature = "testing")]
pub mod conformance;
pub mod consensus;
mod core;
mod members;
pub mod message;
mod multi_paxos;
pub mod server;
pub mod sessions;
pub mod single_node;
pub mod snapshot;
mod snapshot_worker;
mod space_monitor;
pub mod state_machine;
mod survivor;

pub use clerk::Clerk;
pub use client::{Connections, Lookup, RetryingClient, ServiceReply, ServiceRequest};
pub use consensus::{Consensus, RequestError, Slot};
pub use core::{Config, GroupClock, MAX_CLOCK_OFFSET, Replica, ReplicaCore};
pub use members::Members;
pub use message::ClientRequest;
pub use paxos::{self, GroupIdentity};
pub use protocol::SeqNum;
pub use server::engine::{ConsensusEngine, NetworkConfig, RecoveredRecords};
pub use sessions::{ClientId, Sessions};
pub use single_node::{SingleNode, SingleNodeEngine};
pub use snapshot::Restored;
pub use state_machine::scheduler::{Scheduled, Scheduler};
pub use state_machine::{Codec, LazySnapshot, Raw, SnapshotReader, StateMachine, read_serde};
pub use survivor::{Survivor, SurvivorError};
pub use wal::{self, storage};
