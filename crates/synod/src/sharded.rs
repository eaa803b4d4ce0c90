//! The nodes of a sharded store: a replica of its shardmaster, or one of some of its groups; each run
//! until told to stop.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use net::{Addr, Network, Tcp};
use paxosrsm::{core::Config, engine::Neighbours, storage::Storage};
use protocol::{Gid, NodeId};
use serde_json::json;
use shardkv::server::Home;
use shardmaster::{Master, SHARDS, Scheme};

use crate::{
    cli::{self, Format},
    company,
    failure::{Exit, Failure},
    print,
    settings::Addresses,
};

/// A group takes a snapshot after so many bytes of commands, unless somebody wants it otherwise.
const SNAPSHOT_BYTES: u64 = 64 << 20;

/// Everything a replica of a shardmaster needs to know to start.
#[derive(Clone)]
pub struct MasterSettings {
    /// This node.
    pub id: NodeId,
    /// All replicas, this one among them.
    pub peers: Addresses,
    /// Its directory.
    pub data: PathBuf,
    /// The number that all nodes of one installation share.
    pub cluster: u64,
}

/// Everything a node that hosts groups needs to know to start.
#[derive(Clone)]
pub struct ShardSettings {
    /// This node.
    pub id: NodeId,
    /// The groups that it is a replica of.
    pub groups: BTreeSet<Gid>,
    /// All replicas of these groups, this one among them.
    pub peers: Addresses,
    /// The shardmaster.
    pub master: Addresses,
    /// Its directory.
    pub data: PathBuf,
    /// The number that all nodes of one installation share.
    pub cluster: u64,
    /// A group takes a snapshot after so many bytes of commands.
    pub snapshot_bytes: Option<u64>,
}

/// Creates a node's directory, once.
pub(crate) fn init(data: &std::path::Path, cluster: u64, id: NodeId) -> Result<(), Failure> {
    wal::init_dir(data, wal::ClusterId(u128::from(cluster)), id, &wal::Config::default())?;
    Ok(())
}

/// The engine of one replica among these.
pub(crate) fn engine(id: NodeId, peers: &Addresses) -> Result<paxos::Config, Failure> {
    if !peers.0.contains_key(&id) {
        let why = format!("--peers does not name node {}: add {}=HOST:PORT", id.0, id.0);
        return Err(Failure::new(Exit::Usage, why));
    }
    let engine = paxos::Config::new(id, peers.0.keys().copied().collect());
    engine.validate().map_err(|error| Failure::new(Exit::Usage, error))?;
    Ok(engine)
}

impl MasterSettings {
    /// What the command line says.
    #[must_use]
    pub fn from_flags(flags: &cli::Master) -> Self {
        let cli::Master { id, peers, data, cluster, .. } = flags.clone();
        Self { id: NodeId(id), peers, data, cluster }
    }

    /// Creates the node's directory, once.
    ///
    /// # Errors
    ///
    /// If it holds a node already or cannot be made.
    pub fn init(&self) -> Result<(), Failure> {
        init(&self.data, self.cluster, self.id)
    }

    /// Opens the node on `network`.
    ///
    /// # Errors
    ///
    /// If its directory or its address cannot be used.
    pub async fn open(&self, network: Arc<dyn Network>) -> Result<net::Running, Failure> {
        let engine = engine(self.id, &self.peers)?;
        let storage = Storage::open(&self.data, self.cluster, self.id, wal::Config::default())?;
        company::keep(&self.data, "shardmaster", &self.peers)?;
        let neighbours = Neighbours {
            network,
            cluster: self.cluster,
            me: self.id,
            addrs: self.peers.0.clone(),
            seed: storage.seed,
        };
        let fresh = Master::new(Scheme::default(), SHARDS);
        Ok(shardmaster::server::open(engine, Config::new(self.id), storage, neighbours, fresh)
            .await?)
    }
}

