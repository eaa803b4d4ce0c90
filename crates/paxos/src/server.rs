//! Runs a [`Node`] for a tokio program: on its own thread, and connected to its peers over TCP.
//!
//! [`start`] returns a [`Handle`], which takes requests, and the node's [`Events`]. See
//! `examples/async.rs` for a complete program.
//!
//! ```
//! use paxos::{Config, Event, MemoryStorage, NodeId, server};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let id = NodeId(1);
//! let (config, addresses) = (Config::new(id, [id]), [(id, "127.0.0.1:0")]);
//! let (handle, mut events) = server::start(config, addresses, MemoryStorage::default(), 0).await?;
//! handle.propose("hello", "my client")?;
//! while let Some(event) = events.recv().await? {
//! #   assert!(!matches!(event, Event::Failed { .. }), "{event:?}");
//!     if let Event::Committed { command, client, .. } = event {
//!         assert_eq!((&command[..], client), (&b"hello"[..], Some("my client")));
//!         handle.stop();
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Limits
//!
//! - The node does not wait for a program that reads its events slowly, so it keeps voting and
//!   leading. New requests get [`Refused::Busy`] instead. On a follower, unread commands stay in
//!   memory, like the whole log up to the next [`compact`](Handle::compact).
//! - The connections run on the caller's runtime, so its threads must not block for long.
//! - The network must be trusted: peers are not authenticated, and nothing is encrypted.

mod transport;

use std::{
    collections::BTreeMap,
    fmt,
    io::{self, Read},
    panic::resume_unwind,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
        mpsc::{Receiver, Sender, channel},
    },
    thread::{self, JoinHandle},
};

use net::{Addr, RunningNode, limits::MAX_REQUEST_BATCH};
use tokio::sync::{
    OwnedSemaphorePermit, Semaphore,
    mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    watch,
};

use self::transport::Outbox;
use crate::{Config, Error, Event, Message, Node, NodeId, NodeStatus, Storage};

/// The maximum number of requests whose event the program has not read yet.
pub const MAX_PENDING_REQUESTS: usize = 16_384;

/// The maximum total size of the requests whose event the program has not read yet, in bytes.
/// Each request counts as at least 2 KiB.
pub const MAX_PENDING_BYTES: usize = 32 << 20;

/// The capacity of the channel of events. Further events wait in the node.
const MAX_UNREAD_EVENTS: usize = 4096;

/// The reason why a server did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// [`Node::open`] failed.
    #[error(transparent)]
    Open(#[from] Error),
    /// The addresses do not include this member.
    #[error("{0} has no address: give one for each member")]
    NoAddress(NodeId),
    /// The node's own address is invalid or in use.
    #[error("cannot listen on {0} ({1}): free the port, or choose another address")]
    Listen(String, io::Error),
}

/// Opens a node as [`Node::open`] does, and runs it until [`Handle::stop`] is called or its
/// [`Events`] are dropped.
///
/// `addresses` holds the `host:port` of each member. The node listens on its own entry, which may
/// differ from the one that its peers have, as with `0.0.0.0:7101`.
///
/// # Errors
///
/// If the node cannot be opened, or an address is missing or unavailable.
pub async fn start<C: Send + 'static>(
    config: Config,
    addresses: impl IntoIterator<Item = (NodeId, impl ToString)>,
    storage: impl Storage + Send + 'static,
    applied: u64,
) -> Result<(Handle<C>, Events<C>), StartError> {
    let addrs: BTreeMap<NodeId, Addr> =
        addresses.into_iter().map(|(id, addr)| (id, addr.to_string().into())).collect();
    config.validate().map_err(Error::Config)?;
    if let Some(member) = config.members.iter().find(|member| !addrs.contains_key(member)) {
        return Err(StartError::NoAddress(*member));
    }
    let me = config.me;
    let (inbox, inputs) = channel();
    let peer_inbox = inbox.clone();
    let deliver = move |message, permit| _ = peer_inbox.send(Input::Peer(message, permit));
    let (network, outbox) = transport::start(me, addrs, Box::new(deliver)).await?;

    let opened = tokio::task::spawn_blocking(move || Node::open(config, storage, applied)).await;
    let node = match opened.unwrap_or_else(|error| resume_unwind(error.into_panic())) {
        Ok(node) => node,
        Err(error) => {
            _ = network.shutdown().await;
            return Err(error.into());
        }
    };
    let (status_sender, status) = watch::channel(node.status());
    let (events, receiver) = unbounded_channel();
    let unread = Arc::new(AtomicUsize::new(0));
    let driver =
        Driver { node, inputs, outbox, status: status_sender, unread: Arc::clone(&unread), events };
    let thread = thread::Builder::new().name(format!("paxos-{me}")).spawn(|| driver.run());
    let thread = thread.expect("the system can start a thread");
    let handle = Handle { inbox: inbox.clone(), budget: Budget::new(), status };
    Ok((handle, Events { receiver, unread, inbox, network: Some(network), thread: Some(thread) }))
}

