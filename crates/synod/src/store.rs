//! A store of any kind, as its clients meet it: sharded, replicated by Paxos, or a primary and a
//! backup.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use kvpaxos::{Cursor, Entry, Expect, Projection, Version};
use net::{Addr, TcpNetwork};
use shardkv::ShardId;
use txn2pc::{MiniTransaction, Op, OpResult};

use crate::{
    cli::{StoreFlags, StoreKind},
    config::Addresses,
    error::{CliError, Exit},
};

const MISSING_PEERS: &str = "--peers is missing: give 1=HOST:PORT,2=..., or choose another --store";
const MISSING_VIEW: &str = "--view is missing: give the view service as HOST:PORT";
pub(crate) const MISSING_MASTER: &str = "--master is missing: give 1=HOST:PORT,2=...";

/// A store and where it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreAddr {
    /// Replicated by Paxos.
    Kv {
        /// Its nodes.
        peers: Addresses,
        /// The number that all of them share.
        cluster: u64,
    },
    /// A primary and a backup.
    Pb {
        /// Where it is said who is which.
        view: Addr,
        /// The number that all nodes share.
        cluster: u64,
    },
    /// Sharded over groups.
    Shard {
        /// Its shardmaster.
        master: Addresses,
        /// The number that all nodes share.
        cluster: u64,
    },
}

impl StoreAddr {
    /// The store that these flags name.
    ///
    /// # Errors
    ///
    /// If they do not say where it is.
    pub fn from_flags(kind: StoreKind, flags: &StoreFlags) -> Result<Self, CliError> {
        let StoreFlags { peers, view, master, client } = flags.clone();
        let cluster = client.cluster;
        let store_addr = match kind {
            StoreKind::Kv => peers.map(|peers| Self::Kv { peers, cluster }).ok_or(MISSING_PEERS),
            StoreKind::Pb => {
                view.map(|view| Self::Pb { view: view.0, cluster }).ok_or(MISSING_VIEW)
            }
            StoreKind::Shard => {
                master.map(|master| Self::Shard { master, cluster }).ok_or(MISSING_MASTER)
            }
        };
        store_addr.map_err(CliError::usage)
    }

    /// Connections to it. `seed` differs from client to client.
    #[must_use]
    pub fn connect(&self, seed: u64) -> Connections {
        let tcp = Arc::new(TcpNetwork);
        match self.clone() {
            Self::Kv { peers, cluster } => {
                Connections::Kv(kvpaxos::Connections::new(tcp, cluster, peers.0, seed))
            }
            Self::Pb { view, cluster } => {
                Connections::Pb(pbservice::Connections::new(tcp, cluster, view, seed))
            }
            Self::Shard { master, cluster } => {
                Connections::Shard(shardkv::Connections::new(tcp, cluster, master.0, seed))
            }
        }
    }

    /// A client of it that tries for so long.
    #[must_use]
    pub fn client(&self, timeout: Duration) -> Client {
        // Differs from call to call, so that one command does not always ask the same node first.
        let seed = u64::from(std::process::id());
        Client::new(&self.connect(seed), seed, timeout)
    }
}

impl fmt::Display for StoreAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kv { peers, .. } => write!(f, "{peers}"),
            Self::Pb { view, .. } => write!(f, "the view service at {view}"),
            Self::Shard { master, .. } => write!(f, "the shardmaster at {master}"),
        }
    }
}

/// What a sharded store says to a verb that only one group could have.
#[must_use]
pub fn unsupported_by_sharded(feature: &str) -> CliError {
    let message = format!("a sharded store has no {feature}: it is for a store of one group");
    CliError::new(Exit::Usage, message)
}

/// What a primary/backup store says to a verb that it does not have.
#[must_use]
pub fn unsupported_by_pb(feature: &str) -> CliError {
    let message = format!(
        "a primary/backup store has no {feature}: it has put, append, get, delete and status"
    );
    CliError::new(Exit::Usage, message)
}

/// Connections to a store, shared by as many clients as wanted.
#[derive(Clone)]
pub enum Connections {
    /// Replicated by Paxos.
    Kv(kvpaxos::Connections),
    /// A primary and a backup.
    Pb(pbservice::Connections),
    /// Sharded over groups.
    Shard(shardkv::Connections),
}

/// One client of a store, with one request under way at a time.
pub enum Client {
    /// Replicated by Paxos.
    Kv(kvpaxos::Client),
    /// A primary and a backup.
    Pb(pbservice::Client),
    /// Sharded over groups, with transactions over all of them.
    Shard(txn2pc::Client),
}

/// Each failure's exit code says whether it may have happened.
impl Client {
    /// A client over these connections that tries for so long.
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

