//! What clients reach: one service for every replicated machine, whatever it is.
//!
//! A machine adds nothing but its words and a doorkeeper, who refuses what makes no sense before
//! anything is logged.

mod connections;

mod errand;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use net::{ConnectionLimits, Counters, RpcService, Server};
use protocol::NodeId;

use crate::{
    agreement::RequestError,
    consensus::ConsensusEngine,
    message::{ReplicaStatus, Reply, Request},
    server::{ConsensusReply, ConsensusRequest, GroupRequest, ReplicaHandle, ReplicaHandles},
    storage::Wal,
};

pub use crate::message::{LogStatus, NodeStatus};
pub use connections::{Connections, ServiceReply, ServiceRequest};
pub use errand::RetryingClient;

/// A machine whose replicas have a service for clients.
pub trait RequestValidator: 'static {
    /// Under this name clients talk to it.
    const SERVICE: &'static str;
    /// The limits of one client connection.
    const LIMITS: ConnectionLimits = ConnectionLimits::CLIENT;

    /// Whether a command makes sense and is within its limits. `node` is who asks, if it is a node.
    ///
    /// # Errors
    ///
    /// Why it is refused. Nothing is logged then.
    fn validate_command(node: Option<NodeId>, command: &Bytes) -> Result<(), RequestError>;

    /// The same for a question.
    ///
    /// # Errors
    ///
    /// Why it is refused.
    fn validate_query(node: Option<NodeId>, query: &Bytes) -> Result<(), RequestError>;
}

/// Serves the clients of a node's replicas.
pub fn mount<E: ConsensusEngine, P: RequestValidator>(
    server: Server,
    handles: &ReplicaHandles<E>,
    log: Option<Arc<Wal>>,
) -> Server {
    let counters = server.counters();
    let service = ClientService { log, counters, invalid_requests: AtomicU64::new(0) };
    let shared = Arc::new((handles.clone(), service));
    let mount = RpcService::from_fn(P::LIMITS, move |node, (group, request): GroupRequest<E>| {
        let shared = Arc::clone(&shared);
        async move { Ok(shared.1.on_request::<E, P>(node, shared.0.get(&group), request).await) }
    });
    server.mount(P::SERVICE, mount)
}

/// What a status looks at besides the replica.
struct ClientService {
    log: Option<Arc<Wal>>,
    counters: Arc<Counters>,
    invalid_requests: AtomicU64,
}

impl ClientService {
    /// What a client is told. It speaks of no agreement, so that it need not know which one it is;
    /// the bytes are the same.
    async fn on_request<E: ConsensusEngine, P: RequestValidator>(
        &self,
        node: Option<NodeId>,
        handle: Option<&ReplicaHandle<E>>,
        request: Request<ConsensusRequest<E>>,
    ) -> Reply<ConsensusReply<E>> {
        let validation = match &request {
            Request::Client(command) if command.is_command => {
                P::validate_command(node, &command.bytes)
            }
            Request::Client(query) => P::validate_query(node, &query.bytes),
            Request::Consensus(_) => Err(RequestError::Malformed),
            _ => Ok(()),
        };
        if let Err(error) = validation {
            self.invalid_requests.fetch_add(1, Relaxed);
            return Reply::Error(error);
        }
        let Some(handle) = handle else { return Reply::Error(RequestError::NotLeader(None)) };
        let is_command = matches!(&request, Request::Client(client) if client.is_command);
        match handle.request(None, request).await {
            Ok(Reply::Status(status)) => Reply::Status(Box::new(self.status(status.replica))),
            Ok(reply) => reply,
            Err(_) if is_command => Reply::Error(RequestError::Unknown),
            Err(_) => Reply::Error(RequestError::NotLeader(None)),
        }
    }

    fn status(&self, replica: ReplicaStatus) -> NodeStatus {
        let log = self.log.as_deref().map(Wal::stats);
        let accepted = self.counters.accepted.load(Relaxed);
        let invalid_requests = self.invalid_requests.load(Relaxed);
        NodeStatus { replica, log, connections: (accepted, invalid_requests) }
    }
}
