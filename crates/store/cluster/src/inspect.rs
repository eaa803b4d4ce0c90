//! Asks all nodes of a store for their status, and tests each group with a read.
//!
//! [`cluster`] is what `synod status` and the console show. The other functions serve layers that run
//! alone. [`health`] gives the verdict.
//!
//! An inspection waits long for a node only if the verdict depends on it, so that a dead machine delays no
//! report on a group that serves.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use net::{Addr, CallError, ClientError, Identity, Network, deadline_after};
use paxosrsm::{Codec, client::RetryingClient, message::NodeStatus};
use protocol::{ClusterId, Gid, NodeId};
use shardkv::{Query, QueryResult, ShardId, ShardMap};
use tokio::time::{Instant, sleep, timeout};

pub use crate::connections::{RETRY_INTERVAL, ask_node};
use crate::{
    Admin,
    connections::Connections,
    health::{
        self, GroupStatus, Inspection, MemberState, NoReply, Replies, Report, ShardCounts,
        ShardView, count_up,
    },
    registry::{GroupId, Registry},
};

/// The time limit for a reply from a node that may be down.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time after which an inspection asks again whether the read that tests a group can still succeed.
/// It is long enough for an election, and doubles each time.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that a replica gets to learn of the slots that were committed when its inspection began.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a migration may leave a shard unserved before the store counts as not serving.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay between two inspections.
const WAIT_INTERVAL: Duration = Duration::from_millis(200);
/// How often a survey follows a reply to a newer membership.
const MAX_SURVEY_ROUNDS: usize = 4;
/// An arbitrary seed for the retries of the clients.
const SEED: u64 = 1;

/// How long an inspection waits.
#[derive(Clone, Copy)]
struct Limits {
    /// The time limit of each step, such as the read that tests a group.
    step: Duration,
    /// The time until which it waits for silent nodes. All steps share that time, so that the waits for
    /// the same dead machines do not add up.
    silent_until: Instant,
}

impl Limits {
    fn new(time_limit: Duration) -> Self {
        Self { step: time_limit, silent_until: deadline_after(time_limit) }
    }
}

/// Inspects the cluster that any of `addrs` belongs to. If none answers, it is not serving. If
/// `cluster` is given, the nodes of other clusters do not count. `time_limit` applies to each step.
pub async fn cluster(
    network: &Arc<dyn Network>,
    addrs: &[Addr],
    cluster: Option<ClusterId>,
    time_limit: Duration,
) -> Report {
    let mut admin = match Admin::connect_to(network, addrs, cluster, time_limit).await {
        Ok(admin) => admin,
        Err(error) => return Report::unreachable(error),
    };
    let view = admin.overview().await;
    let registry = &view.registry;
    let connections = &Connections::new(network, &Identity::client_of(registry.cluster));
    let store = connections.store(registry);
    let limits = Limits::new(time_limit);

    let inspect = |id: GroupId, query| {
        inspect_group(id.gid(), connections.group(registry, id), query, limits)
    };
    // The groups of shards are inspected after the shardmaster, but their connections open meanwhile.
    let connect = async |gid: &Gid| {
        let group = connections.group(registry, GroupId::Shards(*gid));
        ask_replicas(&group, group.servers(), limits).await
    };
    let up: Vec<_> = registry.nodes.keys().copied().filter(|node| view.is_up(*node)).collect();
    let (sharded, (registry_group, _), (locks, lock_reply), remarks, _) = tokio::join!(
        inspect_sharded(&store, limits),
        inspect(GroupId::Registry, Bytes::new()),
        inspect(GroupId::Locks, lock_query()),
        join_all(up.into_iter().map(|node| connections.remarks(registry, node))),
        join_all(registry.sets.keys().map(connect)),
    );
    let store_level = health::of_sharded(&sharded.groups, sharded.counts).level;

    // The shardmaster does not know a group that has yet to join, and may be down.
    let mut shard_view = sharded.shards;
    let mut groups: BTreeMap<_, _> =
        sharded.groups.into_iter().map(|group| (group_id(group.gid), group)).collect();
    let others =
        registry.sets.keys().map(|gid| group_id(*gid)).filter(|id| !groups.contains_key(id));
    let others = join_all(others.map(|id| inspect(id, Query::Overview.to_bytes()))).await;
    for (group, result) in others {
        if let Some(QueryResult::Overview(own)) = result.as_ref().and_then(Codec::decode) {
            shard_view.keys.insert(group.gid, count_keys(&own));
        }
        groups.insert(group_id(group.gid), group);
    }
    groups.insert(GroupId::Registry, registry_group);
    groups.insert(GroupId::Locks, locks);

    let grace_period = async {
        lock_reply.as_ref()?;
        ask_grace_period(connections.group(registry, GroupId::Locks), time_limit).await
    };
    let (lock_grace_period, unreached, oldest, ()) = tokio::join!(
        grace_period,
        connections.unreached(&view),
        connections.oldest_prepared(&view),
        test_links(connections, registry, &mut groups),
    );
    let stuck_transactions = health::stuck_transactions(&view, &shard_view.owners, &oldest);
    let inspection = Inspection {
        view,
        groups,
        shards: sharded.counts,
        shard_view,
        store_level,
        unreached,
        stuck_transactions,
        lock_grace_period,
    };
    let mut report = inspection.judge();
    report.findings.extend(remarks.concat());
    report
}

