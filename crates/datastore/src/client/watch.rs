//! Runs a [`WatchProgress`] over real connections.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, Mutex, PoisonError, Weak},
    task::Poll,
    time::Duration,
};

use futures_util::FutureExt;
use shardkv::ShardId;
use tokio_util::task::AbortOnDropHandle;

use super::{Client, ask_owners};
use crate::{
    Change, Command, Error, KeyRange, Query, QueryResult, ShardQuery,
    watch::{Changes, ChangesQuery, Position, WatchEnded, WatchProgress},
};

/// The number of watches that share connections. Each keeps one call open for each group, and a node
/// may lead several.
const WATCHES_PER_CONNECTION: usize = 64;

/// The error of a watch. After any error but a [`WatchEnded`], the watch can go on.
pub type WatchError = net::ClientError<WatchEnded>;

impl Client {
    /// Watches `range` from now on, or from the `saved` position of an earlier watch. The watch
    /// follows failovers and shard moves.
    ///
    /// From its first watch on, each group keeps its latest
    /// [`MAX_HISTORY_BYTES`](crate::MAX_HISTORY_BYTES) of changes.
    ///
    /// # Errors
    ///
    /// If a group cannot be reached in time, or `saved` is of another store.
    pub async fn watch(
        &self,
        range: KeyRange,
        saved: Option<Position>,
    ) -> Result<Watch, WatchError> {
        let shards = self.shards_of_range(&range).await.map_err(Error::widen)?;
        let first_shard = shards[0];
        let clocks = self.update_shards(shards, Command::StartWatch).await;
        let versions = clocks.map_err(Error::widen)?.into_values().collect();
        let own = self.shardkv();
        let cluster = own.connections().master().cluster().unwrap_or_default();
        let current = Position::new(cluster, &range, first_shard, versions);
        let progress = WatchProgress::new(range, current, saved)?;
        Ok(Watch {
            progress,
            client: self.watches.get(own),
            timeout: own.timeout,
            open: BTreeMap::new(),
        })
    }
}

/// The changes of a range of keys: each one once, in order within its shard and so for each key.
///
/// There is no order between shards, and the changes of a transaction may arrive apart.
pub struct Watch {
    progress: WatchProgress,
    /// Its reference count is the number of watches that use its connections.
    client: Arc<shardkv::Client>,
    timeout: Duration,
    /// The open queries, by their shards.
    open: BTreeMap<Vec<ShardId>, AbortOnDropHandle<Result<Changes, Error>>>,
}

impl Watch {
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
            self.receive().await.map_err(Error::widen)?;
        }
    }

    /// Like [`next`](Self::next), but returns `None` once every change that was committed before this
    /// call has been returned. That takes up to [`MAX_HOLD`](crate::watch::MAX_HOLD) and a round trip.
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
            self.receive().await.map_err(Error::widen)?;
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
        for shards in self.progress.shard_sets(|shards| self.client.group_by_owner(shards)) {
            let task = open.remove(&shards).unwrap_or_else(|| {
                let (mut client, query) = ((*self.client).clone(), self.progress.query(&shards));
                client.timeout = query.timeout(self.timeout);
                AbortOnDropHandle::new(tokio::spawn(read_changes(client, query)))
            });
            self.open.insert(shards, task);
        }
    }

    /// Waits for a reply, and takes all that have arrived, so that no group can starve another.
    async fn receive(&mut self) -> Result<(), Error> {
        poll_fn(|context| {
            let (mut result, count) = (Ok(()), self.open.len());
            self.open.retain(|shards, task| {
                let Poll::Ready(reply) = task.poll_unpin(context) else { return true };
                // A task is cancelled only if the runtime is shutting down.
                let reply = reply.unwrap_or(Err(Error::Unreachable(String::new())));
                let reply = reply.map_err(|error| result = Err(error));
                self.progress.on_reply(shards, reply.unwrap_or_default());
                false
            });
            if self.open.len() < count { Poll::Ready(result) } else { Poll::Pending }
        })
        .await
    }
}

/// Sends a query, with retries. One that cannot wait also follows its shards to other groups.
async fn read_changes(client: shardkv::Client, query: ChangesQuery) -> Result<Changes, Error> {
    let asked = Vec::from_iter(query.after.iter().map(|(shard, _)| *shard));
    if query.can_wait {
        let request = ShardQuery(asked.clone(), Query::Changes(query));
        return match client.request(request, client.deadline()).await? {
            Some(QueryResult::Changes(changes)) => Ok(changes),
            None => Ok(Changes { moved: asked, ..Changes::default() }),
            Some(_) => Err(Error::Malformed),
        };
    }
    let mut all = Changes::default();
    let request = |shards: Vec<ShardId>| {
        let mut part = query.clone();
        part.after.retain(|(shard, _)| shards.contains(shard));
        ShardQuery(shards, Query::Changes(part))
    };
    let on_reply = |_: &[_], reply| {
        let QueryResult::Changes(mut part) = reply else { return None };
        let moved = std::mem::take(&mut part.moved);
        all.extend(part);
        Some(moved)
    };
    ask_owners(&client, asked, request, on_reply).await?;
    Ok(all)
}

/// The connections of a client's newest watches.
///
/// A watch keeps a call open, and a connection carries a limited number of calls. Watches therefore
/// share no connection with other requests, and only a few of them share one.
#[derive(Default)]
pub(super) struct SharedByWatches(Mutex<Weak<shardkv::Client>>);

impl SharedByWatches {
    /// Returns the client for a new watch, with other connections than those of `own`.
    fn get(&self, own: &shardkv::Client) -> Arc<shardkv::Client> {
        let mut newest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let shared =
            newest.upgrade().filter(|shared| Arc::strong_count(shared) <= WATCHES_PER_CONNECTION);
        let shared = shared.unwrap_or_else(|| Arc::new(own.reopen(net::random_nonce())));
        *newest = Arc::downgrade(&shared);
        shared
    }
}
