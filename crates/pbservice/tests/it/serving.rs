//! End-to-end tests of clients and running servers under crashes and partitions.

use std::{assert_matches, sync::Arc, time::Duration};

use bytes::Bytes;
use layer_suites::{Parts, TestCluster, VIEW_LABEL, wait_until};
use net::{FaultInjector, MemoryNetwork, Network, TcpNetwork};
use pbservice::{Client, Error, MAX_KEY, MAX_VALUE, ServerRole};
use protocol::{NodeId, Rng};
use simulator::b;
use tokio::time::Instant;

use super::recorder::{Recorder, RecordingClient};

/// Returns a running pair and a client that has set `k` to `a`.
async fn pair_with_value() -> (TestCluster, Client) {
    let cluster = TestCluster::pair(Arc::new(MemoryNetwork::new())).await;
    let mut client = cluster.pb_client(1);
    client.put(b("k"), b("a")).await.expect("put");
    (cluster, client)
}

/// Runs every client operation, also at the size limits, and checks the results.
async fn exercise_client(client: &mut Client) {
    assert_eq!(client.get(b("k")).await, Ok(None));
    client.put(b("k"), b("a")).await.expect("put");
    client.append(b("k"), b("b")).await.expect("append");
    assert_eq!(client.get(b("k")).await, Ok(Some(b("ab"))));
    assert_eq!(client.delete(b("k")).await, Ok(true));
    assert_eq!(client.delete(b("k")).await, Ok(false));
    assert_eq!(client.get(b("k")).await, Ok(None));
    client.append(b("new"), b("from nothing")).await.expect("append");
    assert_eq!(client.get(b("new")).await, Ok(Some(b("from nothing"))));
    client.put(b("kept"), b("for later")).await.expect("put");

    let bytes_of_len = |size: usize| Bytes::from(vec![b'x'; size]);
    client.put(bytes_of_len(MAX_KEY), bytes_of_len(MAX_VALUE)).await.expect("both at their limit");
    assert_eq!(
        client.get(bytes_of_len(MAX_KEY)).await.expect("get").map(|value| value.len()),
        Some(MAX_VALUE)
    );
    assert_eq!(client.append(bytes_of_len(MAX_KEY), b("x")).await, Err(Error::TooLarge));
    assert_eq!(client.put(bytes_of_len(MAX_KEY + 1), b("v")).await, Err(Error::TooLarge));
    assert_eq!(client.put(b("k"), bytes_of_len(MAX_VALUE + 1)).await, Err(Error::TooLarge));
    assert_eq!(client.get(bytes_of_len(MAX_KEY + 1)).await, Err(Error::TooLarge));
}

/// Exercises a lone primary, then a pair, then the promoted backup.
async fn serve_through_view_changes(network: Arc<dyn Network>) {
    let mut cluster =
        TestCluster::primary_backup(Parts::default().in_memory().network(network)).await;

    let mut early = cluster.pb_client(1);
    early.timeout = Duration::from_millis(100);
    let error = early.put(b("k"), b("v")).await.expect_err("there is no server");
    assert_matches!(error, Error::Unreachable(_));
    let text = "not applied: no responsible server was reachable: there is no primary yet";
    simulator::assert_choice(error.to_string() == text, &format!("the error is `{text}`"));

    cluster.start(NodeId(1)).await;
    cluster.wait_for_members(1, None).await;
    let mut client = cluster.pb_client(2);
    exercise_client(&mut client).await;

    cluster.start(NodeId(2)).await;
    cluster.wait_for_members(1, Some(2)).await;
    assert_eq!(client.delete(b("new")).await, Ok(true));
    exercise_client(&mut cluster.pb_client(3)).await;

    cluster.start(NodeId(3)).await;
    cluster.kill(NodeId(1));
    cluster.wait_for_members(2, Some(3)).await;
    assert_eq!(client.get(b("kept")).await, Ok(Some(b("for later"))));
    assert_eq!(client.delete(b("new")).await, Ok(true));
    exercise_client(&mut client).await;

    let primary = cluster.pb_status(2).await;
    let backup = cluster.pb_status(3).await;
    assert_eq!((primary.role, backup.role), (ServerRole::PairedPrimary, ServerRole::Backup));
    assert_eq!((primary.keys, primary.bytes), (backup.keys, backup.bytes));
    assert_eq!(primary.sessions, backup.sessions);
    cluster.stop_all().await;
}

#[virtual_time::test]
async fn serves_through_view_changes_in_memory() {
    serve_through_view_changes(Arc::new(MemoryNetwork::new())).await;
}

