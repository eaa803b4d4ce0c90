//! Tests of the driver: durability before replies, batching, timers, disk stalls and peer calls.

use std::{assert_matches, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::join_all};
use net::{DriverConfig, FaultInjector, InboxClosed, MemoryNetwork, NoPeers, drive, inbox};
use protocol::NodeId;
use tokio::time::Instant;

use crate::{
    echo_service::{CountersExt, wait_until},
    test_node::{ManualLog, N1, N2, Node, Register, Reply, Request, start_pair},
};

async fn single_node() -> Node {
    Node::start(&MemoryNetwork::new(), N1, NoPeers).await
}

#[tokio::test]
async fn reply_waits_until_record_is_durable() {
    let node = single_node().await;
    let mut saving = Box::pin(node.handle.request(None, Request::Save(7)));
    assert!((&mut saving).now_or_never().is_none());
    wait_until("the record is submitted", || node.log.submits() == [1]).await;
    // A read saves no record, but must still wait for the earlier write.
    let mut reading = Box::pin(node.handle.request(None, Request::Read));
    for _ in 0..10 {
        tokio::task::yield_now().await;
        assert!((&mut saving).now_or_never().is_none() && (&mut reading).now_or_never().is_none());
    }
    node.log.sync();
    assert_eq!(saving.await, Ok(Reply::Saved(7)));
    assert_eq!(reading.await, Ok(Reply::Read(7)));
}

#[tokio::test]
async fn concurrent_requests_share_one_log_submit() {
    let node = single_node().await;
    let saves = (1..=100).map(|n| node.handle.request(None, Request::Save(n)));
    let sync = async {
        wait_until("all are appended", || node.log.records().len() == 100).await;
        node.log.sync();
    };
    let (replies, ()) = tokio::join!(join_all(saves), sync);
    assert_eq!(replies, (1..=100).map(|n| Ok(Reply::Saved(n))).collect::<Vec<_>>());
    assert_eq!(node.log.records(), (1..=100).collect::<Vec<_>>());
    assert_eq!(node.log.submits(), [100], "one submit for the whole batch");
}

#[tokio::test]
async fn core_that_always_has_work_lets_other_tasks_run() {
    let node = single_node().await;
    node.handle.request(None, Request::CountDown(100)).await.unwrap();
    assert_matches!(node.handle.request(None, Request::Read).await, Ok(Reply::Read(50..)));
}

#[tokio::test]
async fn past_deadline_fires_after_inbox_is_drained() {
    let node = single_node().await;
    wait_until("the core has started", || node.outputs() == ["started"]).await;
    let batch = (1..=100).map(|n| node.handle.request(None, Request::Batch(n)));
    let sync = async {
        wait_until("the batch is appended", || !node.log.records().is_empty()).await;
        node.log.sync();
    };
    let (replies, ()) = tokio::join!(join_all(batch), sync);
    assert_eq!(replies.len(), 100);
    assert_eq!(node.log.records(), [100], "one record for all of them");
}

#[virtual_time::test]
async fn timer_fires_only_for_current_deadline() {
    let node = single_node().await;
    let start = Instant::now();
    // Move the deadline later, earlier and later again. Only the last one counts.
    for millis in [50, 500, 20, 300] {
        node.handle.send(Request::Alarm(Duration::from_millis(millis))).await;
        tokio::task::yield_now().await;
    }
    wait_until("the alarm", || node.outputs().contains(&"alarm")).await;
    let elapsed = start.elapsed();
    assert!(
        elapsed >= Duration::from_millis(300) && elapsed <= Duration::from_millis(303),
        "{elapsed:?}"
    );
    assert_eq!(node.outputs().iter().filter(|output| **output == "alarm").count(), 1);
}

/// The process is paused after the driver has read its clock, and then a request arrives.
#[virtual_time::test]
async fn request_is_handled_at_a_time_after_its_arrival() {
    const PAUSE: Duration = Duration::from_millis(600);
    const ALARM: Duration = Duration::from_millis(100);
    let node = single_node().await;
    wait_until("the core has started", || node.outputs() == ["started"]).await;
    let start = Instant::now();
    let handle = node.handle.clone();
    node.log.on_next_poll(move || {
        tokio::time::advance(PAUSE).now_or_never();
        handle.send(Request::Alarm(ALARM)).now_or_never().expect("the inbox is not full");
    });
    wait_until("the alarm", || node.outputs().contains(&"alarm")).await;
    assert!(start.elapsed() >= PAUSE + ALARM, "{:?}", start.elapsed());
}

#[virtual_time::test]
async fn disk_stall_and_recovery_are_reported() {
    let node = single_node().await;
    node.handle.send(Request::Save(1)).await;
    // `DISK_STALL_TIMEOUT` is 500 ms.
    tokio::time::sleep(Duration::from_millis(499)).await;
    assert_eq!(node.outputs(), ["started"]);
    tokio::time::sleep(Duration::from_millis(3)).await;
    assert_eq!(node.outputs(), ["started", "stalled"]);
    tokio::time::sleep(Duration::from_secs(5)).await;
    node.log.sync();
    wait_until("the disk has caught up", || node.outputs() == ["started", "stalled", "slow"]).await;

    tokio::time::sleep(protocol::SLOW_DISK_PERIOD).await;
    wait_until("the disk is fast", || node.outputs()[3..] == ["fast"]).await;
}

