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
use shardkv::{Query, QueryResult, ShardId, ShardMap};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    Admin,
    connections::{Connections, addrs_of},
    health::{
        self, GroupStatus, Inspection, Replies, Report, ShardCounts, ShardView, check_quorum,
        count_up,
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
    let master = addrs_of(registry, FIRST_SET);
    let store = shardkv::Connections::with_identity(Arc::clone(network), identity, master, SEED);

    let inspect = |id: GroupId, query| {
        inspect_group(id.gid(), connections.group(registry, id), query, time_limit)
    };
    let up: Vec<_> = registry.nodes.keys().copied().filter(|node| view.is_up(*node)).collect();
    let (sharded, (registry_group, _), (locks, _), remarks, unreached, oldest) = tokio::join!(
        inspect_sharded(&store, time_limit),
        inspect(GroupId::Registry, Bytes::new()),
        inspect(GroupId::Locks, lock_query()),
        join_all(up.into_iter().map(|node| connections.remarks(registry, node))),
        connections.unreached(&view),
        connections.oldest_prepared(&view),
    );
    let store_level = health::of_sharded(&sharded.groups, sharded.counts).level;

    // The shardmaster does not know a group that has yet to join, and may be down.
    let mut groups: BTreeMap<_, _> =
        sharded.groups.into_iter().map(|group| (group_id(group.gid), group)).collect();
    let others =
        registry.sets.keys().map(|gid| group_id(*gid)).filter(|id| !groups.contains_key(id));
    let others = join_all(others.map(|id| inspect(id, Query::Overview.to_bytes()))).await;
    for (group, _) in others {
        groups.insert(group_id(group.gid), group);
    }
    groups.insert(GroupId::Registry, registry_group);
    groups.insert(GroupId::Locks, locks);

    let stuck_transactions = health::stuck_transactions(&view, &sharded.shards.owners, &oldest);
    let inspection = Inspection {
        view,
        groups,
        shards: sharded.counts,
        store_level,
        unreached,
        stuck_transactions,
    };
    let mut report = inspection.judge();
    report.findings.extend(remarks.concat());
    Report { shards: Some(sharded.shards), ..report }
}

/// Inspects a shardmaster and its groups.
pub async fn sharded(store: &shardkv::Connections, time_limit: Duration) -> Report {
    let ShardedStatus { groups, counts, shards } = inspect_sharded(store, time_limit).await;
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
    let mut group = survey(&connections, &given, time_limit).await;

    // The read is worth its time only if the group would count as serving after a success.
    group.can_read = true;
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
    let given_addrs: Vec<_> =
        given.iter().filter_map(|node| Some((*node, connections.addr(*node)?))).collect();
    let mut group = GroupStatus::of_replies(ask_replicas(connections, given, time_limit).await);

    // Each new reply may show a newer membership, with further members.
    for _ in 0..MAX_SURVEY_ROUNDS {
        let replies = ask_other_members(connections, &group, time_limit).await;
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
    time_limit: Duration,
) -> Replies<NodeStatus> {
    let Some(membership) = group.membership() else { return Vec::new() };
    let is_needed = count_up(&group.nodes) <= membership.voters.len() / 2;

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
                (node, ask_node(time_limit, is_needed, || connections.status(node)).await)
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
async fn inspect_sharded(store: &shardkv::Connections, time_limit: Duration) -> ShardedStatus {
    let mut served = BTreeSet::new();
    let mut status = inspect_groups(store, &mut served, time_limit).await;

    let deadline = Instant::now() + time_limit.min(HANDOVER_TIMEOUT);
    while status.counts.unserved > 0
        && health::of_sharded(&status.groups, status.counts).is_serving()
    {
        if Instant::now() >= deadline {
            status.counts.stuck = status.counts.unserved;
            break;
        }
        sleep(WAIT_INTERVAL).await;
        status = inspect_groups(store, &mut served, time_limit).await;
    }
    status
}

/// Inspects the shardmaster and each group once, and adds the shards that they serve to `served`.
async fn inspect_groups(
    store: &shardkv::Connections,
    served: &mut BTreeSet<ShardId>,
    time_limit: Duration,
) -> ShardedStatus {
    let query = shardmaster::Query::Overview.to_bytes();
    let (master, result) =
        inspect_group(Gid::NONE, store.master().clone(), query, time_limit).await;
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
    let inspect = |gid| inspect_group(gid, store.group(gid, map), query.clone(), time_limit);
    for (group, result) in join_all(gids.map(inspect)).await {
        if let Some(QueryResult::Overview(own)) = result.as_ref().and_then(Codec::decode) {
            served.extend(own.serving.iter().map(|(shard, _)| *shard));
            status.count_shards(map, &group, &own);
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

impl ShardedStatus {
    /// Notes what `group` has said of its shards in `own`.
    fn count_shards(&mut self, map: &ShardMap, group: &GroupStatus, own: &shardkv::GroupOverview) {
        self.shards.keys.insert(group.gid, own.serving.iter().map(|(_, keys)| keys).sum());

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

/// Asks `nodes` for their status. Unless a majority replies, asks again and waits for slow connections.
async fn ask_replicas<M>(
    group: &paxosrsm::client::Connections<M>,
    nodes: &[NodeId],
    time_limit: Duration,
) -> Replies<NodeStatus> {
    let mut is_needed = false;
    loop {
        let ask = |&node: &NodeId| async move {
            (node, ask_node(time_limit, is_needed, || group.status(node)).await)
        };
        let replies = join_all(nodes.iter().map(ask)).await;
        if is_needed || count_up(&replies) > replies.len() / 2 {
            return replies;
        }
        is_needed = true;
    }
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
