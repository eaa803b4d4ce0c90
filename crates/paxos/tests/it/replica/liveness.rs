//! Liveness: no request waits forever, and no node retries in a tight loop.

use super::*;
use paxos::core::{Forward, ForwardReply, RoleChangeReason};

fn fetch_count(node: &Harness) -> usize {
    node.driver.sent.iter().filter(|sent| is_fetch(&sent.request)).count()
}

#[test]
fn fetch_without_new_values_backs_off() {
    let mut node = Harness::new(Mode::Append);
    // The heartbeat announces that slots 0 to 4 are chosen, so the node starts to fetch them.
    let watermark = Watermark { start: Slot(0), end: Slot(5), ranges: Vec::new() };
    let heartbeat = Heartbeat { ballot: ballot(1, N2), watermark, ..Heartbeat::default() };
    node.call(Some(N2), stamped(heartbeat));
    node.wake(Duration::ZERO);
    node.wake(Duration::from_millis(10));

    // Every reply repeats slot 3 and never contains slot 0.
    let page = FetchReply {
        chosen: vec![(Slot(3), value("later"))],
        committed: Slot(0),
        floor: Slot(0),
        snapshot: None,
    };
    for _ in 0..50 {
        let sent = node.driver.sent.last().cloned().expect("a request was sent");
        if is_fetch(&sent.request) {
            node.driver.on_reply(sent.to, sent.call, page.clone().into());
            node.drain();
        }
        node.wake(Duration::ZERO);
    }

    assert!(fetch_count(&node) <= 3, "{} fetches without a delay", fetch_count(&node));
}

/// A `Start` request makes a follower without a leader time out sooner. A candidate must keep its
/// full timeout, which acceptors with slow disks need to sync their promises.
#[test]
fn pending_start_does_not_shorten_campaign() {
    let mut node = Harness::new(Mode::Explicit);
    node.call(None, LocalRequest::Start(Slot(0), Bytes::from_static(b"v")));
    node.campaign();
    for _ in 0..40 {
        node.wake(Duration::from_millis(10));
    }
    let is_campaign_failure = |o: &Output| {
        matches!(o, Output::RoleChanged { reason: RoleChangeReason::CampaignFailed, .. })
    };
    assert!(
        !node.driver.outputs.iter().any(is_campaign_failure),
        "the candidate gave up before a slow disk could sync"
    );
}

#[test]
fn forward_is_answered_when_slot_is_forgotten() {
    let mut node = Harness::new(Mode::Explicit);
    node.become_leader(Vec::new());

    let forward = Forward { slot: Slot(4), value: value("v") };
    assert_eq!(node.call(Some(N2), stamped(forward)), None);
    let forward_id = node.last_request_id;
    assert_eq!(node.core().status().undecided, 1);

    let leader_ballot = node.core().role().ballot().expect("the node is the leader");
    node.wake(Duration::from_millis(100));
    // All members have released the slots below 9, including the forwarded one.
    let done = vec![(N1, Slot(9)), (N2, Slot(9)), (N3, Slot(9))];
    let read_seq = 0;
    let committed = Slot(0);
    let reply = HeartbeatReply {
        ballot: leader_ballot,
        read_seq,
        committed,
        done,
        ..HeartbeatReply::default()
    };
    node.reply(N2, is_heartbeat, reply);

    assert_eq!(node.reply_to(forward_id), Some(ForwardReply::Forgotten(Slot(9)).into()));
    assert_eq!(node.core().status().undecided, 0, "truncated slots are no longer undecided");
}

#[test]
fn deposed_leader_does_not_follow_itself() {
    let mut node = Harness::new(Mode::Append);
    let old_ballot = node.become_leader(Vec::new());
    node.wake(Duration::from_millis(100));
    let nack = Nack { promised: ballot(9, N3), committed: Slot(0) };
    node.reply(N2, is_heartbeat, nack);
    assert!(!node.core().is_leader());
    node.call(Some(N1), accept(old_ballot, 0, "late"));
    assert_eq!(node.core().leader(), None);
}
