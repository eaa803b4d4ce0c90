#![doc = include_str!("../README.md")]
//!
//! # Where to start reading
//!
//! To use the crate: [`Service`], [`Server`], [`Builder`], [`Client`] and [`Local`]. The modules are the
//! parts below them. To study it: [`core`] for the replica, [`sessions`] for deduplication, [`clerk`] for
//! the client's retries, and [`scheduler`] for requests that wait at the leader.

pub mod clerk;
pub mod client;
#[cfg(feature = "testing")]
pub mod conformance;
pub mod consensus;
pub mod core;
mod members;
pub mod memory;
pub mod message;
mod multi_paxos;
mod notice;
pub mod server;
mod service;
pub mod sessions;
pub mod single_node;
pub mod snapshot;
mod snapshot_worker;
mod space_monitor;
pub mod state_machine;
pub mod survivor;
#[cfg(feature = "tls")]
mod tls;

pub use consensus::{RequestError, Slot};
pub use message::Members;
pub use multi_paxos::MultiPaxos;
pub use net::{self, NodeAddrs};
pub use paxos;
pub use protocol::SeqNum;
pub use protocol::{ClusterId, NodeId};
#[doc(inline)]
pub use server::Builder;
pub use server::ConsensusEngine;
pub use service::{
    Client, Error, Local, MembershipError, ReadError, Server, Service, Subscription,
    SubscriptionError,
};
pub use sessions::ClientId;
#[doc(inline)]
pub use state_machine::scheduler;
pub use state_machine::{Codec, LazySnapshot, SnapshotReader, StateMachine};
#[cfg(feature = "tls")]
pub use tls::tls;
pub use wal;
