//! The driver: a task that runs a [`Core`] (I/O-free protocol logic) and connects it to its inbox,
//! log, peers and timer.
//!
//! Each iteration submits new records to the log, carries out the actions that no longer wait for
//! the log, and waits for input. All inputs that are ready are handled together, so batches grow
//! with the load.

mod pending_replies;

use std::{
    io,
    ops::ControlFlow,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use protocol::{
    Action, CallId, Core, DiskHealth, DurableCore, Log, Lsn, NodeId, SuspendedTime, SyncMonitor,
    Time, record,
};
use serde::Serialize;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, Sleep},
};

use self::pending_replies::PendingReplies;
use crate::{
    CallError,
    limits::{DISK_HANG_TIMEOUT, DISK_STALL_TIMEOUT, MAX_BUSY_TIME, MAX_REQUEST_BATCH},
};

/// The record buffer is freed after use if its capacity exceeds this many bytes.
const MAX_RETAINED_BUFFER: usize = 256 << 10;

/// Sends requests of type `Q` to other nodes and receives replies of type `R`.
///
/// [`Peers`](crate::Peers) implements this over a network.
pub trait PeerTransport<Q, R>: Send + 'static {
    /// Calls `to`. The future does not borrow `self`, so the driver can store it.
    fn call(
        &self,
        to: NodeId,
        request: Q,
    ) -> impl Future<Output = Result<R, CallError>> + Send + use<Self, Q, R>;
}

/// The transport of a core without peers. Every call fails.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoPeers;

impl<Q, R: Send> PeerTransport<Q, R> for NoPeers {
    fn call(
        &self,
        _to: NodeId,
        _request: Q,
    ) -> impl Future<Output = Result<R, CallError>> + Send + use<Q, R> {
        std::future::ready(Err(CallError::NotConnected(None)))
    }
}

/// The arguments of [`drive`].
pub struct DriverConfig<C: Core, L, T, O> {
    /// The id of this node.
    pub me: NodeId,
    /// The core, as recovered from its records.
    pub core: C,
    /// The LSN of the last recovered record.
    pub saved: Lsn,
    /// The log for new records.
    pub log: L,
    /// The transport for calls to peers.
    pub transport: T,
    /// The source of requests.
    pub inbox_rx: InboxReceiver<C::Request, C::Reply>,
    /// Called with each output, in order. Runs in the driver's task and must not block.
    pub on_output: O,
}

/// Runs a core until the last [`Inbox`] is dropped.
///
/// The future can also be dropped safely: it never yields in the middle of a batch. Either way the
/// core and its held actions are discarded, as in a crash.
///
/// Panics of the core are not caught. Servers run this in their [`Tasks`](crate::Tasks).
///
/// # Errors
///
/// If the log fails. The core is then ahead of the disk, and the process must exit.
pub async fn drive<C, L, T, O>(config: DriverConfig<C, L, T, O>) -> io::Result<()>
where
    C: Core<Record: Serialize>,
    L: Log,
    T: PeerTransport<C::Request, C::Reply>,
    O: FnMut(C::Output),
{
    let DriverConfig { me, core, saved, log, transport, inbox_rx, on_output } = config;
    let mut in_flight = FuturesUnordered::new();
    let mut driver = Driver {
        node: DurableCore::new(me, core, saved),
        log,
        inbox_rx,
        on_output,
        pending: PendingReplies::new(),
        clock: Clock::new(),
        busy_since: None,
        sync_monitor: SyncMonitor::default(),
        envelopes: Vec::with_capacity(MAX_REQUEST_BATCH),
        record_buf: Vec::new(),
    };

    driver.node.wake(Time::ZERO);
    loop {
        driver.submit_records();

        while let Some(action) = driver.node.next_action() {
            match action {
                Action::Send { to, call, request } => {
                    let reply = transport.call(to, request);
                    in_flight
                        .push(async move { CompletedCall { peer: to, call, result: reply.await } });
                }
                Action::Reply { request_id, reply } => driver.pending.reply(request_id, reply),
                Action::Output(output) => (driver.on_output)(output),
                Action::TruncateLog(first_needed) => driver.log.truncate_prefix(first_needed),
            }
        }

        // Other tasks send the messages, and so the heartbeats. A core that always has input must
        // let those tasks run.
        if let Some(since) = driver.busy_since
            && driver.clock.now().since(since) > MAX_BUSY_TIME
        {
            driver.busy_since = None;
            tokio::task::yield_now().await;
        }

        let flow = std::future::poll_fn(|cx| driver.poll(cx, &mut in_flight)).await?;
        if flow.is_break() {
            return Ok(());
        }
    }
}

