//! Counts the requests of clients and their replies in the node's [`MessageBudget`], and refuses those beyond it.
//!
//! A refused request gets `Busy`, and its client sends it again. The size of a reply is known only once the
//! replica has produced it, so a reply that does not fit is dropped. The client of a query then gets `Busy`
//! too. A command has been applied by then, so its client gets `OutcomeUnknown`, and the retry fetches the
//! response as it does after any lost reply.
//!
//! Consensus is not counted, and a node's question about the status is never refused. The reserve is for
//! [urgent](Metered::is_urgent) commands, for a client's question about the status, and for the requests
//! of other nodes. A forwarded request does not say who has sent it, so it counts as that of a client.
//!
//! Refusing a large message is costly, because the node has received or produced all of it. If 200 clients
//! each repeated 1 MiB ten times a second, the node would do nothing else. So such a `Busy` is sent late.

use std::{sync::Arc, time::Duration};

use net::{
    Inbox, InboxClosed, attempt_timeout,
    budget::{Charge, Charged, MessageBudget, Pool},
    limits::{LARGE_FRAME, MAX_DEADLINE},
};
use parking_lot::Mutex;
use protocol::NodeId;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    Codec, Metered,
    client::ATTEMPT_TIMEOUT,
    consensus::RequestError,
    message::{ClientRequest, Reply, Request},
};

/// The bytes that a request counts besides its length. They cover its handler, and a reply up to this size.
const OVERHEAD_BYTES: usize = 1 << 10;
/// A request of more bytes counts until the replica has answered it, even if its client has gone by then.
const MAX_CANCELLABLE_BYTES: usize = 4 << 10;
/// The rate at which the clients of refused large messages are told to retry, in bytes per second.
const RETRY_BYTES_PER_SECOND: f64 = (64 << 20) as f64;

/// Who has sent a request. The requests of nodes may use the reserve.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Client,
    Node,
}

/// A budget, and the state machine's rule for its reserve.
pub(crate) struct ClientBudget {
    pub(crate) budget: MessageBudget,
    is_urgent: fn(&ClientRequest) -> bool,
    /// The time at which the latest refusal of a large message is sent.
    last_retry: Mutex<Instant>,
}

/// A request that fits into the budget.
pub(crate) struct Admitted {
    budget: Arc<ClientBudget>,
    charge: Option<Charge>,
    bytes: usize,
    is_command: bool,
    is_from_node: bool,
}

/// A request or reply that was dropped, with the time for which its client is to wait.
pub(crate) struct Refused(Duration);

impl ClientBudget {
    pub(crate) fn new<M: Metered>(budget: MessageBudget) -> Arc<Self> {
        let is_urgent = |request: &ClientRequest| {
            request.is_command
                && M::Command::decode(&request.bytes).is_some_and(|command| M::is_urgent(&command))
        };
        Arc::new(Self { budget, is_urgent, last_retry: Instant::now().into() })
    }

    /// Counts `request`. Call this before the handler's first await, so that a refused request is dropped
    /// before the server decodes the next one.
    pub(crate) fn admit<Q>(
        self: &Arc<Self>,
        request: &Request<Q>,
        origin: Origin,
    ) -> Result<Admitted, Refused> {
        let is_from_node = origin == Origin::Node;
        let client = if let Request::Client(client) = request { Some(client) } else { None };
        let bytes = client.map_or(0, |client| client.bytes.len());
        let is_command = client.is_some_and(|client| client.is_command);

        let is_urgent = || is_from_node || client.is_none_or(self.is_urgent);
        let charge = self.budget.try_charge(Pool::Requests, bytes + OVERHEAD_BYTES, is_urgent);
        // The other nodes would take a replica for dead that does not tell its status.
        let is_exempt = is_from_node && client.is_none();
        if charge.is_none() && !is_exempt {
            return Err(self.refuse(bytes, bytes));
        }
        Ok(Admitted { budget: Arc::clone(self), charge, bytes, is_command, is_from_node })
    }

    /// Chooses when to report that a message of `dropped_bytes` was dropped. The delay takes at most half
    /// of the time for which the client waits.
    fn refuse(&self, dropped_bytes: usize, request_bytes: usize) -> Refused {
        if dropped_bytes <= LARGE_FRAME {
            return Refused(Duration::ZERO);
        }

        // Each refusal is sent after the previous one, later by the time that its bytes take at the
        // rate for retries.
        let mut last = self.last_retry.lock();
        let now = Instant::now();
        let gap = Duration::from_secs_f64(dropped_bytes as f64 / RETRY_BYTES_PER_SECOND);
        let delay = (last.duration_since(now) + gap)
            .min(attempt_timeout(ATTEMPT_TIMEOUT, request_bytes, 0) / 2);
        *last = (now + delay).max(*last);
        Refused(delay)
    }
}

impl Refused {
    /// Waits, and returns `Busy`.
    pub(crate) async fn reply<R>(self) -> Charged<Reply<R>> {
        if !self.0.is_zero() {
            // Boxed, so that this rare wait does not enlarge the future of every request.
            Box::pin(sleep(self.0)).await;
        }
        Charged { reply: Reply::Error(RequestError::Busy), charge: None }
    }
}

impl Admitted {
    /// Passes the request to its replica, like [`Inbox::request`].
    pub(crate) async fn send<Q: Send + 'static, R: Send + 'static>(
        &mut self,
        replica: &Inbox<Q, R>,
        peer: Option<NodeId>,
        request: Q,
    ) -> Result<R, InboxClosed> {
        if self.bytes <= MAX_CANCELLABLE_BYTES {
            return replica.request(peer, request).await;
        }

        // The server drops this handler when the client gives up, but the request stays in the replica's
        // queues. A client that retries after each timeout could otherwise fill all of them.
        let replica = replica.clone();
        let charge = self.charge.take();
        let wait = async move { (replica.request(peer, request).await, charge) };
        let Ok(Ok((reply, charge))) = tokio::spawn(timeout(MAX_DEADLINE, wait)).await else {
            return Err(InboxClosed);
        };
        self.charge = charge;
        reply
    }

    /// Counts `reply` in place of its request, or replaces it by an error that makes the client retry.
    pub(crate) async fn finish<R>(self, reply: Reply<R>) -> Charged<Reply<R>> {
        match self.charge_reply(reply) {
            Ok(charged) => charged,
            Err(refused) => refused.reply().await,
        }
    }

    fn charge_reply<R>(self, reply: Reply<R>) -> Result<Charged<Reply<R>>, Refused> {
        let bytes = if let Reply::Done(done) = &reply { done.bytes.len() } else { 0 };
        if bytes <= OVERHEAD_BYTES {
            return Ok(Charged { reply, charge: self.charge });
        }

        match self.budget.budget.try_charge(Pool::Replies, bytes, || self.is_from_node) {
            // This is not delayed, because a state machine may keep a large response only briefly.
            None if self.is_command => {
                Ok(Charged { reply: Reply::Error(RequestError::OutcomeUnknown), charge: None })
            }
            None => Err(self.budget.refuse(bytes, self.bytes)),
            charge => Ok(Charged { reply, charge }),
        }
    }
}
