//! The bounded door of one core: whoever wants something puts a letter in and waits for a one-shot.

use protocol::NodeId;
use tokio::sync::{mpsc, oneshot};

/// One request, and who waits for its answer.
pub(crate) struct Letter<Q, R> {
    pub(crate) peer: Option<NodeId>,
    pub(crate) request: Q,
    /// `None` if nobody wants to know.
    pub(crate) answer: Option<oneshot::Sender<R>>,
}

/// The core behind an inbox is gone, or it forgot the one who asked. The request may have had its
/// effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the core is gone")]
pub struct Gone;

/// The way in. Cheap to clone; when the last clone is dropped, the core's driver ends.
pub struct Inbox<Q, R> {
    letters: mpsc::Sender<Letter<Q, R>>,
}

/// The core's side of an [`Inbox`], for [`drive`](crate::drive()).
pub struct Post<Q, R> {
    pub(crate) letters: mpsc::Receiver<Letter<Q, R>>,
}

/// An inbox with `room` for so many waiting requests, usually
/// [`INBOX`](crate::limits::INBOX).
#[must_use]
pub fn inbox<Q, R>(room: usize) -> (Inbox<Q, R>, Post<Q, R>) {
    let (sender, letters) = mpsc::channel(room);
    (Inbox { letters: sender }, Post { letters })
}

impl<Q, R> Inbox<Q, R> {
    /// Asks and waits for the answer.
    ///
    /// # Errors
    ///
    /// If the core is gone. Give up by dropping the future: the answer then finds nobody.
    pub async fn request(&self, peer: Option<NodeId>, request: Q) -> Result<R, Gone> {
        let (answer, answered) = oneshot::channel();
        let letter = Letter { peer, request, answer: Some(answer) };
        self.letters.send(letter).await.map_err(|_| Gone)?;
        answered.await.map_err(|_| Gone)
    }

    /// Tells the core something and does not wait for its answer, only for room. Nothing happens
    /// if the core is gone.
    pub async fn tell(&self, request: Q) {
        let letter = Letter { peer: None, request, answer: None };
        // A core that is gone has nobody to tell.
        let _ = self.letters.send(letter).await;
    }

    /// Like [`request`](Self::request), but never returns if the core has stopped.
    pub async fn ask(&self, peer: Option<NodeId>, request: Q) -> R {
        match self.request(peer, request).await {
            Ok(reply) => reply,
            // Nothing true can be said; the caller's deadline tells him.
            Err(Gone) => std::future::pending().await,
        }
    }
}

impl<Q, R> Clone for Inbox<Q, R> {
    fn clone(&self) -> Self {
        Self { letters: self.letters.clone() }
    }
}
