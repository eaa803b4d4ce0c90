//! Names with several addresses, name servers that fail, and balancers.

use std::{assert_matches, io, sync::Arc, time::Duration};

use net::{
    Addr, FaultInjector, Freshness, Identity, MemoryNetwork, NameServer, Network, RunningNode,
    Server, TcpNetwork, fetch_info,
    handshake::{ConnectionRefusal, HandshakeError, INFO_SERVICE},
    limits::{CONNECT_TIMEOUT, LOOKUP_PATIENCE, MAX_NAMES, NEXT_ADDRESS_DELAY},
};
use protocol::{ClusterId, NodeId};
use tokio::time::{Instant, sleep};

use crate::echo_service::{self, CLUSTER, CountersExt, SERVER, echo};

const TIME_LIMIT: Duration = Duration::from_secs(30);
const FAILING: NameServer = NameServer { delay: Duration::ZERO, is_failing: true };
const SLOW: NameServer = NameServer { delay: Duration::from_secs(5), is_failing: false };

/// The echo server at the address `live:1`, and a client for which `db:1` is its name.
struct World {
    faults: FaultInjector,
    memory: MemoryNetwork,
    client: Arc<dyn Network>,
    server: RunningNode,
}

fn name() -> Addr {
    "db:1".into()
}

impl World {
    async fn new() -> Self {
        let faults = FaultInjector::new();
        let memory = MemoryNetwork::new();
        let client = Arc::new(faults.wrap(Arc::new(memory.clone()), "client"));
        let server = echo_service::serve_at(&memory, &"live:1".into()).await;
        faults.isolate("silent:1");

        let world = Self { faults, memory, client, server };
        world.set_addrs(&["live:1"]);
        world
    }

    fn set_addrs(&self, addrs: &[&str]) {
        let addrs: Vec<_> = addrs.iter().copied().map(Addr::from).collect();
        self.faults.set_addrs(&name(), &addrs);
    }

    /// Starts node 9, which has no services, at the address `other:1`.
    async fn start_other_node(&self) -> RunningNode {
        let server = Server::new(Identity::fixed(ClusterId(CLUSTER), NodeId(9)));
        echo_service::serve_with(&self.memory, &"other:1".into(), server).await
    }

    /// Opens a new connection to the name, and returns the node that accepts it.
    async fn reach(&self, service: &str) -> Result<NodeId, HandshakeError> {
        let hello = Identity::client().hello(service);
        Ok(fetch_info(&*self.client, &name(), &hello, TIME_LIMIT).await?.node)
    }
}

#[virtual_time::test]
async fn name_works_although_its_first_address_does_not() {
    let world = World::new().await;
    // The connections to a process that hangs are accepted, and nothing is ever read from them.
    let _hung = world.memory.listen(&"hung:1".into()).await.unwrap();
    let _other = world.start_other_node().await;

    for first in ["silent:1", "hung:1", "closed:1", "other:1"] {
        world.set_addrs(&[first, "live:1"]);
        let start = Instant::now();
        echo(&echo_service::peers(Arc::clone(&world.client), &name()), "hello").await;
        assert!(start.elapsed() <= NEXT_ADDRESS_DELAY, "{first}: {:?}", start.elapsed());
    }
}

#[virtual_time::test]
async fn refusal_of_a_node_is_reported_although_another_address_is_silent() {
    let world = World::new().await;
    world.set_addrs(&["silent:1", "live:1", "closed:1"]);
    let start = Instant::now();
    let result = world.reach("no such service").await;
    assert_matches!(result, Err(HandshakeError::Refused(ConnectionRefusal::UnknownService)));
    assert_eq!(start.elapsed(), NEXT_ADDRESS_DELAY + CONNECT_TIMEOUT);
}

