//! The primary: waiting for the backup, state transfer, deposing and backup failures.
//!
//! A *forward* is a batch sent to the backup. A primary is *deposed*, and stops serving, when the
//! backup reports a newer view.

use std::assert_matches;

use super::*;
use pbservice::{
    NodeStatus, Response, ServerRole, State,
    internals::{BACKUP_TIMEOUT, FORWARD_BACKOFF},
};

fn ack(up_to: u64) -> ForwardAck {
    ForwardAck { view: ViewNum(2), up_to: OpNum(up_to) }
}

#[test]
fn primary_without_backup_waits_for_nothing() {
    let mut primary = lone_primary();
    assert_eq!(primary.call(get("k")), Ok(ClientReply::Value(None)));
    assert_eq!(primary.core().last_op_num(), OpNum(0), "no backup would confirm a probe");
    assert!(primary.last_ping().is_backup_initialized, "the view must be acknowledged at once");
}

#[test]
fn view_is_acknowledged_exactly_when_the_backup_has_the_last_chunk() {
    let mut primary = lone_primary();
    primary.deliver_view(view(2, &[member(1), member(2)]));
    assert!(!primary.last_ping().is_backup_initialized, "the backup has nothing");
    // Answer that ping, so that the next one can be sent.
    primary.deliver_view(view(2, &[member(1), member(2)]));
    // The transfer has three items. The backup confirms the last one only when it is repeated.
    for up_to in [2, 2, 3] {
        primary.advance(FORWARD_BACKOFF);
        let (call, _) = primary.take_forward();
        primary.deliver_forward_reply(call, Ok(ack(up_to)));
        assert_eq!(primary.core().is_backup_initialized(), up_to == 3, "with {up_to} of 3 items");
    }
    assert_choice(
        primary.last_ping().is_backup_initialized,
        "a primary pings right after a transfer",
    );
    primary.advance(viewservice::PING_INTERVAL);
    assert!(primary.last_ping().is_backup_initialized);
}

#[test]
fn confirmation_beyond_the_last_chunk_finishes_the_transfer() {
    let mut primary = lone_primary();
    primary.deliver_view(view(2, &[member(1), member(2)]));
    let (call, _) = primary.take_forward();
    primary.deliver_forward_reply(call, Ok(ack(2)));
    let (call, _) = primary.take_forward();
    primary.send(submit(1, put("k", "v")));
    primary.driver.on_call_failed(NodeId(2), call);
    primary.advance(FORWARD_BACKOFF);
    primary.ack_all_forwards();
    assert_eq!(primary.core().role(), ServerRole::PairedPrimary);
}

#[test]
fn write_is_answered_exactly_when_the_backup_has_it() {
    let mut primary = paired_primary();
    let writes = [1, 2, 3].map(|seq| primary.send(submit(seq, put("k", "v"))));
    let answered = |primary: &Harness| writes.map(|id| primary.reply_to(id).is_some());
    assert_eq!(answered(&primary), [false; 3]);
    let (call, _) = primary.take_forward();
    primary.deliver_forward_reply(call, Ok(ack(4)));
    assert_eq!(answered(&primary), [true, false, false], "the writes are at op numbers 4 to 6");
    primary.ack_all_forwards();
    assert_eq!(answered(&primary), [true; 3]);
}

/// The backup may have been promoted since it confirmed an earlier forward.
#[test]
fn get_waits_for_forward_sent_after_it() {
    let mut primary = paired_primary();
    primary.send(submit(1, put("k", "v")));
    let (call, forward) = primary.take_forward();
    let read = primary.send(get("k"));
    primary
        .deliver_forward_reply(call, Ok(ForwardAck { view: forward.view, up_to: forward.first }));
    assert_eq!(primary.reply_to(read), None);
    let (_, probe) = primary.take_forward();
    assert_eq!(probe.items, [StreamItem::Probe]);
}

