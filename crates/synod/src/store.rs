//! One client interface for all three kinds of store: single-group, primary/backup and sharded.

use std::{collections::BTreeMap, fmt, time::Duration};

use bytes::Bytes;
use cluster::backup::Put;
use futures_util::future::try_join_all;
use kvpaxos::{
    BackupSummary, Entry, Expect, Expiry, KeyRange, Projection, Scan, Version,
    watch::{Position, Watch},
};
use net::{Addr, NodeAddrs};
use paxosrsm::Codec;
use protocol::NodeId;
use testbed::Connections;
use txn2pc::{MiniTransaction, Op, OpResult};

use crate::{
    endpoints::{Contact, NodeKind},
    error::{CliError, Exit},
    flags::ClientFlags,
    security,
};

const HAS_NO_KEYS: &str = "use `synod lock`, or give the address of a store";

/// The time limit for the shardmaster to confirm that it has no group. It covers an election.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of keys that a deletion by prefix collects before it deletes them.
const DELETE_BATCH_KEYS: usize = 100_000;
/// The number of clients that delete a batch concurrently.
const DELETE_CLIENTS: usize = 32;

/// Receives the keys of a scan, page by page.
type OnPage<'a> = &'a mut dyn FnMut(Vec<(Bytes, Entry)>) -> Result<(), CliError>;

/// What a command needs at `--addr`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Any store or lock service, even one that cannot serve keys yet.
    Any,
    /// A store of any kind.
    Keys,
    /// A sharded store.
    Transactions,
    /// A sharded store, which need not have a group yet.
    Shardmaster,
    /// A lock service.
    Locks,
}

/// The kind and address of a store or lock service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoreAddr {
    /// A single Paxos group.
    Kv {
        /// The replicas.
        peers: NodeAddrs,
    },
    /// A primary/backup store.
    Pb {
        /// The address of the view service.
        view: Addr,
    },
    /// A sharded store.
    Shard {
        /// The shardmaster's replicas.
        master: NodeAddrs,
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
    },
}

impl StoreAddr {
    /// Finds out what runs at `--addr`. Waits up to `--timeout` for a node that is starting.
    pub(crate) async fn find(flags: &ClientFlags, need: Need) -> Result<Self, CliError> {
        let should_retry = true;
        let contact = flags.endpoints().contact(flags.timeout, should_retry).await?;
        Self::resolve(contact, need, flags.timeout).await
    }

    /// Returns the service of a node that meets `need`, or says why the node has none.
    pub(crate) async fn resolve(
        contact: Contact,
        need: Need,
        timeout: Duration,
    ) -> Result<Self, CliError> {
        let Contact { addr, node, kind, nodes, given } = contact;
        let hint = match (kind, need) {
            (NodeKind::Node, _) => {
                let network = security::network();
                let location = cluster::discover(&network, &given, timeout).await?;
                return Ok(Self::Cluster { location });
            }
            (NodeKind::Kv, Need::Any | Need::Keys) => return Ok(Self::Kv { peers: nodes }),
            (NodeKind::ViewService, Need::Any | Need::Keys) => return Ok(Self::Pb { view: addr }),
            (NodeKind::Locks, Need::Any | Need::Locks) => return Ok(Self::Locks { peers: nodes }),
            (NodeKind::Shardmaster, Need::Any | Need::Shardmaster) => {
                return Ok(Self::Shard { master: nodes });
            }
            (NodeKind::Shardmaster, Need::Keys | Need::Transactions) => {
                check_has_group(&nodes, node, timeout).await?;
                return Ok(Self::Shard { master: nodes });
            }
            (_, Need::Locks) => "give the address of a lock service",
            (NodeKind::ShardNode, _) => "give the shardmaster's address",
            (_, Need::Transactions) => "only a sharded store has transactions",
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
            Self::Kv { peers } => Connections::Kv(kvpaxos::Connections::new(tcp, peers.0, seed)),
            Self::Pb { view } => Connections::Pb(pbservice::Connections::new(tcp, view, seed)),
            Self::Cluster { location } => Connections::Shard(location.store(&tcp, seed)),
            Self::Shard { master } => {
                Connections::Shard(shardkv::Connections::new(tcp, master.0, seed))
            }
            Self::Locks { .. } => {
                return Err(CliError::usage(format!("this is a lock service: {HAS_NO_KEYS}")));
            }
        })
    }

    /// Creates connections to a service that was found for [`Need::Locks`].
    pub(crate) fn connect_locks(&self, seed: u64) -> lockmgr::Connections {
        match self {
            Self::Cluster { location } => location.locks(&security::network(), seed),
            _ => lockmgr::Connections::new(security::network(), self.nodes().0, seed),
        }
    }

    /// Creates a client that retries each request for up to `timeout`. Fails for a lock service.
    pub(crate) fn client(&self, timeout: Duration) -> Result<Client, CliError> {
        // Seed with the process id, so that repeated commands do not always try the same node
        // first.
        let seed = u64::from(std::process::id());
        Ok(Client::new(&self.connect(seed)?, seed, timeout))
    }

    /// Returns the nodes that a client calls first.
    pub(crate) fn nodes(&self) -> NodeAddrs {
        match self.clone() {
            Self::Kv { peers } | Self::Locks { peers } | Self::Shard { master: peers } => peers,
            Self::Cluster { location } => NodeAddrs(location.first_set().clone()),
            Self::Pb { view } => NodeAddrs([(viewservice::SERVICE_NODE, view)].into()),
        }
    }
}

