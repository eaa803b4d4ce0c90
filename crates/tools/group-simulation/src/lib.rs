//! A group of `paxosrsm` replicas in the simulator, with any consensus core and any state machine.
//!
//! A system under test keeps a [`ReplicaGroup`] for each of its groups, and passes the events of the
//! replicas on to it. The group recovers the replicas, stores their snapshots, and checks the
//! invariants of a replicated state machine. `consensus-suite` and `layer-simulations` build on it.
//!
//! # Where to start reading
//!
//! [`ReplicaGroup`], and [`GroupParams`] for its settings. A [`consensus::Protocol`] builds the
//! group's cores, and adds the checks that need to know their protocol.

#![allow(missing_docs, reason = "equipment of Synod's own tests")]

mod drift;
mod group;
mod saved_state;

pub use drift::with_drift;
pub use group::{GroupParams, ReplicaGroup, consensus};
pub use saved_state::SavedState;
