//! A store of any kind, as its clients meet it: sharded, replicated by Paxos, or a primary and a
//! backup.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use kvpaxos::{Cursor, Entry, Expect, Show, Version};
use net::{Addr, Tcp};
use shardkv::ShardId;
use txn2pc::{Body, Op, Out};

use crate::{
    cli::{Servers, StoreKind},
    failure::{Exit, Failure},
    settings::Addresses,
};

/// A store and where it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Site {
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

impl Site {
    /// The store that these flags name.
    ///
    /// # Errors
    ///
    /// If they do not say where it is.
    pub fn of(kind: StoreKind, servers: &Servers) -> Result<Self, Failure> {
        let cluster = servers.cluster;
        match kind {
            StoreKind::Kv => Ok(Self::Kv { peers: peers(servers)?, cluster }),
            StoreKind::Pb => {
                let view = servers.view.clone().ok_or_else(|| {
                    let why = "--view is missing: say where the store's view service is";
                    Failure::new(Exit::Usage, why)
                })?;
                Ok(Self::Pb { view: view.0, cluster })
            }
            StoreKind::Shard => {
                let master = servers.master.clone().ok_or_else(|| {
                    let why = "--master is missing: name the store's shardmaster, as in 1=127.0.0.1:7001,2=...";
                    Failure::new(Exit::Usage, why)
                })?;
                Ok(Self::Shard { master, cluster })
            }
        }
    }

    /// Connections to it. `seed` differs from client to client.
    #[must_use]
    pub fn connections(&self, seed: u64) -> Connections {
        match self {
            Self::Kv { peers, cluster } => Connections::Kv(kvpaxos::Connections::new(
                Arc::new(Tcp),
                *cluster,
                peers.0.clone(),
                seed,
            )),
            Self::Pb { view, cluster } => Connections::Pb(pbservice::Connections::new(
                Arc::new(Tcp),
                *cluster,
                view.clone(),
                seed,
            )),
            Self::Shard { master, cluster } => Connections::Shard(shardkv::Connections::new(
                Arc::new(Tcp),
                *cluster,
                master.0.clone(),
                seed,
            )),
        }
    }

    /// A client of it that tries for so long.
    #[must_use]
    pub fn client(&self, budget: Duration) -> Client {
        // Differs from call to call, so that one command does not always ask the same node first.
        let seed = u64::from(std::process::id());
        Client::new(&self.connections(seed), seed, budget)
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kv { peers, .. } => write!(f, "{peers}"),
            Self::Pb { view, .. } => write!(f, "the view service at {view}"),
            Self::Shard { master, .. } => write!(f, "the shardmaster at {master}"),
        }
    }
}

fn peers(servers: &Servers) -> Result<Addresses, Failure> {
    servers.peers.clone().ok_or_else(no_peers)
}

fn no_peers() -> Failure {
    let why = "--peers is missing: name the nodes, as in 1=127.0.0.1:7001,2=..., or say --store pb and where its --view is";
    Failure::new(Exit::Usage, why)
}

/// What a sharded store says to a verb that only one group could have.
#[must_use]
pub fn one_group_only(verb: &str) -> Failure {
    let why = format!("a sharded store has no {verb}: it is for a store of one group");
    Failure::new(Exit::Usage, why)
}

/// What a primary/backup store says to a verb that it does not have.
#[must_use]
pub fn lacks(verb: &str) -> Failure {
    let why =
        format!("a primary/backup store has no {verb}: it has put, append, get, delete and status");
    Failure::new(Exit::Usage, why)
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

/// How far a walk over all keys has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Walk {
    /// Nothing was looked at yet.
    Begin,
    /// In a store of one group.
    Kv(Cursor),
    /// In this shard of so many, at this place.
    Shard(ShardId, u16, Option<u64>),
}

