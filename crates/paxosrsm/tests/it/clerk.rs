//! The clerk's handling of timeouts, redirects and expired sessions.

use std::assert_matches;

use bytes::Bytes;
use protocol::NodeId;
use simulator::assert_choice;

use paxosrsm::{
    Members,
    clerk::{Attempt, AttemptResult, Clerk, NextStep},
    consensus::RequestError,
    sessions::{ClientId, Command, Response},
    state_machine::{Codec, Raw},
};

fn clerk() -> Clerk {
    Clerk::new((1..=3).map(NodeId).collect(), 1, 0)
}

fn reply(response: &Response<u64>) -> AttemptResult {
    AttemptResult::Done { bytes: response.to_bytes(), leader_hint: None }
}

#[track_caller]
fn expect_retry(next: NextStep) -> Attempt {
    match next {
        NextStep::Retry(attempt) => attempt,
        other => panic!("expected a retry, got {other:?}"),
    }
}

/// Returns the client id and sequence number of a command, or `None` if it has no session.
fn client_and_seq(attempt: &Attempt) -> Option<(u64, u64)> {
    match Command::<Raw>::decode(&attempt.request.bytes).expect("a command") {
        Command::Register { .. } | Command::Idempotent(_) => None,
        Command::Execute { client, seq, .. } => Some((client.number, seq.0)),
    }
}

/// Returns a clerk with client id 7, and the attempt of its first command.
fn registered_clerk() -> (Clerk, Attempt) {
    let mut clerk = clerk();
    clerk.submit(&Raw(Bytes::from_static(b"a")));
    let attempt = expect_retry(clerk.on_result(reply(&Response::Registered(ClientId::lowest(7)))));
    (clerk, attempt)
}

#[test]
fn new_client_registers_and_then_sends_its_command_under_that_id() {
    let mut clerk = clerk();
    let first = clerk.submit(&Raw(Bytes::from_static(b"a")));
    assert_eq!(client_and_seq(&first), None, "a new client registers first");
    let attempt = expect_retry(clerk.on_result(reply(&Response::Registered(ClientId::lowest(7)))));
    assert_eq!(client_and_seq(&attempt), Some((7, 1)));
}

#[test]
fn response_is_unwrapped_only_if_it_comes_from_sessions() {
    let (mut clerk, _) = registered_clerk();
    assert_eq!(clerk.on_result(reply(&Response::Done(3))), NextStep::Done(3u64.to_bytes()));
    clerk.query("q".into());
    assert_eq!(
        clerk.on_result(AttemptResult::Done { bytes: "r".into(), leader_hint: None }),
        NextStep::Done("r".into())
    );
    clerk.submit_without_session("c".into());
    assert_eq!(
        clerk.on_result(AttemptResult::Done { bytes: "r".into(), leader_hint: None }),
        NextStep::Done("r".into())
    );
}

#[test]
fn command_may_have_applied_exactly_if_an_attempt_had_an_unknown_outcome() {
    let results = [
        (AttemptResult::Unreachable, false),
        (AttemptResult::Error(RequestError::Busy), false),
        (AttemptResult::Error(RequestError::NotLeader(None)), false),
        (AttemptResult::Error(RequestError::OutcomeUnknown), true),
        (AttemptResult::NoReply, true),
    ];
    for (first, is_first_unknown) in results.clone() {
        for (second, is_second_unknown) in results.clone() {
            let (mut clerk, _) = registered_clerk();
            for result in [&first, &second] {
                let next = clerk.on_result(result.clone());
                assert_matches!(next, NextStep::Retry(_), "no retry after {result:?}: {next:?}");
            }
            let expected = is_first_unknown || is_second_unknown;
            assert_eq!(clerk.may_have_applied(), expected, "after {first:?} and then {second:?}");
        }
    }
}

#[test]
fn only_usable_redirects_are_followed() {
    let (mut clerk, attempt) = registered_clerk();
    let leader = (1..=3).map(NodeId).find(|node| *node != attempt.to).expect("another server");
    let next =
        expect_retry(clerk.on_result(AttemptResult::Error(RequestError::NotLeader(Some(leader)))));
    assert_eq!((next.to, client_and_seq(&next)), (leader, Some((7, 1))));
    let next = expect_retry(
        clerk.on_result(AttemptResult::Error(RequestError::NotLeader(Some(NodeId(99))))),
    );
    assert_ne!(next.to, leader, "a hint to an unknown node is ignored");
    let current = next.to;
    let next =
        expect_retry(clerk.on_result(AttemptResult::Error(RequestError::NotLeader(Some(current)))));
    assert_ne!(next.to, current, "a server's hint to itself is ignored");
    assert!(!clerk.may_have_applied());
}

