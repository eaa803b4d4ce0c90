//! Which requests a node accepts from the network, and which of its calls share a connection.

use std::{collections::BTreeMap, future::pending, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{Addr, Bounds, Calls, Hello, Memory, Mount, Network, Peers, PeersConfig, Server};
use paxos::{Ballot, Fetch, Heartbeat, Watermark};
use paxosrsm::{
    Config, Index, Refused,
    engine::{MultiPaxos, Neighbours},
    front::{self, FrontReply, Public},
    message::{Reply, Request},
    server::{self, Call, Group},
    solo,
    storage::Storage,
    suite::Tape,
};
use protocol::{Gid, NodeId, codec};
use tokio::{sync::mpsc, time::timeout};

const CLUSTER: u64 = 7;
const ME: NodeId = NodeId(1);
const LEADER: NodeId = NodeId(2);

struct AdmitAll;

impl Public for AdmitAll {
    const SERVICE: &'static str = "tape";

    fn admit(_: Option<NodeId>, _: &Bytes) -> Result<(), Refused> {
        Ok(())
    }

    fn admit_query(_: Option<NodeId>, _: &Bytes) -> Result<(), Refused> {
        Ok(())
    }
}

/// Starts one replica of three.
async fn open(network: Arc<dyn Network>, leader: Addr) -> Group<MultiPaxos> {
    let engine = MultiPaxos::new(ME, vec![ME, LEADER, NodeId(3)]);
    let addrs = BTreeMap::from([(LEADER, leader)]);
    let neighbours = Neighbours { network, cluster: CLUSTER, me: ME, addrs, seed: 1 };
    let (config, storage) = (Config::new(ME), Storage::memory(1));
    let opened = server::open(engine, config, storage, neighbours, Tape::default(), |it, doors| {
        front::mount::<MultiPaxos, AdmitAll>(it, doors, None)
    });
    opened.await.expect("it opens")
}

#[tokio::test(start_paused = true)]
async fn client_service_refuses_consensus_requests() {
    let network = Arc::new(Memory::new());
    let node = open(network.clone(), Addr::any()).await;
    let hello = Hello { cluster: CLUSTER, node: Some(LEADER), service: AdmitAll::SERVICE.into() };
    let addrs = [(ME, node.addr.clone())].into();
    let patience = |_: &Call<MultiPaxos>| Duration::from_secs(30);
    let config = PeersConfig { hello, addrs, bounds: Bounds::CLIENT, patience, seed: 1 };
    let client: Peers<_, FrontReply> = Peers::new(network, config);
    let fetch = Request::Engine(Fetch { from: Index(0) }.into());
    let reply = client.call(ME, (Gid::NONE, fetch)).await.expect("a reply");
    assert_eq!(reply, Reply::Refused(Refused::Malformed));
}

/// A forged `Durable` would acknowledge commands that are not on disk.
#[test]
fn solo_requests_cannot_be_decoded() {
    for variant in 0..2 {
        assert!(codec::decode::<solo::Ask>(&[variant, 9], 100).is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_forwarded_requests_do_not_delay_consensus() {
    let network = Arc::new(Memory::new());
    let listener = network.listen(&Addr::any()).await.expect("an address");
    let (arrives, mut arrived) = mpsc::unbounded_channel();
    let silent = Mount::calls(Bounds::PEER, move |_, (_, request): Call<MultiPaxos>| {
        let _ = arrives.send(request);
        pending::<Result<(), _>>()
    });
    let leader = Server::new(CLUSTER, LEADER).lanes(server::SERVICE, silent).start(listener);
    let node = open(network, leader.addr.clone()).await;
    let announce = async |upto| {
        let chosen = Watermark { upto, ..Watermark::default() };
        let ballot = Ballot { round: 1, node: LEADER };
        let heartbeat = Heartbeat { ballot, chosen, check: 0, done: Vec::new() };
        node.door.request(Some(LEADER), Request::Engine(heartbeat.into())).await.expect("it runs");
    };
    let fetched = async {
        announce(Index(0)).await;
        for _ in 0..Bounds::PEER.in_flight {
            node.door.tell(Request::query(Bytes::new())).await;
            while !matches!(arrived.recv().await, Some(Request::Ask(_))) {}
        }
        announce(Index(1)).await;
        while !matches!(arrived.recv().await, Some(Request::Engine(paxos::Request::Fetch(_)))) {}
    };
    timeout(Duration::from_millis(500), fetched).await.expect("the missing slot is fetched");
}
