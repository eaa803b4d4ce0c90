//! Consensus on raft-rs: its conformance, and the stores on top of it.

use layer_suites::Parts;
use swaps::raft::RaftEngine;

#[test]
fn conforms() {
    consensus_suite::check_consensus(&[1, 3, 5], RaftEngine::new);
}

#[test]
fn carries_the_stores() {
    layer_suites::check_stores(Parts::default().consensus(RaftEngine::new));
}
