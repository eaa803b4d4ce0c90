//! The commands that create and run a node: `init`, `kv`, `master`, `shard`, `view` and `pb`.

use std::{path::Path, sync::Arc};

use net::{RunningNode, TcpNetwork};
use paxosrsm::{consensus::NetworkConfig, core::Config, storage::Storage};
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
    error::{CliError, Exit},
    membership, output,
};

/// The default of `--snapshot-bytes` for each group of a sharded store.
const SHARD_SNAPSHOT_BYTES: u64 = 64 << 20;

fn create_data_dir(data: &Path, cluster: u64, id: NodeId) -> Result<(), CliError> {
    wal::init_dir(data, wal::ClusterId(cluster.into()), id, &wal::Config::default())?;
    Ok(())
}

pub(crate) fn init(flags: &cli::InitFlags, format: Format) -> Result<(), CliError> {
    let (id, cluster, data) = (flags.id, flags.cluster, flags.data.display().to_string());
    create_data_dir(&flags.data, cluster, NodeId(id))?;
    eprintln!("created node {id} of cluster {cluster}; start it with --data {data}");
    let object = json!({"node": id, "cluster": cluster.to_string(), "data": data});
    output::print_result(format, &object, &data, "")
}

impl cli::NodeFlags {
    /// Returns the node's directory, after creating it if `--bootstrap` is set.
    pub(crate) fn data_dir(&self, id: NodeId) -> Result<&Path, CliError> {
        let missing = || CliError::usage("--data is missing: pass the node's data directory");
        let data = self.data.as_deref().ok_or_else(missing)?;
        if self.bootstrap {
            create_data_dir(data, self.cluster, id)?;
        }
        Ok(data)
    }

    /// Runs a server until it fails or receives SIGTERM or SIGINT. A second signal exits
    /// immediately.
    pub async fn run_until_signal(
        &self,
        id: u16,
        mut server: RunningNode,
        format: Format,
    ) -> Result<(), CliError> {
        // With a handler, a write beyond the file size limit fails like one to a full disk.
        let _handler = signal(SignalKind::from_raw(Signal::XFSZ.as_raw()))?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut next_signal = async move || {
            tokio::select! {
                _ = terminate.recv() => Exit::Terminated,
                _ = interrupt.recv() => Exit::Interrupted,
            }
        };
        eprintln!("node {id} is listening on {}", server.addr);
        let serving = json!({"event": "serving", "node": id, "addr": server.addr.as_str()});
        // A closed standard output does not stop a node.
        let _ = output::print_result(format, &serving, "", "");
        let result = tokio::select! {
            result = server.wait() => result,
            _ = next_signal() => {
                // Closing the log on a stalled disk blocks this thread, so another thread waits for
                // the second signal. Shutdown proceeds even if that thread cannot be spawned.
                let _ = std::thread::Builder::new().spawn(move || {
                    if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
                        std::process::exit(runtime.block_on(next_signal()) as i32);
                    }
                });
                server.shutdown().await
            }
        };
        let Err(error) = result else { return Ok(()) };
        if error.get_ref().is_some_and(|error| error.is::<pbservice::Superseded>()) {
            let message =
                format!("a newer server with --id {id} has replaced this one: use unique ids");
            return Err(CliError::new(Exit::Environment, message));
        }
        let data = self.data.clone().unwrap_or_default();
        let hint = "nothing acknowledged is lost; repair the disk and start the node again";
        let message = format!("the log in {} failed ({error}): {hint}", data.display());
        Err(CliError::new(Exit::Storage, message))
    }
}

impl cli::ReplicaFlags {
    fn paxos_config(&self) -> Result<paxos::Config, CliError> {
        let id = self.id;
        if !self.peers.0.contains_key(&NodeId(id)) {
            return Err(CliError::usage(format!("--peers lacks node {id}: add {id}=HOST:PORT")));
        }
        let paxos_config = paxos::Config::new(NodeId(id), self.peers.0.keys().copied().collect());
        paxos_config.validate().map_err(CliError::usage)?;
        Ok(paxos_config)
    }

