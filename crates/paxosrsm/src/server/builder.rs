//! The options of a node.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use net::{
    Addr, Network, NodeAddrs, Parent, TcpNetwork, budget::MessageBudget, limits::FIRST_CALL_TIMEOUT,
};
use protocol::{ClusterVersion, NodeId};
use wal::{NodeStorage, OpenError, RealDisk, directory::DiskIdentity};

use crate::{
    MultiPaxos, Service,
    core::Config,
    memory::MemoryLimit,
    production::space_monitor::MayOverfill,
    sessions::Sessions,
    survivor::{Survivor, SurvivorError, check_names, check_others_are_down},
};

/// The longest wait for a directory that is locked, and the time between two attempts.
const MAX_LOCK_WAIT: Duration = Duration::from_secs(2);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A function that creates the consensus engine of a node, given the founders of its group.
type NewEngine<E> = Box<dyn Fn(NodeId, &[NodeId]) -> E + Send>;

/// The options of a node, from [`Server::builder`](crate::Server::builder). Only its
/// [`data`](Self::data) has no default.
#[must_use = "a builder does nothing until it is started"]
pub struct Builder<E = MultiPaxos> {
    new_engine: NewEngine<E>,
    is_joining: bool,
    is_founding_alone: bool,
    gone: Vec<Addr>,
    dir: Option<PathBuf>,
    storages: Vec<NodeStorage>,
    options: Options,
}

/// The options that all replicas of a node share.
pub(super) struct Options {
    pub(super) config: Config,
    pub(super) members: NodeAddrs,
    pub(super) network: Arc<dyn Network>,
    pub(super) listen: Option<Addr>,
    pub(super) peer_service: &'static str,
    pub(super) parent: Option<Parent>,
    pub(super) version: Option<ClusterVersion>,
    pub(super) memory: Option<MemoryLimit>,
    pub(super) budget: MessageBudget,
    pub(super) may_overfill: MayOverfill,
    /// `None` if the state machine does not need the group's time.
    pub(super) clock: Option<super::WallClock>,
}

impl Builder {
    pub(crate) fn new(me: NodeId, members: NodeAddrs) -> Self {
        let options = Options {
            config: Config::new(me),
            members,
            network: Arc::new(TcpNetwork),
            listen: None,
            peer_service: super::SERVICE,
            parent: None,
            version: None,
            memory: None,
            budget: MessageBudget::default(),
            may_overfill: Box::new(|| false),
            clock: Some(Arc::new(std::time::SystemTime::now)),
        };
        let new_engine: NewEngine<_> = Box::new(MultiPaxos::new);
        Self {
            new_engine,
            is_joining: false,
            is_founding_alone: false,
            gone: Vec::new(),
            dir: None,
            storages: Vec::new(),
            options,
        }
    }

    /// Tells [`recover`](Self::recover) that the machine at `addr` is gone for good, so its name need not
    /// resolve.
    pub fn gone(mut self, addr: impl Into<Addr>) -> Self {
        self.gone.push(addr.into());
        self
    }

    /// Reads the directory of this stopped node, after its group has lost its majority for good.
    /// [`Survivor::save`] then makes the node the only member, and it starts as usual.
    ///
    /// **Commands that were acknowledged without this node are lost.** The other members must never run
    /// again. If several directories are left, save only the one with the greatest
    /// [`progress`](Survivor::progress). `initial` is as for [`start`](Self::start). The call blocks its
    /// thread while it applies the log.
    ///
    /// The call asks the members that this builder lists, and those that the directory knows.
    ///
    /// # Errors
    ///
    /// If another member answers, or has a name that does not resolve and is not [`gone`](Self::gone). If the
    /// directory is in use, damaged or not that of a member.
    /// A member that is paused or cut off does not answer, so success does not prove that the others are down.
    pub async fn recover<S: Service>(
        self,
        initial: S,
    ) -> Result<Survivor<Sessions<S>>, SurvivorError> {
        if let Some(dir) = &self.dir
            && !dir.exists()
        {
            let text = format!("{} does not exist: name the survivor's directory", dir.display());
            return Err(OpenError::Config(text).into());
        }

        let gone = self.gone.clone();
        let (Options { config, members, network, .. }, mut groups) = self.finish().await?;
        let (_, storage) = groups.remove(0);
        let cluster = storage.cluster.id();
        let survivor = Survivor::read(config.me, storage, Sessions::new(initial))?;

        // The directory knows no member that was added after this node had stopped.
        let known = survivor.others().map(|(node, addr)| (node, addr.into()));
        let given = members.0.into_iter().filter(|(node, _)| *node != config.me);
        let others: BTreeSet<(NodeId, Addr)> = known.chain(given).collect();
        let addrs: Vec<_> = others.iter().map(|(_, addr)| addr.clone()).collect();
        check_names(&*network, addrs, &gone).await?;
        check_others_are_down(&*network, cluster, &others, FIRST_CALL_TIMEOUT).await?;
        Ok(survivor)
    }
}

