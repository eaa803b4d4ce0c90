//! One client interface for all three kinds of store: single-group, primary/backup and sharded.

use std::{collections::BTreeMap, fmt, time::Duration};

use bytes::Bytes;
use cluster::backup::Put;
use datastore::{Entry, Expect, Expiry, KeyRange, Projection, Scan, Version};
use futures_util::{StreamExt, future::try_join_all, stream};
use net::{Addr, Identity, NodeAddrs};
use paxosrsm::Codec;
use protocol::NodeId;
use txn2pc::{MiniTransaction, Op, OpResult};

use crate::{
    endpoints::{Contact, NodeKind, Retry},
    error::{CliError, Exit},
    features::{Feature, layer_of_store, unsupported},
    flags::ClientFlags,
    security,
    service::Service,
};

const HAS_NO_KEYS: &str = "use `synod lock`, or give the address of a store";

/// The time limit for the shardmaster to confirm that it has no group. It covers an election.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of keys that a deletion by prefix collects before it deletes them.
const DELETE_BATCH_KEYS: usize = 100_000;
/// The number of single deletes that run concurrently.
const CONCURRENT_DELETES: usize = 32;

/// Receives the keys of a scan, page by page.
type OnPage<'a> = &'a mut dyn FnMut(Vec<(Bytes, Entry)>) -> Result<(), CliError>;

/// What a command needs at `--addr`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Any store or lock service, even one that cannot serve keys yet.
    Any,
    /// A store of any kind.
    Keys,
    /// A sharded store, which need not have a group yet.
    Shardmaster,
    /// A lock service.
    Locks,
}

/// The kind and address of a store or lock service. All connections made from it reach the same
/// cluster, even if an address passes to another cluster in between.
#[derive(Clone)]
pub(crate) enum StoreAddr {
    /// A single Paxos group.
    Kv {
        /// The replicas.
        peers: NodeAddrs,
        /// The identity of all connections.
        identity: Identity,
    },
    /// A primary/backup store.
    Pb {
        /// The address of the view service.
        view: Addr,
        /// The identity of all connections.
        identity: Identity,
    },
    /// A sharded store.
    Shard {
        /// The shardmaster's replicas.
        master: NodeAddrs,
        /// The identity of all connections.
        identity: Identity,
    },
    /// A cluster of `synod start`: a sharded store and a lock service.
    Cluster {
        /// Where it was found.
        location: cluster::Location,
    },
    /// A lock service.
    Locks {
        /// The replicas.
        peers: NodeAddrs,
        /// The identity of all connections.
        identity: Identity,
    },
}

impl StoreAddr {
    /// Finds out what runs at `--addr`. Waits up to `--timeout` for a node that is starting.
    pub(crate) async fn find(flags: &ClientFlags, need: Need) -> Result<Self, CliError> {
        let contact = flags
            .endpoints()
            .contact(flags.cluster(), flags.timeout, Retry::UntilTimeLimit)
            .await?;
        Self::resolve(contact, need, flags.timeout).await
    }

    /// Returns the service of a node that meets `need`, or says why the node has none.
    pub(crate) async fn resolve(
        contact: Contact,
        need: Need,
        timeout: Duration,
    ) -> Result<Self, CliError> {
        let Contact { addr, node, kind, cluster, nodes, given } = contact;
        let identity = cluster.map_or_else(Identity::client, Identity::client_of);
        let hint = match (kind, need) {
            (NodeKind::Node, _) => {
                let network = security::network();
                let location = cluster::discover(&network, &given, cluster, timeout).await?;
                return Ok(Self::Cluster { location });
            }
            (NodeKind::Kv, Need::Any | Need::Keys) => {
                return Ok(Self::Kv { peers: nodes, identity });
            }
            (NodeKind::ViewService, Need::Any | Need::Keys) => {
                return Ok(Self::Pb { view: addr, identity });
            }
            (NodeKind::Locks, Need::Any | Need::Locks) => {
                return Ok(Self::Locks { peers: nodes, identity });
            }
            (NodeKind::Shardmaster, Need::Any | Need::Shardmaster) => {
                return Ok(Self::Shard { master: nodes, identity });
            }
            (NodeKind::Shardmaster, Need::Keys) => {
                check_has_group(&nodes, identity.clone(), node, timeout).await?;
                return Ok(Self::Shard { master: nodes, identity });
            }
            (_, Need::Locks) => "give the address of a lock service",
            (NodeKind::ShardNode, _) => "give the shardmaster's address",
            (_, Need::Shardmaster) => "only a sharded store has groups and shards",
            (NodeKind::PbServer, _) => "give the view service's address",
            (NodeKind::Locks, _) => HAS_NO_KEYS,
        };
        Err(CliError::usage(format!("{addr}: this is {}: {hint}", kind.name())))
    }

