//! Starts a node in one of its roles and runs it until a signal arrives.

use std::{path::Path, sync::Arc};

use net::{Running, Tcp};
use paxosrsm::{core::Config, engine::Neighbours, storage::Storage};
use protocol::{Gid, NodeId};
use rustix::process::Signal;
use serde_json::json;
use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
};
use viewservice::SERVICE_NODE;

use crate::{
    cli::{self, Format},
    company,
    failure::{Exit, Failure},
    print,
};

/// The default of `--snapshot-bytes` for each group of a sharded store.
const SHARD_SNAPSHOT_BYTES: u64 = 64 << 20;

fn create(data: &Path, cluster: u64, id: NodeId) -> Result<(), Failure> {
    wal::init_dir(data, wal::ClusterId(cluster.into()), id, &wal::Config::default())?;
    Ok(())
}

pub(crate) fn init(flags: &cli::Init, format: Format) -> Result<(), Failure> {
    let (id, cluster, data) = (flags.id, flags.cluster, flags.data.display().to_string());
    create(&flags.data, cluster, NodeId(id))?;
    eprintln!("created node {id} of cluster {cluster}; start it with --data {data}");
    let object = json!({"node": id, "cluster": cluster.to_string(), "data": data});
    print::result(format, &object, &data, "")
}

impl cli::Node {
    /// Returns the node's directory, after creating it if `--bootstrap` is set.
    pub(crate) fn directory(&self, id: NodeId) -> Result<&Path, Failure> {
        let missing = || Failure::usage("--data is missing: name the node's directory");
        let data = self.data.as_deref().ok_or_else(missing)?;
        if self.bootstrap {
            create(data, self.cluster, id)?;
        }
        Ok(data)
    }

    /// Runs a server until SIGTERM or SIGINT, or until it fails. A second signal ends it at once.
    pub async fn run_until_signal(
        &self,
        id: u16,
        mut server: Running,
        format: Format,
    ) -> Result<(), Failure> {
        // With a handler, a write beyond the file size limit fails like one to a full disk.
        let _handler = signal(SignalKind::from_raw(Signal::XFSZ.as_raw()))?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut signalled = async move || {
            tokio::select! {
                _ = terminate.recv() => Exit::Terminated,
                _ = interrupt.recv() => Exit::Interrupted,
            }
        };
        eprintln!("node {id} serves on {}", server.addr);
        let serving = json!({"event": "serving", "node": id, "addr": server.addr.as_str()});
        // A closed standard output does not stop a node.
        let _ = print::result(format, &serving, "", "");
        let result = tokio::select! {
            result = server.ended() => result,
            _ = signalled() => {
                // Closing a log on a hung disk blocks this thread, so another one waits for the
                // second signal. The node also stops without it.
                let _ = std::thread::Builder::new().spawn(move || {
                    if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
                        std::process::exit(runtime.block_on(signalled()) as i32);
                    }
                });
                server.stop().await
            }
        };
        let Err(error) = result else { return Ok(()) };
        if error.get_ref().is_some_and(|error| error.is::<pbservice::Superseded>()) {
            let why =
                format!("a newer server with --id {id} has replaced this one: use unique ids");
            return Err(Failure::new(Exit::Environment, why));
        }
        let data = self.data.clone().unwrap_or_default();
        let next = "nothing acknowledged is lost; repair the disk and start the node again";
        let why = format!("the log in {} failed ({error}): {next}", data.display());
        Err(Failure::new(Exit::Storage, why))
    }
}

impl cli::Replica {
    fn engine(&self) -> Result<paxos::Config, Failure> {
        let id = self.id;
        if !self.peers.0.contains_key(&NodeId(id)) {
            return Err(Failure::usage(format!("--peers lacks node {id}: add {id}=HOST:PORT")));
        }
        let engine = paxos::Config::new(NodeId(id), self.peers.0.keys().copied().collect());
        engine.validate().map_err(Failure::usage)?;
        Ok(engine)
    }

    fn neighbours(&self, seed: u64) -> Neighbours {
        let (cluster, addrs) = (self.node.cluster, self.peers.0.clone());
        Neighbours { network: Arc::new(Tcp), cluster, me: NodeId(self.id), addrs, seed }
    }

    /// Opens the directory of a node with one group, and returns what its server is built from.
    pub(crate) fn open(
        &self,
        service: &str,
    ) -> Result<(paxos::Config, Config, Storage, Neighbours), Failure> {
        let (id, engine) = (NodeId(self.id), self.engine()?);
        let data = self.node.directory(id)?;
        let storage = Storage::open(data, self.node.cluster, id, wal::Config::default())?;
        company::keep(data, service, &self.peers)?;
        let (mut config, neighbours) = (Config::new(id), self.neighbours(storage.seed));
        config.snapshot_bytes = self.snapshot_bytes.unwrap_or(config.snapshot_bytes);
        Ok((engine, config, storage, neighbours))
    }
}

pub(crate) async fn kv(flags: &cli::Replica, format: Format) -> Result<(), Failure> {
    let (engine, config, storage, neighbours) = flags.open("map")?;
    let server = kvpaxos::server::open(engine, config, storage, neighbours).await?;
    flags.node.run_until_signal(flags.id, server.with(()), format).await
}

pub(crate) async fn master(flags: &cli::Replica, format: Format) -> Result<(), Failure> {
    let (engine, config, storage, neighbours) = flags.open("shardmaster")?;
    let fresh = shardmaster::Master::new(shardmaster::Scheme::default(), shardmaster::SHARDS);
    let server = shardmaster::server::open(engine, config, storage, neighbours, fresh).await?;
    flags.node.run_until_signal(flags.id, server, format).await
}

pub(crate) async fn shard(flags: &cli::Shard, format: Format) -> Result<(), Failure> {
    let cli::Shard { replica, groups, master } = flags;
    let (id, cluster, engine) = (NodeId(replica.id), replica.node.cluster, replica.engine()?);
    let (data, groups) = (replica.node.directory(id)?, groups.iter().copied().map(Gid).collect());
    let storages = Storage::open_shared(data, cluster, id, wal::Config::default(), &groups)?;
    company::keep(data, "part of a sharded map", &replica.peers)?;
    let seed = storages.first().map_or(0, |storage| storage.seed);
    let home = shardkv::server::Home {
        neighbours: replica.neighbours(seed),
        master: shardmaster::Connections::new(Arc::new(Tcp), cluster, master.0.clone(), seed),
        snapshot_bytes: replica.snapshot_bytes.unwrap_or(SHARD_SNAPSHOT_BYTES),
        resolver: Arc::new(txn2pc::Resolving),
    };
    let groups = storages.into_iter().map(|storage| (engine.clone(), storage)).collect();
    replica.node.run_until_signal(id.0, shardkv::server::open(home, groups).await?, format).await
}

pub(crate) async fn view(flags: &cli::View, format: Format) -> Result<(), Failure> {
    let (me, cluster, addr) = (SERVICE_NODE, flags.node.cluster, flags.listen.0.clone());
    let data = flags.node.directory(me)?;
    let storage = Storage::open(data, cluster, me, Default::default())?;
    company::claim(data, "view service")?;
    let home = viewservice::Home { network: Arc::new(Tcp), cluster, me, addr, storage };
    let server = viewservice::server::open(home).await?;
    flags.node.run_until_signal(me.0, server.with(()), format).await
}
