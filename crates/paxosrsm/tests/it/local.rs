//! A program uses the replica in its own process.

use std::{path::Path, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::join_all};
use net::Network;
use paxosrsm::{
    Client, NodeId, ReadError, Server, Service, Subscription, SubscriptionError, server::OpenError,
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

use super::service::{Group, Tally, leader, members};

/// The limit for each wait, in virtual time.
const WAIT: Duration = Duration::from_secs(60);

async fn next(subscription: &mut Subscription<Tally>) -> Result<(u32, u32), SubscriptionError> {
    timeout(WAIT, subscription.next()).await.expect("the subscriber gets a command or an error")
}

async fn submit_many(client: &Client<Tally>, count: u32) {
    join_all((0..count).map(|_| client.submit(0).map(Result::unwrap))).await;
}

#[virtual_time::test]
async fn linearizable_read_outlasts_an_election_and_only_a_stale_one_needs_no_majority() {
    let mut servers = Group::new().start_all::<Tally>().await;
    let client = servers[&1].client();
    client.submit(0).await.unwrap();
    servers.remove(&leader(&client).await.me.0).unwrap().crash().await.unwrap();
    let (_, last) = servers.pop_first().unwrap();
    let local = last.local();
    assert_eq!(local.query(()).await, Ok(1));
    let (_, other) = servers.pop_first().unwrap();
    other.crash().await.unwrap();
    assert_eq!(local.query(()).await, Err(ReadError::NoLeader));
    assert_eq!(local.query_stale(()).await, Ok(1));
    last.crash().await.unwrap();
    assert_eq!(local.query_stale(()).await, Err(ReadError::Stopped));
}

#[virtual_time::test]
async fn node_that_has_not_joined_refuses_to_read() {
    for founder_or_joiner in [1, 4] {
        let server = Group::new().start::<Tally>(founder_or_joiner).await;
        assert_eq!(server.local().query_stale(()).await, Err(ReadError::NotJoined));
        assert_eq!(server.local().query(()).await, Err(ReadError::NotJoined));
    }
}

#[virtual_time::test]
async fn task_runs_on_each_leader_until_that_stops_leading() {
    let mut servers = Group::new().start_all::<Tally>().await;
    let client = servers[&1].client();
    let runner = Arc::new(Mutex::new(()));
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();

    let tasks: Vec<_> = servers
        .iter()
        .map(|(&id, server)| {
            let local = server.local();
            let runner = runner.clone();
            let started = started.clone();
            tokio::spawn(async move {
                let task = || async {
                    let _running = runner.try_lock().expect("the previous task has ended");
                    started.send(id).unwrap();
                    std::future::pending::<()>().await;
                };
                local.while_leader(task).await;
            })
        })
        .collect();

    client.submit(0).await.unwrap();
    let first = timeout(WAIT, starts.recv()).await.unwrap().unwrap();
    assert_eq!(leader(&client).await.me.0, first);

    servers.remove(&first).unwrap().crash().await.unwrap();
    let second = timeout(WAIT, starts.recv()).await.unwrap().unwrap();
    assert_eq!(leader(&client).await.me.0, second);

    servers.retain(|id, _| *id == second);
    sleep(Duration::from_secs(3)).await;
    assert!(runner.try_lock().is_ok(), "the task runs without a majority");

    drop(servers);
    for result in join_all(tasks).await {
        result.unwrap();
    }
}

#[virtual_time::test]
async fn subscriber_that_is_more_than_4096_commands_behind_is_told_so() {
    let mut servers = Group::new().start_all::<Tally>().await;
    let client = servers[&1].client();
    submit_many(&client, 64).await;
    let server = servers.remove(&leader(&client).await.me.0).unwrap();
    let (_, mut slow) = server.local().subscribe(()).await.unwrap();
    submit_many(&client, 1).await;
    let (start, mut in_time) = server.local().subscribe(()).await.unwrap();
    submit_many(&client, 4096).await;
    server.crash().await.unwrap();
    assert_eq!([next(&mut slow).await, next(&mut slow).await], [Err(SubscriptionError::Lagged); 2]);
    for count in 1..=4096 {
        assert_eq!(next(&mut in_time).await, Ok((0, start + count)));
    }
    assert_eq!(next(&mut in_time).await, Err(SubscriptionError::Stopped));
}

#[virtual_time::test]
async fn subscriber_learns_of_a_snapshot_and_can_go_on_after_it() {
    let mut group = Group::new();
    let mut servers = group.start_all::<Tally>().await;
    let client = group.client::<Tally>();
    servers[&3].local().query(()).await.unwrap();
    servers.remove(&3).unwrap().crash().await.unwrap();
    for _ in 0..1500 {
        client.submit(0).await.unwrap();
    }
    let server = group.start::<Tally>(3).await;
    let (total, mut subscription) = server.local().subscribe(()).await.unwrap();
    assert_eq!((total, next(&mut subscription).await), (0, Err(SubscriptionError::StateReplaced)));
    assert_eq!(server.local().query(()).await, Ok(1500));
    let (_, mut subscription) = server.local().subscribe(()).await.unwrap();
    client.submit(7).await.unwrap();
    assert_eq!(next(&mut subscription).await, Ok((7, 1501)));
}

/// Starts the only node of a group in `dir`.
async fn start_alone(
    network: &Arc<dyn Network>,
    dir: &Path,
    is_first_start: bool,
) -> Result<Server<Tally>, OpenError> {
    let builder = Server::builder(NodeId(1), members([1])).network(network.clone());
    builder.data(dir).found_alone(is_first_start).start(Tally::default()).await
}

#[tokio::test]
async fn crashed_or_dropped_server_restarts_at_once_in_its_directory_and_at_its_address() {
    let dir = tempfile::tempdir().unwrap();
    let network = Group::new().network;
    let mut handles = Vec::new();
    for total in 1..=6 {
        let server = start_alone(&network, dir.path(), total == 1).await.unwrap();
        assert_eq!(server.client().submit(0).await, Ok(total));
        handles.push((server.local(), server.client()));
        if total % 2 == 0 {
            server.crash().await.unwrap();
        }
    }
}

#[tokio::test]
async fn only_node_founds_a_group_exactly_when_it_is_told_to() {
    let dir = tempfile::tempdir().unwrap();
    let network = Group::new().network;
    let start = async |is_first_start| start_alone(&network, dir.path(), is_first_start).await;
    let error = start(false).await.err().unwrap().to_string();
    assert!(error.contains("once with `found_alone`"), "{error}");

    start(true).await.unwrap().shutdown().await.unwrap();
    let error = start(true).await.err().unwrap().to_string();
    assert!(error.contains("without `found_alone`"), "{error}");
}

/// Counts its commands. Its queries may be stale.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Count(u32);

impl Service for Count {
    type Command = String;
    type Response = ();
    type Query = ();
    type QueryResult = u32;

    fn apply(&mut self, _: String) {
        self.0 += 1;
    }

    fn query(&self, (): ()) -> u32 {
        self.0
    }

    fn allows_stale_read((): &()) -> bool {
        true
    }
}

#[virtual_time::test]
async fn node_that_has_not_joined_answers_no_stale_query_of_a_client() {
    let mut group = Group::new();
    let _servers = group.start_all::<Count>().await;
    group.client::<Count>().submit(String::new()).await.unwrap();
    let _joining = group.start::<Count>(4).await;
    sleep(Duration::from_secs(1)).await;

    let client =
        |ids: &[u16]| Client::<Count>::with_network(group.network.clone(), members(ids.to_vec()));
    assert!(client(&[4]).query(()).await.is_err());
    assert_eq!(client(&[3, 4]).query(()).await, Ok(1));
}

#[virtual_time::test]
async fn subscriber_that_is_more_than_32_mib_behind_is_told_so() {
    let builder = Server::builder(NodeId(1), members([1])).network(Group::new().network);
    let server = builder.in_memory().start(Count::default()).await.unwrap();
    let client = server.client();
    client.submit(String::new()).await.unwrap();
    let command = "x".repeat(1_000_000);

    let (_, mut slow) = server.local().subscribe(()).await.unwrap();
    for _ in 0..2 {
        client.submit(command.clone()).await.unwrap();
    }
    let (_, mut in_time) = server.local().subscribe(()).await.unwrap();
    for _ in 0..32 {
        client.submit(command.clone()).await.unwrap();
    }

    assert_eq!(slow.next().await.err(), Some(SubscriptionError::Lagged));
    for _ in 0..32 {
        assert_eq!(in_time.next().await.unwrap().0.len(), command.len());
    }
}
