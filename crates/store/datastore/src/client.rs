//! The async client of the store. Each feature adds its calls in a file of its own.

#![deny(clippy::disallowed_methods)]

mod backup;
mod delete;
mod expiry;
mod restore;
mod scan;
pub(crate) mod watch;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use protocol::Time;
use shardkv::{ShardId, layer::Request};

use crate::{Command, Connections, Error, KeyRange, Response, Version, request::ShardCommand};
pub use backup::Backup;
pub use delete::delete_refused_hint;
pub use restore::{Restore, RestoreError, RestoreRefusal};

/// The pause before shards that were not where they were expected are asked for again.
const REGROUP_DELAY: Duration = Duration::from_millis(2);

/// The timeout of this layer that a simulation varies, like [those of `shardkv`](shardkv::Limits).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// How long the groups wait for each other in the first attempt at a backup. Each further attempt
    /// doubles it.
    pub first_pause: Duration,
}

impl Limits {
    /// The value of every real store.
    pub const DEFAULT: Self = Self { first_pause: Duration::from_millis(500) };
}

/// A client of the store. Requests may run concurrently, and clones share one session.
#[derive(Clone)]
pub struct Client {
    txn2pc: txn2pc::Client,
    limits: Limits,
    watches: Arc<watch::SharedByWatches>,
}

impl Client {
    /// Creates a client that retries each operation for 5 s. Each should have a different `seed`.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        Self::wrap(txn2pc::Client::new(connections, seed), Limits::DEFAULT)
    }

    /// Creates a client that shares the session and the environment of `txn2pc`.
    #[must_use]
    pub fn wrap(txn2pc: txn2pc::Client, limits: Limits) -> Self {
        Self { txn2pc, limits, watches: Arc::default() }
    }

    /// Returns a client that retries each operation of every layer for up to `timeout`.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { txn2pc: self.txn2pc.with_timeout(timeout), ..self }
    }

    /// Returns the client for transactions.
    #[must_use]
    pub fn txn2pc(&self) -> &txn2pc::Client {
        &self.txn2pc
    }

    /// Returns the client for single keys.
    #[must_use]
    pub fn shardkv(&self) -> &shardkv::Client {
        self.txn2pc.shardkv()
    }

    /// Returns the shards that can hold a key of `range`: all, or the one of its hash tag.
    ///
    /// # Errors
    ///
    /// If a bound of the range is too long, or the client has no shard map and cannot get one.
    pub async fn shards_of_range(&self, range: &KeyRange) -> Result<Vec<ShardId>, Error> {
        if !range.is_within_limits() {
            return Err(Error::TooLarge);
        }

        // All keys that begin with the same complete hash tag are in one shard.
        let map = self.shardkv().fixed_map().await?;
        if let Some(prefix) = map.scheme.deciding_prefix(&range.start)
            && KeyRange::prefix(range.start.slice_ref(prefix)).covers(range)
        {
            return Ok(vec![map.shard_of(&range.start)]);
        }
        Ok(map.shards().map(|(shard, _)| shard).collect())
    }

    /// Applies `command` to each of `shards` at its owner, and returns their latest versions.
    async fn update_shards(
        &self,
        shards: Vec<ShardId>,
        command: impl Fn(Vec<ShardId>) -> Command,
    ) -> Result<BTreeMap<ShardId, Version>, Error> {
        let mut versions = BTreeMap::new();
        let request =
            |shards: Vec<_>| ShardCommand { shards: shards.clone(), command: command(shards) };
        let on_reply = |asked: &[ShardId], reply| {
            let Response::LastVersions(served) = reply else { return None };
            Some(add_served(&mut versions, served, asked))
        };
        ask_owners(self.shardkv(), shards, request, on_reply).await?;
        Ok(versions)
    }
}

/// Adds what a group has said of the shards that it serves, and returns the others of `asked`.
fn add_served<T>(
    all: &mut BTreeMap<ShardId, T>,
    served: Vec<(ShardId, T)>,
    asked: &[ShardId],
) -> Vec<ShardId> {
    all.extend(served);
    asked.iter().copied().filter(|shard| !all.contains_key(shard)).collect()
}

/// Sends `request` to the owners of `shards` until each shard has been served once.
///
/// `on_reply` gets the shards that were asked for and their reply. It returns those that the
/// group does not serve, or `None` for an unexpected reply.
async fn ask_owners<R: Request>(
    client: &shardkv::Client,
    shards: Vec<ShardId>,
    request: impl Fn(Vec<ShardId>) -> R,
    on_reply: impl FnMut(&[ShardId], R::Reply) -> Option<Vec<ShardId>>,
) -> Result<(), Error> {
    let send = |shards, deadline| client.request(request(shards), deadline);
    ask_owners_with(client, shards, send, on_reply).await
}

/// Like [`ask_owners`], with a function that sends the request for some shards until a deadline.
async fn ask_owners_with<Reply, F: Future<Output = Result<Option<Reply>, Error>>>(
    client: &shardkv::Client,
    shards: Vec<ShardId>,
    send: impl Fn(Vec<ShardId>, Time) -> F,
    mut on_reply: impl FnMut(&[ShardId], Reply) -> Option<Vec<ShardId>>,
) -> Result<(), Error> {
    let deadline = client.deadline();
    let mut sets = client.group_by_owner(&shards);
    loop {
        let calls: Vec<F> = sets.iter().map(|set| send(set.clone(), deadline)).collect();
        let replies = try_join_all(calls).await?;

        // Unserved shards stay apart from others, so that their next reply is a `WrongGroup`,
        // from which the clerk learns the owner.
        for (set, reply) in std::mem::take(&mut sets).into_iter().zip(replies) {
            let unserved = match reply {
                None => set,
                Some(reply) => on_reply(&set, reply).ok_or(Error::Malformed)?,
            };
            sets.extend(client.group_by_owner(&unserved));
        }

        let Some(shard) = sets.iter().flatten().next() else { return Ok(()) };
        if client.environment().now() >= deadline {
            return Err(Error::Unreachable(format!(": no group that answers serves {shard}")));
        }
        client.environment().sleep(REGROUP_DELAY).await;
    }
}
