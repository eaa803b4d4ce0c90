//! What is stopped answers everybody who waits, and leaves nothing behind.

use std::time::Duration;

use bytes::Bytes;
use kvpaxos::{Command, Error};
use paxosrsm::{
    ClientId, Coded, RequestNo,
    front::Errands,
    message::{Reply, Request},
    sessions,
};
use tokio::{runtime::Handle, time::Instant};

use crate::{
    b,
    group::{in_memory, on_disk, until},
};

fn tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

fn register() -> Bytes {
    sessions::Command::<Command>::Register.to_bytes()
}

#[tokio::test(start_paused = true)]
async fn stop_fails_all_pending_requests() {
    let mut servers = in_memory().await;
    servers.client(1).put(b("k"), b("v")).await.expect("put");
    let leader = servers.leader().await;
    // Nothing is decided any more, so everybody waits.
    for id in servers.addrs.clone().into_keys().filter(|id| *id != leader) {
        servers.stop(id).await;
    }
    let door = servers.running[&leader].door.clone();
    let submits: Vec<_> = (0..100)
        .map(|_| {
            let door = door.clone();
            tokio::spawn(async move { door.request(None, Request::command(register())).await })
        })
        .collect();
    let clients: Vec<_> = (0..20)
        .map(|seed| {
            let mut client = servers.client(seed);
            client.budget = Duration::from_millis(900);
            tokio::spawn(async move { client.put(b("k"), b("w")).await })
        })
        .collect();
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    // Asked behind all of them: they have reached the core.
    assert!(matches!(door.request(None, Request::Inspect).await, Ok(Reply::Status(_))));
    let waiting = submits.iter().filter(|submit| !submit.is_finished()).count();
    assert_eq!(waiting, 100);
    let began = Instant::now();
    servers.stop(leader).await;
    for submit in submits {
        assert!(submit.await.expect("no panic").is_err(), "nothing was decided");
    }
    let submits_after = began.elapsed();
    for client in clients {
        let error = client.await.expect("no panic").expect_err("nothing was decided");
        assert!(matches!(error, Error::Unknown | Error::Unreachable(_)), "{error}");
    }
    assert!(submits_after < Duration::from_secs(1), "it took {submits_after:?}");
}

#[tokio::test]
async fn stop_releases_tasks_and_directories_and_keeps_the_data() {
    let before = tasks();
    let mut servers = on_disk(1000).await;
    for round in 1..=2 {
        let mut client = servers.client(round);
        for _ in 0..20 {
            client.append(b("k"), Bytes::from(vec![7; 500])).await.expect("append");
        }
        let (value, _) = client.get(b("k")).await.expect("get").expect("it exists");
        assert_eq!(value.len() as u64, round * 20 * 500);
        let doors: Vec<_> = servers.running.values().map(|group| group.door.clone()).collect();
        servers.stop_all().await;
        for door in doors {
            assert!(door.request(None, Request::command(register())).await.is_err());
        }
        // Fails if a snapshot worker still holds the lock of a directory.
        servers.start_all().await;
    }
    servers.stop_all().await;
    until("no task is left", async || tasks() == before).await;
}

#[tokio::test]
async fn request_repeated_after_a_restart_is_applied_once() {
    let mut servers = on_disk(u64::MAX).await;
    servers.client(1).put(b("k"), b("a")).await.expect("put");
    // The first client of a new group has the name 1.
    let (client, request) = (ClientId(1), RequestNo(2));
    let append =
        sessions::Command::Do { client, request, command: Command::Append(b("k"), b("b")) };
    for _ in 0..2 {
        servers.stop_all().await;
        servers.start_all().await;
        let mut errands = Errands::new(servers.connections(), 1);
        errands.plain(append.to_bytes(), Duration::from_secs(20)).await.expect("a response");
    }
    let (value, _) = servers.client(2).get(b("k")).await.expect("get").expect("it exists");
    assert_eq!(value, "ab");
}