#[virtual_time::test]
async fn disk_that_finishes_late_syncs_does_not_count_as_hung() {
    let node = single_node().await;
    node.handle.send(Request::Save(0)).await;

    // A record is always waiting, for much longer than `DISK_HANG_TIMEOUT` in total.
    for number in 1..=10 {
        tokio::time::sleep(Duration::from_secs(2)).await;
        node.log.sync();
        node.handle.send(Request::Save(number)).await;
    }
    assert!(!node.outputs().contains(&"hung"), "{:?}", node.outputs());

    tokio::time::sleep(protocol::DISK_HANG_TIMEOUT + Duration::from_millis(10)).await;
    assert_eq!(node.outputs().last(), Some(&"hung"));
}

#[tokio::test]
async fn log_failure_stops_node() {
    let mut node = single_node().await;
    let saving = node.handle.request(None, Request::Save(1));
    let fail = async {
        wait_until("the record is submitted", || !node.log.submits().is_empty()).await;
        node.log.fail();
    };
    let (reply, ()) = tokio::join!(saving, fail);
    assert_eq!(reply, Err(InboxClosed), "the write must not be acknowledged");
    let error = node.running.wait().await.unwrap_err();
    assert_eq!(error.to_string(), "disk failure");
    node.running.wait().await.expect("the accept loop ends without a shutdown");
}

#[virtual_time::test]
async fn busy_disk_stays_stalled_while_syncs_are_slow() {
    let node = single_node().await;
    // Syncs are first faster than the 500 ms stall timeout, then slower, then faster again.
    for (sync_ms, output_count) in [(200, 1), (700, 2), (200, 3)] {
        for _ in 0..5 {
            // The next record is always appended before the sync of the last one is reported.
            node.handle.send(Request::Save(1)).await;
            node.log.sync();
            tokio::time::sleep(Duration::from_millis(sync_ms)).await;
        }
        assert_eq!(node.outputs(), ["started", "stalled", "slow"][..output_count]);
    }
}

#[tokio::test]
async fn inbox_is_bounded_and_dropping_it_stops_driver() {
    let (sender, inbox_rx) = inbox(2);
    let accepted = [1, 2, 3].map(|n| sender.send(Request::Save(n)).now_or_never().is_some());
    assert_eq!(accepted, [true, true, false]);
    drop(sender);
    let core = Register::default();
    let log = ManualLog::default();
    let saved = protocol::Lsn(0);
    let config = DriverConfig {
        me: N1,
        core,
        saved,
        log: log.clone(),
        transport: NoPeers,
        inbox_rx,
        on_output: drop,
    };
    drive(config).await.unwrap();
    assert_eq!(log.records(), [1, 2]);
}

#[tokio::test]
async fn shutdown_fails_pending_requests() {
    let node = single_node().await;
    let unanswered = node.handle.request(None, Request::NoReply);
    let sender = node.handle.clone();
    let (reply, stopped) = tokio::join!(unanswered, node.running.shutdown());
    stopped.unwrap();
    assert_eq!(reply, Err(InboxClosed));
    assert_eq!(sender.request(None, Request::Read).await, Err(InboxClosed));
}

#[tokio::test]
async fn core_reads_durable_value_from_peer() {
    let memory = Arc::new(MemoryNetwork::new());
    let (n1, n2) = start_pair(memory.clone(), &*memory).await;
    let saving = n2.handle.request(None, Request::Save(9));
    let relayed = n1.handle.request(None, Request::ReadFrom(N2));
    let sync = async {
        wait_until("the record is submitted", || !n2.log.submits().is_empty()).await;
        n2.log.sync();
    };
    let (_, received, ()) = tokio::join!(saving, relayed, sync);
    assert_eq!(received, Ok(Reply::Read(9)));
    assert_eq!(n2.running.count("accepted"), 1, "only the control connection is opened");
}

#[virtual_time::test]
async fn call_to_stopped_or_partitioned_peer_fails() {
    let faults = FaultInjector::new();
    let memory = Arc::new(MemoryNetwork::new());
    let networks = [faults.wrap(memory.clone(), "n1"), faults.wrap(memory, "n2")].map(Arc::new);
    let [local, remote] = networks;
    let (n1, n2) = start_pair(local, &*remote).await;
    let call_n2 = || n1.handle.request(None, Request::ReadFrom(N2));
    assert_eq!(call_n2().await, Ok(Reply::Read(0)));
    assert_eq!(
        n1.handle.request(None, Request::ReadFrom(NodeId(77))).await,
        Ok(Reply::Unreachable),
        "n77 has no address"
    );

    faults.isolate("n2");
    assert_eq!(call_n2().await, Ok(Reply::Unreachable));
    faults.rejoin("n2");
    assert_eq!(call_n2().await, Ok(Reply::Read(0)));

    n2.running.shutdown().await.unwrap();
    assert_eq!(call_n2().await, Ok(Reply::Unreachable));
}
