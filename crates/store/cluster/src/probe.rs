//! Asks one node about itself, and judges whether it is healthy and ready.
//!
//! A *fault* calls for a restart, and makes a node unhealthy. An *obstacle* only keeps a node from being
//! ready, for example while it waits for other nodes. Each fault is an obstacle too.
//!
//! A process is ready if [its client](client_obstacle) reaches some group, and [its replicas](Probe::obstacles)
//! have caught up, reach their leaders and vote. Nothing in the cluster waits for readiness.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use net::{Addr, Identity, Network, fetch_info, handshake::INFO_SERVICE};
use paxosrsm::{StateMachine, message::NodeStatus, sessions::Sessions};
use protocol::{Gid, NodeId};

use crate::{
    Admin, Client,
    health::GroupStatus,
    inspect::{RETRY_INTERVAL, ask_node},
    registry::{GroupId, Registry},
};

/// The time limit for the first answer of a node. Kubernetes gives a probe one second by default.
pub const CALL_TIMEOUT: Duration = Duration::from_millis(900);
/// The time limit for a leader's answer. It covers a new connection with round trips of 300 ms.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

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

impl Probe {
    /// Asks the node at `addr`. Fails if it does not answer at all.
    pub async fn ask(
        network: &Arc<dyn Network>,
        addr: &Addr,
        hosted: &Hosted,
    ) -> Result<Self, String> {
        let hello = Identity::client().hello(INFO_SERVICE);
        let info = match fetch_info(&**network, addr, &hello, CALL_TIMEOUT).await {
            Ok(info) => info,
            // An expired certificate is no fault: the node's open connections still work, and a restart
            // would end them.
            Err(error) if error.is_denied() => {
                return Ok(Self { waits: vec![error.to_string()], ..Self::default() });
            }
            Err(error) => return Err(format!("the node does not answer: {error}")),
        };

        let mut node = Self { id: info.node, ..Self::default() };
        match hosted {
            _ if info.cluster.is_none() => node.waits.push("it waits for its cluster".to_owned()),
            Hosted::ByRegistry => node.add_set(network, addr).await,
            Hosted::Groups(groups) => {
                for group in groups {
                    node.add_group(network, addr, *group);
                }
            }
            Hosted::Kvpaxos => node.add::<Sessions<kvpaxos::Store>>(network, addr, "kv", Gid::NONE),
        }

        join_all(node.replicas.iter_mut().map(|replica| replica.ask(info.node))).await;
        Ok(node)
    }

    /// Adds the replicas that its own copy of the registry gives a node of `synod start`.
    async fn add_set(&mut self, network: &Arc<dyn Network>, addr: &Addr) {
        let admin = match Admin::connect(network, std::slice::from_ref(addr), CALL_TIMEOUT).await {
            Ok(admin) => admin,
            Err(error) => {
                self.waits.push(error.to_string());
                return;
            }
        };
        let registry = admin.registry();
        self.registry = Some(registry.clone());

        if let Some(gid) = registry.set_of(self.id) {
            for group in GroupId::of_set(gid) {
                self.add_group(network, addr, group);
            }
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
    }

    fn add_group(&mut self, network: &Arc<dyn Network>, addr: &Addr, group: GroupId) {
        let name = &group.label();
        let gid = group.gid();
        match group {
            GroupId::Shards(_) => self.add::<shardkv::Group>(network, addr, name, gid),
            GroupId::Registry => self.add::<Sessions<Registry>>(network, addr, name, gid),
            GroupId::Shardmaster => {
                self.add::<Sessions<shardmaster::ShardMaster>>(network, addr, name, gid);
            }
            GroupId::Locks => self.add::<lockmgr::LockStateMachine>(network, addr, name, gid),
        }
    }

    fn add<V: StateMachine>(
        &mut self,
        network: &Arc<dyn Network>,
        addr: &Addr,
        name: &str,
        gid: Gid,
    ) {
        let all = paxosrsm::client::Connections::<V>::new(
            Arc::clone(network),
            BTreeMap::new(),
            net::random_nonce(),
        );
        self.replicas.push(Replica {
            group: name.to_owned(),
            has_shards: gid.is_some(),
            connections: all.to_replica(gid, self.id, addr.clone()).untyped(),
            status: None,
        });
    }

    /// Returns the faults that call for a restart. A node that only waits for others has no fault.
    pub fn faults(&self) -> Vec<String> {
        let mut statuses = self.replicas.iter().filter_map(|replica| replica.status.as_ref());
        let is_stalled = statuses.any(|status| status.replica.is_disk_stalled);
        if is_stalled { vec![DISK_HANGS.to_owned()] } else { Vec::new() }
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
            let is_needed = true;
            let reply = ask_node(LEADER_TIMEOUT, is_needed, || self.connections.status(leader));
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
    /// whole [`LEADER_TIMEOUT`] only if the leader's answer may still come.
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
    let error = client.reaches_a_group(LEADER_TIMEOUT).await.err()?;
    Some(format!("it reaches no group: {}", error.to_string().trim_start_matches("not applied: ")))
}
