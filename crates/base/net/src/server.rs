//! The RPC server: accepts connections, runs the handshake and dispatches requests to services.

mod transport;

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    pin::pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use futures_util::{
    FutureExt, Sink, Stream, StreamExt,
    future::{AbortHandle, Abortable},
    stream::FuturesUnordered,
};
use protocol::{ClusterVersion, NodeId};
use serde::{Serialize, de::DeserializeOwned};
use tarpc::{
    ChannelError, ServerError,
    server::{BaseChannel, Channel, TrackedRequest},
};
use tokio::{
    io::AsyncWriteExt,
    task::JoinSet,
    time::{interval, sleep, timeout},
};
use tracing::field::display;

use self::transport::ServerTransport;
use crate::{
    Caller, Connection, ConnectionLimits, Counters, Denied, Identity, Inbox, Listener, Role,
    RunningNode,
    admission::{Admission, Permit, Pool, WarningLimiter},
    budget::MessageBudget,
    codec::{Decode, FrameError, Handler, Incoming, ServerCodec},
    handshake::{self, ConnectionRefusal, HandshakeError, Hello, NodeInfo},
    limits::{
        HANDSHAKE_TIMEOUT, IDLE_TIMEOUT, MAX_ACCEPT_BACKOFF, MAX_CONNECTIONS,
        MAX_UNWRITTEN_REPLIES, MIN_ACCEPT_BACKOFF,
    },
};

/// The time that unfinished handshakes get before the next connection evicts one of them.
const HANDSHAKE_GRACE: Duration = Duration::from_millis(1);

/// A set of named services that share a listener.
pub struct Server {
    identity: Identity,
    max_connections: usize,
    services: BTreeMap<String, RpcService>,
    counters: Arc<Counters>,
    budget: MessageBudget,
    /// Only its pool for frames is used, so that a node never waits for the frames of clients.
    node_frames: MessageBudget,
    refusal_warnings: WarningLimiter,
}

impl Server {
    /// Creates a server without services for the node with this identity.
    #[must_use]
    pub fn new(identity: Identity) -> Self {
        Self {
            identity,
            max_connections: MAX_CONNECTIONS,
            services: BTreeMap::new(),
            counters: Arc::new(Counters::default()),
            budget: MessageBudget::default(),
            node_frames: MessageBudget::default(),
            refusal_warnings: WarningLimiter::default(),
        }
    }

    /// Serves `service` under `name`.
    #[must_use]
    pub fn mount(mut self, name: &str, service: RpcService) -> Self {
        self.services.insert(name.to_owned(), service);
        self
    }

    /// Sets the connection limit, which applies separately to clients and to nodes. The default is
    /// [`MAX_CONNECTIONS`].
    #[must_use]
    pub fn max_connections(mut self, limit: usize) -> Self {
        self.max_connections = limit;
        self
    }

    /// Counts the frames of clients, and all unwritten replies, in `budget`.
    #[must_use]
    pub fn budget(self, budget: MessageBudget) -> Self {
        Self { budget, ..self }
    }

    /// Returns the connection statistics.
    #[must_use]
    pub fn counters(&self) -> Arc<Counters> {
        Arc::clone(&self.counters)
    }

    /// Serves connections from `listener` until the returned node is shut down or dropped.
    #[must_use]
    pub fn start(self, mut listener: Box<dyn Listener>) -> RunningNode {
        let mut running = RunningNode::new(listener.addr(), self.identity.clone(), self.counters());
        let token = running.tasks.token.clone();
        running.tasks.spawn_uncancelled(Box::pin(async move {
            let server = Arc::new(self);
            let mut tasks = JoinSet::new();
            token.run_until_cancelled(accept_loop(&server, &mut *listener, &mut tasks)).await;

            // Refuse new connections first, then close the existing ones.
            drop(listener);
            tasks.shutdown().await;
            Ok(())
        }));
        running
    }
}

