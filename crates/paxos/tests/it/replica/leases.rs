//! Leader leases. A grant lasts 500 ms, of which the leader may use 450 ms.

use protocol::Time;

use super::*;

pub(super) const LEADER: Ballot = Ballot { round: 5, node: N2 };
const RIVAL: Ballot = Ballot { round: 9, node: N3 };
/// The leader's clock, which is unrelated to the follower's.
const SENT_AT: Time = Time(77_000_000_000);

pub(super) fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(super) fn lease_config() -> Config {
    Config { leader_lease: true, ..config(Mode::Append) }
}

/// Delivers a heartbeat that asks for a lease.
fn ask(node: &mut Harness, ballot: Ballot) -> HeartbeatReply {
    let heartbeat = Heartbeat { ballot, sent_at: Some(SENT_AT), ..Heartbeat::default() };
    match node.call(Some(ballot.node), stamped(heartbeat)) {
        Some(Reply::HeartbeatReply(reply)) => reply,
        other => panic!("expected HeartbeatReply, got {other:?}"),
    }
}

/// Lets the node find the leader of `ballot` healthy, and then asks it for a lease.
pub(super) fn follow(node: &mut Harness, ballot: Ballot) -> HeartbeatReply {
    node.call(Some(ballot.node), heartbeat(ballot, 0));
    node.wake(Duration::ZERO);
    let healthy = ProbeReply { healthy_leader: Some(ballot), ..ProbeReply::default() };
    node.reply(ballot.node, is_probe, healthy);
    ask(node, ballot)
}

/// Returns a node that has just granted a lease to [`LEADER`].
fn follower() -> Harness {
    let mut node = Harness::recover(lease_config(), Vec::new());
    assert!(follow(&mut node, LEADER).lease_until.is_some());
    node
}

fn promises(node: &mut Harness, ballot: Ballot, released: Option<Ballot>) -> bool {
    let prepare =
        PeerRequest::Prepare { prepare: Prepare { ballot, slots: Slot(0)..Slot::END }, released };
    matches!(node.call(Some(ballot.node), stamped(prepare)), Some(Reply::Promise(_)))
}

/// Returns whether the node answers a read without hearing from a peer.
pub(super) fn reads_alone(node: &mut Harness) -> bool {
    node.call(None, LocalRequest::ReadIndex(Bytes::new()));
    node.wake(Duration::ZERO);
    node.is_ready(node.last_request_id)
}

/// Delivers a grant for the next 450 ms.
pub(super) fn grant(node: &mut Harness, from: NodeId, ballot: Ballot) {
    let lease_until = Some(node.driver.now.plus(millis(450)));
    node.reply(from, is_heartbeat, HeartbeatReply { lease_until, ..heartbeat_reply(ballot, 0) });
}

#[test]
fn grant_counts_from_sending_less_the_drift() {
    assert_eq!(ask(&mut follower(), LEADER).lease_until, Some(SENT_AT.plus(millis(450))));
}

#[test]
fn node_without_the_option_grants_nothing() {
    let mut node = Harness::new(Mode::Append);
    assert_eq!(follow(&mut node, LEADER).lease_until, None);
    assert!(promises(&mut node, RIVAL, None));
}

#[test]
fn follower_promises_nothing_until_its_grant_ends() {
    let mut node = follower();
    node.wake(millis(499));
    assert!(!promises(&mut node, RIVAL, None));
    node.wake(millis(1));
    assert!(promises(&mut node, RIVAL, None));
}

#[test]
fn follower_does_not_campaign_until_its_grant_ends() {
    let mut node = follower();
    node.wake(millis(75));
    node.fail_call(N2, is_probe);
    node.wake(millis(150));
    node.fail_call(N2, is_probe);
    node.reply(N3, is_probe, ProbeReply::default());
    assert_eq!(node.core().role().ballot(), None);
    node.campaign();
}

#[test]
fn refused_candidate_asks_again() {
    let mut node = Harness::new(Mode::Append);
    node.campaign();
    node.reply(N2, is_prepare, Nack { promised: Ballot::NONE, committed: Slot(0) });
    node.wake(millis(75));
    assert_eq!(node.recipients(is_prepare)[2..], [N2]);
}

