//! `synod serve`: runs a node of one layer, to study it. The members of its group are fixed.
//!
//! A start checks the flags, the directory and the address before it opens the log, and claims the
//! directory only once the server listens. So a start that fails leaves no new node.
//!
//! A first start that is killed before its claim can be repeated. The next one opens what the first has
//! created, just as a restart would, so the node forgets nothing.
//!
//! With `--groups` there is one exception: if the disk fails during the claim, the new subdirectories
//! stay. A failed start may also have given the node's cluster id to a replica that had none.

use std::{collections::BTreeSet, io, net::SocketAddr, path::PathBuf, time::Duration};

use ::gateway::{Monitor, monitor::LocalNode};
use clap::{Args, Subcommand, builder::FalseyValueParser};
use cluster::{probe::Hosted, registry::GroupId};
use net::{Addr, DEFAULT_PORT, HostPort, IdentityError, NodeAddrs, OptionalPort, RunningNode};
use paxosrsm::{
    Builder, MultiPaxos, Server,
    consensus::{Diverged, UndecodableCommand},
    wal::storage::NodeStorage,
};
use pbservice::{Connections, Reply, Request, server::ReplicaHandle};
use protocol::{ClusterVersion, Gid, NodeId};
use tokio::time::{Instant, sleep};
use viewservice::{MAX_SERVERS, Outage, RequestError, SERVICE_NODE};

use crate::{
    data_dir::DataDir,
    error::{CliError, Exit},
    flags::{Format, parse_size},
    gateway::{self, MonitorFlags},
    group_dirs::{DAMAGED_REPLICA_HINT, GroupDirs},
    logging,
    memory::MemoryFlag,
    monitor,
    parts::{Parts, ReplicatedLayer},
    security,
    service::{Service, Writer},
    signals::Signals,
};

/// The interval at which a primary/backup server's role is polled for changes.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before warning that a server has not registered with the view service. After a crash,
/// its id is briefly still held by the dead process.
const REGISTRATION_GRACE: Duration = Duration::from_secs(1);

/// The layers that can run alone, each under the name of its crate.
#[derive(Subcommand)]
pub(crate) enum Layer {
    /// Run a replica of a key/value store with one group.
    #[command(after_help = KV_HELP)]
    Kvpaxos(ReplicaFlags),
    /// Run a replica of a sharded store's shardmaster.
    #[command(after_help = MASTER_HELP)]
    Shardmaster(ReplicaFlags),
    /// Run a node of a sharded store of single keys, with a replica of one or more groups.
    #[command(after_help = shard_help(Service::Shardkv))]
    Shardkv(ShardFlags),
    /// Run a node of a sharded store that also has transactions.
    #[command(after_help = shard_help(Service::Txn2pc))]
    Txn2pc(ShardFlags),
    /// Run a node of a sharded store that also has transactions, listing, expiry, watches and backups.
    #[command(after_help = shard_help(Service::Datastore))]
    Datastore(ShardFlags),
    /// Run the view service, which assigns the primary and the backup.
    #[command(after_help = VIEW_HELP)]
    Viewservice(ViewFlags),
    /// Run one server of a primary/backup store.
    #[command(after_help = PB_HELP)]
    Pbservice(PbFlags),
    /// Run a replica of a lock service.
    #[command(after_help = LOCKS_HELP)]
    Lockmgr(LocksFlags),
    /// Serve the keys of a cluster over Redis and HTTP, without being one of its nodes.
    #[command(after_help = gateway::HELP)]
    Gateway(gateway::ServeFlags),
}

/// The flags that all node roles share.
#[derive(Args, Default)]
pub struct NodeFlags {
    /// Use this data directory, created by --bootstrap.
    #[arg(long, env = "SYNOD_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Create the data directory first. Fails if a node has already started in it.
    #[arg(long, env = "SYNOD_BOOTSTRAP", value_parser = FalseyValueParser::new())]
    pub bootstrap: bool,
    /// The HTTP port.
    #[command(flatten)]
    pub monitor: MonitorFlags,
}

