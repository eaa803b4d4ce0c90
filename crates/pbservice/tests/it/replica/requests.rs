//! Client requests: limits, duplicates and backpressure.
//!
//! A *forward* is a batch sent to the backup. A *probe* is an empty item in a forward, which checks
//! that the backup is still in the view.

use super::*;
use pbservice::{
    MAX_KEY, MAX_VALUE, Response, ServerRole,
    internals::{MAX_PENDING_BYTES, MAX_PENDING_REPLIES, MAX_QUEUE_BYTES, MAX_QUEUE_ITEMS},
};
use protocol::DiskHealth;

fn bytes_of_len(bytes: usize) -> Bytes {
    Bytes::from(vec![b'x'; bytes])
}

#[test]
fn only_primary_serves_clients() {
    let mut idle = Harness::new(member(3));
    let not_primary = |number| Err(RequestError::NotPrimary(ViewNum(number)));
    for request in
        [Request::OpenSession(OpenSession { nonce: 0 }), submit(1, put("k", "v")), get("k")]
    {
        assert_eq!(idle.call(request), not_primary(0));
    }
    idle.deliver_view(view(2, &[member(1), member(2)]));
    assert_eq!(idle.call(get("k")), not_primary(2));
    assert_eq!(initialized_backup().call(submit(1, put("k", "v"))), not_primary(2));
}

#[test]
fn key_and_value_limits_are_exact() {
    let mut primary = lone_primary();
    for (seq, command, fits) in [
        (1, Command::Put(bytes_of_len(MAX_KEY - 1), b("v")), true),
        (2, Command::Put(bytes_of_len(MAX_KEY), b("v")), true),
        (3, Command::Put(bytes_of_len(MAX_KEY + 1), b("v")), false),
        (3, Command::Delete(bytes_of_len(MAX_KEY + 1)), false),
        (3, Command::Append(bytes_of_len(MAX_KEY + 1), b("v")), false),
        (4, Command::Put(b("k"), bytes_of_len(MAX_VALUE - 1)), true),
        (5, Command::Put(b("k"), bytes_of_len(MAX_VALUE)), true),
        (6, Command::Put(b("k"), bytes_of_len(MAX_VALUE + 1)), false),
        (6, Command::Append(b("new"), bytes_of_len(MAX_VALUE + 1)), false),
    ] {
        let before = primary.core().state().clone();
        let result = primary.call(submit(seq, command));
        if fits {
            assert_eq!(result, Ok(ClientReply::Applied(Response::Written)));
        } else {
            assert_eq!(result, Err(RequestError::TooLarge));
            simulator::assert_same!(primary.core().state(), &before, "nothing has changed");
        }
    }

    // A rejected request does not consume its sequence number.
    assert_eq!(primary.call(submit(6, put("k", "v"))), Ok(ClientReply::Applied(Response::Written)));

    // An append whose result is too large is applied, but leaves the value unchanged.
    assert_eq!(
        primary.call(submit(7, Command::Append(b("k"), bytes_of_len(MAX_VALUE)))),
        Ok(ClientReply::Applied(Response::TooLarge))
    );
    assert_eq!(primary.call(get("k")), Ok(ClientReply::Value(Some(b("v")))));
}

#[test]
fn duplicate_request_returns_stored_response() {
    let mut primary = lone_primary();
    let done = Ok(ClientReply::Applied(Response::Written));
    for _ in 0..3 {
        assert_eq!(primary.call(submit(1, append("k", "a"))), done);
    }
    assert_eq!(primary.call(submit(2, append("k", "b"))), done);
    assert_eq!(primary.call(submit(1, append("k", "a"))), Err(RequestError::StaleRequest));
    let session = SessionId::lowest(9);
    let seq = SeqNum(1);
    let command = append("k", "x");
    let unknown_session = Request::Submit(Submit { session, seq, command });
    assert_eq!(primary.call(unknown_session), Err(RequestError::SessionExpired));
    assert_eq!(primary.call(get("k")), Ok(ClientReply::Value(Some(b("ab")))));
    assert_eq!(primary.call(get("missing")), Ok(ClientReply::Value(None)));
}

/// The retry is sent after the get arrived, so it also serves as the probe.
#[test]
fn get_after_failed_forward_waits_for_retry() {
    let mut primary = paired_primary();
    primary.send(submit(1, put("k", "v")));
    let (call, first) = primary.take_forward();
    primary.driver.on_call_failed(NodeId(2), call);
    let read = primary.send(get("k"));
    assert!(primary.forwards.is_empty(), "retried without backoff");
    primary.advance(pbservice::internals::FORWARD_BACKOFF);
    let (retry, second) = primary.take_forward();
    assert_ne!(call, retry);
    assert!(second.first == first.first && second.items.starts_with(&first.items));
    assert_choice(second.items == first.items, "a get adds no probe to unsent items");
    assert_eq!(primary.reply_to(read), None);
    let up_to = OpNum(second.first.0 + second.items.len() as u64 - 1);
    primary.deliver_forward_reply(retry, Ok(ForwardAck { view: second.view, up_to }));
    assert_eq!(primary.reply_to(read), Some(Ok(ClientReply::Value(Some(b("v"))))));
}

