//! Acceptance 8.7-1 and 8.7-12 once more, over real sockets and files. Everything else of that chapter runs
//! in virtual time.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use histcheck::{Action, Answer, Operation, Verdict};
use net::Tcp;
use protocol::{NodeId, Rng};
use shardkv::{Client, Gid};
use tokio::{task::JoinSet, time::Instant};

use crate::town::{Town, b};

/// One after the other comes or goes; nobody waits until shards have arrived.
async fn step(town: &Town, step: &str) {
    let gid = step[1..].parse().expect("a group");
    let mut master = town.master();
    let done = match step.starts_with('+') {
        true => master.join(Gid(gid), town.members(gid)).await,
        false => master.leave(Gid(gid)).await,
    };
    done.expect("it is done");
}

#[tokio::test]
async fn groups_come_and_go_over_sockets() {
    let town = Town::on(Arc::new(Tcp), &[&[1, 2], &[3]]).await;
    let client = town.client(1);
    let keys: Vec<Bytes> = (0..100).map(|number| b(&format!("key/{number}"))).collect();
    let mut grown = String::new();
    for change in ["+1", "+2", "+3", "-1", "-2", "+1", "-3", "+2"] {
        step(&town, change).await;
        let mut all = JoinSet::new();
        for key in &keys {
            let (client, key, tail) = (client.clone(), key.clone(), b(change));
            all.spawn(async move {
                client.append(key.clone(), tail).await.expect("appended");
                client.get(key).await.expect("read").expect("there").0
            });
        }
        grown.push_str(change);
        while let Some(value) = all.join_next().await {
            assert_eq!(value.expect("no panic"), b(&grown));
        }
    }
    town.close().await;
}

/// Anything on a few keys, again and again, and what came of it.
async fn anything(
    (client, number): (Client, u64),
    (begun, until): (Instant, Instant),
    history: Arc<Mutex<Vec<Operation>>>,
) {
    let mut rng = Rng::new(number);
    let now = || u64::try_from(begun.elapsed().as_nanos()).expect("a short test");
    for turn in 0.. {
        if Instant::now() >= until {
            return;
        }
        let key = format!("shared/{}", rng.below(6)).into_bytes();
        let (at, value) = (Bytes::from(key.clone()), format!("[{number}.{turn}]").into_bytes());
        let called = now();
        let (action, answer) = match rng.below(4) {
            0 => {
                let put = client.put(at, Bytes::from(value.clone())).await;
                (Action::Put { key, value }, put.map(|_| Answer::Done))
            }
            1 => {
                let append = client.append(at, Bytes::from(value.clone())).await;
                (Action::Append { key, value }, append.map(|_| Answer::Done))
            }
            _ => {
                let seen = client.get(at).await;
                let answer = |seen: Option<(Bytes, _)>| Answer::Value(seen.map(|it| it.0.to_vec()));
                (Action::Get { key }, seen.map(answer))
            }
        };
        let answer = answer.expect("a majority of each group is up all the time");
        let operation = Operation::asked(number << 32 | turn, number, called, action);
        history.lock().expect("no panic").push(operation.answered(now(), answer));
        tokio::time::sleep(rng.between(Duration::ZERO, Duration::from_millis(20))).await;
    }
}

#[tokio::test]
async fn ten_clients_do_anything_over_sockets() {
    let mut town = Town::on(Arc::new(Tcp), &[&[1, 2], &[3]]).await;
    town.join(1).await;
    let history = Arc::new(Mutex::new(Vec::new()));
    let times = (Instant::now(), Instant::now() + Duration::from_secs(6));
    let mut clients = JoinSet::new();
    for number in 1..=10 {
        clients.spawn(anything((town.client(number), number), times, Arc::clone(&history)));
    }
    // One replica after the other stops while groups come and go.
    for (change, node) in [("+2", 11), ("+3", 22), ("-1", 12), ("+1", 23), ("-3", 13), ("-2", 21)] {
        town.stop(NodeId(node)).await;
        step(&town, change).await;
        town.start(NodeId(node)).await;
    }
    while let Some(done) = clients.join_next().await {
        done.expect("no panic");
    }
    town.close().await;
    let history = history.lock().expect("no panic");
    let report = histcheck::check(&history, Duration::from_secs(30));
    assert_eq!(report.verdict, Verdict::Ok);
    assert!(!report.is_vacuous(), "{} operations", history.len());
}
