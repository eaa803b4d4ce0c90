//! Asks all nodes of a store for their status, and tests each group with a read.
//!
//! [`cluster`] is what `synod status` and the console show. The other functions serve layers that run
//! alone. Each `time_limit` applies to one step of an inspection, and [`health`] gives the verdict.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use net::{Addr, CallError, Identity, Network};
use paxosrsm::{Codec, client::RetryingClient, message::NodeStatus};
use protocol::{ClusterId, Gid, NodeId};
use shardkv::{Query, QueryResult, ShardId};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    Admin,
    connections::{Connections, addrs_of},
    health::{
        self, GroupStatus, Health, Replies, Report, ShardCounts, ShardView, check_quorum, count_up,
    },
    message::SLOW_CONNECT_TIMEOUT,
    registry::{FIRST_SET, GroupId},
};

/// The delay before retrying a node that may still be starting.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit for a reply from a node that may be down.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for the read that tests a group. It is long enough for an election.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a migration may leave a shard unserved before the store counts as not serving.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay between two inspections.
const WAIT_INTERVAL: Duration = Duration::from_millis(200);
/// How often a survey follows a reply to a newer membership.
const MAX_SURVEY_ROUNDS: usize = 4;
/// An arbitrary seed for the retries of the clients.
const SEED: u64 = 1;

/// Inspects the cluster that any of `addrs` belongs to. If none answers, it is not serving. If
/// `cluster` is given, the nodes of other clusters do not count.
pub async fn cluster(
    network: &Arc<dyn Network>,
    addrs: &[Addr],
    cluster: Option<ClusterId>,
    time_limit: Duration,
) -> Report {
    let view = match Admin::connect_to(network, addrs, cluster, time_limit).await {
        Ok(mut admin) => admin.overview().await,
        Err(error) => return Report::unreachable(error),
    };
    let registry = &view.registry;
    let identity = Identity::client_of(view.registry.cluster);
    let connections = Connections::new(network, &identity);
    let inspect = |id: GroupId, query| {
        inspect_group(id.gid(), connections.group(registry, id), query, time_limit)
    };
    let master = addrs_of(registry, FIRST_SET);
    let store = shardkv::Connections::with_identity(Arc::clone(network), identity, master, SEED);
    let up: Vec<_> = registry.nodes.keys().copied().filter(|node| view.is_up(*node)).collect();
    let (sharded, (registry_group, _), (locks, _), remarks, unreached, oldest) = tokio::join!(
        inspect_sharded(&store, time_limit),
        inspect(GroupId::Registry, Bytes::new()),
        inspect(GroupId::Locks, lock_query()),
        join_all(up.into_iter().map(|node| connections.remarks(registry, node))),
        connections.unreached(&view),
        connections.oldest_prepared(&view),
    );
    let (sharded, counts, shards) = sharded;
    let Health(store_level, _) = health::of_sharded(&sharded, counts);
    let mut groups: BTreeMap<_, _> = sharded.into_iter().map(|it| (group_id(it.gid), it)).collect();
    // The shardmaster does not know a group that has yet to join, and may be down.
    let others =
        registry.sets.keys().map(|gid| group_id(*gid)).filter(|id| !groups.contains_key(id));
    let others = join_all(others.map(|id| inspect(id, Query::Overview.to_bytes()))).await;
    groups.extend(others.into_iter().map(|(group, _)| (group_id(group.gid), group)));
    groups.extend([(GroupId::Registry, registry_group), (GroupId::Locks, locks)]);
    let stuck = health::stuck_transactions(&view, &shards.owners, &oldest);
    let mut report = health::of_cluster(view, groups, counts, store_level, &unreached, stuck);
    report.findings.extend(remarks.concat());
    Report { shards: Some(shards), ..report }
}

/// Inspects a shardmaster and its groups.
pub async fn sharded(store: &shardkv::Connections, time_limit: Duration) -> Report {
    let (groups, counts, shards) = inspect_sharded(store, time_limit).await;
    let report = Report::new(health::of_sharded(&groups, counts));
    let groups = groups.into_iter().map(|group| (Some(group_id(group.gid)), group)).collect();
    Report { groups, shards: Some(shards), ..report }
}

