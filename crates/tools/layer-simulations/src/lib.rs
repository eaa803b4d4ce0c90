//! Deterministic simulations of the replicated store ([`kv`]), the primary/backup store ([`pb`]), the
//! sharded store ([`shard`]) and the lock service ([`locks`]). [`present`] puts them into words.
//!
//! The simulations run the production logic of servers (cores) and clients (clerks) without I/O,
//! and check invariants after every event. After the fault phase, the store must reach quiescence and
//! its clients' history must be linearizable.
//!
//! # Features
//!
//! The default, `full`, builds every layer. Without it, each of the features `kvpaxos`, `lockmgr`,
//! `shardkv`, `txn2pc`, `datastore` and `pbservice` adds the simulations of that layer and those
//! below it, so that its tests run while another layer does not compile.
//!
//! # Where to start reading
//!
//! [`sim_cluster`] drives a store. In [`random_runs`] the seed determines sizes, workload and
//! faults, while [`scenarios`] follow scripts. [`direct`] has a sharded store without replicas.
//! The tests themselves are in the crates of their layers.

#![allow(missing_docs, reason = "equipment of Synod's own tests")]
#![cfg_attr(not(feature = "full"), allow(unused, reason = "the other layers use it"))]

pub mod clients;
#[cfg(feature = "shardkv")]
pub mod direct;
pub mod history;
#[cfg(feature = "kvpaxos")]
pub mod kv;
#[cfg(feature = "shardkv")]
mod layer;
#[cfg(feature = "lockmgr")]
pub mod locks;
#[cfg(feature = "pbservice")]
pub mod pb;
pub mod present;
pub mod random_runs;
#[cfg(feature = "kvpaxos")]
pub mod replacements;
pub mod scenarios;
#[cfg(feature = "shardkv")]
pub mod shard;
pub mod sim_cluster;
pub mod slow_hardware;
pub mod workload;

#[cfg(feature = "shardkv")]
pub use layer::{GroupMachine, Layer, StoreLimits};