/// Accepts connections forever, and serves each in a task of its own in `tasks`.
async fn accept_loop(server: &Arc<Server>, listener: &mut dyn Listener, tasks: &mut JoinSet<()>) {
    let counters = &server.counters;
    let mut backoff = MIN_ACCEPT_BACKOFF;
    let admission = Arc::new(Admission::new(server.max_connections, server.counters()));
    let mut idle_checks = interval(IDLE_TIMEOUT / 10);

    loop {
        let accepted = tokio::select! {
            // An evicted connection keeps its file descriptor until its task has ended.
            accepted = listener.accept(), if tasks.len() <= admission.capacity() => accepted,
            _ = idle_checks.tick() => {
                admission.close_idle_clients();
                continue;
            }
            Some(joined) = tasks.join_next() => {
                if joined.is_err_and(|error| error.is_panic()) {
                    Counters::increment(&counters.panics);
                }
                continue;
            }
        };

        match accepted {
            Ok(stream) => {
                backoff = MIN_ACCEPT_BACKOFF;
                if admission.is_full(Pool::Handshakes) {
                    sleep(HANDSHAKE_GRACE).await;
                }

                let (task, registration) = AbortHandle::new_pair();
                let serve = serve_connection(Arc::clone(server), stream, admission.admit(task));
                tasks.spawn(Abortable::new(serve, registration).map(drop));
            }
            Err(error) => {
                Counters::increment(&counters.accept_errors);
                backoff = on_accept_error(&error, backoff).await;
            }
        }
    }
}

/// Sleeps if a resource is exhausted, and returns the next backoff. Other errors affect only one
/// connection.
async fn on_accept_error(error: &io::Error, backoff: Duration) -> Duration {
    /// `EMFILE`, `ENFILE` and `ENOMEM`.
    const EXHAUSTED: [i32; 3] = [24, 23, 12];
    let is_exhausted = error.raw_os_error().is_some_and(|code| EXHAUSTED.contains(&code));
    if !is_exhausted {
        // A listener that keeps failing must not starve the other tasks.
        tokio::task::yield_now().await;
        return MIN_ACCEPT_BACKOFF;
    }

    tracing::warn!(%error, ?backoff, "cannot accept connections");
    sleep(backoff).await;
    (backoff * 2).min(MAX_ACCEPT_BACKOFF)
}

/// Runs the handshake, serves requests until the connection ends, and counts how it has ended.
async fn serve_connection(server: Arc<Server>, mut stream: Connection, mut permit: Permit) {
    let counters = &server.counters;
    let handshake = server_handshake(&server, &mut stream);
    let (hello, service) = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(Some(accepted))) => accepted,
        Ok(Ok(None)) => {
            Counters::increment(&counters.closed);
            return;
        }
        Ok(Err(error)) => {
            counters.record_handshake_error(&error);
            return;
        }
        Err(_) => {
            Counters::increment(&counters.slow_hello);
            return;
        }
    };

    // Nodes have connections and memory of their own, so that clients cannot crowd them out.
    let (pool, frames) = if hello.node.is_some() {
        (Pool::Nodes, &server.node_frames)
    } else {
        (Pool::Clients, &server.budget)
    };
    permit.move_to(pool);

    // The cluster version can rise while the connection lasts.
    let role = stream.role();
    let caller = || {
        let version = server.identity.version().min(ClusterVersion(hello.versions.newest));
        Caller { node: hello.node, role, version }
    };
    let codec = ServerCodec::new(service.limits.max_frame, service.decode);
    let transport = ServerTransport::new(stream, codec, frames.clone(), server.budget.clone());
    let outcome = serve_requests(service, caller, transport, &permit).await;

    if let Err(error) = &outcome {
        tracing::debug!(node = ?hello.node, service = hello.service, %error, "connection closed");
    }
    counters.record_close(outcome.as_ref());
}

/// Reads the caller's [`Hello`], and accepts or refuses the connection. Returns `None` if the
/// caller asked only for [`handshake::INFO_SERVICE`].
async fn server_handshake(
    server: &Server,
    stream: &mut Connection,
) -> Result<Option<(Hello, RpcService)>, HandshakeError> {
    let result = match handshake::read_hello(stream).await {
        Ok(hello) => {
            let versions = server.identity.versions_for(&hello);
            let role = stream.role();
            server.check_hello(hello, role).await.map(|accepted| (versions, accepted))
        }
        // Health checks connect and close without a handshake, which deserves no warning. TLS logs
        // its own refusals.
        Err(error @ (HandshakeError::Io(_) | HandshakeError::Tls(_))) => return Err(error),
        Err(error @ HandshakeError::VersionMismatch { .. }) => {
            server.log_refusal(None, &error);
            Err(ConnectionRefusal::WrongVersion { expected: handshake::VERSIONS })
        }
        Err(error) => {
            server.log_refusal(None, &error);
            // The magic bytes show the caller that this side does not use TLS.
            if matches!(error, HandshakeError::UnexpectedTls) {
                stream.write_all(&handshake::MAGIC).await?;
                stream.flush().await?;
            }
            return Err(error);
        }
    };

    match result {
        Ok((versions, accepted)) => {
            let services = server.services.keys().cloned().collect();
            let info = NodeInfo { services, versions, ..server.identity.info() };
            handshake::write_reply(stream, Ok(info)).await?;
            Ok(accepted)
        }
        Err(refusal) => {
            handshake::write_reply(stream, Err(refusal.clone())).await?;
            Err(HandshakeError::Refused(refusal))
        }
    }
}