impl<E> Builder<E> {
    /// Keeps the log and the snapshots in `dir`, which is created if necessary. Each node needs its own.
    ///
    /// A group refuses a member that returns with an empty directory, because it has forgotten its votes.
    /// A node whose members list only itself has nobody to ask, and needs [`found_alone`](Self::found_alone).
    pub fn data(self, dir: impl Into<PathBuf>) -> Self {
        Self { dir: Some(dir.into()), ..self }
    }

    /// Keeps the log and the snapshots in memory, for tests. The node cannot restart.
    pub fn in_memory(self) -> Self {
        let seed = self.me().0.into();
        self.storage(NodeStorage::in_memory(seed))
    }

    /// Sets whether a new node waits for a running group to [add it](crate::Client::add_voter), instead
    /// of founding one. Has no effect once the node is a member. Default: false.
    pub fn join(self, is_joining: bool) -> Self {
        Self { is_joining, ..self }
    }

    /// Sets whether this is the first start of a node whose members list only itself. Default: false.
    ///
    /// Such a node cannot tell an empty [directory](Self::data) from a lost one. So it founds a group only
    /// with this option, and refuses the option once its directory is in use. Pass it from a flag or a
    /// command that an operator gives once.
    pub fn found_alone(self, is_founding_alone: bool) -> Self {
        Self { is_founding_alone, ..self }
    }

    /// Lets the node use the formats of `version`. Pass it only once all nodes of the cluster run a release
    /// that has this version: an older release then refuses the directory, and the node refuses its
    /// connections. The version never falls, so later starts do not need the option.
    ///
    /// Default: a directory keeps its version, a new cluster has the newest, and a node that joins a cluster
    /// takes its version.
    pub fn cluster_version(mut self, version: ClusterVersion) -> Self {
        self.options.version = Some(version);
        self
    }

    /// Listens on `addr`, such as `0.0.0.0:7001`. Default: the node's own address among the members.
    pub fn listen(mut self, addr: impl Into<Addr>) -> Self {
        self.options.listen = Some(addr.into());
        self
    }

    /// Sets the bytes of commands after which the replica takes a snapshot and truncates its log. The
    /// interval grows with a larger state. Default: 64 MiB.
    pub fn snapshot_bytes(mut self, bytes: u64) -> Self {
        self.options.config.snapshot_bytes = bytes;
        self
    }

    /// Lets the group refuse commands that [need space](crate::Service::needs_space) before this process
    /// reaches `limit`. Like the quota, it needs the built-in log on a disk. Default: no limit.
    ///
    /// This also sets the [`budget`](Self::budget) to [that of the limit](MemoryLimit::budget).
    pub fn memory(mut self, limit: MemoryLimit) -> Self {
        self.options.budget = limit.budget();
        self.options.memory = Some(limit);
        self
    }

    /// Sets the memory for the requests of clients and their replies, which several servers can share.
    /// Beyond it, a client is told to retry. Default: pools of 64 MiB.
    pub fn budget(mut self, budget: MessageBudget) -> Self {
        self.options.budget = budget;
        self
    }

    /// Lets the data pass the quota and its share of the [memory](Self::memory) while `is_allowed` returns
    /// true. The resident memory and the disk still limit writes. Default: never.
    ///
    /// This is for loading a backup. A full group ends slightly beyond its limit, so its data would not
    /// quite fit into a new group with the same limit.
    pub fn overfill_while(mut self, is_allowed: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        self.options.may_overfill = Box::new(is_allowed);
        self
    }

    /// Replaces plain TCP, for example by TLS or, in tests, by a [`MemoryNetwork`](net::MemoryNetwork).
    pub fn network(mut self, network: Arc<dyn Network>) -> Self {
        self.options.network = network;
        self
    }

    /// Replaces the system's clock, for tests. It is read only for a state machine that
    /// [needs the time](crate::StateMachine::NEEDS_GROUP_TIME).
    pub fn wall_clock(mut self, clock: super::WallClock) -> Self {
        self.options.clock = Some(clock);
        self
    }

    /// Uses an open storage instead of [`data`](Self::data), for example one with
    /// [another log](NodeStorage::open_custom). [`open`](super::open) takes one for each group.
    pub fn storage(mut self, storage: NodeStorage) -> Self {
        self.storages.push(storage);
        self
    }

    /// Changes the options of [`MultiPaxos`], or replaces it by another [engine](super::ConsensusEngine).
    ///
    /// `new_engine` gets the node's id and the founders, of which a joining node has none.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use paxosrsm::{MultiPaxos, NodeId, Server, paxos::Tuning};
    ///
    /// let tuning = Tuning { election_timeout: Duration::from_secs(2), ..Tuning::default() };
    /// let builder = Server::builder(NodeId(1), "1=127.0.0.1:7001".parse().unwrap())
    ///     .consensus(move |me, founders| MultiPaxos::new(me, founders).tuning(tuning));
    /// ```
    pub fn consensus<F>(
        self,
        new_engine: impl Fn(NodeId, &[NodeId]) -> F + Send + 'static,
    ) -> Builder<F> {
        let Self { is_joining, is_founding_alone, gone, dir, storages, options, .. } = self;
        Builder {
            new_engine: Box::new(new_engine),
            is_joining,
            is_founding_alone,
            gone,
            dir,
            storages,
            options,
        }
    }