/// Fails if the shardmaster has no group, for which a request would wait until its timeout.
///
/// The local state of `node` is asked first, because the groups also serve while the shardmaster
/// has no majority.
async fn check_has_group(
    master: &NodeAddrs,
    node: NodeId,
    timeout: Duration,
) -> Result<(), CliError> {
    let seed = std::process::id().into();
    let master = shardmaster::Connections::new(security::network(), master.0.clone(), seed);
    let local = master.query_once(node, shardmaster::Query::LocalMap.to_bytes()).await;
    let local = local.ok().as_ref().and_then(Codec::decode);
    if !matches!(local, Some(shardmaster::QueryResult::Map(map)) if map.groups.is_empty()) {
        return Ok(());
    }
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
            Self::Locks { peers } => write!(f, "the lock service at {peers}"),
        }
    }
}

/// Returns the usage error for a feature that a primary/backup store lacks.
#[must_use]
pub(crate) fn unsupported_by_pb(feature: &str) -> CliError {
    let message = format!(
        "a primary/backup store does not support {feature}: only put, append, get, delete, load, \
         shell and status"
    );
    CliError::new(Exit::Usage, message)
}

/// Deletes the keys that begin with `prefix`, not atomically, and returns the count.
pub(crate) async fn delete_prefix(
    store: &Connections,
    prefix: Bytes,
    timeout: Duration,
) -> Result<u64, CliError> {
    if let Connections::Pb(_) = store {
        return Err(unsupported_by_pb("--prefix"));
    }
    let incomplete = |error| {
        let hint = "some keys may have been deleted: repeat the command";
        CliError::new(Exit::Unknown, format!("a request failed ({error}); {hint}"))
    };
    let seeds = (u64::from(std::process::id())..).take(DELETE_CLIENTS);
    let mut clients = Vec::from_iter(seeds.map(|seed| Client::new(store, seed, timeout)));
    let mut range = KeyRange::prefix(prefix);
    let mut deleted = 0;
    loop {
        let mut keys = Vec::new();
        let mut collect = |page: Vec<(Bytes, Entry)>| {
            keys.extend(page.into_iter().map(|(key, _)| key));
            Ok(())
        };
        let (limit, projection) = (DELETE_BATCH_KEYS, Projection::Keys);
        let scan = Scan { range: range.clone(), limit, projection };
        let next = clients[0].scan(scan, &mut collect).await;
        let next = next.map_err(|error| if deleted == 0 { error } else { incomplete(error) })?;
        let shares = keys.chunks(keys.len() / DELETE_CLIENTS + 1).zip(&mut clients);
        let counts = try_join_all(shares.map(|(keys, client)| client.delete_each(keys))).await;
        deleted += counts.map_err(incomplete)?.iter().sum::<u64>();
        let Some(next) = next else { return Ok(deleted) };
        range.start = next;
    }
}

