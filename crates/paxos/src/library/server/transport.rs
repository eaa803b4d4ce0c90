//! Carries each [`Message`] as an RPC with an empty reply, which reveals a dead connection.
//!
//! A message that does not fit a queue is dropped. The node repeats what is lost.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, stream};
use net::{
    Addr, CallError, ConnectionClass, ConnectionLimits, Identity, Network, PeerTransport,
    PeersConfig, PerClassTransport, Retries, RpcService, RunningNode, Server, TcpNetwork,
    limits::MIN_BACKOFF,
};
use protocol::codec;
use tokio::sync::{
    OwnedSemaphorePermit,
    mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    oneshot,
};

use super::{CLUSTER, QueueBudget, StartError, replacement};
use crate::{Message, NodeId, RequestError};

/// The service name in the handshake.
const SERVICE: &str = "paxos";
/// The time allowed for delivering an urgent message.
const URGENT_TIMEOUT: Duration = Duration::from_secs(1);
/// The time allowed for delivering any other message, before the time for its size is added.
const BULK_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that a message waits for its connection. It exceeds the longest reconnect backoff.
const CONNECT_WAIT: Duration = Duration::from_millis(1500);

/// What the transport passes to the node.
pub(super) enum Incoming {
    Message(Message),
    /// A message for this peer found no connection, or lost it.
    Unreachable(NodeId),
    Replacement(replacement::Request, oneshot::Sender<replacement::Reply>),
}

/// Queues an input for the node. The permit limits that queue.
type Deliver = Arc<dyn Fn(Incoming, OwnedSemaphorePermit) + Send + Sync>;

/// The queue of outgoing messages.
pub(super) struct Outbox {
    queue: UnboundedSender<(Message, OwnedSemaphorePermit)>,
    peers: PerClassTransport<Message, ()>,
    /// The addresses that `peers` has.
    addresses: BTreeMap<NodeId, String>,
    /// One budget for each connection, so that a stuck connection affects no other.
    budgets: BTreeMap<Connection, QueueBudget>,
}

/// Each peer has one connection for urgent messages, and one for the others.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Connection {
    peer: NodeId,
    is_urgent: bool,
}

impl Outbox {
    /// Queues `message` for `address`. Drops it if there is no address, or the queue is full.
    pub(super) fn send(&mut self, address: Option<&str>, message: Message) {
        let Some(address) = address else { return };
        if self.addresses.get(&message.to()).is_none_or(|known| known != address) {
            self.addresses.insert(message.to(), address.to_owned());
            for pool in self.peers.pools() {
                pool.set_addr(message.to(), address.to_owned().into());
            }
        }

        let connection = Connection { peer: message.to(), is_urgent: message.is_urgent() };
        let budget = self.budgets.entry(connection).or_insert_with(QueueBudget::new);
        if let Some(permit) = budget.reserve(size(&message)) {
            _ = self.queue.send((message, permit));
        }
    }
}

/// Listens as node `me`, and passes all that is [`Incoming`] to `deliver`.
pub(super) async fn start(
    me: NodeId,
    listen: &Addr,
    deliver: Deliver,
) -> Result<(RunningNode, Outbox), StartError> {
    let network: Arc<dyn Network> = Arc::new(TcpNetwork);
    let listener = net::listen_when_free(&*network, listen)
        .await
        .map_err(|error| StartError::Listen { address: listen.to_string(), error })?;
    let identity = Identity::fixed(CLUSTER, me);
    let mut running = Server::new(identity.clone())
        .mount_per_class(SERVICE, message_service(Arc::clone(&deliver)))
        .mount(replacement::SERVICE, replacement_service(Arc::clone(&deliver)))
        .start(listener);

    // The outbox learns each address with the first message for it.
    let config = PeersConfig {
        identity,
        service: SERVICE.to_owned(),
        addrs: BTreeMap::new(),
        limits: ConnectionLimits::PEER,
        call_timeout,
        seed: me.0.into(),
    };
    let peers = PerClassTransport::<Message, ()>::new(&network, config, connection_class);
    let (queue, outgoing) = unbounded_channel();
    running.tasks.spawn(send_all(outgoing, peers.clone(), deliver));

    let outbox = Outbox { queue, peers, addresses: BTreeMap::new(), budgets: BTreeMap::new() };
    Ok((running, outbox))
}

/// Returns the service that takes the peers' messages. It drops a message that names another sender
/// than its connection does, or that does not fit the node's queue.
fn message_service(deliver: Deliver) -> RpcService {
    let budget = QueueBudget::new();
    RpcService::from_fn(ConnectionLimits::PEER, move |peer, message: Message| {
        if peer == Some(message.from())
            && let Some(permit) = budget.reserve(size(&message))
        {
            deliver(Incoming::Message(message), permit);
        }
        std::future::ready(Ok(()))
    })
}

/// Returns the service that takes the calls of a replacement. A call that the node drops gets `Busy`.
fn replacement_service(deliver: Deliver) -> RpcService {
    let budget = QueueBudget::new();
    RpcService::from_fn(ConnectionLimits::CLIENT, move |_, request: replacement::Request| {
        let (sender, reply) = oneshot::channel();
        if let Some(permit) = budget.reserve(codec::size(&request) as usize) {
            deliver(Incoming::Replacement(request, sender), permit);
        }
        reply.map(|reply| Ok(reply.unwrap_or(replacement::Reply::NotDone(RequestError::Busy))))
    })
}

/// Sends all queued messages concurrently, and reports each one that finds its peer unreachable.
fn send_all(
    mut queue: UnboundedReceiver<(Message, OwnedSemaphorePermit)>,
    peers: PerClassTransport<Message, ()>,
    deliver: Deliver,
) -> impl Future<Output = ()> {
    let messages = stream::poll_fn(move |cx| queue.poll_recv(cx));
    messages.for_each_concurrent(None, move |(message, permit)| {
        let to = message.to();
        let deliver = Arc::clone(&deliver);
        send(peers.clone(), message).map(move |result| {
            if let Err(CallError::NotConnected(_) | CallError::ConnectionLost) = result {
                deliver(Incoming::Unreachable(to), permit);
            }
        })
    })
}

/// Sends one message. After a peer's restart, the first call fails and only reopens the connection.
/// Messages that are not urgent are retried here, because the node would repeat them only after
/// half a second or more.
async fn send(peers: PerClassTransport<Message, ()>, message: Message) -> Result<(), CallError> {
    let retries = Retries::new(CONNECT_WAIT);
    loop {
        let result = peers.call(message.to(), message.clone()).await;
        let can_retry = matches!(result, Err(CallError::NotConnected(_))) && !message.is_urgent();
        if !can_retry || !retries.back_off(MIN_BACKOFF).await {
            return result;
        }
    }
}

fn connection_class(message: &Message) -> ConnectionClass {
    if message.is_urgent() { ConnectionClass::Control } else { ConnectionClass::Bulk }
}

fn call_timeout(message: &Message) -> Duration {
    let base = if message.is_urgent() { URGENT_TIMEOUT } else { BULK_TIMEOUT };
    net::attempt_timeout(base, size(message), 0)
}

fn size(message: &Message) -> usize {
    codec::size(message) as usize
}
