//! Runs a [`Node`] for a tokio program: on its own thread, and connected to its peers over TCP.
//!
//! [`start`] returns a [`Handle`], which takes requests, and the node's [`Events`]. See
//! `examples/async.rs` for a complete program.
//!
//! ```
//! use paxos::{Applied, Config, Event, MemoryStorage, NodeId, server};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let id = NodeId(1);
//! let config = Config::new(id, [id]).with_addresses([(id, "127.0.0.1:0")]);
//! let storage = MemoryStorage::default();
//! let (handle, mut events) = server::start(config, None, storage, Applied::NOTHING).await?;
//! handle.propose("hello", "my client")?;
//! while let Some(event) = events.recv().await? {
//! #   assert!(!matches!(event, Event::Failed { .. }), "{event:?}");
//!     if let Event::Committed { command, client, .. } = event {
//!         assert_eq!(command, "hello");
//!         assert_eq!(client, Some("my client"));
//!         handle.stop();
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Limits
//!
//! - The node does not wait for a program that reads its events slowly, so it keeps voting. New
//!   requests get [`Refused::Busy`] instead. On a follower, unread commands stay in memory, like the
//!   whole log up to the next [`compact`](Handle::compact).
//! - A node is [behind](Node::set_behind) while a command or a read has been unread for 2 s, or about
//!   3,000 of them are. It then leaves the leadership to another voter. A learner is promoted only once
//!   its program reads each command within 50 ms. So apply each event before you read the next one.
//!   A program that hangs within an event is noticed only once another command or read waits.
//! - The connections run on the caller's runtime, so its threads must not block for long.
//! - The network must be trusted: peers are not authenticated, and nothing is encrypted. Whoever
//!   can connect can also replace a member.

mod progress;
mod replacement;
mod transport;

use std::{
    fmt,
    io::{self, Read},
    ops::ControlFlow,
    panic::resume_unwind,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
        mpsc::{Receiver, SendError, Sender, channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use net::{RunningNode, limits::MAX_REQUEST_BATCH};
use protocol::ClusterId;
use tokio::sync::{
    OwnedSemaphorePermit, Semaphore,
    mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    oneshot, watch,
};

pub use self::replacement::ReplaceError;
use self::{
    progress::Progress,
    replacement::Group,
    transport::{Incoming, Outbox},
};
use crate::{Applied, Config, Error, Event, MembershipChange, Node, NodeId, NodeStatus, Storage};

/// The maximum number of requests whose event the program has not read yet.
pub const MAX_PENDING_REQUESTS: usize = 16_384;

/// The maximum total size of the requests whose event the program has not read yet, in bytes.
/// Each request counts as at least 2 KiB.
pub const MAX_PENDING_BYTES: usize = 32 << 20;

/// The capacity of the channel of events. Further events wait in the node.
const MAX_UNREAD_EVENTS: usize = 4096;

/// The longest time that a stopping leader waits for its successor, in election timeouts.
const HANDOVER_TIMEOUTS: u32 = 2;

/// The longest time for which dropping [`Events`] waits for the node's thread.
const MAX_DROP_WAIT: Duration = Duration::from_secs(5);

/// The cluster id in the handshake. All groups use the same: the node itself checks the group
/// identity in each message.
const CLUSTER: ClusterId = ClusterId(0);

/// The reason why a server did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// [`Node::open`] failed.
    #[error(transparent)]
    Open(#[from] Error),
    /// [`Config::addresses`] does not include this member.
    #[error("{0} has no address: give one for each member")]
    NoAddress(NodeId),
    /// The node's own address is invalid or in use.
    #[error("cannot listen on {address} ({error}): free the port, or choose another address")]
    Listen {
        /// The node's address.
        address: String,
        /// Why the node cannot listen there.
        error: io::Error,
    },
}

/// Opens a node as [`Node::open`] does, and runs it until [`Handle::stop`] is called or its
/// [`Events`] are dropped.
///
/// [`Config::addresses`] must hold the `host:port` of this node and of each founder. The node listens
/// on its own entry, unless `listen` names another address, such as `0.0.0.0:7101`.
///
/// # Errors
///
/// If the node cannot be opened, or an address is missing or unavailable.
pub async fn start<C: Send + 'static>(
    config: Config,
    listen: Option<&str>,
    storage: impl Storage + Send + 'static,
    applied: Applied,
) -> Result<(Handle<C>, Events<C>), StartError> {
    config.validate().map_err(Error::Config)?;
    let me = config.me;
    let addresses = &config.addresses;
    for node in config.members.iter().chain([&me]) {
        if !addresses.contains_key(node) {
            return Err(StartError::NoAddress(*node));
        }
    }

    let listen = listen.unwrap_or(&addresses[&me]).to_owned();
    let (inbox, inputs) = channel();
    let peer_inbox = inbox.clone();
    let deliver = move |incoming, permit| {
        // A node that has stopped needs no more input.
        _ = peer_inbox.send(Input::Network(incoming, permit));
    };
    let (network, outbox) = transport::start(me, &listen.into(), Arc::new(deliver)).await?;

    // Opening waits for the storage, so it must stay off the threads that run the connections.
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
    let driver = Driver {
        node,
        inputs,
        outbox,
        status: status_sender,
        unread: Arc::clone(&unread),
        progress: Progress::default(),
        stop_by: None,
        events,
    };
    let thread = thread::Builder::new()
        .name(format!("paxos-{me}"))
        .spawn(|| driver.run())
        .expect("the system can start a thread");

    let handle = Handle { inbox: inbox.clone(), budget: QueueBudget::new(), status };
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
        match self {
            Self::Busy(_) => f.write_str("Busy(..)"),
            Self::Stopped(_) => f.write_str("Stopped(..)"),
        }
    }
}

