//! The replication stream, the primary's queue for its backup: batching, confirmations and
//! timeouts.

use std::time::Duration;

use bytes::Bytes;
use protocol::{CallId, SeqNum, Time};

use crate::{
    OpNum,
    config::{BACKUP_TIMEOUT, MAX_BATCH_BYTES, MAX_BATCH_ITEMS, MAX_QUEUE_CHUNKS, MAX_QUEUE_ITEMS},
    core::stream::{AckResult, Stream},
    message::{Command, SessionId, StreamItem},
};

fn item(bytes: usize) -> StreamItem {
    let command = Command::Put(Bytes::new(), Bytes::from(vec![0; bytes]));
    StreamItem::Apply { session: SessionId::lowest(1), seq: SeqNum(1), command }
}

fn queue(items: impl IntoIterator<Item = StreamItem>) -> Stream {
    let mut stream = Stream::new(Time::ZERO);
    for item in items {
        stream.push(Time::ZERO, item);
    }
    stream
}

#[test]
fn batch_item_count_is_bounded() {
    for (queued, sent) in [
        (MAX_BATCH_ITEMS - 1, MAX_BATCH_ITEMS - 1),
        (MAX_BATCH_ITEMS, MAX_BATCH_ITEMS),
        (MAX_BATCH_ITEMS + 1, MAX_BATCH_ITEMS),
    ] {
        let mut stream = queue((0..queued).map(|_| StreamItem::Probe));
        let (first, items) = stream.next_batch().expect("a batch");
        assert_eq!((first, items.len()), (OpNum(1), sent));
        assert_eq!(stream.has_unsent(), queued > sent);
    }
}

#[test]
fn next_batch_starts_after_confirmed_op_num() {
    let mut stream = queue((0..MAX_BATCH_ITEMS + 5).map(|_| StreamItem::Probe));
    stream.next_batch();
    stream.on_sent(CallId(1));
    assert!(
        !stream.can_send(Time::ZERO)
            && stream.finish_call(CallId(1))
            && stream.can_send(Time::ZERO)
    );
    assert_eq!(stream.on_ack(Time::ZERO, OpNum(MAX_BATCH_ITEMS as u64)), AckResult::Valid);
    let (first, items) = stream.next_batch().expect("a second batch");
    assert_eq!((first, items.len()), (OpNum(MAX_BATCH_ITEMS as u64 + 1), 5));
    assert!(!stream.has_unsent());
}

#[test]
fn batch_exceeds_byte_limit_by_at_most_one_item() {
    let half = MAX_BATCH_BYTES / 2;
    let mut stream = queue([item(half), item(half), item(1 << 20), item(1)]);
    let (_, items) = stream.next_batch().expect("a batch");
    // With their overhead, the two halves already fill the batch.
    assert_eq!(items.len(), 2);
    let mut stream = queue([item(half - 200), item(half - 200), item(1 << 20), item(1)]);
    let (_, items) = stream.next_batch().expect("a batch");
    assert_eq!(items.len(), 3);
    assert!(queue([]).next_batch().is_none());
}

#[test]
fn ack_outside_queue_is_invalid() {
    let mut stream = queue([StreamItem::Probe, item(10), item(20)]);
    let initial_bytes = stream.bytes();
    assert_eq!(stream.on_ack(Time::ZERO, OpNum(2)), AckResult::Valid);
    assert_eq!((stream.confirmed(), stream.last()), (OpNum(2), OpNum(3)));
    for invalid in [0, 1, 4, u64::MAX] {
        assert_eq!(stream.on_ack(Time::ZERO, OpNum(invalid)), AckResult::Invalid);
        assert_eq!((stream.confirmed(), stream.last()), (OpNum(2), OpNum(3)));
    }
    assert_eq!(stream.on_ack(Time::ZERO, OpNum(2)), AckResult::Valid, "a duplicate is valid");
    assert!(stream.bytes() < initial_bytes);
    assert_eq!(stream.on_ack(Time::ZERO, OpNum(3)), AckResult::Valid);
    assert_eq!(stream.bytes(), 0);
}

#[test]
fn finish_call_matches_only_call_in_flight() {
    let mut stream = queue([StreamItem::Probe]);
    stream.next_batch();
    stream.on_sent(CallId(7));
    stream.push(Time::ZERO, StreamItem::Probe);
    for wrong_id in [0, 6, 8] {
        assert!(!stream.finish_call(CallId(wrong_id)) && stream.has_call_in_flight());
    }
    assert!(stream.finish_call(CallId(7)) && !stream.has_call_in_flight());
    assert!(!stream.finish_call(CallId(7)), "the call has already finished");
    assert!(stream.has_unsent(), "unconfirmed items are resent");
}

#[test]
fn queue_bounds_items_and_chunks() {
    let mut stream = queue((0..MAX_QUEUE_ITEMS - 1).map(|_| StreamItem::Probe));
    assert!(!stream.is_full());
    stream.push(Time::ZERO, StreamItem::Probe);
    assert!(stream.is_full());
    let chunk = || StreamItem::Keys { pairs: Vec::new(), up_to: None };
    let mut stream = queue((1..MAX_QUEUE_CHUNKS).map(|_| chunk()));
    assert!(stream.has_chunk() && stream.can_queue_chunk());
    stream.push(Time::ZERO, chunk());
    assert!(!stream.can_queue_chunk());
    stream.on_ack(Time::ZERO, OpNum(MAX_QUEUE_CHUNKS as u64));
    assert!(!stream.has_chunk() && stream.can_queue_chunk());
}

#[test]
fn stream_times_out_without_progress() {
    let at = |millis: u64| Time::ZERO.plus(Duration::from_millis(millis));
    let timeout = u64::try_from(BACKUP_TIMEOUT.as_millis()).expect("fits in u64");
    let mut stream = queue([]);
    assert!(!stream.has_timed_out(at(10 * timeout)), "an empty queue never times out");
    stream.push(at(5_000), StreamItem::Probe);
    stream.push(at(5_500), StreamItem::Probe);
    assert!(!stream.has_timed_out(at(5_000 + timeout)));
    assert!(stream.has_timed_out(at(5_001 + timeout)));
    // Progress restarts the timeout.
    stream.on_ack(at(5_900), OpNum(1));
    assert!(!stream.has_timed_out(at(5_900 + timeout)));
    assert!(stream.has_timed_out(at(5_901 + timeout)));
    // A duplicate confirmation does not.
    stream.on_ack(at(6_500), OpNum(1));
    assert!(stream.has_timed_out(at(5_901 + timeout)));
    stream.on_ack(at(7_000), OpNum(2));
    assert!(!stream.has_timed_out(at(100_000)));
}
