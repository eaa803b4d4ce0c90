//! Lets one stopped node go on alone, after its replica set has lost its majority for good.
//!
//! Each replica of the node becomes the only member of its group. **Writes that the group has
//! acknowledged without this node are lost.** They may have issued ids, versions and tokens, granted
//! locks and moved shards, so the states are first brought in line with the rest of the cluster.
//!
//! ```no_run
//! # async fn recover(config: cluster::Config) -> Result<(), cluster::RecoveryError> {
//! let node = cluster::recovery::StoppedNode::open(config.storage)?;
//! let timeout = std::time::Duration::from_secs(5);
//! let recovery = node.prepare(&config.network, &config.join, timeout).await?;
//! for remark in recovery.remarks() {
//!     println!("{remark}");
//! }
//! recovery.save()
//! # }
//! ```
//!
//! Once the node runs again, the planner retires the set's other nodes, and fills it with new ones.
//! If those return, they stop with [`NodeError::Displaced`], and [`read_keys`] returns what they have.

mod history;
mod later_nodes;
mod shards;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use datastore::{Entry, Store};
use lockmgr::{LockStateMachine, limits::MAX_GRACE_PERIOD};
use net::{Addr, Identity, Network};
use paxos::Membership;
use paxosrsm::{
    StateMachine,
    sessions::Sessions,
    survivor::{
        Progress, Survivor, SurvivorError, UnresolvedNames, check_names, check_others_are_down,
    },
};
use protocol::{ClusterId, Gid, NodeId};
use shardmaster::ShardMaster;

use crate::{
    Location, NodeError, RecoveryError,
    admin::survey,
    connections::addrs_of,
    discover,
    overview::Overview,
    registry::{FIRST_SET, GroupId, Registry},
    storage::{DataDir, NodeFile, Storage},
};
use shards::Master;

/// The number of fencing tokens that a recovered lock service skips.
const SKIPPED_TOKENS: u64 = 1_000_000_000_000;

/// A stopped node with the newest states that its files yield. Its directory is locked.
pub struct StoppedNode {
    files: Files,
    set: Gid,
    group: Survivor<Store>,
    services: Option<Services>,
    assurances: Assurances,
}

/// What only the operator can know. By default, a recovery assumes the worst.
#[derive(Clone, Debug, Default)]
pub struct Assurances {
    /// The addresses of machines that are gone for good. The name of any other node must resolve.
    pub gone: Vec<Addr>,
    /// The longest lease plus lock delay that any client uses. No lock is granted for that long.
    /// Default: [the longest possible](MAX_GRACE_PERIOD).
    pub longest_lease: Option<Duration>,
    /// Whether no node has joined since this one stopped. Otherwise another node must answer, or the
    /// recovery must run where it can listen at this node's address.
    pub has_no_later_nodes: bool,
}

/// The replicas that only the first set has.
struct Services {
    registry: Survivor<Sessions<Registry>>,
    shardmaster: Survivor<Sessions<ShardMaster>>,
    locks: Survivor<LockStateMachine>,
}

/// How far one replica of a [`StoppedNode`] has come.
#[derive(Clone, Debug)]
pub struct ReplicaSummary {
    /// Its group.
    pub group: GroupId,
    /// Of several survivors, choose the greatest.
    pub progress: Progress,
    /// The last membership that it has seen.
    pub membership: Arc<Membership>,
}

/// A recovery that nothing has refused. Dropping it leaves the node's state as it was.
pub struct Recovery {
    node: StoppedNode,
    remarks: Vec<String>,
}

impl StoppedNode {
    /// Reads all replicas of a node. Blocks, and asks no other node.
    ///
    /// # Errors
    ///
    /// If the directory is in use or damaged, or the node is a spare or was removed.
    pub fn open(storage: Arc<dyn Storage>) -> Result<Self, RecoveryError> {
        let mut files = Files::open(storage)?;
        let set = files.set()?;
        let group = files.read(GroupId::Shards(set), Store::new(set))?;
        let services = if set == FIRST_SET { Some(files.read_services()?) } else { None };
        Ok(Self { files, set, group, services, assurances: Assurances::default() })
    }

    /// Lets the recovery rely on what the operator knows.
    #[must_use]
    pub fn with_assurances(self, assurances: Assurances) -> Self {
        Self { assurances, ..self }
    }

