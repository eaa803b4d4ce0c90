//! How the clerk, the client's retry logic, handles lost replies, errors and view changes.

use std::{assert_matches, time::Duration};

use protocol::{NodeId, SeqNum};
use simulator::b;
use viewservice::{Incarnation, Member, MemberAddr, View, ViewNum};

use pbservice::{
    Attempt, AttemptResult, Clerk, ClientReply, Command, NextStep, Request, RequestError, Response,
    SessionId, Submit, Target,
};

/// The target of an attempt that fetches the view: no server and no request.
const VIEW_SERVICE: (Option<u16>, Option<Request>) = (None, None);

fn view(number: u64, primary: u16) -> View {
    view_with_backup(number, primary, None)
}

fn put() -> Command {
    Command::Put(b("k"), b("v"))
}

/// Returns the next attempt's server and request, or [`VIEW_SERVICE`].
fn target(next: NextStep) -> (Option<u16>, Option<Request>) {
    match next {
        NextStep::Retry(Attempt { target: Target::ViewService, .. }) => VIEW_SERVICE,
        NextStep::Retry(Attempt { target: Target::Server(server, request), .. }) => {
            (Some(server.member.node.0), Some(request))
        }
        other => panic!("expected a retry: {other:?}"),
    }
}

fn seq_of(next: NextStep) -> SeqNum {
    match target(next) {
        (_, Some(Request::Submit(Submit { seq, .. }))) => seq,
        other => panic!("{other:?}"),
    }
}

/// Returns a clerk with session 7 that knows n1 as the primary of view 1.
fn clerk_with_session() -> Clerk {
    let mut clerk = Clerk::new(1, 0);
    assert_eq!(clerk.submit(put()).target, Target::ViewService);
    assert_matches!(
        target(clerk.on_result(AttemptResult::View(view(1, 1)))),
        (Some(1), Some(Request::OpenSession(_)))
    );
    let opened =
        clerk.on_result(AttemptResult::Reply(ClientReply::SessionOpened(SessionId::lowest(7))));
    let (server, request) = target(opened);
    let expected = Submit { session: SessionId::lowest(7), seq: SeqNum(1), command: put() };
    assert_eq!((server, request), (Some(1), Some(Request::Submit(expected))));
    let done = clerk.on_result(AttemptResult::Reply(ClientReply::Applied(Response::Written)));
    assert_eq!(done, NextStep::Applied(Response::Written));
    clerk
}

#[test]
fn retry_keeps_seq_and_next_command_increments_it() {
    let mut clerk = clerk_with_session();
    clerk.submit(put());
    assert!(!clerk.may_have_applied());
    assert_eq!(target(clerk.on_result(AttemptResult::NoReply)), VIEW_SERVICE);
    assert!(clerk.may_have_applied());
    assert_eq!(seq_of(clerk.on_result(AttemptResult::View(view(2, 2)))), SeqNum(2));
    assert_eq!(
        target(clerk.on_result(AttemptResult::Error(RequestError::Interrupted))),
        VIEW_SERVICE
    );
    assert_eq!(seq_of(clerk.on_result(AttemptResult::View(view(3, 1)))), SeqNum(2));
    let done = AttemptResult::Reply(ClientReply::Applied(Response::Written));
    assert_eq!(clerk.on_result(done), NextStep::Applied(Response::Written));
    let next = clerk.submit(put());
    assert_eq!(seq_of(NextStep::Retry(next)), SeqNum(3));
    // The sequence number of an abandoned command is not reused.
    clerk.abandon();
    let next = clerk.submit(put());
    assert_eq!(seq_of(NextStep::Retry(next)), SeqNum(4));
}

#[test]
fn only_sent_and_unrejected_commands_may_have_applied() {
    for (result, may_have_applied) in [
        (AttemptResult::NoReply, true),
        (AttemptResult::Error(RequestError::Interrupted), true),
        (AttemptResult::Unreachable, false),
        (AttemptResult::Error(RequestError::NotPrimary(ViewNum(9))), false),
        (AttemptResult::Error(RequestError::Busy), false),
        (AttemptResult::Reply(ClientReply::Value(None)), true),
    ] {
        let mut clerk = clerk_with_session();
        clerk.submit(put());
        assert_eq!(target(clerk.on_result(result.clone())), VIEW_SERVICE, "{result:?}");
        assert_eq!(clerk.may_have_applied(), may_have_applied, "{result:?}");

        // A lost reply from the view service does not affect the command's outcome.
        clerk.on_result(AttemptResult::NoReply);
        assert_eq!(clerk.may_have_applied(), may_have_applied, "{result:?}");
    }

    // Neither a get nor opening a session applies a command.
    let mut clerk = clerk_with_session();
    clerk.get(b("k"));
    clerk.on_result(AttemptResult::NoReply);
    assert!(!clerk.may_have_applied());

    let mut clerk = Clerk::new(1, 0);
    clerk.submit(put());
    clerk.on_result(AttemptResult::View(view(1, 1)));
    clerk.on_result(AttemptResult::NoReply);
    assert!(!clerk.may_have_applied());
}