/// The flags of every role that is replicated by a consensus core.
#[derive(Args)]
pub(crate) struct ReplicaFlags {
    /// Set the node id, which must be unique in the cluster.
    #[arg(long, env = "SYNOD_ID")]
    id: u16,
    /// Set the replicas of the group, including this one: 1=127.0.0.1:7001,2=... After the first
    /// start, only their addresses can change.
    #[arg(long, env = "SYNOD_PEERS")]
    peers: NodeAddrs,
    /// Listen on this address instead of the node's own one in --peers, for example 0.0.0.0:7001.
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDR")]
    listen: Option<OptionalPort>,
    #[command(flatten)]
    node: NodeFlags,
    /// Take a snapshot whenever the commands since the last one reach this size.
    #[arg(long, env = "SYNOD_SNAPSHOT_SIZE", default_value = "64MiB")]
    #[arg(value_name = "SIZE", value_parser = parse_size)]
    snapshot_size: u64,
    #[command(flatten)]
    memory: MemoryFlag,
    /// Set the size of a group's data beyond which writes are refused.
    #[arg(long, env = "SYNOD_QUOTA", default_value = "8GiB")]
    #[arg(value_name = "SIZE", value_parser = parse_size)]
    quota: u64,
    /// Use a leader lease to read without asking a majority. This relies on clocks and
    /// slows down failover.
    #[arg(long, env = "SYNOD_LEADER_LEASE", value_parser = FalseyValueParser::new())]
    leader_lease: bool,
    /// Turn the formats of this version on, once all nodes of the store run a release that has it.
    /// An older release then refuses the directory [default: the directory's; the newest in a new store].
    #[arg(long, env = "SYNOD_CLUSTER_VERSION", value_name = "VERSION")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(ClusterVersion::NEWEST.0)))]
    cluster_version: Option<u16>,
}

/// The flags of `synod serve shardkv`, `txn2pc` and `datastore`.
#[derive(Args)]
pub(crate) struct ShardFlags {
    #[command(flatten)]
    replica: ReplicaFlags,
    /// Host a replica of each of these groups: 1,2. Each gets a subdirectory of --data.
    #[arg(long, env = "SYNOD_GROUPS", required = true, value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    groups: Vec<u32>,
    /// Connect to these shardmaster replicas: 1=127.0.0.1:7001,2=...
    #[arg(long, env = "SYNOD_MASTER")]
    master: NodeAddrs,
}

/// The flags of `synod serve viewservice`.
#[derive(Args)]
pub(crate) struct ViewFlags {
    /// Listen on this address: HOST:PORT.
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDR")]
    listen: OptionalPort,
    #[command(flatten)]
    node: NodeFlags,
}

/// The flags of `synod serve pbservice`.
#[derive(Args)]
pub(crate) struct PbFlags {
    /// Set the node id, 1 or higher.
    #[arg(long, env = "SYNOD_ID", value_parser = clap::value_parser!(u16).range(1..))]
    id: u16,
    /// Connect to this view service: HOST:PORT.
    #[arg(long, env = "SYNOD_VIEW", value_name = "ADDR")]
    view: HostPort,
    /// Listen on this address: HOST:PORT.
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:0")]
    listen: OptionalPort,
    /// Advertise this address to peers and clients. Required when listening on 0.0.0.0 or ::.
    #[arg(long, env = "SYNOD_ADVERTISE", value_name = "ADDR")]
    advertise: Option<OptionalPort>,
    /// Sync every write to the data directory before replying.
    #[arg(long, env = "SYNOD_DURABLE", value_parser = FalseyValueParser::new())]
    durable: bool,
    /// Keep the data in memory only, so that it is lost if the primary and the backup both stop.
    #[arg(long, env = "SYNOD_IN_MEMORY", value_parser = FalseyValueParser::new())]
    in_memory: bool,
    #[command(flatten)]
    node: NodeFlags,
}

