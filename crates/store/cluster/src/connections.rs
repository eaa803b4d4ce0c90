//! Connections to all nodes and replicas of a cluster, and the calls that fill an [`Overview`].

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{join, join_all, select_ok},
};
use net::{Addr, CallError, Identity, Network, PeerTransport, Peers, limits::CONNECT_TIMEOUT};
use paxosrsm::{
    Client, Codec, Service,
    consensus::Role,
    message::{NodeStatus, ReplicaStatus},
    sessions::Sessions,
};
use protocol::{Gid, NodeId, Time};
use shardmaster::{Query, QueryResult, ShardMaster};
use tokio::time::Instant;
use txn2pc::TxnHandle;

use crate::{
    health::{Activity, GroupStatus},
    message::{self, CALL_TIMEOUT, Failure, Reply, Request},
    overview::{Contacts, GroupReport, LeaderReport, Overview, ReplicaReport, ShardsReport},
    registry::{Command, FIRST_SET, GroupId, Refusal, Registry},
    room::Room,
};

/// One connection to each service of each node, opened on first use. Each call takes the addresses
/// from a registry.
pub(crate) struct Connections {
    network: Arc<dyn Network>,
    nodes: Peers<Request, Reply>,
    groups: paxosrsm::client::Connections<shardkv::Group>,
    registry: paxosrsm::client::Connections<Sessions<Registry>>,
    shardmaster: shardmaster::Connections,
    locks: paxosrsm::client::Connections<lockmgr::LockStateMachine>,
    /// The version of the registry that each node has last reported.
    versions: Mutex<BTreeMap<NodeId, u64>>,
    created_at: Instant,
}

/// Returns the addresses of the nodes of a set.
pub(crate) fn addrs_of(registry: &Registry, gid: Gid) -> BTreeMap<NodeId, Addr> {
    let addr = |node| Some((node, registry.nodes.get(&node)?.address.as_str().into()));
    registry.nodes_of(gid).filter_map(addr).collect()
}

fn client<S: Service>(connections: paxosrsm::client::Connections<Sessions<S>>) -> Client<S> {
    let mut client = Client::with_connections(connections, net::random_nonce());
    client.timeout = CALL_TIMEOUT;
    client
}

impl Connections {
    pub(crate) fn new(network: &Arc<dyn Network>, identity: &Identity) -> Self {
        fn connect<V: paxosrsm::StateMachine>(
            network: &Arc<dyn Network>,
            identity: &Identity,
        ) -> paxosrsm::client::Connections<V> {
            let network = Arc::clone(network);
            let seed = net::random_nonce();
            paxosrsm::client::Connections::with_identity(
                network,
                identity.clone(),
                BTreeMap::new(),
                seed,
            )
        }
        Self {
            network: Arc::clone(network),
            nodes: message::connect(network, identity.clone(), BTreeMap::new()),
            groups: connect(network, identity),
            registry: connect(network, identity),
            shardmaster: connect(network, identity),
            locks: connect(network, identity),
            versions: Mutex::default(),
            created_at: Instant::now(),
        }
    }

    /// Returns connections to the replicas of `group`.
    pub(crate) fn group(
        &self,
        registry: &Registry,
        group: GroupId,
    ) -> paxosrsm::client::Connections<()> {
        let gid = group.gid();
        let addrs = addrs_of(registry, group.set());
        match group {
            GroupId::Shards(_) => self.groups.to_group(gid, &addrs).untyped(),
            GroupId::Registry => self.registry.to_group(gid, &addrs).untyped(),
            GroupId::Shardmaster => self.shardmaster.to_group(gid, &addrs).untyped(),
            GroupId::Locks => self.locks.to_group(gid, &addrs).untyped(),
        }
    }

    /// Makes one call to the service of `node` itself.
    pub(crate) async fn call(
        &self,
        registry: &Registry,
        node: NodeId,
        request: Request,
    ) -> Result<Reply, CallError> {
        let entry = registry.nodes.get(&node).ok_or(CallError::NotConnected(None))?;
        self.nodes.set_addr(node, entry.address.as_str().into());
        self.nodes.call(node, request).await
    }

    /// Returns the remarks of `node` as sentences, or none if it does not answer.
    pub(crate) async fn remarks(&self, registry: &Registry, node: NodeId) -> Vec<String> {
        let Ok(Reply::Remarks(remarks)) = self.call(registry, node, Request::Remarks).await else {
            return Vec::new();
        };
        remarks.iter().map(|remark| format!("node {} {remark}", node.0)).collect()
    }