/// Each failure's exit code says whether it may have happened.
impl Client {
    /// A client over these connections that tries for so long.
    #[must_use]
    pub fn new(connections: &Connections, seed: u64, budget: Duration) -> Self {
        match connections {
            Connections::Kv(connections) => {
                let mut client = kvpaxos::Client::new(connections.clone(), seed);
                client.budget = budget;
                Self::Kv(client)
            }
            Connections::Pb(connections) => {
                let mut client = pbservice::Client::new(connections.clone(), seed);
                client.budget = budget;
                Self::Pb(client)
            }
            Connections::Shard(connections) => {
                let mut store = shardkv::Client::new(connections.clone(), seed);
                store.budget = budget;
                Self::Shard(txn2pc::Client::over(store, seed))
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
    ) -> Result<Result<Version, Option<Version>>, Failure> {
        Ok(match self {
            Self::Kv(client) => client.cas(key, expect, value).await?,
            Self::Shard(client) => client.store().cas(key, expect, value).await?,
            Self::Pb(_) => return Err(lacks("cas")),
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
    ) -> Result<Vec<Option<(Bytes, Version)>>, Failure> {
        Ok(match self {
            Self::Kv(client) => client.get_many(keys).await?,
            Self::Shard(client) => {
                let seen = client.get_many(keys).await?.into_iter();
                seen.map(|seen| seen.value.map(|value| (value, seen.version))).collect()
            }
            Self::Pb(_) => return Err(lacks("mget")),
        })
    }

    /// To be called before the process ends: nobody should wait for what it has left behind.
    pub async fn farewell(&self) {
        if let Self::Shard(client) = self {
            client.quiet().await;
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
    ) -> Result<Vec<Option<Version>>, Failure> {
        Ok(match self {
            Self::Kv(client) => client.put_many(pairs).await?.into_iter().map(Some).collect(),
            Self::Shard(client) => {
                let ops = pairs.into_iter().map(|(key, value)| (key, Op::Put(value))).collect();
                let outs = client.txn(Body { conds: Vec::new(), ops }).await?;
                let version = |out| match out {
                    Out::Written(version) if version.0 > 0 => Some(version),
                    _ => None,
                };
                outs.into_iter().map(version).collect()
            }
            Self::Pb(_) => return Err(lacks("mset")),
        })
    }

    /// Sets every key to its value, not atomically. The pairs must fit into one command.
    ///
    /// # Errors
    ///
    /// If some may not have been set.
    pub async fn put_all(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), Failure> {
        let Self::Shard(client) = self else { return self.put_many(pairs).await.map(drop) };
        let map = match client.store().map() {
            Some(map) => map,
            None => client.store().newest_map().await?,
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

    /// A page of all keys that begin with `prefix`, and where the next one begins.
    ///
    /// # Errors
    ///
    /// If nobody answered.
    pub async fn page(
        &mut self,
        prefix: Bytes,
        from: Walk,
        show: Show,
    ) -> Result<(Vec<Entry>, Option<Walk>), Failure> {
        match self {
            Self::Kv(client) => {
                let from = if let Walk::Kv(from) = from { from } else { Cursor::START };
                let page = client.scan(prefix, from, show).await?;
                Ok((page.found, page.next.map(Walk::Kv)))
            }
            Self::Shard(client) => {
                let (shard, shards, place) = match from {
                    Walk::Shard(shard, shards, place) => (shard, shards, place),
                    _ => {
                        let shards = client.store().newest_map().await?.places.len();
                        (ShardId(0), u16::try_from(shards).unwrap_or(u16::MAX), None)
                    }
                };
                let (found, next) = client.store().scan(shard, prefix, place).await?;
                let entry = |(key, seen): (Bytes, shardkv::Seen)| {
                    let value = seen.value.filter(|_| show == Show::Values);
                    Entry { key, version: seen.version, value }
                };
                let next = match next {
                    Some(place) => Some(Walk::Shard(shard, shards, Some(place))),
                    None if shard.0 + 1 < shards => {
                        Some(Walk::Shard(ShardId(shard.0 + 1), shards, None))
                    }
                    None => None,
                };
                Ok((found.into_iter().map(entry).collect(), next))
            }
            Self::Pb(_) => Err(lacks("scan-all")),
        }
    }

    /// The value of a key, and its version in a store that has them.
    ///
    /// # Errors
    ///
    /// If nobody answered.
    pub async fn get(&mut self, key: Bytes) -> Result<Option<(Bytes, Option<Version>)>, Failure> {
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
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<Option<Version>, Failure> {
        Ok(match self {
            Self::Kv(client) => Some(client.put(key, value).await?),
            Self::Shard(client) => Some(client.store().put(key, value).await?),
            Self::Pb(client) => {
                client.put(key, value).await?;
                None
            }
        })
    }

    /// Adds to the end of what a key has: its new version, in a store that has them.
    ///
    /// # Errors
    ///
    /// If it was refused, or nobody knows.
    pub async fn append(&mut self, key: Bytes, tail: Bytes) -> Result<Option<Version>, Failure> {
        Ok(match self {
            Self::Kv(client) => Some(client.append(key, tail).await?),
            Self::Shard(client) => Some(client.store().append(key, tail).await?),
            Self::Pb(client) => {
                client.append(key, tail).await?;
                None
            }
        })
    }

    /// Forgets a key. Whether there was anything.
    ///
    /// # Errors
    ///
    /// If nobody knows.
    pub async fn delete(&mut self, key: Bytes) -> Result<bool, Failure> {
        Ok(match self {
            Self::Kv(client) => client.delete(key).await?,
            Self::Pb(client) => client.delete(key).await?,
            Self::Shard(client) => client.store().delete(key).await?,
        })
    }
}