/// The flags of `synod serve lockmgr`.
#[derive(Args)]
pub(crate) struct LocksFlags {
    #[command(flatten)]
    replica: ReplicaFlags,
    /// Set the deadlock policy of a new service: detect, wound-wait or wait-die.
    #[arg(long, env = "SYNOD_POLICY", default_value = "detect")]
    policy: lockmgr::Policy,
}

/// Runs a node until it fails or receives a signal.
pub(crate) async fn run(layer: &Layer, parts: &Parts, format: Format) -> Result<(), CliError> {
    let result = match layer {
        Layer::Kvpaxos(flags) => run_kv(flags, parts, format).await,
        Layer::Shardmaster(flags) => run_master(flags, parts, format).await,
        Layer::Shardkv(flags) => run_shard(Service::Shardkv, flags, parts, format).await,
        Layer::Txn2pc(flags) => run_shard(Service::Txn2pc, flags, parts, format).await,
        Layer::Datastore(flags) => run_shard(Service::Datastore, flags, parts, format).await,
        Layer::Viewservice(flags) => run_view(flags, parts, format).await,
        Layer::Pbservice(flags) => run_pb(flags, parts, format).await,
        Layer::Lockmgr(flags) => run_locks(flags, parts, format).await,
        Layer::Gateway(flags) => gateway::serve(flags, format).await,
    };

    // The libraries advise what a program can do with them.
    let advice = match layer {
        Layer::Shardkv(_) | Layer::Txn2pc(_) | Layer::Datastore(_) => DAMAGED_REPLICA_HINT,
        _ => "go on without the node (only `synod start` replaces one)",
    };
    result.map_err(|CliError { exit, message }| CliError {
        exit,
        message: message.replace("replace the node", advice),
    })
}

/// Explains why a node of `service` was refused, and how the operator can recover.
fn identity_error(error: &IdentityError, service: Service) -> CliError {
    let hint = match (error, service) {
        (IdentityError::Foreign(_), Service::Pbservice) => {
            "correct --view or --data or, if the view service has lost its directory, see \
             `synod wal export --help`"
        }
        (IdentityError::Foreign(_), _) => "correct the addresses or --data",
        (IdentityError::AddressInUse, _) => {
            "use the original --data or, if it is lost, stop these servers, run `synod wal export` on \
             the directory of the last primary, and `synod load` the output into a new store; \
             servers with --in-memory cannot be exported"
        }
        (IdentityError::ReplacedWhileFounding(_), _) => {
            "use the original --data or, if the group has never served, create all its nodes again"
        }
        (IdentityError::IdUsed | IdentityError::Replaced(_) | IdentityError::OlderCopy, _) => {
            "use the original --data; the members of `synod serve` are fixed, and only `synod start` \
             replaces a lost disk"
        }
    };
    CliError::new(Exit::Environment, format!("{error}: {hint}"))
}

/// What a node is started as.
struct Role {
    id: NodeId,
    service: Service,
    /// The groups of a sharded store that the node hosts. Empty for the other services, whose only
    /// replica has the data directory to itself.
    groups: BTreeSet<Gid>,
    quota_bytes: u64,
}

impl Role {
    /// Returns the role of a node that has no `--groups` and no `--quota`.
    fn single(id: NodeId, service: Service) -> Self {
        Self { id, service, groups: BTreeSet::new(), quota_bytes: wal::space::DEFAULT_QUOTA_BYTES }
    }

    fn monitor(&self, addr: Addr, data: PathBuf) -> impl Monitor + use<> {
        let hosted = match self.service {
            Service::Kvpaxos => Hosted::Kvpaxos,
            Service::Shardmaster => Hosted::Groups(vec![GroupId::Shardmaster]),
            Service::Lockmgr => Hosted::Groups(vec![GroupId::Locks]),
            Service::Shardkv | Service::Txn2pc | Service::Datastore => {
                Hosted::Groups(self.groups.iter().copied().map(GroupId::Shards).collect())
            }
            _ => Hosted::Groups(Vec::new()),
        };
        let node = LocalNode { addr, hosted, data, quota_bytes: self.quota_bytes };
        let pb_server = if self.service == Service::Pbservice { Some(self.id) } else { None };
        monitor::of_layer(node, pb_server)
    }
}

