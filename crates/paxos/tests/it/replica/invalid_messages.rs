//! Invalid messages must not cause a panic, an endless loop or an unsafe promise.

use super::*;
use paxos::core::{Forward, ForwardReply, Ignored};

/// Both ends of `u64`, the highest valid round (2^48) and the highest valid slot (2^62).
const EXTREME_VALUES: [u64; 6] = [0, 1, 1 << 48, 1 << 62, u64::MAX - 1, u64::MAX];

fn extreme_watermark(number: u64) -> Watermark {
    let slot = Slot(number);
    Watermark { start: slot, end: slot, ranges: vec![Slot(0)..slot, slot..slot] }
}

/// Returns peer requests with `number` as their slots and rounds.
fn requests(number: u64) -> Vec<Request> {
    let ballot = ballot(number, N2);
    let slot = Slot(number);
    let watermark = extreme_watermark(number);
    let done = vec![(N1, slot), (N2, slot), (N3, slot)];
    let huge = Value::Data(Bytes::from(vec![0; 5 << 20]));
    vec![
        stamped(PeerRequest::Prepare {
            prepare: Prepare { ballot, slots: slot..Slot::END },
            released: None,
        }),
        stamped(PeerRequest::Prepare {
            prepare: Prepare { ballot, slots: slot..Slot(0) },
            released: None,
        }),
        prepare(super::ballot(7, N1)),
        stamped(Heartbeat {
            ballot,
            watermark: Watermark { ranges: vec![slot..Slot(0); 2], ..watermark.clone() },
            ..Heartbeat::default()
        }),
        stamped(Accept {
            ballot,
            slot,
            value: value("x"),
            watermark: watermark.clone(),
            in_flight_kib: 0,
        }),
        stamped(Accept {
            ballot,
            slot,
            value: huge,
            watermark: watermark.clone(),
            in_flight_kib: 0,
        }),
        stamped(Heartbeat {
            ballot,
            watermark,
            read_seq: number,
            sent_at: Some(protocol::Time(number)),
            done,
        }),
        stamped(paxos::core::Fetch { from: slot, failures: 0 }),
        stamped(Forward { slot, value: value("x") }),
    ]
}

fn replies(number: u64) -> Vec<Reply> {
    let ballot = ballot(number, N2);
    let slot = Slot(number);
    let committed = slot;
    let done = vec![(N2, slot)];
    let accepted = vec![proposal(number, ballot, "x")];
    vec![
        Promise { ballot, committed, votes: accepted.clone(), slots: Slot(0)..Slot::END }.into(),
        Promise { ballot, committed: Slot(0), votes: accepted, slots: Slot(0)..slot }.into(),
        Accepted { ballot, slot }.into(),
        HeartbeatReply { ballot, read_seq: number, committed, done, ..HeartbeatReply::default() }
            .into(),
        Nack { promised: Ballot::NONE, committed }.into(),
        Nack { promised: ballot, committed }.into(),
        ProbeReply {
            ballot,
            healthy_leader: Some(ballot),
            committed,
            floor: committed,
            membership: number,
            is_campaigning: true,
            disk: DiskHealth::Fast,
            votes: vec![paxos::core::KnownVote { voter: N3, ballot, slot }],
        }
        .into(),
        FetchReply {
            chosen: vec![(slot, value("x"))],
            committed,
            floor: slot,
            snapshot: Some(slot),
        }
        .into(),
        ForwardReply::Chosen(slot, value("x")).into(),
        ForwardReply::Forgotten(slot).into(),
    ]
}