#[test]
fn replies_wait_for_backup_ack() {
    let mut primary = paired_primary();
    let write = primary.send(submit(1, put("k", "v")));
    let retry = primary.send(submit(1, put("k", "v")));
    let stale = primary.send(submit(0, put("k", "v")));
    let read = primary.send(get("k"));
    let open = primary.send(Request::OpenSession(OpenSession { nonce: 0 }));
    let all = [write, retry, stale, read, open];
    assert!(all.iter().all(|id| primary.reply_to(*id).is_none()));

    // The first forward carries only the write, so its confirmation releases no other reply.
    let (call, forward) = primary.take_forward();
    assert_eq!(forward.items.len(), 1);
    primary
        .deliver_forward_reply(call, Ok(ForwardAck { view: forward.view, up_to: forward.first }));
    assert_eq!(primary.reply_to(write), Some(Ok(ClientReply::Applied(Response::Written))));
    assert!(all[1..].iter().all(|id| primary.reply_to(*id).is_none()));

    primary.ack_all_forwards();
    assert_eq!(primary.reply_to(retry), Some(Ok(ClientReply::Applied(Response::Written))));
    assert_eq!(primary.reply_to(stale), Some(Err(RequestError::StaleRequest)));
    assert_eq!(primary.reply_to(read), Some(Ok(ClientReply::Value(Some(b("v"))))));
    assert_eq!(primary.reply_to(open), Some(Ok(ClientReply::SessionOpened(SessionId::lowest(2)))));
}

#[test]
fn only_the_reply_to_the_forward_in_flight_counts() {
    let mut primary = paired_primary();
    primary.send(submit(1, put("k", "v")));
    let (old_call, _) = primary.take_forward();
    primary.deliver_forward_reply(old_call, Ok(ack(4)));
    let read = primary.send(get("k"));
    primary.deliver_forward_reply(old_call, Ok(ack(5)));
    assert_eq!(primary.reply_to(read), None);
    primary.assert_ignored(&[Ignored::StaleReply]);
}

#[test]
fn replies_begin_to_wait_when_the_last_chunk_is_queued() {
    let mut primary = lone_primary();
    let done = Some(Ok(ClientReply::Applied(Response::Written)));
    primary.deliver_view(view(2, &[member(1), member(2)]));

    // `Begin` and the keys are in flight. Replies do not wait yet.
    let (call, forward) = primary.take_forward();
    assert_matches!(
        forward.items[..],
        [StreamItem::Begin { .. }, StreamItem::Keys { up_to: None, .. }]
    );
    assert_eq!(primary.call(submit(1, put("k", "a"))), Ok(ClientReply::Applied(Response::Written)));
    assert_eq!(primary.core().role(), ServerRole::Transferring);
    primary.deliver_forward_reply(call, Ok(ack(2)));

    // The last chunk follows the put. From now on, replies wait.
    let (call, forward) = primary.take_forward();
    assert_matches!(
        forward.items[..],
        [StreamItem::Apply { .. }, StreamItem::Sessions { up_to: None, .. }]
    );
    let write = primary.send(submit(2, append("k", "b")));
    let read = primary.send(get("k"));
    assert_eq!((primary.reply_to(write), primary.reply_to(read)), (None, None));

    // The put is confirmed, but the last chunk is not.
    primary.deliver_forward_reply(call, Ok(ack(3)));
    assert!(!primary.core().is_backup_initialized());
    let (call, forward) = primary.take_forward();
    assert_eq!(forward.first, OpNum(4));

    primary.deliver_forward_reply(call, Ok(ack(4)));
    assert_eq!(primary.core().role(), ServerRole::PairedPrimary, "the backup has the last chunk");
    assert_eq!((primary.reply_to(write), primary.reply_to(read)), (None, None));

    primary.ack_all_forwards();
    assert_eq!(primary.reply_to(write), done);
    assert_eq!(primary.reply_to(read), Some(Ok(ClientReply::Value(Some(b("ab"))))));
}

#[test]
fn stale_primary_is_deposed_and_fails_pending_requests() {
    let mut primary = paired_primary();
    let write = primary.send(submit(1, put("k", "v")));
    let read = primary.send(get("k"));
    primary.deliver_view(view(2, &[member(1), member(2)]));
    let pings = primary.pings.len();

    let (call, _) = primary.take_forward();
    let stale = ForwardError::StaleView { stale: ViewNum(2), known: ViewNum(3) };
    primary.deliver_forward_reply(call, Err(stale));
    for request_id in [write, read] {
        assert_eq!(primary.reply_to(request_id), Some(Err(RequestError::Interrupted)));
    }
    assert_eq!(primary.core().role(), ServerRole::Deposed);
    assert_choice(primary.pings.len() > pings, "a deposed primary pings at once");
    assert_eq!(primary.call(get("k")), Err(RequestError::NotPrimary(ViewNum(3))));

    primary.advance(Duration::from_secs(2));
    assert!(!primary.last_ping().is_backup_initialized, "a deposed primary acknowledges its view");
    assert!(primary.forwards.is_empty() && !primary.last_ping().is_backup_lost);

    // Leaving the view discards the state.
    primary.deliver_view(view(3, &[member(2)]));
    assert_eq!(primary.core().role(), ServerRole::Idle);
    assert_eq!(primary.core().state(), &State::missing());
}

