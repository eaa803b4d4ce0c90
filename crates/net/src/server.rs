//! The RPC server: accepts connections, runs the handshake and dispatches requests to services.

use std::{
    collections::BTreeMap,
    io,
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{
    Sink, Stream, StreamExt,
    stream::{FusedStream, FuturesUnordered},
};
use protocol::NodeId;
use serde::{Serialize, de::DeserializeOwned};
use tarpc::{
    ChannelError, ClientMessage, Response, ServerError,
    server::{self, BaseChannel, Channel},
};
use tokio::{
    task::JoinSet,
    time::{Instant, Sleep, timeout},
};
use tokio_util::codec::Framed;

use crate::{
    Connection, ConnectionLimits, Counters, Inbox, Listener, RunningNode,
    codec::{Decode, FrameError, Handler, Incoming, Outgoing, ServerCodec},
    handshake::{self, ConnectionRefusal, HandshakeError, Hello},
    limits::{
        FLUSH_THRESHOLD, FRAME_TIMEOUT, HANDSHAKE_TIMEOUT, MAX_ACCEPT_BACKOFF, MAX_CONNECTIONS,
        MAX_EXCESS_CONNECTIONS, MIN_ACCEPT_BACKOFF, READ_BUFFER_SIZE,
    },
};

/// A set of named services that share a listener.
pub struct Server {
    cluster: u64,
    me: NodeId,
    max_connections: usize,
    services: BTreeMap<String, RpcService>,
    counters: Arc<Counters>,
}

impl Server {
    /// Creates a server without services for node `me` of `cluster`.
    #[must_use]
    pub fn new(cluster: u64, me: NodeId) -> Self {
        Self {
            cluster,
            me,
            max_connections: MAX_CONNECTIONS,
            services: BTreeMap::new(),
            counters: Arc::new(Counters::default()),
        }
    }

    /// Serves `service` under `name`.
    #[must_use]
    pub fn mount(mut self, name: &str, service: RpcService) -> Self {
        self.services.insert(name.to_owned(), service);
        self
    }

    /// Sets the connection limit. The default is [`MAX_CONNECTIONS`].
    #[must_use]
    pub fn max_connections(mut self, limit: usize) -> Self {
        self.max_connections = limit;
        self
    }

    /// Returns the connection statistics.
    #[must_use]
    pub fn counters(&self) -> Arc<Counters> {
        Arc::clone(&self.counters)
    }

    /// Serves connections from `listener` until the returned node is shut down or dropped.
    #[must_use]
    pub fn start(self, mut listener: Box<dyn Listener>) -> RunningNode {
        let mut running = RunningNode::new(listener.addr(), self.counters());
        let token = running.tasks.token.clone();
        running.tasks.spawn_uncancelled(Box::pin(async move {
            let (server, mut tasks) = (Arc::new(self), JoinSet::new());
            token.run_until_cancelled(accept_loop(&server, &mut *listener, &mut tasks)).await;
            // Refuse new connections first, then close the existing ones.
            drop(listener);
            tasks.shutdown().await;
            Ok(())
        }));
        running
    }
}

async fn accept_loop(server: &Arc<Server>, listener: &mut dyn Listener, tasks: &mut JoinSet<()>) {
    let counters = &server.counters;
    let mut backoff = MIN_ACCEPT_BACKOFF;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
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
                Counters::increment(&counters.accepted);
                if tasks.len() < server.max_connections + MAX_EXCESS_CONNECTIONS {
                    tasks.spawn(serve_connection(Arc::clone(server), stream));
                } else {
                    Counters::increment(&counters.dropped);
                }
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
    tokio::time::sleep(backoff).await;
    (backoff * 2).min(MAX_ACCEPT_BACKOFF)
}

/// Counts a connection as open until it is dropped.
struct OpenGuard<'a>(&'a Counters);

impl Drop for OpenGuard<'_> {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Relaxed);
    }
}