#[test]
fn pending_reply_count_is_bounded() {
    let mut primary = paired_primary();
    let reads: Vec<u64> = (0..MAX_PENDING_REPLIES).map(|_| primary.send(get("k"))).collect();
    assert_eq!(primary.call(get("k")), Err(RequestError::Busy));
    assert_eq!(primary.call(submit(1, put("k", "v"))), Err(RequestError::Busy));
    primary.ack_all_forwards();
    assert!(reads.iter().all(|id| primary.reply_to(*id) == Some(Ok(ClientReply::Value(None)))));
    let write = primary.send(submit(1, put("k", "v")));
    primary.ack_all_forwards();
    assert_eq!(primary.reply_to(write), Some(Ok(ClientReply::Applied(Response::Written))));
    // Only the key "k" and the value "v" remain.
    assert_eq!(primary.core().memory_bytes(), 2);
}

/// The last accepted reply may exceed the limit.
#[test]
fn pending_reply_bytes_are_bounded() {
    // With values one byte short of the maximum, one more reply is accepted.
    for short_by in [0, 1] {
        let value = bytes_of_len(MAX_VALUE - short_by);
        let mut primary = lone_primary();
        primary.call(submit(1, Command::Put(b("k"), value.clone()))).expect("put");
        let mut primary = add_backup(primary);

        let max = MAX_PENDING_BYTES / MAX_VALUE + short_by;
        let reads: Vec<u64> = (0..max).map(|_| primary.send(get("k"))).collect();
        assert!(
            reads.iter().all(|id| primary.reply_to(*id).is_none()),
            "{short_by}: all are pending"
        );

        let read = primary.send(get("k"));
        let busy = Some(Err(RequestError::Busy));
        assert_eq!(primary.reply_to(read), busy, "the bytes of {max} pending replies must count");
        assert_eq!(primary.call(submit(2, put("k", "v"))), Err(RequestError::Busy), "{short_by}");

        primary.ack_all_forwards();
        let value = Some(Ok(ClientReply::Value(Some(value))));
        assert!(reads.iter().all(|id| primary.reply_to(*id) == value));
        assert_eq!(primary.core().memory_bytes(), 1 + MAX_VALUE - short_by, "sent replies count");
    }
}

#[test]
fn stalled_transfer_bounds_queued_items() {
    let mut primary = lone_primary();
    primary.deliver_view(view(2, &[member(1), member(2)]));

    // `Begin` and the first chunk are already queued.
    let capacity = MAX_QUEUE_ITEMS as u64 - 2;
    for seq in 1..=capacity {
        assert!(primary.call(submit(seq, put("k", "v"))).is_ok(), "{seq}");
    }

    let before = primary.core().state().clone();
    for request in [
        submit(capacity + 1, put("k", "w")),
        Request::OpenSession(OpenSession { nonce: 0 }),
        submit(capacity, put("k", "v")),
    ] {
        assert_eq!(primary.call(request), Err(RequestError::Busy));
    }
    simulator::assert_same!(primary.core().state(), &before, "nothing has changed");
    assert_eq!(primary.core().role(), ServerRole::Transferring);
    assert_eq!(
        primary.call(get("k")),
        Ok(ClientReply::Value(Some(b("v")))),
        "gets are still served"
    );

    primary.ack_all_forwards();
    assert_eq!(primary.core().role(), ServerRole::PairedPrimary);
}

#[test]
fn stalled_backup_bounds_queued_bytes() {
    let mut primary = paired_primary();
    let large = |seq| submit(seq, Command::Put(b("k"), bytes_of_len(MAX_VALUE)));
    // With the overhead per item, this many writes just exceed the limit.
    let max = (MAX_QUEUE_BYTES / MAX_VALUE) as u64;
    let writes: Vec<u64> = (1..=max).map(|seq| primary.send(large(seq))).collect();
    assert!(writes.iter().all(|id| primary.reply_to(*id).is_none()), "all are pending");
    assert_eq!(primary.call(submit(max + 1, put("k", "v"))), Err(RequestError::Busy));
    let read = primary.send(get("k"));
    assert_eq!(primary.reply_to(read), None, "a get is still accepted");
    primary.ack_all_forwards();
    for request_id in writes {
        assert_eq!(primary.reply_to(request_id), Some(Ok(ClientReply::Applied(Response::Written))));
    }
    assert_eq!(primary.reply_to(read), Some(Ok(ClientReply::Value(Some(bytes_of_len(MAX_VALUE))))));
}

#[test]
fn stalled_disk_rejects_requests_as_busy() {
    let mut primary = lone_primary();
    primary.driver.on_disk_health(DiskHealth::Stalled);
    assert_eq!(primary.call(get("k")), Err(RequestError::Busy));
    primary.driver.on_disk_health(DiskHealth::Slow);
    assert_eq!(primary.call(get("k")), Ok(ClientReply::Value(None)));
}

#[test]
fn view_service_request_is_ignored() {
    let mut primary = lone_primary();
    primary.take_ignored();
    let request_id = primary.send(Request::View(viewservice::Request::Get));
    assert!(primary.driver.replies.iter().all(|(id, _)| *id != request_id));
    primary.assert_ignored(&[Ignored::WrongService]);
}

#[test]
fn sequence_number_zero_is_refused() {
    assert_eq!(lone_primary().call(submit(0, put("k", "v"))), Err(RequestError::StaleRequest));
}