#[test]
fn expired_session_is_reopened_unless_outcome_unknown() {
    let mut clerk = clerk_with_session();
    clerk.submit(put());
    let next = clerk.on_result(AttemptResult::Error(RequestError::SessionExpired));
    assert_matches!(target(next), (Some(1), Some(Request::OpenSession(_))));
    let opened =
        clerk.on_result(AttemptResult::Reply(ClientReply::SessionOpened(SessionId::lowest(8))));
    assert_eq!(seq_of(opened), SeqNum(2));

    let mut clerk = clerk_with_session();
    clerk.submit(put());
    clerk.on_result(AttemptResult::NoReply);
    clerk.on_result(AttemptResult::View(view(2, 2)));
    assert_eq!(
        clerk.on_result(AttemptResult::Error(RequestError::SessionExpired)),
        NextStep::OutcomeUnknown
    );
    // The next command opens a new session.
    let next = NextStep::Retry(clerk.submit(put()));
    assert_matches!(target(next), (Some(2), Some(Request::OpenSession(_))));
}

#[test]
fn permanent_error_after_lost_reply_reports_unknown() {
    for error in [RequestError::TooLarge, RequestError::StaleRequest] {
        let mut clerk = clerk_with_session();
        clerk.submit(put());
        assert_eq!(
            clerk.on_result(AttemptResult::Error(error.clone())),
            NextStep::Error(error.clone())
        );
        let mut clerk = clerk_with_session();
        clerk.submit(put());
        clerk.on_result(AttemptResult::NoReply);
        clerk.on_result(AttemptResult::View(view(2, 2)));
        assert_eq!(clerk.on_result(AttemptResult::Error(error)), NextStep::OutcomeUnknown);
    }
}

#[test]
fn reply_of_wrong_type_causes_retry() {
    for wrong in
        [ClientReply::SessionOpened(SessionId::lowest(3)), ClientReply::Value(Some(b("v")))]
    {
        let mut clerk = clerk_with_session();
        clerk.submit(put());
        assert_eq!(target(clerk.on_result(AttemptResult::Reply(wrong))), VIEW_SERVICE);
        assert_eq!(seq_of(clerk.on_result(AttemptResult::View(view(2, 2)))), SeqNum(2));
    }
    for wrong in
        [ClientReply::SessionOpened(SessionId::lowest(3)), ClientReply::Applied(Response::Written)]
    {
        let mut clerk = clerk_with_session();
        clerk.get(b("k"));
        assert_eq!(target(clerk.on_result(AttemptResult::Reply(wrong))), VIEW_SERVICE);
        let value = clerk.on_result(AttemptResult::Reply(ClientReply::Value(Some(b("v")))));
        assert_eq!(value, NextStep::Value(Some(b("v"))));
    }
}

#[test]
fn clerk_leaves_view_and_session_that_the_service_does_not_know() {
    for current in [view(2, 2), view(3, 2)] {
        let mut clerk = clerk_with_session();
        let rejection = AttemptResult::Error(RequestError::NotPrimary(ViewNum(3)));
        clerk.submit(put());
        clerk.on_result(rejection.clone());
        clerk.on_result(AttemptResult::View(view(3, 1)));
        let mut unanswered = clerk.clone();
        clerk.on_result(rejection);
        let next = target(clerk.on_result(AttemptResult::View(current.clone())));
        assert_matches!(next, (Some(2), Some(Request::OpenSession(_))));
        unanswered.on_result(AttemptResult::NoReply);
        assert_eq!(unanswered.on_result(AttemptResult::View(current)), NextStep::OutcomeUnknown);
    }
}

/// A busy primary may have been replaced. It is retried until a newer view confirms that.
#[test]
fn busy_server_triggers_view_refresh() {
    let mut clerk = clerk_with_session();
    clerk.submit(put());
    assert_eq!(target(clerk.on_result(AttemptResult::Error(RequestError::Busy))), VIEW_SERVICE);
    let next = clerk.on_result(AttemptResult::View(view(1, 1)));
    assert_matches!(
        &next,
        NextStep::Retry(attempt) if attempt.delay > Duration::ZERO,
        "with backoff"
    );
    assert_eq!(seq_of(next), SeqNum(2));
    assert_eq!(target(clerk.on_result(AttemptResult::Error(RequestError::Busy))), VIEW_SERVICE);
    let redirected = clerk.on_result(AttemptResult::View(view(2, 2)));
    assert_matches!(
        &redirected,
        NextStep::Retry(attempt) if attempt.delay == Duration::ZERO,
        "without backoff"
    );
    assert_eq!(target(redirected).0, Some(2));
}

