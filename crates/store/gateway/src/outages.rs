//! Finds the keys that wait for a group that is down, so that requests for them are refused at once.
//!
//! Otherwise each such request would hold its permits, and its place in a Redis pipeline, until it times
//! out. A few hundred of them would leave no permit for the groups that work.
//!
//! No guarantee of safety rests on this file: a refused request has not been sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter::once,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use datastore::{Error, KeyRange};
use futures_util::future::join_all;
use parking_lot::Mutex;
use shardkv::{Gid, ShardId, ShardMap};
use tokio::time::{MissedTickBehavior, interval};
use txn2pc::{
    Client, MiniTransaction, Query, QueryResult,
    layer::{ShardReply, ShardRequest},
};

use crate::Store;

/// How often the gateway asks each group whether it works.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time without an answer after which a group counts as down. A failover takes less. An outage is thus
/// known after at most 1 s + 4 s, which is when the first request for that group times out.
const DOWN_AFTER: Duration = Duration::from_secs(4);
/// The words of a refusal after the name of the group.
const REFUSAL: &str = "is down, and a key of this request is in that group or stays locked until \
                       it is back; see `synod status`";

/// What a gateway knows of the groups that are down.
#[derive(Default)]
pub(crate) struct Outages(Mutex<Option<Outage>>);

struct Outage {
    map: Arc<ShardMap>,
    /// The shards that no working group serves, each with the group for which it waits.
    shards: BTreeMap<ShardId, Gid>,
    locks: Locks,
}

/// The keys of working groups that stay locked until a group is back, each with that group. Each
/// working group reports up to 2 MiB of keys.
#[derive(Default)]
struct Locks {
    /// These keys can be neither read nor written.
    exclusive: BTreeMap<Bytes, Gid>,
    /// These keys can still be read.
    shared: BTreeMap<Bytes, Gid>,
}