    fn peer_config(&self, seed: u64) -> NetworkConfig {
        let (cluster, addrs) = (self.node.cluster, self.peers.0.clone());
        NetworkConfig { network: Arc::new(TcpNetwork), cluster, me: NodeId(self.id), addrs, seed }
    }

    /// Opens the data directory of a single-group node and returns the arguments for starting its
    /// server.
    pub(crate) fn open(
        &self,
        service: &str,
    ) -> Result<(paxos::Config, Config, Storage, NetworkConfig), CliError> {
        let (id, paxos_config) = (NodeId(self.id), self.paxos_config()?);
        let data = self.node.data_dir(id)?;
        let storage = Storage::open(data, self.node.cluster, id, wal::Config::default())?;
        membership::claim_replica(data, service, &self.peers)?;
        let (mut config, peers) = (Config::new(id), self.peer_config(storage.seed));
        config.snapshot_bytes = self.snapshot_bytes.unwrap_or(config.snapshot_bytes);
        Ok((paxos_config, config, storage, peers))
    }
}

pub(crate) async fn run_kv(flags: &cli::ReplicaFlags, format: Format) -> Result<(), CliError> {
    let (paxos_config, config, storage, peers) = flags.open("map")?;
    let server = kvpaxos::server::open(paxos_config, config, storage, peers).await?;
    flags.node.run_until_signal(flags.id, server.with_handle(()), format).await
}

pub(crate) async fn run_master(flags: &cli::ReplicaFlags, format: Format) -> Result<(), CliError> {
    let (paxos_config, config, storage, peers) = flags.open("shardmaster")?;
    let initial_state =
        shardmaster::ShardMaster::new(shardmaster::Scheme::default(), shardmaster::DEFAULT_SHARDS);
    let server =
        shardmaster::server::open(paxos_config, config, storage, peers, initial_state).await?;
    flags.node.run_until_signal(flags.id, server, format).await
}

pub(crate) async fn run_shard(flags: &cli::ShardFlags, format: Format) -> Result<(), CliError> {
    let cli::ShardFlags { replica, groups, master } = flags;
    let (id, cluster, paxos_config) =
        (NodeId(replica.id), replica.node.cluster, replica.paxos_config()?);
    let (data, groups) = (replica.node.data_dir(id)?, groups.iter().copied().map(Gid).collect());
    let storages = Storage::open_shared(data, cluster, id, wal::Config::default(), &groups)?;
    membership::claim_replica(data, "part of a sharded map", &replica.peers)?;
    let seed = storages.first().map_or(0, |storage| storage.seed);
    let options = shardkv::server::NodeOptions {
        network_config: replica.peer_config(seed),
        master: shardmaster::Connections::new(
            Arc::new(TcpNetwork),
            cluster,
            master.0.clone(),
            seed,
        ),
        snapshot_bytes: replica.snapshot_bytes.unwrap_or(SHARD_SNAPSHOT_BYTES),
        resolver: Arc::new(txn2pc::TxnRecovery),
    };
    let groups = storages.into_iter().map(|storage| (paxos_config.clone(), storage)).collect();
    replica.node.run_until_signal(id.0, shardkv::server::open(options, groups).await?, format).await
}

pub(crate) async fn run_view(flags: &cli::ViewFlags, format: Format) -> Result<(), CliError> {
    let (me, cluster, addr) = (SERVICE_NODE, flags.node.cluster, flags.listen.0.clone());
    let data = flags.node.data_dir(me)?;
    let storage = Storage::open(data, cluster, me, Default::default())?;
    membership::claim(data, "view service")?;
    let options =
        viewservice::NodeOptions { network: Arc::new(TcpNetwork), cluster, me, addr, storage };
    let server = viewservice::server::open(options).await?;
    flags.node.run_until_signal(me.0, server.with_handle(()), format).await
}