async fn serve_connection(server: Arc<Server>, mut stream: Connection) {
    let counters = &server.counters;
    let is_within_limit = counters.open.fetch_add(1, Relaxed) < server.max_connections as u64;
    let _open = OpenGuard(counters);
    let handshake = server_handshake(&server, is_within_limit, &mut stream);
    let (hello, service) = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(accepted)) => accepted,
        Ok(Err(error)) => return counters.record_handshake_error(&error),
        Err(_) => return Counters::increment(&counters.slow_hello),
    };
    let outcome = serve_requests(service, hello.node, stream).await;
    if let Err(error) = &outcome {
        tracing::debug!(node = ?hello.node, service = hello.service, %error, "connection closed");
    }
    counters.record_close(outcome.as_ref());
}

async fn server_handshake(
    server: &Server,
    is_within_limit: bool,
    stream: &mut Connection,
) -> Result<(Hello, RpcService), HandshakeError> {
    let received = handshake::read_hello(stream).await;
    let result = match received {
        // An excess connection is refused only after its `Hello` has been read.
        _ if !is_within_limit => Err(ConnectionRefusal::TooManyConnections),
        Ok(hello) => server.find_service(&hello).map(|service| (hello, service)),
        Err(HandshakeError::VersionMismatch { .. }) => {
            Err(ConnectionRefusal::WrongVersion { expected: handshake::VERSION })
        }
        Err(error) => return Err(error),
    };
    match result {
        Ok(accepted) => {
            handshake::write_reply(stream, Ok(server.me)).await?;
            Ok(accepted)
        }
        Err(refusal) => {
            handshake::write_reply(stream, Err(refusal.clone())).await?;
            Err(HandshakeError::Refused(refusal))
        }
    }
}

impl Server {
    fn find_service(&self, hello: &Hello) -> Result<RpcService, ConnectionRefusal> {
        if hello.cluster != self.cluster {
            return Err(ConnectionRefusal::WrongCluster { expected: self.cluster });
        }
        let service = self.services.get(&hello.service).ok_or(ConnectionRefusal::UnknownService)?;
        service.check_admission(hello)?;
        Ok(service.clone())
    }
}

type HandlerFn = dyn Fn(Option<NodeId>, Incoming) -> Handler + Send + Sync;
type AdmitFn = dyn Fn(&Hello) -> Result<(), ConnectionRefusal> + Send + Sync;

/// A service of a [`Server`]: a request handler, connection limits and an admission check.
#[derive(Clone)]
pub struct RpcService {
    limits: ConnectionLimits,
    decode: Decode,
    handler: Arc<HandlerFn>,
    admit: Arc<AdmitFn>,
}

impl RpcService {
    /// Creates a service from a handler, which receives the caller's node id (`None` for a client)
    /// and the request.
    pub fn from_fn<Q, R, F, H>(limits: ConnectionLimits, handle: H) -> Self
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        F: Future<Output = Result<R, ServerError>> + Send + 'static,
        H: Fn(Option<NodeId>, Q) -> F + Send + Sync + 'static,
    {
        let handler =
            Arc::new(move |peer, request: Incoming| Handler::new(handle(peer, request.downcast())));
        Self { limits, decode: Incoming::decode::<Q>, handler, admit: Arc::new(|_| Ok(())) }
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

    /// Restricts the service to these nodes.
    #[must_use]
    pub fn members(self, members: impl IntoIterator<Item = NodeId>) -> Self {
        let members: std::collections::BTreeSet<NodeId> = members.into_iter().collect();
        self.admit(move |hello| match hello.node {
            Some(node) if members.contains(&node) => Ok(()),
            _ => Err(ConnectionRefusal::NotAMember),
        })
    }

    fn check_admission(&self, hello: &Hello) -> Result<(), ConnectionRefusal> {
        (self.admit)(hello)
    }
}

/// Serves the requests of one connection until it ends.
///
/// Handlers run inside this future rather than in separate tasks, so dropping it cancels them. A
/// panicking handler closes the connection, and its caller fails immediately instead of timing out.
async fn serve_requests(
    service: RpcService,
    peer: Option<NodeId>,
    stream: Connection,
) -> Result<(), FrameError> {
    let RpcService { limits, decode, handler, .. } = service;
    let handler = |_, request| handler(peer, request).reply();
    // One buffer slot per request, so that a finished handler never waits to queue its reply.
    let config = server::Config { pending_response_buffer: limits.max_in_flight };
    let channel = BaseChannel::new(config, ServerTransport::new(stream, limits.max_frame, decode));
    let mut requests = pin!(channel.max_concurrent_requests(limits.max_in_flight).requests());
    let mut handlers = FuturesUnordered::new();
    std::future::poll_fn(|cx| {
        // Poll the existing handlers first, so that their replies share one write.
        poll_all(&mut handlers, cx);
        loop {
            match requests.as_mut().poll_next(cx) {
                Poll::Ready(Some(Ok(request))) => {
                    handlers.push(request.execute(server::serve(&handler)));
                }
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Err(into_frame_error(error))),
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Pending => break,
            }
        }
        // Start the new handlers. One that finishes immediately wakes this task to send its reply.
        poll_all(&mut handlers, cx);
        Poll::Pending
    })
    .await
}

