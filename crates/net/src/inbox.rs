//! The bounded door of one core: whoever wants something puts a letter in and waits for a one-shot.

use protocol::NodeId;
use tokio::sync::{mpsc, oneshot};

/// A request with its sender and reply channel.
pub(crate) struct Envelope<Q, R> {
    pub(crate) peer: Option<NodeId>,
    pub(crate) request: Q,
    /// `None` if the sender does not wait for the reply.
    pub(crate) reply_tx: Option<oneshot::Sender<R>>,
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
    pub(crate) envelopes: mpsc::Receiver<Envelope<Q, R>>,
}

/// Creates an inbox for up to `capacity` queued requests, usually
/// [`INBOX_CAPACITY`](crate::limits::INBOX_CAPACITY).
#[must_use]
pub fn inbox<Q, R>(capacity: usize) -> (Inbox<Q, R>, InboxReceiver<Q, R>) {
    let (sender, envelopes) = mpsc::channel(capacity);
    (Inbox { envelopes: sender }, InboxReceiver { envelopes })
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
        self.envelopes.send(envelope).await.map_err(|_| InboxClosed)?;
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
