//! Bounds and costs in `Explicit` mode.

use std::time::Instant;

use super::*;
use paxos::core::{Forward, ForwardReply};

fn last_heartbeat(node: &mut Harness) -> Request {
    node.wake(Duration::from_millis(100));
    let latest = node.driver.sent.iter().rfind(|sent| is_heartbeat(&sent.request));
    latest.expect("a heartbeat was sent").request.clone()
}

#[test]
fn waiting_forwards_are_bounded() {
    let mut limited = config(Mode::Explicit);
    limited.tuning.max_undecided_slots = 4;
    let mut node = Harness::recover(limited, Vec::new());
    let ballot = node.campaign();

    // Node 2 has committed slots 0 to 9. A `Forward` for one of them must wait until the leader has
    // fetched the value.
    node.reply(N2, is_prepare, promise(ballot, 10));
    for slot in (0..10).cycle().take(50) {
        for peer in [N2, N3] {
            node.call(Some(peer), stamped(Forward { slot: Slot(slot), value: value("new") }));
        }
    }
    assert_eq!(100 - node.driver.replies.len(), 8, "two peers wait for four slots");

    node.driver.replies.clear();
    node.run_millis(10);
    node.reply(N2, is_fetch, page(0..1));
    let chosen = Reply::from(ForwardReply::Chosen(Slot(0), value("v")));
    assert_eq!(
        node.driver.replies,
        [(81, chosen.clone()), (82, chosen)],
        "only the latest Forward of each peer gets the value"
    );
}

#[test]
fn highest_slot_does_not_invalidate_heartbeats() {
    for request in
        [LocalRequest::Done(Slot(u64::MAX)), LocalRequest::Start(Slot::MAX, Bytes::new())]
    {
        let mut leader = Harness::new(Mode::Explicit);
        let ballot = leader.become_leader(Vec::new());
        leader.call(None, request);
        leader.wake(Duration::ZERO);
        for (slot, _) in leader.proposals() {
            leader.reply(N2, is_accept, vote(ballot, slot.0));
        }
        let mut follower = Harness::recover(config(Mode::Explicit), Vec::new());
        let reply = follower.call(Some(N1), last_heartbeat(&mut leader));
        leader.reply(N2, is_heartbeat, reply.expect("the heartbeat is valid"));
        assert_eq!(leader.ignored(), []);
    }
}

#[test]
fn recovered_values_above_a_gap_are_announced_as_ranges() {
    let mut node = Harness::new(Mode::Explicit);
    node.call(None, LocalRequest::Start(Slot(2), Bytes::from_static(b"new")));
    let slots = [1, 2, 3, 4, 7];
    let ballot =
        node.become_leader(slots.map(|slot| proposal(slot, ballot(1, N3), "old")).to_vec());
    assert!(node.proposals().iter().all(|(_, proposed)| *proposed == value("old")));
    for slot in slots {
        node.reply(N2, is_accept, vote(ballot, slot));
    }
    assert_eq!(node.decided(), slots);
    let Request::Peer(_, PeerRequest::Heartbeat(heartbeat)) = last_heartbeat(&mut node) else {
        unreachable!()
    };
    assert_eq!(heartbeat.watermark.ranges, [Slot(1)..Slot(5), Slot(7)..Slot(8)]);
}

/// The follower never learns slot 0. The test compares the time per slot in the first and the last
/// hundred slots. It takes the minimum of each hundred, which other load on the machine hardly
/// affects.
#[test]
fn timing_cost_of_a_slot_does_not_grow_above_a_gap() {
    for mode in [Mode::Explicit, Mode::Append] {
        let mut leader = Harness::new(mode);
        let mut follower = Harness::new(mode);
        let ballot = leader.become_leader(Vec::new());
        if mode == Mode::Append {
            leader.append(1);
            leader.reply(N2, is_accept, vote(ballot, 0));
        }

        let decide = |slot| {
            leader.driver.sent.clear();
            leader.driver.replies.clear();
            follower.driver.replies.clear();
            let started_at = Instant::now();
            let request = match mode {
                Mode::Explicit => LocalRequest::Start(Slot(slot), Bytes::new()),
                Mode::Append => LocalRequest::Propose(Bytes::new()),
            };
            leader.call(None, request);
            leader.wake(Duration::ZERO);
            let accept = &leader.driver.sent[0].request;
            let vote = follower.call(Some(N1), accept.clone());
            leader.reply(N2, is_accept, vote.expect("a vote"));
            started_at.elapsed()
        };

        let times: Vec<Duration> = (1..=10_000).map(decide).collect();
        assert!(follower.core().chosen_log().value(Slot(9_999)).is_some());
        let [first, last] =
            [&times[..100], &times[9_900..]].map(|part| *part.iter().min().expect("times"));
        assert!(last < first * 5, "{mode:?}: the time per slot grew from {first:?} to {last:?}");
    }
}
