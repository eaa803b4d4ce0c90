//! A cluster reduced to what the planner sees. The registry and the memberships are the real types;
//! replicas catch up and shards move when the test says so.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use cluster::{
    health::{Activity, MemberState},
    overview::{Contacts, GroupReport, LeaderReport, Overview, ReplicaReport, ShardsReport},
    planner::{RemovalRefusal, Step, plan, plan_cancellation, plan_removal},
    registry::{Change, Command, GroupId, NodeEntry, Registry},
    room::Room,
};
use paxos::{Member, Membership, MembershipChange, PeerHealth};
use paxosrsm::Service;
use protocol::{ClusterId, DiskId, NodeId, Time};

pub const DOWN_AFTER: Duration = Duration::from_secs(30);
pub const QUOTA_BYTES: u64 = 1000;
/// The time of one round.
pub const ROUND: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Model {
    pub registry: Registry,
    pub groups: BTreeMap<GroupId, Arc<Membership>>,
    pub shards: ShardsReport,
    pub down: BTreeSet<NodeId>,
    /// The nodes that have not caught up.
    pub lagging: BTreeSet<NodeId>,
    /// The size of each group's data, and the free space of each disk.
    pub group_bytes: u64,
    pub available_bytes: u64,
    pub memory: Option<paxosrsm::memory::MemoryUse>,
    /// The nodes that have other limits than `QUOTA_BYTES` and `memory`.
    pub rooms: BTreeMap<NodeId, Room>,
    pub contacts: Contacts,
    pub now: Time,
    last_disk: u64,
}

pub fn entry(disk: u64, address: &str, zone: &str) -> NodeEntry {
    NodeEntry {
        disk: DiskId(disk),
        address: address.into(),
        zone: zone.into(),
        ..NodeEntry::default()
    }
}

impl Model {
    /// Founds a cluster of one node for each character of `zones`, and lets it settle.
    pub fn settled(replicas: usize, zones: &str) -> Self {
        let mut model = Self::founded(replicas, zones);
        model.settle();
        model
    }

    /// Like [`settled`](Self::settled), but before the planner's first step. `-` is no zone.
    pub fn founded(replicas: usize, zones: &str) -> Self {
        let zone = |index: usize| zones[index..=index].replace('-', "");
        let registry =
            Registry::founded(ClusterId(1), replicas, zones.len(), entry(0, "0", &zone(0)));
        let mut model = Self {
            registry,
            contacts: Contacts::new(DOWN_AFTER),
            available_bytes: u64::MAX,
            memory: None,
            ..Self::default()
        };
        for index in 1..zones.len() {
            model.join(&zone(index));
        }
        model
    }

    pub fn join(&mut self, zone: &str) -> NodeId {
        self.register(&(self.last_disk + 1).to_string(), zone)
    }

    /// Restarts `node` with an empty disk, and returns its new id.
    pub fn wipe(&mut self, node: NodeId) -> NodeId {
        let NodeEntry { address, zone, .. } = self.registry.nodes[&node].clone();
        self.down.insert(node);
        self.register(&address, &zone)
    }

    fn register(&mut self, address: &str, zone: &str) -> NodeId {
        self.last_disk += 1;
        self.change(Change::Register(entry(self.last_disk, address, zone)));
        self.registry.node_with(DiskId(self.last_disk)).unwrap()
    }

    pub fn change(&mut self, change: Change) {
        self.registry.apply(Command { version: self.registry.version, change }).0.unwrap();
    }

    pub fn remove(&mut self, node: NodeId) -> Result<(), RemovalRefusal> {
        if let Some(change) = plan_removal(&self.observe(), node)? {
            self.change(change);
        }
        Ok(())
    }

    pub fn cancel_removal(&mut self, node: NodeId) -> Result<(), RemovalRefusal> {
        if let Some(change) = plan_cancellation(&self.observe(), node)? {
            self.change(change);
        }
        Ok(())
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        !self.down.contains(&node) && self.registry.nodes.contains_key(&node)
    }

    pub fn voters(&self, group: GroupId) -> Vec<u16> {
        self.groups[&group].voters.keys().map(|node| node.0).collect()
    }

    /// Lets one round pass, and returns what the registry's leader sees.
    pub fn observe(&mut self) -> Overview {
        self.now = self.now.plus(ROUND);
        let activity = |node: NodeId| {
            if !self.is_up(node) {
                Activity::Failing
            } else if self.lagging.contains(&node) {
                Activity::CatchingUp
            } else {
                Activity::Current
            }
        };
        let round = self.registry.nodes.keys().map(|node| (*node, activity(*node))).collect();
        let contacts = self.contacts.update(self.now, &round);

        for (gid, set) in &self.registry.sets {
            if self.down.contains(&set.founder) {
                continue;
            }
            for group in GroupId::of_set(*gid) {
                self.groups.entry(group).or_insert_with(|| {
                    let founder = &self.registry.nodes[&set.founder];
                    let member = Member::new(founder.disk, &founder.address);
                    Arc::new(Membership::founded([(set.founder, member)].into()))
                });
            }
        }

        let groups = self.registry.sets.keys().copied().flat_map(GroupId::of_set);
        let groups: BTreeMap<_, _> = groups.map(|group| (group, self.report(group))).collect();
        let shards = groups[&GroupId::Shardmaster].leader.as_ref().map(|_| self.shards.clone());
        let is_emptied = |node: &NodeId| {
            self.registry.sharing_address(*node).any(|other| other > *node && self.is_up(other))
        };
        let memory_bytes = self.memory.map_or(u64::MAX, |memory| memory.data_limit_bytes);
        let usual = Room { memory_bytes, quota_bytes: QUOTA_BYTES, disk_bytes: u64::MAX };
        let room = |node: &NodeId| (*node, self.rooms.get(node).copied().unwrap_or(usual));
        Overview {
            registry: self.registry.clone(),
            contacts,
            emptied: self.down.iter().copied().filter(is_emptied).collect(),
            stopped: self.down.iter().copied().filter(|node| !is_emptied(node)).collect(),
            groups,
            shards,
            down_after: DOWN_AFTER,
            rooms: self.registry.nodes.keys().map(room).collect(),
        }
    }