/// A node whose storage is open. Dropping it before [`run`](Self::run) undoes `--bootstrap`.
struct StartingNode<'a> {
    flags: &'a NodeFlags,
    role: Role,
    writer: Writer,
    /// The subdirectories of a node with `--groups`. They come before `dir`, so that a failed start
    /// removes the new ones first.
    group_dirs: Option<GroupDirs>,
    dir: DataDir,
}

impl StartingNode<'_> {
    /// Claims the directory, and runs the server.
    async fn run(mut self, server: RunningNode, format: Format) -> Result<(), CliError> {
        // The server's tasks have not run yet, because the runtime has only this thread.
        if let Err(error) = self.claim() {
            let _ = server.stop().await;
            return Err(error);
        }
        self.flags.serve(&self.role, server, format).await
    }

    /// Notes the node's groups, its service and its parts in the directory, and keeps what the start has created.
    fn claim(&mut self) -> Result<(), CliError> {
        if let Some(group_dirs) = &mut self.group_dirs {
            group_dirs.keep(&self.dir)?;
        }
        self.writer.claim(&self.dir.path)?;
        self.dir.keep();
        Ok(())
    }
}

impl NodeFlags {
    /// Opens the storage of a node without `--groups`. Creates it first if `--bootstrap` is set.
    async fn open(
        &self,
        role: Role,
        listen: &Addr,
        parts: &Parts,
    ) -> Result<(StartingNode<'_>, NodeStorage), CliError> {
        let writer = Writer::new(role.service, parts);
        let mut dir = self.lock_dir(&writer, listen)?;

        // A wrong directory is reported below, in preference to a busy port.
        let must_init = self.bootstrap && (dir.is_empty() || dir.is_claimed());
        let is_right_dir = if must_init { dir.is_empty() } else { dir.is_of_node(role.id, parts)? };
        if is_right_dir {
            self.check_ports(listen).await?;
        }

        if must_init {
            dir.init(role.id, parts)?;
        }
        let mut storage = parts.open_storage(dir.disk.clone(), role.id, Gid::NONE)?;
        storage.quota_bytes = role.quota_bytes;
        Ok((StartingNode { flags: self, role, writer, group_dirs: None, dir }, storage))
    }

    /// Opens the storage of each of the role's groups, and creates it for a new group.
    async fn open_groups(
        &self,
        role: Role,
        listen: &Addr,
        parts: &Parts,
    ) -> Result<(StartingNode<'_>, Vec<NodeStorage>), CliError> {
        let writer = Writer::new(role.service, parts);
        let dir = self.lock_dir(&writer, listen)?;
        let mut group_dirs = if self.bootstrap {
            GroupDirs::of_new_node(&dir, role.id, &role.groups)?
        } else {
            GroupDirs::of_existing_node(&dir, role.id, &role.groups)?
        };
        self.check_ports(listen).await?;

        let mut storages = group_dirs.open(&dir, &role.groups, parts)?;
        for storage in &mut storages {
            storage.quota_bytes = role.quota_bytes;
        }
        Ok((
            StartingNode { flags: self, role, writer, group_dirs: Some(group_dirs), dir },
            storages,
        ))
    }

    /// Checks the flags, and locks the data directory. Creates it first if `--bootstrap` is set.
    fn lock_dir(&self, writer: &Writer, listen: &Addr) -> Result<DataDir, CliError> {
        let Some(data) = &self.data else {
            return Err(CliError::usage("--data is missing: pass the node's data directory"));
        };
        security::check_listen(listen)?;
        writer.check_may_use(data)?;
        if self.bootstrap { DataDir::create(data) } else { DataDir::open(data) }
    }

