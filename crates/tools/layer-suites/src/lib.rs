//! Runs the real servers of the layers on a part that replaces one of Synod's, from a test in your own crate.
//!
//! ```no_run
//! use paxosrsm::single_node::SingleNodeEngine;
//! use layer_suites::Parts;
//!
//! let new_engine = |me, _: &[_]| SingleNodeEngine(me);
//! layer_suites::check_stores(Parts::default().consensus(new_engine).replicas(1));
//! ```
//!
//! [`check_stores`] runs the real servers of the key/value store, the sharded store and a bank on
//! any [`Parts`]: consensus, log, disk and network.
//!
//! The suite for a consensus core alone is the crate `consensus-suite`. Those of the other parts are in
//! the crates of their traits. `docs/guides/swap.md` is a walk through all of them.
//!
//! # Features
//!
//! The default, `full`, builds every layer. Without it, each of the features `kvpaxos`, `lockmgr`,
//! `shardkv`, `txn2pc`, `datastore` and `pbservice` adds the servers of that layer and those
//! below it, so that its tests run while another layer does not compile. [`check_stores`] needs `full`.
//!
//! # Limits
//!
//! A suite that passes has found no bug in its runs, which is no proof. The order of events
//! depends on threads and real time, so a failure may not repeat.
//!
//! # Where to start reading
//!
//! [`TestCluster`] starts the servers of any service in one process. Synod's own tests use it too.

#![cfg_attr(not(feature = "full"), allow(unused, reason = "the other layers use it"))]

mod cluster;
#[cfg(feature = "shardkv")]
mod layer;
#[cfg(feature = "full")]
mod stores;

#[cfg(feature = "shardkv")]
pub use cluster::Placement;
#[cfg(feature = "pbservice")]
pub use cluster::VIEW_LABEL;
pub use cluster::{Parts, SHARDS, Service, TestCluster, wait_until};
#[cfg(feature = "shardkv")]
pub use layer::Layer;
#[cfg(feature = "full")]
pub use stores::check_stores;
