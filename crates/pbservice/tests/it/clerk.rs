//! What a clerk does about a try that is not answered while the world goes on.

use std::time::Duration;

use pbservice::{
    Clerk, ClientReply, Command, Request, Response, SessionId,
    clerk::{Attempt, AttemptResult, NextStep, Target},
};
use protocol::NodeId;
use viewservice::{Incarnation, Member, Server, View, ViewNum};

use super::test_cluster::b;

fn server(node: u16) -> Server {
    let member = Member { node: NodeId(node), incarnation: Incarnation(u64::from(node)) };
    Server { member, addr: format!("h{node}") }
}

fn view(number: u64, primary: u16, backup: Option<u16>) -> View {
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
    let mut clerk = Clerk::new(1);
    let first = clerk.submit(Command::Append(b("k"), b("v")));
    assert_eq!(first.target, Target::ViewService);
    let open = expect_request(clerk.on_result(AttemptResult::View(view(2, 1, Some(2)))), 1);
    assert!(matches!(open, Request::OpenSession(_)), "{open:?}");
    let opened = AttemptResult::Reply(ClientReply::SessionOpened(SessionId(7)));
    let submit = expect_request(clerk.on_result(opened), 1);
    (clerk, submit)
}

#[test]
fn primary_change_redirects_request_in_flight() {
    let (mut clerk, submit) = clerk_with_append_in_flight();
    let newer = view(3, 2, None);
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
    for other in [view(1, 3, None), view(2, 1, Some(2)), view(3, 1, Some(3)), view(4, 1, None)] {
        assert!(!clerk.has_new_primary(&other), "{other}");
    }
    // If such a view is reported anyway, it counts as a lost reply.
    let next = clerk.on_result(AttemptResult::PrimaryChanged(view(2, 1, Some(2))));
    assert_eq!(
        next,
        NextStep::Retry(Attempt { delay: Duration::ZERO, target: Target::ViewService })
    );
    assert!(clerk.may_have_applied());
}