    /// Fails if one of the node's ports is in use. The ports are closed again: during a long
    /// recovery, clients should try another node.
    async fn check_ports(&self, listen: &Addr) -> Result<(), CliError> {
        security::network().listen(listen).await.map_err(wal::OpenError::listen(listen))?;
        self.monitor.bind()?;
        Ok(())
    }

    /// Runs a primary/backup server that needs no directory, until it fails or receives a signal.
    pub async fn run_until_signal(
        &self,
        id: u16,
        server: RunningNode,
        format: Format,
    ) -> Result<(), CliError> {
        self.serve(&Role::single(NodeId(id), Service::Pbservice), server, format).await
    }

    /// Runs a server until it fails or receives SIGTERM or SIGINT. A second signal exits immediately.
    async fn serve(
        &self,
        role: &Role,
        mut server: RunningNode,
        format: Format,
    ) -> Result<(), CliError> {
        let signals = Signals::install(Some(role.id.0))?;
        let addr = gateway::local_addr(server.addr.as_str());
        let monitor = role.monitor(addr, self.data.clone().unwrap_or_default());
        logging::introduce(self.data.as_deref());
        let _gateway = self.monitor.bind()?.start(None, monitor)?;
        signals.announce(server.addr.as_str(), format)?;

        let result = tokio::select! {
            result = server.wait() => result.inspect(|()| eprintln!("{}", wal::OpenError::Removed)),
            () = signals.wait() => server.shutdown().await,
        };
        result.map_err(|error| self.explain_failure(role, &error))
    }

    /// Converts the error with which a running server has stopped, and adds the next step.
    fn explain_failure(&self, role: &Role, error: &io::Error) -> CliError {
        if let Some(cause) = error.get_ref() {
            if cause.is::<pbservice::server::Superseded>() {
                let id = role.id.0;
                let message =
                    format!("a newer server with --id {id} has replaced this one: use unique ids");
                return CliError::new(Exit::Environment, message);
            }
            if cause.is::<UndecodableCommand>() || cause.is::<Diverged>() {
                return CliError::new(Exit::Environment, error);
            }
            if let Some(refusal) = cause.downcast_ref::<IdentityError>() {
                return identity_error(refusal, role.service);
            }
        }

        // Any other error is one of the disk.
        let data = self.data.clone().unwrap_or_default();
        let writer = Writer::of(&data).unwrap_or_default();
        let hint = if crate::error::is_disk_full(error.kind()) {
            "nothing acknowledged is lost; make space and start the node again"
        } else if writer.is_some_and(|writer| writer.parts.log.is_some()) {
            "it may lack acknowledged writes; start the node only from its original files"
        } else {
            "it may lack acknowledged writes; check it with `synod wal verify`, and start the node \
             only from its original files"
        };
        let message = format!("the log in {} failed ({error}): {hint}", data.display());
        CliError::new(Exit::Storage, message)
    }
}

impl ReplicaFlags {
    /// Checks the members, and returns the options of Paxos for a replica of `service`.
    fn engine(&self, service: Service) -> Result<MultiPaxos, CliError> {
        let id = self.id;
        let Some(own) = self.peers.0.get(&NodeId(id)) else {
            return Err(CliError::usage(format!("--peers lacks node {id}: add {id}=HOST:PORT")));
        };
        if self.listen.is_none() {
            security::check_reachable(
                own,
                &self.peers.0.values().collect::<Vec<_>>(),
                "add --listen 0.0.0.0:PORT",
            )?;
        }

        let founders: Vec<_> = self.peers.0.keys().copied().collect();
        paxos::Config::new(NodeId(id), founders.clone()).validate().map_err(CliError::usage)?;

        // Only nodes with the same origin found a group, so this keeps different services apart.
        let origin = format!("synod serve {service}");
        Ok(MultiPaxos::new(NodeId(id), &founders).origin(origin).leader_lease(self.leader_lease))
    }