/// Calls a running node from any thread or task. Only [`replace`](Self::replace) waits,
/// and clones are cheap.
pub struct Handle<C> {
    inbox: Sender<Input<C>>,
    budget: QueueBudget,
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
        self.request(Request::Propose(command.into()), client)
    }

    /// Calls [`Node::read`]. `client` comes back in one event, unless the node stops first.
    ///
    /// # Errors
    ///
    /// If too many requests are pending, or the node has stopped.
    pub fn read(&self, client: C) -> Result<(), Refused<C>> {
        self.request(Request::Read, client)
    }

    /// Calls [`Node::change_membership`]. `client` comes back in one event, unless the node stops first.
    ///
    /// # Errors
    ///
    /// If too many requests are pending, or the node has stopped.
    pub fn change_membership(
        &self,
        expected: u64,
        change: MembershipChange,
        client: C,
    ) -> Result<(), Refused<C>> {
        self.request(Request::Change { expected, change }, client)
    }

    /// Makes the node `new` at `address` a voter, removes the member `old`, and waits for both.
    ///
    /// Start `new` with [`Config::join`], an empty storage and an id that was never used. `old` may be
    /// dead, the leader, or this node. Any member takes the call, which finds the leader and follows
    /// [these steps](crate::replace). The nodes' [`Events`] must be handled meanwhile, since `new` may
    /// need a snapshot. After an error or a cancellation, the same call continues the replacement.
    ///
    /// # Errors
    ///
    /// If this node is no running member, the leader refuses, or `timeout` has passed. `new` may then
    /// remain a learner; [`change_membership`](Self::change_membership) can remove it.
    pub async fn replace(
        &self,
        old: NodeId,
        new: NodeId,
        address: &str,
        timeout: Duration,
    ) -> Result<(), ReplaceError> {
        let (sender, reply) = oneshot::channel();
        _ = self.inbox.send(Input::Group(sender));
        let Ok(Ok(Some(group))) = tokio::time::timeout(timeout, reply).await else {
            return Err(ReplaceError::NotAMember);
        };
        group.replace(old, new, address, timeout).await
    }

    /// Calls [`Node::compact`].
    pub fn compact(&self, index: u64) {
        _ = self.inbox.send(Input::Compact(index));
    }

    /// Calls [`Node::send_snapshot`]. The node's thread reads `data`.
    pub fn send_snapshot(&self, to: NodeId, index: u64, data: impl Read + Send + 'static) {
        _ = self.inbox.send(Input::SendSnapshot { to, index, data: Box::new(data) });
    }

    /// Calls [`Node::snapshot_installed`].
    pub fn snapshot_installed(&self, index: u64) {
        _ = self.inbox.send(Input::SnapshotInstalled(index));
    }

    /// Calls [`Node::refuse_snapshot`].
    pub fn refuse_snapshot(&self, reason: impl fmt::Display) {
        _ = self.inbox.send(Input::RefuseSnapshot(reason.to_string()));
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

    /// Tells the node to stop. [`Events::recv`] reports when it has.
    ///
    /// A leader first hands over to another voter, for at most two election timeouts. The node drops
    /// the clients of requests that are still unfinished then, whose outcome is unknown.
    pub fn stop(&self) {
        _ = self.inbox.send(Input::Resign);
    }

    fn request(&self, request: Request, client: C) -> Result<(), Refused<C>> {
        let bytes = if let Request::Propose(command) = &request { command.len() } else { 0 };
        let Some(permit) = self.budget.reserve(bytes) else {
            return Err(Refused::Busy(client));
        };

        let input = Input::Request(request, Pending { client, _permit: permit });
        self.inbox.send(input).map_err(|SendError(input)| match input {
            Input::Request(_, pending) => Refused::Stopped(pending.client),
            _ => unreachable!("`send` returns the input that it was given"),
        })
    }
}

