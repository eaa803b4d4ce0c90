//! The client for programs: keys, transactions and locks behind one address.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use datastore::{
    Entry, Expect, Expiry, KeyRange, Scan, Version, Watch, WatchError, watch::Position,
};
use futures_util::future::select_ok;
use lockmgr::{LockerOptions, Session};
use net::{Addr, Network, TcpNetwork, random_nonce};
use protocol::{ClusterId, Gid, Time};
use shardkv::{GroupQuery, Query, QueryResult};
use txn2pc::{Txn, layer::ShardRequest};

use crate::{AdminError, discover, registry::FIRST_SET};

/// How long an operation is retried, unless [`Client::with_timeout`] says otherwise.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// The error of an operation. Its message, and [`is_outcome_unknown`](Self::is_outcome_unknown), say
/// whether the operation may have been applied.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No node was found.
    #[error(transparent)]
    Connect(#[from] AdminError),
    /// An operation on keys has failed.
    #[error(transparent)]
    Store(#[from] shardkv::Error),
    /// A watch has failed or ended.
    #[error(transparent)]
    Watch(#[from] WatchError),
    /// A transaction has failed.
    #[error(transparent)]
    Transaction(#[from] txn2pc::Error),
    /// A call to the lock service has failed.
    #[error(transparent)]
    Lock(#[from] lockmgr::Error),
}

impl Error {
    /// Returns whether the operation may have been applied. After any other error it was not.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        use txn2pc::Error::{Forgotten, OutcomeUnknown, StatusUnavailable};
        matches!(
            self,
            Self::Store(shardkv::Error::OutcomeUnknown)
                | Self::Lock(lockmgr::Error::OutcomeUnknown)
                | Self::Transaction(OutcomeUnknown(_) | Forgotten(_) | StatusUnavailable { .. })
        )
    }
}

/// A client of a cluster. Calls may run concurrently, and clones share the connections.
///
/// It follows failovers, shard moves and replaced nodes by itself. If the nodes that it knows fail, it
/// finds its cluster again through the addresses that it was given. It never uses another cluster.
///
/// Each operation is linearizable, takes effect at most once, and is retried until the timeout, by
/// default 5 s.
#[derive(Clone)]
pub struct Client {
    store: datastore::Client,
    /// Its single requests keep the default timeout, whatever that of a transaction is.
    transactions: txn2pc::Client,
    locks: lockmgr::Connections,
}

impl Client {
    /// Connects through any of `addrs`, given as `HOST:PORT` or `HOST:PORT,HOST:PORT,...`.
    ///
    /// # Errors
    ///
    /// If none of them leads to a node of a cluster within 5 s.
    pub async fn connect(addrs: impl AsRef<str>) -> Result<Self, Error> {
        Self::connect_over(Arc::new(TcpNetwork), addrs.as_ref()).await
    }

    /// Like [`connect`](Self::connect), over another network than TCP.
    pub async fn connect_over(network: Arc<dyn Network>, addrs: &str) -> Result<Self, Error> {
        Self::connect_to(network, addrs, None).await
    }

    /// Like [`connect_over`](Self::connect_over), but accepts only the nodes of `cluster`, if that is
    /// given. Otherwise the client takes the cluster of the first node that answers.
    pub async fn connect_to(
        network: Arc<dyn Network>,
        addrs: &str,
        cluster: Option<ClusterId>,
    ) -> Result<Self, Error> {
        let addrs: Vec<_> = addrs.split(',').map(|addr| Addr::from(addr.trim())).collect();
        let location = discover(&network, &addrs, cluster, DEFAULT_TIMEOUT).await?;

        let seed = random_nonce();
        let store = datastore::Client::new(location.store(&network, seed).into(), seed);
        let transactions = store.txn2pc().clone();
        let locks = location.locks(&network, seed);
        Ok(Self { store, transactions, locks }.with_timeout(DEFAULT_TIMEOUT))
    }

    /// Returns a client whose operations are retried for up to `timeout`.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.store = self.store.with_timeout(timeout);
        self.transactions = self.transactions.with_timeout(timeout);
        self
    }

    /// Waits until the leader of any group that has shards has served a read of no keys to this client.
    ///
    /// # Errors
    ///
    /// If none has within `time_limit`, or if the first that answers refuses its clients, as during a restore.
    pub async fn reaches_a_group(&self, time_limit: Duration) -> Result<(), Error> {
        let mut store = self.store.shardkv().clone();
        store.timeout = time_limit;
        let deadline = store.deadline();

        let map = match store.map() {
            Some(map) => map,
            None => store.latest_map().await?.into(),
        };

        // The map may be from before the first join. Asking for a group that it lacks renews it.
        let gids: BTreeSet<_> = map.groups.keys().copied().chain([FIRST_SET]).collect();
        let (answer, _) =
            select_ok(gids.into_iter().map(|gid| Box::pin(read_no_keys(&store, gid, deadline))))
                .await?;
        Ok(answer?)
    }

    /// Returns the value of `key`.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        Ok(self.get_versioned(key).await?.map(|(value, _)| value))
    }

    /// Returns the value of `key` and its version, for [`cas`](Self::cas).
    pub async fn get_versioned(
        &self,
        key: impl Into<Bytes>,
    ) -> Result<Option<(Bytes, Version)>, Error> {
        Ok(self.store.shardkv().get(key.into()).await?)
    }

    /// Returns the values of `keys` at one moment, in the same order.
    pub async fn get_many<K: Into<Bytes>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        let keys = keys.into_iter().map(Into::into).collect();
        Ok(self.transactions.get_many(keys).await?.into_iter().map(|read| read.value).collect())
    }

    /// Sets `key` to `value`, and returns the new version.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Version, Error> {
        Ok(self.store.shardkv().put(key.into(), value.into()).await?)
    }

    /// Appends `tail` to the value of `key`, and returns the new version.
    pub async fn append(
        &self,
        key: impl Into<Bytes>,
        tail: impl Into<Bytes>,
    ) -> Result<Version, Error> {
        Ok(self.store.shardkv().append(key.into(), tail.into()).await?)
    }

    /// Deletes `key`, and returns whether it existed.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, Error> {
        Ok(self.store.shardkv().delete(key.into()).await?)
    }

    /// Sets `key` to `value` if it matches `expect`. Returns the new version, or `None` if it did not.
    pub async fn cas(
        &self,
        key: impl Into<Bytes>,
        expect: Expect,
        value: impl Into<Bytes>,
    ) -> Result<Option<Version>, Error> {
        Ok(self.store.shardkv().cas(key.into(), expect, value.into()).await?.ok())
    }

    /// Like [`put`](Self::put), but the key is deleted at `expiry`.
    pub async fn put_expiring(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expiry: Expiry,
    ) -> Result<Version, Error> {
        Ok(self.store.put_expiring(key.into(), value.into(), expiry).await?)
    }

    /// Sets, renews or removes the deadline of `key`, and returns whether the key existed.
    pub async fn expire(&self, key: impl Into<Bytes>, expiry: Expiry) -> Result<bool, Error> {
        Ok(self.store.expire(key.into(), expiry).await?)
    }

    /// Returns all keys of `range`. Each was current at some moment of the call, but together they
    /// are not a snapshot. For a large range, read pages with [`datastore::Client::scan`].
    pub async fn list(&self, range: KeyRange) -> Result<BTreeMap<Bytes, Entry>, Error> {
        let mut entries = BTreeMap::new();
        let mut next = Some(range.start);
        while let Some(start) = next {
            let page =
                self.store.scan(Scan::new(KeyRange { start, end: range.end.clone() })).await?;
            entries.extend(page.entries);
            next = page.next;
        }
        Ok(entries)
    }

    /// Watches `range` from now on, or from the `saved` position of an earlier watch.
    ///
    /// To mirror a range: start the watch, [`list`](Self::list) the keys, and
    /// [apply](datastore::Change::apply_to) each change to them.
    pub async fn watch(&self, range: KeyRange, saved: Option<Position>) -> Result<Watch, Error> {
        Ok(self.store.watch(range, saved).await?)
    }

    /// Returns the client of the sharded store, which also has pages, backups, and a
    /// compare-and-set with an expiry.
    #[must_use]
    pub fn store(&self) -> &datastore::Client {
        &self.store
    }

    /// Returns the client for transactions, which also has minitransactions, and resolves an unknown
    /// outcome.
    #[must_use]
    pub fn transactions(&self) -> &txn2pc::Client {
        &self.transactions
    }

    /// Runs `body` in a strictly serializable transaction and commits it. After a conflict, `body`
    /// runs again; see [`txn2pc::Client::run`].
    pub async fn transaction<T, F>(&self, body: impl FnMut(Txn) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, txn2pc::Error>>,
    {
        Ok(self.transactions.run(body).await?)
    }

    /// Returns the connections to the lock service, which also list locks and skip tokens.
    #[must_use]
    pub fn locks(&self) -> &lockmgr::Connections {
        &self.locks
    }

    /// Opens a session of the lock service. It renews itself, and its locks are released `lease` after
    /// this program has died.
    pub async fn lock_session(&self, lease: Duration) -> Result<Session, Error> {
        let options = LockerOptions::session(lease);
        let timeout = self.transactions.timeout;
        Ok(Session::open(self.locks.clone(), options, timeout, random_nonce()).await?)
    }
}

/// Returns how group `gid` answers a client's read. Fails if the group is silent, or has no shard: such a
/// group says nothing about the store, because a restore does not close it.
async fn read_no_keys(
    store: &shardkv::Client,
    gid: Gid,
    deadline: Time,
) -> Result<Result<(), shardkv::Error>, shardkv::Error> {
    let overview = store.request(GroupQuery { gid, query: Query::Overview }, deadline).await?;
    if !matches!(overview, Some(QueryResult::Overview(own)) if !own.serving.is_empty()) {
        return Err(shardkv::Error::Unreachable(format!(": {gid} serves no shard")));
    }

    let read = ShardRequest::GroupQuery(gid, txn2pc::Query::Read(Vec::new()));
    match store.request(read, deadline).await {
        Ok(_) => Ok(Ok(())),
        Err(refusal @ shardkv::Error::Unavailable(_)) => Ok(Err(refusal)),
        Err(error) => Err(error),
    }
}
