//! Synod's own consensus cores pass the public suite.

use std::time::Duration;

use paxos::Config;
use paxosrsm::SingleNodeEngine;
use protocol::NodeId;
use testkit::{MAX_TRAILING_ENTRIES, check_consensus};

pub(crate) fn multi_paxos(me: NodeId, members: &[NodeId]) -> Config {
    Config { trailing_slots: MAX_TRAILING_ENTRIES, ..Config::new(me, members.to_vec()) }
}

#[test]
fn single_node_passes_suite() {
    check_consensus(&[1], |me, _| SingleNodeEngine(me));
}

/// Without trailing slots and with small pages, truncation and paged promises are frequent.
#[test]
fn paxos_passes_suite() {
    check_consensus(&[1, 3, 5], |me, members| Config {
        trailing_slots: 0,
        max_page_bytes: 40,
        max_batch_commands: 1,
        ..multi_paxos(me, members)
    });
}

/// A lease lasts one election timeout. This one outlasts a restarted node's wait for its peers.
#[test]
fn paxos_with_leases_passes_suite() {
    check_consensus(&[3], |me, members| Config {
        leader_lease: true,
        election_timeout: Duration::from_secs(2),
        ..multi_paxos(me, members)
    });
}