    /// Returns the node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.files.file.id
    }

    /// Returns the id of the node's cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.files.file.registry.cluster
    }

    /// Returns how far each replica has come.
    #[must_use]
    pub fn replicas(&self) -> &[ReplicaSummary] {
        &self.files.replicas
    }

    /// Brings the states in line with the running nodes, in memory. The first set must be recovered
    /// and started before any other.
    ///
    /// `addrs` are running nodes, of which this one may not have heard. `timeout` limits each request.
    ///
    /// # Errors
    ///
    /// If another node of the set runs, the name of a node does not resolve, a needed group does not
    /// answer, or the node is too far behind.
    pub async fn prepare(
        mut self,
        network: &Arc<dyn Network>,
        addrs: &[Addr],
        timeout: Duration,
    ) -> Result<Recovery, RecoveryError> {
        let cluster = self.cluster();
        let known = self.files.file.registry.clone();
        // The names are checked together, so that one error lists all that the operator must look at.
        self.assurances.gone.push(self.files.file.address.as_str().into());
        let members = self.files.others.iter().map(|(_, addr)| addr.clone());
        let listed = known.nodes.values().map(|entry| Addr::from(entry.address.as_str()));
        let names: Vec<_> = members.chain(listed).chain(addrs.iter().cloned()).collect();
        check_names(&**network, names, &self.assurances.gone).await?;
        check_others_are_down(&**network, Some(cluster), &self.files.others, timeout).await?;

        let mut view = self.survey(network, known, addrs, timeout).await?;
        if self.set == FIRST_SET && !self.assurances.has_no_later_nodes {
            let callers = self.listen_for_later_nodes(network, &view).await?;
            if !callers.is_empty() {
                view = self.survey(network, view.registry, &callers, timeout).await?;
            }
        }
        if let Some(services) = &mut self.services {
            // The copies of the nodes are committed, so they win over a log with the same version.
            let logged = services.registry.machine_mut().service().clone();
            if logged.version > view.registry.version {
                view = self.survey(network, logged, addrs, timeout).await?;
            }
        }

        let group = &mut self.group;
        let file = &mut self.files.file;
        let remarks = match &mut self.services {
            Some(services) => {
                let mut remarks = services.prepare(group, file, view, network, timeout).await?;
                remarks.push(services.revoke_locks(self.assurances.longest_lease));
                remarks
            }
            None => {
                let first_set: Vec<_> = addrs_of(&view.registry, FIRST_SET).into_values().collect();
                let addrs = if addrs.is_empty() { &first_set } else { addrs };
                vec![prepare_later_set(group, network, addrs, cluster, timeout).await?]
            }
        };
        Ok(Recovery { node: self, remarks })
    }

    /// Returns the addresses of the nodes that call this one. A node that is up in `view` may not know of
    /// them either, but must do where this machine cannot listen.
    async fn listen_for_later_nodes(
        &self,
        network: &Arc<dyn Network>,
        view: &Overview,
    ) -> Result<Vec<Addr>, RecoveryError> {
        match later_nodes::listen(network, &self.files.file).await {
            Ok(callers) => Ok(callers),
            Err(_) if view.registry.nodes.keys().any(|node| view.is_up(*node)) => Ok(Vec::new()),
            Err(error) => Err(RecoveryError::Unreachable(format!(
                "nodes that have joined since this one stopped would be forgotten with their keys, and \
                 their calls cannot be heard at {} ({error}): run this on that machine, name a \
                 running node with --addr or, if none has joined, add --no-later-nodes",
                self.files.file.address
            ))),
        }
    }

    /// Asks all nodes for a newer registry than `known`. Fails if the set has gone on without this
    /// node, or with members of which its replicas have never heard.
    async fn survey(
        &self,
        network: &Arc<dyn Network>,
        known: Registry,
        addrs: &[Addr],
        timeout: Duration,
    ) -> Result<Overview, RecoveryError> {
        let view = survey(network, known, addrs, &self.assurances.gone, timeout).await?;
        if view.registry.set_of(self.id()) != Some(self.set) {
            return Err(RecoveryError::Removed(self.id()));
        }

        let is_member =
            |node: &NodeId| GroupId::of_set(self.set).any(|group| view.has_data(group, *node));
        if let Some(node) = view.registry.nodes_of(self.set).find(is_member) {
            return Err(RecoveryError::MemberIsUp(node));
        }
        Ok(view)
    }
}

impl Recovery {
    /// Returns sentences for the operator: from where each group goes on, and what it loses.
    #[must_use]
    pub fn remarks(&self) -> &[String] {
        &self.remarks
    }

