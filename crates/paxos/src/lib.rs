//! Multi-Paxos: a group of nodes agrees on one value for each slot.
//!
//! In [`Mode::Append`] the slots form a replicated log: the leader batches commands, and every node
//! delivers them in order. In [`Mode::Explicit`] they are independent instances that the caller
//! numbers, as in the 6.824 lab.
//!
//! The [`core::Paxos`] core does no I/O. The `server` module (feature `net`) runs it over a network and a
//! disk. This example drives three nodes in memory instead:
//!
//! ```
//! use bytes::Bytes;
//! use paxos::{Config, Slot, core::{Output, Paxos, Request}};
//! use protocol::{Action, Lsn, NodeId, RawNode, Time};
//!
//! let ids = [1, 2, 3].map(NodeId);
//! let mut nodes = ids.map(|id| {
//!     let config = Config::new(id, ids.to_vec());
//!     let paxos = Paxos::recover(config, u64::from(id.0), Slot(0), []).expect("valid config");
//!     RawNode::new(id, paxos, Lsn(0))
//! });
//! let mut command = Some(Bytes::from("hello"));
//! let mut calls = Vec::new(); // (caller, call id), indexed by request id.
//! let mut decided = Vec::new();
//!
//! for millis in 0..1000 {
//!     let now = Time(millis * 1_000_000);
//!     for (i, id) in ids.into_iter().enumerate() {
//!         let node = &mut nodes[i];
//!         if node.deadline().is_some_and(|deadline| deadline <= now) {
//!             node.wake(now);
//!         }
//!         if let Some(command) = command.take_if(|_| node.core().is_leader()) {
//!             let (request_id, peer) = (u64::MAX, None); // A local client.
//!             node.on_request(now, request_id, peer, Request::Propose(command));
//!         }
//!         node.drain_records().for_each(drop); // A real driver writes and syncs these.
//!         node.on_durable(now, node.saved_lsn());
//!
//!         while let Some(action) = nodes[i].next_action() {
//!             match action {
//!                 Action::Send { to, call, request } => {
//!                     let request_id = calls.len() as u64;
//!                     calls.push((i, call));
//!                     let peer = &mut nodes[usize::from(to.0) - 1];
//!                     peer.on_request(now, request_id, Some(id), request);
//!                 }
//!                 Action::Reply { request_id, reply } => {
//!                     let (caller, call) = calls[request_id as usize];
//!                     nodes[caller].on_reply(now, id, call, reply);
//!                 }
//!                 Action::Output(Output::Decided { slot, value, .. }) => {
//!                     decided.push((slot, value));
//!                 }
//!                 _ => {}
//!             }
//!         }
//!     }
//! }
//! assert_eq!(decided.len(), 3, "every node delivered the command");
//! assert!(decided.iter().all(|(slot, value)| (*slot, value) == (Slot(0), &decided[0].1)));
//! ```
//!
//! # Guarantees
//!
//! - **Agreement.** At most one value is chosen per slot, despite any number of crashes, concurrent
//!   leaders, and lost, duplicated or reordered messages. [`core::invariants`] checks this in
//!   simulations.
//! - **Validity.** A chosen value was proposed by a caller, or is a no-op that fills a gap in a
//!   log.
//! - **Durability.** A promise or vote is sent only after it is durable.
//! - **Linearizable reads.** A read barrier completes only after every previously acknowledged
//!   command has been delivered.
//! - **Progress.** Slots are decided while a majority is up, connected and able to write to disk.
//!
//! # Assumptions
//!
//! - Nodes may crash but are not Byzantine.
//! - A disk keeps what it reported as durable. A node that may have lost records must not vote; the
//!   storage layer has to detect that.
//! - Clocks may drift arbitrarily. They affect when elections happen, never what is chosen.
//!
//! # Limits
//!
//! Membership is fixed. Only the leader serves reads, and there are no leases. The application
//! takes and transfers snapshots; this crate reports when one is needed and truncates the log.
//!
//! # Where to start reading
//!
//! [`core::ballot`] and [`core::message`] for the data, then `acceptor`, `proposer` and `learner` in [`core`]
//! for the algorithm. `docs/paxos.md` explains each rule with a trace. Phases and rules such as P2c
//! are named as in Lamport's *Paxos Made Simple* (2001).

pub mod config;
pub mod core;
mod error;
mod event;
mod file_storage;
mod files;
mod instances;
mod message;
mod node;
mod raw_node;
#[cfg(feature = "net")]
pub mod server;
mod snapshot_file;
mod storage;
#[cfg(feature = "net")]
mod wal_storage;

pub use bytes::Bytes;
pub use config::{Config, ConfigError, Mode};
pub use core::{
    ballot::{Ballot, Slot},
    message::{Fate, RequestError, Status},
};
pub use error::Error;
pub use event::{Event, NodeStatus, SnapshotChunk};
pub use file_storage::FileStorage;
pub use instances::Instances;
pub use message::Message;
pub use node::Node;
pub use protocol::{NodeId, Rng, Time};
pub use raw_node::{Action, DiskDone, DiskJob, RawNode};
pub use snapshot_file::SnapshotFile;
pub use storage::{MemoryStorage, Record, Storage};
/// The crate below [`WalStorage`], for its options.
#[cfg(feature = "net")]
pub use wal;
#[cfg(feature = "net")]
pub use wal_storage::WalStorage;