    /// Fails if a flag would have no effect on `parts`.
    fn check_supported_by(&self, parts: &Parts) -> Result<(), CliError> {
        if let Some(log) = &parts.names.log
            && self.quota != wal::space::DEFAULT_QUOTA_BYTES
        {
            return Err(CliError::usage(format!(
                "--quota needs Synod's own log, but this program runs on {log}: omit it"
            )));
        }
        parts.check_leader_lease(self.leader_lease)
    }

    /// Opens the node's storage, and returns the options of its server. `groups` is empty unless the
    /// service is a sharded store.
    async fn open(
        &self,
        service: Service,
        groups: BTreeSet<Gid>,
        parts: &Parts,
    ) -> Result<(StartingNode<'_>, Builder), CliError> {
        self.check_supported_by(parts)?;
        let memory = self.memory.limit()?;
        let id = NodeId(self.id);
        let engine = self.engine(service)?.tuning(paxos::Tuning::for_memory((memory.bytes)()));
        let own = &self.peers.0[&id];
        let listen = &self.listen.as_ref().map_or(own.clone(), |listen| listen.or_port_of(own));

        let role = Role { id, service, groups, quota_bytes: self.quota };
        let (node, storages) = if role.groups.is_empty() {
            let (node, storage) = self.node.open(role, listen, parts).await?;
            (node, vec![storage])
        } else {
            self.node.open_groups(role, listen, parts).await?
        };

        let mut builder = Server::builder(id, self.peers.clone())
            .consensus(move |_, _| engine.clone())
            .snapshot_bytes(self.snapshot_size)
            .memory(memory)
            .network(security::network())
            .peer_service(peer_service(service, parts))
            .listen(listen.clone());
        if let Some(version) = self.cluster_version {
            builder = builder.cluster_version(ClusterVersion(version));
        }
        for storage in storages {
            builder = builder.storage(storage);
        }
        Ok((node, builder))
    }
}

/// Returns the name of the RPC service between the replicas. The names differ, so that a replica
/// cannot join those of another layer or another core, whose messages it would misread.
fn peer_service(service: Service, parts: &Parts) -> &'static str {
    if let Some(core) = &parts.names.consensus {
        // A process makes this name once, and uses it until it exits.
        return format!("{service}-on-{core}").leak();
    }
    match service {
        Service::Shardkv => "shardkv-replica",
        Service::Txn2pc => "txn2pc-replica",
        Service::Datastore => "datastore-replica",
        // The origin of their Paxos keeps the other layers apart.
        _ => paxosrsm::server::SERVICE,
    }
}

async fn run_kv(flags: &ReplicaFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    let (node, builder) = flags.open(Service::Kvpaxos, BTreeSet::new(), parts).await?;
    let server = parts.open_replica(builder, ReplicatedLayer::Kvpaxos).await?;
    node.run(server, format).await
}

async fn run_master(flags: &ReplicaFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    let (node, builder) = flags.open(Service::Shardmaster, BTreeSet::new(), parts).await?;
    let server = parts.open_replica(builder, ReplicatedLayer::Shardmaster).await?;
    node.run(server, format).await
}

async fn run_shard(
    service: Service,
    flags: &ShardFlags,
    parts: &Parts,
    format: Format,
) -> Result<(), CliError> {
    let ShardFlags { replica, groups, master } = flags;
    if replica.listen.is_none()
        && let Some(own) = replica.peers.0.get(&NodeId(replica.id))
    {
        security::check_reachable(
            own,
            &master.0.values().collect::<Vec<_>>(),
            "add --listen 0.0.0.0:PORT",
        )?;
    }

    let groups = groups.iter().copied().map(Gid).collect();
    let (node, builder) = replica.open(service, groups, parts).await?;

    let master = master.0.clone();
    let layer = match service {
        Service::Shardkv => ReplicatedLayer::Shardkv { master },
        Service::Txn2pc => ReplicatedLayer::Txn2pc { master },
        _ => ReplicatedLayer::Datastore { master },
    };
    let server = parts.open_replica(builder, layer).await?;
    node.run(server, format).await
}