    /// Accepts the loss, and makes the node the only one of its set. Blocks.
    ///
    /// Do not start the set's other nodes from their directories: a majority of them could serve again.
    ///
    /// # Errors
    ///
    /// [`RecoveryError::Unfinished`].
    pub fn save(self) -> Result<(), RecoveryError> {
        let StoppedNode { files, group, services, .. } = self.node;
        group.save()?;

        let Some(Services { registry, shardmaster, locks }) = services else { return Ok(()) };
        shardmaster.save()?;
        locks.save()?;
        registry.save()?;
        files.dir.save(&files.file).map_err(|error| match error {
            NodeError::Disk { cause, .. } => cause.into(),
            error => io::Error::other(error).into(),
        })
    }
}

/// Returns the id of the cluster of a stopped node.
///
/// # Errors
///
/// If the directory is in use or damaged.
pub fn read_cluster(storage: Arc<dyn Storage>) -> Result<ClusterId, RecoveryError> {
    Ok(Files::open(storage)?.file.registry.cluster)
}

/// Returns the keys that the group of a stopped node has served, as far as that node knows. The node
/// may have been removed. Blocks, and asks no other node.
///
/// # Errors
///
/// If the directory is in use or damaged, or the node is a spare.
pub fn read_keys(storage: Arc<dyn Storage>) -> Result<BTreeMap<Bytes, Entry>, RecoveryError> {
    let files = Files::open(storage)?;
    let set = files.set()?;
    let storage = files.dir.open_replica(&files.file, GroupId::Shards(set))?;
    let state = Survivor::read_state(files.file.id, storage, Store::new(set))?;

    let mut keys = BTreeMap::new();
    // A group that finds itself outdated stops serving, and keeps its shards without an owner.
    for former in state.group().former().map(|former| former.copy) {
        if former.fate() == shardkv::layer::Fate::Unassigned {
            keys.extend(former.shard.table().iter_from(&[]));
        }
    }
    for (_, owned) in state.group().owned() {
        if owned.phase.is_serving() {
            keys.extend(owned.shard.table().iter_from(&[]));
        }
    }
    Ok(keys)
}

/// Lets a group catch up with the running shardmaster of `cluster`, which has a node at `addrs`.
async fn prepare_later_set(
    group: &mut Survivor<Store>,
    network: &Arc<dyn Network>,
    addrs: &[Addr],
    cluster: ClusterId,
    timeout: Duration,
) -> Result<String, RecoveryError> {
    let location =
        discover(network, addrs, Some(cluster), timeout).await.map_err(shards::no_master)?;
    let store = location.store(network, net::random_nonce());
    let mut master = shardmaster::Client::new(store.master().clone(), net::random_nonce());
    master.timeout = timeout;
    shards::catch_up(group, Master::Running(&mut master), &store, timeout).await
}

impl Services {
    /// Prepares all groups of the first set, and the copy of the registry in `file`.
    async fn prepare(
        &mut self,
        group: &mut Survivor<Store>,
        file: &mut NodeFile,
        view: Overview,
        network: &Arc<dyn Network>,
        timeout: Duration,
    ) -> Result<Vec<String>, RecoveryError> {
        let mut remarks = Vec::new();
        if !view.registry.nodes.keys().any(|node| view.is_up(*node)) {
            let remark = "no other node answers or calls: if nodes have joined since this one \
                stopped, start one of them first, or the cluster forgets them and their keys";
            remarks.push(remark.to_owned());
        }
        let mut registry = view.registry;
        let nodes: Vec<_> = registry.nodes.keys().map(|node| node.0.to_string()).collect();
        remarks.push(format!("the registry has the nodes {}", nodes.join(", ")));

        // The shardmaster may not know yet of every group that the registry lists.
        let seed = net::random_nonce();
        let store = Location::new(&[], &registry).store(network, seed);
        let mut maps = vec![group.machine_mut().group().map().clone()];
        for &gid in registry.sets.keys().filter(|gid| **gid != FIRST_SET) {
            maps.extend(shards::adopted_maps(store.group_at(gid, addrs_of(&registry, gid))).await);
        }
        maps.sort_by_key(|map| map.num);
        let shardmaster = self.shardmaster.machine_mut().service_mut();
        for map in maps {
            history::restore(shardmaster, map);
        }
        remarks.push(shards::prepare_master(shardmaster, &store).await);

        // The group catches up with that shardmaster. It calls the others with the identity of its node.
        let identity = Identity::fixed(registry.cluster, file.id);
        let as_node = paxosrsm::client::Connections::with_identity(
            Arc::clone(network),
            identity,
            BTreeMap::new(),
            seed,
        );
        let master = Master::Recovered { state: shardmaster, as_node: &as_node };
        remarks.push(shards::catch_up(group, master, &store, timeout).await?);

        // The other nodes of the set are displaced here, because the planner would miss those that
        // were leaving already.
        let others: Vec<_> = registry.nodes_of(FIRST_SET).filter(|node| *node != file.id).collect();
        registry.displaced.extend(others);
        registry.skip_ids();
        self.registry.machine_mut().service_mut().clone_from(&registry);
        file.registry = registry;
        Ok(remarks)
    }

