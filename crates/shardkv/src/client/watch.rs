//! Starts a watch of the sharded store, and carries its queries to the groups.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::BoxFuture;
use kvpaxos::{
    KeyRange, Version,
    watch::{Changes, ChangesQuery, Position, Watch, WatchError, WatchProgress, WatchTransport},
};
use net::ClientError;
use shardmaster::ShardId;

use super::{Client, Connections, Error};
use crate::{Command, Query, QueryResult, Response, ShardReply, ShardRequest};

/// The number of watches that share connections. Each keeps one call open for each group, and a node
/// may lead several.
const WATCHES_PER_CONNECTION: usize = 64;

impl Client {
    /// Watches `range` from now on, or from the `saved` position of an earlier watch. The watch
    /// follows failovers and shard moves.
    ///
    /// From its first watch on, each group keeps its latest
    /// [`MAX_HISTORY_BYTES`](kvpaxos::MAX_HISTORY_BYTES) of changes.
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
        let first_shard = shards[0].0;
        let clocks = self.update_shards(shards, Command::StartWatch).await;
        let versions = clocks.map_err(Error::widen)?.into_values().collect();
        let own = &self.shared.connections;
        let cluster = own.master.cluster().unwrap_or_default();
        let current = Position::new(cluster, &range, first_shard, versions);
        let progress = WatchProgress::new(range, current, saved)?;
        let shared = self.shared.watch_client.get(WATCHES_PER_CONNECTION, || {
            let connections = Connections::from_parts(own.groups.reopen(), own.master.clone());
            let client = Self::new(connections, net::random_nonce());
            // The shardmaster may be down, and the groups serve without it.
            self.map().into_iter().for_each(|map| client.shared.clerk().update_map((*map).clone()));
            client
        });
        let client = Self { timeout: self.timeout, ..(*shared).clone() };
        Ok(Watch::new(progress, Transport { client, _share: shared }))
    }

    /// Applies `command` to each of `shards` at its owner, and returns their latest versions.
    pub(super) async fn update_shards(
        &self,
        shards: Vec<ShardId>,
        command: impl Fn(Vec<ShardId>) -> Command,
    ) -> Result<BTreeMap<ShardId, Version>, Error> {
        let mut clocks = BTreeMap::new();
        let request = |shards: Vec<_>| ShardRequest::Command(shards.clone(), command(shards));
        let on_reply = |asked: &[ShardId], reply| {
            let ShardReply::Response(Response::Clocks(served)) = reply else { return None };
            clocks.extend(served);
            Some(asked.iter().copied().filter(|shard| !clocks.contains_key(shard)).collect())
        };
        self.ask_owners(shards, request, on_reply).await?;
        Ok(clocks)
    }
}

struct Transport {
    client: Client,
    /// Counts this watch among the users of the connections.
    _share: Arc<Client>,
}

impl WatchTransport for Transport {
    fn group_by_owner(&self, shards: &[u16]) -> Vec<Vec<u16>> {
        let sets = self.client.group_by_owner(&shard_ids(shards));
        sets.into_iter().map(|set| set.into_iter().map(|shard| shard.0).collect()).collect()
    }

    fn changes(&self, query: ChangesQuery) -> BoxFuture<'_, Result<Changes, ClientError>> {
        Box::pin(async move { self.read(query).await.map_err(Error::widen) })
    }
}

impl Transport {
    async fn read(&self, query: ChangesQuery) -> Result<Changes, Error> {
        let client = Client { timeout: query.timeout(self.client.timeout), ..self.client.clone() };
        let asked = Vec::from_iter(query.after.iter().map(|(shard, _)| *shard));
        if query.can_wait {
            let request = ShardRequest::Query(shard_ids(&asked), Query::Changes(query));
            return match client.request(request).await? {
                ShardReply::QueryResult(QueryResult::Changes(changes)) => Ok(changes),
                ShardReply::Split => Ok(Changes { moved: asked, ..Changes::default() }),
                _ => Err(Error::Malformed),
            };
        }
        let mut all = Changes::default();
        let request = |shards: Vec<ShardId>| {
            let mut part = query.clone();
            part.after.retain(|(shard, _)| shards.contains(&ShardId(*shard)));
            ShardRequest::Query(shards, Query::Changes(part))
        };
        let on_reply = |_: &[_], reply| {
            let ShardReply::QueryResult(QueryResult::Changes(mut part)) = reply else {
                return None;
            };
            let moved = std::mem::take(&mut part.moved);
            all.extend(part);
            Some(shard_ids(&moved))
        };
        client.ask_owners(shard_ids(&asked), request, on_reply).await?;
        Ok(all)
    }
}

fn shard_ids(numbers: &[u16]) -> Vec<ShardId> {
    numbers.iter().copied().map(ShardId).collect()
}
