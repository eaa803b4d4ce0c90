//! [`Host`]: all that a design gets from its machine.

use std::sync::{Arc, Mutex};

use anyhow::Context;
use net::{Addr, Network};
use protocol::{Gid, NodeId, Rng};
use serde::{Serialize, de::DeserializeOwned};
use wal::NodeStorage;

use crate::{
    Log, Machine, NoReply, Request, Requests,
    calls::{self, Queues},
    machine::{OWN_LOG_PREFIX, Port, Transport},
};

/// The network, the disk and the randomness of one server or client. Clone it for each task.
///
/// Time and tasks come from tokio as usual: `tokio::time` and `tokio::spawn`. When a machine crashes,
/// all its tasks end at once, and only what it has [synced](Log::sync) is sure to remain.
#[derive(Clone)]
pub struct Host {
    id: NodeId,
    machine: Arc<dyn Machine>,
    /// Sends each request once.
    pub(crate) direct: Transport,
    /// Sends each request through the faults of the machine.
    faulty: Transport,
    pub(crate) queues: Queues,
    rng: Arc<Mutex<Rng>>,
}

impl Host {
    /// Returns the id of this machine. A server keeps its id through restarts. A client never restarts,
    /// and no other client or server ever has its id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Sends `request` to the server `to`, which may be this one, and waits for its reply.
    ///
    /// The network may lose the request or the reply. It may also deliver the request late, or twice,
    /// even seconds after this call has ended. It never changes a message, and never mixes replies up.
    ///
    /// # Errors
    ///
    /// If no reply has come within [`CALL_TIMEOUT`](crate::CALL_TIMEOUT). The error comes sooner if the
    /// server is down or has dropped its [`Responder`](crate::Responder), but never at once, so a loop
    /// of calls does not spin. To wait less long, use `tokio::time::timeout`.
    ///
    /// # Panics
    ///
    /// If the encoded request exceeds 4 MiB, or `to` is no server.
    pub fn call<Q: Request>(
        &self,
        to: NodeId,
        request: &Q,
    ) -> impl Future<Output = Result<Q::Reply, NoReply>> + Send + use<Q> {
        calls::call(Arc::clone(&self.faulty), to, request)
    }

    /// Returns the requests of the type `Q` that arrive at this server from now on.
    ///
    /// A server may serve several types, each in a task of its own or in one `tokio::select!`. A request
    /// of a type that nobody serves gets no reply. Clients cannot be called.
    ///
    /// # Panics
    ///
    /// If this server already serves `Q`.
    #[must_use]
    pub fn serve<Q: Request>(&self) -> Requests<Q> {
        self.queues.open()
    }

    /// Opens the log `name` on this server's disk, and returns it with its records, oldest first.
    ///
    /// A new log has no records. A name is one word, and a server may have several logs.
    ///
    /// # Errors
    ///
    /// On a client, which has no disk. Also if the log is already open, or has records of another type.
    pub fn open_log<R: Serialize + DeserializeOwned>(
        &self,
        name: &str,
    ) -> anyhow::Result<(Log<R>, Vec<R>)> {
        let open = || Log::recover(self.storage(&format!("{OWN_LOG_PREFIX}{name}"), Gid::NONE)?);
        open().with_context(|| format!("cannot open the log `{name}`"))
    }

    /// Returns a random number. Each start of each machine gets other numbers.
    #[must_use]
    pub fn random(&self) -> u64 {
        self.rng.lock().unwrap().next_u64()
    }
}

/// These methods start a layer that opens connections and files itself, as Synod's layers do.
/// A design of one's own does not need them.
impl Host {
    /// Returns the machine's network of byte streams.
    #[must_use]
    pub fn network(&self) -> Arc<dyn Network> {
        self.machine.network()
    }

    /// Returns the address of a port of the server `node`.
    #[must_use]
    pub fn addr(&self, node: NodeId, port: Port) -> Addr {
        self.machine.addr(node, port)
    }

    /// Opens the directory `name` for a replica of `group`, and creates it if it is missing.
    ///
    /// # Errors
    ///
    /// On a client, or if the directory is damaged or already open.
    pub fn storage(&self, name: &str, group: Gid) -> anyhow::Result<NodeStorage> {
        self.machine.open_storage(name, group)
    }

    /// Creates the host of the machine `id`, which can call the `servers`.
    #[must_use]
    pub fn new(id: NodeId, machine: Arc<dyn Machine>, servers: &[NodeId], seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let direct = calls::connect(id, &*machine, servers, rng.next_u64());
        let faulty = machine.wrap_transport(Arc::clone(&direct));
        Self { id, machine, direct, faulty, queues: Queues::default(), rng: Arc::new(rng.into()) }
    }
}
