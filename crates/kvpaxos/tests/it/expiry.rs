//! Keys that expire: the state machine, the leader's timer, and real servers.

use std::time::{Duration, SystemTime};

use kvpaxos::{
    Command, Expect, ExpiringCommand, Expiry, ExpiryTimer, KeyRange, MAX_KEYS_PER_TICK, Response,
    Store, Timestamp, Write,
};
use paxosrsm::{RetryingClient, StateMachine};
use protocol::Time;
use testkit::{Parts, TestCluster, b};

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn put(store: &mut Store, key: &str, deadline: u64) {
    let puts = vec![(b(key), b("v"), Expiry::At(Timestamp(deadline)))];
    store.apply(Command::Expiring(Timestamp(10), ExpiringCommand::PutMany(puts)));
}

fn keys_after_tick(store: &mut Store, now: u64) -> String {
    store.apply(Command::Tick(Timestamp(now)));
    store.table().iter_from(&[]).map(|(key, _)| key.escape_ascii().to_string()).collect()
}

#[test]
fn key_goes_at_its_latest_deadline() {
    let mut store = Store::default();
    ["a", "b", "c", "d", "e"].into_iter().for_each(|key| put(&mut store, key, 20));
    put(&mut store, "past", 10);
    let expire =
        |key, expiry| Command::Expiring(Timestamp(15), ExpiringCommand::Expire(b(key), expiry));
    store.apply(Command::Append(b("b"), b("+")));
    store.apply(Command::Put(b("c"), b("plain")));
    assert_eq!(store.apply(expire("d", Expiry::Never)), Response::Existed(true));
    store.apply(expire("e", Expiry::In(Duration::from_micros(15))));
    assert_eq!(store.apply(expire("f", Expiry::Never)), Response::Existed(false));
    let mut store = Store::restore(&store.snapshot().into_bytes().into()).expect("a snapshot");
    assert_eq!(keys_after_tick(&mut store, 19), "abcde");
    assert_eq!(keys_after_tick(&mut store, 20), "cde");
    assert_eq!(keys_after_tick(&mut store, 30), "cd");
    assert_eq!(store.table().deadlines().count(), 0);
}

#[test]
fn tick_deletes_a_bounded_number_of_keys() {
    let mut store = Store::default();
    (0..=MAX_KEYS_PER_TICK).for_each(|number| put(&mut store, &number.to_string(), 20));
    store.apply(Command::Tick(Timestamp(20)));
    assert_eq!(store.table().len(), 1);
}

#[test]
fn timer_ticks_at_the_deadline_and_then_waits_for_the_log() {
    let (mut timer, at) = (ExpiryTimer::default(), |count| Time::ZERO.plus(millis(count)));
    timer.set_next_due(Some(Timestamp(1_050_000)));
    assert_eq!(timer.deadline(), None, "the time is not known yet");
    timer.set_clock(Some(millis(1000)));
    assert_eq!((timer.deadline(), timer.advance(at(49))), (Some(at(50)), None));
    assert_eq!(timer.advance(at(50)), Some(Timestamp(1_050_000)));
    assert_eq!(timer.deadline(), Some(at(150)));
    timer.set_next_due(Some(Timestamp(1_050_000)));
    assert_eq!(timer.deadline(), Some(at(51)));
    timer.set_next_due(None);
    assert_eq!(timer.deadline(), None);
}

#[tokio::test]
async fn key_expires_after_a_failover_and_not_early() {
    let mut cluster = TestCluster::kv(Parts::fast()).await;
    let mut client = cluster.kv_client(1);
    let mut watch = client.watch(KeyRange::default(), None).await.expect("a watch");
    let expiry = Expiry::In(millis(600));
    let written = client.cas_expiring(b("leader"), Expect::Absent, b("me"), expiry).await;
    written.expect("a reply").expect("the key was absent");
    cluster.kill(cluster.kv_leader().await);
    let Write::Set(_, Some(deadline)) = watch.next().await.expect("the put").write else {
        panic!("the put has no deadline")
    };
    assert_eq!(watch.next().await.expect("the expiry").write, Write::Delete);
    assert!(SystemTime::now() >= SystemTime::from(deadline));
    assert_eq!(client.get(b("leader")).await, Ok(None));
}

#[tokio::test]
async fn client_cannot_send_a_tick() {
    let cluster = TestCluster::kv(Parts::fast()).await;
    let mut client = RetryingClient::new(cluster.kv_connections("client"), 1);
    let reply = client.submit(Command::Tick(Timestamp(u64::MAX)), Duration::from_secs(20)).await;
    assert_eq!(reply, Err(kvpaxos::Error::Malformed));
}
