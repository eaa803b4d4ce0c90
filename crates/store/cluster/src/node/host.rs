//! What the tasks of a node share, and how a node finds the others when no leader finds it.
//!
//! The registry normally reaches a node with the leader's polls. No poll comes if the node has a new
//! address, if it is retired, or if so many nodes have new addresses that there is no leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use net::{Addr, Identity, budget::MessageBudget};
use parking_lot::{Mutex, MutexGuard};
use paxosrsm::memory::MemoryLimit;
use protocol::{ClusterVersion, DiskId, NodeId};
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep},
};

use crate::{
    Config, NodeError,
    connections::Connections,
    founding::{Answers, Description},
    message::{Failure, describe_all},
    overview::{MAX_SILENCE, Overview},
    registry::{Build, Change, Command, FIRST_SET, MAX_NAME_BYTES, MAX_NODES, Registry},
    room::Room,
    router::Router,
    storage::NodeFile,
};

/// The time between two rounds of the search for the others.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// The longest time from the last poll of a node to its first search. Empty nodes rely on it: they
/// obey an `init` only if no search reaches them.
pub(super) const MAX_TIME_TO_SEARCH: Duration = MAX_SILENCE.saturating_add(SEARCH_INTERVAL);

/// The most requests for which a node tests its links at a time. Further requests wait. Each test opens a
/// connection to every other node of the set, so one client could otherwise use up the node's open files.
const MAX_LINK_TESTS: usize = 16;

/// The state and the connections that all tasks of a node use.
pub(super) struct Host {
    pub(super) config: Config,
    pub(super) id: NodeId,
    pub(super) identity: Identity,
    pub(super) router: Arc<Router>,
    pub(super) connections: Connections,
    /// The budget for the clients of the node itself, the registry and the shardmaster. The keys and the
    /// locks each have their own, so that their clients cannot keep others from finding a group.
    pub(super) budget: MessageBudget,
    /// The newest registry that this node has seen.
    pub(super) registry: watch::Sender<Registry>,
    /// The time until which a restore may take the data beyond the node's limits.
    pub(super) restoring_until: watch::Sender<Option<Instant>>,
    /// A permit for each of the [`MAX_LINK_TESTS`].
    pub(super) link_tests: Semaphore,
    instance: u64,
    disk: DiskId,
    pub(super) address: String,
    state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    /// The time of the last poll by a leader, in this run.
    pub(super) polled_at: Option<Instant>,
    /// What this node has last seen as the registry's leader, while it leads.
    pub(super) overview: Option<Overview>,
    /// The free bytes of the disk, while the node has no replica that reports them.
    pub(super) free_bytes: Option<u64>,
    /// The nodes that a search has found. An entry ends when the registry's address changes.
    moved: BTreeMap<NodeId, FoundAddress>,
    /// Addresses that others have named, to be tried in the next search. At most [`MAX_NODES`].
    candidates: BTreeSet<String>,
}

/// Where a search has found a node.
struct FoundAddress {
    /// The node's address in the registry at that time.
    registered: String,
    /// The address that the node gave. It may be the same.
    current: String,
}