    /// Creates connections to the store. `seed` should be different for each client. Fails for a
    /// lock service.
    pub(crate) fn connect(&self, seed: u64) -> Result<Connections, CliError> {
        let tcp = security::network();
        Ok(match self.clone() {
            Self::Kv { peers, identity } => {
                Connections::Kv(kvpaxos::Connections::with_identity(tcp, identity, peers.0, seed))
            }
            Self::Pb { view, identity } => {
                Connections::Pb(pbservice::Connections::with_identity(tcp, identity, view, seed))
            }
            Self::Cluster { .. } | Self::Shard { .. } => {
                Connections::Shard(self.connect_shards(seed).into())
            }
            Self::Locks { .. } => {
                return Err(CliError::usage(format!("this is a lock service: {HAS_NO_KEYS}")));
            }
        })
    }

    /// Creates connections to a store that was found for [`Need::Shardmaster`].
    pub(crate) fn connect_shards(&self, seed: u64) -> shardkv::Connections {
        let tcp = security::network();
        match self {
            Self::Cluster { location } => location.store(&tcp, seed),
            _ => shardkv::Connections::with_identity(tcp, self.identity(), self.nodes().0, seed),
        }
    }

    /// Creates connections to a service that was found for [`Need::Locks`].
    pub(crate) fn connect_locks(&self, seed: u64) -> lockmgr::Connections {
        let tcp = security::network();
        match self {
            Self::Cluster { location } => location.locks(&tcp, seed),
            _ => lockmgr::Connections::with_identity(tcp, self.identity(), self.nodes().0, seed),
        }
    }

    /// Creates a client that retries each request for up to `timeout`. Fails for a lock service.
    pub(crate) fn client(&self, timeout: Duration) -> Result<Client, CliError> {
        // Seed with the process id, so that repeated commands do not always try the same node
        // first.
        let seed = u64::from(std::process::id());
        Ok(self.client_over(&self.connect(seed)?, seed, timeout))
    }

    /// Like [`client`](Self::client), over connections that several clients share.
    pub(crate) fn client_over(
        &self,
        connections: &Connections,
        seed: u64,
        timeout: Duration,
    ) -> Client {
        let mut client = Client::new(connections, seed, timeout);
        if let Self::Cluster { .. } = self {
            client.layer = Some(Service::Datastore);
        }
        client
    }

    /// Returns the identity that binds a client to the cluster of this service.
    pub(crate) fn identity(&self) -> Identity {
        match self {
            Self::Kv { identity, .. }
            | Self::Pb { identity, .. }
            | Self::Shard { identity, .. }
            | Self::Locks { identity, .. } => identity.clone(),
            Self::Cluster { location } => Identity::client_of(location.cluster()),
        }
    }

    /// Returns the nodes that a client calls first.
    pub(crate) fn nodes(&self) -> NodeAddrs {
        match self.clone() {
            Self::Kv { peers, .. }
            | Self::Locks { peers, .. }
            | Self::Shard { master: peers, .. } => peers,
            Self::Cluster { location } => NodeAddrs(location.first_set().clone()),
            Self::Pb { view, .. } => NodeAddrs([(viewservice::SERVICE_NODE, view)].into()),
        }
    }
}

/// Fails if the shardmaster has no group, for which a request would wait until its timeout.
///
/// The local state of `node` is asked first, because the groups also serve while the shardmaster
/// has no majority.
async fn check_has_group(
    master: &NodeAddrs,
    identity: Identity,
    node: NodeId,
    timeout: Duration,
) -> Result<(), CliError> {
    let tcp = security::network();
    let seed = std::process::id().into();
    let master = shardmaster::Connections::with_identity(tcp, identity, master.0.clone(), seed);
    let reply = master.query_once(node, shardmaster::Query::LocalMap.to_bytes()).await;
    let local = reply.ok().as_ref().and_then(Codec::decode);
    if !matches!(local, Some(shardmaster::QueryResult::Map(map)) if map.groups.is_empty()) {
        return Ok(());
    }

    // The node may be behind, so the shardmaster's leader must confirm its map.
    let mut client = shardmaster::Client::new(master, seed);
    client.timeout = timeout.min(CONFIRM_TIMEOUT);
    if client.map(None).await.is_ok_and(|map| map.groups.is_empty()) {
        let message = "not applied: no group has joined: add one with `synod shard join`";
        return Err(CliError::new(Exit::Environment, message));
    }
    Ok(())
}