impl Server {
    /// Decides whether to accept a caller with this `hello` and `role`, and logs a refusal. Returns
    /// `None` for [`handshake::INFO_SERVICE`], which needs nothing after the handshake.
    async fn check_hello(
        &self,
        hello: Hello,
        role: Role,
    ) -> Result<Option<(Hello, RpcService)>, ConnectionRefusal> {
        // A caller cannot know that a node is new before it has called, and makes no mistake.
        let is_early = self.identity.cluster().is_none();

        // Services rely on the node id. This comes first, because even a refused node has effects.
        if hello.node.is_some() && role < Role::Node {
            let refusal = ConnectionRefusal::Denied(Denied(Role::Node));
            // No member has the id 0. That caller has taken this node for a new one, as it was a moment ago.
            if !is_early && hello.node != Some(NodeId(0)) {
                self.log_refusal(Some(&hello), &refusal);
            }
            return Err(refusal);
        }
        let expected = self.identity.versions_for(&hello);
        if expected.agree(hello.versions).is_none() {
            let mismatch = HandshakeError::VersionMismatch { versions: hello.versions };
            self.log_refusal(Some(&hello), &mismatch);
            return Err(ConnectionRefusal::WrongVersion { expected });
        }
        if hello.service == handshake::INFO_SERVICE {
            return Ok(None);
        }

        match self.find_service(&hello).await {
            Ok(service) => Ok(Some((hello, service))),
            Err(refusal) => {
                if !(is_early && hello.node.is_none() && refusal == ConnectionRefusal::NotAMember) {
                    self.log_refusal(Some(&hello), &refusal);
                }
                Err(refusal)
            }
        }
    }

    fn log_refusal(&self, hello: Option<&Hello>, reason: &dyn std::error::Error) {
        let Some(count) = self.refusal_warnings.on_event() else { return };
        let caller = hello.and_then(|hello| hello.node).map(display);
        let caller_cluster = hello.and_then(|hello| hello.cluster).map(display);
        let service = hello.map(|hello| hello.service.as_str());
        tracing::warn!(count, caller, caller_cluster, service, %reason, "refused a connection");
    }

    /// Returns the service that `hello` names, if both this node and the service admit the caller.
    async fn find_service(&self, hello: &Hello) -> Result<RpcService, ConnectionRefusal> {
        let service = self.services.get(&hello.service);
        let is_for_peers = service.is_some_and(|service| service.is_for_peers);
        self.identity.check_caller(hello, is_for_peers).await?;
        let service = service.ok_or(ConnectionRefusal::UnknownService)?;
        service.check_admission(hello)?;
        Ok(service.clone())
    }
}

type HandlerFn = dyn Fn(Caller, Incoming) -> Handler + Send + Sync;
type AdmitFn = dyn Fn(&Hello) -> Result<(), ConnectionRefusal> + Send + Sync;

/// A service of a [`Server`]: a request handler, connection limits and an admission check.
#[derive(Clone)]
pub struct RpcService {
    limits: ConnectionLimits,
    decode: Decode,
    handler: Arc<HandlerFn>,
    admit: Arc<AdmitFn>,
    is_for_peers: bool,
}

impl RpcService {
    /// Creates a service from a handler, which receives the caller's node id (`None` for a client)
    /// and the request. Callers of every role may send every request.
    pub fn from_fn<Q, R, F, H>(limits: ConnectionLimits, handle: H) -> Self
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        F: Future<Output = Result<R, ServerError>> + Send + 'static,
        H: Fn(Option<NodeId>, Q) -> F + Send + Sync + 'static,
    {
        Self::with_roles(
            limits,
            |_| Role::Client,
            move |caller, request| handle(caller.node, request),
        )
    }

    /// Like [`from_fn`](Self::from_fn), but a request needs the role that `role_for` returns. Other
    /// callers get [`CallError::Denied`](crate::CallError::Denied).
    pub fn with_roles<Q, R, F, H>(
        limits: ConnectionLimits,
        role_for: fn(&Q) -> Role,
        handle: H,
    ) -> Self
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        F: Future<Output = Result<R, ServerError>> + Send + 'static,
        H: Fn(Caller, Q) -> F + Send + Sync + 'static,
    {
        let handler = Arc::new(move |caller: Caller, request: Incoming| {
            let request = request.downcast();
            match caller.require(role_for(&request)) {
                Ok(()) => Handler::new(handle(caller, request)),
                Err(denied) => deny(denied),
            }
        });
        Self {
            limits,
            decode: Incoming::decode::<Q>,
            handler,
            admit: Arc::new(|_| Ok(())),
            is_for_peers: false,
        }
    }

