//! The bounded door of one core: whoever wants something puts a letter in and waits for a one-shot.

use protocol::NodeId;
use tokio::sync::{mpsc, oneshot};

/// One request, and who waits for its answer.
pub(crate) struct Envelope<Q, R> {
    pub(crate) peer: Option<NodeId>,
    pub(crate) request: Q,
    /// `None` if nobody wants to know.
    pub(crate) reply_tx: Option<oneshot::Sender<R>>,
}

/// The core behind an inbox is gone, or it forgot the one who asked. The request may have had its
/// effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the core is gone")]
pub struct InboxClosed;

/// The way in. Cheap to clone; when the last clone is dropped, the core's driver ends.
pub struct Inbox<Q, R> {
    envelopes: mpsc::Sender<Envelope<Q, R>>,
}

/// The core's side of an [`Inbox`], for [`drive`](crate::drive()).
pub struct InboxReceiver<Q, R> {
    pub(crate) envelopes: mpsc::Receiver<Envelope<Q, R>>,
}

/// An inbox with `capacity` for so many waiting requests, usually
/// [`INBOX_CAPACITY`](crate::limits::INBOX_CAPACITY).
#[must_use]
pub fn inbox<Q, R>(capacity: usize) -> (Inbox<Q, R>, InboxReceiver<Q, R>) {
    let (sender, envelopes) = mpsc::channel(capacity);
    (Inbox { envelopes: sender }, InboxReceiver { envelopes })
}

impl<Q, R> Inbox<Q, R> {
    /// Asks and waits for the answer.
    ///
    /// # Errors
    ///
    /// If the core is gone. Give up by dropping the future: the answer then finds nobody.
    pub async fn request(&self, peer: Option<NodeId>, request: Q) -> Result<R, InboxClosed> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let envelope = Envelope { peer, request, reply_tx: Some(reply_tx) };
        self.envelopes.send(envelope).await.map_err(|_| InboxClosed)?;
        reply_rx.await.map_err(|_| InboxClosed)
    }

    /// Tells the core something and does not wait for its answer, only for room. Nothing happens
    /// if the core is gone.
    pub async fn send(&self, request: Q) {
        let envelope = Envelope { peer: None, request, reply_tx: None };
        // A core that is gone has nobody to tell.
        let _ = self.envelopes.send(envelope).await;
    }

    /// Like [`request`](Self::request), but never returns if the core has stopped.
    pub async fn request_or_hang(&self, peer: Option<NodeId>, request: Q) -> R {
        match self.request(peer, request).await {
            Ok(reply) => reply,
            // Nothing true can be said; the caller's deadline tells him.
            Err(InboxClosed) => std::future::pending().await,
        }
    }
}

impl<Q, R> Clone for Inbox<Q, R> {
    fn clone(&self) -> Self {
        Self { envelopes: self.envelopes.clone() }
    }
}