    /// Names the RPC service between the replicas. All nodes of a group need the same name.
    ///
    /// Two servers cannot listen on one TCP port. The name matters only with a [`network`](Self::network)
    /// of your own that passes the connections of one port on by service.
    pub fn peer_service(mut self, name: &'static str) -> Self {
        self.options.peer_service = name;
        self
    }

    /// Lets the node take the cluster id of another service. By default a group is a cluster of its
    /// own.
    pub fn parent(mut self, parent: Parent) -> Self {
        self.options.parent = Some(parent);
        self
    }

    pub(crate) fn me(&self) -> NodeId {
        self.options.config.me
    }

    pub(crate) fn members(&self) -> &NodeAddrs {
        &self.options.members
    }

    /// Checks the options, and returns them with the engine and the open storage of each group.
    pub(super) async fn finish(mut self) -> Result<(Options, Vec<(E, NodeStorage)>), OpenError> {
        self.check().map_err(OpenError::Config)?;
        let me = self.me();
        if let Some(dir) = self.dir.take() {
            let expected = match self.members().0.len() {
                1 if self.is_founding_alone => Expected::Empty,
                1 => Expected::Used,
                _ => Expected::Any,
            };
            let opened = tokio::task::spawn_blocking(move || open_dir(&dir, me, expected)).await;
            self.storages.push(opened.expect("opening a directory does not panic")?);
        }

        let founders: Vec<_> =
            if self.is_joining { Vec::new() } else { self.members().0.keys().copied().collect() };
        let with_engine = |storage| ((self.new_engine)(me, &founders), storage);
        Ok((self.options, self.storages.into_iter().map(with_engine).collect()))
    }

    fn check(&self) -> Result<(), String> {
        let NodeId(me) = self.me();
        let members = &self.members().0;
        if !members.contains_key(&self.me()) {
            return Err(format!("the members lack this node: add {me}=HOST:PORT"));
        }
        if self.is_joining && members.len() == 1 {
            return Err("there is no group to join: list its members too".to_owned());
        }
        if self.is_founding_alone && members.len() > 1 {
            return Err(
                "`found_alone` is for a node that lists only itself: turn it off".to_owned()
            );
        }

        let known = ClusterVersion::V1..=ClusterVersion::NEWEST;
        if let Some(version) = self.options.version
            && !known.contains(&version)
        {
            let newest = ClusterVersion::NEWEST.0;
            return Err(format!("this release does not know {version}: choose 1 to {newest}"));
        }

        // A node has either a directory, or one storage for each group.
        let groups: BTreeSet<_> = self.storages.iter().map(|storage| storage.group).collect();
        let has_storage = !groups.is_empty();
        let has_group_twice = groups.len() < self.storages.len();
        if self.dir.is_some() == has_storage || has_group_twice {
            return Err("call exactly one of `data`, `in_memory` and `storage`".to_owned());
        }
        Ok(())
    }
}

/// What a node's directory must be like.
#[derive(Clone, Copy)]
enum Expected {
    Empty,
    Used,
    /// The other members refuse the node if it has lost its directory.
    Any,
}

/// Opens the log and the snapshots in `dir`, and initializes a directory that is new.
fn open_dir(dir: &Path, me: NodeId, expected: Expected) -> Result<NodeStorage, OpenError> {
    let disk = lock_dir(dir)?;
    let config = wal::Config::default();
    let is_empty = matches!(DiskIdentity::peek(&disk), Err(OpenError::Empty { .. }));

    let dir = dir.display();
    match expected {
        Expected::Used if is_empty => {
            return Err(OpenError::Config(format!(
                "{dir} is empty, and this node lists no other member: to found a new group, start it \
                 once with `found_alone`; if it had a group, use its original directory or replace it"
            )));
        }
        Expected::Empty if !is_empty => {
            return Err(OpenError::Config(format!(
                "{dir} was used before: start the node without `found_alone`"
            )));
        }
        _ => {}
    }

    if is_empty {
        wal::init(&disk, wal::random_disk_id(), me, &config)?;
    }
    NodeStorage::open_on(Arc::new(disk), me, config)
}

/// Creates and locks `dir`. A server that was just dropped may still hold the lock, so this waits briefly.
fn lock_dir(dir: &Path) -> Result<RealDisk, OpenError> {
    let start = Instant::now();
    loop {
        match RealDisk::create(dir) {
            Err(OpenError::Locked { .. }) if start.elapsed() < MAX_LOCK_WAIT => {
                thread::sleep(LOCK_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}
