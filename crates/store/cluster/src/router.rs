//! Lets the servers of a node share one port.
//!
//! Each replica is an ordinary server of its layer. The router is the [`Network`] of these servers:
//! it reads the handshake of each new connection, and passes the connection on to the server that
//! *listens* under the name of the requested service. The server then reads the handshake again.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::Arc,
};

use futures_util::future::BoxFuture;
use net::{
    Addr, Connection, Freshness, Listener, Network,
    handshake::read_hello,
    limits::{HANDSHAKE_TIMEOUT, MAX_HANDSHAKES, MIN_ACCEPT_BACKOFF},
};
use parking_lot::{Mutex, MutexGuard};
use paxosrsm::{Service, StateMachine};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_util::{io::InspectReader, task::AbortOnDropHandle};

use crate::{
    message::INIT_SERVICE,
    registry::{GroupId, Registry},
};

/// The servers of a node, by the name under which they listen.
pub(crate) struct Router {
    network: Arc<dyn Network>,
    servers: Mutex<BTreeMap<String, mpsc::Sender<Connection>>>,
}

/// Returns the services of a group for clients and for peers. Its server listens under the first.
pub(crate) fn services(group: GroupId) -> (&'static str, &'static str) {
    match group {
        GroupId::Shards(_) => (<shardkv::Group>::SERVICE, "shards-replica"),
        GroupId::Registry => (Registry::NAME, "registry-replica"),
        GroupId::Shardmaster => (shardmaster::ShardMaster::NAME, "master-replica"),
        GroupId::Locks => (lockmgr::LockStateMachine::SERVICE, "lock-replica"),
    }
}

/// Returns the name of the server for `service`. The node's own server refuses the unknown ones.
fn server_of(service: &str) -> &'static str {
    if service == INIT_SERVICE {
        return INIT_SERVICE;
    }
    let mut all = GroupId::of_set(crate::registry::FIRST_SET).map(services);
    let found = all.find(|(clients, peers)| service == *clients || service.starts_with(peers));
    found.map_or(crate::SERVICE, |(name, _)| name)
}

impl Router {
    pub(crate) fn new(network: Arc<dyn Network>) -> Self {
        Self { network, servers: Mutex::default() }
    }

    /// Routes the connections of `listener`.
    pub(crate) async fn serve(self: Arc<Self>, mut listener: Box<dyn Listener>) -> ! {
        let mut handshakes = VecDeque::new();
        loop {
            let Ok(stream) = listener.accept().await else {
                sleep(MIN_ACCEPT_BACKOFF).await;
                continue;
            };

            // Callers that send nothing must not keep others out, so the oldest one makes room.
            handshakes.retain(|task: &AbortOnDropHandle<_>| !task.is_finished());
            if handshakes.len() >= MAX_HANDSHAKES {
                handshakes.pop_front();
            }
            let route = timeout(HANDSHAKE_TIMEOUT, Arc::clone(&self).route(stream));
            handshakes.push_back(AbortOnDropHandle::new(tokio::spawn(route)));
            tokio::task::yield_now().await;
        }
    }

    /// Closes the connection if its server does not run. A refusal would tell the caller that waiting
    /// cannot help, while the replica may be about to start.
    async fn route(self: Arc<Self>, mut stream: Connection) {
        // The server reads the handshake again, so its bytes are kept.
        let mut head = Vec::new();
        let mut recorder = InspectReader::new(&mut stream, |bytes| head.extend_from_slice(bytes));
        let hello = read_hello(&mut recorder).await;

        let name = hello.map_or(crate::SERVICE, |hello| server_of(&hello.service));
        let Some(server) = self.servers().get(name).cloned() else { return };
        let _ = server.send(net::unread(head, stream)).await;
    }

    /// Returns the connections for the server `name`, in place of any earlier listener.
    pub(crate) fn listener(&self, name: &str) -> Box<dyn Listener> {
        let (sender, connections) = mpsc::channel(MAX_HANDSHAKES);
        self.servers().insert(name.to_owned(), sender);
        Box::new(Route { name: name.into(), connections })
    }

    fn servers(&self) -> MutexGuard<'_, BTreeMap<String, mpsc::Sender<Connection>>> {
        self.servers.lock()
    }
}

impl Network for Router {
    fn listen<'a>(&'a self, name: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async { Ok(self.listener(name.as_str())) })
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        self.network.connect(addr)
    }

    fn resolve<'a>(
        &'a self,
        name: &'a Addr,
        freshness: Freshness,
    ) -> BoxFuture<'a, io::Result<Vec<Addr>>> {
        self.network.resolve(name, freshness)
    }
}

/// The listener of one server, which yields the connections that the router passes on.
struct Route {
    name: Addr,
    connections: mpsc::Receiver<Connection>,
}

impl Listener for Route {
    fn addr(&self) -> Addr {
        self.name.clone()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async {
            match self.connections.recv().await {
                Some(connection) => Ok(connection),
                None => std::future::pending().await,
            }
        })
    }
}