async fn run_locks(flags: &LocksFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    let LocksFlags { replica, policy } = flags;
    let (node, builder) = replica.open(Service::Lockmgr, BTreeSet::new(), parts).await?;
    let server = parts.open_replica(builder, ReplicatedLayer::Lockmgr { policy: *policy }).await?;
    node.run(server, format).await
}

async fn run_view(flags: &ViewFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    let me = SERVICE_NODE;
    let addr = flags.listen.or_port(DEFAULT_PORT);
    let role = Role::single(me, Service::Viewservice);
    let (node, storage) = flags.node.open(role, &addr, parts).await?;
    let options =
        viewservice::server::NodeOptions { network: security::network(), me, addr, storage };
    let server = viewservice::server::open(options).await?;
    node.run(server.with_handle(()), format).await
}

impl PbFlags {
    fn listen(&self) -> Addr {
        self.listen.or_port(DEFAULT_PORT)
    }

    /// Returns `--advertise`, with the port of `--listen` unless it has one.
    fn advertised(&self) -> Option<Addr> {
        Some(self.advertise.as_ref()?.or_port_of(&self.listen()))
    }

    /// Fails unless the peers can reach the address that the server advertises.
    fn check_advertised(&self) -> Result<(), CliError> {
        let advertised = self.advertised().unwrap_or_else(|| self.listen());
        if let Ok(addr) = advertised.as_str().parse::<SocketAddr>()
            && addr.ip().to_canonical().is_unspecified()
        {
            return Err(CliError::usage(format!(
                "peers cannot reach {advertised}: set --advertise"
            )));
        }
        if self.advertise.is_some() && advertised.as_str().ends_with(":0") {
            return Err(CliError::usage("--advertise has no port: give it or --listen one"));
        }
        if self.advertise.is_none() {
            let hint = "set --listen and --advertise";
            security::check_reachable(&self.listen(), &[&self.view.0], hint)?;
        }
        Ok(())
    }
}

async fn run_pb(flags: &PbFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    let id = NodeId(flags.id);
    let node = &flags.node;
    flags.check_advertised()?;

    if flags.durable == flags.in_memory {
        return Err(CliError::usage(
            "give just one: either --durable with --data, or --in-memory, which loses all writes if the \
             primary and the backup both stop",
        ));
    }

    let (durable, storage) = if flags.durable {
        let role = Role::single(id, Service::Pbservice);
        let (durable, storage) = node.open(role, &flags.listen(), parts).await?;
        (Some(durable), storage)
    } else if node.data.is_some() || node.bootstrap {
        return Err(CliError::usage("--data and --bootstrap need --durable"));
    } else {
        security::check_listen(&flags.listen())?;
        eprintln!("server {} keeps its data in memory only", id.0);
        let seed = u64::from(std::process::id()) << 16 | u64::from(id.0);
        (None, NodeStorage::in_memory(seed))
    };

    let advertise = flags.advertised().map_or(String::new(), |addr| addr.to_string());
    let options = pbservice::server::NodeOptions {
        network: security::network(),
        addr: flags.listen(),
        view_addr: flags.view.0.clone(),
        storage,
    };
    let server = pbservice::server::open(pbservice::Config::new(id, advertise), options).await?;

    let report = report_role_changes(flags, server.handle.clone());
    let run = async {
        match durable {
            Some(durable) => durable.run(server.with_handle(()), format).await,
            None => node.run_until_signal(id.0, server.with_handle(()), format).await,
        }
    };
    tokio::select! {
        result = run => result,
        never = report => match never {},
    }
}