#[test]
fn restarted_node_waits_one_lease_whatever_its_options() {
    let mut before = follower();
    before.driver.records.clear(); // The truncation removes them.
    before.call(None, LocalRequest::Install(Slot(3)));
    let mut shorter = lease_config();
    shorter.tuning.election_timeout = millis(300);
    for config in [lease_config(), shorter, config(Mode::Append)] {
        let mut records = before.driver.records.clone();
        // A second crash during the wait does not shorten it.
        records.extend(Harness::recover(config.clone(), records.clone()).driver.records);
        let mut node = Harness::recover(config, records);
        node.wake(millis(499));
        assert!(!promises(&mut node, RIVAL, Some(LEADER)), "the grantee is unknown");
        node.wake(millis(1));
        assert!(promises(&mut node, RIVAL, None));
    }
}

#[test]
fn node_stops_waiting_at_restarts_once_leases_are_off() {
    let mut records = follower().driver.records;
    let mut node = Harness::recover(config(Mode::Append), records.clone());
    node.wake(millis(500));
    records.extend(node.driver.records);
    assert!(promises(&mut Harness::recover(config(Mode::Append), records), RIVAL, None));
}

#[test]
fn first_grant_waits_for_the_disk() {
    let core = recover(lease_config(), Slot(0), Vec::new()).expect("a valid configuration");
    let driver = Driver::new(DurableCore::new(N1, core, Lsn(0)));
    let mut node = Harness { driver, last_request_id: 0, auto_sync: false };
    node.wake(Duration::ZERO);
    node.answer_first_probes();
    assert_eq!(follow(&mut node, LEADER).lease_until, None);
    node.sync();
    assert!(ask(&mut node, LEADER).lease_until.is_some());
}

#[test]
fn only_the_grantee_can_release_a_lease() {
    let mut node = follower();
    let earlier = ballot(4, N3);
    assert_eq!(ask(&mut node, earlier).lease_until, None, "a late heartbeat");
    assert!(!promises(&mut node, RIVAL, Some(earlier)));
    assert!(promises(&mut node, RIVAL, Some(LEADER)));
    assert!(promises(&mut follower(), ballot(6, N2), None), "the grantee campaigns again");
}

#[test]
fn leader_reads_alone_while_the_grants_of_a_majority_last() {
    for (peers, after, expected) in [(1, 0, false), (2, 449, true), (2, 450, false)] {
        let config = Config { members: (1..=5).map(NodeId).collect(), ..lease_config() };
        let mut node = Harness::recover(config, Vec::new());
        let ballot = node.campaign();
        node.reply(N2, is_prepare, promise(ballot, 0));
        node.reply(N3, is_prepare, promise(ballot, 0));
        node.wake(Duration::ZERO);
        for peer in &[N2, N3][..peers] {
            grant(&mut node, *peer, ballot);
        }
        node.driver.now = node.driver.now.plus(millis(after));
        assert_eq!(reads_alone(&mut node), expected, "{peers} grants, {after} ms ago");
    }
}

#[test]
fn read_under_a_lease_waits_for_recovered_values() {
    let mut node = Harness::recover(lease_config(), Vec::new());
    let ballot = node.become_leader(vec![proposal(0, ballot(0, N3), "acknowledged")]);
    grant(&mut node, N2, ballot);
    assert!(!reads_alone(&mut node));
    node.reply(N2, is_accept, vote(ballot, 0));
    assert!(node.is_ready(node.last_request_id));
}

#[test]
fn grants_to_an_earlier_ballot_give_no_lease() {
    let mut node = Harness::recover(lease_config(), Vec::new());
    let old = node.become_leader(Vec::new());
    // Node 2 has a long election timeout, so its grant outlasts the next election.
    let lease_until = Some(node.driver.now.plus(millis(60_000)));
    node.reply(N2, is_heartbeat, HeartbeatReply { lease_until, ..heartbeat_reply(old, 0) });
    assert!(reads_alone(&mut node));
    assert_eq!(node.core().status().lease_reads, 1);
    node.call(Some(N3), heartbeat(RIVAL, 0));
    node.become_leader(Vec::new());
    assert!(!reads_alone(&mut node));
}
