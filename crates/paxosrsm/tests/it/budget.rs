//! The budget for the requests of clients and their replies, on three servers in virtual time.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use net::{
    FaultInjector, Retries, RunningNode,
    budget::{Charge, MessageBudget, Pool},
};
use paxos::core::Paxos;
use paxosrsm::{
    Codec, LazySnapshot, Metered, NodeId, RequestError, Slot, SnapshotReader, StateMachine,
    clerk::AttemptResult,
    client::Connections,
    core::{Config, Replica},
    memory::MemoryLimit,
    message::{ClientRequest, Reply, Request},
    snapshot::Restored,
    state_machine::{Raw, read},
};
use protocol::{DurableCore, Lsn, Time};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::service::{Group, members};

const MIB: usize = 1 << 20;
const MOMENT: Duration = Duration::from_millis(10);
const BUSY: Result<usize, RequestError> = Err(RequestError::Busy);

/// Answers each request with as many bytes as it asks for.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Zeros;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Ask {
    reply_bytes: usize,
    is_urgent: bool,
    is_retry: bool,
    padding: Bytes,
}

impl Metered for Zeros {
    fn is_urgent(command: &Ask) -> bool {
        command.is_urgent
    }
}

impl StateMachine for Zeros {
    type Command = Ask;
    type Response = Raw;
    type Query = Ask;
    type QueryResult = Raw;
    type Scheduler = ();

    fn apply(&mut self, command: Ask) -> Raw {
        self.query(command)
    }

    fn query(&self, query: Ask) -> Raw {
        Raw(vec![0; query.reply_bytes].into())
    }

    fn cached_response(&self, command: &Ask) -> Option<Raw> {
        command.is_retry.then(|| self.query(command.clone()))
    }

    fn snapshot(&self) -> LazySnapshot {
        LazySnapshot::from_serde(0, Self)
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read::<u8>(input).map(|_| Self)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Command,
    Query,
}

fn request(kind: Kind, ask: &Ask) -> ClientRequest {
    ClientRequest { is_command: kind == Kind::Command, bytes: ask.to_bytes(), membership: None }
}

fn asking(reply_bytes: usize) -> Ask {
    Ask { reply_bytes, ..Ask::default() }
}

/// A group whose nodes have pools of 1 MiB.
struct Fixture {
    _nodes: Vec<RunningNode>,
    budgets: [MessageBudget; 3],
    faults: FaultInjector,
    connections: Connections<Zeros>,
    leader: NodeId,
    follower: NodeId,
}

impl Fixture {
    async fn new() -> Self {
        let mut group = Group::new();
        let mut nodes = Vec::new();
        let faults = FaultInjector::new();
        let budgets = [(); 3].map(|()| MessageBudget::new(|| MIB));
        for (id, budget) in (1..).zip(&budgets) {
            let network = Arc::new(faults.wrap(group.network.clone(), &format!("n{id}")));
            let builder = group.builder(id).network(network).budget(budget.clone());
            nodes.push(paxosrsm::server::open(builder, |_| Zeros).await.unwrap().0);
        }
        sleep(Duration::from_secs(5)).await;
        let connections = Connections::new(group.network, members(1..=3).0, 1);
        let leader = connections.status(NodeId(1)).await.unwrap().replica.consensus.leader.unwrap();
        let follower = NodeId(leader.0 % 3 + 1);
        Self { _nodes: nodes, budgets, faults, connections, leader, follower }
    }

    /// Takes all of a node's pool, if it is empty.
    fn fill(&self, node: NodeId, pool: Pool) -> Option<Charge> {
        self.budgets[usize::from(node.0) - 1].try_charge(pool, MIB, || false)
    }

