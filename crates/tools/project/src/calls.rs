//! Calls between hosts: typed requests and replies, over one tarpc service of [`net`].
//!
//! A request travels as bytes, together with the name of its type. The server puts it into the queue of
//! that type, from which the design takes it.

use std::{
    any::type_name,
    collections::BTreeMap,
    fmt::{self, Debug, Write},
    io,
    marker::PhantomData,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::Context;
use bytes::Bytes;
use net::{
    ConnectionLimits, Identity, PeerTransport, Peers, PeersConfig, RpcService, RunningNode, Server,
};
use protocol::{ClusterId, NodeId, codec};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until, timeout},
};

use crate::{
    Machine,
    machine::{CALL_EVENTS, Envelope, NoReply, Port, Transport, name},
};

/// The longest time for which a call waits for its reply: one second.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time that a failed call takes.
const MIN_FAILURE_TIME: Duration = Duration::from_millis(20);
/// The largest encoded request, reply or record, in bytes.
const MAX_ENCODED_BYTES: u64 = 4 << 20;
/// The number of requests of one type that can wait at a server. Further ones get no reply.
const MAX_QUEUED_REQUESTS: usize = 1024;
/// The longest description of a request or a reply in a trace, in bytes.
const MAX_SUMMARY_BYTES: usize = 240;

/// The name of the tarpc service.
const SERVICE: &str = "calls";
/// All hosts of a project belong to one cluster.
const CLUSTER: ClusterId = ClusterId(1);

/// A message that one host sends to another, and the type of its reply.
///
/// A failed verdict shows both in their `Debug` form. They are encoded with bincode, so avoid serde's
/// attributes `untagged`, `flatten` and `skip_serializing_if`.
pub trait Request: Serialize + DeserializeOwned + Debug + Send + 'static {
    /// The type of the reply.
    type Reply: Serialize + DeserializeOwned + Debug + Send + 'static;
}

/// Encodes a value, such as a command for Paxos.
///
/// # Panics
///
/// If the result would exceed 4 MiB.
#[must_use]
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    codec::encode(value, MAX_ENCODED_BYTES).unwrap_or_else(|error| {
        panic!("cannot encode a `{}` in at most 4 MiB: {error}", type_name::<T>())
    })
}

/// Decodes what [`encode`] has returned.
///
/// # Errors
///
/// If the bytes are not those of a `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> anyhow::Result<T> {
    let value = codec::decode(bytes, MAX_ENCODED_BYTES);
    value.with_context(|| format!("these bytes are no encoded `{}`", type_name::<T>()))
}

/// The requests of one type that arrive at a server, from [`Host::serve`](crate::Host::serve).
///
/// Up to 1,024 requests wait here, even after their callers have given up. Further ones get no reply.
pub struct Requests<Q> {
    queue: mpsc::Receiver<Arrival>,
    request: PhantomData<fn() -> Q>,
}

impl<Q: Request> Requests<Q> {
    /// Waits for the next request. This can be a branch of `tokio::select!`, and then loses no request.
    pub async fn next(&mut self) -> (Q, Responder<Q>) {
        let Some((request, mut responder)) = self.next_quietly().await else {
            // The machine is shutting down.
            return std::future::pending().await;
        };

        responder.request = summarize(&request);
        let Responder { caller, request: summary, .. } = &responder;
        let caller = name(*caller);
        tracing::debug!(target: CALL_EVENTS, request = summary, "gets from {caller}: {summary}");
        (request, responder)
    }

    /// Like [`next`](Self::next), without a line in the trace. Returns `None` if no request can come.
    pub(crate) async fn next_quietly(&mut self) -> Option<(Q, Responder<Q>)> {
        let Arrival { caller, body, reply } = self.queue.recv().await?;
        let request = decode(&body).expect("a request survives its encoding");
        let responder = Responder { caller, request: String::new(), reply, kind: PhantomData };
        Some((request, responder))
    }
}

/// The means to reply to one request, now or later. Dropping it gives the caller [`NoReply`].
pub struct Responder<Q> {
    caller: NodeId,
    /// The description of the request.
    request: String,
    reply: oneshot::Sender<Bytes>,
    kind: PhantomData<fn(Q)>,
}

impl<Q: Request> Responder<Q> {
    /// Sends the reply. It has no effect if the caller has given up.
    ///
    /// # Panics
    ///
    /// If the encoded reply exceeds 4 MiB.
    pub fn reply(self, reply: Q::Reply) {
        let caller = name(self.caller);
        let summary = summarize(&reply);
        tracing::debug!(target: CALL_EVENTS, request = self.request, "answers {caller}: {summary}");
        let _ = self.reply.send(encode(&reply).into());
    }
}

impl<Q> Debug for Responder<Q> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Responder({})", name(self.caller))
    }
}

