//! The RPC service for clients, which is the same for every state machine.

mod meter;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use net::{Counters, Role, RpcService, Server};
use protocol::NodeId;

use crate::{
    ConsensusEngine,
    client_service::RequestValidator,
    consensus::RequestError,
    message::{NodeStatus, ReplicaStatus, Reply, Request},
    server::{ConsensusReply, ConsensusRequest, GroupRequest, ReplicaHandle, ReplicaHandles},
    wal::Wal,
};
use meter::Meter;

fn role_for<E: ConsensusEngine, V: RequestValidator>((_, request): &GroupRequest<E>) -> Role {
    match request {
        Request::Client(command) if command.is_command => V::role_for_command(&command.bytes),
        Request::Client(query) => V::role_for_query(&query.bytes),
        Request::Status | Request::Members => Role::Client,
        Request::ChangeMembership { .. } => Role::Admin,
        Request::Snapshot { .. } | Request::Chunk(_) | Request::Digest => Role::Admin,
        _ => Role::Node,
    }
}

/// Adds the client service for the replicas in `handles` to `server`. `log` is used for statistics.
pub(super) fn mount<E: ConsensusEngine, V: RequestValidator>(
    server: Server,
    handles: &ReplicaHandles<E>,
    log: Option<Arc<Wal>>,
) -> Server {
    let counters = server.counters();
    let service = ClientService { log, counters, invalid_requests: AtomicU64::new(0) };
    let replicas = handles.iter().map(|(group, it)| (*group, (it.clone(), Meter::new())));
    let shared = Arc::new((BTreeMap::from_iter(replicas), service));
    let rpc = RpcService::with_roles(V::LIMITS, role_for::<E, V>, move |node, (group, request)| {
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
        replica: Option<&(ReplicaHandle<E>, Meter)>,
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
        let Some((handle, meter)) = replica else {
            return Reply::Error(RequestError::NotLeader(None));
        };
        let has_effect = is_command || matches!(request, Request::ChangeMembership { .. });
        let measurement = node.is_none().then(|| meter.begin(is_command));
        match handle.request(None, request).await {
            Ok(Reply::Status(it)) => Reply::Status(Box::new(self.status(it.replica, meter))),
            Ok(reply @ Reply::Done(_)) => {
                measurement.into_iter().for_each(meter::Measurement::succeed);
                reply
            }
            Ok(reply) => reply,
            // The replica has stopped, possibly after proposing the command.
            Err(_) if has_effect => Reply::Error(RequestError::OutcomeUnknown),
            Err(_) => Reply::Error(RequestError::NotLeader(None)),
        }
    }

    fn status(&self, replica: ReplicaStatus, meter: &Meter) -> NodeStatus {
        let log = self.log.as_deref().map(Wal::stats);
        let accepted = self.counters.accepted.load(Relaxed);
        let invalid_requests = self.invalid_requests.load(Relaxed);
        let requests = meter.read();
        NodeStatus { replica, log, connections: (accepted, invalid_requests), requests }
    }
}