#[tokio::test]
async fn serves_through_view_changes_over_tcp() {
    serve_through_view_changes(Arc::new(TcpNetwork)).await;
}

#[virtual_time::test]
async fn status_reports_role_and_contents() {
    let mut cluster = TestCluster::pair(Arc::new(MemoryNetwork::new())).await;
    cluster.pb_client(1).put(b("key"), b("value")).await.expect("put");
    let connections = cluster.pb_connections("operator");
    let view = connections.view_status().await.expect("the node is running").view;
    for (server, role) in
        [(&view.primary, ServerRole::PairedPrimary), (&view.backup, ServerRole::Backup)]
    {
        let member = server.as_ref().expect("primary and backup").member;
        let status = connections.status(member.node).await.expect("the node is running");
        assert_eq!(status.server.member, Some(member));
        assert_eq!((status.server.role, status.server.is_complete), (role, true));
        assert_eq!((status.server.keys, status.server.bytes, status.server.sessions), (1, 8, 1));
        assert_eq!(status.server.view, view);
        assert!(status.log.is_none(), "an in-memory server has no log");
        assert!(status.connections > 0);
    }
    cluster.stop_all().await;
}

/// The isolated primary keeps running, and later rejoins as the backup.
#[virtual_time::test]
async fn client_quickly_abandons_isolated_primary() {
    let (mut cluster, mut client) = pair_with_value().await;
    cluster.faults.isolate("n1");
    let start = Instant::now();
    client.append(b("k"), b("b")).await.expect("the backup takes over");
    let elapsed = start.elapsed();
    // The failure timeout (500 ms), one ping of the backup, and one view poll of the client.
    assert!(elapsed < Duration::from_millis(900), "too slow: {elapsed:?}");
    cluster.faults.rejoin("n1");
    let view = cluster.wait_for_members(2, Some(1)).await;
    assert_eq!(client.get(b("k")).await, Ok(Some(b("ab"))));
    assert_eq!(cluster.pb_status(1).await.view, view);
    cluster.stop_all().await;
}

#[virtual_time::test]
async fn pair_serves_without_view_service() {
    let (mut cluster, mut client) = pair_with_value().await;
    let before = cluster.view_status().await.view;
    cluster.faults.isolate(VIEW_LABEL);
    for _ in 0..20 {
        client.append(b("k"), b("b")).await.expect("append");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    cluster.faults.rejoin(VIEW_LABEL);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.view_status().await.view, before, "no server was suspected");
    assert_eq!(client.get(b("k")).await, Ok(Some(b(&format!("a{}", "b".repeat(20))))));
    cluster.stop_all().await;
}