/// An outgoing call that has got its reply or has failed.
struct CompletedCall<R> {
    peer: NodeId,
    call: CallId,
    result: Result<R, CallError>,
}

struct Driver<C: Core, L, O> {
    node: DurableCore<C>,
    log: L,
    inbox_rx: InboxReceiver<C::Request, C::Reply>,
    on_output: O,
    pending: PendingReplies<C::Reply>,
    clock: Clock,
    /// Since when the core has had input without a pause.
    busy_since: Option<Time>,
    sync_monitor: SyncMonitor,
    /// A reusable buffer for one batch of requests.
    envelopes: Vec<Envelope<C::Request, C::Reply>>,
    /// A reusable buffer for one encoded record.
    record_buf: Vec<u8>,
}

impl<C: Core<Record: Serialize>, L: Log, O> Driver<C, L, O> {
    /// Appends the core's new records to the log and submits them as one batch.
    fn submit_records(&mut self) {
        let mut has_records = false;
        for record in self.node.drain_records() {
            self.record_buf.clear();
            record::encode(&record, &mut self.record_buf);
            self.log.append(&self.record_buf);
            has_records = true;
        }
        if has_records {
            self.log.submit();
        }

        if self.record_buf.capacity() > MAX_RETAINED_BUFFER {
            self.record_buf = Vec::new();
        }
    }

    /// Passes the available inputs to the core. Returns `Pending` if there are none, and `Break` if
    /// the inbox is closed.
    fn poll<F>(
        &mut self,
        cx: &mut Context<'_>,
        in_flight: &mut FuturesUnordered<F>,
    ) -> Poll<io::Result<ControlFlow<()>>>
    where
        F: Future<Output = CompletedCall<C::Reply>>,
    {
        loop {
            let mut now = self.clock.now();
            let busy_since = self.busy_since.take().unwrap_or(now);
            let mut has_input = false;

            while let Poll::Ready(durable) = self.log.poll_durable(cx) {
                self.node.on_durable(now, durable?);
                has_input = true;
            }

            while let Poll::Ready(Some(completed)) = in_flight.poll_next_unpin(cx) {
                self.on_call_completed(now, completed);
                has_input = true;
            }

            let inbox = &mut self.inbox_rx.envelopes;
            match inbox.poll_recv_many(cx, &mut self.envelopes, MAX_REQUEST_BATCH) {
                Poll::Ready(0) => return Poll::Ready(Ok(ControlFlow::Break(()))),
                Poll::Ready(_) => has_input = true,
                Poll::Pending => {}
            }
            if !self.envelopes.is_empty() {
                // The process may have been paused since `now`. A lease must not be checked or
                // granted at a time before the request arrived.
                now = self.clock.now();
            }
            for Envelope { peer, request, reply_tx } in self.envelopes.drain(..) {
                let request_id = self.pending.insert(reply_tx);
                self.node.on_request(now, request_id, peer, request);
            }

            let previous_health = self.sync_monitor.health();
            let health_change =
                self.sync_monitor.update(now, self.node.saved_lsn(), self.node.durable_lsn());
            if let Some(health) = health_change {
                log_disk_health(previous_health, health);
                self.node.on_disk_health(now, health);
                has_input = true;
            }

            if self.node.deadline().is_some_and(|deadline| deadline <= now) {
                self.node.wake(now);
                has_input = true;
            }

            if has_input {
                self.busy_since = Some(busy_since);
                return Poll::Ready(Ok(ControlFlow::Continue(())));
            }

            // No input: wait for the next deadline, or loop if it has passed in the meantime.
            let deadline =
                [self.node.deadline(), self.sync_monitor.deadline()].into_iter().flatten().min();
            ready!(self.clock.poll(cx, deadline));
        }
    }

    fn on_call_completed(&mut self, now: Time, completed: CompletedCall<C::Reply>) {
        let CompletedCall { peer, call, result } = completed;
        match result {
            Ok(reply) => self.node.on_reply(now, peer, call, reply),
            Err(error) => {
                tracing::trace!(%peer, %error, "call failed");
                self.node.on_call_failed(now, peer, call);
            }
        }
    }
}

/// Logs a change of the disk's health. A slow disk stalls with each sync, which is logged only once.
fn log_disk_health(previous: DiskHealth, health: DiskHealth) {
    match (previous, health) {
        (_, DiskHealth::Hung) => {
            tracing::error!("the disk hangs: a sync is taking more than {DISK_HANG_TIMEOUT:?}");
        }
        (DiskHealth::Hung, _) => tracing::info!("the disk takes writes again"),
        (DiskHealth::Fast, _) => {
            tracing::warn!("the disk is slow: a sync is taking more than {DISK_STALL_TIMEOUT:?}");
        }
        (_, DiskHealth::Fast) => tracing::info!("the disk is fast again"),
        (_, DiskHealth::Slow | DiskHealth::Stalled) => {}
    }
}