fn poll_all<F: Future<Output = ()>>(handlers: &mut FuturesUnordered<F>, cx: &mut Context<'_>) {
    while !handlers.is_terminated() {
        match handlers.poll_next_unpin(cx) {
            Poll::Ready(Some(())) => {}
            Poll::Ready(None) | Poll::Pending => break,
        }
    }
}

fn into_frame_error(error: ChannelError<FrameError>) -> FrameError {
    let (ChannelError::Read(error)
    | ChannelError::Ready(error)
    | ChannelError::Write(error)
    | ChannelError::Flush(error)
    | ChannelError::Close(error)) = error;
    Arc::into_inner(error).unwrap_or(FrameError::Io(io::ErrorKind::Other.into()))
}

/// A server's end of a connection, with a limit on the time a frame may take to arrive.
struct ServerTransport {
    framed: Framed<Connection, ServerCodec>,
    /// The time at which the incomplete frame in the read buffer was first seen.
    frame_start: Option<Instant>,
    /// Not reset for each frame, because most reads on a busy connection end inside a frame.
    timer: Option<Pin<Box<Sleep>>>,
}

impl ServerTransport {
    fn new(stream: Connection, limit: usize, decode: Decode) -> Self {
        let mut framed =
            Framed::with_capacity(stream, ServerCodec::new(limit, decode), READ_BUFFER_SIZE);
        framed.set_backpressure_boundary(FLUSH_THRESHOLD);
        Self { framed, frame_start: None, timer: None }
    }

    /// Becomes ready when the incomplete frame has exceeded [`FRAME_TIMEOUT`].
    fn poll_frame_timeout(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.framed.read_buffer().is_empty() {
            self.frame_start = None;
            return Poll::Pending;
        }
        let due = *self.frame_start.get_or_insert_with(Instant::now) + FRAME_TIMEOUT;
        loop {
            let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(due)));
            if timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            if Instant::now() >= due {
                return Poll::Ready(());
            }
            // The timer was set for an earlier frame.
            self.timer = None;
        }
    }
}

impl Stream for ServerTransport {
    type Item = Result<ClientMessage<Incoming>, FrameError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.framed.poll_next_unpin(cx) {
            Poll::Ready(item) => {
                self.frame_start = None;
                Poll::Ready(item)
            }
            Poll::Pending => self.poll_frame_timeout(cx).map(|()| Some(Err(FrameError::TimedOut))),
        }
    }
}

impl Sink<Response<Outgoing>> for ServerTransport {
    type Error = FrameError;

    fn poll_ready(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        Pin::new(&mut self.framed).poll_ready(cx)
    }

    fn start_send(
        mut self: Pin<&mut Self>,
        response: Response<Outgoing>,
    ) -> Result<(), FrameError> {
        Pin::new(&mut self.framed).start_send(response)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        Pin::new(&mut self.framed).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        Pin::new(&mut self.framed).poll_close(cx)
    }
}
