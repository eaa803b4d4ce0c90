//! A service whose calls take long, on three servers in virtual time.

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use futures_util::{FutureExt, future::join_all};
use paxosrsm::{Client, MultiPaxos, NodeId, ReadError, Server, Service};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, advance, sleep, timeout};

use super::{
    queue::until,
    service::{Group, leader, members, statuses},
};

thread_local! {
    /// The calls of `apply` and `query` on all replicas.
    static CALLS: Cell<u64> = const { Cell::new(0) };
}

/// Blocks the thread in virtual time: `advance` moves the clock before it yields.
fn work(duration: Duration) {
    CALLS.set(CALLS.get() + 1);
    advance(duration).now_or_never();
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Increment {
    InSession,
    Idempotent,
}

/// Counts its commands, and takes 10 ms for a request.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Slow(u32);

impl Service for Slow {
    type Command = Increment;
    type Response = u32;
    type Query = ();
    type QueryResult = u32;

    fn apply(&mut self, _: Increment) -> u32 {
        // The three replicas share a thread, so their times add up.
        work(Duration::from_millis(10) / 3);
        self.0 += 1;
        self.0
    }

    fn query(&self, (): ()) -> u32 {
        work(Duration::from_millis(10));
        self.0
    }

    fn is_idempotent(command: &Increment) -> bool {
        *command == Increment::Idempotent
    }
}

/// What a minute of load has done.
struct Load {
    requests: u64,
    /// The calls of `apply` and `query` on all replicas.
    calls: u64,
}

/// Keeps 128 requests in flight for a minute. The leader must stay, and be busy with them most of the time.
async fn run_load(clients: usize, request: impl AsyncFn(&Client<Slow>) -> u32) -> Load {
    let mut group = Group::new();
    let _servers = group.start_all::<Slow>().await;
    let clients: Vec<_> = (0..clients).map(|_| group.client::<Slow>()).collect();
    clients[0].query(()).await.unwrap();
    let term = leader(&clients[0]).await.consensus.term;

    let start = Instant::now();
    CALLS.set(0);
    let requests = Cell::new(0);
    let repeat = async |client| {
        while start.elapsed() < Duration::from_secs(60) {
            request(client).await;
            requests.set(requests.get() + 1);
        }
    };
    join_all(clients.iter().cycle().take(128).map(repeat)).await;
    let rate = requests.get() / start.elapsed().as_secs();

    // A repeated attempt may still be on its way, and a follower can be many seconds behind the leader.
    sleep(Duration::from_secs(3)).await;
    let end = leader(&clients[0]).await.consensus;
    until("all replicas to apply the log", async || {
        let replicas = statuses(&clients[0]).await;
        let finished = replicas.iter().filter(|replica| replica.applied >= end.committed);
        (finished.count() == 3).then_some(())
    })
    .await;

    assert_eq!(end.term, term, "there was an election");
    assert!(rate >= 70, "{rate} requests a second");
    Load { requests: requests.get(), calls: CALLS.get() }
}

#[virtual_time::test]
async fn slow_commands_keep_the_leader_and_run_once() {
    let load = run_load(2, async |client| client.submit(Increment::InSession).await.unwrap()).await;
    assert_eq!(load.calls, load.requests * 3, "a replica has not applied each command once");
}

/// A retry of an idempotent command may be applied again. That must stay rare.
#[virtual_time::test]
async fn slow_idempotent_commands_keep_the_leader_and_run_at_least_once() {
    let load =
        run_load(2, async |client| client.submit(Increment::Idempotent).await.unwrap()).await;
    assert!(load.calls >= load.requests * 3, "a replica has not applied each command");
    let repeats = load.calls / 3 - load.requests;
    assert!(
        repeats <= load.requests / 20,
        "{repeats} of {} commands were applied again",
        load.requests
    );
}

#[virtual_time::test]
async fn slow_queries_keep_the_leader_and_run_once() {
    for clients in [2, 128] {
        let load = run_load(clients, async |client| client.query(()).await.unwrap()).await;
        assert_eq!(load.calls, load.requests, "a query was executed again");
    }
}

#[virtual_time::test]
async fn follower_votes_while_it_catches_up_but_answers_only_stale_reads() {
    let mut group = Group::new();
    let mut start =
        async |id| group.builder(id).snapshot_bytes(u64::MAX).start(Slow(0)).await.unwrap();
    let mut servers = vec![start(1).await, start(2).await, start(3).await];
    let client = servers[0].client();
    client.query(()).await.unwrap();
    let before = leader(&client).await;

    servers.rotate_left(before.me.0.into());
    let lagging = servers.remove(0);
    let other = servers.remove(0);
    lagging.shutdown().await.unwrap();
    for _ in 0..30 {
        join_all((0..64).map(|_| client.submit(Increment::InSession).map(Result::unwrap))).await;
    }

    let id = before.me.0 % 3 + 1;
    let lagging = start(id).await;
    sleep(Duration::from_secs(1)).await;
    other.shutdown().await.unwrap();
    sleep(Duration::from_secs(2)).await;
    client.submit(Increment::InSession).await.unwrap();
    let follower = client.status().await.remove(&NodeId(id)).unwrap().unwrap();
    assert!((1..30 * 64).contains(&follower.commands), "it has {} commands", follower.commands);
    assert_eq!(leader(&client).await.consensus.term, before.consensus.term);

    let mut local = lagging.local();
    local.timeout = Duration::from_secs(1);
    assert_eq!(local.query(()).await, Err(ReadError::TimedOut));
    assert!(local.query_stale(()).await.unwrap() < 30 * 64);
    local.timeout = Duration::from_secs(60);
    assert_eq!(local.query(()).await, Ok(30 * 64 + 1));
}

#[virtual_time::test]
async fn replica_that_applies_its_log_again_does_not_become_the_next_leader() {
    let mut group = Group::new();
    let mut start =
        async |id| (id, group.builder(id).snapshot_bytes(u64::MAX).start(Slow(0)).await.unwrap());
    let mut servers = BTreeMap::from([start(1).await, start(2).await, start(3).await]);
    let client = servers[&1].client();
    for _ in 0..30 {
        join_all((0..64).map(|_| client.submit(Increment::InSession).map(Result::unwrap))).await;
    }

    for round in 0..8 {
        sleep(Duration::from_secs(15)).await;
        let NodeId(old) = servers[&1].local().leader().borrow().unwrap();
        let restarted = old % 3 + 1;
        let current = (old + 1) % 3 + 1;
        servers.remove(&restarted).unwrap().crash().await.unwrap();
        servers.extend([start(restarted).await]);
        sleep(Duration::from_secs(1)).await;

        let server = servers.remove(&old).unwrap();
        if round < 4 { server.crash().await } else { server.shutdown().await }.unwrap();
        client.submit(Increment::InSession).await.unwrap();
        assert_eq!(*servers[&current].local().leader().borrow(), Some(NodeId(current)));
        servers.extend([start(old).await]);
    }
}

/// A subscriber arrives in the middle of an entry, so its query sees commands that were published to it.
#[virtual_time::test]
async fn subscription_continues_exactly_where_its_query_has_ended() {
    let servers = Group::new().start_all::<Slow>().await;
    let client = servers[&1].client();
    client.query(()).await.unwrap();
    let write = async |_| loop {
        client.submit(Increment::InSession).await.unwrap();
    };
    let follow = async {
        for server in servers.values().cycle().take(12) {
            let (count, mut subscription) = server.local().subscribe(()).await.unwrap();
            assert_eq!(subscription.next().await, Ok((Increment::InSession, count + 1)));
        }
    };
    tokio::select! {
        _ = join_all((0..64).map(write)) => unreachable!("the writers never end"),
        result = timeout(Duration::from_secs(60), follow) => result.unwrap(),
    }
}

async fn submit_many(client: &Client<Slow>, rounds: usize) {
    for _ in 0..rounds {
        join_all((0..64).map(|_| client.submit(Increment::InSession).map(Result::unwrap))).await;
    }
}

#[virtual_time::test]
async fn local_readers_at_the_leader_do_not_delay_writes_or_shut_clients_out() {
    let servers = Group::new().start_all::<Slow>().await;
    let mut client = servers[&1].client();
    client.submit(Increment::InSession).await.unwrap();
    let local = servers[&leader(&client).await.me.0].local();

    let read = async |_| loop {
        // Some reads time out, because one round of them takes 3 s.
        _ = local.query(()).await;
    };
    let write = async {
        sleep(Duration::from_secs(5)).await;
        for _ in 0..50 {
            let start = Instant::now();
            client.submit(Increment::InSession).await.unwrap();
            assert!(start.elapsed() < Duration::from_secs(1), "a write took {:?}", start.elapsed());
        }
        client.timeout = Duration::from_secs(60);
        assert_eq!(client.query(()).await, Ok(51));
    };
    tokio::select! {
        _ = join_all((0..300).map(read)) => unreachable!("the readers never end"),
        () = write => {}
    }
}

#[virtual_time::test]
async fn leader_that_applies_its_log_again_hands_over_when_a_current_node_returns() {
    let mut group = Group::new();
    let engine = |me, founders: &[_]| MultiPaxos::new(me, founders).can_lead(false);
    let _tie_breaker = group.builder(3).consensus(engine).start(Slow(0)).await.unwrap();
    // Only node 2 takes no snapshots.
    let current = group.start::<Slow>(1).await;
    let replaying = group.builder(2).snapshot_bytes(u64::MAX).start(Slow(0)).await.unwrap();
    let mut client = group.client::<Slow>();
    client.timeout = Duration::from_secs(600);
    submit_many(&client, 150).await;
    current.local().query(()).await.unwrap();

    replaying.crash().await.unwrap();
    current.crash().await.unwrap();
    let replaying = group.builder(2).snapshot_bytes(u64::MAX).start(Slow(0)).await.unwrap();
    let mut leader = replaying.local().leader();
    let elected = leader.wait_for(|leader| *leader == Some(NodeId(2)));
    timeout(Duration::from_secs(60), elected).await.unwrap().unwrap();

    let _current = group.start::<Slow>(1).await;
    let start = Instant::now();
    client.submit(Increment::InSession).await.unwrap();
    assert!(start.elapsed() < Duration::from_secs(10), "the write took {:?}", start.elapsed());
}

#[virtual_time::test]
async fn replacement_waits_until_the_new_node_has_applied_the_log() {
    let mut group = Group::new();
    let mut start = async |id| {
        let builder = Server::builder(NodeId(id), members([1, id])).join(id > 1);
        let builder = builder.network(group.network.clone()).storage(group.storage(id));
        builder.snapshot_bytes(u64::MAX).start(Slow(0)).await.unwrap()
    };
    let old = start(1).await;
    let client = old.client();
    submit_many(&client, 100).await;

    let _new = start(2).await;
    client.replace(NodeId(1), NodeId(2), "n2").await.unwrap();
    assert_eq!(client.submit(Increment::InSession).await, Ok(100 * 64 + 1));
}

#[virtual_time::test]
async fn slow_commands_get_a_snapshot_by_their_time() {
    let mut group = Group::new();
    let builder = Server::builder(NodeId(1), members([1])).storage(group.storage(1));
    let server = builder.network(group.network).start(Slow(0)).await.unwrap();
    let client = server.client();

    // The commands have about 100 kB for each 10 s, of the 64 MiB that a snapshot is due after.
    submit_many(&client, 130).await;
    assert_eq!(leader(&client).await.snapshot.0, 0, "28 s of commands need no snapshot");
    submit_many(&client, 30).await;
    until("a snapshot", async || (leader(&client).await.snapshot.0 > 0).then_some(())).await;
}
