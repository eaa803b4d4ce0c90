//! `synod status`: the health of a store in one sentence, and a line for each node.

pub mod health;
mod report;
mod whole_store;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use futures_util::future::join_all;
use health::{GroupStatus, Health, HealthLevel, ShardCounts};
use net::CallError;
use paxosrsm::{Codec, RetryingClient, consensus::Role, message::NodeStatus};
use protocol::{Gid, NodeId};
use report::ShardView;
pub(crate) use report::{Report, add_health};
use shardkv::ShardId;
use testbed::Connections;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    endpoints::NodeKind,
    error::{CliError, Exit},
    flags::{ClientFlags, Format, parse_duration},
    security,
    store::{Need, StoreAddr},
};

/// The delay before retrying a node that may still be starting.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit for a reply from a node that may be down.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for connecting to a node. It covers a dead name server, which costs 5 s.
const SLOW_CONNECT_TIMEOUT: Duration = Duration::from_secs(6);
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

/// Nodes, each with its status or the error from requesting it.
pub(crate) type Replies<T> = Vec<(NodeId, Result<T, String>)>;

/// The flags of `synod status`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StatusFlags {
    /// Wait up to this long, such as 30s, for the store to serve and to finish its changes.
    #[arg(long, default_value = "0s", value_parser = parse_duration)]
    #[arg(value_name = "DURATION")]
    wait: Duration,
    /// Add columns about each node's log and disk.
    #[arg(long)]
    verbose: bool,
    #[command(flatten)]
    client: ClientFlags,
}

/// Repeats the inspection until its result is final or `--wait` has passed, and prints the last one.
pub(crate) async fn run(flags: &StatusFlags, format: Format) -> Result<(), CliError> {
    let start = Instant::now();
    loop {
        let report = report(&flags.client).await?;
        if (report.health.is_serving() && !report.is_changing) || start.elapsed() >= flags.wait {
            return report.print(format, flags.verbose);
        }
        sleep(WAIT_INTERVAL).await;
    }
}

/// Inspects the service once. Fails only if the address cannot lead to a verdict.
pub(crate) async fn report(flags: &ClientFlags) -> Result<Report, CliError> {
    inspect(flags).await.or_else(|error| match error.exit {
        Exit::Usage => Err(error),
        _ => {
            let reason = error.message.trim_start_matches("not applied: ").to_owned();
            Ok(Report::new(Health(HealthLevel::NotServing, reason)))
        }
    })
}

/// Asks all nodes of the service at `--addr` for their status.
async fn inspect(flags: &ClientFlags) -> Result<Report, CliError> {
    // A store that is down is a result, which only `--wait` delays.
    let (time_limit, should_retry) = (flags.timeout, false);
    let contact = flags.endpoints().contact(time_limit, should_retry).await?;
    if contact.kind == NodeKind::Node {
        return whole_store::inspect(&contact.given, time_limit).await;
    }
    let store_addr = &StoreAddr::resolve(contact, Need::Any, time_limit).await?;
    if let StoreAddr::Locks { peers } = store_addr {
        let (network, nodes) = (security::network(), peers.0.clone());
        let group = paxosrsm::Connections::<lockmgr::LockStateMachine>::new(network, nodes, SEED);
        return Ok(inspect_single_group(store_addr, group, lock_query(), time_limit).await);
    }
    Ok(match store_addr.connect(SEED)? {
        Connections::Kv(store) => {
            let query = kvpaxos::Query::Get(Bytes::new()).to_bytes();
            inspect_single_group(store_addr, store, query, time_limit).await
        }
        Connections::Shard(store) => {
            let (groups, counts, shards) = inspect_sharded(&store, time_limit).await;
            let mut report = Report::new(health::of_sharded(&groups, counts));
            report.add_shards(&shards);
            groups.iter().for_each(|group| report.add_group(Some(&label(group.gid)), group));
            report
        }
        Connections::Pb(store) => inspect_pair(&store, time_limit)
            .await
            .unwrap_or_else(|reason| Report::new(unreachable(store_addr, &reason))),
    })
}

/// Returns the read that tests a lock service.
fn lock_query() -> Bytes {
    lockmgr::Query::Inspect("status".into()).to_bytes()
}

/// Returns the cell GROUP for a group of a sharded store.
pub(crate) fn label(gid: Gid) -> String {
    if gid.is_some() { gid.0.to_string() } else { "shardmaster".to_owned() }
}

/// Inspects a service that consists of one group at `addrs`. `query` is the read that tests it.
async fn inspect_single_group<M>(
    addrs: &StoreAddr,
    connections: paxosrsm::Connections<M>,
    query: Bytes,
    time_limit: Duration,
) -> Report {
    let (group, _) = inspect_group(Gid::NONE, connections, query, time_limit).await;
    let health = match group.nodes.first() {
        Some((_, Err(reason))) if count_up(&group.nodes) == 0 => unreachable(addrs, reason),
        _ => group.health(),
    };
    let mut report = Report::new(health);
    report.add_group(None, &group);
    report
}

fn unreachable(addrs: &dyn Display, reason: &str) -> Health {
    Health(HealthLevel::NotServing, format!("cannot reach {addrs} ({reason}): is it running?"))
}

