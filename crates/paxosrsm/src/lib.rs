#![doc = include_str!("../README.md")]
//!
//! # Where to start reading
//!
//! To use the crate: [`Service`], [`Server`], [`Builder`], [`Client`] and [`Local`]. The modules are the
//! parts below them. To study it: [`core`] for the replica, [`sessions`] for deduplication, and [`clerk`] for
//! the client's retries.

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
pub mod scheduler;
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

pub use multi_paxos::MultiPaxos;
pub use net::{self, NodeAddrs};
pub use paxos;
pub use protocol::{ClusterId, NodeId};
#[doc(inline)]
pub use server::Builder;
pub use service::{
    Client, Error, Local, MembershipError, ReadError, Server, Service, Subscription,
    SubscriptionError,
};
#[cfg(feature = "tls")]
pub use tls::tls;
pub use wal;

// Short paths for the higher layers. Each item is documented in its module.
#[doc(hidden)]
pub use {
    clerk::Clerk,
    client::{Connections, Lookup, RetryingClient, ServiceReply, ServiceRequest},
    consensus::{Consensus, RequestError, Slot},
    core::{Config, GroupClock, MAX_CLOCK_OFFSET, Replica, ReplicaCore},
    message::{ClientRequest, Members},
    paxos::agreement::GroupIdentity,
    protocol::SeqNum,
    server::{ConsensusEngine, RecoveredRecords},
    sessions::{ClientId, Sessions},
    single_node::{SingleNode, SingleNodeEngine},
    snapshot::Restored,
    state_machine::{Codec, LazySnapshot, Raw, SnapshotReader, StateMachine, read_serde},
    survivor::{Survivor, SurvivorError},
    wal::storage,
};
