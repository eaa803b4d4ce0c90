//! The replication stream on slow and lossy links.

use pbservice::{
    ServerRole, TransferProgress,
    internals::{BACKUP_TIMEOUT, FORWARD_BACKOFF, MAX_BATCH_BYTES, MIN_BANDWIDTH, forward_timeout},
};

use super::*;

#[test]
fn transfer_resumes_after_lost_replies() {
    let mut primary = lone_primary();
    for seq in 1..=80 {
        let key = format!("{seq:02}");
        let value = "v".repeat(10_000);
        primary.call(submit(seq, put(&key, &value))).expect("put");
    }

    primary.deliver_view(view(2, &[member(1), member(2)]));
    let mut backup = Harness::new(member(2));
    backup.deliver_view(view(2, &[member(1), member(2)]));

    let mut seq = 80;
    let mut forwards = 0;
    while primary.core().role() == ServerRole::Transferring {
        let (call, forward) = primary.take_forward();
        // Every other reply is lost, while writes continue.
        seq += 1;
        let key = format!("{:02}", 1 + seq * 7 % 80);
        primary.send(submit(seq, append(&key, "+")));
        let result = backup.deliver_forward(Some(NodeId(1)), forward);
        forwards += 1;
        if forwards % 2 == 0 {
            let up_to = result.expect("the forward is accepted");
            primary.deliver_forward_reply(call, Ok(ForwardAck { view: ViewNum(2), up_to }));
        } else {
            primary.driver.on_call_failed(NodeId(2), call);
            primary.advance(FORWARD_BACKOFF);
        }
    }
    assert!(forwards > 6, "{forwards} forwards");
    assert_eq!(backup.core().state().progress(), &TransferProgress::Complete);

    while let Some((call, forward)) = primary.forwards.pop() {
        let up_to =
            backup.deliver_forward(Some(NodeId(1)), forward).expect("the forward is accepted");
        primary.deliver_forward_reply(call, Ok(ForwardAck { view: ViewNum(2), up_to }));
    }
    simulator::assert_same!(backup.core().state(), primary.core().state(), "the two states differ");
}

/// At `MIN_BANDWIDTH` or faster, the backup is never reported lost, whatever the value size.
#[test]
fn transfer_completes_over_slow_link() {
    let max_size = 1 << 20;
    for rate in [MIN_BANDWIDTH, 4 * MIN_BANDWIDTH, 1 << 30] {
        for size in [100, 30_000, 300_000, max_size] {
            let mut harness = lone_primary();
            for seq in 1..=(2 * max_size / size).min(5_000) as u64 {
                let put = Command::Put(b(&format!("{seq:06}")), Bytes::from(vec![0; size]));
                assert!(harness.call(submit(seq, put)).is_ok());
            }

            harness.deliver_view(view(2, &[member(1), member(2)]));
            while !harness.core().is_backup_initialized() {
                let (call, forward) = harness.take_forward();
                let bytes: usize = forward.items.iter().map(StreamItem::size).sum();
                let latency = Duration::from_millis(10 + (bytes * 1_000 / rate) as u64);
                assert!(latency < forward_timeout(bytes), "{bytes} bytes time out at {rate} B/s");
                let arrival = harness.driver.now.plus(latency);
                while harness.driver.now < arrival {
                    harness
                        .advance(arrival.since(harness.driver.now).min(Duration::from_millis(100)));
                    assert!(
                        !harness.last_ping().is_backup_lost,
                        "{rate} B/s, values of {size} bytes"
                    );
                }
                let up_to = OpNum(forward.first.0 + forward.items.len() as u64 - 1);
                harness.deliver_forward_reply(call, Ok(ForwardAck { view: forward.view, up_to }));
            }
        }
    }
}

#[test]
fn large_write_on_slow_link_keeps_backup() {
    let mut primary = paired_primary();
    primary.send(submit(1, Command::Put(b("k"), Bytes::from(vec![0; 1 << 20]))));
    primary.advance(Duration::from_secs(((1 << 20) / MIN_BANDWIDTH) as u64));
    assert!(!primary.last_ping().is_backup_lost);
    primary.advance(2 * BACKUP_TIMEOUT);
    assert!(primary.last_ping().is_backup_lost);
}

/// The backup may have been promoted since it replied to the repeated forward.
#[test]
fn get_is_not_released_by_earlier_repeated_forward() {
    let mut primary = paired_primary();
    for seq in 1..=8 {
        primary.driver.submit(None, submit(seq, put("k", &"v".repeat(MAX_BATCH_BYTES / 9))));
    }
    primary.run_until_idle();
    let (call, first) = primary.take_forward();
    primary.driver.on_call_failed(NodeId(2), call);
    primary.advance(BACKUP_TIMEOUT);
    let (call, _) = primary.take_forward();
    let read = primary.send(get("k"));
    let up_to = OpNum(first.first.0 + 7);
    primary.deliver_forward_reply(call, Ok(ForwardAck { view: first.view, up_to }));
    assert_eq!(primary.reply_to(read), None);
    primary.ack_all_forwards();
    assert!(primary.reply_to(read).is_some());
}
