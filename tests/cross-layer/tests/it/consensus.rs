//! Synod's own consensus cores pass the public suite.

use std::time::Duration;

use consensus_suite::{MAX_TRAILING_ENTRIES, check_consensus};
use paxos::Tuning;
use paxosrsm::{MultiPaxos, single_node::SingleNodeEngine};
use protocol::NodeId;

fn short_log() -> Tuning {
    Tuning { trailing_slots: MAX_TRAILING_ENTRIES, ..Tuning::default() }
}

pub(crate) fn multi_paxos(me: NodeId, members: &[NodeId]) -> MultiPaxos {
    MultiPaxos::new(me, members).tuning(short_log())
}

#[test]
fn single_node_passes_suite() {
    check_consensus(&[1], |me, _| SingleNodeEngine(me));
}

/// Without trailing slots and with small pages, truncation and paged promises are frequent.
#[test]
fn paxos_passes_suite() {
    check_consensus(&[1, 3, 5], |me, members| {
        let tuning = Tuning {
            trailing_slots: 0,
            max_page_bytes: 40,
            max_batch_commands: 1,
            ..Tuning::default()
        };
        MultiPaxos::new(me, members).tuning(tuning)
    });
}

/// A lease lasts one election timeout. This one outlasts a restarted node's wait for its peers.
#[test]
fn paxos_with_leases_passes_suite() {
    check_consensus(&[3], |me, members| {
        let tuning = Tuning { election_timeout: Duration::from_secs(2), ..short_log() };
        MultiPaxos::new(me, members).leader_lease(true).tuning(tuning)
    });
}