    /// Sets a key if it is as expected: its new version, or the one that is there.
    ///
    /// # Errors
    ///
    /// If it was refused, or nobody knows. That something else was there is no failure.
    pub async fn cas(
        &mut self,
        key: Bytes,
        expect: Expect,
        value: Bytes,
    ) -> Result<Result<Version, Option<Version>>, CliError> {
        Ok(match self {
            Self::Kv(client) => client.cas(key, expect, value).await?,
            Self::Shard(client) => client.store().cas(key, expect, value).await?,
            Self::Pb(_) => return Err(unsupported_by_pb("cas")),
        })
    }

    /// The values of these keys and their versions, all of one moment.
    ///
    /// # Errors
    ///
    /// If nobody answered.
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

    /// To be called before the process ends: nobody should wait for what it has left behind.
    pub async fn drain(&self) {
        if let Self::Shard(client) = self {
            client.drain().await;
        }
    }

    /// Sets every key to its value, all of them at one moment or none: their new versions, where one
    /// group has all of them and so could say.
    ///
    /// # Errors
    ///
    /// If it was refused, or nobody knows.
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

    /// Sets every key to its value, not atomically. The pairs must fit into one command.
    ///
    /// # Errors
    ///
    /// If some may not have been set.
    pub async fn put_batch(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), CliError> {
        let Self::Shard(client) = self else { return self.put_many(pairs).await.map(drop) };
        let map = match client.store().map() {
            Some(map) => map,
            None => client.store().latest_map().await?,
        };
        // A transaction within one group needs no two-phase commit. An outdated map only costs time.
        let mut groups: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
        for pair in pairs {
            let shard = map.shard_of(&pair.0);
            groups.entry(map.owner(shard)).or_default().entry(shard).or_default().push(pair);
        }
        for shards in groups.into_values() {
            for part in Vec::from_iter(shards.into_values()).chunks(shardkv::MAX_PARTICIPANTS) {
                self.put_many(part.concat()).await?;
            }
        }
        Ok(())
    }

    /// The client for transactions, which only a sharded store has.
    pub(crate) fn txn_client(&self) -> Result<&txn2pc::Client, CliError> {
        match self {
            Self::Shard(client) => Ok(client),
            _ => Err(CliError::usage("only a sharded store has transactions: use --store shard")),
        }
    }

    /// Passes the keys that begin with `prefix` to `on_page`, for as long as it returns `true`.
    pub(crate) async fn scan(
        &mut self,
        prefix: Bytes,
        projection: Projection,
        on_page: &mut dyn FnMut(Vec<Entry>) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        match self {
            Self::Kv(client) => {
                let mut next = Some(Cursor::START);
                while let Some(from) = next {
                    let page = client.scan(prefix.clone(), from, projection).await?;
                    next = if on_page(page.entries)? { page.next } else { None };
                }
            }
            Self::Shard(client) => {
                let entry = |(key, read): (Bytes, shardkv::ReadResult)| {
                    let value = read.value.filter(|_| projection == Projection::Values);
                    Entry { key, version: read.version, value }
                };
                let (store, mut shard, mut from) = (client.store(), 0, None);
                let shards = store.latest_map().await?.assignments.len();
                while usize::from(shard) < shards {
                    let (found, next) = store.scan(ShardId(shard), prefix.clone(), from).await?;
                    if !on_page(found.into_iter().map(entry).collect())? {
                        break;
                    }
                    (shard, from) = (shard + u16::from(next.is_none()), next);
                }
            }
            Self::Pb(_) => return Err(unsupported_by_pb("scan-all")),
        }
        Ok(())
    }

    /// The value of a key, and its version in a store that has them.
    ///
    /// # Errors
    ///
    /// If nobody answered.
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

    /// Sets a key: its new version, in a store that has them.
    ///
    /// # Errors
    ///
    /// If it was refused, or nobody knows.
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<Option<Version>, CliError> {
        Ok(match self {
            Self::Kv(client) => Some(client.put(key, value).await?),
            Self::Shard(client) => Some(client.store().put(key, value).await?),
            Self::Pb(client) => client.put(key, value).await.map(|_| None)?,
        })
    }

    /// Adds to the end of what a key has: its new version, in a store that has them.
    ///
    /// # Errors
    ///
    /// If it was refused, or nobody knows.
    pub async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<Option<Version>, CliError> {
        Ok(match self {
            Self::Kv(client) => Some(client.append(key, suffix).await?),
            Self::Shard(client) => Some(client.store().append(key, suffix).await?),
            Self::Pb(client) => client.append(key, suffix).await.map(|_| None)?,
        })
    }

    /// Forgets a key. Whether there was anything.
    ///
    /// # Errors
    ///
    /// If nobody knows.
    pub async fn delete(&mut self, key: Bytes) -> Result<bool, CliError> {
        Ok(match self {
            Self::Kv(client) => client.delete(key).await?,
            Self::Pb(client) => client.delete(key).await?,
            Self::Shard(client) => client.store().delete(key).await?,
        })
    }
}
