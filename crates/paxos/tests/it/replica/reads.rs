//! Reads during a change of leader. The group has five nodes, so a read needs heartbeat replies
//! from two peers. With one reply it is *half confirmed*.

use paxos::Tuning;

use super::*;

/// Elects the node with promises from nodes 2 and 3, which report `accepted`.
fn elect(node: &mut Harness, accepted: &[Proposal]) -> Ballot {
    let ballot = node.campaign();
    for peer in [N2, N3] {
        node.reply(peer, is_prepare, Promise { votes: accepted.to_vec(), ..promise(ballot, 0) });
    }
    ballot
}

fn leader_of_five(accepted: &[Proposal]) -> (Harness, Ballot) {
    let mut node = Harness::recover(Config::new(N1, (1..=5).map(NodeId)), Vec::new());
    let ballot = elect(&mut node, accepted);
    (node, ballot)
}

/// Starts a read and returns its request id.
fn read(node: &mut Harness) -> u64 {
    node.call(None, LocalRequest::ReadIndex(Bytes::new()));
    node.wake(Duration::ZERO);
    node.last_request_id
}

/// Delivers a heartbeat reply from each of `peers`.
fn confirm(node: &mut Harness, peers: &[u16], ballot: Ballot, read_seq: u64) {
    for peer in peers {
        node.reply(NodeId(*peer), is_heartbeat, heartbeat_reply(ballot, read_seq));
        node.wake(Duration::ZERO);
    }
}

#[test]
fn half_confirmed_read_fails_when_the_leader_is_deposed() {
    let (mut node, old) = leader_of_five(&[]);
    let request_id = read(&mut node);
    confirm(&mut node, &[2, 2], old, 1);
    assert!(!node.is_ready(request_id));
    node.call(Some(N3), prepare(ballot(2, N3)));
    confirm(&mut node, &[4], old, 1);
    assert_eq!(node.error_of(request_id), Some(RequestError::NotLeader(Some(N3))));
}

#[test]
fn read_does_not_join_a_check_that_has_started() {
    let (mut node, ballot) = leader_of_five(&[]);
    let first = read(&mut node);
    confirm(&mut node, &[2], ballot, 1);
    let second = read(&mut node);
    confirm(&mut node, &[3, 4, 5], ballot, 1);
    confirm(&mut node, &[2], ballot, 2);
    assert!(node.is_ready(first) && !node.is_ready(second));
    confirm(&mut node, &[5], ballot, 2);
    assert!(node.is_ready(second));
}

/// `read_seq` restarts at 1 with each ballot, so replies to the old ballot carry the number that
/// the new read waits for. Node 2 replies before the change of ballot, and nodes 4 and 5 after it.
#[test]
fn replies_to_an_earlier_ballot_do_not_confirm_a_read() {
    let (mut node, old) = leader_of_five(&[]);
    read(&mut node);
    confirm(&mut node, &[2], old, 1);
    node.call(Some(N3), prepare(ballot(2, N3)));
    let new = elect(&mut node, &[]);
    let request_id = read(&mut node);
    confirm(&mut node, &[4, 5], old, 1);
    confirm(&mut node, &[3], new, 1);
    assert!(!node.is_ready(request_id));
    confirm(&mut node, &[4], new, 1);
    assert!(node.is_ready(request_id));
}

#[test]
fn confirmed_read_waits_for_recovered_values() {
    let (mut node, ballot) = leader_of_five(&[proposal(0, ballot(0, N3), "acknowledged")]);
    let request_id = read(&mut node);
    confirm(&mut node, &[2, 3], ballot, 1);
    for peer in [N2, N3] {
        assert!(!node.is_ready(request_id));
        node.reply(peer, is_accept, vote(ballot, 0));
    }
    assert!(node.is_ready(request_id));
}

#[test]
fn node_that_promised_a_higher_ballot_confirms_nothing() {
    let mut node = Harness::new(Mode::Append);
    node.call(Some(N3), accept(ballot(2, N3), 0, "v"));
    assert_eq!(
        expect_nack(node.call(Some(N2), heartbeat(ballot(1, N2), 1))).promised,
        ballot(2, N3)
    );
    assert!(node.decided().is_empty(), "the watermark is not applied either");
}

#[test]
fn reads_in_every_stage_count_toward_the_limits_until_they_are_answered() {
    for (max_queue_commands, max_queue_bytes) in [(4, 1000), (1000, 4)] {
        let tuning = Tuning { max_queue_commands, max_queue_bytes, ..Tuning::default() };
        let config = Config { tuning, ..config(Mode::Append) };
        let mut node = Harness::recover(config, Vec::new());
        let ballot = node.become_leader(vec![proposal(0, ballot(0, N3), "delays the reads")]);
        let is_admitted = |node: &mut Harness| {
            let reply = node.call_local(LocalRequest::ReadIndex("q".into()));
            node.wake(Duration::ZERO);
            reply != Some(Err(RequestError::Busy))
        };
        assert!(is_admitted(&mut node));
        confirm(&mut node, &[2], ballot, 1);
        // One read is confirmed. The next starts a check, and two wait for the check after it.
        assert_eq!([(); 4].map(|()| is_admitted(&mut node)), [true, true, true, false]);
        node.reply(N2, is_accept, vote(ballot, 0));
        assert_eq!([(); 2].map(|()| is_admitted(&mut node)), [true, false]);
    }
}

#[test]
fn explicit_mode_has_no_reads() {
    let mut node = Harness::new(Mode::Explicit);
    node.become_leader(Vec::new());
    let request_id = read(&mut node);
    assert_eq!(node.error_of(request_id), Some(RequestError::Malformed));
}