/// The newer view replaced only the backup.
#[test]
fn deposed_primary_resumes_if_still_primary() {
    let mut primary = paired_primary();
    primary.send(submit(1, put("k", "v")));
    let (call, _) = primary.take_forward();
    let stale = ForwardError::StaleView { stale: ViewNum(2), known: ViewNum(3) };
    primary.deliver_forward_reply(call, Err(stale));
    primary.deliver_view(view(3, &[member(1), member(3)]));
    assert_eq!(primary.call(get("k")), Ok(ClientReply::Value(Some(b("v")))));
    // The interrupted put was applied, so its retry is a duplicate.
    assert_eq!(primary.call(submit(1, put("k", "v"))), Ok(ClientReply::Applied(Response::Written)));
    let (_, forward) = primary.take_forward();
    assert_eq!((forward.view, forward.first), (ViewNum(3), OpNum(1)));
}

#[test]
fn other_error_is_retried_after_backoff() {
    for error in [
        ForwardError::NotBackup,
        ForwardError::NotFromPrimary,
        ForwardError::Malformed,
        // The reported view is not newer than the primary's.
        ForwardError::StaleView { stale: ViewNum(2), known: ViewNum(2) },
        ForwardError::StaleView { stale: ViewNum(1), known: ViewNum(1) },
    ] {
        let mut primary = paired_primary();
        let write = primary.send(submit(1, put("k", "v")));

        let (call, first) = primary.take_forward();
        primary.deliver_forward_reply(call, Err(error));
        assert_eq!(
            (primary.core().role(), primary.reply_to(write)),
            (ServerRole::PairedPrimary, None)
        );
        assert!(primary.forwards.is_empty(), "{error:?}: retried without backoff");

        primary.advance(FORWARD_BACKOFF);
        let (_, retry) = primary.take_forward();
        assert_eq!(retry, first, "{error:?}");
    }
}

#[test]
fn out_of_range_ack_is_ignored() {
    // Only op numbers 3 (already confirmed) and 4 (the put) would be valid.
    for up_to in [6, 99, u64::MAX, 0, 2] {
        let mut primary = paired_primary();
        let confirmed = primary.core().confirmed_op_num();
        let write = primary.send(submit(1, put("k", "v")));
        let (call, forward) = primary.take_forward();
        assert_eq!(forward.first, OpNum(4), "the transfer took three op numbers");
        primary.take_ignored();
        primary.deliver_forward_reply(call, Ok(ack(up_to)));
        primary.assert_ignored(&[Ignored::InvalidAck]);
        assert_eq!(primary.reply_to(write), None);
        assert_eq!(primary.core().confirmed_op_num(), confirmed);
        // The forward is retried, and a valid confirmation completes the write.
        primary.advance(FORWARD_BACKOFF);
        primary.ack_all_forwards();
        assert_eq!(primary.reply_to(write), Some(Ok(ClientReply::Applied(Response::Written))));
    }
}

#[test]
fn reply_of_wrong_view_or_type_is_ignored() {
    let mut primary = paired_primary();
    let write = primary.send(submit(1, put("k", "v")));
    let (call, forward) = primary.take_forward();
    primary.take_ignored();

    primary.deliver_forward_reply(call, Ok(ForwardAck { view: ViewNum(1), up_to: forward.first }));
    assert_eq!(primary.reply_to(write), None, "the confirmation is of view 1");
    primary.assert_ignored(&[Ignored::StaleReply]);

    primary.advance(FORWARD_BACKOFF);
    let (call, _) = primary.take_forward();
    let server = primary.core().status();
    let status = Reply::Status(Box::new(NodeStatus { server, log: None, connections: 0 }));
    for wrong in [Reply::Client(Ok(ClientReply::Applied(Response::Written))), status] {
        primary.driver.on_reply(NodeId(2), call, wrong);
        primary.run_until_idle();
        primary.assert_ignored(&[Ignored::StaleReply]);
    }
    assert_eq!(primary.reply_to(write), None);

    // Such replies do not count as progress, so the backup times out.
    primary.advance(BACKUP_TIMEOUT + Duration::from_millis(200));
    assert!(primary.last_ping().is_backup_lost);
}