impl fmt::Display for StoreAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kv { peers, .. } => write!(f, "{peers}"),
            Self::Pb { view, .. } => write!(f, "the view service at {view}"),
            Self::Shard { master, .. } => write!(f, "the shardmaster at {master}"),
            Self::Cluster { .. } => write!(f, "the cluster at {}", self.nodes()),
            Self::Locks { peers, .. } => write!(f, "the lock service at {peers}"),
        }
    }
}

/// Deletes the keys that begin with `prefix`, not atomically, and returns the count.
pub(crate) async fn delete_prefix(
    store_addr: &StoreAddr,
    prefix: Bytes,
    timeout: Duration,
) -> Result<u64, CliError> {
    let incomplete = |error| {
        let hint = "some keys may have been deleted: repeat the command";
        CliError::new(Exit::Unknown, format!("a request failed ({error}); {hint}"))
    };

    // A client of an unsharded store sends one request at a time. In a sharded store each client would leave a
    // session in each shard, which is larger than a small key.
    let first_seed = u64::from(std::process::id());
    let store = store_addr.connect(first_seed)?;
    let count = if matches!(store, Connections::Shard(_)) { 1 } else { CONCURRENT_DELETES };
    let seeds = (first_seed..).take(count);
    let mut clients: Vec<_> =
        seeds.map(|seed| store_addr.client_over(&store, seed, timeout)).collect();

    let mut range = KeyRange::prefix(prefix);
    let mut deleted = 0;
    loop {
        let mut keys = Vec::new();
        let mut collect = |page: Vec<(Bytes, Entry)>| {
            keys.extend(page.into_iter().map(|(key, entry)| (key, entry.version)));
            Ok(())
        };
        let scan =
            Scan { range: range.clone(), limit: DELETE_BATCH_KEYS, projection: Projection::Keys };
        let next = match clients[0].scan(scan, &mut collect).await {
            Ok(next) => next,
            Err(error) if deleted == 0 => return Err(error),
            Err(error) => return Err(incomplete(error)),
        };

        let shares = keys.chunks(keys.len() / count + 1).zip(&mut clients);
        let counts = try_join_all(shares.map(|(keys, client)| client.delete_listed(keys))).await;
        deleted += counts.map_err(incomplete)?.iter().sum::<u64>();
        let Some(next) = next else {
            clients[0].drain().await;
            return Ok(deleted);
        };
        range.start = next;
    }
}

/// The connections to a store, which several clients can share.
#[derive(Clone)]
pub enum Connections {
    /// Connections to a single Paxos group.
    Kv(kvpaxos::Connections),
    /// Connections to a primary/backup store.
    Pb(pbservice::Connections),
    /// Connections to a sharded store.
    Shard(txn2pc::Connections),
}

/// A client of a store, with one request in flight at a time.
///
/// A request that fails with [`Exit::Unknown`] may have been applied. After any other error it was
/// not applied.
pub struct Client {
    kind: Kind,
    /// The layer of a sharded store, if known. It is asked for when a request first depends on it.
    layer: Option<Service>,
}

enum Kind {
    Kv(kvpaxos::Client),
    Pb(Box<pbservice::Client>),
    Shard(datastore::Client),
}

impl Client {
    /// Creates a client that retries each request for up to `timeout`.
    #[must_use]
    pub fn new(connections: &Connections, seed: u64, timeout: Duration) -> Self {
        let kind = match connections.clone() {
            Connections::Kv(connections) => {
                let mut client = kvpaxos::Client::new(connections, seed);
                client.timeout = timeout;
                Kind::Kv(client)
            }
            Connections::Pb(connections) => {
                let mut client = pbservice::Client::new(connections, seed);
                client.timeout = timeout;
                Kind::Pb(Box::new(client))
            }
            Connections::Shard(connections) => {
                Kind::Shard(datastore::Client::new(connections, seed).with_timeout(timeout))
            }
        };
        Self { kind, layer: None }
    }

    /// Returns the highest layer that the store runs.
    pub(crate) async fn layer(&mut self) -> Result<Service, CliError> {
        Ok(match (&self.kind, self.layer) {
            (Kind::Kv(_), _) => Service::Kvpaxos,
            (Kind::Pb(_), _) => Service::Pbservice,
            (Kind::Shard(_), Some(layer)) => layer,
            (Kind::Shard(client), None) => {
                let client = client.shardkv();
                let map = match client.latest_map().await {
                    Ok(map) => map.into(),
                    // The groups also serve while the shardmaster is down.
                    Err(error) => client.map().ok_or(error)?,
                };
                let connections = client.environment().connections().expect("a real client");
                let layer = layer_of_store(connections, &map, client.timeout).await?;
                self.layer = Some(layer);
                layer
            }
        })
    }