/// Asks a group's replicas for their status. If they seem to serve, tests that with a linearizable
/// `query`, and also returns its result.
async fn inspect_group<M>(
    gid: Gid,
    connections: paxosrsm::Connections<M>,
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
pub(crate) async fn survey(
    connections: &paxosrsm::Connections<()>,
    given: &[NodeId],
    time_limit: Duration,
) -> GroupStatus {
    let addrs =
        Vec::from_iter(given.iter().filter_map(|node| Some((*node, connections.addr(*node)?))));
    let nodes = ask_replicas(connections, given, time_limit).await;
    let mut group = GroupStatus { gid: Gid::NONE, nodes, addrs: BTreeMap::new(), can_read: false };
    for _ in 0..MAX_SURVEY_ROUNDS {
        let Some(membership) = group.membership().cloned() else { break };
        // A given address that works wins: the node may have moved without telling the group yet.
        let unasked = membership.members().filter_map(|(node, member)| {
            let addr = net::Addr::from(member.address.as_str());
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
    let (mut counts, mut shards) = (ShardCounts::default(), ShardView::default());
    if let Some(map) = &map {
        shards.owners = map.assignments.iter().map(|assignment| assignment.gid).collect();
        shards.moving = overview.iter().flat_map(moving_shards).collect();
        counts.moving = overview.is_some().then_some(shards.moving.len());
        let draining = overview.iter().flat_map(|overview| overview.draining_groups());
        let query = shardkv::Query::Overview.to_bytes();
        let inspect = |gid| inspect_group(gid, store.group(gid, map), query.clone(), time_limit);
        for (group, result) in
            join_all(map.groups.keys().copied().chain(draining).map(inspect)).await
        {
            let (gid, is_full) = (group.gid, group.has_full_node());
            groups.push(group);
            if let Some(shardkv::QueryResult::Overview(own)) =
                result.as_ref().and_then(Codec::decode)
            {
                let serving = BTreeSet::from_iter(own.serving.iter().map(|(shard, _)| *shard));
                if is_full {
                    counts.without_space +=
                        map.shards_of(gid).filter(|shard| !serving.contains(shard)).count();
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

/// Inspects a primary/backup store. Fails if its view service does not reply.
async fn inspect_pair(
    store: &pbservice::Connections,
    time_limit: Duration,
) -> Result<Report, String> {
    let start = Instant::now();
    let view_status = loop {
        match with_timeout(time_limit.saturating_sub(start.elapsed()), store.view_status()).await {
            Err(error) if store.is_misconfigured() => return Err(error),
            Err(_) if start.elapsed() + RETRY_INTERVAL < time_limit => sleep(RETRY_INTERVAL).await,
            view_status => break view_status?,
        }
    };
    let calls = view_status.servers.iter().map(|entry| async move {
        store.add_server(&entry.server);
        let node = entry.server.member.node;
        let is_needed = entry.role != viewservice::ViewRole::Idle;
        (node, ask_node(time_limit, is_needed, || store.status(node)).await)
    });
    let servers = join_all(calls).await;
    let mut report = Report::new(health::of_pair(&view_status, &servers));
    report.add_pair(&view_status, &servers);
    Ok(report)
}

async fn with_timeout<T>(
    time_limit: Duration,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, String> {
    timeout(time_limit, call)
        .await
        .map_err(|_| "no reply in time")?
        .map_err(|error| error.to_string())
}

/// Calls a node. If the verdict depends on it (`is_needed`), waits up to [`SLOW_CONNECT_TIMEOUT`]
/// for a connection. Waiting for every node would let any dead machine delay the report.
async fn ask_node<T, F: Future<Output = Result<T, CallError>>>(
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
    with_timeout(time_limit, attempts).await
}

/// Asks each replica of a group for its status.
pub(crate) async fn replica_statuses<M>(
    group: &paxosrsm::Connections<M>,
    time_limit: Duration,
) -> Replies<NodeStatus> {
    ask_replicas(group, group.servers(), time_limit).await
}

async fn ask_replicas<M>(
    group: &paxosrsm::Connections<M>,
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

pub(crate) fn is_leader(status: &NodeStatus) -> bool {
    status.replica.consensus.role == Role::Leader
}

fn count_up(nodes: &Replies<NodeStatus>) -> usize {
    nodes.iter().filter(|(_, status)| status.is_ok()).count()
}

/// Returns the leader of a group and the number of further failures it tolerates, or the reason it
/// is unavailable.
pub(crate) fn check_quorum(
    nodes: &Replies<NodeStatus>,
) -> Result<(&NodeStatus, usize), &'static str> {
    let tolerated = count_up(nodes).checked_sub(nodes.len() / 2 + 1).ok_or("no majority")?;
    let leader = nodes.iter().flat_map(|(_, status)| status).find(|status| is_leader(status));
    Ok((leader.ok_or("no leader")?, tolerated))
}

pub(crate) const HELP: &str = "\
Examples:
  synod status
  synod status --addr db1:7001,db2:7001 -o json
  synod status --wait 30s

Exits with 0 if the store is healthy or degraded, and with 1 if it is not serving or raises an
alarm. With the address of a lock service, it shows that service.

BEHIND is the number of slots that a member lacks, and CONTACT the time since its last reply, both
as the leader sees them.

With --verbose, COMMITTED, APPLIED and TRUNCATED are slots of the node's log, and LAG is COMMITTED
minus APPLIED. BATCH is the mean number of commands per proposal, SYNC-US the duration of the last
sync in microseconds, and HASH a hash of all applied commands and their responses.";
