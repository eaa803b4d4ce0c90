//! What tests and examples need: a suite that checks a state machine, and a consensus core that
//! runs a replica without peers.

#[cfg(feature = "testing")]
pub mod conformance;
pub mod single_node;
