//! Too many connections, idle connections, and too many unfinished frames.

use std::{sync::Arc, time::Duration};

use net::{
    Addr, Connection, ConnectionLimits, MemoryNetwork, Network, RunningNode, Server, handshake,
    handshake::Hello,
    limits::{IDLE_TIMEOUT, MAX_CLIENT_FRAME, MAX_CONNECTIONS, MAX_HANDSHAKES, MAX_POOL_BYTES},
};
use tokio::{
    io::AsyncWriteExt,
    time::{sleep, timeout},
};

use crate::echo_service::{self, CLUSTER, CountersExt, EchoClient, Request, SERVER, call, echo};

const MOMENT: Duration = Duration::from_millis(10);

struct Fixture {
    network: Arc<MemoryNetwork>,
    server: RunningNode,
}

fn client_hello() -> Hello {
    Hello { node: None, ..echo_service::hello() }
}

impl Fixture {
    async fn new(max_connections: usize) -> Self {
        let network = Arc::new(MemoryNetwork::new());
        let server = Server::new(net::Identity::fixed(protocol::ClusterId(CLUSTER), SERVER))
            .mount("echo", echo_service::service(ConnectionLimits::CLIENT))
            .max_connections(max_connections);
        Self { server: echo_service::serve_with(&*network, &Addr::any(), server).await, network }
    }

    fn node(&self) -> EchoClient {
        echo_service::peers(self.network.clone(), &self.server.addr)
    }

    fn client(&self) -> EchoClient {
        echo_service::peers_with(self.network.clone(), &self.server.addr, net::Identity::client())
    }

    async fn idle_client(&self) -> Connection {
        let mut stream = self.network.connect(&self.server.addr).await.unwrap();
        handshake::client_handshake(&mut stream, &client_hello()).await.unwrap();
        stream
    }
}

#[virtual_time::test]
async fn idle_clients_displace_neither_nodes_nor_active_clients() {
    let fixture = Fixture::new(4).await;
    let node = fixture.node();
    let active = fixture.client();
    let mut idle = Vec::new();
    for _ in 0..20 {
        echo(&node, "node").await;
        echo(&active, "client").await;
        idle.push(fixture.idle_client().await);
        sleep(MOMENT).await;
    }
    let counts = ["accepted", "open", "evicted"].map(|name| fixture.server.count(name));
    // Neither the node nor the active client reconnected. The node and four clients remain.
    assert_eq!(counts, [22, 5, 17]);
}

#[virtual_time::test]
async fn newcomer_is_served_although_every_place_is_taken() {
    let fixture = Fixture::new(4).await;
    let clients = [(); 4].map(|()| fixture.client());
    for client in &clients {
        echo(client, "active").await;
    }
    let mut silent = Vec::new();
    for _ in 0..MAX_HANDSHAKES + 10 {
        silent.push(fixture.network.connect(&fixture.server.addr).await.unwrap());
    }
    echo(&fixture.client(), "operator").await;
    echo(&fixture.node(), "node").await;
    // Ten silent connections exceeded the limit. The operator evicted one more, and one client.
    assert_eq!(fixture.server.count("evicted"), 10 + 2);
}

#[virtual_time::test]
async fn long_idle_client_is_closed_and_reconnects_without_an_error() {
    let fixture = Fixture::new(MAX_CONNECTIONS).await;
    let node = fixture.node();
    let idle = fixture.client();
    let active = fixture.client();
    echo(&node, "once").await;
    echo(&idle, "once").await;
    for open in [3, 2, 2] {
        echo(&active, "again").await;
        sleep(IDLE_TIMEOUT * 3 / 4).await;
        assert_eq!(fixture.server.count("open"), open);
    }
    echo(&idle, "back").await;
    assert_eq!((fixture.server.count("idle"), fixture.server.count("accepted")), (1, 4));
}

#[virtual_time::test]
async fn unfinished_frames_share_one_budget() {
    let fixture = Fixture::new(MAX_CONNECTIONS).await;
    // More than the network buffers, so a write completes only if the server reads it.
    let data = vec![0; 512 << 10];
    let fitting = MAX_POOL_BYTES / MAX_CLIENT_FRAME;
    let mut senders = Vec::new();
    for number in 0..fitting + 2 {
        let mut stream = fixture.idle_client().await;
        stream.write_u32(MAX_CLIENT_FRAME as u32).await.unwrap();
        let was_read = timeout(MOMENT, stream.write_all(&data)).await.is_ok();
        assert_eq!(was_read, number < fitting, "frame {number}");
        senders.push(stream);
    }

    let client = fixture.client();
    let large = Request::Echo(data.into());
    echo(&client, "small frames need no reservation").await;
    call(&fixture.node(), large.clone()).await.expect("nodes have their own budget");

    let mut waiting = Box::pin(call(&client, large.clone()));
    assert!(timeout(MOMENT, &mut waiting).await.is_err());

    // Free the budget for the two frames that are already waiting, and for this call.
    senders.drain(..3);
    waiting.await.expect("closed connections return their reservations");
    for _ in 0..10 {
        call(&client, large.clone()).await.expect("finished frames return their reservations");
    }
}
