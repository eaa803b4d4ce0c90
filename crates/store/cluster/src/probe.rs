//! Asks one node about itself, and judges whether it is healthy and ready.
//!
//! A *fault* calls for a restart, and makes a node unhealthy. An *obstacle* only keeps a node from being
//! ready, for example while it waits for other nodes. Each fault is an obstacle too.
//!
//! A process is ready if [its client](client_obstacle) reaches some group, and [its replicas](Probe::obstacles)
//! have caught up, reach their leaders and vote. Nothing in the cluster waits for readiness.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use net::{
    Addr, Identity, Network, fetch_info, handshake::INFO_SERVICE, limits::FIRST_CALL_TIMEOUT,
};
use parking_lot::{Mutex, MutexGuard};
use paxosrsm::{message::NodeStatus, sessions::Sessions};
use protocol::{ClusterId, DiskHealth, Gid, NodeId};
use tokio::time::timeout;

use crate::{
    Client, Error,
    connections::{Connections, RETRY_INTERVAL, ask_node},
    founding::Description,
    health::GroupStatus,
    message::{Reply, Request},
    registry::{GroupId, Registry},
    tolerance::Links,
};

/// The time limit for the first answer of a node. Kubernetes gives a probe one second by default.
pub const CALL_TIMEOUT: Duration = Duration::from_millis(900);

/// The fault of a node whose log makes no progress.
pub const DISK_HANGS: &str = "the log takes no writes: the disk hangs";

/// The Paxos replicas that a node should run.
#[derive(Clone, Debug)]
pub enum Hosted {
    /// Those that its copy of the registry gives a [`Node`](crate::Node).
    ByRegistry,
    /// Those of these groups, in a layer that runs alone.
    Groups(Vec<GroupId>),
    /// One of `kvpaxos`.
    Kvpaxos,
}

/// What a node says of itself.
#[derive(Default)]
pub struct Probe {
    /// The node's id.
    pub id: NodeId,
    /// The replicas that it should run.
    pub replicas: Vec<Replica>,
    /// Its copy of the registry, if it is a node of a cluster.
    pub registry: Option<Registry>,
    /// Whether the node's set has an even size. The planner then keeps one node of the set a learner.
    may_stay_learner: bool,
    /// The obstacles that concern the whole node, and not one of its replicas.
    waits: Vec<String>,
    /// The connections over which the node was asked.
    contact: Option<Arc<Contact>>,
}

/// One of the node's Paxos replicas.
pub struct Replica {
    /// The group's name in `synod status` and in labels.
    pub group: String,
    /// Whether the group is one of `shardkv`.
    pub has_shards: bool,
    /// Connections to this replica and to the other members that it knows.
    pub connections: paxosrsm::client::Connections<()>,
    /// `None` while the replica starts, and after its removal.
    pub status: Option<NodeStatus>,
}

/// Asks one node again and again, over connections that stay open.
pub struct Prober {
    network: Arc<dyn Network>,
    addr: Addr,
    hosted: Hosted,
    contact: Mutex<Option<Arc<Contact>>>,
}

/// A node that has said who it is, and the connections to it and to its peers.
struct Contact {
    id: NodeId,
    cluster: ClusterId,
    addr: Addr,
    connections: Connections,
    kvpaxos: paxosrsm::client::Connections<Sessions<kvpaxos::Store>>,
}

