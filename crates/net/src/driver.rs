//! The driver: one task that owns a core and carries its words to the disk and to the others.
//!
//! A turn has four parts: records to the log, words to whom they are for, the timer, and then one
//! wait for everything that can happen. Whatever is there by then is taken in at once, so a busy
//! core works in batches that nobody had to plan.

use std::{
    io,
    ops::ControlFlow,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use protocol::{Action, CallId, Core, Log, Lsn, NodeId, RawNode, Time, record};
use serde::Serialize;
use tokio::time::{Instant, Sleep};

use crate::{
    CallError, InboxReceiver, inbox::Envelope, limits::MAX_REQUEST_BATCH,
    pending_replies::PendingReplies, sync_monitor::SyncMonitor,
};

/// A buffer for records longer than this is given back after use, in bytes.
const MAX_RETAINED_BUFFER: usize = 256 << 10;

/// How a driver reaches the other nodes. [`Peers`](crate::Peers) does so over a network,
/// [`NoPeers`] has nobody to reach.
pub trait PeerTransport<Q, R>: Send + 'static {
    /// Calls `to`. The future must not borrow `self`: it is kept among many others until it ends.
    fn call(
        &self,
        to: NodeId,
        request: Q,
    ) -> impl Future<Output = Result<R, CallError>> + Send + use<Self, Q, R>;
}

/// Nobody to call: every call fails.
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

/// Everything one core needs to live.
pub struct DriverConfig<C: Core, L, W, S> {
    /// Which node this is.
    pub me: NodeId,
    /// The core, as recovered from its records.
    pub core: C,
    /// How many records it was recovered from. The log counts on from there.
    pub saved: Lsn,
    /// Where its records go.
    pub log: L,
    /// How the others are reached.
    pub transport: W,
    /// Where its requests come from.
    pub inbox_rx: InboxReceiver<C::Request, C::Reply>,
    /// What happens to its outputs, in order. Called in the driver's task: it must not block.
    pub on_output: S,
}

/// Drives a core until the last [`Inbox`](crate::Inbox) is
/// dropped. Aborting the task is as good: a turn has no await in it. In each case the desk is
/// dropped; what it held back was never said, so the core must be recovered, not continued.
///
/// A panic of the core is not caught here. Servers run this among their [`Tasks`](crate::Tasks).
///
/// # Errors
///
/// If the log failed. The core is ahead of the disk then, and the process must end.
pub async fn drive<C, L, W, S>(config: DriverConfig<C, L, W, S>) -> io::Result<()>
where
    C: Core<Record: Serialize>,
    L: Log,
    W: PeerTransport<C::Request, C::Reply>,
    S: FnMut(C::Output),
{
    let DriverConfig { me, core, saved, log, transport, inbox_rx, on_output } = config;
    let mut in_flight = FuturesUnordered::new();
    let mut driver = Driver {
        node: RawNode::new(me, core, saved),
        log,
        inbox_rx,
        on_output,
        pending: PendingReplies::new(),
        clock: Clock::new(),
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
                    in_flight.push(async move { (to, call, reply.await) });
                }
                Action::Reply { request_id, reply } => driver.pending.reply(request_id, reply),
                Action::Output(output) => (driver.on_output)(output),
                Action::TruncateLog(first_needed) => driver.log.truncate_prefix(first_needed),
            }
        }
        if std::future::poll_fn(|cx| driver.poll(cx, &mut in_flight)).await?.is_break() {
            return Ok(());
        }
    }
}

/// A call on its way.
type CompletedCall<R> = (NodeId, CallId, Result<R, CallError>);

struct Driver<C: Core, L, S> {
    node: RawNode<C>,
    log: L,
    inbox_rx: InboxReceiver<C::Request, C::Reply>,
    on_output: S,
    pending: PendingReplies<C::Reply>,
    clock: Clock,
    sync_monitor: SyncMonitor,
    /// Empty between turns; kept for its room.
    envelopes: Vec<Envelope<C::Request, C::Reply>>,
    /// One encoded record; kept for its room.
    record_buf: Vec<u8>,
}

impl<C: Core<Record: Serialize>, L: Log, S> Driver<C, L, S> {
    /// Hands the records of this turn to the log.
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

    /// Takes in everything that is there, once; waits if there is nothing.
    fn poll<F>(
        &mut self,
        cx: &mut Context<'_>,
        in_flight: &mut FuturesUnordered<F>,
    ) -> Poll<io::Result<ControlFlow<()>>>
    where
        F: Future<Output = CompletedCall<C::Reply>>,
    {
        loop {
            let now = self.clock.now();
            let mut has_input = false;
            while let Poll::Ready(durable) = self.log.poll_durable(cx) {
                self.node.on_durable(now, durable?);
                has_input = true;
            }
            while let Poll::Ready(Some((peer, call, result))) = in_flight.poll_next_unpin(cx) {
                match result {
                    Ok(reply) => self.node.on_reply(now, peer, call, reply),
                    Err(error) => {
                        tracing::trace!(%peer, %error, "call failed");
                        self.node.on_call_failed(now, peer, call);
                    }
                }
                has_input = true;
            }
            match self.inbox_rx.envelopes.poll_recv_many(cx, &mut self.envelopes, MAX_REQUEST_BATCH)
            {
                Poll::Ready(0) => return Poll::Ready(Ok(ControlFlow::Break(()))),
                Poll::Ready(_) => has_input = true,
                Poll::Pending => {}
            }
            for Envelope { peer, request, reply_tx } in self.envelopes.drain(..) {
                let request_id = self.pending.insert(reply_tx);
                self.node.on_request(now, request_id, peer, request);
            }
            if let Some(is_healthy) =
                self.sync_monitor.update(now, self.node.saved_lsn(), self.node.durable_lsn())
            {
                self.node.on_disk_health(now, is_healthy);
                has_input = true;
            }
            if self.node.deadline().is_some_and(|at| at <= now) {
                self.node.wake(now);
                has_input = true;
            }
            if has_input {
                return Poll::Ready(Ok(ControlFlow::Continue(())));
            }
            // Nothing at all. The clock may still say that there is something by now.
            let deadline =
                self.node.deadline().into_iter().chain(self.sync_monitor.deadline()).min();
            ready!(self.clock.poll(cx, deadline));
        }
    }
}

/// The core's clock and the one timer behind it.
struct Clock {
    start: Instant,
    timer: Option<Pin<Box<Sleep>>>,
    /// When the timer goes off. It may be earlier than needed, never later: a core that puts its
    /// deadline off with every message must not pay for a timer each time.
    armed_for: Time,
}

impl Clock {
    fn new() -> Self {
        Self { start: Instant::now(), timer: None, armed_for: Time(u64::MAX) }
    }

    fn now(&self) -> Time {
        Time::ZERO.plus(self.start.elapsed())
    }

    /// Ready when the timer went off, be it early; sets it to `deadline` at the latest.
    fn poll(&mut self, cx: &mut Context<'_>, deadline: Option<Time>) -> Poll<()> {
        let Some(deadline) = deadline else { return Poll::Pending };
        // A deadline beyond the end of the clock's own time is none.
        let Some(at) = self.start.checked_add(deadline.since(Time::ZERO)) else {
            return Poll::Pending;
        };
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(at)));
        if deadline < self.armed_for {
            timer.as_mut().reset(at);
            self.armed_for = deadline;
        }
        ready!(timer.as_mut().poll(cx));
        self.armed_for = Time(u64::MAX);
        Poll::Ready(())
    }
}
