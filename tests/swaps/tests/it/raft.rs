//! Consensus on raft-rs: its conformance, and the stores on top of it.

use swaps::raft::RaftEngine;
use testkit::Parts;

#[test]
fn conforms() {
    testkit::check_consensus(&[1, 3, 5], RaftEngine::new);
}

#[test]
fn carries_the_stores() {
    testkit::check_stores(Parts::default().consensus(RaftEngine::new));
}