/// Returns for how long a recovered lock service still grants no lock.
async fn ask_grace_period(
    locks: paxosrsm::client::Connections<()>,
    time_limit: Duration,
) -> Option<Duration> {
    let query = lockmgr::internals::Query::GracePeriod.to_bytes();
    let reply = RetryingClient::new(locks, 0).query(query, time_limit).await.ok()?;
    match Codec::decode(&reply)? {
        lockmgr::internals::LockServiceReply::GracePeriod(left) if !left.is_zero() => Some(left),
        _ => None,
    }
}

/// Asks the nodes of each set that have replied which of each other they reach, and notes that in the
/// set's `groups`.
async fn test_links(
    connections: &Connections,
    registry: &Registry,
    groups: &mut BTreeMap<GroupId, GroupStatus>,
) {
    let mut sets = BTreeMap::<Gid, BTreeSet<NodeId>>::new();
    for (id, group) in groups.iter() {
        sets.entry(id.set()).or_default().extend(group.statuses().map(|status| status.replica.me));
    }

    let links = join_all(sets.values().map(|nodes| connections.links(registry, nodes))).await;
    let links: BTreeMap<_, _> = sets.into_keys().zip(links).collect();
    for (id, group) in groups {
        group.links = Some(links[&id.set()].clone());
    }
}

/// Inspects a shardmaster and its groups. `time_limit` applies to each step.
pub async fn sharded(store: &shardkv::Connections, time_limit: Duration) -> Report {
    let ShardedStatus { groups, counts, shards } =
        inspect_sharded(store, Limits::new(time_limit)).await;
    let report = Report::new(health::of_sharded(&groups, counts));

    let with_ids = groups.iter().map(|group| (group_id(group.gid), group));
    let findings = health::describe_working_keys(with_ids, &shards).into_iter().collect();
    let groups = groups.into_iter().map(|group| (Some(group_id(group.gid)), group)).collect();
    Report { findings, groups, shards: Some(shards), ..report }
}

/// Inspects a service that consists of one group. `query` is the read that tests it.
pub async fn single_group<M>(
    connections: paxosrsm::client::Connections<M>,
    query: Bytes,
    time_limit: Duration,
) -> Report {
    let (group, _) = inspect_group(Gid::NONE, connections, query, Limits::new(time_limit)).await;
    let report = match group.nodes.first() {
        Some((_, Err(reason))) if count_up(&group.nodes) == 0 => {
            let addrs = net::NodeAddrs(group.addrs.clone());
            Report::unreachable(format!("cannot reach {addrs} ({reason}): is it running?"))
        }
        _ => Report::new(group.health()),
    };
    Report { groups: vec![(None, group)], ..report }
}