/// A request that a [`Handle`] did not take. It was not applied, and no event follows.
#[derive(PartialEq, Eq, thiserror::Error)]
pub enum Refused<C> {
    /// [`MAX_PENDING_REQUESTS`] or [`MAX_PENDING_BYTES`] is reached. Contains the client.
    #[error("not applied: too many requests are pending; retry later")]
    Busy(C),
    /// The node has stopped. Contains the client.
    #[error("not applied: the node has stopped; retry at another node")]
    Stopped(C),
}

impl<C> fmt::Debug for Refused<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self, Self::Busy(_)) { "Busy(..)" } else { "Stopped(..)" })
    }
}

/// Calls a running node from any thread or task. No method waits, and clones are cheap.
pub struct Handle<C> {
    inbox: Sender<Input<C>>,
    budget: Budget,
    status: watch::Receiver<NodeStatus>,
}

impl<C> Clone for Handle<C> {
    fn clone(&self) -> Self {
        Self { inbox: self.inbox.clone(), budget: self.budget.clone(), status: self.status.clone() }
    }
}

impl<C> Handle<C> {
    /// Calls [`Node::propose`]. `client` comes back in one event, unless the node stops first.
    ///
    /// # Errors
    ///
    /// If too many requests are pending, or the node has stopped.
    pub fn propose(&self, command: impl Into<Vec<u8>>, client: C) -> Result<(), Refused<C>> {
        self.request(Some(command.into()), client)
    }

    /// Calls [`Node::read`]. `client` comes back in one event, unless the node stops first.
    ///
    /// # Errors
    ///
    /// If too many requests are pending, or the node has stopped.
    pub fn read(&self, client: C) -> Result<(), Refused<C>> {
        self.request(None, client)
    }

    /// Calls [`Node::compact`].
    pub fn compact(&self, index: u64) {
        _ = self.inbox.send(Input::Compact(index));
    }

    /// Calls [`Node::send_snapshot`]. The node's thread reads `data`.
    pub fn send_snapshot(&self, to: NodeId, index: u64, data: impl Read + Send + 'static) {
        _ = self.inbox.send(Input::SendSnapshot(to, index, Box::new(data)));
    }

    /// Calls [`Node::snapshot_installed`].
    pub fn snapshot_installed(&self, index: u64) {
        _ = self.inbox.send(Input::SnapshotInstalled(index));
    }

    /// Calls [`Node::transfer_leadership`].
    pub fn transfer_leadership(&self, to: NodeId) {
        _ = self.inbox.send(Input::TransferLeadership(to));
    }

    /// Returns [`Node::status`] as of the end of the node's last turn. Its `applied` includes
    /// commands that still wait in [`Events`], so do not pass it to [`compact`](Self::compact).
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        self.status.borrow().clone()
    }

    /// Returns [`Node::leader`] as of the end of the node's last turn.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.status.borrow().consensus.leader
    }

    /// Tells the node to stop. It drops the clients of unfinished requests, whose outcome is
    /// unknown. [`Events::recv`] reports when it has stopped.
    pub fn stop(&self) {
        _ = self.inbox.send(Input::Stop);
    }

    fn request(&self, command: Option<Vec<u8>>, client: C) -> Result<(), Refused<C>> {
        let Some(permit) = self.budget.reserve(command.as_ref().map_or(0, Vec::len)) else {
            return Err(Refused::Busy(client));
        };
        self.inbox.send(Input::Request(command, (client, permit))).map_err(|error| match error.0 {
            Input::Request(_, (client, _)) => Refused::Stopped(client),
            _ => unreachable!("`send` returns the input that it was given"),
        })
    }
}

/// The events of a running node, except for [`Event::Send`]. Dropping this stops the node.
pub struct Events<C> {
    receiver: UnboundedReceiver<Event<Pending<C>>>,
    /// The total [`weight`] of the events in the channel.
    unread: Arc<AtomicUsize>,
    inbox: Sender<Input<C>>,
    network: Option<RunningNode>,
    thread: Option<JoinHandle<Result<(), Error>>>,
}

impl<C> Events<C> {
    /// Waits for the next event. Returns `None` once the node has stopped and has released its
    /// storage and its port. Cancel safe: dropping the future loses no event.
    ///
    /// # Errors
    ///
    /// If [`Node::poll`] failed. The node has then stopped.
    ///
    /// # Panics
    ///
    /// If the node panicked, for example in [`Node::compact`].
    pub async fn recv(&mut self) -> Result<Option<Event<C>>, Error> {
        if let Some(event) = self.receiver.recv().await {
            let before = self.unread.fetch_sub(weight(&event), SeqCst);
            if before >= MAX_UNREAD_EVENTS && before - weight(&event) < MAX_UNREAD_EVENTS {
                _ = self.inbox.send(Input::Wake);
            }
            return Ok(Some(release_permit(event)));
        }
        if let Some(network) = self.network.take() {
            _ = network.shutdown().await;
        }
        if let Some(thread) = self.thread.take() {
            // This does not wait long: closing the channel is the thread's last step.
            thread.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        }
        Ok(None)
    }
}