    /// Returns the client of a sharded store that has `feature`, or a usage error.
    pub(crate) async fn require(
        &mut self,
        feature: Feature,
    ) -> Result<&datastore::Client, CliError> {
        let layer = self.layer().await?;
        match &self.kind {
            Kind::Shard(client) => {
                feature.check(layer)?;
                Ok(client)
            }
            Kind::Kv(_) | Kind::Pb(_) => Err(unsupported(layer, feature)),
        }
    }

    /// Sets a key if it matches `expect`. With a `ttl`, the key expires after that time.
    ///
    /// The inner result holds the new version, or the current one if the comparison failed.
    pub async fn cas(
        &mut self,
        key: Bytes,
        expect: Expect,
        value: Bytes,
        ttl: Option<Duration>,
    ) -> Result<Result<Version, Option<Version>>, CliError> {
        Ok(match (&mut self.kind, ttl) {
            (Kind::Pb(_), _) => return Err(unsupported(Service::Pbservice, Feature::Cas)),
            (Kind::Kv(client), None) => client.cas(key, expect, value).await?,
            (Kind::Shard(client), None) => client.shardkv().cas(key, expect, value).await?,
            (_, Some(ttl)) => {
                let client = self.require(Feature::Expiry).await?;
                client.cas_expiring(key, expect, value, Expiry::In(ttl)).await?
            }
        })
    }

