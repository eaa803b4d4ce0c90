//! What tests and demos need: the conformance suites, a simulated disk and a log that stores
//! nothing.
//!
//! [`NodeStorage::in_memory`](crate::NodeStorage::in_memory) uses the simulated disk and that log,
//! so both are compiled even without the feature `testing`.

#[cfg(feature = "testing")]
pub mod conformance;
pub(crate) mod memory_log;
// `NodeStorage::in_memory` keeps its files on this disk, but uses none of its faults.
#[cfg_attr(not(feature = "testing"), allow(dead_code, unreachable_pub))]
pub(crate) mod sim_disk;
