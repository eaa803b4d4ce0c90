//! One service of a server: how a greeted connection becomes tarpc requests, handlers and answers.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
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
use tokio::time::{Instant, Sleep};
use tokio_util::codec::Framed;

use crate::{
    Connection, Inbox,
    codec::{Decode, FrameError, Handler, Incoming, Outgoing, ServerCodec},
    handshake::{ConnectionRefusal, Hello},
    limits::{
        FLUSH_THRESHOLD, FRAME_TIMEOUT, MAX_CLIENT_FRAME, MAX_CLIENT_IN_FLIGHT, MAX_PEER_FRAME,
        MAX_PEER_IN_FLIGHT, READ_BUFFER_SIZE,
    },
};

/// The limits of one connection to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The maximum frame size in either direction, in bytes.
    pub max_frame: usize,
    /// The maximum number of concurrent requests. The server rejects further requests instead of
    /// queueing them.
    pub max_in_flight: usize,
}

impl ConnectionLimits {
    /// The limits for client connections.
    pub const CLIENT: Self =
        Self { max_frame: MAX_CLIENT_FRAME, max_in_flight: MAX_CLIENT_IN_FLIGHT };

    /// The limits for connections between nodes.
    pub const PEER: Self = Self { max_frame: MAX_PEER_FRAME, max_in_flight: MAX_PEER_IN_FLIGHT };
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

    pub(crate) fn check_admission(&self, hello: &Hello) -> Result<(), ConnectionRefusal> {
        (self.admit)(hello)
    }
}

/// Serves the requests of one connection until it ends.
///
/// Handlers run inside this future rather than in separate tasks, so dropping it cancels them. A
/// panicking handler closes the connection, and its caller fails immediately instead of timing out.
pub(crate) async fn serve_requests(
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
                Poll::Ready(Some(Err(error))) => return Poll::Ready(into_frame_error(error)),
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

fn into_frame_error(error: ChannelError<FrameError>) -> Result<(), FrameError> {
    let (ChannelError::Read(error)
    | ChannelError::Ready(error)
    | ChannelError::Write(error)
    | ChannelError::Flush(error)
    | ChannelError::Close(error)) = error;
    Err(Arc::into_inner(error).unwrap_or(FrameError::Io(std::io::ErrorKind::Other.into())))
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
