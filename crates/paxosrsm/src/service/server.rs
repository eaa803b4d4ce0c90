//! A running replica of a service.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use net::{Addr, Identity, IdentityError, Network, NodeAddrs};
use protocol::{ClusterId, NodeId};
use tokio::signal::unix::{SignalKind, signal};

use super::{Client, Local, Service};
use crate::{
    ConsensusEngine, MultiPaxos,
    client::Connections,
    server::{Builder, OpenError, ReplicaNode, open},
    sessions::Sessions,
};

/// A running replica of the service `S`. Its tasks run on the tokio runtime that has started it.
///
/// Dropping it is a [`crash`](Self::crash) that does not wait. The next [start](Builder::start) waits briefly
/// for the address, and for the directory in [`data`](Builder::data).
#[must_use = "dropping a server stops it"]
pub struct Server<S, E: ConsensusEngine = MultiPaxos> {
    node: ReplicaNode<E>,
    network: Arc<dyn Network>,
    identity: Identity,
    members: NodeAddrs,
    client: OnceLock<Client<S>>,
    local: Local<S, E>,
}

impl Server<()> {
    /// Returns the default options of the node `me`. `members` has the address of each node of the
    /// group, including this one.
    ///
    /// The nodes that found a group must list the same members. After that, the group knows its members
    /// itself, and the list may be out of date.
    pub fn builder(me: NodeId, members: NodeAddrs) -> Builder {
        Builder::new(me, members)
    }
}

impl<E: ConsensusEngine> Builder<E> {
    /// Recovers the replica, and starts it. `initial` is the state before the first command, which must
    /// be the same on all nodes and at every start.
    ///
    /// The call does not wait for other nodes. A new group serves once all its members have been up
    /// together. From then on a majority is enough.
    ///
    /// # Errors
    ///
    /// If an option is invalid, the address is not available, or the directory is damaged, in use, or
    /// that of another or a removed node. What the group has against the node, [`Server::wait`] returns.
    pub async fn start<S: Service>(self, initial: S) -> Result<Server<S, E>, OpenError> {
        let me = self.me();
        let mut members = self.members().clone();
        let (node, mut replicas) = open(self, move |_| Sessions::new(initial.clone())).await?;

        // With port 0, the server's client needs the port that the system has chosen.
        if members.0[&me].as_str().ends_with(":0") {
            members.0.insert(me, node.addr.clone());
        }

        let replica = replicas.remove(0);
        let local = Local::new(me, replica.handle.clone(), replica.publications);
        Ok(Server {
            node: node.with_handle(replica.handle),
            network: replica.network,
            identity: replica.identity,
            members,
            client: OnceLock::new(),
            local,
        })
    }
}

impl<S: Service, E: ConsensusEngine> Server<S, E> {
    /// Returns a client of the group, which never talks to a node of another group. All calls return
    /// clones of one client.
    #[must_use]
    pub fn client(&self) -> Client<S> {
        let connect = || {
            let network = Arc::clone(&self.network);
            let identity = self.identity.to_client();
            let addrs = self.members.0.clone();
            let seed = net::random_nonce();
            let connections = Connections::with_identity(network, identity, addrs, seed);
            Client::with_connections(connections, seed)
        };
        self.client.get_or_init(connect).clone()
    }

    /// Returns a handle that reads this replica's own state, and follows its leader and its commands.
    #[must_use]
    pub fn local(&self) -> Local<S, E> {
        self.local.clone()
    }

    /// Returns the id that tells this group from all others, for [`Client::with_cluster`]. It never
    /// changes. A new node has none until it has founded or reached its group.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.identity.cluster()
    }

    /// Returns the address on which the server listens.
    #[must_use]
    pub fn addr(&self) -> &Addr {
        &self.node.addr
    }

    /// Like [`wait`](Self::wait), but [shuts down](Self::shutdown) at Ctrl-C or SIGTERM. These signals
    /// then no longer end the process by themselves.
    pub async fn run(mut self) -> io::Result<()> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            result = self.wait() => return result,
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        self.shutdown().await
    }

    /// Waits until the replica stops by itself. Returns `Ok` if its group has removed it. Cancel safe.
    ///
    /// # Errors
    ///
    /// If the disk fails, if the group refuses the directory as empty or as an older copy, or if this
    /// program cannot decode a committed command or a peer's snapshot. Also if the group was
    /// [recovered](Builder::recover) without this node: the error then holds a
    /// [`LeftBehind`](crate::consensus::LeftBehind).
    pub async fn wait(&mut self) -> io::Result<()> {
        self.node.wait().await.map_err(add_next_step)
    }

    /// Hands the leadership to another member, and stops. The directory and the address are then free.
    ///
    /// # Errors
    ///
    /// As [`wait`](Self::wait), unless that has returned the error.
    pub async fn shutdown(self) -> io::Result<()> {
        self.node.shutdown().await.map_err(add_next_step)
    }

    /// Stops as a killed process would: without a handover, and without replies to pending requests. The
    /// directory and the address are then free, so a test can start the node again at once.
    ///
    /// # Errors
    ///
    /// As [`shutdown`](Self::shutdown).
    pub async fn crash(self) -> io::Result<()> {
        self.node.stop().await.map_err(add_next_step)
    }

    /// Returns the tasks and the replica's inbox, to run further tasks with the replica.
    #[must_use]
    pub fn into_node(self) -> ReplicaNode<E> {
        self.node
    }
}

/// Adds to an error about the node's identity what the operator should do.
fn add_next_step(error: io::Error) -> io::Error {
    let step = match error.get_ref().and_then(|error| error.downcast_ref()) {
        None => return error,
        Some(IdentityError::Foreign(_)) => {
            "correct the addresses or the directory or, if the node is new, let it `join`"
        }
        Some(IdentityError::ReplacedWhileFounding(_)) => {
            "use the original directory or, if the group has never served, empty those of all nodes"
        }
        Some(_) => {
            "use the original directory or, if it is lost, let a node with a new id and an empty \
             directory `join`, and call `Client::replace`"
        }
    };
    io::Error::other(format!("{error}: {step}"))
}