impl Prober {
    /// Creates a prober of the node at `addr`.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, addr: Addr, hosted: Hosted) -> Self {
        Self { network, addr, hosted, contact: Mutex::default() }
    }

    /// Asks the node. Fails if it does not answer at all.
    pub async fn ask(&self) -> Result<Probe, String> {
        let known = self.contact().clone();
        if let Some(contact) = known {
            let has_answered = timeout(CALL_TIMEOUT, self.ping(&contact)).await;
            if has_answered.map_err(|_| "the node does not answer: timed out")? {
                return Ok(self.probe(contact).await);
            }
        }

        // Only a new connection shows why the node does not answer on the old ones.
        let hello = Identity::client().hello(INFO_SERVICE);
        let info = match fetch_info(&*self.network, &self.addr, &hello, CALL_TIMEOUT).await {
            Ok(info) => info,
            // An expired certificate is no fault: the node's open connections still work, and a restart
            // would end them.
            Err(error) if error.is_denied() => return Ok(Probe::waiting(error.to_string())),
            Err(error) => return Err(format!("the node does not answer: {error}")),
        };
        let Some(cluster) = info.cluster else {
            return Ok(Probe {
                id: info.node,
                ..Probe::waiting("it waits for its cluster".to_owned())
            });
        };
        Ok(self.probe(self.contact_with(info.node, cluster)).await)
    }

    fn contact(&self) -> MutexGuard<'_, Option<Arc<Contact>>> {
        self.contact.lock()
    }

    /// Returns the connections to the node `id`, which are new unless it is the node of the last probe.
    fn contact_with(&self, id: NodeId, cluster: ClusterId) -> Arc<Contact> {
        let mut known = self.contact();
        known.take_if(|contact| contact.id != id || contact.cluster != cluster);
        let contact = known.get_or_insert_with(|| {
            let identity = Identity::client_of(cluster);
            let connections = Connections::new(&self.network, &identity);
            let network = Arc::clone(&self.network);
            let seed = net::random_nonce();
            let kvpaxos =
                paxosrsm::client::Connections::with_identity(network, identity, [].into(), seed);
            Arc::new(Contact { id, cluster, addr: self.addr.clone(), connections, kvpaxos })
        });
        Arc::clone(contact)
    }

    /// Returns whether the node answers over an open connection.
    async fn ping(&self, contact: &Contact) -> bool {
        let replica = match &self.hosted {
            Hosted::ByRegistry => return contact.call(Request::Poll(None)).await.is_some(),
            Hosted::Groups(groups) => groups.first().map(|group| contact.replica(*group)),
            Hosted::Kvpaxos => Some(contact.kvpaxos_replica()),
        };
        let Some(replica) = replica else { return false };
        replica.connections.members(contact.id).await.is_ok()
    }

    /// Asks the node's replicas.
    async fn probe(&self, contact: Arc<Contact>) -> Probe {
        let mut probe = Probe { id: contact.id, ..Probe::default() };
        match &self.hosted {
            Hosted::ByRegistry => probe.add_set(&contact).await,
            Hosted::Groups(groups) => {
                probe.replicas = groups.iter().map(|group| contact.replica(*group)).collect();
            }
            Hosted::Kvpaxos => probe.replicas.push(contact.kvpaxos_replica()),
        }

        join_all(probe.replicas.iter_mut().map(|replica| replica.ask(contact.id))).await;
        Probe { contact: Some(contact), ..probe }
    }
}

impl Contact {
    async fn call(&self, request: Request) -> Option<Reply> {
        self.connections.call_at(self.id, self.addr.clone(), request).await.ok()
    }

    fn replica(&self, group: GroupId) -> Replica {
        Replica {
            group: group.label(),
            has_shards: group.gid().is_some(),
            connections: self.connections.group_at(group, &[(self.id, self.addr.clone())].into()),
            status: None,
        }
    }

    fn kvpaxos_replica(&self) -> Replica {
        Replica {
            group: "kv".to_owned(),
            has_shards: false,
            connections: self.kvpaxos.to_replica(Gid::NONE, self.id, self.addr.clone()).untyped(),
            status: None,
        }
    }
}

impl Probe {
    /// Returns the probe of a node that has no fault, but is not ready for this reason.
    fn waiting(reason: String) -> Self {
        Self { waits: vec![reason], ..Self::default() }
    }

    /// Adds the replicas that its own copy of the registry gives a node of `synod start`.
    async fn add_set(&mut self, contact: &Contact) {
        let reply = contact.call(Request::Describe(None)).await;
        let Some(Reply::Description(Description { member: Some((_, copy)), addresses, .. })) =
            reply
        else {
            self.waits.push("it is starting".to_owned());
            return;
        };
        let registry = copy.with_addresses(&addresses);

        if let Some(gid) = registry.set_of(self.id) {
            self.replicas = GroupId::of_set(gid).map(|group| contact.replica(group)).collect();
            let staying = registry.staying(gid).count();
            self.may_stay_learner =
                registry.nodes_of(gid).count() == staying && staying.is_multiple_of(2);
        } else {
            // If a member of a set has this spare's address, that member has lost its disk, and the
            // machine has come back as this node. Until the replacement, the group lacks a replica.
            let mut earlier = registry.sharing_address(self.id);
            if let Some(NodeId(id)) = earlier.find(|node| registry.set_of(*node).is_some()) {
                self.waits.push(format!("it waits to replace node {id}"));
            }
        }

        // A retired node is in no set, and would pass for a spare until it has stopped.
        if registry.retired.contains(&self.id) {
            self.waits.push("it was removed from its cluster".to_owned());
        }
        if registry.missing_founders() > 0 {
            self.waits.push("it waits for the other nodes of --join".to_owned());
        }
        self.registry = Some(registry);
    }