/// Only the link between the servers is cut. The backup is dropped from the view, reappointed
/// periodically, and initialized once the link heals.
#[virtual_time::test]
async fn partitioned_pair_keeps_serving_and_resyncs() {
    let (mut cluster, mut client) = pair_with_value().await;

    for (from, to) in [("n1", "n2"), ("n2", "n1")] {
        cluster.faults.cut(from, to);
    }
    let start = Instant::now();
    client.append(b("k"), b("b")).await.expect("the primary continues alone");
    let elapsed = start.elapsed();
    assert!(elapsed < Duration::from_millis(2500), "too slow: {elapsed:?}");

    let first = cluster.view_status().await.view.number.0;
    let mut longest = Duration::ZERO;
    for _ in 0..200 {
        let start = Instant::now();
        client.append(b("k"), b("+")).await.expect("append");
        longest = longest.max(start.elapsed());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // A backup that has confirmed nothing does not delay clients.
    assert!(longest < Duration::from_millis(100), "maximum latency: {longest:?}");
    let view_changes = cluster.view_status().await.view.number.0 - first;
    assert!(view_changes < 20, "{view_changes} view changes in twenty seconds");

    cluster.faults.clear();
    cluster.wait_for_members(1, Some(2)).await;
    cluster.kill(NodeId(1));
    assert_eq!(client.get(b("k")).await, Ok(Some(b(&format!("ab{}", "+".repeat(200))))));
    cluster.stop_all().await;
}

/// Covers a short and a long outage.
#[virtual_time::test]
async fn interrupted_transfer_completes_later() {
    let mut cluster = TestCluster::primary_backup(Parts::default().in_memory()).await;
    cluster.start(NodeId(1)).await;
    cluster.wait_for_members(1, None).await;
    let mut client = cluster.pb_client(1);
    let value = Bytes::from(vec![7; 100 << 10]);
    for number in 0..100 {
        client.put(b(&format!("k{number:02}")), value.clone()).await.expect("put");
    }

    // Slow the transfer down so that it can be interrupted.
    for (from, to) in [("n1", "n2"), ("n2", "n1")] {
        cluster.faults.delay(from, to, Duration::from_millis(5));
    }
    cluster.start(NodeId(2)).await;

    for outage_ms in [200, 5_000] {
        wait_until("the transfer has begun", async || {
            let status = cluster.pb_status(2).await;
            assert!(!status.is_complete, "the transfer finished too early");
            status.keys > 5
        })
        .await;
        for toggle_link in [FaultInjector::cut, FaultInjector::heal] {
            toggle_link(&cluster.faults, "n1", "n2");
            client.append(b("log"), b("x")).await.expect("the primary may serve alone");
            tokio::time::sleep(Duration::from_millis(outage_ms)).await;
        }
    }

    cluster.wait_for_members(1, Some(2)).await;
    let primary = cluster.pb_status(1).await;
    let backup = cluster.pb_status(2).await;
    assert_eq!((primary.keys, primary.bytes), (backup.keys, backup.bytes));

    cluster.kill(NodeId(1));
    assert_eq!(client.get(b("log")).await, Ok(Some(b("xxxx"))));
    assert_eq!(client.get(b("k99")).await, Ok(Some(value)));
    cluster.stop_all().await;
}

/// Three clients run while random servers crash and restart without state.
#[virtual_time::test]
async fn history_is_linearizable_across_repeated_crashes() {
    let mut cluster = TestCluster::primary_backup(Parts::default().in_memory()).await;
    for id in 1..=3 {
        cluster.start(NodeId(id)).await;
    }
    cluster.wait_for_view("there is a backup", |view| view.backup.is_some()).await;

    let recorder = Recorder::new();
    let deadline = Instant::now() + Duration::from_secs(20);
    let clients: Vec<_> = (1..=3)
        .map(|number| {
            let client = recorder.wrap(cluster.pb_client(number));
            tokio::spawn(run_workload(client, number, deadline))
        })
        .collect();

    let mut rng = Rng::new(11);
    while Instant::now() < deadline {
        let victim = 1 + rng.below(3) as u16;
        cluster.kill(NodeId(victim));
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.start(NodeId(victim)).await;
        // Wait for an initialized backup, or the next crash could destroy the only copy.
        cluster.wait_for_view("there is a backup", |view| view.backup.is_some()).await;
        tokio::time::sleep(Duration::from_millis(rng.below(1000))).await;
    }

    for client in clients {
        client.await.expect("no panic");
    }

    let (completed, longest) = recorder.stats();
    assert!(completed > 1_000, "only {completed} operations");
    assert!(longest < Duration::from_secs(5), "maximum latency: {longest:?}");
    recorder.assert_linearizable();
    simulator::assert_choice(
        cluster.view_status().await.view.number.0 > 8,
        "this run has over 8 views",
    );
    cluster.stop_all().await;
}

async fn run_workload(mut client: RecordingClient, number: u64, deadline: Instant) {
    let mut rng = Rng::new(number);
    for step in 0.. {
        if Instant::now() >= deadline {
            return;
        }

        let key = b(&format!("k{}", rng.below(3)));
        let value = b(&format!("{number}.{step};"));
        // The client's timeout outlasts any failover, so every operation succeeds.
        match rng.below(10) {
            0 => client.put(&key, &value).await.expect("put"),
            1 => {
                client.delete(&key).await.expect("delete");
            }
            2..=5 => client.append(&key, &value).await.expect("append"),
            _ => {
                client.get(&key).await.expect("get");
            }
        }
        tokio::time::sleep(Duration::from_millis(rng.below(20))).await;
    }
}

#[virtual_time::test]
async fn pair_forms_and_fails_over_with_round_trips_above_300_ms() {
    let mut cluster = TestCluster::primary_backup(Parts::default().in_memory()).await;
    let labels = [VIEW_LABEL, "n1", "n2", "c1"];
    for from in labels {
        for to in labels {
            cluster.faults.delay(from, to, Duration::from_millis(155));
        }
    }
    cluster.start(NodeId(1)).await;
    cluster.wait_for_members(1, None).await;
    cluster.start(NodeId(2)).await;
    cluster.wait_for_members(1, Some(2)).await;
    let mut client = cluster.pb_client(1);
    client.put(b("k"), b("v")).await.expect("put");
    cluster.kill(NodeId(1));
    assert_eq!(client.get(b("k")).await, Ok(Some(b("v"))));
    cluster.stop_all().await;
}
