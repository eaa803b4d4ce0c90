//! Runs a [`WatchProgress`], and sends its queries.

use std::sync::{Arc, Weak};

use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use shardkv::{ShardId, ShardMap, layer::Runner};
use tokio::sync::oneshot;

use super::{Client, ask_owners};
use crate::{
    Change, Command, Error, KeyRange, Query, QueryResult,
    request::ShardQuery,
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
        let current = self.start_histories(&range).await.map_err(Error::widen)?;
        let progress = WatchProgress::new(range, current, saved)?;

        // `send` keeps `shared` alive, whose reference count is the number of watches that use its
        // connections.
        let shared = self.watches.get(self.shardkv());
        let usual_timeout = self.shardkv().timeout;
        let runner_client = (*shared).clone();
        let send = move |query: ChangesQuery| {
            let mut query_client = (*shared).clone();
            query_client.timeout = query.timeout(usual_timeout);
            read_in_background(&query_client, query)
        };
        Ok(Watch { runner: Runner::new(&runner_client, progress, send) })
    }

    /// Makes the shards of `range` record their changes, and returns their present position.
    async fn start_histories(&self, range: &KeyRange) -> Result<Position, Error> {
        let shards = self.shards_of_range(range).await?;
        let first_shard = shards[0];
        let versions = self.update_shards(shards, Command::StartWatch).await?;
        let cluster = self.shardkv().cluster().unwrap_or_default();
        Ok(Position::new(cluster, range, first_shard, versions.into_values().collect()))
    }
}

/// The changes of a range of keys: each one once, in order within its shard and so for each key.
///
/// There is no order between shards, and the changes of a transaction may arrive apart.
pub struct Watch {
    runner: Runner<'static, WatchProgress>,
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
            if let Some(change) = self.runner.task.next_change()? {
                return Ok(change);
            }
            self.step().await?;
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
        self.runner.task.begin_catch_up();
        loop {
            let change = self.runner.task.next_change()?;
            if change.is_some() || self.runner.task.has_caught_up() {
                return Ok(change);
            }
            self.step().await?;
        }
    }

    /// Returns the position after the last change that [`next`](Self::next) has returned.
    ///
    /// It also advances while `next` waits. Save it now and then even without a change, so that it
    /// stays within the history of a busy store.
    #[must_use]
    pub fn position(&self) -> &Position {
        self.runner.task.position()
    }

    /// Returns whether [`next`](Self::next) would return a change without waiting.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        self.runner.task.has_pending()
    }

    /// Cancels the queries that are no longer needed, and takes the next step of the watch.
    async fn step(&mut self) -> Result<(), WatchError> {
        self.runner.retain_calls(WatchProgress::is_open);
        self.runner.step().await;
        match self.runner.task.failure.take() {
            Some(error) => Err(error.widen()),
            None => Ok(()),
        }
    }
}

/// Runs [`read_changes`] also while the watcher is busy with something else, so that the query's
/// timeout measures only the group. Dropping the future cancels the query.
fn read_in_background(
    client: &shardkv::Client,
    query: ChangesQuery,
) -> BoxFuture<'static, Result<Changes, Error>> {
    let (mut sender, reply) = oneshot::channel();
    let read = read_changes(client.clone(), query);
    client.environment().spawn(Box::pin(async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            result = read => {
                let _ = sender.send(result);
            }
        }
    }));

    // The sender is dropped only if the process is shutting down.
    reply.map(|reply| reply.unwrap_or(Err(Error::Unreachable(String::new())))).boxed()
}

/// Sends a query, with retries. One that cannot wait also follows its shards to other groups.
async fn read_changes(client: shardkv::Client, query: ChangesQuery) -> Result<Changes, Error> {
    let deadline = client.deadline();
    let shards = query.after.iter().map(|(shard, _)| *shard).collect();
    let result = if query.can_wait {
        read_from_owner(&client, shards, query).await
    } else {
        read_moved_shards(&client, shards, &query).await
    };

    // A closed store refuses at once, and a watcher that simply asks again would occupy its thread.
    if let Err(Error::Unavailable(_)) = result {
        client.environment().sleep_until(deadline).await;
    }
    result
}

/// Asks the presumed owner of `shards`, which may hold the query until a key changes.
async fn read_from_owner(
    client: &shardkv::Client,
    shards: Vec<ShardId>,
    query: ChangesQuery,
) -> Result<Changes, Error> {
    let request = ShardQuery { shards: shards.clone(), query: Query::Changes(query) };
    match client.request(request, client.deadline()).await? {
        Some(QueryResult::Changes(changes)) => Ok(changes),
        // The shards no longer have a common owner.
        None => Ok(Changes { moved: shards, ..Changes::default() }),
        Some(_) => Err(Error::Malformed),
    }
}

/// Searches for the owners of `shards`, sends each its part of `query`, and merges the replies.
async fn read_moved_shards(
    client: &shardkv::Client,
    shards: Vec<ShardId>,
    query: &ChangesQuery,
) -> Result<Changes, Error> {
    client.environment().trace("watched shard moved");

    let mut all = Changes::default();
    let request = |shards: Vec<ShardId>| {
        let mut part = query.clone();
        part.after.retain(|(shard, _)| shards.contains(shard));
        ShardQuery { shards, query: Query::Changes(part) }
    };
    let on_reply = |_: &[_], reply| {
        let QueryResult::Changes(mut part) = reply else { return None };
        let moved = std::mem::take(&mut part.moved);
        all.extend(part);
        Some(moved)
    };
    ask_owners(client, shards, request, on_reply).await?;
    Ok(all)
}

/// The connections of a client's newest watches.
///
/// A watch keeps a call open, and a connection carries a limited number of calls. Watches therefore
/// share no connection with other requests, and only a few of them share one.
#[derive(Default)]
pub(super) struct SharedByWatches(Mutex<Weak<shardkv::Client>>);

impl SharedByWatches {
    /// Returns the client for a new watch, with other connections than those of `original`.
    fn get(&self, original: &shardkv::Client) -> Arc<shardkv::Client> {
        let mut newest = self.0.lock();
        // The count includes the new watch, because `upgrade` has added a reference.
        if let Some(shared) = newest.upgrade()
            && Arc::strong_count(&shared) <= WATCHES_PER_CONNECTION
        {
            // The watches learn of a move only if one of their own queries fails.
            if let Some(map) = original.map() {
                shared.update_map(ShardMap::clone(&map));
            }
            return shared;
        }

        let shared = Arc::new(original.reopen(original.environment().nonce()));
        *newest = Arc::downgrade(&shared);
        shared
    }
}