    /// Asks `nodes`, which are of this node's set, which of each other they reach. Returns `None` for a
    /// layer that runs alone.
    pub async fn links(&self, nodes: &BTreeSet<NodeId>) -> Option<Links> {
        let contact = self.contact.as_ref()?;
        let own_address = BTreeMap::from([(contact.id, contact.addr.to_string())]);
        let book = self.registry.clone()?.with_addresses(&own_address);
        Some(contact.connections.links(&book, nodes).await)
    }

    /// Returns the faults that call for a restart. A node that only waits for others has no fault, and
    /// neither has a node whose disk is only slow.
    pub fn faults(&self) -> Vec<String> {
        let mut statuses = self.replicas.iter().filter_map(|replica| replica.status.as_ref());
        let is_hung = statuses.any(|status| status.replica.disk == DiskHealth::Hung);
        if is_hung { vec![DISK_HANGS.to_owned()] } else { Vec::new() }
    }

    /// Returns the reasons why the node is not ready.
    pub async fn obstacles(&self) -> Vec<String> {
        let checks =
            self.replicas.iter().map(|replica| replica.obstacle(self.id, self.may_stay_learner));
        let of_replicas = join_all(checks).await;

        let mut obstacles = self.faults();
        obstacles.extend_from_slice(&self.waits);
        obstacles.extend(of_replicas.into_iter().flatten());
        obstacles
    }
}

impl Replica {
    /// Fetches the replica's status, and takes the addresses of the other members from it.
    async fn ask(&mut self, me: NodeId) {
        self.status = self.connections.status(me).await.ok();

        let Some(status) = &self.status else { return };
        let Some(membership) = &status.replica.consensus.membership else { return };
        for (node, member) in membership.members() {
            if node != me {
                self.connections.set_addr(node, member.address.as_str().into());
            }
        }
    }

    /// Returns the replica's status together with that of the leader that it names.
    async fn with_leader(&self, me: NodeId) -> GroupStatus {
        let Some(status) = &self.status else { return GroupStatus::of_replies(Vec::new()) };
        let mut replies = vec![(me, Ok(status.clone()))];

        if let Some(leader) = status.replica.consensus.leader
            && leader != me
        {
            let reply = ask_node(FIRST_CALL_TIMEOUT, || self.connections.status(leader));
            tokio::select! {
                reply = reply => replies.push((leader, reply)),
                () = self.wait_for_loss_of(me, leader) => {}
            }
        }
        GroupStatus::of_replies(replies)
    }

    /// Returns once the replica no longer follows `leader`.
    ///
    /// A replica soon gives up a leader that hangs, but keeps a distant one. So the probe waits for the
    /// whole [`FIRST_CALL_TIMEOUT`] only if the leader's answer may still come.
    async fn wait_for_loss_of(&self, me: NodeId, leader: NodeId) {
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            let status = self.connections.status(me).await;
            if !status.is_ok_and(|status| status.replica.consensus.leader == Some(leader)) {
                return;
            }
        }
    }

    async fn obstacle(&self, me: NodeId, may_stay_learner: bool) -> Option<String> {
        let obstacle = self.with_leader(me).await.obstacle(me, may_stay_learner)?;
        Some(format!("group {}: {obstacle}", self.group))
    }
}

/// Returns why `client`, with what it knows of the cluster, reaches no group.
pub async fn client_obstacle(client: &Client) -> Option<String> {
    match client.reaches_a_group(FIRST_CALL_TIMEOUT).await.err()? {
        Error::Store(shardkv::Error::Unavailable(cause)) => Some(cause),
        error => {
            let error = error.to_string();
            Some(format!("it reaches no group: {}", error.trim_start_matches("not applied: ")))
        }
    }
}