impl Host {
    pub(super) fn new(config: Config, router: Arc<Router>, instance: u64, file: &NodeFile) -> Self {
        let identity = Identity::fixed(file.registry.cluster, file.id);
        identity.raise_version(file.cluster_version);
        Self {
            connections: Connections::new(&config.network, &identity),
            budget: config.memory.as_ref().map(MemoryLimit::budget).unwrap_or_default(),
            config,
            id: file.id,
            identity,
            router,
            registry: watch::Sender::new(file.registry.clone()),
            restoring_until: watch::Sender::new(None),
            link_tests: Semaphore::new(MAX_LINK_TESTS),
            instance,
            disk: file.disk,
            address: file.address.clone(),
            state: Mutex::default(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the room that this node has for data.
    pub(super) fn room(&self) -> Room {
        Room {
            memory_bytes: self
                .config
                .memory
                .as_ref()
                .map_or(u64::MAX, MemoryLimit::data_limit_bytes),
            quota_bytes: self.config.quota_bytes,
            disk_bytes: self.state().free_bytes.unwrap_or(u64::MAX),
        }
    }

    /// Takes a registry if it is a newer one of this cluster, and this release knows its cluster version.
    pub(super) fn adopt(&self, other: &Registry) {
        if other.cluster_version() > ClusterVersion::NEWEST {
            return;
        }

        let is_adopted = self.registry.send_if_modified(|own| {
            let is_newer = other.cluster == own.cluster && other.version > own.version;
            if is_newer {
                own.clone_from(other);
            }
            is_newer
        });

        if is_adopted {
            self.state().moved.retain(|node, found| {
                other.nodes.get(node).is_some_and(|entry| entry.address == found.registered)
            });
        }
    }

    /// Returns the addresses that are newer than the registry's, and this node's own.
    fn addresses(&self) -> BTreeMap<NodeId, String> {
        let state = self.state();
        let moved = state.moved.iter().map(|(node, found)| (*node, found.current.clone()));
        moved.chain([(self.id, self.address.clone())]).collect()
    }

    /// Returns the registry's addresses of the nodes that a search has found elsewhere.
    fn vacated_addresses(&self) -> Vec<String> {
        let state = self.state();
        let moved = state.moved.values().filter(|found| found.current != found.registered);
        moved.map(|found| found.registered.clone()).collect()
    }

    /// Returns the registry with the addresses at which the nodes were last found. Use it only to
    /// reach them.
    pub(super) fn address_book(&self) -> Registry {
        let registry = self.registry.borrow().clone();
        registry.with_addresses(&self.addresses())
    }

    /// Returns what this node says about itself.
    pub(super) fn describe(&self) -> Description {
        let addresses = self.addresses();
        Description {
            instance: self.instance,
            disk: self.disk,
            join: self.config.join.iter().map(Addr::to_string).collect(),
            replicas: self.config.replicas,
            cluster: self.config.cluster,
            addresses,
            member: Some((self.id, self.registry.borrow().clone())),
            caller: None,
        }
    }

    /// Returns whether the registry's leader keeps polling this node. A gap shorter than [`MAX_SILENCE`]
    /// may be a slow round of the leader, which searches would slow down further.
    pub(super) fn is_polled(&self) -> bool {
        self.state().polled_at.is_some_and(|at| at.elapsed() < MAX_SILENCE)
    }

    /// Looks for the others while no leader polls this node or a move is not registered.
    /// Keeps this node's entry up to date. Returns only if the options lead to another cluster.
    pub(super) async fn search(&self) -> NodeError {
        loop {
            // A node that has moved may be polled by a leader whose new address it does not know.
            let has_moved = self.correction(&self.registry.borrow()).is_some();
            // The registry will not tell of another node that returns before it has registered a move.
            let vacated = self.vacated_addresses();
            if !self.is_polled() || has_moved || !vacated.is_empty() {
                let mut addrs = self.take_search_addresses();
                addrs.extend(vacated);
                let answers = describe_all(&self.config.network, &addrs, Some(&self.address)).await;
                if let Err(error) = self.learn(&answers) {
                    return error;
                }
            }

            self.correct_entry().await;
            sleep(SEARCH_INTERVAL).await;
        }
    }

    /// Returns the addresses that others have named since the last search, those of the first set and
    /// of this node's set, and those of `--join`.
    fn take_search_addresses(&self) -> BTreeSet<String> {
        let book = self.address_book();
        let mut nodes: Vec<_> = book.nodes_of(FIRST_SET).collect();
        if let Some(gid) = book.set_of(self.id) {
            nodes.extend(book.nodes_of(gid));
        }

        let mut addrs = std::mem::take(&mut self.state().candidates);
        let entries = nodes.iter().filter_map(|node| book.nodes.get(node));
        addrs.extend(entries.map(|entry| entry.address.clone()));
        addrs.extend(self.config.join.iter().map(Addr::to_string));
        addrs
    }

    /// Lets the next search try `addrs`.
    pub(super) fn note_addresses(&self, addrs: impl IntoIterator<Item = String>) {
        let candidates = &mut self.state().candidates;
        let addrs = addrs.into_iter().filter(|addr| addr.len() <= MAX_NAME_BYTES);
        candidates.extend(addrs.take(MAX_NODES - candidates.len()));
    }

    /// Takes the registries and the addresses from the answers to a search. Fails if `--join` has led
    /// to another cluster, and this node has had no contact with its own.
    fn learn(&self, answers: &Answers<Failure>) -> Result<(), NodeError> {
        let cluster = self.registry.borrow().cluster;
        let mut has_found_own = false;
        let mut foreign = None;
        for (addr, answer) in answers {
            let Ok(Description { member: Some((node, registry)), addresses, .. }) = answer else {
                continue;
            };
            if registry.cluster != cluster {
                if self.config.join.contains(&addr.as_str().into()) {
                    foreign.get_or_insert(addr);
                }
            } else if *node != self.id {
                has_found_own = true;
                self.adopt(registry);
                self.note_addresses(addresses.values().cloned());
                if let Some(current) = addresses.get(node) {
                    self.note_found(*node, current);
                }
            }
        }

        // A node that serves must not stop because a stranger has taken a former address.
        let is_lost = !has_found_own && self.state().polled_at.is_none();
        if is_lost && let Some(addr) = foreign {
            return Err(NodeError::OtherCluster(addr.clone()));
        }
        Ok(())
    }

    /// Notes the address that `node` has given, if the registry lists the node.
    fn note_found(&self, node: NodeId, current: &str) {
        let registered = self.registry.borrow().nodes.get(&node).map(|entry| entry.address.clone());
        if let Some(registered) = registered {
            self.state()
                .moved
                .insert(node, FoundAddress { registered, current: current.to_owned() });
        }
    }

    /// Returns the next change that this node's entry in `registry` needs.
    fn correction(&self, registry: &Registry) -> Option<Change> {
        let entry = registry.nodes.get(&self.id)?;
        // This node has the higher version if the registry was recovered from a copy that lacks the change.
        let build = Build::at(registry.cluster_version().max(self.identity.version()));
        if entry.address != self.address || entry.zone != self.config.zone {
            Some(Change::Move {
                node: self.id,
                address: self.address.clone(),
                zone: self.config.zone.clone(),
            })
        } else if entry.build != build {
            Some(Change::Report(self.id, build))
        } else {
            None
        }
    }

    /// Submits the next correction of this node's entry. After a failure, the next round tries again.
    async fn correct_entry(&self) {
        if self.correction(&self.registry.borrow()).is_none() {
            return;
        }

        // The command must name the latest version, which this node's copy may lack.
        let book = self.address_book();
        let Some(registry) = self.connections.read(&book, None).await else { return };
        self.adopt(&registry);
        if let Some(change) = self.correction(&registry) {
            self.connections
                .submit(&book, None, &Command { version: registry.version, change })
                .await;
        }
    }
}