#[test]
fn request_to_busy_server_is_retried_after_backoff() {
    let (mut clerk, attempt) = registered_clerk();
    let next = expect_retry(clerk.on_result(AttemptResult::Error(RequestError::Busy)));
    assert_eq!(next.request.bytes, attempt.request.bytes);
    assert!(!next.delay.is_zero());
    assert_choice(next.to == attempt.to, "a clerk stays with a busy server");
}

#[test]
fn unanswered_command_keeps_seq_at_next_server() {
    let (mut clerk, attempt) = registered_clerk();
    let mut to = attempt.to;
    for result in [
        AttemptResult::NoReply,
        AttemptResult::Error(RequestError::OutcomeUnknown),
        AttemptResult::Unreachable,
    ] {
        let next = expect_retry(clerk.on_result(result.clone()));
        assert_ne!(next.to, to, "the server after {result:?}");
        assert_eq!(client_and_seq(&next), Some((7, 1)), "after {result:?}");
        assert_eq!(next.request.bytes, attempt.request.bytes);
        to = next.to;
    }
    assert!(clerk.may_have_applied());
    let done = clerk.on_result(reply(&Response::Done(3)));
    assert_eq!(done, NextStep::Done(3u64.to_bytes()));
}

#[test]
fn server_that_reports_an_unknown_outcome_is_asked_once_more() {
    let (mut clerk, first) = registered_clerk();
    let unknown = AttemptResult::Error(RequestError::OutcomeUnknown);
    let [second, third] = [(); 2].map(|()| expect_retry(clerk.on_result(unknown.clone())));
    assert_choice(second.to == first.to, "the first retry goes to the server that has answered");
    assert_ne!(third.to, second.to);
}

#[test]
fn backoff_grows_up_to_limit() {
    let busy = AttemptResult::Error(RequestError::Busy);
    for (result, attempts) in [(busy, 7), (AttemptResult::Unreachable, 40)] {
        let (mut clerk, _) = registered_clerk();
        let delays = (0..40).map(|_| expect_retry(clerk.on_result(result.clone())).delay);
        let millis: Vec<_> = delays.map(|delay| delay.as_millis()).collect();
        let is_in_range = millis[0] <= 2 && millis.iter().all(|delay| *delay <= 100);
        assert!(is_in_range && millis[39] >= 50, "the pauses after {result:?}: {millis:?} ms");
        assert_choice(millis[attempts - 1] >= 50, "the pause doubles after each `Busy`");
    }
}

#[test]
fn pauses_are_short_while_an_election_may_last() {
    let (mut clerk, _) = registered_clerk();
    let mut waited = 0;
    while waited < 150_000 {
        let pause = expect_retry(clerk.on_result(AttemptResult::Unreachable)).delay;
        assert!((1..40_000).contains(&pause.as_micros()), "{pause:?} after {waited} us");
        waited += pause.as_micros();
    }
}

#[test]
fn expired_session_is_replaced_if_nothing_applied() {
    let (mut clerk, _) = registered_clerk();
    let next = expect_retry(clerk.on_result(reply(&Response::Expired)));
    assert_eq!(client_and_seq(&next), None, "the clerk registers again");
    let next = expect_retry(clerk.on_result(reply(&Response::Registered(ClientId::lowest(8)))));
    let sent = client_and_seq(&next);
    assert_matches!(sent, Some((8, 1..)), "the client and the number are {sent:?}");
    assert_choice(sent == Some((8, 1)), "a command keeps its number in a new session");
}

/// The first attempt may have been applied, so a retry in a new session could apply it twice.
#[test]
fn expiry_after_unanswered_attempt_is_unknown() {
    let (mut clerk, _) = registered_clerk();
    expect_retry(clerk.on_result(AttemptResult::NoReply));
    assert_eq!(clerk.on_result(reply(&Response::Expired)), NextStep::OutcomeUnknown);
    let next = clerk.submit(&Raw(Bytes::from_static(b"b")));
    assert_eq!(client_and_seq(&next), None, "the next command opens a new session");
}