/// Returns the read that tests a lock service.
#[must_use]
pub fn lock_query() -> Bytes {
    lockmgr::internals::Query::Inspect("status".into()).to_bytes()
}

fn group_id(gid: Gid) -> GroupId {
    if gid.is_some() { GroupId::Shards(gid) } else { GroupId::Shardmaster }
}

/// Asks a group's replicas for their status. If they seem to serve, tests that with a linearizable
/// `query`, and also returns its result.
async fn inspect_group<M>(
    gid: Gid,
    connections: paxosrsm::client::Connections<M>,
    query: Bytes,
    limits: Limits,
) -> (GroupStatus, Option<Bytes>) {
    let connections = connections.untyped();
    let given = connections.servers().to_vec();
    let mut group = survey(&connections, &given, limits).await;

    let mut client = RetryingClient::new(connections.clone(), SEED);
    let mut time_left = limits.step;
    let mut read_timeout = READ_TIMEOUT;
    let mut result = None;
    while result.is_none() && !time_left.is_zero() && group.has_working_leader() {
        result = client.query(query.clone(), read_timeout.min(time_left)).await.ok();
        time_left = time_left.saturating_sub(read_timeout);
        read_timeout = read_timeout.saturating_mul(2);

        // The replies may have named a dead leader, which the others have replaced during the read.
        if result.is_none() || health::check_quorum(&group.nodes).is_err() {
            group = survey(&connections, &given, limits).await;
        }
    }

    group.gid = gid;
    group.can_read = result.is_some();
    if group.can_read {
        wait_for_committed(&connections, &mut group).await;
    }
    (group, result)
}

/// Requires the replicas to have all slots that any of them has reported as committed. Asks again those
/// that lack only the latest, for up to [`CATCH_UP_TIMEOUT`].
async fn wait_for_committed(
    connections: &paxosrsm::client::Connections<()>,
    group: &mut GroupStatus,
) {
    let nodes = group.nodes.iter().map(|(node, _)| *node);
    let mut waiting: Vec<_> = nodes.filter(|node| group.state(*node).is_up()).collect();
    group.committed_before = group.committed();

    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        waiting.retain(|node| group.state(*node) == MemberState::Behind);
        if waiting.is_empty() || Instant::now() >= deadline {
            return;
        }

        sleep(RETRY_INTERVAL).await;
        let statuses = join_all(waiting.iter().map(|node| connections.status(*node))).await;
        for status in statuses.into_iter().flatten() {
            if let Some((_, reply)) =
                group.nodes.iter_mut().find(|(id, _)| *id == status.replica.me)
            {
                *reply = Ok(status);
            }
        }
    }
}

/// Asks the `given` nodes for their status, and then the other members that they name. The result
/// leaves out the given nodes that neither reply nor are members.
async fn survey(
    connections: &paxosrsm::client::Connections<()>,
    given: &[NodeId],
    limits: Limits,
) -> GroupStatus {
    let given_addrs: Vec<_> =
        given.iter().filter_map(|node| Some((*node, connections.addr(*node)?))).collect();
    let mut group = GroupStatus::of_replies(ask_replicas(connections, given, limits).await);

    // Each new reply may show a newer membership, with further members.
    for _ in 0..MAX_SURVEY_ROUNDS {
        let replies = ask_other_members(connections, &group, limits).await;
        if replies.is_empty() {
            break;
        }
        group.nodes.retain(|(node, _)| replies.iter().all(|(other, _)| other != node));
        group.nodes.extend(replies);
    }

    if let Some(membership) = group.membership().cloned() {
        group.nodes.retain(|(node, reply)| reply.is_ok() || membership.member(*node).is_some());
    }
    group.nodes.sort_by_key(|(node, _)| *node);
    group.addrs = group
        .nodes
        .iter()
        .filter_map(|(node, _)| Some((*node, connections.addr(*node)?)))
        .collect();

    // A node that is at neither address may be starting at the given one, so try that again next time.
    for (node, addr) in given_addrs {
        if group.nodes.iter().any(|(other, reply)| *other == node && reply.is_err()) {
            connections.set_addr(node, addr);
        }
    }
    group
}

