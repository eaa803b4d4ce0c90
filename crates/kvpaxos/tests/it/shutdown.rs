//! Shutdown and restart of servers.

use std::{assert_matches, time::Duration};

use bytes::Bytes;
use kvpaxos::{Command, Error};
use layer_suites::wait_until;
use paxosrsm::{
    ClientId, Codec, SeqNum,
    client::RetryingClient,
    message::{Reply, Request},
    sessions,
};
use tokio::time::Instant;

use crate::{
    b,
    harness::{Handle, in_memory, on_disk},
};

fn alive_tasks() -> usize {
    tokio::runtime::Handle::current().metrics().num_alive_tasks()
}

fn register() -> Bytes {
    sessions::Command::<Command>::Register { nonce: 0 }.to_bytes()
}

#[virtual_time::test]
async fn shutdown_fails_all_pending_requests() {
    let mut cluster = in_memory().await;
    cluster.kv_client(1).put(b("k"), b("v")).await.expect("put");
    let leader = cluster.kv_leader().await;

    // Without a quorum, all requests stay pending.
    for id in cluster.nodes().into_iter().filter(|id| *id != leader) {
        cluster.stop(id).await;
    }

    let handle = cluster.handle::<Handle>(leader);
    let submits: Vec<_> = (0..100)
        .map(|_| {
            let handle = handle.clone();
            tokio::spawn(async move { handle.request(None, Request::command(register())).await })
        })
        .collect();
    let clients: Vec<_> = (0..20)
        .map(|seed| {
            let mut client = cluster.kv_client(seed);
            client.timeout = Duration::from_millis(900);
            tokio::spawn(async move { client.put(b("k"), b("w")).await })
        })
        .collect();
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }

    // The inbox is FIFO, so this reply shows that all commands have reached the core.
    assert_matches!(handle.request(None, Request::Status).await, Ok(Reply::Status(_)));
    let waiting = submits.iter().filter(|submit| !submit.is_finished()).count();
    assert_eq!(waiting, 100);

    let start = Instant::now();
    cluster.stop(leader).await;
    for submit in submits {
        assert!(submit.await.expect("no panic").is_err(), "nothing was committed");
    }
    let elapsed = start.elapsed();
    for client in clients {
        let error = client.await.expect("no panic").expect_err("nothing was committed");
        assert_matches!(error, Error::OutcomeUnknown | Error::Unreachable(_));
    }
    assert!(elapsed < Duration::from_secs(1), "shutdown took {elapsed:?}");
}

#[tokio::test]
async fn shutdown_releases_resources_and_keeps_data() {
    let before = alive_tasks();
    let mut cluster = on_disk(1000).await;

    for round in 1..=2 {
        let mut client = cluster.kv_client(round);
        for _ in 0..20 {
            client.append(b("k"), Bytes::from(vec![7; 500])).await.expect("append");
        }
        let (value, _) = client.get(b("k")).await.expect("get").expect("the key exists");
        assert_eq!(value.len() as u64, round * 20 * 500);

        let handles: Vec<_> =
            cluster.running.keys().map(|node| cluster.handle::<Handle>(*node)).collect();
        cluster.stop_all().await;
        for handle in handles {
            assert!(handle.request(None, Request::command(register())).await.is_err());
        }

        // Fails if a snapshot worker still holds the lock of a directory.
        cluster.start_all().await;
    }

    cluster.stop_all().await;
    wait_until("no task is left", async || alive_tasks() == before).await;
}

#[tokio::test]
async fn request_retried_after_restart_is_applied_once() {
    let mut cluster = on_disk(u64::MAX).await;
    cluster.kv_client(1).put(b("k"), b("a")).await.expect("put");

    // Register by hand, so that the id is known: the second one of the group, with nonce 0.
    let mut client = RetryingClient::new(cluster.kv_connections("client"), 1);
    client.submit_without_session(register(), Duration::from_secs(20)).await.expect("an id");
    drop(client);

    let client = ClientId::lowest(2);
    let seq = SeqNum(1);
    let append =
        sessions::Command::Execute { client, seq, command: Command::Append(b("k"), b("b")) };
    for _ in 0..2 {
        cluster.stop_all().await;
        cluster.start_all().await;
        // The request already has its session header, so the client must not add one.
        let mut client = RetryingClient::new(cluster.kv_connections("client"), 1);
        client
            .submit_without_session(append.to_bytes(), Duration::from_secs(20))
            .await
            .expect("a response");
    }

    let (value, _) = cluster.kv_client(2).get(b("k")).await.expect("get").expect("the key exists");
    assert_eq!(value, "ab");
}