impl Outages {
    /// Returns whether any request would be refused.
    pub(crate) fn is_a_group_down(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Fails, as not applied, if a read of one of `keys` needs a group that is down.
    pub(crate) fn check_reads(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<(), Error> {
        let Some(outage) = &*self.0.lock() else { return Ok(()) };
        refuse(keys.into_iter().find_map(|key| outage.awaited_by_read(key.as_ref())))
    }

    /// Fails, as not applied, if a write or a locking read of one of `keys` needs a group that is down.
    pub(crate) fn check_writes(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<(), Error> {
        let Some(outage) = &*self.0.lock() else { return Ok(()) };
        refuse(keys.into_iter().find_map(|key| outage.awaited_by_write(key.as_ref())))
    }

    /// Fails, as not applied, if `body` needs a group that is down.
    pub(crate) fn check_transaction(&self, body: &MiniTransaction) -> Result<(), Error> {
        self.check_reads(body.keys())?;
        let writes = body.ops.iter().filter(|(_, op)| !op.is_read_only());
        self.check_writes(writes.map(|(key, _)| key))
    }

    /// Fails, as not applied, if the first page of `range`, which lies in `shards`, needs a group that
    /// is down. A page ends before a locked key, so only a lock on the start of the range makes it wait.
    pub(crate) fn check_page(&self, range: &KeyRange, shards: &[ShardId]) -> Result<(), Error> {
        self.check_shards(shards)?;
        self.check_reads([&range.start])
    }

    /// Fails, as not applied, if no working group can be asked for the time of `key`.
    pub(crate) fn check_time(&self, key: &[u8]) -> Result<(), Error> {
        let Some(outage) = &*self.0.lock() else { return Ok(()) };
        refuse(outage.shards.get(&outage.map.shard_of(key)))
    }

    /// Returns some key that a working group serves. Without an outage, that is the empty key.
    pub(crate) fn served_key(&self) -> Bytes {
        let Some(outage) = &*self.0.lock() else { return Bytes::new() };
        let mut keys = (0..=u16::MAX).map(u16::to_le_bytes);
        let served = keys.find(|key| !outage.shards.contains_key(&outage.map.shard_of(key)));
        served.map_or_else(Bytes::new, |key| Bytes::copy_from_slice(&key))
    }

    /// Fails, as not applied, if one of `shards` needs a group that is down.
    pub(crate) fn check_shards(&self, shards: &[ShardId]) -> Result<(), Error> {
        let Some(outage) = &*self.0.lock() else { return Ok(()) };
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
            *self.0.lock() = outage;
        }
    }
}

impl Outage {
    /// Asks all groups. Returns `None` if all answer, and also if none does: a refusal would then help no
    /// other request, and a request that waits may still succeed.
    async fn find(client: &Client) -> Option<Self> {
        let map = client.shardkv().map()?;
        if map.groups.len() + map.removed.len() <= 1 {
            return None;
        }

        let all: BTreeSet<_> = map.groups.keys().copied().collect();
        let replies = ask(client, &all, Query::Shardkv(shardkv::Query::TopLayer)).await;
        let (working, mut down): (BTreeSet<_>, _) =
            all.iter().partition(|gid| replies.contains_key(gid));
        down.extend(silent_leavers(client, &map, &working).await);
        if working.is_empty() || down.is_empty() {
            return None;
        }

        // The failed query has renewed the map, if the shardmaster works.
        let map = client.shardkv().map()?;
        let shards = unserved_shards(client, &map, &down).await;
        let locks = lasting_locks(client, &working, &shards).await;
        if shards.is_empty() {
            return None;
        }
        Some(Self { map, shards, locks })
    }

    /// Returns the group that is down, if a read of `key` would wait for one.
    fn awaited_by_read(&self, key: &[u8]) -> Option<&Gid> {
        self.shards.get(&self.map.shard_of(key)).or_else(|| self.locks.exclusive.get(key))
    }

    /// Returns the group that is down, if a write of `key` would wait for one.
    fn awaited_by_write(&self, key: &[u8]) -> Option<&Gid> {
        self.awaited_by_read(key).or_else(|| self.locks.shared.get(key))
    }
}

/// Returns the groups that have left, do not answer, and may still have a shard of a `working` group.
///
/// A group that has handed all its shards over stays in the map, and may be switched off. It is not
/// asked, or each check would wait for it, and notice the next outage late.
async fn silent_leavers(client: &Client, map: &ShardMap, working: &BTreeSet<Gid>) -> BTreeSet<Gid> {
    let leavers_of = |shard| map.sources(shard).filter(|gid| !map.groups.contains_key(gid));
    let mut expected = BTreeSet::new();
    for (shard, assignment) in map.shards() {
        if working.contains(&assignment.gid) && leavers_of(shard).next().is_some() {
            expected.insert(shard);
        }
    }

    let owners = expected.iter().map(|shard| map.owner(*shard)).collect();
    let arrived = served_shards(client, &owners).await;
    let missing = expected.difference(&arrived);
    let mut leavers: BTreeSet<Gid> = missing.flat_map(|shard| leavers_of(*shard)).collect();
    let replies = ask(client, &leavers, Query::Shardkv(shardkv::Query::TopLayer)).await;
    leavers.retain(|gid| !replies.contains_key(gid));
    leavers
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
    let groups_with_copy = |shard| once(map.owner(shard)).chain(map.sources(shard));
    let mut shards = BTreeMap::new();
    for (shard, _) in map.shards() {
        if let Some(gid) = groups_with_copy(shard).find(|gid| down.contains(gid)) {
            shards.insert(shard, gid);
        }
    }

    let all_groups = shards.keys().flat_map(|shard| groups_with_copy(*shard));
    let others = all_groups.filter(|gid| !down.contains(gid)).collect();
    for shard in served_shards(client, &others).await {
        shards.remove(&shard);
    }
    shards
}

/// Returns the shards that `groups` say they serve.
async fn served_shards(client: &Client, groups: &BTreeSet<Gid>) -> BTreeSet<ShardId> {
    let mut shards = BTreeSet::new();
    for reply in ask(client, groups, Query::Shardkv(shardkv::Query::Overview)).await.values() {
        if let QueryResult::Shardkv(shardkv::QueryResult::Overview(overview)) = reply {
            shards.extend(overview.serving.iter().map(|(shard, _)| *shard));
        }
    }
    shards
}

/// Returns the locks in the `working` groups whose transactions need one of the `unserved` shards.
/// A group lists only so many transactions and keys, and requests for the others wait.
async fn lasting_locks(
    client: &Client,
    working: &BTreeSet<Gid>,
    unserved: &BTreeMap<ShardId, Gid>,
) -> Locks {
    let mut locks = Locks::default();
    for reply in ask(client, working, Query::PreparedTxns).await.into_values() {
        let QueryResult::PreparedTxns(txns) = reply else { continue };
        for txn in txns {
            if let Some(gid) = txn.participants.iter().find_map(|shard| unserved.get(shard)) {
                locks.exclusive.extend(txn.writes.into_iter().map(|key| (key, *gid)));
                locks.shared.extend(txn.reads.into_iter().map(|key| (key, *gid)));
            }
        }
    }
    locks
}

/// Sends `query` to the leaders of `groups`, and returns the results that arrive in time.
async fn ask(client: &Client, groups: &BTreeSet<Gid>, query: Query) -> BTreeMap<Gid, QueryResult> {
    let requests = groups.iter().map(|gid| ShardRequest::GroupQuery(*gid, query.clone()));
    let calls: Vec<_> = requests.map(|request| client.request(request)).collect();
    let replies = join_all(calls).await;

    let mut results = BTreeMap::new();
    for (gid, reply) in groups.iter().zip(replies) {
        if let Ok(ShardReply::QueryResult(result)) = reply {
            results.insert(*gid, result);
        }
    }
    results
}

/// Fails if a request has to wait for a group.
fn refuse(awaited: Option<&Gid>) -> Result<(), Error> {
    let Some(gid) = awaited else { return Ok(()) };
    // The text is appended to the error's own message.
    Err(Error::Unreachable(format!(": {gid} {REFUSAL}")))
}

/// Returns whether `error` is that of a check of [`Outages`], and so has cost no time.
pub(crate) fn is_refusal(error: &txn2pc::Error) -> bool {
    matches!(error, txn2pc::Error::Store(Error::Unreachable(cause)) if cause.ends_with(REFUSAL))
}