#[test]
fn known_primary_is_retried_without_view_service() {
    let mut clerk = clerk_with_session();
    clerk.submit(put());
    for _ in 0..3 {
        assert_eq!(target(clerk.on_result(AttemptResult::NoReply)), VIEW_SERVICE);
        let next = clerk.on_result(AttemptResult::Unreachable);
        assert_matches!(
            &next,
            NextStep::Retry(attempt) if attempt.delay > Duration::ZERO,
            "with backoff"
        );
        assert_eq!(seq_of(next), SeqNum(2));
    }
    let done = AttemptResult::Reply(ClientReply::Applied(Response::Written));
    assert_eq!(clerk.on_result(done), NextStep::Applied(Response::Written));
    // Without a cached view, the clerk can only retry the view service.
    let mut clerk = Clerk::new(1, 0);
    clerk.submit(put());
    assert_eq!(target(clerk.on_result(AttemptResult::Unreachable)), VIEW_SERVICE);
}

#[test]
fn backoff_grows_and_is_capped() {
    for seed in 0..100 {
        let mut clerk = Clerk::new(seed, 0);
        clerk.submit(put());
        clerk.on_result(AttemptResult::View(view(1, 1)));
        let mut waited = Duration::ZERO;
        let mut next = clerk.on_result(AttemptResult::Unreachable);
        for _ in 0..100 {
            let NextStep::Retry(attempt) = &next else { panic!("{next:?}") };
            assert!(attempt.delay <= Duration::from_millis(50), "{attempt:?}");
            waited += attempt.delay;
            next = match &attempt.target {
                Target::ViewService => clerk.on_result(AttemptResult::View(view(1, 1))),
                Target::Server(..) => clerk.on_result(AttemptResult::Unreachable),
            };
        }
        assert!(waited > Duration::from_millis(800), "seed {seed}: {waited:?} in 100 attempts");
    }
}

fn server(node: u16) -> MemberAddr {
    let member = Member { node: NodeId(node), incarnation: Incarnation(u64::from(node)) };
    MemberAddr { member, addr: format!("h{node}") }
}

fn view_with_backup(number: u64, primary: u16, backup: Option<u16>) -> View {
    View { number: ViewNum(number), primary: Some(server(primary)), backup: backup.map(server) }
}

/// Asserts that the clerk calls `node` without delay, and returns the request.
fn expect_request(next: NextStep, node: u16) -> Request {
    match next {
        NextStep::Retry(Attempt {
            delay: Duration::ZERO,
            target: Target::Server(target, request),
        }) => {
            assert_eq!(target, server(node));
            request
        }
        other => panic!("expected an immediate call to n{node}: {other:?}"),
    }
}

/// Returns a clerk and the append that it has sent to n1, the primary of view 2.
fn clerk_with_append_in_flight() -> (Clerk, Request) {
    let mut clerk = Clerk::new(1, 0);
    let first = clerk.submit(Command::Append(b("k"), b("v")));
    assert_eq!(first.target, Target::ViewService);
    let open =
        expect_request(clerk.on_result(AttemptResult::View(view_with_backup(2, 1, Some(2)))), 1);
    assert_matches!(open, Request::OpenSession(_));
    let opened = AttemptResult::Reply(ClientReply::SessionOpened(SessionId::lowest(7)));
    let submit = expect_request(clerk.on_result(opened), 1);
    (clerk, submit)
}

#[test]
fn primary_change_redirects_request_in_flight() {
    let (mut clerk, submit) = clerk_with_append_in_flight();
    let newer = view_with_backup(3, 2, None);
    assert!(clerk.has_new_primary(&newer));
    let retry = expect_request(clerk.on_result(AttemptResult::PrimaryChanged(newer)), 2);
    assert_eq!(retry, submit, "the sequence number is unchanged");
    assert!(clerk.may_have_applied(), "the first attempt was sent");
    let done = clerk.on_result(AttemptResult::Reply(ClientReply::Applied(Response::Written)));
    assert_eq!(done, NextStep::Applied(Response::Written));
}

#[test]
fn view_without_new_primary_does_not_redirect() {
    let (mut clerk, _) = clerk_with_append_in_flight();
    // An older view, the cached view, and newer views with the same primary.
    for view in [
        view_with_backup(1, 3, None),
        view_with_backup(2, 1, Some(2)),
        view_with_backup(3, 1, Some(3)),
        view_with_backup(4, 1, None),
    ] {
        assert!(!clerk.has_new_primary(&view), "{view}");
    }
    // If such a view is reported anyway, it counts as a lost reply.
    let next = clerk.on_result(AttemptResult::PrimaryChanged(view_with_backup(2, 1, Some(2))));
    assert_eq!(
        next,
        NextStep::Retry(Attempt { delay: Duration::ZERO, target: Target::ViewService })
    );
    assert!(clerk.may_have_applied());
}

#[test]
fn newer_view_resets_backoff() {
    let mut clerk = clerk_with_session();
    clerk.submit(put());
    let mut delay_in = |number| {
        clerk.on_result(AttemptResult::NoReply);
        match clerk.on_result(AttemptResult::View(view(number, 1))) {
            NextStep::Retry(attempt) => attempt.delay,
            other => panic!("{other:?}"),
        }
    };
    let [.., before, _, after] = [1, 1, 1, 1, 1, 2, 2].map(&mut delay_in);
    assert!(before >= Duration::from_millis(25) && after <= Duration::from_millis(5));
}
