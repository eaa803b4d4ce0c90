//! What the user of a [`Service`] can get wrong, and what they are told.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use net::MemoryNetwork;
use paxosrsm::{
    Builder, Codec, Error, LazySnapshot, NodeId, SeqNum, Server, Service, Slot,
    sessions::{ClientId, Command, Sessions},
    survivor::{Survivor, SurvivorError},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{sleep, timeout};

use crate::service::{Group, Tally, leader, members, statuses};

/// Enough virtual time for all replicas to apply an entry and compare their hashes.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Keeps the last command, and responds with an `R`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Last<C, R = ()> {
    command: Option<C>,
    #[serde(skip)]
    response: R,
}

impl<C, R> Service for Last<C, R>
where
    C: Clone + Serialize + DeserializeOwned + Send + 'static,
    R: Clone + Codec + Default + Send + 'static,
{
    type Command = C;
    type Response = R;
    type Query = ();
    type QueryResult = R;

    fn apply(&mut self, command: C) -> R {
        self.command = Some(command);
        self.response.clone()
    }

    fn query(&self, (): ()) -> R {
        self.response.clone()
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
enum Old {
    #[default]
    Push,
}

#[derive(Clone, Default, Serialize, Deserialize)]
enum New {
    #[default]
    Push,
    Clear,
}

/// A type that bincode writes, and cannot read.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    #[default]
    Only,
}

#[track_caller]
fn assert_names<T>(result: Result<T, impl ToString>, cause: &str) {
    let error = result.err().expect("an error").to_string();
    assert!(error.contains(cause), "{error}");
}

#[virtual_time::test]
async fn wrong_options_are_named() {
    let start = async |builder: Builder| builder.start(Tally::default()).await;
    let builder = |me| Server::builder(NodeId(me), members([1]));
    assert_names(start(builder(1)).await, "one of `data`");
    assert_names(start(builder(1).in_memory().in_memory()).await, "one of `data`");
    assert_names(start(builder(2).in_memory()).await, "add 2=HOST:PORT");
    assert_names(start(builder(1).in_memory().join(true)).await, "no group to join");
    let of_two = Server::builder(NodeId(1), members([1, 2])).in_memory();
    assert_names(start(of_two.found_alone(true)).await, "lists only itself");
}

#[virtual_time::test]
async fn command_that_is_sent_too_early_stops_old_replica_until_its_upgrade() {
    let mut group = Group::new();
    let servers = group.start_all::<Last<Old>>().await;
    let client = group.client::<Last<New>>();
    client.submit(New::Push).await.unwrap();
    assert_eq!(client.submit(New::Clear).await, Err(Error::Malformed));
    sleep(SETTLE_TIME).await;
    assert!(join_all(servers.into_values().map(Server::shutdown)).await.iter().all(Result::is_ok));

    let _upgraded = [group.start::<Last<New>>(1).await, group.start(2).await];
    client.submit(New::Clear).await.unwrap();
    let index = leader(&client).await.applied.0 - 1;
    for _ in 0..2 {
        let mut old = group.start::<Last<Old>>(3).await;
        let stopped = timeout(SETTLE_TIME, old.wait()).await.expect("the old replica stops");
        assert_names(stopped, &format!("cannot decode the committed command at index {index}:"));
        old.shutdown().await.unwrap();
    }
    let upgraded = group.start::<Last<New>>(3).await;
    sleep(SETTLE_TIME).await;
    let all = statuses(&client).await;
    assert_eq!(all[2].applied_hash, all[0].applied_hash);

    upgraded.shutdown().await.unwrap();
    let read = Survivor::read(NodeId(3), group.storage(3), Sessions::new(Last::<Old>::default()));
    assert!(matches!(read, Err(SurvivorError::Undecodable(at)) if at.0 == Slot(index)));
}

#[virtual_time::test]
async fn type_that_bincode_cannot_read_is_named() {
    let mut group = Group::new();
    let servers = group.start_all::<Last<Untagged, Untagged>>().await;
    assert_names(servers[&1].client().submit(Untagged::Only).await, "mistakes::Untagged`");
    assert_names(servers[&1].client().query(()).await, "mistakes::Untagged`");
    let servers = Group::new().start_all::<Last<(), Untagged>>().await;
    assert_eq!(servers[&1].client().submit(()).await, Err(Error::OutcomeUnknown));
}

#[virtual_time::test]
async fn oversized_reply_is_not_asked_for_again() {
    let initial = Last { command: None::<()>, response: "x".repeat(net::limits::MAX_CLIENT_FRAME) };
    let builder = Server::builder(NodeId(1), members([1])).network(Arc::new(MemoryNetwork::new()));
    let server = builder.in_memory().start(initial).await.unwrap();
    assert_eq!(server.client().query(()).await, Err(Error::ReplyTooLarge));
    let submitted = timeout(SETTLE_TIME, server.client().submit(())).await;
    assert_eq!(submitted, Ok(Err(Error::OutcomeUnknown)));
}

/// A type that bincode reads from memory, but not from a file.
#[derive(Clone, Serialize, Deserialize)]
struct Borrowing(#[serde(deserialize_with = "via_str")] String);

fn via_str<'a, D: serde::Deserializer<'a>>(input: D) -> Result<String, D::Error> {
    <&str>::deserialize(input).map(str::to_owned)
}

#[test]
fn snapshot_that_could_not_be_read_is_not_written() {
    use paxosrsm::StateMachine;
    let write = |snapshot: LazySnapshot| snapshot.into_payload()(&mut Vec::new());
    let untagged = Last { command: Some(Untagged::Only), response: () };
    assert_names(write(untagged.snapshot()), "mistakes::Last<");
    let borrowing = Last { command: Some(Borrowing("a".into())), response: () };
    assert_names(write(borrowing.snapshot()), "mistakes::Last<");
    let mut sessions = Sessions::new(Last::<(), Untagged>::default());
    sessions.apply(Command::Register { nonce: 0 });
    sessions.apply(Command::Execute { client: ClientId::lowest(1), seq: SeqNum(1), command: () });
    assert_names(write(sessions.snapshot()), "mistakes::Untagged`");
}

/// Draws a random number where a command says so.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Dice(u64);

#[derive(Serialize, Deserialize)]
enum Draw {
    Nothing,
    Response,
    State,
}

impl Service for Dice {
    type Command = Draw;
    type Response = u64;
    type Query = ();
    type QueryResult = ();

    fn apply(&mut self, draw: Draw) -> u64 {
        match draw {
            Draw::Nothing => {}
            Draw::Response => return net::random_nonce(),
            Draw::State => self.0 = net::random_nonce(),
        }
        0
    }

    fn query(&self, (): ()) {}
}

/// Submits `draw` among other commands. Returns its index, and the one that all replicas report.
async fn reported_index(draw: Draw, later_commands: u32) -> (u64, u64) {
    let servers = Group::new().start_all::<Dice>().await;
    let client = servers[&1].client();
    client.submit(Draw::Nothing).await.unwrap();
    sleep(SETTLE_TIME).await;
    client.submit(draw).await.unwrap();
    let index = leader(&client).await.applied.0 - 1;
    for _ in 0..later_commands {
        client.submit(Draw::Nothing).await.unwrap();
    }
    sleep(SETTLE_TIME).await;
    let statuses = statuses(&client).await;
    let reports: Vec<_> = statuses.iter().flat_map(|status| status.differences.values()).collect();
    assert_eq!(reports.len(), 6, "each replica reports both others");
    assert_eq!(reports, [reports[0]; 6]);
    (index, reports[0].0)
}

#[virtual_time::test]
async fn random_response_is_reported_with_its_index() {
    let (index, reported) = reported_index(Draw::Response, 300).await;
    assert_eq!(reported, index);
}

#[virtual_time::test]
async fn random_state_is_reported_at_the_next_checksum() {
    let (index, reported) = reported_index(Draw::State, 0).await;
    assert_eq!(reported, index);
    let (index, reported) = reported_index(Draw::State, 1100).await;
    assert!((index..1024).contains(&reported), "{reported}");
}

/// Responds with a number that belongs to the program, and so is not in its snapshots.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Program<const NUMBER: u8>;

impl<const NUMBER: u8> Service for Program<NUMBER> {
    type Command = ();
    type Response = u8;
    type Query = ();
    type QueryResult = ();

    fn apply(&mut self, (): ()) -> u8 {
        NUMBER
    }

    fn query(&self, (): ()) {}
}

#[virtual_time::test]
async fn replica_that_differs_from_an_agreeing_majority_stops_and_keeps_its_files() {
    let mut group = Group::new();
    let _majority = [group.start::<Program<1>>(1).await, group.start(2).await];
    let mut odd = group.start::<Program<2>>(3).await;
    let client = group.client::<Program<1>>();
    client.submit(()).await.unwrap();

    assert_names(
        timeout(SETTLE_TIME, odd.wait()).await.expect("it stops"),
        "differs from a majority",
    );
    assert_eq!(client.submit(()).await, Ok(1));
    drop(odd);

    // With the right program, its log yields the right state.
    let mut repaired = group.start::<Program<1>>(3).await;
    assert!(timeout(5 * SETTLE_TIME, repaired.wait()).await.is_err());
    let statuses = statuses(&client).await;
    assert_eq!(statuses.len(), 3);
    assert!(statuses.iter().all(|status| status.differences.is_empty()));
}

#[virtual_time::test]
async fn two_replicas_that_differ_both_go_on() {
    let mut group = Group::new();
    let mut first = group.start::<Program<1>>(1).await;
    let mut second = group.start::<Program<2>>(2).await;
    let third = group.start::<Program<1>>(3).await;
    let client = group.client::<Program<1>>();
    client.query(()).await.unwrap();
    third.shutdown().await.unwrap();

    client.submit(()).await.unwrap();
    assert!(timeout(SETTLE_TIME, first.wait()).await.is_err());
    assert!(timeout(SETTLE_TIME, second.wait()).await.is_err());
    assert!(!leader(&client).await.differences.is_empty());
}