    fn report(&self, group: GroupId) -> GroupReport {
        let Some(membership) = self.groups.get(&group) else { return GroupReport::default() };

        let mut replicas = BTreeMap::new();
        for node in self.registry.nodes_of(group.set()) {
            if self.is_up(node) && !membership.is_retired(node) {
                replicas.insert(node, self.replica_report(node, membership));
            }
        }
        GroupReport { replicas, leader: self.leader_report(membership) }
    }

    fn replica_report(&self, node: NodeId, membership: &Arc<Membership>) -> ReplicaReport {
        let is_member = membership.member(node).is_some();
        ReplicaReport {
            state: if is_member { MemberState::Up } else { MemberState::NoMember },
            disk: Some(self.registry.nodes[&node].disk),
            membership: is_member.then(|| Arc::clone(membership)),
            bytes: self.group_bytes,
            available_bytes: self.available_bytes,
            memory: self.memory,
        }
    }

    /// The first voter that is up leads, if the group has a majority.
    fn leader_report(&self, membership: &Arc<Membership>) -> Option<LeaderReport> {
        if !self.has_majority(membership) {
            return None;
        }
        let leader = membership.voters.keys().copied().find(|node| self.is_up(*node))?;
        let peers = membership
            .members()
            .filter(|(node, _)| *node != leader)
            .map(|(node, _)| self.peer_health(node))
            .collect();
        Some(LeaderReport { node: leader, membership: Arc::clone(membership), peers })
    }

    fn peer_health(&self, node: NodeId) -> PeerHealth {
        let mut health = PeerHealth { node, ..PeerHealth::default() };
        if self.is_up(node) {
            health.last_contact = Some(Duration::ZERO);
            health.lag = Some(if self.lagging.contains(&node) { 1000 } else { 0 });
        }
        health
    }

    pub fn has_majority(&self, membership: &Membership) -> bool {
        membership.is_quorum(|node| self.is_up(node))
    }

    /// Executes a step with the checks that the real receiver makes. Returns whether it took effect.
    pub fn execute(&mut self, step: &Step) -> bool {
        match step {
            Step::Registry(command) => self.registry.apply(command.clone()).0.is_ok(),
            Step::Members { group, expected, change, .. } => {
                let old = &self.groups[group];
                let Ok(new) = old.apply(change) else { return false };
                if old.number != *expected || !self.has_majority(old) || !self.has_majority(&new) {
                    return false;
                }

                if let MembershipChange::AddLearner(node, _) = change {
                    self.lagging.insert(*node);
                }
                self.groups.insert(*group, Arc::new(new));
                true
            }
            Step::Shardmaster { latest, .. } if *latest != self.shards.latest => false,
            Step::Shardmaster { change, .. } => {
                match change {
                    shardmaster::Change::Join(groups) => {
                        self.shards.joined.extend(groups.keys().map(|gid| (*gid, 1)));
                        self.shards.draining.retain(|gid| !groups.contains_key(gid));
                    }
                    shardmaster::Change::Leave { gids, .. } => {
                        self.shards.joined.retain(|gid, _| !gids.contains(gid));
                        self.shards.draining.extend(gids);
                    }
                    other => panic!("the planner does not make {other:?}"),
                }
                self.shards.latest = self.shards.latest.next();
                true
            }
        }
    }

    /// Lets all learners catch up, and all shards arrive that have room.
    pub fn finish_copies(&mut self) {
        self.lagging.clear();
        if 2 * self.group_bytes <= QUOTA_BYTES {
            self.shards.draining.clear();
        }
    }

    /// Runs rounds for `time`, and returns the steps that took effect.
    pub fn run(&mut self, time: Duration) -> Vec<Step> {
        let end = self.now.plus(time);
        let mut done = Vec::new();
        while self.now < end {
            self.finish_copies();
            let steps = plan(&self.observe());
            done.extend(steps.into_iter().filter(|step| self.execute(step)));
        }
        done
    }

    /// Runs until no step has taken effect for longer than any timer.
    pub fn settle(&mut self) -> Vec<Step> {
        let mut done = Vec::new();
        for _ in 0..100 {
            match &mut self.run(DOWN_AFTER + 5 * ROUND) {
                steps if steps.is_empty() => return done,
                steps => done.append(steps),
            }
        }
        panic!("the planner does not come to rest: {:?}", done.last());
    }
}
