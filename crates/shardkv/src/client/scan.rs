//! Listing, and the search for the owners of many shards that it shares with watches.

use std::time::Duration;

use futures_util::future::try_join_all;
use kvpaxos::{KeyRange, Page, Scan};
use net::Retries;
use paxosrsm::clerk::MAX_BACKOFF;
use shardmaster::ShardId;
use tokio::time::{Instant, sleep};

use super::{Client, Error};
use crate::{Query, QueryResult, ShardReply, ShardRequest};

/// The pause before shards that were not where they were expected are asked for again.
const REGROUP_DELAY: Duration = Duration::from_millis(2);

impl Client {
    /// Returns the first keys of a range in byte order. To list the whole range, repeat the call
    /// from [`Page::next`] until that is `None`.
    ///
    /// Each key's value, or its absence, was current at some moment of the call. **A listing is not
    /// a snapshot,** and may show part of a transaction.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn scan(&self, scan: Scan) -> Result<Page, Error> {
        let mut pages = Vec::new();
        let request =
            |shards: Vec<_>| ShardRequest::Query(shards.clone(), Query::Scan(shards, scan.clone()));
        let on_reply = |_: &[_], reply| match reply {
            ShardReply::QueryResult(QueryResult::Page(page, moved)) => {
                pages.push(page);
                Some(moved)
            }
            _ => None,
        };
        self.ask_owners(self.shards_of_range(&scan.range).await?, request, on_reply).await?;
        Ok(scan.merge(pages))
    }

    /// Returns the shards that can hold a key of `range`: all, or the one of its hash tag.
    pub(super) async fn shards_of_range(&self, range: &KeyRange) -> Result<Vec<ShardId>, Error> {
        if !range.is_within_limits() {
            return Err(Error::TooLarge);
        }
        // Until the first group joins, even the number of shards can change.
        let (mut map, deadline) = (self.map().unwrap_or_default(), self.deadline());
        while !map.is_sharding_fixed() {
            map = self.latest_map().await?.into();
            if !map.is_sharding_fixed() && !Retries::until(deadline).back_off(MAX_BACKOFF).await {
                return Err(Error::Unreachable(": no group has joined yet".to_owned()));
            }
        }
        let tagged = map.scheme.deciding_prefix(&range.start);
        Ok(match tagged.map(|prefix| KeyRange::prefix(range.start.slice_ref(prefix))) {
            Some(tagged) if tagged.covers(range) => vec![map.shard_of(&range.start)],
            _ => map.shards().map(|(shard, _)| shard).collect(),
        })
    }

    /// Sends `request` to the owners of `shards` until each shard has been served once.
    ///
    /// `on_reply` gets the shards that were asked for and their reply. It returns those that the
    /// group does not serve, or `None` for an unexpected reply.
    pub(super) async fn ask_owners(
        &self,
        shards: Vec<ShardId>,
        request: impl Fn(Vec<ShardId>) -> ShardRequest,
        mut on_reply: impl FnMut(&[ShardId], ShardReply) -> Option<Vec<ShardId>>,
    ) -> Result<(), Error> {
        let deadline = self.deadline();
        let mut sets = self.group_by_owner(&shards);
        loop {
            let send = |set: &Vec<_>| {
                let started = self.shared.clerk().submit(request(set.clone()));
                self.run(started, deadline)
            };
            let replies = try_join_all(sets.iter().map(send)).await?;
            // Unserved shards stay apart from others, so that their next reply is a `WrongGroup`,
            // from which the clerk learns the owner.
            for (set, reply) in std::mem::take(&mut sets).into_iter().zip(replies) {
                let unserved = match reply {
                    ShardReply::Split => set,
                    reply => on_reply(&set, reply).ok_or(Error::Malformed)?,
                };
                sets.extend(self.group_by_owner(&unserved));
            }
            let Some(shard) = sets.iter().flatten().next() else { return Ok(()) };
            if Instant::now() >= deadline {
                return Err(Error::Unreachable(format!(": no group that answers serves {shard}")));
            }
            sleep(REGROUP_DELAY).await;
        }
    }
}
