//! Starts a node of any layer in its data directory, and runs it until it stops.
//!
//! A start checks the flags, the directory and the address before it opens the log, and claims the
//! directory only once the server listens. So a start that fails leaves no new node.
//!
//! A first start that is killed before its claim can be repeated. The next one opens what the first has
//! created, just as a restart would, so the node forgets nothing.
//!
//! With `--groups` there is one exception: if the disk fails during the claim, the new subdirectories
//! stay. A failed start may also have given the node's cluster id to a replica that had none.

use std::{collections::BTreeSet, io, path::PathBuf};

use ::gateway::{Monitor, monitor::LocalNode};
use cluster::{probe::Hosted, registry::GroupId};
use net::{Addr, IdentityError, RunningNode};
use paxosrsm::{
    Builder, MultiPaxos, Server,
    consensus::{Diverged, UndecodableCommand},
    wal::storage::NodeStorage,
};
use protocol::{ClusterVersion, Gid, NodeId};

use super::flags::{NodeFlags, ReplicaFlags};
use crate::{
    data_dir::DataDir,
    error::{CliError, Exit},
    flags::Format,
    gateway::{self},
    group_dirs::GroupDirs,
    logging, monitor,
    parts::Parts,
    security,
    service::{Service, Writer},
    signals::Signals,
};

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
pub(super) struct Role {
    id: NodeId,
    service: Service,
    /// The groups of a sharded store that the node hosts. Empty for the other services, whose only
    /// replica has the data directory to itself.
    groups: BTreeSet<Gid>,
    quota_bytes: u64,
}

impl Role {
    /// Returns the role of a node that has no `--groups` and no `--quota`.
    pub(super) fn single(id: NodeId, service: Service) -> Self {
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
pub(super) struct StartingNode<'a> {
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
    pub(super) async fn run(mut self, server: RunningNode, format: Format) -> Result<(), CliError> {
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
    pub(super) async fn open(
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
    pub(super) async fn open(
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
