//! `synod status`: the health of a store in one sentence, and a line for each node.

use std::time::Duration;

use net::CallError;
use paxosrsm::message::NodeStatus;
use protocol::{Gid, NodeId};
use serde_json::{Value, json};
use shardmaster::Overview;
use tokio::time::{Instant, sleep, timeout};
use viewservice::{Outage, Server};

use crate::{
    error::{CliError, Exit},
    flags::{Format, StoreFlags, StoreKind},
    output::{self, Color, row},
    store::{Connections, StoreAddr},
};

/// The delay before retrying a node that may still be starting.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit for a reply from a node that may be down.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

const REPLICA_COLUMNS: &str =
    "GROUP NODE ROLE BALLOT COMMITTED APPLIED TRUNCATED LAG SNAPSHOT SYNCS BATCH SYNC-US HASH";
const PB_COLUMNS: &str =
    "NODE INCARNATION ADDRESS LAST-PING ROLE VIEW KEYS BYTES SESSIONS LAST ACKED SYNCS";

/// A one-line summary of a store: `Ok` if it is healthy, otherwise `Err`.
type Health = Result<String, String>;
/// The replicas of a group, each with its status or the error from requesting it.
type ReplicaStatuses = Vec<(NodeId, Result<NodeStatus, String>)>;
/// A node's status, as a JSON object and as a table row.
type NodeReport = (Value, Vec<String>);

pub(crate) async fn run(
    store_flags: &StoreFlags,
    store: StoreKind,
    format: Format,
) -> Result<(), CliError> {
    print_status(&StoreAddr::from_flags(store, store_flags)?, store_flags.timeout(), format).await
}

/// Prints the status of a store. Waits up to `time_limit` for each node.
pub(crate) async fn print_status(
    store_addr: &StoreAddr,
    time_limit: Duration,
    format: Format,
) -> Result<(), CliError> {
    let unreachable = |reason: &str| {
        let message =
            format!("cannot reach {store_addr} ({reason}): is it running, and is --cluster right?");
        CliError::new(Exit::Environment, message)
    };
    let mut summary = json!({});
    let mut columns = REPLICA_COLUMNS;
    let seed = 1;
    let (health, reports) = match store_addr.connect(seed) {
        Connections::Kv(group) => {
            let nodes = replica_statuses(&group, time_limit).await;
            if count_up(&nodes) == 0
                && let Some((_, Err(reason))) = nodes.first()
            {
                return Err(unreachable(reason));
            }
            (group_health(&nodes), replica_reports(&[(Gid::NONE, nodes)], "-"))
        }
        Connections::Shard(store) => {
            let mut master = shardmaster::Client::new(store.master().clone(), seed);
            master.timeout = time_limit;
            let overview = master.overview().await?;
            let mut groups = vec![(Gid::NONE, replica_statuses(store.master(), time_limit).await)];
            for gid in overview.map.groups.keys().copied().chain(overview.draining_groups()) {
                groups.push((
                    gid,
                    replica_statuses(&store.group(gid, &overview.map), time_limit).await,
                ));
            }
            (sharded_health(&overview, &groups), replica_reports(&groups, "master"))
        }
        Connections::Pb(store) => {
            let deadline = Instant::now() + time_limit;
            let view_status = loop {
                match with_timeout(deadline - Instant::now(), store.view_status()).await {
                    Err(_) if Instant::now() + RETRY_INTERVAL < deadline => {
                        sleep(RETRY_INTERVAL).await
                    }
                    view_status => break view_status.map_err(|reason| unreachable(&reason))?,
                }
            };
            summary = json!(view_status);
            columns = PB_COLUMNS;
            (pb_health(&view_status), pb_reports(&store, &view_status).await)
        }
    };
    let (Ok(sentence) | Err(sentence)) = &health;
    let (objects, rows): (Vec<_>, Vec<_>) = reports.into_iter().unzip();
    if format == Format::Json {
        summary["healthy"] = json!(health.is_ok());
        summary["summary"] = json!(sentence);
        return objects.iter().chain([&summary]).try_for_each(output::print_json);
    }
    let color = if health.is_ok() { Color::Green } else { Color::Red };
    output::print_line(output::colorize(&std::io::stdout(), color, sentence))?;
    output::print_table(&Vec::from_iter(columns.split(' ')), &rows)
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

/// Asks each replica of a group for its status.
pub(crate) async fn replica_statuses<M>(
    group: &paxosrsm::Connections<M>,
    time_limit: Duration,
) -> ReplicaStatuses {
    let mut replicas = Vec::new();
    for node in group.servers() {
        replicas.push((*node, with_timeout(time_limit, group.status(*node)).await));
    }
    replicas
}

pub(crate) fn is_leader(status: &NodeStatus) -> bool {
    // "alone" is the role that the single-node consensus engine reports.
    matches!(&status.replica.consensus.role[..], "leader" | "alone")
}

fn count_up(nodes: &ReplicaStatuses) -> usize {
    nodes.iter().filter(|(_, status)| status.is_ok()).count()
}

/// Returns the leader of a group and the number of further failures it tolerates, or the reason it
/// is unavailable.
pub(crate) fn check_quorum(nodes: &ReplicaStatuses) -> Result<(&NodeStatus, usize), &'static str> {
    let tolerated = count_up(nodes).checked_sub(nodes.len() / 2 + 1).ok_or("no majority")?;
    let leader = nodes.iter().flat_map(|(_, status)| status).find(|status| is_leader(status));
    Ok((leader.ok_or("no leader")?, tolerated))
}

