//! Finds the keys that wait for a group that is down, so that requests for them are refused at once.
//!
//! Otherwise each such request would hold its permits, and its place in a Redis pipeline, until it times
//! out. A few hundred of them would leave no permit for the groups that work.
//!
//! No guarantee of safety rests on this file: a refused request has not been sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter::once,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use datastore::Error;
use futures_util::future::join_all;
use shardkv::{Gid, ShardId, ShardMap};
use tokio::time::{MissedTickBehavior, interval};
use txn2pc::{
    Client, Query, QueryResult,
    layer::{ShardReply, ShardRequest},
};

use crate::{Store, mutex::lock};

/// How often the gateway asks each group whether it works.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time without an answer after which a group counts as down. A failover takes less. An outage is thus
/// known after at most 1 s + 4 s, which is when the first request for that group times out.
const DOWN_AFTER: Duration = Duration::from_secs(4);

/// What a gateway knows of the groups that are down.
#[derive(Default)]
pub(crate) struct Outages(Mutex<Option<Outage>>);

struct Outage {
    map: Arc<ShardMap>,
    /// The shards that no working group serves, each with the group for which it waits.
    shards: BTreeMap<ShardId, Gid>,
    /// The keys of other shards that stay locked until a group is back, each with that group.
    keys: BTreeMap<Bytes, Gid>,
}

impl Outages {
    /// Returns whether any request would be refused.
    pub(crate) fn is_a_group_down(&self) -> bool {
        lock(&self.0).is_some()
    }

    /// Fails, as not applied, if one of `keys` needs a group that is down.
    pub(crate) fn check_keys(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<(), Error> {
        let Some(outage) = &*lock(&self.0) else { return Ok(()) };
        refuse(keys.into_iter().find_map(|key| outage.group_awaited_by(key.as_ref())))
    }

    /// Fails, as not applied, if one of `shards` needs a group that is down.
    pub(crate) fn check_shards(&self, shards: &[ShardId]) -> Result<(), Error> {
        let Some(outage) = &*lock(&self.0) else { return Ok(()) };
        refuse(shards.iter().find_map(|shard| outage.shards.get(shard)))
    }

    /// Keeps asking the groups of `store`, once it is connected. Never returns.
    pub(crate) async fn follow(&self, store: &Store) {
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            checks.tick().await;
            let Some(client) = store.connected_client() else { continue };
            let client = client.transactions().clone().with_timeout(DOWN_AFTER);
            let outage = Outage::find(&client).await;
            *lock(&self.0) = outage;
        }
    }
}

impl Outage {
    /// Asks all groups. Returns `None` if all answer, and also if none does: a refusal would then help no
    /// other request, and a request that waits may still succeed.
    async fn find(client: &Client) -> Option<Self> {
        let map = client.shardkv().map().filter(|map| map.groups.len() > 1)?;
        let all = BTreeSet::from_iter(map.groups.keys().copied());
        let replies = ask(client, &all, Query::Shardkv(shardkv::Query::TopLayer)).await;
        let (working, down): (BTreeSet<_>, _) = all.iter().partition(|it| replies.contains_key(it));
        if working.is_empty() || down.is_empty() {
            return None;
        }
        // The failed query has renewed the map, if the shardmaster works.
        let map = client.shardkv().map()?;
        let shards = unserved_shards(client, &map, &down).await;
        let keys = locked_keys(client, &working, &shards).await;
        (!shards.is_empty()).then_some(Self { map, shards, keys })
    }

    fn group_awaited_by(&self, key: &[u8]) -> Option<&Gid> {
        self.shards.get(&self.map.shard_of(key)).or_else(|| self.keys.get(key))
    }
}

/// Returns the shards that no working group serves, each with the group of `down` for which it waits.
///
/// The map does not say whether a shard has reached its owner. A shard on its way from group 1 to group 2
/// can be served by either. So if one of the two is down, the other is asked whether it serves the shard.
async fn unserved_shards(
    client: &Client,
    map: &ShardMap,
    down: &BTreeSet<Gid>,
) -> BTreeMap<ShardId, Gid> {
    let holders = |shard| once(map.owner(shard)).chain(map.sources(shard));
    let with_group = |(shard, _)| Some((shard, holders(shard).find(|gid| down.contains(gid))?));
    let mut shards = BTreeMap::from_iter(map.shards().filter_map(with_group));
    let others = &BTreeSet::from_iter(shards.keys().flat_map(|shard| holders(*shard))) - down;
    for reply in ask(client, &others, Query::Shardkv(shardkv::Query::Overview)).await.values() {
        let QueryResult::Shardkv(shardkv::QueryResult::Overview(overview)) = reply else {
            continue;
        };
        for (shard, _) in &overview.serving {
            shards.remove(shard);
        }
    }
    shards
}

/// Returns the keys in the `working` groups that are write-locked by a transaction which needs one of the
/// `unserved` shards. A group lists only so many transactions and keys, and requests for the others wait.
async fn locked_keys(
    client: &Client,
    working: &BTreeSet<Gid>,
    unserved: &BTreeMap<ShardId, Gid>,
) -> BTreeMap<Bytes, Gid> {
    let mut keys = BTreeMap::new();
    for reply in ask(client, working, Query::PreparedTxns).await.into_values() {
        let QueryResult::PreparedTxns(txns) = reply else { continue };
        for txn in txns {
            if let Some(gid) = txn.participants.iter().find_map(|shard| unserved.get(shard)) {
                keys.extend(txn.writes.into_iter().map(|key| (key, *gid)));
            }
        }
    }
    keys
}

/// Sends `query` to the leaders of `groups`, and returns the results that arrive in time.
async fn ask(client: &Client, groups: &BTreeSet<Gid>, query: Query) -> BTreeMap<Gid, QueryResult> {
    let requests = groups.iter().map(|gid| ShardRequest::GroupQuery(*gid, query.clone()));
    let replies = join_all(Vec::from_iter(requests.map(|it| client.request(it)))).await;
    let results = groups.iter().zip(replies).filter_map(|(gid, reply)| match reply {
        Ok(ShardReply::QueryResult(result)) => Some((*gid, result)),
        _ => None,
    });
    results.collect()
}

/// Fails if a request has to wait for a group.
fn refuse(awaited: Option<&Gid>) -> Result<(), Error> {
    let Some(gid) = awaited else { return Ok(()) };
    // The text is appended to the error's own message.
    Err(Error::Unreachable(format!(
        ": {gid} is down, and a key of this request is in that group or stays locked until it is \
         back; see `synod status`"
    )))
}