/// The events of a running node, except for [`Event::Send`].
///
/// Dropping this stops the node without a handover. The drop blocks until a write in progress has ended,
/// for at most 5 s. So the node can be started again at once, with the same storage and port.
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
            // The node holds its events back while the channel is full, and must learn of the room.
            let before = self.unread.fetch_sub(weight(&event), SeqCst);
            if before >= MAX_UNREAD_EVENTS && before - weight(&event) < MAX_UNREAD_EVENTS {
                _ = self.inbox.send(Input::Wake);
            }
            return Ok(Some(release_permit(event)));
        }

        // The channel is closed, so the node has stopped.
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

        // The wait has a limit, because the storage may hang, or may itself wait for this thread.
        let start = Instant::now();
        while self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
            && start.elapsed() < MAX_DROP_WAIT
        {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Returns how much of the channel `event` fills. A snapshot chunk fills all of it, so that a
/// snapshot arrives no faster than the program reads it.
fn weight<C>(event: &Event<C>) -> usize {
    if matches!(event, Event::SnapshotChunk(_)) { MAX_UNREAD_EVENTS } else { 1 }
}

/// Returns the event with the program's own client. Its request no longer counts as pending.
fn release_permit<C>(event: Event<Pending<C>>) -> Event<C> {
    match event {
        Event::Committed { group, index, command, client } => {
            Event::Committed { group, index, command, client: client.map(|pending| pending.client) }
        }
        Event::ReadReady { client: pending } => Event::ReadReady { client: pending.client },
        Event::Failed { client: pending, error } => Event::Failed { client: pending.client, error },
        Event::Send(message) => Event::Send(message),
        Event::LeaderChanged { leader } => Event::LeaderChanged { leader },
        Event::MembershipChanged { membership, client } => {
            Event::MembershipChanged { membership, client: client.map(|pending| pending.client) }
        }
        Event::StateMissing => Event::StateMissing,
        Event::CompactionDue => Event::CompactionDue,
        Event::SnapshotRequested { by } => Event::SnapshotRequested { by },
        Event::SnapshotChunk(chunk) => Event::SnapshotChunk(chunk),
    }
}

/// Limits a queue to [`MAX_PENDING_REQUESTS`] items and [`MAX_PENDING_BYTES`].
#[derive(Clone)]
struct QueueBudget(Arc<Semaphore>);

impl QueueBudget {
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

/// A client, with its request's share of the [`QueueBudget`].
struct Pending<C> {
    client: C,
    _permit: OwnedSemaphorePermit,
}

/// An input of the node's thread. Budgets limit messages and requests; the other inputs are few and
/// must not be lost.
enum Input<C> {
    Network(Incoming, OwnedSemaphorePermit),
    Request(Request, Pending<C>),
    Compact(u64),
    SendSnapshot {
        to: NodeId,
        index: u64,
        data: Box<dyn Read + Send>,
    },
    SnapshotInstalled(u64),
    RefuseSnapshot(String),
    TransferLeadership(NodeId),
    Group(oneshot::Sender<Option<Group>>),
    /// The channel of events is no longer full.
    Wake,
    /// Stop once another node leads.
    Resign,
    Stop,
}

/// A call that has a client.
enum Request {
    Propose(Vec<u8>),
    Read,
    Change { expected: u64, change: MembershipChange },
}

/// The state of the node's thread.
struct Driver<S, C> {
    node: Node<S, Pending<C>>,
    inputs: Receiver<Input<C>>,
    outbox: Outbox,
    status: watch::Sender<NodeStatus>,
    unread: Arc<AtomicUsize>,
    progress: Progress,
    /// While the node hands over its leadership, the time at which it stops even without a successor.
    stop_by: Option<Instant>,
    /// The last field, so that the channel closes after the storage.
    events: UnboundedSender<Event<Pending<C>>>,
}

impl<S: Storage, C> Driver<S, C> {
    /// Runs one turn after another, until the node stops or fails.
    fn run(mut self) -> Result<(), Error> {
        loop {
            if self.handle_inputs().is_break() {
                return Ok(());
            }
            self.handle_events()?;

            let status = self.node.status();
            let me = status.consensus.me;
            let has_successor = status.consensus.leader.is_some_and(|leader| leader != me);
            self.status.send_replace(status);
            if self.stop_by.is_some_and(|deadline| has_successor || Instant::now() >= deadline) {
                return Ok(());
            }
        }
    }

    /// Waits for an input or for the node's timeout. The inputs that have arrived by then join the
    /// same turn, so that they share one sync. Returns `Break` if the node must stop at once.
    fn handle_inputs(&mut self) -> ControlFlow<()> {
        if let Ok(input) = self.inputs.recv_timeout(self.node.timeout()) {
            self.on_input(input)?;
        }
        for _ in 0..MAX_REQUEST_BATCH {
            let Ok(input) = self.inputs.try_recv() else { break };
            self.on_input(input)?;
        }
        ControlFlow::Continue(())
    }

    fn on_input(&mut self, input: Input<C>) -> ControlFlow<()> {
        match input {
            Input::Network(incoming, _permit) => self.on_incoming(incoming),
            Input::Request(Request::Propose(command), client) => self.node.propose(command, client),
            Input::Request(Request::Read, client) => self.node.read(client),
            Input::Request(Request::Change { expected, change }, client) => {
                self.node.change_membership(expected, change, client);
            }
            Input::Compact(index) => self.node.compact(index),
            Input::SendSnapshot { to, index, data } => self.node.send_snapshot(to, index, data),
            Input::SnapshotInstalled(index) => self.node.snapshot_installed(index),
            Input::RefuseSnapshot(reason) => self.node.refuse_snapshot(reason),
            Input::TransferLeadership(to) => self.node.transfer_leadership(to),
            Input::Group(reply) => _ = reply.send(Group::of(&self.node.raw)),
            Input::Wake => {}
            Input::Resign => return self.resign(),
            Input::Stop => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }

    fn on_incoming(&mut self, incoming: Incoming) {
        match incoming {
            Incoming::Message(message) => self.node.receive(message),
            Incoming::Unreachable(peer) => self.node.report_unreachable(peer),
            Incoming::Replacement(request, caller) => {
                let now = self.node.now();
                let reply = replacement::on_request(&mut self.node.raw, now, request);
                _ = caller.send(reply);
            }
        }
    }

    /// Begins to hand over the leadership. Returns `Break` if there is no handover to wait for.
    fn resign(&mut self) -> ControlFlow<()> {
        let core = self.node.raw.core();
        let needs_successor = core.is_leader() || self.stop_by.is_some();
        if !needs_successor || core.is_only_voter() {
            return ControlFlow::Break(());
        }

        let wait = core.config.tuning.election_timeout * HANDOVER_TIMEOUTS;
        self.stop_by.get_or_insert(Instant::now() + wait);
        self.node.resign();
        ControlFlow::Continue(())
    }

    /// Passes the node's messages to the transport, and its other events to the program.
    fn handle_events(&mut self) -> Result<(), Error> {
        let now = Instant::now();
        let is_voter = self.node.raw.core().is_voter();
        self.node.set_behind(self.progress.is_behind(now, self.unread.load(SeqCst), is_voter));

        while let Some(event) = self.poll()? {
            if let Event::Send(message) = event {
                self.outbox.send(self.node.address(message.to()), message);
            } else {
                let needs_state =
                    matches!(event, Event::Committed { .. } | Event::ReadReady { .. });
                self.progress.on_sent(now, weight(&event), needs_state);
                self.unread.fetch_add(weight(&event), SeqCst);
                _ = self.events.send(event);
            }
        }
        Ok(())
    }

    /// Returns the next event. While the channel of events is full, that can only be a message.
    fn poll(&mut self) -> Result<Option<Event<Pending<C>>>, Error> {
        self.node.raw.pause_events(self.unread.load(SeqCst) >= MAX_UNREAD_EVENTS);
        self.node.poll()
    }
}