/// A request that waits in its queue.
struct Arrival {
    caller: NodeId,
    body: Bytes,
    reply: oneshot::Sender<Bytes>,
}

/// The queue of each type of request that a server serves, by the name of the type.
#[derive(Clone, Default)]
pub(crate) struct Queues(Arc<Mutex<BTreeMap<&'static str, mpsc::Sender<Arrival>>>>);

impl Queues {
    pub(crate) fn open<Q>(&self) -> Requests<Q> {
        let (sender, queue) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let previous = self.0.lock().unwrap().insert(type_name::<Q>(), sender);
        assert!(
            previous.is_none_or(|sender| sender.is_closed()),
            "this server already serves `{}`: call `serve` once, and keep its result",
            type_name::<Q>()
        );
        Requests { queue, request: PhantomData }
    }

    /// Listens for the calls to the server `me`, until the result is dropped.
    pub(crate) async fn listen(self, me: NodeId, machine: &dyn Machine) -> io::Result<RunningNode> {
        let service = RpcService::from_fn(ConnectionLimits::PEER, move |caller, envelope| {
            let reply = self.push(caller.unwrap_or(NodeId(0)), envelope);
            async move { Ok(reply.await.ok()) }
        });

        let listener = machine.network().listen(&machine.addr(me, Port::Calls)).await?;
        Ok(Server::new(Identity::fixed(CLUSTER, me)).mount(SERVICE, service).start(listener))
    }

    /// Queues a request. The returned channel is closed if the request gets no reply.
    fn push(&self, caller: NodeId, envelope: Envelope) -> oneshot::Receiver<Bytes> {
        let Envelope { type_name, body, .. } = envelope;
        let (reply, receiver) = oneshot::channel();
        let queues = self.0.lock().unwrap();
        let queue = queues.get(type_name.as_str());

        let reason = match queue.map(|queue| queue.try_send(Arrival { caller, body, reply })) {
            Some(Ok(())) => return receiver,
            Some(Err(mpsc::error::TrySendError::Full(_))) => "its queue is full",
            Some(Err(mpsc::error::TrySendError::Closed(_))) | None => "it does not serve that type",
        };
        let caller = name(caller);
        tracing::debug!(target: CALL_EVENTS, "drops a `{type_name}` from {caller}: {reason}");
        receiver
    }
}

/// Returns the transport from the machine `me` to the `servers`. It connects on first use.
pub(crate) fn connect(
    me: NodeId,
    machine: &dyn Machine,
    servers: &[NodeId],
    seed: u64,
) -> Transport {
    let config = PeersConfig {
        identity: Identity::fixed(CLUSTER, me),
        service: SERVICE.to_owned(),
        addrs: servers.iter().map(|&node| (node, machine.addr(node, Port::Calls))).collect(),
        limits: ConnectionLimits::PEER,
        call_timeout: |_| CALL_TIMEOUT,
        seed,
    };
    let peers = Peers::<Envelope, Option<Bytes>>::new(machine.network(), config);

    Arc::new(move |to, envelope| {
        assert!(peers.peer(to).is_some(), "only servers can be called, and {to} is none");
        let reply = peers.call(to, envelope);
        Box::pin(async { reply.await.ok().flatten().ok_or(NoReply) })
    })
}

/// Puts a request into an envelope that has no summary.
pub(crate) fn seal<Q: Request>(request: &Q) -> Envelope {
    let body = encode(request).into();
    Envelope { type_name: type_name::<Q>().to_owned(), body, summary: String::new() }
}

/// Implements [`Host::call`](crate::Host::call).
pub(crate) fn call<Q: Request>(
    transport: Transport,
    to: NodeId,
    request: &Q,
) -> impl Future<Output = Result<Q::Reply, NoReply>> + Send + use<Q> {
    let summary = summarize(request);
    let envelope = Envelope { summary: summary.clone(), ..seal(request) };

    async move {
        let start = Instant::now();
        if let Ok(Ok(reply)) = timeout(CALL_TIMEOUT, transport(to, envelope)).await {
            return Ok(decode(&reply).expect("a reply survives its encoding"));
        }

        sleep_until(start + MIN_FAILURE_TIME).await;
        let to = name(to);
        tracing::debug!(target: CALL_EVENTS, request = summary, "has no reply from {to}: {summary}");
        Err(NoReply)
    }
}

/// Returns the beginning of a value's `Debug` form. The rest is not formatted, so a large value is cheap.
fn summarize(value: &dyn Debug) -> String {
    struct Summary(String);

    impl Write for Summary {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            let room = MAX_SUMMARY_BYTES - self.0.len();
            self.0.push_str(&text[..text.floor_char_boundary(room)]);
            if text.len() > room { Err(fmt::Error) } else { Ok(()) }
        }
    }

    let mut summary = Summary(String::new());
    if write!(summary, "{value:?}").is_err() {
        summary.0.push('…');
    }
    summary.0
}