    /// Makes one attempt, and returns the size of its result.
    async fn call(&self, to: NodeId, kind: Kind, ask: &Ask) -> Result<usize, RequestError> {
        let retries = &mut Retries::new(Duration::from_secs(10));
        match self.connections.attempt(to, request(kind, ask), retries).await {
            AttemptResult::Done { bytes, .. } => Ok(bytes.len()),
            AttemptResult::Error(error) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    async fn commands(&self) -> u64 {
        self.connections.status(self.leader).await.unwrap().replica.commands
    }
}

#[virtual_time::test]
async fn full_budget_refuses_requests_but_neither_urgent_commands_nor_consensus() {
    let group = Fixture::new().await;
    let urgent = Ask { is_urgent: true, ..Ask::default() };
    let mut held = Vec::new();
    for full in [group.leader, group.follower, NodeId(group.follower.0 % 3 + 1)] {
        held.push(group.fill(full, Pool::Requests).unwrap());
        for to in [group.leader, group.follower] {
            assert_eq!(group.call(to, Kind::Command, &asking(0)).await, BUSY);
            assert_eq!(group.call(to, Kind::Query, &urgent).await, BUSY);
            assert_eq!(group.call(to, Kind::Command, &urgent).await, Ok(0));
        }
    }
    assert_eq!(group.commands().await, 6);
    drop(held);
    assert_eq!(group.call(group.follower, Kind::Command, &asking(0)).await, Ok(0));
}

#[virtual_time::test]
async fn dropped_reply_tells_the_client_whether_its_request_may_have_been_applied() {
    let group = Fixture::new().await;
    let Fixture { leader, follower, .. } = group;
    for (full, to) in [(leader, leader), (leader, follower), (follower, follower)] {
        let held = group.fill(full, Pool::Replies).unwrap();
        let before = group.commands().await;
        assert_eq!(group.call(to, Kind::Query, &asking(2000)).await, BUSY);
        assert_eq!(
            group.call(to, Kind::Command, &asking(2000)).await,
            Err(RequestError::OutcomeUnknown)
        );
        assert_eq!(group.commands().await, before + 1);
        assert_eq!(group.call(to, Kind::Query, &asking(1000)).await, Ok(1000));
        drop(held);
        assert_eq!(group.call(to, Kind::Query, &asking(2 * MIB)).await, Ok(2 * MIB));
    }
}

#[virtual_time::test]
async fn large_request_counts_while_the_replica_holds_it_for_a_client_that_has_gone() {
    let group = Fixture::new().await;
    group.faults.delay(
        &format!("n{}", group.follower.0),
        &format!("n{}", group.leader.0),
        MOMENT * 10,
    );
    let large = Ask { padding: vec![0; 10_000].into(), ..Ask::default() };
    let call =
        tokio::time::timeout(MOMENT, group.call(group.follower, Kind::Command, &large)).await;
    assert!(call.is_err(), "{call:?}");
    sleep(MOMENT).await;
    assert!(group.fill(group.follower, Pool::Requests).is_none());
    sleep(Duration::from_secs(1)).await;
    assert!(group.fill(group.follower, Pool::Requests).is_some());
}

#[virtual_time::test]
async fn refusals_of_large_messages_are_spread_out_but_arrive_before_the_timeout() {
    let group = &Fixture::new().await;
    let large_request = Ask { padding: vec![0; MIB].into(), ..Ask::default() };
    for (pool, ask, count, longest_millis) in [
        (Pool::Replies, asking(MIB), 8, 125),
        (Pool::Replies, asking(MIB), 50, 500),
        (Pool::Requests, large_request, 50, 781),
        (Pool::Requests, asking(0), 50, 0),
    ] {
        let _held = group.fill(group.leader, pool).unwrap();
        let start = Instant::now();
        let results =
            join_all((0..count).map(|_| group.call(group.leader, Kind::Query, &ask))).await;
        assert_eq!(results, vec![BUSY; count]);
        let millis = start.elapsed().as_millis();
        assert!((longest_millis..longest_millis + 50).contains(&millis), "{millis} ms");
    }
}

/// The server counts a reply only after the replica's step, so one step must not produce many.
#[test]
fn large_responses_are_spread_over_time() {
    let me = NodeId(1);
    let config = paxos::Config::new(NodeId(1), [NodeId(1)]);
    let paxos = Paxos::recover(config.clone(), 1, Slot(0), paxos::testing::founded(&config));
    let replica = Replica::new(Config::new(me), paxos.unwrap(), Restored::initial(Zeros));
    let mut node = simulator::Driver::new(DurableCore::new(me, replica, Lsn(0)));
    node.run_until(Time::ZERO.plus(Duration::from_secs(5)));

    for (is_retry, expected) in [(false, 16), (true, 4)] {
        for _ in 0..16 {
            node.submit(
                None,
                Request::Client(request(Kind::Command, &Ask { is_retry, ..asking(MIB) })),
            );
        }

        let mut answered = Vec::new();
        for _ in 0..20 {
            node.run_until(node.now.plus(Duration::from_micros(500)));
            let replies = node.replies.drain(..);
            answered.push(replies.filter(|(_, reply)| matches!(reply, Reply::Done(_))).count());
        }
        assert_eq!((answered.iter().max(), answered.iter().sum()), (Some(&4), expected));
    }
}

#[test]
fn pools_shrink_once_less_than_a_quarter_of_the_memory_is_free() {
    for (resident_mib, pool_mib) in [(0, 8), (192, 8), (224, 4), (240, 2), (300, 2)] {
        let resident_bytes = Arc::new(move || resident_mib << 20);
        let budget = MemoryLimit { bytes: Arc::new(|| 256 << 20), resident_bytes }.budget();
        let charges = std::iter::from_fn(|| budget.try_charge(Pool::Replies, MIB, || false));
        let charges: Vec<_> = charges.collect();
        assert_eq!(charges.len(), pool_mib, "with {resident_mib} MiB resident");
    }
}
