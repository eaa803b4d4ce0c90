//! `synod start`: runs a node of the whole store. The crate [`cluster`] does the work.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use ::gateway::{Store, monitor::LocalNode};
use clap::{Args, builder::FalseyValueParser};
use cluster::{
    Client, Config, DEFAULT_ADDR, Node, NodeError,
    probe::{Hosted, Prober},
};
use net::{Addr, DEFAULT_PORT, HostPort, OptionalPort};
use paxosrsm::memory::MemoryLimit;
use protocol::ClusterId;
use wal::OpenError;

use crate::{
    data_dir,
    error::{CliError, Exit},
    flags::{Format, parse_cluster, parse_duration, parse_size},
    gateway::{GatewayFlags, local_addr},
    loading::LoadGuard,
    logging,
    memory::MemoryFlag,
    monitor, security,
    signals::Signals,
};

/// The delay before a starting node tries again whether the store serves.
const READY_INTERVAL: Duration = Duration::from_millis(500);

/// The flags of `synod start`.
#[derive(Args)]
pub(crate) struct StartFlags {
    /// Listen on this address, for clients and for the other nodes.
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDR", default_value = DEFAULT_ADDR)]
    listen: OptionalPort,
    /// Join the cluster of these nodes or, if all are new and this is one, wait for `synod init`.
    #[arg(long, env = "SYNOD_JOIN", value_name = "ADDR,...", value_delimiter = ',')]
    join: Vec<HostPort>,
    /// Join only the cluster with this id, and refuse `synod init`.
    #[arg(long, env = "SYNOD_CLUSTER", value_name = "ID", value_parser = parse_cluster)]
    cluster: Option<ClusterId>,
    /// Keep the node's data in this directory, which is created if it is missing.
    #[arg(long, env = "SYNOD_DATA", value_name = "DIR", default_value = "./synod-data")]
    data: PathBuf,
    /// Advertise this address to the others [default: --listen or, if that is 0.0.0.0 or [::], the
    /// node's own one in --join].
    #[arg(long, env = "SYNOD_ADVERTISE", value_name = "ADDR")]
    advertise: Option<OptionalPort>,
    /// Run alone, and admit no other nodes. Without this or --join, the node must be on loopback.
    #[arg(long, env = "SYNOD_SINGLE_NODE", value_parser = FalseyValueParser::new())]
    single_node: bool,
    /// Set the node's rack or data center. The replicas of a group are spread over zones.
    #[arg(long, env = "SYNOD_ZONE")]
    zone: Option<String>,
    /// Keep 1, 3 or 5 replicas of each group. This is fixed when the cluster is founded [default: 3].
    #[arg(long, env = "SYNOD_REPLICAS", value_name = "COUNT")]
    replicas: Option<usize>,
    /// Replace a node by a spare once it has been down for this long.
    #[arg(long, env = "SYNOD_DOWN_AFTER", default_value = "5m")]
    #[arg(value_name = "DURATION", value_parser = parse_duration)]
    down_after: Duration,
    /// Use a leader lease to read without asking a majority. This relies on clocks and slows down
    /// failover.
    #[arg(long, env = "SYNOD_LEADER_LEASE", value_parser = FalseyValueParser::new())]
    leader_lease: bool,
    #[command(flatten)]
    memory: MemoryFlag,
    /// Set the size of a group's data beyond which writes are refused.
    #[arg(long, env = "SYNOD_QUOTA", default_value = "8GiB")]
    #[arg(value_name = "SIZE", value_parser = parse_size)]
    quota: u64,
    /// Take a snapshot whenever the commands since the last one reach this size.
    #[arg(long, env = "SYNOD_SNAPSHOT_SIZE", default_value = "64MiB")]
    #[arg(value_name = "SIZE", value_parser = parse_size)]
    snapshot_size: u64,
    #[command(flatten)]
    gateway: GatewayFlags,
}

impl StartFlags {
    fn config(&self, memory: &MemoryLimit) -> Config {
        let listen = self.listen.or_port(DEFAULT_PORT);
        Config {
            listen: listen.clone(),
            advertise: self.advertise.as_ref().map(|addr| addr.or_port_of(&listen)),
            join: self.join.iter().map(|addr| addr.0.clone()).collect(),
            cluster: self.cluster,
            is_single_node: self.single_node,
            zone: self.zone.clone().unwrap_or_default(),
            replicas: self.replicas,
            down_after: self.down_after,
            leader_lease: self.leader_lease,
            quota_bytes: self.quota,
            memory: Some(memory.clone()),
            snapshot_bytes: self.snapshot_size,
            network: security::network(),
            ..Config::new(&self.data)
        }
    }
}

