//! An open connection to a peer, and the timeouts after which it counts as dead.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tarpc::client::{self};
use tokio::time::Instant;
use tokio_util::{codec::Framed, task::AbortOnDropHandle};

use crate::{
    Connection, ConnectionLimits,
    codec::{ClientCodec, Decode, Incoming, Outgoing},
    keepalive::{Keepalive, Ping},
    limits::{FLUSH_THRESHOLD, MAX_CONSECUTIVE_TIMEOUTS, READ_BUFFER_SIZE},
};

/// The time limits of one call.
pub(super) struct CallLimits {
    pub(super) timeout: Duration,
    /// Whether the call got more than the usual time, because it is large or timed out before.
    pub(super) is_extended: bool,
    /// The end of the caller's whole operation, which may cut the call off before its `timeout`.
    pub(super) give_up_at: Option<Instant>,
    /// If set, `timeout` counts from the latest ping that the server has answered.
    pub(super) ping: Option<Arc<dyn Ping>>,
}

impl CallLimits {
    /// Returns `deadline`, or the end of the caller's whole operation if that comes first.
    pub(super) fn cut_off(&self, deadline: Instant) -> Instant {
        self.give_up_at.map_or(deadline, |at| at.min(deadline))
    }
}

/// An established connection to a peer.
pub(super) struct ClientConnection {
    pub(super) client: client::Channel<Outgoing, Incoming>,
    pub(super) has_replied: AtomicBool,
    consecutive_timeouts: AtomicU32,
    /// The start time of the first call that `consecutive_timeouts` counts.
    silent_since: Mutex<Instant>,
    /// The start time of each unfinished [`LongCall`], in the order of sending.
    long_calls: Mutex<VecDeque<Instant>>,
    pub(super) keepalive: Keepalive,
    /// The task that owns the connection.
    dispatch: AbortOnDropHandle<()>,
}

/// An unfinished call with a long timeout, whose request or reply may be large.
pub(super) struct LongCall<'a> {
    connection: &'a ClientConnection,
    sent_at: Instant,
}

impl Drop for LongCall<'_> {
    fn drop(&mut self) {
        let mut calls = self.connection.long_calls.lock();
        let index = calls.iter().position(|sent_at| *sent_at == self.sent_at);
        calls.remove(index.expect("every long call is listed"));
    }
}

impl ClientConnection {
    /// Starts tarpc's client on a connection whose handshake is done.
    pub(super) fn new(stream: Connection, limits: ConnectionLimits, decode: Decode) -> Self {
        let mut config = client::Config::default();
        config.max_in_flight_requests = limits.max_in_flight;
        config.pending_request_buffer = limits.max_in_flight;

        let codec = ClientCodec::new(limits.max_frame, decode);
        let mut framed = Framed::with_capacity(stream, codec, READ_BUFFER_SIZE);
        framed.set_backpressure_boundary(FLUSH_THRESHOLD);

        let client::NewClient { client, dispatch } = client::new(config, framed);
        // Each call reports the connection's error itself.
        let task = tokio::spawn(async {
            let _ = dispatch.await;
        });

        Self {
            keepalive: Keepalive::new(client.clone()),
            client,
            has_replied: AtomicBool::new(false),
            consecutive_timeouts: AtomicU32::new(0),
            silent_since: Mutex::new(Instant::now()),
            long_calls: Mutex::default(),
            dispatch: AbortOnDropHandle::new(task),
        }
    }

    /// Notes that a call has got its reply, which shows that the connection is alive.
    pub(super) fn on_reply(&self) {
        self.has_replied.store(true, Relaxed);
        if self.consecutive_timeouts.load(Relaxed) != 0 {
            self.consecutive_timeouts.store(0, Relaxed);
        }
    }

    /// Counts a call that got no reply in time. Returns whether the connection appears to be dead.
    pub(super) fn on_timeout(&self, sent_at: Instant, limits: &CallLimits) -> bool {
        let mut silent_since = self.silent_since.lock();
        let count = self.consecutive_timeouts.fetch_add(1, Relaxed) + 1;
        if count == 1 {
            *silent_since = sent_at;
        }

        if limits.give_up_at.is_some_and(|at| at < sent_at + limits.timeout) {
            // The caller gave up early, so the peer may just be slow. Allow it one whole timeout.
            return count >= MAX_CONSECUTIVE_TIMEOUTS && silent_since.elapsed() >= limits.timeout;
        }
        // One extended timeout is enough. Waiting for two more, each twice as long, would keep a
        // dead connection open too long.
        count >= MAX_CONSECUTIVE_TIMEOUTS || limits.is_extended
    }

    pub(super) fn start_long_call(&self, sent_at: Instant) -> LongCall<'_> {
        self.long_calls.lock().push_back(sent_at);
        LongCall { connection: self, sent_at }
    }

    /// Returns whether a call may have been queued behind a transfer that is still within its time
    /// limit. Closing the connection would then restart that transfer, again and again.
    pub(super) fn is_behind_long_call(&self, sent_at: Instant) -> bool {
        self.long_calls.lock().front().is_some_and(|oldest| *oldest <= sent_at)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.dispatch.is_finished()
    }

    /// Closes the connection immediately. tarpc would wait forever for a peer that has stopped
    /// reading.
    pub(super) fn close(&self) {
        self.dispatch.abort();
    }
}