/// Asks the members of `group` that have not been asked, or have not replied at another address than
/// the membership has.
async fn ask_other_members(
    connections: &paxosrsm::client::Connections<()>,
    group: &GroupStatus,
    limits: Limits,
) -> Replies<NodeStatus> {
    let Some(membership) = group.membership() else { return Vec::new() };

    let mut calls = Vec::new();
    for (node, member) in membership.members() {
        let addr = Addr::from(member.address.as_str());
        // A given address that works wins: the node may have moved without telling the group yet.
        let should_ask = match group.nodes.iter().find(|(other, _)| *other == node) {
            None => true,
            Some((_, Ok(_))) => false,
            Some((_, Err(_))) => connections.addr(node).as_ref() != Some(&addr),
        };
        if should_ask {
            calls.push(async move {
                connections.set_addr(node, addr);
                if is_needed(group, node) {
                    (node, ask_patiently(connections, node, limits).await)
                } else {
                    (node, connections.status(node).await.map_err(NoReply::from))
                }
            });
        }
    }
    join_all(calls).await
}

/// What was observed of a shardmaster and its groups.
struct ShardedStatus {
    /// The shardmaster, and then the groups.
    groups: Vec<GroupStatus>,
    counts: ShardCounts,
    shards: ShardView,
}

/// Inspects a sharded store. Every migration leaves a shard unserved briefly, so the inspection is
/// repeated until each shard was seen to be served, or until [`HANDOVER_TIMEOUT`].
async fn inspect_sharded(store: &shardkv::Connections, limits: Limits) -> ShardedStatus {
    let mut served = BTreeSet::new();
    let mut status = inspect_groups(store, &mut served, limits).await;

    let deadline = Instant::now() + limits.step.min(HANDOVER_TIMEOUT);
    while status.counts.unserved > 0
        && health::of_sharded(&status.groups, status.counts).is_serving()
    {
        if Instant::now() >= deadline {
            status.counts.stuck = status.counts.unserved;
            break;
        }
        sleep(WAIT_INTERVAL).await;
        status = inspect_groups(store, &mut served, limits).await;
    }
    status
}

/// Inspects the shardmaster and each group once, and adds the shards that they serve to `served`.
async fn inspect_groups(
    store: &shardkv::Connections,
    served: &mut BTreeSet<ShardId>,
    limits: Limits,
) -> ShardedStatus {
    let query = shardmaster::Query::Overview.to_bytes();
    let (master, result) = inspect_group(Gid::NONE, store.master().clone(), query, limits).await;
    let mut status = ShardedStatus {
        groups: vec![master],
        counts: ShardCounts::default(),
        shards: ShardView::default(),
    };

    // A replica of a shardmaster that serves no reads may still know where the groups are.
    let overview = match result.as_ref().and_then(Codec::decode) {
        Some(shardmaster::QueryResult::Overview(overview)) => Some(overview),
        _ => None,
    };
    let map = match &overview {
        Some(overview) => Some(overview.map.clone()),
        None => shardmaster::Client::new(store.master().clone(), SEED).newest_known_map().await,
    };
    let Some(map) = &map else { return status };

    status.shards.owners = map.assignments.iter().map(|assignment| assignment.gid).collect();
    if let Some(overview) = &overview {
        status.shards.moving = moving_shards(overview);
        status.counts.moving = Some(status.shards.moving.len());
    }

    let draining = overview.iter().flat_map(|overview| overview.draining_groups());
    let gids = map.groups.keys().copied().chain(draining);
    let query = Query::Overview.to_bytes();
    let inspect = async |gid| {
        let connections = store.group(gid, map);
        let (mut group, result) =
            inspect_group(gid, connections.clone(), query.clone(), limits).await;
        let is_closed = if group.can_read { is_closed(connections, limits).await } else { None };
        // A group that does not say whether it is closed may refuse all its clients.
        group.can_read = is_closed.is_some();
        (group, result, is_closed == Some(true))
    };
    for (group, result, is_closed) in join_all(gids.map(inspect)).await {
        if let Some(QueryResult::Overview(own)) = result.as_ref().and_then(Codec::decode) {
            served.extend(own.serving.iter().map(|(shard, _)| *shard));
            status.count_shards(map, &group, &own);
            if is_closed {
                status.counts.closed += own.serving.len();
            }
            if overview.as_ref().is_some_and(|overview| has_lost_data(overview, group.gid, &own)) {
                status.counts.lost += map.shards_of(group.gid).count();
            }
        }
        status.groups.push(group);
    }

    status.counts.unassigned = map.shards_of(Gid::NONE).count();
    status.counts.unserved = map.shards().filter(|(shard, _)| !served.contains(shard)).count();
    status
}