/// Runs a node until it fails, is removed, or receives a signal.
pub(crate) async fn run(flags: &StartFlags, format: Format) -> Result<(), CliError> {
    let memory = flags.memory.limit()?;
    let mut config = flags.config(&memory);

    // Check the addresses and the directory first, so that a mistake leaves no data behind.
    let others: Vec<_> = config.join.iter().chain(&config.advertise).collect();
    security::check_reachable(&config.listen, &others, "use --listen 0.0.0.0:PORT")?;
    security::check_listen(&config.listen)?;
    data_dir::check_creatable(&flags.data)?;
    let mut ports = flags.gateway.bind_for_node(&config.listen)?;
    ports.memory = Some(memory.clone());
    config.remarks = Arc::new(|| security::expiry_warning().into_iter().collect());

    let signals = Signals::install(None)?;
    let explain = |error| node_error(error, &flags.data);
    let guard = LoadGuard::new(&flags.data, (memory.bytes)())?;
    let mut node = Node::start(config).await.map_err(explain)?;
    let addr = local_addr(node.addr());
    tokio::spawn(guard.end_when_loaded(security::network(), addr.clone()));

    let monitor = monitor::of_node(LocalNode {
        addr: addr.clone(),
        hosted: Hosted::ByRegistry,
        data: flags.data.clone(),
        quota_bytes: flags.quota,
    });
    logging::introduce(Some(&flags.data));
    let gateway = ports.start(Some(Store::new(security::network(), addr.as_str())), monitor)?;
    signals.announce(node.addr(), format)?;

    let ready = report_ready(addr);
    tokio::select! {
        result = node.wait() => {
            result.map_err(explain)?;
            // The gateway of a removed node still reaches the other nodes.
            flags.gateway.stop(gateway).await;
            Err(removed(&flags.data))
        }
        () = signals.wait() => {
            flags.gateway.stop(gateway).await;
            node.shutdown().await.map_err(explain)
        }
        never = ready => match never {},
    }
}

/// Says what to try next, once the node at `addr` is ready and a read through it has succeeded.
async fn report_ready(addr: Addr) -> ! {
    let read =
        async || Client::connect_over(security::network(), addr.as_str()).await?.get("").await;
    let prober = Prober::new(security::network(), addr.clone(), Hosted::ByRegistry);
    let is_ready = async || {
        let Ok(probe) = prober.ask().await else { return false };
        probe.obstacles().await.is_empty()
    };
    while read().await.is_err() || !is_ready().await {
        tokio::time::sleep(READY_INTERVAL).await;
    }
    drop(prober);

    let flag =
        if addr.as_str() == DEFAULT_ADDR { String::new() } else { format!(" --addr {addr}") };
    let certs = if security::certificates().is_some() { " --certs DIR" } else { "" };
    eprintln!("the store is ready: try `synod put greeting hello{flag}{certs}`");
    std::future::pending().await
}

/// Ends a node that its cluster no longer has. A service manager must not restart it.
fn removed(data: &Path) -> CliError {
    let hint = format!("to join as a new node, delete {} and --join a present one", data.display());
    // The registry does not know every node that a recovery has displaced.
    let caution = "if you have run `synod node recover` for its set, it may hold newer writes, so \
        first see `synod node export --help`";
    CliError::new(Exit::Ok, format!("this node was removed from its cluster: {hint}; {caution}"))
}

/// Converts the error of the node whose directory is `data`.
pub(crate) fn node_error(error: NodeError, data: &Path) -> CliError {
    let rebuild = data_dir::rebuild_hint(data);
    match error {
        NodeError::Config(_) => CliError::usage(error),
        NodeError::Disk { .. } => CliError::new(Exit::Storage, error),
        NodeError::Retired(_) => removed(data),
        NodeError::Displaced(_) => {
            let data = data.display();
            let message = format!(
                "this node was removed, because its set was recovered from another node. {data} MAY \
                 HOLD ACKNOWLEDGED WRITES THAT THE CLUSTER LACKS: save its keys with `synod node \
                 export --data {data} > keys.jsonl`, and put back those that you need as \
                 `synod node export --help` says; then delete it to join as a new node"
            );
            CliError::new(Exit::Ok, message)
        }
        NodeError::Damaged(cause) => {
            CliError::new(Exit::Environment, format!("{cause}: correct --data or, {rebuild}"))
        }
        NodeError::Open(error @ OpenError::Listen { .. }) => {
            let CliError { exit, message } = error.into();
            CliError::new(exit, format!("{message}; each node needs its own --listen and --data"))
        }
        NodeError::Open(error) => match data_dir::describe_damage(&error) {
            Some(cause) => CliError::new(Exit::Storage, format!("{cause}: {rebuild}")),
            None => error.into(),
        },
        _ => CliError::new(Exit::Environment, error),
    }
}

pub(crate) const HELP: &str = "\
Examples:
  synod start                  one node on this machine
  synod start --listen db1:7001 --join db1:7001,db2:7001,db3:7001 --certs certs
                               on each of three machines, in any order
  synod init --addr db1:7001 --certs certs
                               once, to found their cluster
  synod start --listen db4:7001 --join db1:7001 --certs certs
                               a fourth, at any later time
  synod start --listen 127.0.0.1:7002 --data data-2 --join 127.0.0.1:7001
                               a second node on this machine

A node that other machines can reach needs --certs (see `synod cert`), or --insecure.

The same line is right for the first start, for every restart, and after the loss of the disk.

Each node also serves Redis on port 6379 and HTTP on port 8080 of the host in --listen. Both move with
its port: a node on 7002 has 6380 and 8081. If one of them is taken, the node exits with 6.

Every three nodes hold one group of shards. The others are spares, which replace a node that stays
down. `synod node list` shows them.

The node runs until SIGTERM or Ctrl-C, until it is removed (exit code 0), or until its disk fails
(exit code 7). It ignores SIGHUP. SYNOD_LOG=info shows the log lines of all layers.";