/// An error means *not applied* only for that attempt, not for earlier ones.
#[test]
fn error_after_unanswered_attempt_is_unknown() {
    for error in [RequestError::TooLarge, RequestError::Malformed] {
        let (mut clerk, _) = registered_clerk();
        assert_eq!(clerk.on_result(AttemptResult::Error(error)), NextStep::Error(error));
        let (mut clerk, _) = registered_clerk();
        expect_retry(clerk.on_result(AttemptResult::NoReply));
        assert_eq!(clerk.on_result(AttemptResult::Error(error)), NextStep::OutcomeUnknown);
    }
}

#[test]
fn unanswered_registration_leaves_command_unapplied() {
    let mut clerk = clerk();
    clerk.submit(&Raw(Bytes::from_static(b"a")));
    let next = expect_retry(clerk.on_result(AttemptResult::NoReply));
    assert_eq!(client_and_seq(&next), None);
    assert!(!clerk.may_have_applied());
}

#[test]
fn abandoned_seq_is_not_reused() {
    let (mut clerk, _) = registered_clerk();
    expect_retry(clerk.on_result(AttemptResult::NoReply));
    clerk.abandon();
    assert!(!clerk.may_have_applied());
    let next = clerk.submit(&Raw(Bytes::from_static(b"b")));
    assert_eq!(client_and_seq(&next), Some((7, 2)));
    clerk.abandon();
    assert!(!clerk.query(Bytes::new()).request.is_command);
    clerk.abandon();
    let sent = client_and_seq(&clerk.submit(&Raw(Bytes::new())));
    assert_matches!(sent, Some((7, 3..)), "the client and the number are {sent:?}");
    assert_choice(sent == Some((7, 3)), "a query takes no sequence number");
}

#[test]
fn malformed_or_unsolicited_response_ends_the_request() {
    let garbage = [&b""[..], b"\xFF", b"\x00", b"\x00\x01"];
    let garbage =
        garbage.map(|bytes| AttemptResult::Done { bytes: bytes.into(), leader_hint: None });
    for result in garbage.into_iter().chain([reply(&Response::Registered(ClientId::lowest(9)))]) {
        let next = registered_clerk().0.on_result(result.clone());
        let is_error = next == NextStep::Error(RequestError::Malformed);
        assert!(is_error || next == NextStep::OutcomeUnknown, "{next:?} after {result:?}");
        assert_choice(is_error, "a malformed response is an error, not an unknown outcome");
        let (mut clerk, _) = registered_clerk();
        expect_retry(clerk.on_result(AttemptResult::NoReply));
        let next = clerk.on_result(result);
        assert_eq!(next, NextStep::OutcomeUnknown, "the first attempt may have been applied");
    }
}

#[test]
fn retried_query_never_counts_as_applied() {
    let mut clerk = clerk();
    let query = clerk.query(Bytes::from_static(b"q"));
    let next = expect_retry(clerk.on_result(AttemptResult::NoReply));
    assert_eq!((next.request.is_command, &next.request.bytes), (false, &query.request.bytes));
    assert!(!clerk.may_have_applied());
}

#[test]
fn idempotent_command_is_retried_without_session() {
    let mut clerk = clerk();
    let first = clerk.submit_idempotent(&Raw(Bytes::from("a"))).request;
    assert_eq!(
        (&first.bytes, first.is_command),
        (&Command::Idempotent(Raw(Bytes::from("a"))).to_bytes(), true)
    );
    assert_eq!(expect_retry(clerk.on_result(AttemptResult::NoReply)).request, first);
    assert!(clerk.may_have_applied());
    assert_eq!(clerk.on_result(reply(&Response::Done(1))), NextStep::Done(1u64.to_bytes()));
}

fn members(number: u64, nodes: &[u16]) -> AttemptResult {
    let addrs = nodes.iter().map(|node| (NodeId(*node), format!("host:{node}"))).collect();
    AttemptResult::Members(Members { number, addrs, ..Members::default() })
}

#[test]
fn newer_members_replace_the_servers() {
    let (mut clerk, first) = registered_clerk();
    let next = expect_retry(clerk.on_result(members(1, &[first.to.0, 7, 8])));
    assert_eq!((next.request.membership, next.request.bytes), (Some(1), first.request.bytes));
    let is_same_server = next.to == first.to && next.delay.is_zero();
    assert_choice(is_same_server, "a server that is still a member is asked again at once");
    assert_eq!(expect_retry(clerk.on_result(members(5, &[9]))).to, NodeId(9));
    assert!(!clerk.may_have_applied());
    for useless in [members(4, &[1]), members(6, &[])] {
        let next = expect_retry(clerk.on_result(useless));
        assert_eq!((next.to, next.request.membership), (NodeId(9), Some(5)));
        assert!(!next.delay.is_zero());
    }
}