#[test]
fn extreme_numbers_cause_no_panic_or_hang() {
    for mode in [Mode::Append, Mode::Explicit] {
        for number in EXTREME_VALUES {
            for is_leader in [false, true] {
                let mut node = Harness::new(mode);
                if is_leader {
                    node.become_leader(vec![proposal(3, ballot(1, N3), "x")]);
                }

                for request in requests(number) {
                    node.call(Some(N2), request);
                }

                for reply in replies(number) {
                    let call = node.driver.sent.last().map_or(CallId(1), |sent| sent.call);
                    node.driver.on_reply(N2, call, reply);
                    node.drain();
                }

                for _ in 0..20 {
                    node.wake(Duration::from_millis(100));
                }

                node.call(None, LocalRequest::Start(Slot(number), Bytes::new()));
                node.call(None, LocalRequest::Done(Slot(number)));
                _ = node.core().fate(Slot(number));
                node.wake(Duration::from_millis(100));
            }
        }
    }
}

/// Only the proposer of a ballot may use it.
#[test]
fn ballot_of_another_node_is_ignored() {
    let mut node = Harness::new(Mode::Append);
    assert_eq!(node.call(Some(N2), prepare(ballot(9, N1))), None);
    assert_eq!(node.call(Some(N2), accept(ballot(9, N3), 0, "x")), None);
    assert_eq!(node.call(None, prepare(ballot(9, N3))), None);
    assert_eq!(node.ignored(), [Ignored::Invalid, Ignored::Invalid, Ignored::NotAMember]);
    assert_eq!(node.core().acceptor().promised(), Ballot::NONE);
}

/// A large promise arrives in pages, each naming the slots that it covers. If their end does not
/// advance, the candidate stops asking this peer and can still win with another one.
#[test]
fn candidate_stops_paging_without_progress() {
    for next_pages in [&[0][..], &[7, 7], &[7, 3], &[7, 9, 8]] {
        let mut node = Harness::new(Mode::Append);
        let ballot = node.campaign();
        for next in next_pages {
            node.reply(
                N2,
                is_prepare,
                Promise { slots: Slot(0)..Slot(*next), ..promise(ballot, 0) },
            );
        }
        let requests = node.recipients(is_prepare).into_iter().filter(|to| *to == N2).count();
        assert_eq!(requests, next_pages.len(), "no request follows the last of {next_pages:?}");
        assert_choice(node.ignored() == [Ignored::Invalid], "a page without progress is reported");
        assert!(!node.core().is_leader(), "an incomplete promise does not count");
        node.reply(N3, is_prepare, promise(ballot, 0));
        assert!(node.core().is_leader());
    }
}

/// A promise reports a vote in slot 2^60. Filling the gap before it with no-ops would exhaust
/// memory.
#[test]
fn candidate_gives_up_on_huge_log_gap() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.campaign();
    let accepted = vec![proposal(1 << 60, super::ballot(1, N3), "x")];
    let promise = Promise { votes: accepted, ..promise(ballot, 0) };
    node.reply(N2, is_prepare, promise);
    assert!(!node.core().is_leader() && node.core().role().ballot().is_none());
}

/// Requesting the next page for every duplicate would multiply the pages in flight.
#[test]
fn duplicate_promise_page_triggers_no_request() {
    let mut node = Harness::new(Mode::Explicit);
    let ballot = node.campaign();
    let call = node.latest_call(N2, is_prepare);
    let sent_before = node.driver.sent.len();
    let accepted = vec![proposal(3, super::ballot(1, N3), "x")];
    let page = Promise { ballot, committed: Slot(0), votes: accepted, slots: Slot(0)..Slot(4) };
    for _ in 0..3 {
        node.driver.on_reply(N2, call, page.clone().into());
        node.drain();
    }
    assert_eq!(node.driver.sent.len(), sent_before + 1, "the next page is requested once");
    assert_choice(node.ignored() == [Ignored::Duplicate; 2], "each repeated page is reported");
}

/// The leader would log that vote, and its peers would refuse every probe that reports it.
#[test]
fn vote_with_an_invalid_ballot_is_not_noted() {
    let mut node = Harness::new(Mode::Append);
    node.become_leader(Vec::new());
    node.append(1);
    node.reply(N2, is_accept, vote(ballot(u64::MAX, N1), 0));
    assert_eq!(node.ignored(), [Ignored::Invalid]);
}
