//! The RPC service of a node itself, beside those of its replicas.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use net::{
    Addr, CallError, ConnectionLimits, Identity, Network, PeerTransport, Peers, PeersConfig, Role,
    handshake::{ConnectionRefusal, HandshakeError},
    limits::FIRST_CALL_TIMEOUT,
};
use protocol::{ClusterVersion, NodeId};
use serde::{Deserialize, Serialize};

use crate::{
    founding::{Answers, Description, Processes},
    overview::Overview,
    planner::RemovalRefusal,
    registry::{GroupId, NodeEntry, Registry},
    room::Room,
};

/// The name of the service in the handshake. It tells a node of a cluster from a server of one layer.
pub const SERVICE: &str = "node";
/// The service through which the operator reaches an empty node, whose [`SERVICE`] admits only nodes.
pub(crate) const INIT_SERVICE: &str = "init";
/// The id that an empty node gives in a handshake.
pub(crate) const NO_ID: NodeId = NodeId(0);
/// The time limit of a call that a node answers from its memory.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit of a call that changes the registry.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node goes by [`Request::Restoring`]. A restore that is killed does not say that it has ended.
pub(crate) const RESTORE_LEASE: Duration = Duration::from_secs(30);

/// A request to a node. Programs use [`Admin`](crate::Admin) instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Asks who the node is. A node that searches
    /// for others gives its own address, so that it is found in turn, and no second cluster is founded.
    Describe(Option<String>),
    /// Asks the node to enter an empty one into the registry.
    Register(NodeEntry),
    /// Asks whether the node is up. The registry's leader adds the registry if the node lacks it.
    Poll(Option<Registry>),
    /// Asks what the registry's leader has last seen. Any other node passes a client's request on.
    Overview,
    /// Asks the registry's leader to begin the removal of a node.
    Remove(NodeId),
    /// Asks for the node's [`Config::remarks`](crate::Config::remarks).
    Remarks,
    /// Asks the registry's leader to let a leaving node stay.
    CancelRemoval(NodeId),
    /// Asks which groups the node cannot reach now.
    Unreached,
    /// Tells the node of a restore.
    Restoring {
        /// Whether the restore is running. Otherwise it has ended.
        is_running: bool,
    },
    /// Asks which of these nodes of its set the node reaches now, with a [`Padded`](Self::Padded) call.
    Reach(BTreeSet<NodeId>),
    /// Tests that a message of several packets arrives. The bytes have no meaning.
    Padded(Bytes),
    /// Asks the node to turn this version on in the whole cluster. It is noted once the node itself uses it.
    Finalize(ClusterVersion),
    /// Asks an empty node to found a cluster, if exactly these processes answer at its `--join`.
    Init(Processes),
}

impl Request {
    /// Returns the role that the sender needs.
    pub(crate) fn role(&self) -> Role {
        match self {
            Self::Describe(None)
            | Self::Poll(None)
            | Self::Overview
            | Self::Remarks
            | Self::Unreached
            | Self::Reach(_) => Role::Client,
            Self::Remove(_)
            | Self::CancelRemoval(_)
            | Self::Restoring { .. }
            | Self::Finalize(_)
            | Self::Init(_) => Role::Admin,
            Self::Describe(Some(_)) | Self::Register(_) | Self::Poll(Some(_)) | Self::Padded(_) => {
                Role::Node
            }
        }
    }
}

/// The reply to a [`Request`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Who the node is.
    Description(Description),
    /// A registry that lists the new node.
    Registered(Registry),
    /// The node will never be registered here, or founds no cluster, for this reason.
    NotAdmitted(String),
    /// The answer to a poll.
    Polled {
        /// The version of the node's copy of the registry.
        registry_version: u64,
        /// The node's room for data.
        room: Room,
    },
    /// What the registry's leader has last seen.
    Overview(Box<Overview>),
    /// Whether the removal has begun, or was cancelled.
    Removal(Result<(), RemovalRefusal>),
    /// The request cannot be served now or here, for this reason.
    Unavailable(String),
    /// The node's remarks.
    Remarks(Vec<String>),
    /// The groups that the node cannot reach.
    Unreached(BTreeSet<GroupId>),
    /// The node has noted the request.
    Noted,
    /// The nodes that the node has reached.
    Reached(BTreeSet<NodeId>),
}