/// Inspects a service that consists of one group. `query` is the read that tests it.
pub async fn single_group<M>(
    connections: paxosrsm::client::Connections<M>,
    query: Bytes,
    time_limit: Duration,
) -> Report {
    let (group, _) = inspect_group(Gid::NONE, connections, query, time_limit).await;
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
    time_limit: Duration,
) -> (GroupStatus, Option<Bytes>) {
    let connections = connections.untyped();
    let given = connections.servers().to_vec();
    let mut group =
        GroupStatus { can_read: true, ..survey(&connections, &given, time_limit).await };
    let mut result = None;
    if group.availability().is_serving() {
        let mut client = RetryingClient::new(connections.clone(), SEED);
        result = client.query(query, time_limit.min(READ_TIMEOUT)).await.ok();
        if check_quorum(&group.nodes).is_err() {
            // The followers may have named a dead leader, and replaced it during the read.
            group = survey(&connections, &given, time_limit).await;
        }
    }
    (GroupStatus { gid, can_read: result.is_some(), ..group }, result)
}

/// Asks the `given` nodes for their status, and then the other members that they name. The result
/// leaves out the given nodes that neither reply nor are members.
async fn survey(
    connections: &paxosrsm::client::Connections<()>,
    given: &[NodeId],
    time_limit: Duration,
) -> GroupStatus {
    let addrs: Vec<_> =
        given.iter().filter_map(|node| Some((*node, connections.addr(*node)?))).collect();
    let nodes = ask_replicas(connections, given, time_limit).await;
    let mut group = GroupStatus::of_replies(nodes);
    for _ in 0..MAX_SURVEY_ROUNDS {
        let Some(membership) = group.membership().cloned() else { break };
        // A given address that works wins: the node may have moved without telling the group yet.
        let unasked = membership.members().filter_map(|(node, member)| {
            let addr = Addr::from(member.address.as_str());
            let reply = group.nodes.iter().find(|(other, _)| *other == node);
            let is_other_addr = connections.addr(node).as_ref() != Some(&addr);
            reply.is_none_or(|(_, reply)| reply.is_err() && is_other_addr).then_some((node, addr))
        });
        let is_needed = count_up(&group.nodes) <= membership.voters.len() / 2;
        let replies = join_all(unasked.map(|(node, addr)| async move {
            connections.set_addr(node, addr);
            (node, ask_node(time_limit, is_needed, || connections.status(node)).await)
        }));
        let replies = replies.await;
        if replies.is_empty() {
            break;
        }
        group.nodes.retain(|(node, _)| replies.iter().all(|(other, _)| other != node));
        group.nodes.extend(replies);
    }
    if let Some(membership) = group.membership().cloned() {
        group.nodes.retain(|(node, reply)| reply.is_ok() || membership.member(*node).is_some());
    }
    let asked_at = |(node, _): &(NodeId, _)| Some((*node, connections.addr(*node)?));
    group.addrs = group.nodes.iter().filter_map(asked_at).collect();
    // A node that is at neither address may be starting at the given one, so try that again next time.
    for (node, addr) in addrs {
        if group.nodes.iter().any(|(other, reply)| *other == node && reply.is_err()) {
            connections.set_addr(node, addr);
        }
    }
    group.nodes.sort_by_key(|(node, _)| *node);
    group
}

/// Inspects a sharded store. Every migration leaves a shard unserved briefly, so the inspection is
/// repeated until each shard was seen to be served, or until [`HANDOVER_TIMEOUT`].
async fn inspect_sharded(
    store: &shardkv::Connections,
    time_limit: Duration,
) -> (Vec<GroupStatus>, ShardCounts, ShardView) {
    let mut served = BTreeSet::new();
    let (mut groups, mut counts, mut shards) = inspect_groups(store, &mut served, time_limit).await;
    let deadline = Instant::now() + time_limit.min(HANDOVER_TIMEOUT);
    while counts.unserved > 0 && health::of_sharded(&groups, counts).is_serving() {
        if Instant::now() >= deadline {
            counts.stuck = counts.unserved;
            break;
        }
        sleep(WAIT_INTERVAL).await;
        (groups, counts, shards) = inspect_groups(store, &mut served, time_limit).await;
    }
    (groups, counts, shards)
}

