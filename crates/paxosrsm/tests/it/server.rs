//! The requests that a node accepts from the network, and the separation of its connection classes.

use std::{future::pending, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{
    Addr, ConnectionLimits, MemoryNetwork, Network, PeerTransport, Peers, PeersConfig, RpcService,
    Server,
};
use paxos::{
    agreement::Ballot,
    core::{Fetch, Heartbeat, PeerRequest, ProbeReply, Watermark},
};
use paxosrsm::{
    MultiPaxos, NodeAddrs, RequestError, Service, Slot,
    client::ServiceReply,
    conformance::CommandRecorder,
    message::{Reply, Request},
    server::{self, GroupRequest, ReplicaNode},
    sessions::Sessions,
    snapshot::Restored,
    wal::storage::NodeStorage,
};
use protocol::{Gid, NodeId};
use tokio::{sync::mpsc, time::timeout};

const CLUSTER: u64 = 7;
const ME: NodeId = NodeId(1);
const LEADER: NodeId = NodeId(2);

/// Starts one replica of three, after their founding.
async fn open(
    network: Arc<dyn Network>,
    leader: Addr,
    mut storage: NodeStorage,
) -> ReplicaNode<MultiPaxos> {
    let founders = [ME, LEADER, NodeId(3)];
    let members = NodeAddrs([(ME, Addr::any()), (LEADER, leader)].into());
    for (_, record) in paxos::testing::founded(&paxos::Config::new(ME, founders)) {
        let mut bytes = Vec::new();
        protocol::record::encode(&record, &mut bytes);
        storage.log.append(&bytes);
        storage.recovered.records.push(bytes);
    }
    storage.cluster.save_id(protocol::ClusterId(CLUSTER)).expect("the id is saved");
    let builder = paxosrsm::Server::builder(ME, members)
        .consensus(move |me, _| MultiPaxos::new(me, &founders));
    let server = builder.network(network).storage(storage).start(CommandRecorder::default());
    server.await.expect("the node starts").into_node()
}

#[virtual_time::test]
async fn client_service_refuses_consensus_requests() {
    let network = Arc::new(MemoryNetwork::new());
    let node = open(network.clone(), Addr::any(), NodeStorage::in_memory(1)).await;
    let identity = net::Identity::caller(Some(LEADER));
    let addrs = [(ME, node.addr.clone())].into();
    let call_timeout = |_: &GroupRequest<MultiPaxos>| Duration::from_secs(30);
    let config = PeersConfig {
        identity,
        service: CommandRecorder::NAME.into(),
        addrs,
        limits: ConnectionLimits::CLIENT,
        call_timeout,
        seed: 1,
    };
    let client: Peers<_, ServiceReply> = Peers::new(network, config);
    let fetch = Request::Consensus(paxos::testing::stamped(Fetch { from: Slot(0), failures: 0 }));
    let reply = client.call(ME, (Gid::NONE, fetch)).await.expect("a reply");
    assert_eq!(reply, Reply::Error(RequestError::Malformed));
}

#[virtual_time::test]
async fn waiting_forwarded_requests_do_not_delay_consensus() {
    let network = Arc::new(MemoryNetwork::new());
    let listener = network.listen(&Addr::any()).await.expect("an address");
    let (request_tx, mut request_rx) = mpsc::unbounded_channel();
    let ballot = Ballot { round: 1, node: LEADER };
    let answers_no_client = RpcService::from_fn(
        ConnectionLimits::PEER,
        move |_, (_, request): GroupRequest<MultiPaxos>| {
            let is_answered = matches!(
                request,
                Request::PeerHashes(_)
                    | Request::Consensus(paxos::core::Request::Peer(_, PeerRequest::Probe(_)))
            );
            let _ = request_tx.send(request);
            let healthy = ProbeReply { healthy_leader: Some(ballot), ..ProbeReply::default() };
            let reply = paxos::core::Reply::from(healthy);
            async move { if is_answered { Ok(Reply::Consensus(reply)) } else { pending().await } }
        },
    );
    let leader = Server::new(net::Identity::fixed(protocol::ClusterId(CLUSTER), LEADER))
        .mount_per_class(server::SERVICE, answers_no_client)
        .start(listener);

    let node = open(network, leader.addr.clone(), NodeStorage::in_memory(1)).await;
    let send_heartbeat = async |end| {
        let watermark = Watermark { end, ..Watermark::default() };
        let heartbeat = Heartbeat { ballot, watermark, ..Heartbeat::default() };
        let reply = node
            .handle
            .request(Some(LEADER), Request::Consensus(paxos::testing::stamped(heartbeat)))
            .await;
        matches!(
            reply.expect("a reply"),
            Reply::Consensus(paxos::core::Reply::HeartbeatReply(reply))
                if reply.ballot == ballot
        )
    };

    // The leader answers a probe, and the replica stops waiting for the answer of node 3.
    for _ in 0..2 {
        send_heartbeat(Slot(0)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    // Fill one connection with forwarded queries, then make the replica fetch a slot.
    let fetched = async {
        assert!(send_heartbeat(Slot(0)).await, "the replica follows the leader");
        for _ in 0..ConnectionLimits::PEER.max_in_flight {
            node.handle.send(Request::query(Bytes::new())).await;
            while !matches!(request_rx.recv().await, Some(Request::Client(_))) {}
        }
        send_heartbeat(Slot(1)).await;
        while !matches!(
            request_rx.recv().await,
            Some(Request::Consensus(paxos::core::Request::Peer(_, PeerRequest::Fetch(_))))
        ) {}
    };
    timeout(Duration::from_millis(500), fetched).await.expect("the missing slot is fetched");
}

/// The node crashed after it had finished a snapshot, and before it removed the oldest one.
#[virtual_time::test]
async fn start_frees_space_of_third_snapshot() {
    let storage = NodeStorage::in_memory(1);
    let store = Arc::clone(&storage.snapshots);
    for index in 1..=3 {
        let payload = Restored::initial(Sessions::new(CommandRecorder::default())).to_payload();
        store.save(index, payload.into_payload()).unwrap();
    }
    let _node = open(Arc::new(MemoryNetwork::new()), Addr::any(), storage).await;
    assert_eq!(store.list().unwrap(), [3, 2]);
}