/// Returns whether a restore has closed a group, or `None` if the group does not answer. It tries a read of
/// no keys, which every release knows.
async fn is_closed(
    group: paxosrsm::client::Connections<shardkv::Group>,
    limits: Limits,
) -> Option<bool> {
    let mut client = RetryingClient::new(group, SEED);
    let layer = client.query(Query::TopLayer.to_bytes(), limits.step).await.ok()?;
    if QueryResult::decode(&layer) != Some(QueryResult::TopLayer(datastore::LAYER)) {
        return Some(false);
    }

    match client.query(txn2pc::Query::Read(Vec::new()).to_bytes(), limits.step).await {
        Ok(_) => Some(false),
        Err(ClientError::Unavailable(_)) => Some(true),
        Err(_) => None,
    }
}

impl ShardedStatus {
    /// Notes what `group` has said of its shards in `own`.
    fn count_shards(&mut self, map: &ShardMap, group: &GroupStatus, own: &shardkv::GroupOverview) {
        self.shards.keys.insert(group.gid, count_keys(own));

        let serving: BTreeSet<_> = own.serving.iter().map(|(shard, _)| *shard).collect();
        let is_full = group.has_full_node();
        for shard in map.shards_of(group.gid) {
            if serving.contains(&shard) {
                // The shard has arrived, although the shardmaster may not know that yet.
                self.shards.moving.remove(&shard);
            } else if is_full {
                self.counts.without_space += 1;
                self.counts.example_without_space.get_or_insert(shard);
            }
        }
    }
}

fn count_keys(own: &shardkv::GroupOverview) -> u64 {
    own.serving.iter().map(|(_, keys)| keys).sum()
}

/// Returns whether the group `gid` once reported its join as installed, but in `own` no longer knows
/// of the join.
fn has_lost_data(master: &shardmaster::Overview, gid: Gid, own: &shardkv::GroupOverview) -> bool {
    let Some(info) = master.map.groups.get(&gid) else { return false };
    has_installed(master, gid, info.joined_at) && own.config < info.joined_at
}

/// Returns whether the group `gid` has told the shardmaster that it has installed `config`.
fn has_installed(master: &shardmaster::Overview, gid: Gid, config: shardkv::ConfigNum) -> bool {
    master.installed.get(&gid).is_some_and(|installed| *installed >= config)
}

/// Returns the shards whose new owner has not installed the configuration that assigned them, each
/// with its previous owner.
fn moving_shards(master: &shardmaster::Overview) -> BTreeMap<ShardId, Gid> {
    let mut moving = BTreeMap::new();
    for (shard, assignment) in master.map.shards() {
        let has_moved = assignment.previous_owner.is_some();
        if has_moved && !has_installed(master, assignment.gid, assignment.since) {
            moving.insert(shard, assignment.previous_owner);
        }
    }
    moving
}