/// The core's clock and timer. The clock also counts while the machine is suspended.
struct Clock {
    start: Instant,
    suspended: SuspendedTime,
    timer: Option<Pin<Box<Sleep>>>,
    /// The time at which the timer fires. It is only ever moved earlier, so a core that postpones
    /// its deadline on every message does not pay for a timer reset each time.
    armed_for: Time,
}

impl Clock {
    fn new() -> Self {
        Self {
            start: Instant::now(),
            suspended: SuspendedTime::default(),
            timer: None,
            armed_for: Time(u64::MAX),
        }
    }

    fn now(&mut self) -> Time {
        if self.suspended.update() {
            self.armed_for = Time(u64::MAX); // The timer stood still, so it must be set again.
        }
        Time::ZERO.plus(self.suspended.total() + self.start.elapsed())
    }

    /// Becomes ready at `deadline` or earlier.
    fn poll(&mut self, cx: &mut Context<'_>, deadline: Option<Time>) -> Poll<()> {
        let Some(deadline) = deadline else { return Poll::Pending };
        let awake = deadline.since(Time::ZERO).saturating_sub(self.suspended.total());
        // A deadline that overflows `Instant` never fires.
        let Some(instant) = self.start.checked_add(awake) else {
            return Poll::Pending;
        };

        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(instant)));
        if deadline < self.armed_for {
            timer.as_mut().reset(instant);
            self.armed_for = deadline;
        }
        ready!(timer.as_mut().poll(cx));
        self.armed_for = Time(u64::MAX);
        Poll::Ready(())
    }
}

/// A request with its sender and reply channel.
struct Envelope<Q, R> {
    peer: Option<NodeId>,
    request: Q,
    /// `None` if the sender does not wait for the reply.
    reply_tx: Option<oneshot::Sender<R>>,
}

/// The driver stopped before it replied. The request may have taken effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("outcome unknown: the node has stopped")]
pub struct InboxClosed;

/// A bounded queue of requests to a core. Cheap to clone; dropping the last clone stops the driver.
pub struct Inbox<Q, R> {
    envelopes: mpsc::Sender<Envelope<Q, R>>,
}

/// The receiving half of an [`Inbox`], for [`drive`].
pub struct InboxReceiver<Q, R> {
    envelopes: mpsc::Receiver<Envelope<Q, R>>,
}

/// Creates an inbox for up to `capacity` queued requests, usually
/// [`INBOX_CAPACITY`](crate::limits::INBOX_CAPACITY).
#[must_use]
pub fn inbox<Q, R>(capacity: usize) -> (Inbox<Q, R>, InboxReceiver<Q, R>) {
    let (sender, receiver) = mpsc::channel(capacity);
    (Inbox { envelopes: sender }, InboxReceiver { envelopes: receiver })
}

impl<Q, R> Inbox<Q, R> {
    /// Sends a request and waits for the reply. Dropping the future does not withdraw a queued
    /// request.
    ///
    /// # Errors
    ///
    /// If the driver has stopped.
    pub async fn request(&self, peer: Option<NodeId>, request: Q) -> Result<R, InboxClosed> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let envelope = Envelope { peer, request, reply_tx: Some(reply_tx) };
        if let Err(refused) = self.envelopes.try_send(envelope) {
            // Boxed, so that this rare wait does not enlarge the future of every request.
            Box::pin(self.envelopes.send(refused.into_inner())).await.map_err(|_| InboxClosed)?;
        }
        reply_rx.await.map_err(|_| InboxClosed)
    }

    /// Queues a request without waiting for the reply. Does nothing if the driver has stopped.
    pub async fn send(&self, request: Q) {
        let envelope = Envelope { peer: None, request, reply_tx: None };
        let _ = self.envelopes.send(envelope).await;
    }

    /// Like [`request`](Self::request), but never returns if the core has stopped.
    pub async fn request_or_hang(&self, peer: Option<NodeId>, request: Q) -> R {
        match self.request(peer, request).await {
            Ok(reply) => reply,
            // The outcome is unknown, which the remote caller learns from its timeout.
            Err(InboxClosed) => std::future::pending().await,
        }
    }
}

impl<Q, R> Clone for Inbox<Q, R> {
    fn clone(&self) -> Self {
        Self { envelopes: self.envelopes.clone() }
    }
}
