//! Tells a slow server from a dead one: a call that has waited for half its timeout sends a ping.

use std::{ops::Range, sync::Arc, time::Duration};

use parking_lot::Mutex;
use serde::Serialize;
use tarpc::client::Channel;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    codec::{Incoming, Outgoing},
    context_until,
    limits::MAX_ATTEMPT_TIMEOUT,
};

/// A request that a live server answers at once.
pub(crate) trait Ping: Send + Sync {
    fn request(&self) -> Outgoing;
    /// Returns whether the server that has sent `reply` is worth waiting for.
    fn is_healthy(&self, reply: Incoming) -> bool;
}

/// A [`Ping`] for a service with replies of type `R`. The function `F` makes the request.
pub(crate) struct TypedPing<F, R> {
    pub(crate) request: F,
    pub(crate) is_healthy: fn(R) -> bool,
}

impl<F, Q, R> Ping for TypedPing<F, R>
where
    F: Fn() -> Q + Send + Sync,
    Q: Serialize + Send + 'static,
    R: 'static,
{
    fn request(&self) -> Outgoing {
        Outgoing::new((self.request)())
    }

    fn is_healthy(&self, reply: Incoming) -> bool {
        (self.is_healthy)(reply.downcast())
    }
}

/// The pings of one connection.
pub(crate) struct Keepalive {
    client: Channel<Outgoing, Incoming>,
    /// The latest ping. All waiting calls share it, so it must outlive the call that has sent it.
    ping: Mutex<Option<AbortOnDropHandle<()>>>,
    answered_at: Arc<Mutex<Option<Instant>>>,
}

impl Keepalive {
    pub(crate) fn new(client: Channel<Outgoing, Incoming>) -> Self {
        Self { client, ping: Mutex::default(), answered_at: Arc::default() }
    }

    /// Waits for `call`, at most until the end of `period`.
    ///
    /// Sends a ping after half of `timeout` in silence, and gives up if the server stays silent for the
    /// other half. That half counts from the ping, because a busy caller may send it late.
    pub(crate) async fn wait<T>(
        &self,
        mut call: impl Future<Output = T> + Unpin,
        period: Range<Instant>,
        timeout: Duration,
        ping: &Arc<dyn Ping>,
    ) -> Option<T> {
        let mut heard_at = period.start;
        loop {
            let ping_at = period.end.min(heard_at + timeout / 2);
            if let Ok(reply) = timeout_at(ping_at, &mut call).await {
                return Some(reply);
            }

            // The server may have answered the ping of another call.
            if let Some(answered_at) = self.answered_between(heard_at, period.end) {
                heard_at = answered_at;
                continue;
            }

            self.send(ping);
            let give_up_at = period.end.min(Instant::now() + timeout / 2);
            if let Ok(reply) = timeout_at(give_up_at, &mut call).await {
                return Some(reply);
            }

            // The timeout starts again if the server has answered a ping in the meantime.
            heard_at = self.answered_between(heard_at, period.end)?;
        }
    }

    /// Returns whether the latest answer to a ping is less than `age` old.
    pub(crate) fn has_answer_within(&self, age: Duration) -> bool {
        self.answered_at.lock().is_some_and(|answered_at| answered_at.elapsed() < age)
    }

    /// Returns the time of the latest answer to a ping, if it is after `start` and before `end`.
    fn answered_between(&self, start: Instant, end: Instant) -> Option<Instant> {
        self.answered_at.lock().filter(|answered_at| start < *answered_at && *answered_at < end)
    }

    /// Sends a ping, unless one is in flight.
    fn send(&self, ping: &Arc<dyn Ping>) {
        let mut latest = self.ping.lock();
        if latest.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }

        let client = self.client.clone();
        let answered_at = Arc::clone(&self.answered_at);
        let context = context_until(std::time::Instant::now() + MAX_ATTEMPT_TIMEOUT);
        let ping = Arc::clone(ping);
        let task = tokio::spawn(async move {
            let reply = client.call(context, ping.request()).await;
            if reply.is_ok_and(|reply| ping.is_healthy(reply)) {
                *answered_at.lock() = Some(Instant::now());
            }
        });
        *latest = Some(AbortOnDropHandle::new(task));
    }
}