    /// Returns pairs of a set and a group that the leader of the set's shards cannot reach.
    pub(crate) async fn unreached(&self, view: &Overview) -> Vec<(Gid, GroupId)> {
        let ask = async |&gid: &Gid| {
            let leader = view.leader(GroupId::Shards(gid))?.node;
            match self.call(&view.registry, leader, Request::Unreached).await {
                Ok(Reply::Unreached(groups)) => Some(groups.into_iter().map(move |it| (gid, it))),
                _ => None,
            }
        };
        join_all(view.registry.sets.keys().map(ask)).await.into_iter().flatten().flatten().collect()
    }

    /// Returns the oldest prepared transaction of each group whose leader reports one, with its age.
    pub(crate) async fn oldest_prepared(&self, view: &Overview) -> Vec<(Gid, TxnHandle, Duration)> {
        let ask = async |&gid: &Gid| {
            let group = GroupId::Shards(gid);
            let query = txn2pc::Query::OldestPrepared.to_bytes();
            let leader = view.leader(group)?.node;
            let result = self.group(&view.registry, group).query_once(leader, query).await.ok()?;
            match Codec::decode(&result)? {
                txn2pc::QueryResult::OldestPrepared(Some(txn2pc::OldestTxn {
                    id,
                    participants,
                    age,
                })) => Some((gid, TxnHandle { id, participants }, age)),
                _ => None,
            }
        };
        join_all(view.registry.sets.keys().map(ask)).await.into_iter().flatten().collect()
    }

    /// Returns the status of one replica, if it answers.
    pub(crate) async fn status(
        &self,
        registry: &Registry,
        group: GroupId,
        node: NodeId,
    ) -> Option<ReplicaStatus> {
        Some(self.group(registry, group).status(node).await.ok()?.replica)
    }

    /// Returns a client of the registry that asks only `node` or, with `None`, the whole first set.
    fn registry_client(&self, known: &Registry, node: Option<NodeId>) -> Client<Registry> {
        let mut addrs = addrs_of(known, FIRST_SET);
        addrs.retain(|other, _| node.is_none_or(|node| node == *other));
        client(self.registry.to_group(Gid::NONE, &addrs))
    }

    /// Returns a client of the shardmaster.
    pub(crate) fn shardmaster(&self, known: &Registry) -> Client<ShardMaster> {
        client(self.shardmaster.to_group(Gid::NONE, &addrs_of(known, FIRST_SET)))
    }

    /// Reads the registry linearizably, through `node` if the caller knows the leader.
    pub(crate) async fn read(&self, known: &Registry, node: Option<NodeId>) -> Option<Registry> {
        self.registry_client(known, node).query(()).await.ok()
    }

    /// Like [`read`](Self::read), but asks all nodes at once, so that a silent one costs no time.
    pub(crate) async fn read_from_any(&self, known: &Registry) -> Option<Registry> {
        let read = |node| Box::pin(self.read(known, Some(node)).map(|it| it.ok_or(())));
        let reads: Vec<_> = known.nodes_of(FIRST_SET).map(read).collect();
        Some((!reads.is_empty()).then(|| select_ok(reads))?.await.ok()?.0)
    }

    /// Submits a command. It may have been applied after `None`, and after [`Refusal::Outdated`].
    pub(crate) async fn submit(
        &self,
        known: &Registry,
        node: Option<NodeId>,
        command: &Command,
    ) -> Option<Result<(), Refusal>> {
        Some(self.registry_client(known, node).submit(command.clone()).await.ok()?.0)
    }

    /// Asks every node and replica once, at the addresses of `book`. If the caller is a node, this also
    /// spreads `registry`.
    pub(crate) async fn observe(
        &self,
        registry: &Registry,
        book: &Registry,
        contacts: &mut Contacts,
    ) -> Overview {
        let groups: Vec<_> = registry.sets.keys().copied().flat_map(GroupId::of_set).collect();
        let polls = join_all(registry.nodes.keys().map(|node| self.poll(registry, book, *node)));
        let surveys = join_all(groups.iter().map(|group| self.survey(book, *group)));
        let (polls, surveys) = join(polls, surveys).await;
        let polls: BTreeMap<_, _> = registry.nodes.keys().copied().zip(polls).collect();
        let groups: BTreeMap<_, _> = groups.into_iter().zip(surveys).collect();
        // A node in a crash loop answers while it reads its logs, and one with a hung disk always does.
        let activity = |node: NodeId| match registry.set_of(node) {
            Some(gid) if registry.is_staying(node) => GroupId::of_set(gid)
                .map(|group| groups[&group].activity(node))
                .fold(Activity::Current, Ord::min),
            _ if polls[&node].room().is_some() => Activity::Current,
            _ => Activity::Failing,
        };
        let round = polls.keys().map(|node| (*node, activity(*node))).collect();
        for (gid, set) in &registry.sets {
            let working =
                set.nodes.iter().filter(|node| activity(**node) != Activity::Failing).count();
            if 2 * working <= set.nodes.len()
                && groups[&GroupId::Shards(*gid)].leader_status().is_none()
            {
                for node in &set.nodes {
                    contacts.excuse(*node);
                }
            }
        }
        let mut view = Overview {
            registry: registry.clone(),
            contacts: contacts.update(Time::ZERO.plus(self.created_at.elapsed()), &round),
            emptied: polls.keys().copied().filter(|node| polls[node] == Poll::Emptied).collect(),
            groups: groups.iter().map(|(id, group)| (*id, report(group))).collect(),
            rooms: polls.iter().filter_map(|(node, poll)| Some((*node, poll.room()?))).collect(),
            ..Overview::default()
        };
        view.shards = self.shards(&view, book).await;
        view
    }