    /// Ends all lock sessions, and returns the remark about that.
    fn revoke_locks(&mut self, longest_lease: Option<Duration>) -> String {
        let asked = longest_lease.unwrap_or(MAX_GRACE_PERIOD);
        let grace_period = self.locks.machine_mut().revoke_all(SKIPPED_TOKENS, asked);
        let remark = format!(
            "all lock sessions end, and no lock is granted for {} after the start",
            crate::health::describe_grace_period(grace_period)
        );
        match longest_lease {
            Some(_) => remark,
            None => {
                remark + ": if no client has so long a lease and lock delay, add --longest-lease"
            }
        }
    }
}

/// Returns the sentence for an operator whose command needs the nodes at `names` to be down.
#[must_use]
pub fn explain_unresolved(names: &UnresolvedNames) -> String {
    let addrs: Vec<_> = names.0.keys().map(Addr::as_str).collect();
    format!(
        "{names}: repair the name server or, if each of these machines is gone for good, add --gone {}",
        addrs.join(",")
    )
}

/// A node's directory, and what has been read from it.
struct Files {
    dir: DataDir,
    file: NodeFile,
    replicas: Vec<ReplicaSummary>,
    /// The other members of the replicas' groups, with each of their addresses.
    others: BTreeSet<(NodeId, Addr)>,
}

impl Files {
    /// Locks the directory of a node, and reads the node's file.
    fn open(storage: Arc<dyn Storage>) -> Result<Self, RecoveryError> {
        let (dir, file) = DataDir::open(storage)?;
        let file = file.ok_or_else(|| RecoveryError::refused("the directory holds no node"))?;
        Ok(Self { dir, file, replicas: Vec::new(), others: BTreeSet::new() })
    }

    /// Returns the set whose replicas the node has. Fails for a spare.
    fn set(&self) -> Result<Gid, RecoveryError> {
        let group = self.file.replicas.first().ok_or(RecoveryError::Spare(self.file.id))?;
        Ok(group.set())
    }

    fn read_services(&mut self) -> Result<Services, RecoveryError> {
        let shardmaster = ShardMaster::new(Default::default(), shardmaster::DEFAULT_SHARDS);
        Ok(Services {
            registry: self.read(GroupId::Registry, Sessions::new(Registry::default()))?,
            shardmaster: self.read(GroupId::Shardmaster, Sessions::new(shardmaster))?,
            locks: self.read(GroupId::Locks, LockStateMachine::default())?,
        })
    }

    /// Reads the replica of `group`, whose state machine began as `initial`.
    fn read<M: StateMachine>(
        &mut self,
        group: GroupId,
        initial: M,
    ) -> Result<Survivor<M>, RecoveryError> {
        if !self.file.replicas.contains(&group) {
            let reason = format!("this directory has no replica of {group}: use another");
            return Err(RecoveryError::Refused(reason));
        }

        let storage = self.dir.open_replica(&self.file, group)?;
        if storage.cluster.is_removed() {
            return Err(RecoveryError::Removed(self.file.id));
        }
        let survivor = match Survivor::read(self.file.id, storage, initial) {
            // A node may stop with its removal in the log, but not yet in the cluster file.
            Err(SurvivorError::NoMember) => return Err(RecoveryError::Removed(self.file.id)),
            result => result?,
        };

        let progress = survivor.progress();
        let membership = Arc::clone(survivor.membership());
        self.replicas.push(ReplicaSummary { group, progress, membership });
        self.others.extend(survivor.others().map(|(node, addr)| (node, addr.into())));
        Ok(survivor)
    }
}
