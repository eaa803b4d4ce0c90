//! Gives a verdict on a part that replaces one of Synod's, from a test in your own crate.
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
//! `shardkv`, `txn2pc`, `datastore` and `pbservice` adds the equipment for that layer and those
//! below it, so that its tests run while another layer does not compile. [`check_stores`] needs `full`.
//!
//! # Limits
//!
//! A suite that passes has found no bug in its runs, which is no proof. The runs are short enough
//! for every commit; with `SYNOD_DEPTH=soak:N` in the environment, a simulation takes twenty times
//! the seeds, and others for each `N`.
//!
//! # Where to start reading
//!
//! Synod's own tests use the same equipment: [`TestCluster`] for real servers in one process,
//! [`simulation`] for whole stores on a simulated network, and [`direct`] for a sharded store
//! without replicas.

#![cfg_attr(not(feature = "full"), allow(unused, reason = "the other layers use it"))]

mod cluster;
#[allow(missing_docs, reason = "equipment of Synod's own tests")]
#[cfg(feature = "shardkv")]
pub mod direct;
#[cfg(feature = "shardkv")]
mod layer;
#[allow(missing_docs, reason = "equipment of Synod's own tests")]
pub mod simulation;
#[cfg(feature = "full")]
mod stores;

#[cfg(feature = "shardkv")]
pub use cluster::Placement;
#[cfg(feature = "pbservice")]
pub use cluster::VIEW_LABEL;
pub use cluster::{Parts, SHARDS, Service, TestCluster, wait_until};
#[cfg(feature = "shardkv")]
pub use layer::{GroupMachine, Layer, StoreLimits};
#[cfg(feature = "full")]
pub use stores::check_stores;

/// Adds samples of all `variants` of a message to `golden`, and asserts that their encodings are
/// canonical.
///
/// # Panics
///
/// If an encoding is not canonical, a variant has no sample, or a sample changes in a round trip.
#[cfg(feature = "paxosrsm")]
pub fn add_messages<T: paxosrsm::Codec + std::fmt::Debug + PartialEq>(
    golden: &mut simulator::Golden,
    samples: &[T],
    variants: (fn(&T) -> &'static str, &[&str]),
) {
    for sample in samples {
        paxosrsm::conformance::assert_canonical_encoding::<T>(&sample.to_bytes());
    }
    let decode = |bytes: &[u8]| T::decode(&bytes.to_vec().into()).expect("a valid encoding");
    golden.add_all(samples, variants, |sample| sample.to_bytes().into(), decode);
}
