//! Connections to all nodes and replicas of a cluster, and the calls that fill an [`Overview`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::{join, join_all, select_ok};
use net::{Addr, CallError, Identity, Network, PeerTransport, Peers, limits::FIRST_CALL_TIMEOUT};
use parking_lot::{Mutex, MutexGuard};
use paxosrsm::{Client, Codec, Service, message::ReplicaStatus, sessions::Sessions};
use protocol::{Gid, NodeId, Time};
use shardmaster::{Query, QueryResult, ShardMaster};
use tokio::time::{Instant, sleep, timeout};
use txn2pc::TxnHandle;

use crate::{
    health::{Activity, GroupStatus, NoReply, OldestPrepared},
    message::{self, CALL_TIMEOUT, CHANGE_TIMEOUT, Failure, Reply, Request},
    overview::{Contacts, GroupReport, Overview, ShardsReport},
    registry::{Command, FIRST_SET, GroupId, Refusal, Registry},
    room::Room,
    tolerance::Links,
};

/// The delay before retrying a node that may still be starting.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The payload of the call that tests a link. It does not fit into one packet, not even a jumbo frame of
/// 9,000 bytes. A link that drops large packets passes heartbeats, but no writes.
static PADDING: [u8; 10 * 1024] = [0; _];

/// Calls a node until it answers or refuses, or until `time_limit`. A call that has timed out is
/// repeated, because it may have spent its time on opening the connection.
pub async fn ask_node<T, F: Future<Output = Result<T, CallError>>>(
    time_limit: Duration,
    call: impl Fn() -> F,
) -> Result<T, NoReply> {
    let mut last_error = CallError::TimedOut;
    let attempts = async {
        loop {
            match call().await {
                Err(error @ (CallError::TimedOut | CallError::ConnectionLost)) => {
                    last_error = error;
                }
                Err(error) if error.is_connect_timeout() => last_error = error,
                result => return result,
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    let result = timeout(time_limit, attempts).await;
    Ok(result.unwrap_or(Err(last_error))?)
}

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
        self.group_at(group, &addrs_of(registry, group.set()))
    }

    /// Like [`group`](Self::group), for the replicas at `addrs`.
    pub(crate) fn group_at(
        &self,
        group: GroupId,
        addrs: &BTreeMap<NodeId, Addr>,
    ) -> paxosrsm::client::Connections<()> {
        let gid = group.gid();
        match group {
            GroupId::Shards(_) => self.groups.to_group(gid, addrs).untyped(),
            GroupId::Registry => self.registry.to_group(gid, addrs).untyped(),
            GroupId::Shardmaster => self.shardmaster.to_group(gid, addrs).untyped(),
            GroupId::Locks => self.locks.to_group(gid, addrs).untyped(),
        }
    }

    /// Returns the same connections as those of a sharded store.
    pub(crate) fn store(&self, registry: &Registry) -> shardkv::Connections {
        let master = self.shardmaster.to_group(Gid::NONE, &addrs_of(registry, FIRST_SET));
        shardkv::Connections::from_parts(self.groups.clone(), master)
    }

    /// Makes one call to the service of `node` itself.
    pub(crate) async fn call(
        &self,
        registry: &Registry,
        node: NodeId,
        request: Request,
    ) -> Result<Reply, CallError> {
        let entry = registry.nodes.get(&node).ok_or(CallError::NotConnected(None))?;
        self.call_at(node, entry.address.as_str().into(), request).await
    }

    /// Like [`call`](Self::call), for the node at `addr`.
    pub(crate) async fn call_at(
        &self,
        node: NodeId,
        addr: Addr,
        request: Request,
    ) -> Result<Reply, CallError> {
        self.nodes.set_addr(node, addr);
        self.nodes.call(node, request).await
    }

    /// Returns whether a large message reaches `node` over a new connection. An open one would prove too
    /// little, because a firewall may let it go on while it blocks all new ones.
    pub(crate) async fn test_link(&self, registry: &Registry, node: NodeId) -> bool {
        let Some(entry) = registry.nodes.get(&node) else { return false };
        let addrs = BTreeMap::from([(node, entry.address.as_str().into())]);
        let peers = message::connect(&self.network, Identity::client_of(registry.cluster), addrs);
        let call = || peers.call(node, Request::Padded(PADDING.as_slice().into()));
        ask_node(FIRST_CALL_TIMEOUT, call).await.is_ok()
    }

    /// Asks each of `nodes`, which are of one set, which of the others it reaches.
    pub(crate) async fn links(&self, registry: &Registry, nodes: &BTreeSet<NodeId>) -> Links {
        let ask = async |&node: &NodeId| {
            let call = || self.call(registry, node, Request::Reach(nodes.clone()));
            match ask_node(2 * FIRST_CALL_TIMEOUT, call).await {
                Ok(Reply::Reached(reached)) => Some((node, reached)),
                _ => None,
            }
        };
        Links(join_all(nodes.iter().map(ask)).await.into_iter().flatten().collect())
    }

    /// Returns the remarks of `node` as sentences, or none if it does not answer.
    pub(crate) async fn remarks(&self, registry: &Registry, node: NodeId) -> Vec<String> {
        let call = || self.call(registry, node, Request::Remarks);
        let Ok(Reply::Remarks(remarks)) = ask_node(FIRST_CALL_TIMEOUT, call).await else {
            return Vec::new();
        };
        remarks.iter().map(|remark| format!("node {} {remark}", node.0)).collect()
    }

    /// Asks the leader of each group of shards which other groups it cannot reach. The result has the
    /// groups whose leader has answered.
    pub(crate) async fn unreached(&self, view: &Overview) -> BTreeMap<Gid, BTreeSet<GroupId>> {
        let ask = async |&gid: &Gid| {
            let leader = view.leader(GroupId::Shards(gid))?.node;
            match self.call(&view.registry, leader, Request::Unreached).await {
                Ok(Reply::Unreached(groups)) => Some((gid, groups)),
                _ => None,
            }
        };
        join_all(view.registry.sets.keys().map(ask)).await.into_iter().flatten().collect()
    }

    /// Returns the oldest prepared transaction of each group whose leader reports one, with its age.
    pub(crate) async fn oldest_prepared(&self, view: &Overview) -> Vec<OldestPrepared> {
        let ask = async |&gid: &Gid| {
            let group = GroupId::Shards(gid);
            let query = txn2pc::Query::OldestPrepared.to_bytes();
            let leader = view.leader(group)?.node;
            let result = self.group(&view.registry, group).query_once(leader, query).await.ok()?;
            match Codec::decode(&result)? {
                txn2pc::QueryResult::OldestPrepared(Some(oldest)) => {
                    let txn = TxnHandle { id: oldest.id, participants: oldest.participants };
                    Some(OldestPrepared { gid, txn, age: oldest.age })
                }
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
        if let Some(node) = node {
            addrs.retain(|other, _| *other == node);
        }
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
        let read = |node| {
            // The connections are new.
            let mut client = self.registry_client(known, Some(node));
            client.timeout = 2 * FIRST_CALL_TIMEOUT;
            Box::pin(async move { client.query(()).await })
        };
        let reads: Vec<_> = known.nodes_of(FIRST_SET).map(read).collect();
        // `select_ok` panics if it gets no future.
        if reads.is_empty() {
            return None;
        }
        let (registry, _) = select_ok(reads).await.ok()?;
        Some(registry)
    }

    /// Submits a command. It may have been applied after `None`, and after [`Refusal::Outdated`].
    pub(crate) async fn submit(
        &self,
        known: &Registry,
        node: Option<NodeId>,
        command: &Command,
    ) -> Option<Result<(), Refusal>> {
        let mut client = self.registry_client(known, node);
        client.timeout = CHANGE_TIMEOUT;

        // Slow disks delay a command, but no read. So a read shows whether the wait is worthwhile.
        let loss_of_majority = async {
            loop {
                sleep(CALL_TIMEOUT).await;
                if self.read(known, node).await.is_none() {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            response = client.submit(command.clone()) => Some(response.ok()?.0),
            () = loss_of_majority => None,
        }
    }

    /// Asks every node and replica once, at the addresses of `book`. If the caller is a node, this also
    /// spreads `registry`.
    pub(crate) async fn observe(
        &self,
        registry: &Registry,
        book: &Registry,
        contacts: &mut Contacts,
    ) -> Overview {
        let nodes = registry.nodes.keys().copied();
        let ids: Vec<_> = registry.sets.keys().copied().flat_map(GroupId::of_set).collect();
        let polls = join_all(nodes.clone().map(|node| self.poll(registry, book, node)));
        let surveys = join_all(ids.iter().map(|group| self.survey(book, *group)));
        let (polls, surveys) = join(polls, surveys).await;
        let polls: BTreeMap<_, _> = nodes.zip(polls).collect();
        let groups: BTreeMap<_, _> = ids.into_iter().zip(surveys).collect();

        let round: BTreeMap<_, _> = polls
            .iter()
            .map(|(&node, poll)| (node, activity(registry, &groups, node, poll)))
            .collect();

        // The downtime of a node counts anew while its set has no majority.
        for (gid, set) in &registry.sets {
            let working = set.nodes.iter().filter(|node| round[node] != Activity::Failing).count();
            let has_leader = groups[&GroupId::Shards(*gid)].leader_status().is_some();
            if 2 * working <= set.nodes.len() && !has_leader {
                for node in &set.nodes {
                    contacts.excuse(*node);
                }
            }
        }

        // If no node answers, the refusals may come from a firewall, or from the caller's own machine.
        let has_reached_any = polls.values().any(|poll| poll.room().is_some());
        let is_stopped = |node: &NodeId| has_reached_any && polls[node] == Poll::PortClosed;

        let mut view = Overview {
            registry: registry.clone(),
            stopped: polls.keys().copied().filter(is_stopped).collect(),
            contacts: contacts.update(Time::ZERO.plus(self.created_at.elapsed()), &round),
            emptied: polls.keys().copied().filter(|node| polls[node] == Poll::Emptied).collect(),
            groups: groups.iter().map(|(id, group)| (*id, GroupReport::of(group))).collect(),
            rooms: polls.iter().filter_map(|(node, poll)| Some((*node, poll.room()?))).collect(),
            ..Overview::default()
        };
        view.shards = self.shards(&view, book).await;
        view
    }

    /// Like [`observe`](Self::observe), for a client. Its connections are new, so it asks again for up to
    /// `patience` while a node is silent.
    pub(crate) async fn observe_patiently(
        &self,
        registry: &Registry,
        patience: Duration,
    ) -> Overview {
        let start = Instant::now();
        loop {
            let view = self.observe(registry, registry, &mut Contacts::default()).await;
            let may_answer = |node: &NodeId| {
                let Some((_, error)) = self.nodes.peer(*node) else { return false };
                let has_failed = error.is_some_and(|error| !error.is_timeout());
                view.is_silent(*node) && !has_failed
            };
            if !registry.nodes.keys().any(may_answer) || start.elapsed() >= patience {
                return view;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn versions(&self) -> MutexGuard<'_, BTreeMap<NodeId, u64>> {
        self.versions.lock()
    }

    /// Asks whether `node` is up. If the caller is a node, also sends `registry` to a node that lacks it.
    async fn poll(&self, registry: &Registry, book: &Registry, node: NodeId) -> Poll {
        let me = self.nodes.identity().node();
        let is_behind =
            self.versions().get(&node).is_none_or(|version| *version < registry.version);
        let news = if is_behind && me.is_some() { Some(registry.clone()) } else { None };
        match self.call(book, node, Request::Poll(news)).await {
            Ok(Reply::Polled { registry_version, room }) => {
                self.versions().insert(node, registry_version);
                return Poll::Answered(room);
            }
            Err(error) if error.is_port_closed() => return Poll::PortClosed,
            Err(error @ CallError::NotConnected(_)) if !error.is_connect_timeout() => {}
            _ => return Poll::Silent,
        }

        // The connection has failed without a timeout, so another node may be at the address.
        let address = |node| Some(book.nodes.get(&node)?.address.as_str());
        let Some(addr) = address(node) else { return Poll::Silent };
        let is_newer = |(id, copy): &(NodeId, Registry)| copy.cluster == book.cluster && *id > node;
        // This call also keeps an empty node from founding a second cluster.
        let from = me.and_then(address);
        match message::describe(&self.network, addr, from, FIRST_CALL_TIMEOUT).await {
            Ok(other) if other.member.as_ref().is_none_or(is_newer) => Poll::Emptied,
            Err(Failure::Empty) => Poll::Emptied,
            _ => Poll::Silent,
        }
    }

    /// Asks each node of the set that holds `group` for the status of its replica.
    async fn survey(&self, registry: &Registry, group: GroupId) -> GroupStatus {
        let connections = self.group(registry, group);
        let ask = async |node| (node, connections.status(node).await.map_err(NoReply::from));
        GroupStatus::of_replies(join_all(registry.nodes_of(group.set()).map(ask)).await)
    }

    /// Asks the shardmaster's leader for the groups of its latest configuration.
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
    /// Its machine has answered that nothing listens at its address.
    PortClosed,
    Silent,
}

impl Poll {
    fn room(&self) -> Option<Room> {
        if let Self::Answered(room) = self { Some(*room) } else { None }
    }
}

/// Judges a node that stays in a set by its worst replica, and a spare or a leaving node by its `poll`.
///
/// The poll says too little of a node that has replicas: a node in a crash loop answers while it reads
/// its logs, and one with a hung disk always does.
fn activity(
    registry: &Registry,
    groups: &BTreeMap<GroupId, GroupStatus>,
    node: NodeId,
    poll: &Poll,
) -> Activity {
    match registry.set_of(node) {
        Some(gid) if registry.is_staying(node) => GroupId::of_set(gid)
            .map(|group| groups[&group].activity(node))
            .fold(Activity::Current, Ord::min),
        _ if matches!(poll, Poll::Answered(_)) => Activity::Current,
        _ => Activity::Failing,
    }
}