/// Returns connections to this service.
pub(crate) fn connect(
    network: &Arc<dyn Network>,
    identity: Identity,
    addrs: BTreeMap<NodeId, Addr>,
) -> Peers<Request, Reply> {
    connect_service(network, SERVICE, identity, addrs)
}

fn connect_service(
    network: &Arc<dyn Network>,
    service: &str,
    identity: Identity,
    addrs: BTreeMap<NodeId, Addr>,
) -> Peers<Request, Reply> {
    let call_timeout = |request: &Request| match request {
        Request::Register(_)
        | Request::Remove(_)
        | Request::CancelRemoval(_)
        | Request::Finalize(_) => CHANGE_TIMEOUT,
        // The node makes calls of its own.
        Request::Unreached => 2 * CALL_TIMEOUT,
        Request::Reach(_) => FIRST_CALL_TIMEOUT + CALL_TIMEOUT,
        _ => CALL_TIMEOUT,
    };

    let service = service.to_owned();
    let limits = ConnectionLimits::CLIENT;
    let seed = net::random_nonce();
    Peers::new(
        Arc::clone(network),
        PeersConfig { identity, service, addrs, limits, call_timeout, seed },
    )
}

/// The cause of a failed request, as a phrase.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The certificates do not allow the request, so a retry cannot help.
    #[error("{0}")]
    Denied(String),
    /// The node is empty, and the caller may not ask it.
    #[error("its data directory is empty: see its log for what it waits for")]
    Empty,
    #[error("{0}")]
    Other(String),
}

impl From<HandshakeError> for Failure {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Refused(ConnectionRefusal::NotAMember) => Self::Empty,
            HandshakeError::Refused(ConnectionRefusal::UnknownService) => {
                Self::Other("it runs `synod serve`, not `synod start`".to_owned())
            }
            error if error.is_denied() => Self::Denied(error.to_string()),
            error => Self::Other(error.to_string()),
        }
    }
}

/// Sends one request to whichever node is at `addr`, over a connection of its own. `time_limit` applies
/// to connecting, and again to the call, unless the request needs longer.
pub(crate) async fn ask(
    network: &Arc<dyn Network>,
    addr: &str,
    identity: Identity,
    request: Request,
    time_limit: Duration,
) -> Result<Reply, Failure> {
    ask_service(network, addr, SERVICE, identity, request, time_limit).await
}

/// Like [`ask`], for `service`.
pub(crate) async fn ask_service(
    network: &Arc<dyn Network>,
    addr: &str,
    service: &str,
    identity: Identity,
    request: Request,
    time_limit: Duration,
) -> Result<Reply, Failure> {
    let peers =
        connect_service(network, service, identity, BTreeMap::new()).with_min_timeout(time_limit);
    let node = peers.connect_to_any(&addr.into(), time_limit).await?;
    match peers.call(node, request).await {
        Ok(Reply::Unavailable(reason)) => Err(Failure::Other(reason)),
        Err(CallError::Denied(denied)) => Err(Failure::Denied(denied.to_string())),
        result => result.map_err(|error| Failure::Other(error.to_string())),
    }
}

/// Asks whichever node is at `addr` who it is. A node of a cluster may give its own address as `from`.
pub(crate) async fn describe(
    network: &Arc<dyn Network>,
    addr: &str,
    from: Option<&str>,
    time_limit: Duration,
) -> Result<Description, Failure> {
    let ask_as = |node| {
        let request = Request::Describe(from.map(str::to_owned));
        ask(network, addr, Identity::caller(node), request, time_limit)
    };

    // An empty node admits only callers that name a node, and a client's certificate does not allow that.
    let reply = match ask_as(from.map(|_| NO_ID)).await {
        Err(Failure::Empty) => match ask_as(Some(NO_ID)).await {
            Err(Failure::Denied(_)) => Err(Failure::Empty),
            result => result,
        },
        result => result,
    };
    match reply? {
        Reply::Description(description) => Ok(description),
        _ => Err(Failure::Other(CallError::UnexpectedReply.to_string())),
    }
}

/// Asks all `addrs` at the same time.
pub(crate) async fn describe_all(
    network: &Arc<dyn Network>,
    addrs: &BTreeSet<String>,
    from: Option<&str>,
) -> Answers<Failure> {
    let calls = addrs.iter().map(|addr| describe(network, addr, from, FIRST_CALL_TIMEOUT));
    addrs.iter().cloned().zip(join_all(calls).await).collect()
}