fn group_health(nodes: &ReplicaStatuses) -> Health {
    let count = format!("{} of {} nodes up", count_up(nodes), nodes.len());
    let (leader, tolerated) =
        check_quorum(nodes).map_err(|reason| format!("not serving: {reason}, {count}"))?;
    Ok(format!("healthy: node {} leads, {count}, {tolerated} more can fail", leader.replica.me.0))
}

fn sharded_health(
    Overview { map, installed, .. }: &Overview,
    groups: &[(Gid, ReplicaStatuses)],
) -> Health {
    // A shard is moving until its new owner has installed the configuration that assigned it.
    let moved = map.assignments.iter().filter(|assignment| assignment.previous_owner.is_some());
    let moving =
        moved.filter(|assignment| installed.get(&assignment.gid) < Some(&assignment.since)).count();
    let moving = format!("shards moving: {moving}");
    let mut tolerated = usize::MAX;
    for (gid, nodes) in groups {
        let name = if gid.is_some() { &gid.to_string() } else { "the shardmaster" };
        let unhealthy = |reason| format!("degraded: {name} has {reason}; {moving}");
        let (_, group_tolerates) = check_quorum(nodes).map_err(unhealthy)?;
        tolerated = tolerated.min(group_tolerates);
    }
    match map.shards_of(Gid::NONE).count() {
        0 => Ok(format!("healthy: in each group {tolerated} more can fail; {moving}")),
        count => Err(format!("degraded: {count} shards have no group")),
    }
}

fn pb_health(status: &viewservice::Status) -> Health {
    let name = |server: &Server| format!("node {}", server.member.node.0);
    let primary = status.view.primary.as_ref();
    let backup = status.view.backup.as_ref();
    match (&status.outage, primary.map(name), backup.map(name)) {
        (Some(outage), ..) if *outage != Outage::NoServers => Err(format!("not serving: {outage}")),
        (_, None, _) => Err("not serving: no server has registered yet".to_owned()),
        (_, Some(primary), Some(backup)) if status.is_acknowledged => {
            Ok(format!("healthy: {primary} is primary, {backup} is backup; either can fail"))
        }
        (_, Some(primary), backup) => {
            let reason = backup
                .map_or("it has no backup".into(), |backup| backup + " is receiving the state");
            Err(format!("{primary} is primary and must not fail: {reason}"))
        }
    }
}

/// Returns a report for each replica. `default_label` is shown for a group without an id: the
/// shardmaster, or an unsharded store.
fn replica_reports(groups: &[(Gid, ReplicaStatuses)], default_label: &str) -> Vec<NodeReport> {
    let mut reports = Vec::new();
    for (gid, nodes) in groups {
        let group = if gid.is_some() { &gid.0.to_string() } else { default_label };
        for (node, status) in nodes {
            let details = status.as_ref().map(|status| (json!(status), replica_row(status)));
            let (mut object, row) = node_report(*node, row![group, node.0], details);
            object["group"] = json!(gid.0);
            reports.push((object, row));
        }
    }
    reports
}

fn replica_row(NodeStatus { replica, log, .. }: &NodeStatus) -> Vec<String> {
    let paxos = &replica.consensus;
    let log = log.unwrap_or_default();
    let committed = paxos.committed.0;
    let applied = replica.applied.0;
    let (batches, commands) = paxos.batches;
    let batch = format!("{:.1}", commands as f64 / batches.max(1) as f64);
    let lag = committed.saturating_sub(applied);
    let hash = format!("{:016x}", replica.applied_hash);
    let consensus = row![paxos.role, paxos.ballot, committed, applied, paxos.floor.0, lag];
    [consensus, row![replica.snapshot.0, log.syncs, batch, log.last_sync_us, hash]].concat()
}

async fn pb_reports(
    store: &pbservice::Connections,
    view_status: &viewservice::Status,
) -> Vec<NodeReport> {
    let mut reports = Vec::new();
    for viewservice::ServerStatus { server, since_last_ping, .. } in &view_status.servers {
        store.add_server(server);
        let node = server.member.node;
        let addr = output::escape_cell(server.addr.as_bytes());
        let status = with_timeout(PROBE_TIMEOUT, store.status(node)).await;
        let details = status.as_ref().map(|status| {
            let details = &status.server;
            let syncs = status.log.as_ref().map_or(0, |log| log.syncs);
            let role = format!("{:?}", details.role).to_lowercase();
            let state =
                row![role, details.view.number, details.keys, details.bytes, details.sessions];
            (json!(status), [state, row![details.last.0, details.acked.0, syncs]].concat())
        });
        let last_ping = format!("{:.2} s ago", since_last_ping.as_secs_f64());
        reports.push(node_report(
            node,
            row![node.0, server.member.incarnation, addr, last_ping],
            details,
        ));
    }
    reports
}

/// Builds a node's report from its identifying cells and its reply or error.
fn node_report(
    node: NodeId,
    first_cells: Vec<String>,
    details: Result<NodeReport, &String>,
) -> NodeReport {
    let is_up = details.is_ok();
    let (mut object, row) = details.unwrap_or_else(|reason| {
        (json!({"error": reason}), row![format!("unreachable: {reason}")])
    });
    object["node"] = json!(node.0);
    object["up"] = json!(is_up);
    (object, [first_cells, row].concat())
}

pub(crate) const HELP: &str = "\
Examples:
  synod status --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003
  SYNOD_PEERS=1=127.0.0.1:7001 synod status -o json
  synod --store pb status --view 127.0.0.1:7100
  synod --store shard status --master 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003

COMMITTED, APPLIED and TRUNCATED are slots of the node's log, and LAG is COMMITTED minus
APPLIED. BATCH is the mean number of commands per proposal, SYNC-US the duration of the last
sync in microseconds, and HASH a hash of all applied commands. docs/operations.md explains the
columns of a primary/backup store.";