impl ShardSettings {
    /// What the command line says.
    #[must_use]
    pub fn from_flags(flags: &cli::Shard) -> Self {
        let cli::Shard { id, groups, peers, master, data, cluster, snapshot_bytes, .. } =
            flags.clone();
        let (id, groups) = (NodeId(id), groups.0);
        Self { id, groups, peers, master, data, cluster, snapshot_bytes }
    }

    /// Creates the node's directory, once.
    ///
    /// # Errors
    ///
    /// If it holds a node already or cannot be made.
    pub fn init(&self) -> Result<(), Failure> {
        init(&self.data, self.cluster, self.id)
    }

    /// Opens the node on `network`.
    ///
    /// # Errors
    ///
    /// If its directory or its address cannot be used.
    pub async fn open(&self, network: Arc<dyn Network>) -> Result<net::Running, Failure> {
        let engine = engine(self.id, &self.peers)?;
        let log = wal::Config::default();
        let storages = Storage::open_shared(&self.data, self.cluster, self.id, log, &self.groups)?;
        company::keep(&self.data, "part of a sharded map", &self.peers)?;
        let seed = storages.first().map_or(0, |storage| storage.seed);
        let (cluster, me) = (self.cluster, self.id);
        let master = shardmaster::Connections::new(
            Arc::clone(&network),
            cluster,
            self.master.0.clone(),
            seed,
        );
        let addrs = self.peers.0.clone();
        let neighbours = Neighbours { network, cluster, me, addrs, seed };
        let snapshot_bytes = self.snapshot_bytes.unwrap_or(SNAPSHOT_BYTES);
        let groups = storages.into_iter().map(|storage| (engine.clone(), storage)).collect();
        let resolver = Arc::new(txn2pc::Resolving);
        Ok(shardkv::server::open(Home { neighbours, master, snapshot_bytes, resolver }, groups)
            .await?)
    }
}

/// Says that a node serves.
pub(crate) fn announce(what: &str, id: NodeId, addr: &Addr, format: Format) {
    eprintln!("{what} {} serves on {addr}", id.0);
    if format == Format::Json {
        // A node serves on when nobody reads what it says.
        let _ = print::json(&json!({"event": "serving", "node": id.0, "addr": addr.to_string()}));
    }
}

/// `synod master`: runs a replica of a shardmaster until it is told to stop or its disk fails.
///
/// # Errors
///
/// If it cannot start, or its disk failed.
pub async fn master(flags: &cli::Master, format: Format) -> Result<(), Failure> {
    let settings = MasterSettings::from_flags(flags);
    if flags.bootstrap {
        settings.init()?;
    }
    let mut server = settings.open(Arc::new(Tcp)).await?;
    announce("shardmaster", settings.id, &server.addr, format);
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let ended = tokio::select! {
        ended = server.ended() => ended,
        _ = terminate.recv() => server.stop().await,
        _ = tokio::signal::ctrl_c() => server.stop().await,
    };
    let lost = "nothing acknowledged is lost";
    ended.map_err(|error| Failure::log(&settings.data, "shardmaster", lost, error))
}

/// `synod shard`: runs a node that hosts groups until it is told to stop or its disk fails.
///
/// # Errors
///
/// If it cannot start, or its disk failed.
pub async fn shard(flags: &cli::Shard, format: Format) -> Result<(), Failure> {
    let settings = ShardSettings::from_flags(flags);
    if flags.bootstrap {
        settings.init()?;
    }
    let mut node = settings.open(Arc::new(Tcp)).await?;
    announce("node", settings.id, &node.addr, format);
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let ended = tokio::select! {
        ended = node.ended() => ended,
        _ = terminate.recv() => node.stop().await,
        _ = tokio::signal::ctrl_c() => node.stop().await,
    };
    let lost = "nothing acknowledged is lost";
    ended.map_err(|error| Failure::log(&settings.data, "node", lost, error))
}