/// A client of a store, with one request in flight at a time.
///
/// A request that fails with [`Exit::Unknown`] may have been applied. After any other error it was
/// not applied.
pub enum Client {
    /// A client of a single Paxos group.
    Kv(kvpaxos::Client),
    /// A client of a primary/backup store.
    Pb(pbservice::Client),
    /// A client of a sharded store, with cross-group transactions.
    Shard(txn2pc::Client),
}

impl Client {
    /// Creates a client that retries each request for up to `timeout`.
    #[must_use]
    pub fn new(connections: &Connections, seed: u64, timeout: Duration) -> Self {
        match connections {
            Connections::Kv(connections) => {
                let mut client = kvpaxos::Client::new(connections.clone(), seed);
                client.timeout = timeout;
                Self::Kv(client)
            }
            Connections::Pb(connections) => {
                let mut client = pbservice::Client::new(connections.clone(), seed);
                client.timeout = timeout;
                Self::Pb(client)
            }
            Connections::Shard(connections) => {
                let mut store = shardkv::Client::new(connections.clone(), seed);
                store.timeout = timeout;
                Self::Shard(txn2pc::Client::from_store(store, seed))
            }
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
        Ok(match (self, ttl.map(Expiry::In)) {
            (Self::Kv(client), None) => client.cas(key, expect, value).await?,
            (Self::Kv(client), Some(expiry)) => {
                client.cas_expiring(key, expect, value, expiry).await?
            }
            (Self::Shard(client), None) => client.store().cas(key, expect, value).await?,
            (Self::Shard(client), Some(expiry)) => {
                client.store().cas_expiring(key, expect, value, expiry).await?
            }
            (Self::Pb(_), _) => return Err(unsupported_by_pb("cas")),
        })
    }

    /// Reads the values and versions of several keys atomically.
    pub async fn get_many(
        &mut self,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Option<(Bytes, Version)>>, CliError> {
        Ok(match self {
            Self::Kv(client) => client.get_many(keys).await?,
            Self::Shard(client) => {
                let reads = client.get_many(keys).await?.into_iter();
                reads.map(|read| read.value.map(|value| (value, read.version))).collect()
            }
            Self::Pb(_) => return Err(unsupported_by_pb("mget")),
        })
    }

    /// Waits for pending transaction decisions to be delivered. Call it before exiting, so that no
    /// keys stay locked.
    pub async fn drain(&self) {
        if let Self::Shard(client) = self {
            client.drain().await;
        }
    }

    /// Sets several keys atomically. Returns their new versions, which are known only if all keys
    /// are in one group.
    pub async fn put_many(
        &mut self,
        pairs: Vec<(Bytes, Bytes)>,
    ) -> Result<Vec<Option<Version>>, CliError> {
        Ok(match self {
            Self::Kv(client) => client.put_many(pairs).await?.into_iter().map(Some).collect(),
            Self::Shard(client) => {
                let ops = pairs.into_iter().map(|(key, value)| (key, Op::Put(value))).collect();
                let results = client.txn(MiniTransaction { compares: Vec::new(), ops }).await?;
                let version = |result| match result {
                    OpResult::Written(version) if version.0 > 0 => Some(version),
                    _ => None,
                };
                results.into_iter().map(version).collect()
            }
            Self::Pb(_) => return Err(unsupported_by_pb("mset")),
        })
    }

    /// Sets several keys, not atomically: after an error, some may be set. They must fit into one
    /// command, in which a deadline counts as a second operation on its key.
    pub async fn put_batch(&mut self, puts: Vec<Put>) -> Result<(), CliError> {
        let has_deadline = puts.iter().any(|(.., deadline)| deadline.is_some());
        match self {
            Self::Kv(client) if has_deadline => {
                let expiring = |(key, value, deadline): Put| {
                    (key, value, deadline.map_or(Expiry::Never, Expiry::At))
                };
                client.put_many_expiring(puts.into_iter().map(expiring).collect()).await?;
            }
            Self::Kv(client) => {
                let pairs = puts.into_iter().map(|(key, value, _)| (key, value));
                client.put_many(pairs.collect()).await?;
            }
            Self::Shard(client) => put_by_group(client, puts).await?,
            Self::Pb(_) if has_deadline => return Err(unsupported_by_pb("expiry")),
            Self::Pb(client) => {
                for (key, value, _) in puts {
                    client.put(key, value).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the transaction client. Fails unless the store is sharded.
    pub(crate) fn txn_client(&self) -> Result<&txn2pc::Client, CliError> {
        match self {
            Self::Shard(client) => Ok(client),
            _ => Err(CliError::usage("only a sharded store has transactions")),
        }
    }

    /// Passes the first `scan.limit` keys of a range to `on_page`, in byte order. Returns the key
    /// at which to continue, or `None` if the range is complete.
    pub(crate) async fn scan(
        &mut self,
        mut scan: Scan,
        on_page: OnPage<'_>,
    ) -> Result<Option<Bytes>, CliError> {
        while scan.limit > 0 {
            let page = match self {
                Self::Kv(client) => client.scan(scan.clone()).await?,
                Self::Shard(client) => client.store().scan(scan.clone()).await?,
                Self::Pb(_) => return Err(unsupported_by_pb("listing or expiry")),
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

    /// Sets a key that expires after `ttl`, and returns its new version.
    pub(crate) async fn put_expiring(
        &mut self,
        key: Bytes,
        value: Bytes,
        ttl: Duration,
    ) -> Result<Version, CliError> {
        Ok(match self {
            Self::Kv(client) => client.put_expiring(key, value, Expiry::In(ttl)).await?,
            Self::Shard(client) => client.store().put_expiring(key, value, Expiry::In(ttl)).await?,
            Self::Pb(_) => return Err(unsupported_by_pb("expiry")),
        })
    }

    /// Returns the time by which `key` expires. Only a sharded store tells its own.
    pub(crate) async fn time(&mut self, key: &[u8]) -> Result<kvpaxos::Timestamp, CliError> {
        Ok(match self {
            Self::Shard(client) => client.store().time(key).await?,
            Self::Kv(_) | Self::Pb(_) => std::time::SystemTime::now().into(),
        })
    }

    /// Sets or removes the deadline of a key. Returns whether the key existed.
    pub(crate) async fn expire(&mut self, key: Bytes, expiry: Expiry) -> Result<bool, CliError> {
        Ok(match self {
            Self::Kv(client) => client.expire(key, expiry).await?,
            Self::Shard(client) => client.store().expire(key, expiry).await?,
            Self::Pb(_) => return Err(unsupported_by_pb("expiry")),
        })
    }

    /// Watches `range` from now on, or from the `saved` position.
    pub(crate) async fn watch(
        &mut self,
        range: KeyRange,
        saved: Option<Position>,
    ) -> Result<Watch, CliError> {
        Ok(match self {
            Self::Kv(client) => client.watch(range, saved).await?,
            Self::Shard(client) => client.store().watch(range, saved).await?,
            Self::Pb(_) => return Err(unsupported_by_pb("watch")),
        })
    }

    /// Begins a backup.
    pub(crate) async fn backup(&mut self) -> Result<Backup<'_>, CliError> {
        Ok(match self {
            Self::Kv(client) => Backup::Kv(client.backup().await?),
            Self::Shard(client) => Backup::Shard(Box::new(client.store().backup().await?)),
            Self::Pb(_) => return Err(unsupported_by_pb("backup")),
        })
    }

    /// Makes all later versions higher than `clock`.
    pub(crate) async fn skip_versions(&mut self, clock: Version) -> Result<(), CliError> {
        match self {
            Self::Kv(client) => Ok(client.skip_versions(clock).await?),
            Self::Shard(client) => Ok(client.store().skip_versions(clock).await?),
            Self::Pb(_) => Err(unsupported_by_pb("restore")),
        }
    }

    /// Returns the value of a key, and its version if the store has versions.
    pub async fn get(&mut self, key: Bytes) -> Result<Option<(Bytes, Option<Version>)>, CliError> {
        Ok(match self {
            Self::Kv(client) => {
                client.get(key).await?.map(|(value, version)| (value, Some(version)))
            }
            Self::Pb(client) => client.get(key).await?.map(|value| (value, None)),
            Self::Shard(client) => {
                client.store().get(key).await?.map(|(value, version)| (value, Some(version)))
            }
        })
    }

    /// Sets a key. Returns its new version if the store has versions.
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<Option<Version>, CliError> {
        Ok(match self {
            Self::Kv(client) => Some(client.put(key, value).await?),
            Self::Shard(client) => Some(client.store().put(key, value).await?),
            Self::Pb(client) => client.put(key, value).await.map(|_| None)?,
        })
    }

    /// Appends to a key's value. Returns its new version if the store has versions.
    pub async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<Option<Version>, CliError> {
        Ok(match self {
            Self::Kv(client) => Some(client.append(key, suffix).await?),
            Self::Shard(client) => Some(client.store().append(key, suffix).await?),
            Self::Pb(client) => client.append(key, suffix).await.map(|_| None)?,
        })
    }

    /// Deletes keys one by one. Returns how many existed.
    async fn delete_each(&mut self, keys: &[Bytes]) -> Result<u64, CliError> {
        let mut deleted = 0;
        for key in keys {
            deleted += u64::from(self.delete(key.clone()).await?);
        }
        Ok(deleted)
    }

    /// Deletes a key. Returns whether it existed.
    pub async fn delete(&mut self, key: Bytes) -> Result<bool, CliError> {
        Ok(match self {
            Self::Kv(client) => client.delete(key).await?,
            Self::Pb(client) => client.delete(key).await?,
            Self::Shard(client) => client.store().delete(key).await?,
        })
    }
}

/// Writes `puts` by transactions that each stay within one group, and so need no two-phase commit.
/// With a stale map the writes are slower but still correct.
async fn put_by_group(client: &txn2pc::Client, puts: Vec<Put>) -> Result<(), CliError> {
    let map = match client.store().map() {
        Some(map) => map,
        None => client.store().latest_map().await?.into(),
    };
    let mut groups: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
    for (key, value, deadline) in puts {
        let shard = map.shard_of(&key);
        let ops = groups.entry(map.owner(shard)).or_default().entry(shard).or_default();
        ops.push((key.clone(), Op::Put(value)));
        ops.extend(deadline.map(|deadline| (key, Op::Expire(Expiry::At(deadline)))));
    }
    for shards in groups.into_values() {
        for part in Vec::from_iter(shards.into_values()).chunks(shardkv::MAX_PARTICIPANTS) {
            client.txn(MiniTransaction { compares: Vec::new(), ops: part.concat() }).await?;
        }
    }
    Ok(())
}

/// A store at one moment, which is downloaded page by page.
pub(crate) enum Backup<'a> {
    Kv(kvpaxos::Backup<'a>),
    Shard(Box<shardkv::Backup>),
}

impl Backup<'_> {
    pub(crate) fn summary(&self) -> BackupSummary {
        match self {
            Self::Kv(backup) => backup.summary(),
            Self::Shard(backup) => backup.summary(),
        }
    }

    /// Returns the next keys, or `None` after the last.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, Entry)>>, CliError> {
        Ok(match self {
            Self::Kv(backup) => backup.next_page().await?,
            Self::Shard(backup) => backup.next_page().await?,
        })
    }
}