    /// Reads the values and versions of several keys atomically.
    pub async fn get_many(
        &mut self,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Option<(Bytes, Version)>>, CliError> {
        if let Kind::Kv(client) = &mut self.kind {
            return Ok(client.get_many(keys).await?);
        }

        let client = self.require(Feature::Mget).await?.txn2pc();
        let reads = client.get_many(keys).await?;
        Ok(reads.into_iter().map(|read| read.value.map(|value| (value, read.version))).collect())
    }

    /// Waits for pending transaction decisions to be delivered. Call it before exiting, so that no
    /// keys stay locked.
    pub async fn drain(&self) {
        if let Kind::Shard(client) = &self.kind {
            client.txn2pc().drain().await;
        }
    }

    /// Sets several keys atomically. Returns their new versions, which are known only if all keys
    /// are in one group.
    pub async fn put_many(
        &mut self,
        pairs: Vec<(Bytes, Bytes)>,
    ) -> Result<Vec<Option<Version>>, CliError> {
        if let Kind::Kv(client) = &mut self.kind {
            return Ok(client.put_many(pairs).await?.into_iter().map(Some).collect());
        }

        let client = self.require(Feature::Mset).await?.txn2pc();
        let ops = pairs.into_iter().map(|(key, value)| (key, Op::Put(value))).collect();
        let results = client.txn(MiniTransaction { compares: Vec::new(), ops }).await?;
        let version = |result| match result {
            OpResult::Written(version) if version.0 > 0 => Some(version),
            _ => None,
        };
        Ok(results.into_iter().map(version).collect())
    }

    /// Sets several keys, not atomically: after an error, some may be set. They must fit into one
    /// command, in which a deadline counts as a second operation on its key.
    pub async fn put_batch(&mut self, puts: Vec<Put>) -> Result<(), CliError> {
        let layer = self.layer().await?;
        if puts.iter().any(|put| put.deadline.is_some()) {
            Feature::Expiry.check(layer)?;
        }

        match &mut self.kind {
            Kind::Kv(client) => {
                let pairs = puts.into_iter().map(|put| (put.key, put.value));
                client.put_many(pairs.collect()).await?;
            }
            Kind::Shard(client) if layer != Service::Shardkv => {
                put_by_group(client.txn2pc(), puts).await?;
            }
            Kind::Shard(_) | Kind::Pb(_) => {
                for put in puts {
                    self.put(put.key, put.value).await?;
                }
            }
        }
        Ok(())
    }

    /// Passes the first `scan.limit` keys of a range to `on_page`, in byte order. Returns the key
    /// at which to continue, or `None` if the range is complete.
    pub(crate) async fn scan(
        &mut self,
        mut scan: Scan,
        on_page: OnPage<'_>,
    ) -> Result<Option<Bytes>, CliError> {
        while scan.limit > 0 {
            let page = match &mut self.kind {
                Kind::Kv(client) => client.scan(scan.clone()).await?,
                _ => self.require(Feature::Listing).await?.scan(scan.clone()).await?,
            };
            scan.limit = scan.limit.saturating_sub(page.entries.len());
            on_page(page.entries)?;
            let Some(next) = page.next else { return Ok(None) };
            scan.range.start = next;
        }
        Ok(Some(scan.range.start))
    }

    /// Returns the version and deadline of the first key in `range`, with an empty value.
    pub(crate) async fn first_entry(&mut self, range: KeyRange) -> Result<Option<Entry>, CliError> {
        let mut found = Vec::new();
        let mut collect = |page| {
            found.extend(page);
            Ok(())
        };
        self.scan(Scan { range, limit: 1, projection: Projection::Keys }, &mut collect).await?;
        Ok(found.pop().map(|(_, entry)| entry))
    }

    /// Returns the value of a key, and its version if the store has versions.
    pub async fn get(&mut self, key: Bytes) -> Result<Option<(Bytes, Option<Version>)>, CliError> {
        Ok(match &mut self.kind {
            Kind::Kv(client) => {
                client.get(key).await?.map(|(value, version)| (value, Some(version)))
            }
            Kind::Pb(client) => client.get(key).await?.map(|value| (value, None)),
            Kind::Shard(client) => {
                client.shardkv().get(key).await?.map(|(value, version)| (value, Some(version)))
            }
        })
    }

    /// Sets a key. Returns its new version if the store has versions.
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<Option<Version>, CliError> {
        Ok(match &mut self.kind {
            Kind::Kv(client) => Some(client.put(key, value).await?),
            Kind::Shard(client) => Some(client.shardkv().put(key, value).await?),
            Kind::Pb(client) => {
                client.put(key, value).await?;
                None
            }
        })
    }

    /// Appends to a key's value. Returns its new version if the store has versions.
    pub async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<Option<Version>, CliError> {
        Ok(match &mut self.kind {
            Kind::Kv(client) => Some(client.append(key, suffix).await?),
            Kind::Shard(client) => Some(client.shardkv().append(key, suffix).await?),
            Kind::Pb(client) => {
                client.append(key, suffix).await?;
                None
            }
        })
    }

    /// Deletes keys that were listed with these versions, and returns how many are gone.
    async fn delete_listed(&mut self, keys: &[(Bytes, Version)]) -> Result<u64, CliError> {
        let Kind::Shard(client) = &self.kind else {
            let mut deleted = 0;
            for (key, _) in keys {
                deleted += u64::from(self.delete(key.clone()).await?);
            }
            return Ok(deleted);
        };

        let left = client.delete_listed(keys.to_vec()).await?;
        let mut deleted = (keys.len() - left.len()) as u64;
        let mut deletes = stream::iter(left)
            .map(|key| client.shardkv().delete(key))
            .buffer_unordered(CONCURRENT_DELETES);
        while let Some(existed) = deletes.next().await {
            deleted += u64::from(existed?);
        }
        Ok(deleted)
    }

    /// Deletes a key. Returns whether it existed.
    pub async fn delete(&mut self, key: Bytes) -> Result<bool, CliError> {
        Ok(match &mut self.kind {
            Kind::Kv(client) => client.delete(key).await?,
            Kind::Pb(client) => client.delete(key).await?,
            Kind::Shard(client) => client.shardkv().delete(key).await.map_err(|error| {
                let has_no_space = matches!(error, datastore::Error::NoSpace(_));
                let mut error = CliError::from(error);
                if has_no_space {
                    let hint = datastore::delete_refused_hint("`synod delete --prefix`");
                    error.message += &format!("; {hint}");
                }
                error
            })?,
        })
    }
}

/// Writes `puts` by transactions that each stay within one group, and so need no two-phase commit.
/// With a stale map the writes are slower but still correct.
async fn put_by_group(client: &txn2pc::Client, puts: Vec<Put>) -> Result<(), CliError> {
    let map = match client.shardkv().map() {
        Some(map) => map,
        None => client.shardkv().latest_map().await?.into(),
    };

    // The operations for each shard of each group.
    let mut groups: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
    for Put { key, value, deadline } in puts {
        let shard = map.shard_of(&key);
        let ops = groups.entry(map.owner(shard)).or_default().entry(shard).or_default();
        ops.push((key.clone(), Op::Put(value)));
        if let Some(deadline) = deadline {
            ops.push((key, Op::Expire(Expiry::At(deadline))));
        }
    }

    for shards in groups.into_values() {
        let ops_by_shard: Vec<_> = shards.into_values().collect();
        for part in ops_by_shard.chunks(txn2pc::MAX_PARTICIPANTS) {
            client.txn(MiniTransaction { compares: Vec::new(), ops: part.concat() }).await?;
        }
    }
    Ok(())
}