#[test]
fn backup_is_reported_lost_only_without_progress() {
    let mut primary = paired_primary();
    primary.send(submit(1, put("k", "a")));
    for seq in 2..10 {
        primary.send(submit(seq, put("k", "a")));
        primary.advance(BACKUP_TIMEOUT - Duration::from_millis(200));
        assert!(!primary.last_ping().is_backup_lost);
        let (call, forward) = primary.take_forward();
        primary
            .deliver_forward_reply(call, Ok(ForwardAck { view: ViewNum(2), up_to: forward.first }));
    }

    primary.advance(BACKUP_TIMEOUT + Duration::from_millis(100));
    assert!(primary.last_ping().is_backup_lost);
    let pending = primary.send(get("k"));

    // The view service drops the backup, which releases the pending replies.
    primary.deliver_view(view(3, &[member(1)]));
    assert_eq!(primary.reply_to(pending), Some(Ok(ClientReply::Value(Some(b("a"))))));
    assert!(!primary.last_ping().is_backup_lost && primary.last_ping().is_backup_initialized);

    // Replies for the old stream are ignored.
    let forwards = std::mem::take(&mut primary.forwards);
    primary.take_ignored();
    for (call, forward) in forwards {
        primary.deliver_forward_reply(
            call,
            Ok(ForwardAck { view: forward.view, up_to: forward.first }),
        );
    }
    primary.assert_ignored(&[Ignored::StaleReply]);
}

#[test]
fn only_first_primary_may_start_without_state() {
    let mut first = Harness::new(member(1));
    first.deliver_view(view(1, &[member(1)]));
    assert_eq!((first.core().role(), first.core().state()), (ServerRole::Alone, &State::empty()));
    // After view 1, another server may have data that this one lacks.
    let mut empty = Harness::new(member(3));
    empty.driver.outputs.clear();
    empty.deliver_view(view(2, &[member(3)]));
    assert!(empty.driver.outputs.contains(&Output::MissingState(ViewNum(2))));
    assert_eq!(empty.call(get("k")), Err(RequestError::NotPrimary(ViewNum(2))));
    assert!(!empty.last_ping().is_backup_initialized);
}

#[test]
fn older_view_is_ignored() {
    let mut primary = paired_primary();
    primary.take_ignored();
    primary.deliver_view(view(1, &[member(2)]));
    primary.assert_ignored(&[Ignored::OldView]);
    primary.deliver_view(view(2, &[member(1), member(2)]));
    primary.assert_ignored(&[]);
    assert_eq!(primary.core().role(), ServerRole::PairedPrimary);
}

#[test]
fn view_service_errors_become_outputs() {
    let mut idle = Harness::new(member(3));
    let (call, _) = *idle.pings.last().expect("a ping was sent");
    let error = viewservice::RequestError::Superseded { by: Incarnation(9) };
    idle.driver.outputs.clear();
    idle.deliver_view_reply(call, viewservice::Reply::Ping(Err(error)));
    let successor = Member { incarnation: Incarnation(9), ..member(3) };
    assert!(idle.driver.outputs.contains(&Output::Superseded(successor)));
    let error = viewservice::RequestError::TooManyServers;
    idle.deliver_view_reply(call, viewservice::Reply::Ping(Err(error)));
    assert!(idle.driver.outputs.contains(&Output::Rejected(error)));
}

/// An operator starts the view service from an old copy of its directory, then from the right one.
#[test]
fn primary_serves_again_once_view_service_confirms_its_view() {
    let mut primary = paired_primary();
    let rejection = viewservice::Reply::Ping(Err(viewservice::RequestError::NeverIssued));
    primary.deliver_view_reply(CallId(u64::MAX), rejection);
    primary.deliver_view(view(2, &[member(3)]));
    assert_eq!(primary.call(get("k")), Err(RequestError::NotPrimary(ViewNum(2))));
    primary.deliver_view(view(2, &[member(1), member(2)]));
    let read = primary.send(get("k"));
    assert_eq!(primary.reply_to(read), None, "the get must wait for the backup");
    primary.ack_all_forwards();
    assert_eq!(primary.reply_to(read), Some(Ok(ClientReply::Value(None))));
}

/// A view service with an old directory appoints this primary. The right directory has given the
/// same view number to other servers, which serve again once that directory is back.
#[test]
fn primary_stops_serving_if_its_view_number_belongs_to_other_servers() {
    let mut primary = paired_primary();
    primary.deliver_view(view(3, &[member(1)]));
    assert_eq!(primary.call(get("k")), Ok(ClientReply::Value(None)));
    primary.deliver_view(view(3, &[member(2), member(3)]));
    assert_eq!(primary.call(get("k")), Err(RequestError::NotPrimary(ViewNum(3))));
}
