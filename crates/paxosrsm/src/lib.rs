#![doc = include_str!("../README.md")]
//!
//! # Where to start reading
//!
//! To use the crate: [`Service`], [`Server`], [`Builder`], [`Client`] and [`Local`], which are in
//! `service/`. The modules are the parts below them.
//!
//! To study the crate, read what its chapter teaches:
//!
//! 1. [`state_machine`] and [`consensus`] have the two traits that a replica connects.
//! 2. [`sessions`] detects a retried command, and [`clerk`] decides when a client retries.
//! 3. [`core`] is the replica, without I/O. Its messages are in [`message`] and [`snapshot`].
//! 4. [`client`] and [`server`] run the clerk and the replica on a network and a disk.
//!
//! `production/` has what only an operator needs: changing the members, recovering a [`survivor`],
//! handing the leadership over, TLS, and the limits of [`memory`] and disk space, with [`Metered`]. The replica's part
//! in these tasks is in `core/production/`. `testing/` has what tests and examples need.

pub mod clerk;
pub mod client;
pub mod consensus;
pub mod core;
pub mod message;
mod multi_paxos;
mod production;
pub mod server;
mod service;
pub mod sessions;
pub mod snapshot;
pub mod state_machine;
mod testing;

pub use consensus::{RequestError, Slot};
pub use message::Members;
pub use multi_paxos::MultiPaxos;
pub use net::{self, NodeAddrs};
pub use paxos;
#[cfg(feature = "tls")]
pub use production::tls::tls;
pub use production::{membership::MembershipError, memory, metered::Metered, survivor};
pub use protocol::SeqNum;
pub use protocol::{ClusterId, ClusterVersion, NodeId};
#[doc(inline)]
pub use server::Builder;
pub use server::ConsensusEngine;
pub use service::{
    Client, Error, Local, ReadError, Server, Service, Subscription, SubscriptionError,
};
pub use sessions::ClientId;
#[doc(inline)]
pub use state_machine::scheduler;
pub use state_machine::{Codec, LazySnapshot, SnapshotReader, StateMachine};
#[cfg(feature = "testing")]
pub use testing::conformance;
pub use testing::single_node;
pub use wal;
