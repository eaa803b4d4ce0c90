//! The RPC service for clients, which is the same for every state machine.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use net::{Caller, ConnectionLimits, Counters, Role, RpcService, Server};
use protocol::Gid;

use crate::{
    ConsensusEngine, StateMachine,
    consensus::RequestError,
    core::Arrival,
    message::{ClientRequest, ConnectionStats, NodeStatus, ReplicaStatus, Reply, Request},
    production::{
        budget::{Admitted, ClientBudget, Origin},
        meter::Meter,
    },
    server::{ConsensusReply, ConsensusRequest, GroupRequest, ReplicaHandle, ReplicaHandles},
    state_machine::InvalidRequest,
    wal::Wal,
};

/// A larger request is also validated before it enters the replica's inbox. Decoding a million keys takes
/// long, and a few such requests would keep the replica from sending its heartbeats.
const MAX_UNCHECKED_BYTES: usize = 4 << 10;

/// What the service needs to know of the state machine. These are values and not a type parameter,
/// so that the service is compiled once for all state machines.
pub(super) struct ClientInterface {
    service: &'static str,
    limits: ConnectionLimits,
    validate: Validate,
}

/// Checks that a request can be decoded, and that its caller may send it.
type Validate = fn(Caller, &ClientRequest) -> Result<(), InvalidRequest>;

impl ClientInterface {
    pub(super) fn of<M: StateMachine>() -> Self {
        Self {
            service: M::SERVICE,
            limits: M::LIMITS,
            validate: |caller, request| Arrival::<M>::decode(Some(caller), request).map(drop),
        }
    }
}

/// Returns the role that a caller needs to send this request.
fn role_for<E: ConsensusEngine>((_, request): &GroupRequest<E>) -> Role {
    match request {
        // The replica decodes the command or query, and may then require a higher role.
        Request::Client(_) => Role::Client,
        Request::Status | Request::Members => Role::Client,
        Request::ChangeMembership { .. } => Role::Admin,
        Request::Snapshot { .. } | Request::Chunk(_) | Request::Digest => Role::Admin,
        _ => Role::Node,
    }
}

/// Adds the client service for the replicas in `handles` to `server`. `logs` are used for statistics.
pub(super) fn mount<E: ConsensusEngine>(
    server: Server,
    interface: ClientInterface,
    handles: &ReplicaHandles<E>,
    mut logs: BTreeMap<Gid, Arc<Wal>>,
    budget: Arc<ClientBudget>,
) -> Server {
    let ClientInterface { service: name, limits, validate } = interface;
    let mut replicas = BTreeMap::new();
    for (group, handle) in handles {
        let replica =
            MeteredReplica { handle: handle.clone(), meter: Meter::new(), log: logs.remove(group) };
        replicas.insert(*group, replica);
    }
    let service = Arc::new(ClientService::<E> {
        replicas,
        validate,
        counters: server.counters(),
        invalid_requests: AtomicU64::new(0),
    });

    let rpc = RpcService::with_roles(limits, role_for::<E>, move |caller, (group, request)| {
        let service = Arc::clone(&service);
        let origin = if caller.node.is_some() { Origin::Node } else { Origin::Client };
        // A refused request is dropped here, before the future first runs.
        let admitted = budget.admit(&request, origin).map(|admitted| (admitted, request));

        async move {
            let (mut admitted, request) = match admitted {
                Ok(admitted) => admitted,
                Err(refused) => return Ok(refused.reply().await),
            };

            let reply = service.on_request(caller, group, &mut admitted, request).await;
            if let Reply::Error(RequestError::Malformed | RequestError::TooLarge) = reply {
                service.invalid_requests.fetch_add(1, Relaxed);
            }
            if let Reply::Denied(denied) = reply {
                return Err(denied.into());
            }
            Ok(admitted.finish(reply).await)
        }
    });
    server.mount(name, rpc)
}

/// A replica's inbox, and the statistics of its log and of the requests that clients send to it.
struct MeteredReplica<E: ConsensusEngine> {
    handle: ReplicaHandle<E>,
    meter: Meter,
    log: Option<Arc<Wal>>,
}

/// The replicas of a node, the check of large requests, and the node-wide statistics that the service
/// adds to a replica's status.
struct ClientService<E: ConsensusEngine> {
    replicas: BTreeMap<Gid, MeteredReplica<E>>,
    validate: Validate,
    counters: Arc<Counters>,
    invalid_requests: AtomicU64,
}

impl<E: ConsensusEngine> ClientService<E> {
    /// Passes a request to the replica of its group.
    ///
    /// The reply is never [`Reply::Consensus`], so clients can decode it without knowing the
    /// consensus protocol.
    async fn on_request(
        &self,
        caller: Caller,
        group: Gid,
        admitted: &mut Admitted,
        request: Request<ConsensusRequest<E>>,
    ) -> Reply<ConsensusReply<E>> {
        if let Request::Client(request) = &request
            && request.bytes.len() > MAX_UNCHECKED_BYTES
            && let Err(invalid) = (self.validate)(caller, request)
        {
            return invalid.into();
        }
        // `NotLeader(None)` makes the client try another server.
        let Some(MeteredReplica { handle, meter, log }) = self.replicas.get(&group) else {
            return Reply::Error(RequestError::NotLeader(None));
        };

        let is_command = matches!(&request, Request::Client(request) if request.is_command);
        let has_effect = is_command || matches!(request, Request::ChangeMembership { .. });
        let measurement = if caller.node.is_none() { Some(meter.begin(is_command)) } else { None };
        let request = match request {
            Request::Client(request) => Request::Unvalidated(caller, request),
            Request::Consensus(_) => return Reply::Error(RequestError::Malformed),
            request => request,
        };

        match admitted.send(handle, None, request).await {
            Ok(Reply::Status(status)) => {
                Reply::Status(Box::new(self.status(status.replica, meter, log.as_deref())))
            }
            Ok(reply @ Reply::Done(_)) => {
                if let Some(measurement) = measurement {
                    measurement.succeed();
                }
                reply
            }
            Ok(reply) => reply.for_version(caller.version),
            // The replica has stopped, possibly after proposing the command.
            Err(_) if has_effect => Reply::Error(RequestError::OutcomeUnknown),
            Err(_) => Reply::Error(RequestError::NotLeader(None)),
        }
    }

    fn status(&self, replica: ReplicaStatus, meter: &Meter, log: Option<&Wal>) -> NodeStatus {
        NodeStatus {
            replica,
            log: log.map(Wal::stats),
            connections: ConnectionStats {
                accepted: self.counters.accepted.load(Relaxed),
                invalid_requests: self.invalid_requests.load(Relaxed),
            },
            requests: meter.read(),
        }
    }
}