/// Asks each replica of a group for its status.
pub async fn replica_statuses<M>(
    group: &paxosrsm::client::Connections<M>,
    time_limit: Duration,
) -> Replies<NodeStatus> {
    ask_replicas(&group.clone().untyped(), group.servers(), Limits::new(time_limit)).await
}

/// Asks `nodes` for their status, and then waits for the silent ones that the verdict needs.
async fn ask_replicas(
    connections: &paxosrsm::client::Connections<()>,
    nodes: &[NodeId],
    limits: Limits,
) -> Replies<NodeStatus> {
    let ask = async |&node: &NodeId| {
        let reply = timeout(limits.step, connections.status(node)).await;
        (node, reply.unwrap_or(Err(CallError::TimedOut)).map_err(NoReply::from))
    };
    let first = GroupStatus::of_replies(join_all(nodes.iter().map(ask)).await);

    if count_up(&first.nodes) == nodes.len() {
        return first.nodes;
    }

    let wait = async |(node, reply): &(NodeId, Result<NodeStatus, NoReply>)| {
        if reply.is_ok() || !is_needed(&first, *node) || Instant::now() >= limits.silent_until {
            return (*node, reply.clone());
        }
        tokio::select! {
            biased;
            late_reply = ask_patiently(connections, *node, limits) => (*node, late_reply),
            () = wait_until_unneeded(connections, &first.nodes, *node) => (*node, reply.clone()),
        }
    };
    let replies = join_all(first.nodes.iter().map(wait)).await;

    // The others may have noticed meanwhile that a silent node has failed.
    renew(connections, &replies).await
}

/// Asks the nodes again that have replied. A node that now fails to reply keeps its earlier status.
async fn renew(
    connections: &paxosrsm::client::Connections<()>,
    replies: &Replies<NodeStatus>,
) -> Replies<NodeStatus> {
    let ask = async |(node, reply): &(NodeId, Result<NodeStatus, NoReply>)| match reply {
        Ok(earlier) => {
            (*node, Ok(connections.status(*node).await.unwrap_or_else(|_| earlier.clone())))
        }
        Err(error) => (*node, Err(error.clone())),
    };
    join_all(replies.iter().map(ask)).await
}

/// Returns once the nodes that have replied show that the verdict no longer depends on `node`.
async fn wait_until_unneeded(
    connections: &paxosrsm::client::Connections<()>,
    replies: &Replies<NodeStatus>,
    node: NodeId,
) {
    while is_needed(&GroupStatus::of_replies(renew(connections, replies).await), node) {
        sleep(WAIT_INTERVAL).await;
    }
}

/// Returns whether the verdict on `group` depends on the reply of `node`. It does if too few others have
/// replied, or if the group is in contact with that node, which may then only be far away.
fn is_needed(group: &GroupStatus, node: NodeId) -> bool {
    !group.has_majority_replied() || group.may_hear(node)
}

/// Asks `node` for its status, for as long as the inspection waits for silent nodes.
async fn ask_patiently(
    connections: &paxosrsm::client::Connections<()>,
    node: NodeId,
    limits: Limits,
) -> Result<NodeStatus, NoReply> {
    let time_left = limits.silent_until.saturating_duration_since(Instant::now());
    let time_limit = time_left.max(PROBE_TIMEOUT.min(limits.step));
    let connections = connections.clone().with_min_timeout(time_limit);
    ask_node(time_limit, || connections.status(node)).await
}

/// Asks a group for its configuration and the shards that it serves.
pub async fn group_overview(
    group: paxosrsm::client::Connections<shardkv::Group>,
    timeout: Duration,
) -> Option<shardkv::GroupOverview> {
    let mut client = RetryingClient::new(group, SEED);
    let result = client.query(Query::Overview.to_bytes(), timeout).await.ok()?;
    match QueryResult::decode(&result)? {
        QueryResult::Overview(overview) => Some(overview),
        _ => None,
    }
}
