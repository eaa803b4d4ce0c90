//! Runs a [`WatchProgress`] over the connections of either store.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, Mutex, PoisonError, Weak},
    task::Poll,
};

use futures_util::{FutureExt, future::BoxFuture};
use net::ClientError;
use tokio_util::task::AbortOnDropHandle;

use super::{Changes, ChangesQuery, Position, WatchEnded, WatchProgress};
use crate::Change;

/// The error of a watch. After any error but a [`WatchEnded`], the watch can go on.
pub type WatchError = ClientError<WatchEnded>;

/// The way in which a [`Watch`] reaches its store.
pub trait WatchTransport: Send + Sync + 'static {
    /// Partitions ascending `shards` by their presumed owner, keeping their order.
    fn group_by_owner(&self, shards: &[u16]) -> Vec<Vec<u16>>;

    /// Sends a query, with retries. One that cannot wait also follows its shards to other groups.
    fn changes(&self, query: ChangesQuery) -> BoxFuture<'_, Result<Changes, ClientError>>;
}

/// The changes of a range of keys: each one once, in order within its shard and so for each key.
///
/// There is no order between shards, and the changes of a transaction may arrive apart.
pub struct Watch {
    progress: WatchProgress,
    transport: Arc<dyn WatchTransport>,
    /// The open queries, by their shards.
    open: BTreeMap<Vec<u16>, AbortOnDropHandle<Result<Changes, ClientError>>>,
}

impl Watch {
    /// Creates a watch. Programs get one from the client of their store.
    pub fn new(progress: WatchProgress, transport: impl WatchTransport) -> Self {
        Self { progress, transport: Arc::new(transport), open: BTreeMap::new() }
    }

    /// Waits for the next change. Dropping the future loses none.
    ///
    /// # Errors
    ///
    /// [`WatchEnded::Compacted`] if the watcher has fallen too far behind. Another error says that a
    /// group has not answered within the client's timeout: call again to keep waiting.
    pub async fn next(&mut self) -> Result<Change, WatchError> {
        loop {
            if let Some(change) = self.progress.next_change()? {
                return Ok(change);
            }
            self.open_queries();
            self.receive().await.map_err(ClientError::widen)?;
        }
    }

    /// Like [`next`](Self::next), but returns `None` once every change that was committed before this
    /// call has been returned. That takes up to [`MAX_HOLD`](super::MAX_HOLD) and a round trip.
    ///
    /// Silence alone does not tell a quiet range from a group that cannot be reached.
    ///
    /// # Errors
    ///
    /// As for [`next`](Self::next).
    pub async fn catch_up(&mut self) -> Result<Option<Change>, WatchError> {
        self.open.clear();
        self.progress.begin_catch_up();
        loop {
            let change = self.progress.next_change()?;
            if change.is_some() || self.progress.has_caught_up() {
                return Ok(change);
            }
            self.open_queries();
            self.receive().await.map_err(ClientError::widen)?;
        }
    }

    /// Returns the position after the last change that [`next`](Self::next) has returned.
    ///
    /// It also advances while `next` waits. Save it now and then even without a change, so that it
    /// stays within the history of a busy store.
    #[must_use]
    pub fn position(&self) -> &Position {
        self.progress.position()
    }

    /// Returns whether [`next`](Self::next) would return a change without waiting.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        self.progress.has_pending()
    }

    fn open_queries(&mut self) {
        let mut open = std::mem::take(&mut self.open);
        for shards in self.progress.shard_sets(|shards| self.transport.group_by_owner(shards)) {
            let task = open.remove(&shards).unwrap_or_else(|| {
                let (transport, query) = (self.transport.clone(), self.progress.query(&shards));
                AbortOnDropHandle::new(tokio::spawn(async move { transport.changes(query).await }))
            });
            self.open.insert(shards, task);
        }
    }

    /// Waits for a reply, and takes all that have arrived, so that no group can starve another.
    async fn receive(&mut self) -> Result<(), ClientError> {
        poll_fn(|context| {
            let (mut result, count) = (Ok(()), self.open.len());
            self.open.retain(|shards, task| {
                let Poll::Ready(reply) = task.poll_unpin(context) else { return true };
                // A task is cancelled only if the runtime is shutting down.
                let reply = reply.unwrap_or(Err(ClientError::Unreachable(String::new())));
                let reply = reply.map_err(|error| result = Err(error));
                self.progress.on_reply(shards, reply.unwrap_or_default());
                false
            });
            if self.open.len() < count { Poll::Ready(result) } else { Poll::Pending }
        })
        .await
    }
}

/// The connections of a client's newest watches.
///
/// A watch keeps a call open, and a connection carries a limited number of calls. Watches therefore
/// share no connection with other requests, and only a few of them share one.
#[derive(Debug)]
pub struct SharedByWatches<T>(Mutex<Weak<T>>);

impl<T> Default for SharedByWatches<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> SharedByWatches<T> {
    /// Returns the connections for a new watch. Calls `open` if `max_watches` use the present ones.
    pub fn get(&self, max_watches: usize, open: impl FnOnce() -> T) -> Arc<T> {
        let mut newest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = newest.upgrade().filter(|shared| Arc::strong_count(shared) <= max_watches);
        let shared = shared.unwrap_or_else(|| Arc::new(open()));
        *newest = Arc::downgrade(&shared);
        shared
    }
}