impl<C> Drop for Events<C> {
    fn drop(&mut self) {
        _ = self.inbox.send(Input::Stop);
    }
}

/// Returns how much of the channel `event` fills. A snapshot chunk fills all of it, so that a
/// snapshot arrives no faster than the program reads it.
fn weight<C>(event: &Event<C>) -> usize {
    if matches!(event, Event::SnapshotChunk(_)) { MAX_UNREAD_EVENTS } else { 1 }
}

fn release_permit<C>(event: Event<Pending<C>>) -> Event<C> {
    match event {
        Event::Committed { index, command, client } => {
            Event::Committed { index, command, client: client.map(|(client, _)| client) }
        }
        Event::ReadReady { client: (client, _) } => Event::ReadReady { client },
        Event::Failed { client: (client, _), error } => Event::Failed { client, error },
        Event::Send(message) => Event::Send(message),
        Event::LeaderChanged { leader } => Event::LeaderChanged { leader },
        Event::CompactionDue => Event::CompactionDue,
        Event::SnapshotRequested { by } => Event::SnapshotRequested { by },
        Event::SnapshotChunk(chunk) => Event::SnapshotChunk(chunk),
    }
}

/// Limits a queue to [`MAX_PENDING_REQUESTS`] items and [`MAX_PENDING_BYTES`].
#[derive(Clone)]
struct Budget(Arc<Semaphore>);

impl Budget {
    fn new() -> Self {
        Self(Arc::new(Semaphore::new(MAX_PENDING_BYTES)))
    }

    /// Reserves space for an item until the permit is dropped. Returns `None` if there is none.
    fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        // The upper limit lets a huge command reach the node, which answers `TooLarge`.
        let bytes = bytes.clamp(MAX_PENDING_BYTES / MAX_PENDING_REQUESTS, MAX_PENDING_BYTES / 2);
        Arc::clone(&self.0).try_acquire_many_owned(bytes as u32).ok()
    }
}

/// A client, with its request's share of the [`Budget`].
type Pending<C> = (C, OwnedSemaphorePermit);

/// An input of the node's thread. Budgets limit messages and requests; the other inputs are few and
/// must not be lost.
enum Input<C> {
    Peer(Message, OwnedSemaphorePermit),
    /// A command, or a read if there is none.
    Request(Option<Vec<u8>>, Pending<C>),
    Compact(u64),
    SendSnapshot(NodeId, u64, Box<dyn Read + Send>),
    SnapshotInstalled(u64),
    TransferLeadership(NodeId),
    /// The channel of events is no longer full.
    Wake,
    Stop,
}

/// The state of the node's thread.
struct Driver<S, C> {
    node: Node<S, Pending<C>>,
    inputs: Receiver<Input<C>>,
    outbox: Outbox,
    status: watch::Sender<NodeStatus>,
    unread: Arc<AtomicUsize>,
    /// The last field, so that the channel closes after the storage.
    events: UnboundedSender<Event<Pending<C>>>,
}

impl<S: Storage, C> Driver<S, C> {
    fn run(mut self) -> Result<(), Error> {
        loop {
            let first = self.inputs.recv_timeout(self.node.timeout());
            for input in first.into_iter().chain(self.inputs.try_iter().take(MAX_REQUEST_BATCH)) {
                match input {
                    Input::Peer(message, _permit) => self.node.receive(message),
                    Input::Request(Some(command), client) => self.node.propose(command, client),
                    Input::Request(None, client) => self.node.read(client),
                    Input::Compact(index) => self.node.compact(index),
                    Input::SendSnapshot(to, index, data) => {
                        self.node.send_snapshot(to, index, data)
                    }
                    Input::SnapshotInstalled(index) => self.node.snapshot_installed(index),
                    Input::TransferLeadership(to) => self.node.transfer_leadership(to),
                    Input::Wake => {}
                    Input::Stop => return Ok(()),
                }
            }
            while let Some(event) = self.poll()? {
                if let Event::Send(message) = event {
                    self.outbox.send(message);
                } else {
                    self.unread.fetch_add(weight(&event), SeqCst);
                    _ = self.events.send(event);
                }
            }
            self.status.send_replace(self.node.status());
        }
    }

    fn poll(&mut self) -> Result<Option<Event<Pending<C>>>, Error> {
        self.node.raw.are_events_paused = self.unread.load(SeqCst) >= MAX_UNREAD_EVENTS;
        self.node.poll()
    }
}