    async fn poll(&self, registry: &Registry, book: &Registry, node: NodeId) -> Poll {
        let versions = || self.versions.lock().unwrap_or_else(PoisonError::into_inner);
        let me = self.nodes.identity().node();
        let is_behind = versions().get(&node).is_none_or(|version| *version < registry.version);
        let news = (is_behind && me.is_some()).then(|| registry.clone());
        match self.call(book, node, Request::Poll(news)).await {
            Ok(Reply::Polled(version, room)) => {
                versions().insert(node, version);
                return Poll::Answered(room);
            }
            Err(error @ CallError::NotConnected(_)) if !error.is_connect_timeout() => {}
            _ => return Poll::Silent,
        }
        let address = |node| Some(book.nodes.get(&node)?.address.as_str());
        let Some(addr) = address(node) else { return Poll::Silent };
        let is_newer = |(id, copy): &(NodeId, Registry)| copy.cluster == book.cluster && *id > node;
        // This call also keeps an empty node from founding a second cluster.
        match message::describe(&self.network, addr, me.and_then(address), CONNECT_TIMEOUT).await {
            Ok(other) if other.member.as_ref().is_none_or(is_newer) => Poll::Emptied,
            Err(Failure::Empty) => Poll::Emptied,
            _ => Poll::Silent,
        }
    }

    async fn survey(&self, registry: &Registry, group: GroupId) -> GroupStatus {
        let connections = self.group(registry, group);
        let ask = async |node| (node, connections.status(node).await.map_err(|it| it.to_string()));
        GroupStatus::of_replies(join_all(registry.nodes_of(group.set()).map(ask)).await)
    }

    async fn shards(&self, view: &Overview, book: &Registry) -> Option<ShardsReport> {
        let leader = view.leader(GroupId::Shardmaster)?.node;
        let shardmaster = self.group(book, GroupId::Shardmaster);
        let result = shardmaster.query_once(leader, Query::Overview.to_bytes()).await.ok()?;
        let QueryResult::Overview(overview) = QueryResult::decode(&result)? else { return None };
        let map = &overview.map;
        Some(ShardsReport {
            latest: map.num,
            joined: map.groups.keys().map(|gid| (*gid, map.shards_of(*gid).count())).collect(),
            draining: overview.draining_groups(),
            lost: map.removed.keys().copied().filter(|gid| map.is_lost(*gid)).collect(),
        })
    }
}

/// The result of polling a node.
#[derive(PartialEq)]
enum Poll {
    Answered(Room),
    /// A node with a newer or empty data directory has answered at its address.
    Emptied,
    Silent,
}

impl Poll {
    fn room(&self) -> Option<Room> {
        if let Self::Answered(room) = self { Some(*room) } else { None }
    }
}

/// Returns what the planner needs to know of a group.
fn report(group: &GroupStatus) -> GroupReport {
    let statuses = || group.nodes.iter().flat_map(|(_, status)| status);
    let replica = |NodeStatus { replica, log, .. }: &NodeStatus| {
        let report = ReplicaReport {
            state: group.state(replica.me),
            disk: replica.consensus.member.as_ref().map(|member| member.disk),
            membership: replica.consensus.membership.clone(),
            bytes: replica.state_bytes,
            available_bytes: log.as_ref().map_or(u64::MAX, |log| log.available_bytes),
            memory: replica.memory,
        };
        (replica.me, report)
    };
    // A deposed leader may not know yet of the changes that others have seen.
    let newest = group.membership();
    let leaders = statuses().map(|status| &status.replica).filter(|it| {
        it.consensus.role == Role::Leader && it.consensus.membership.as_ref() == newest
    });
    let leader = leaders.max_by_key(|it| it.consensus.term).and_then(|it| {
        let membership = it.consensus.membership.clone()?;
        let peers = it.consensus.peers.clone();
        Some(LeaderReport { node: it.me, membership, peers })
    });
    GroupReport { replicas: statuses().map(replica).collect(), leader }
}