/// Prints a line whenever a primary/backup server changes its role or view.
async fn report_role_changes(flags: &PbFlags, handle: ReplicaHandle) -> ! {
    let seed = 1;
    let connections = Connections::new(security::network(), flags.view.0.clone(), seed);
    let start = Instant::now();
    let mut last_text = String::new();

    loop {
        sleep(REPORT_INTERVAL).await;
        let Ok(Reply::Status(status)) = handle.request(None, Request::Status).await else {
            continue;
        };

        let text = match status.server.member {
            Some(_) => format!("is {:?} in {}", status.server.role, status.server.view),
            None if start.elapsed() < REGISTRATION_GRACE => continue,
            None => {
                let reason = unregistered_reason(NodeId(flags.id), &connections).await;
                format!("has not registered: {reason}")
            }
        };
        if text != last_text {
            eprintln!("server {} {text}", flags.id);
            last_text = text;
        }
    }
}

/// Returns the reason why the view service has not registered this server.
async fn unregistered_reason(id: NodeId, connections: &Connections) -> String {
    let servers = match connections.view_status().await {
        Ok(viewservice::Status { outage: Some(outage @ Outage::OutdatedLog { .. }), .. }) => {
            return outage.to_string();
        }
        Ok(status) => status.servers,
        Err(error) => return format!("cannot reach the view service ({error})"),
    };

    match servers.iter().find(|entry| entry.server.member.node == id) {
        Some(entry) => format!("another server with this id is alive at {}", entry.server.addr),
        None if servers.len() >= MAX_SERVERS => {
            format!("{}; stop an idle one", RequestError::TooManyServers)
        }
        None => "the view service has not replied yet".to_owned(),
    }
}

const KV_HELP: &str = "\
Examples:
  synod serve kvpaxos --id 1 --data data/1 --bootstrap \\
      --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003
  synod serve kvpaxos --config node-1.toml

To restart a node, repeat its line without --bootstrap.

A node that other machines can reach needs --certs (see `synod cert`), or --insecure.

A new group serves once all its nodes have been up together. From then on a majority is enough.
Its members are fixed: to add or replace nodes, use `synod start`.

A config file:
  id = 1
  data = \"data/1\"
  [peers]
  1 = \"127.0.0.1:7001\"
  2 = \"127.0.0.1:7002\"
  3 = \"127.0.0.1:7003\"

The node runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

const MASTER_HELP: &str = "\
Examples:
  synod serve shardmaster --id 1 --data data/master-1 --bootstrap \\
      --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003

The shardmaster assigns shards to groups. While it is down, the groups keep serving their
shards, but the configuration cannot change. New clients can read while one of its replicas is
up. To write, they need a majority.

The node runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

fn shard_help(layer: Service) -> String {
    format!(
        "\
Examples:
  synod serve {layer} --id 11 --groups 1 --data data/11 --bootstrap \\
      --peers 11=127.0.0.1:7011,12=127.0.0.1:7012,13=127.0.0.1:7013 \\
      --master 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003

A group serves no keys until it is added with `synod shard join`. All groups of a store must run the
same layer.

The node runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7)."
    )
}

const VIEW_HELP: &str = "\
Examples:
  synod serve viewservice --listen 127.0.0.1:7100 --data data/view --bootstrap
  synod status --addr 127.0.0.1:7100

The view service is node 0 of its cluster. It stores each view durably, so it can be restarted
at any time. While it is down, there is no failover.

The node runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

const PB_HELP: &str = "\
Examples:
  synod serve pbservice --id 1 --view 127.0.0.1:7100 --in-memory
  synod serve pbservice --id 2 --view 127.0.0.1:7100 --durable \\
      --data data/2 --bootstrap
  synod status --addr 127.0.0.1:7100
  synod put greeting hello --addr 127.0.0.1:7100

The first server to register becomes the primary, and the second the backup; the rest are
spares. With --in-memory, data survives as long as the primary or the backup does. With
--durable, it also survives a crash of both.

A server waits to register while another server with its id is alive. It exits with 6 if a newer
server with its id replaces it.

The node runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

const LOCKS_HELP: &str = "\
Example:
  synod serve lockmgr --id 1 --data data/locks-1 --bootstrap \\
      --peers 1=127.0.0.1:7201,2=127.0.0.1:7202,3=127.0.0.1:7203

Locks, sessions and tokens survive restarts. A service of three replicas stays available while
one is down. A replica runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";