#[virtual_time::test]
async fn previous_answer_is_used_while_the_name_server_fails_or_is_slow() {
    for server in [FAILING, SLOW, NameServer { is_failing: true, ..SLOW }] {
        let world = World::new().await;
        world.reach(INFO_SERVICE).await.unwrap();
        world.faults.set_name_server("client", server);

        for _ in 0..20 {
            let start = Instant::now();
            assert_eq!(world.reach(INFO_SERVICE).await.unwrap(), SERVER);
            assert!(start.elapsed() <= LOOKUP_PATIENCE, "{server:?}");
            sleep(Duration::from_secs(1)).await;
        }
    }
}

#[virtual_time::test]
async fn fresh_answer_wins_even_if_it_comes_late() {
    let world = World::new().await;
    let _other = world.start_other_node().await;
    world.reach(INFO_SERVICE).await.unwrap();

    world.set_addrs(&["other:1"]);
    assert_eq!(world.reach(INFO_SERVICE).await.unwrap(), NodeId(9));

    world.set_addrs(&["live:1"]);
    world.faults.set_name_server("client", SLOW);
    assert_eq!(world.reach(INFO_SERVICE).await.unwrap(), NodeId(9));
    sleep(SLOW.delay).await;
    assert_eq!(world.reach(INFO_SERVICE).await.unwrap(), SERVER);
}

#[virtual_time::test]
async fn previous_answer_is_used_while_the_name_is_unknown() {
    let world = World::new().await;
    world.reach(INFO_SERVICE).await.unwrap();

    world.set_addrs(&[]);
    for _ in 0..2 {
        assert_eq!(world.reach(INFO_SERVICE).await.unwrap(), SERVER);
    }
    let error = world.client.resolve(&name(), Freshness::RequireFresh).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotFound);

    // A failure of the name server is no reason to give up at once, so it has another kind.
    world.faults.set_name_server("client", FAILING);
    let error = world.client.resolve(&name(), Freshness::RequireFresh).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Other);
}

#[virtual_time::test]
async fn caller_that_requires_a_fresh_answer_gets_no_previous_one() {
    let world = World::new().await;
    world.reach(INFO_SERVICE).await.unwrap();

    world.faults.set_name_server("client", FAILING);
    assert_matches!(world.client.resolve(&name(), Freshness::RequireFresh).await, Err(_));

    world.set_addrs(&["other:1"]);
    world.faults.set_name_server("client", SLOW);
    let addrs = world.client.resolve(&name(), Freshness::RequireFresh).await.unwrap();
    assert_eq!(addrs, ["other:1".into()]);
}

#[virtual_time::test]
async fn name_that_was_used_longest_ago_is_forgotten_at_the_limit() {
    let world = World::new().await;
    let resolve = async |number: usize| {
        sleep(Duration::from_millis(1)).await;
        world.client.resolve(&format!("db{number}:1").into(), Freshness::PreferFresh).await
    };
    for number in (0..MAX_NAMES).chain([0, MAX_NAMES]) {
        resolve(number).await.unwrap();
    }

    world.faults.set_name_server("client", FAILING);
    assert_matches!(resolve(0).await, Ok(_));
    assert_matches!(resolve(2).await, Ok(_));
    assert_matches!(resolve(1).await, Err(_));
}

#[virtual_time::test]
async fn calls_use_the_connection_that_has_found_the_node() {
    let world = World::new().await;
    let _other = world.start_other_node().await;
    let peers = echo_service::peers(Arc::clone(&world.client), &"nowhere:1".into());
    assert_eq!(peers.connect_to_any(&name(), TIME_LIMIT).await.unwrap(), SERVER);

    // A balancer would send the next connection elsewhere.
    world.set_addrs(&["other:1"]);
    echo(&peers, "hello").await;
    assert_eq!(world.server.count("accepted"), 1);
}

#[tokio::test]
async fn system_resolves_localhost_and_knows_an_invalid_name_as_unknown() {
    let addrs = TcpNetwork.resolve(&"localhost:7".into(), Freshness::RequireFresh).await.unwrap();
    assert!(addrs.contains(&"127.0.0.1:7".into()), "{addrs:?}");

    let error = TcpNetwork.resolve(&"no..host:7".into(), Freshness::RequireFresh).await;
    assert_eq!(error.unwrap_err().kind(), io::ErrorKind::NotFound);
}