    /// Creates a service that forwards all requests to a core's inbox.
    pub fn from_inbox<Q, R>(limits: ConnectionLimits, inbox: Inbox<Q, R>) -> Self
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        Self::from_fn(limits, move |peer, request| {
            let inbox = inbox.clone();
            async move { Ok(inbox.request_or_hang(peer, request).await) }
        })
    }

    /// Restricts the service to connections that `admit` accepts.
    #[must_use]
    pub fn admit(
        mut self,
        admit: impl Fn(&Hello) -> Result<(), ConnectionRefusal> + Send + Sync + 'static,
    ) -> Self {
        self.admit = Arc::new(admit);
        self
    }

    /// Restricts the service to nodes. A [founder](Identity::founder) serves it before it has a
    /// cluster id, so the handler must recognize the requests of other groups.
    #[must_use]
    pub fn for_peers(self) -> Self {
        let require_node = |hello: &Hello| match hello.node {
            Some(_) => Ok(()),
            None => Err(ConnectionRefusal::NotAMember),
        };
        Self { is_for_peers: true, ..self.admit(require_node) }
    }

    fn check_admission(&self, hello: &Hello) -> Result<(), ConnectionRefusal> {
        (self.admit)(hello)
    }
}

impl From<Denied> for ServerError {
    fn from(denied: Denied) -> Self {
        Self::new(io::ErrorKind::PermissionDenied, denied.to_message())
    }
}

fn deny(denied: Denied) -> Handler {
    Handler::new(std::future::ready(Err::<(), _>(denied.into())))
}

/// Serves the requests of one connection until it ends.
///
/// Handlers run inside this future rather than in separate tasks, so dropping it cancels them. A
/// panicking handler closes the connection, and its caller fails immediately instead of timing out.
async fn serve_requests(
    service: RpcService,
    caller: impl Fn() -> Caller,
    transport: ServerTransport,
    permit: &Permit,
) -> Result<(), FrameError> {
    let RpcService { limits, handler, .. } = service;
    // tarpc's channel enforces deadlines, cancellation and the limit on requests. Its `execute` is
    // not used, because that passes each reply through another queue.
    let channel = BaseChannel::with_defaults(transport);
    let mut channel = pin!(channel.max_concurrent_requests(limits.max_in_flight));

    let mut handlers = FuturesUnordered::new();
    let mut replies = VecDeque::new();

    let serve = std::future::poll_fn(|cx| {
        loop {
            while let Poll::Ready(Some(finished)) = handlers.poll_next_unpin(cx) {
                // An aborted handler has no reply.
                if let Ok(reply) = finished {
                    replies.push_back(reply);
                }
            }

            while !replies.is_empty() && channel.as_mut().poll_ready(cx)?.is_ready() {
                channel.as_mut().start_send(replies.pop_front().expect("not empty"))?;
            }

            // Write before reading, so that the caller can work on these replies meanwhile.
            let _ = channel.as_mut().poll_flush(cx)?;

            // Stop reading from a caller that does not read its replies.
            let mut started = 0;
            while replies.len() + started < MAX_UNWRITTEN_REPLIES
                && let Poll::Ready(next) = channel.as_mut().poll_next(cx)?
            {
                let Some(TrackedRequest { request, abort_registration, .. }) = next else {
                    return channel.as_mut().poll_flush(cx);
                };
                let reply = handler(caller(), request.message).reply(request.id);
                handlers.push(Abortable::new(reply, abort_registration));
                started += 1;
            }

            // Without a new handler to poll, there is nothing to do until the next wake-up.
            if started == 0 {
                // The channel itself replies to requests beyond the limit.
                let _ = channel.as_mut().poll_flush(cx)?;
                return Poll::Pending;
            }
            permit.on_request();
        }
    });
    serve.await.map_err(into_frame_error)
}

fn into_frame_error(error: ChannelError<FrameError>) -> FrameError {
    let (ChannelError::Read(error)
    | ChannelError::Ready(error)
    | ChannelError::Write(error)
    | ChannelError::Flush(error)
    | ChannelError::Close(error)) = error;
    Arc::into_inner(error).unwrap_or(FrameError::Io(io::ErrorKind::Other.into()))
}