/// Inspects the shardmaster and each group once, and adds the shards that they serve to `served`.
async fn inspect_groups(
    store: &shardkv::Connections,
    served: &mut BTreeSet<ShardId>,
    time_limit: Duration,
) -> (Vec<GroupStatus>, ShardCounts, ShardView) {
    let query = shardmaster::Query::Overview.to_bytes();
    let (master, result) =
        inspect_group(Gid::NONE, store.master().clone(), query, time_limit).await;
    let overview = match result.as_ref().and_then(Codec::decode) {
        Some(shardmaster::QueryResult::Overview(overview)) => Some(overview),
        _ => None,
    };
    let map = match &overview {
        Some(overview) => Some(overview.map.clone()),
        None => shardmaster::Client::new(store.master().clone(), SEED).newest_known_map().await,
    };
    let mut groups = vec![master];
    let mut counts = ShardCounts::default();
    let mut shards = ShardView::default();
    if let Some(map) = &map {
        shards.owners = map.assignments.iter().map(|assignment| assignment.gid).collect();
        shards.moving = overview.iter().flat_map(moving_shards).collect();
        counts.moving = overview.is_some().then_some(shards.moving.len());
        let draining = overview.iter().flat_map(|overview| overview.draining_groups());
        let query = Query::Overview.to_bytes();
        let inspect = |gid| inspect_group(gid, store.group(gid, map), query.clone(), time_limit);
        for (group, result) in
            join_all(map.groups.keys().copied().chain(draining).map(inspect)).await
        {
            let gid = group.gid;
            let is_full = group.has_full_node();
            groups.push(group);
            if let Some(QueryResult::Overview(own)) = result.as_ref().and_then(Codec::decode) {
                let serving: BTreeSet<_> = own.serving.iter().map(|(shard, _)| *shard).collect();
                for shard in map.shards_of(gid).filter(|it| is_full && !serving.contains(it)) {
                    counts.without_space += 1;
                    counts.example_without_space.get_or_insert(shard);
                }
                shards.keys.insert(gid, own.serving.iter().map(|(_, keys)| keys).sum());
                shards
                    .moving
                    .retain(|shard, _| map.owner(*shard) != gid || !serving.contains(shard));
                served.extend(serving);
                // The group once reported its join as installed, but no longer knows of the join.
                if let (Some(overview), Some(info)) = (&overview, map.groups.get(&gid))
                    && overview.installed.get(&gid) >= Some(&info.joined_at)
                    && own.config < info.joined_at
                {
                    counts.lost += map.shards_of(gid).count();
                }
            }
        }
        counts.unassigned = map.shards_of(Gid::NONE).count();
        counts.unserved = map.shards().filter(|(shard, _)| !served.contains(shard)).count();
    }
    (groups, counts, shards)
}

/// Returns the shards whose new owner has not installed the configuration that assigned them, each
/// with its previous owner.
fn moving_shards(overview: &shardmaster::Overview) -> Vec<(ShardId, Gid)> {
    let moved = overview.map.shards().filter(|(_, it)| it.previous_owner.is_some());
    let moving = moved.filter(|(_, it)| overview.installed.get(&it.gid) < Some(&it.since));
    moving.map(|(shard, it)| (shard, it.previous_owner)).collect()
}

/// Calls a node. If the verdict depends on it (`is_needed`), waits up to six seconds
/// for a connection. Waiting for every node would let any dead machine delay the report.
pub async fn ask_node<T, F: Future<Output = Result<T, CallError>>>(
    time_limit: Duration,
    is_needed: bool,
    call: impl Fn() -> F,
) -> Result<T, String> {
    let deadline = Instant::now() + SLOW_CONNECT_TIMEOUT;
    let attempts = async {
        loop {
            match call().await {
                Err(error)
                    if is_needed && error.is_connect_timeout() && Instant::now() < deadline =>
                {
                    sleep(RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    };
    let reply = timeout(time_limit, attempts).await.map_err(|_| "no reply in time")?;
    reply.map_err(|error| error.to_string())
}

/// Asks each replica of a group for its status.
pub async fn replica_statuses<M>(
    group: &paxosrsm::client::Connections<M>,
    time_limit: Duration,
) -> Replies<NodeStatus> {
    ask_replicas(group, group.servers(), time_limit).await
}

async fn ask_replicas<M>(
    group: &paxosrsm::client::Connections<M>,
    nodes: &[NodeId],
    time_limit: Duration,
) -> Replies<NodeStatus> {
    let ask_all = |is_needed| {
        join_all(nodes.iter().map(move |&node| async move {
            (node, ask_node(time_limit, is_needed, || group.status(node)).await)
        }))
    };
    let nodes = ask_all(false).await;
    if count_up(&nodes) > nodes.len() / 2 { nodes } else { ask_all(true).await }
}

/// Asks a group for its configuration and the shards that it serves.
pub async fn group_overview(
    group: paxosrsm::client::Connections<shardkv::Group>,
    timeout: Duration,
) -> Option<shardkv::GroupOverview> {
    let mut client = RetryingClient::new(group, SEED);
    match QueryResult::decode(&client.query(Query::Overview.to_bytes(), timeout).await.ok()?)? {
        QueryResult::Overview(overview) => Some(overview),
        _ => None,
    }
}
