//! The RPC service for clients, which is the same for every state machine.
//!
//! A state machine supplies a [`RequestValidator`], so that invalid requests never reach the log.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use net::{ConnectionLimits, Counters, RpcService, Server};
use protocol::NodeId;

use crate::{
    ConsensusEngine,
    consensus::RequestError,
    message::{NodeStatus, ReplicaStatus, Reply, Request},
    server::{ConsensusReply, ConsensusRequest, GroupRequest, ReplicaHandle, ReplicaHandles},
    wal::Wal,
};

/// The service name, connection limits and request validation of a state machine.
pub trait RequestValidator: 'static {
    /// The service name that clients send in the handshake.
    const SERVICE: &'static str;
    /// The limits of one client connection.
    const LIMITS: ConnectionLimits = ConnectionLimits::CLIENT;

    /// Checks that an encoded command is well-formed and within its limits.
    ///
    /// `node` is the sender's id if the sender is a node. An error is returned to the sender, and
    /// the command is not logged.
    fn validate_command(node: Option<NodeId>, command: &Bytes) -> Result<(), RequestError>;

    /// Checks that an encoded query is well-formed and within its limits.
    fn validate_query(node: Option<NodeId>, query: &Bytes) -> Result<(), RequestError>;
}

/// Adds the client service for the replicas in `handles` to `server`. `log` is used for statistics.
pub fn mount<E: ConsensusEngine, V: RequestValidator>(
    server: Server,
    handles: &ReplicaHandles<E>,
    log: Option<Arc<Wal>>,
) -> Server {
    let counters = server.counters();
    let service = ClientService { log, counters, invalid_requests: AtomicU64::new(0) };
    let shared = Arc::new((handles.clone(), service));
    let rpc = RpcService::from_fn(V::LIMITS, move |node, (group, request): GroupRequest<E>| {
        let shared = Arc::clone(&shared);
        async move {
            let (handles, service) = &*shared;
            Ok(service.on_request::<E, V>(node, handles.get(&group), request).await)
        }
    });
    server.mount(V::SERVICE, rpc)
}

/// The node-wide statistics that the service adds to a replica's status.
struct ClientService {
    log: Option<Arc<Wal>>,
    counters: Arc<Counters>,
    invalid_requests: AtomicU64,
}

impl ClientService {
    /// Validates a request and passes it to the replica of its group.
    ///
    /// The reply is never [`Reply::Consensus`], so clients can decode it without knowing the
    /// consensus protocol.
    async fn on_request<E: ConsensusEngine, V: RequestValidator>(
        &self,
        node: Option<NodeId>,
        handle: Option<&ReplicaHandle<E>>,
        request: Request<ConsensusRequest<E>>,
    ) -> Reply<ConsensusReply<E>> {
        let is_command = matches!(&request, Request::Client(request) if request.is_command);
        let validation = match &request {
            Request::Client(command) if is_command => V::validate_command(node, &command.bytes),
            Request::Client(query) => V::validate_query(node, &query.bytes),
            Request::Consensus(_) => Err(RequestError::Malformed),
            _ => Ok(()),
        };
        if let Err(error) = validation {
            self.invalid_requests.fetch_add(1, Relaxed);
            return Reply::Error(error);
        }
        // `NotLeader(None)` makes the client try another server.
        let Some(handle) = handle else { return Reply::Error(RequestError::NotLeader(None)) };
        let has_effect = is_command || matches!(request, Request::ChangeMembership { .. });
        match handle.request(None, request).await {
            Ok(Reply::Status(status)) => Reply::Status(Box::new(self.status(status.replica))),
            Ok(reply) => reply,
            // The replica has stopped, possibly after proposing the command.
            Err(_) if has_effect => Reply::Error(RequestError::OutcomeUnknown),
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
