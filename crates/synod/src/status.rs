//! `synod status`: the health of a store in one sentence, and a line for each node.

use std::time::Duration;

use net::CallError;
use paxosrsm::front::NodeStatus;
use protocol::{Gid, NodeId};
use serde_json::{Value, json};
use shardmaster::Overview;
use tokio::time::{Instant, sleep, timeout};
use viewservice::{Server, Stuck};

use crate::{
    cli::{Format, Servers, StoreKind},
    failure::{Exit, Failure},
    print::{self, Mood, row},
    store::{Connections, Site},
};

/// The pause before a node that may be starting is asked again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long to wait for a node that is likely to be down.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

const REPLICA_COLUMNS: &str =
    "GROUP NODE ROLE BALLOT CHOSEN APPLIED FLOOR LAG SNAPSHOT SYNCS BATCH SYNC-US STATE";
const PAIR_COLUMNS: &str =
    "NODE INCARNATION ADDRESS HEARD DUTY VIEW KEYS BYTES SESSIONS LAST FORWARDED SYNCS";

/// A sentence about a store, which is `Ok` if the store is healthy.
type Health = Result<String, String>;
/// The replicas of a group, each with its status or the reason why it has none.
type Replicas = Vec<(NodeId, Result<NodeStatus, String>)>;
/// A node as a JSON object and as a table row.
type Line = (Value, Vec<String>);

pub(crate) async fn run(servers: &Servers, how: (StoreKind, Format)) -> Result<(), Failure> {
    of(&Site::of(how.0, servers)?, servers.budget(), how.1).await
}

/// Prints the status of a store. Each node has `limit` to reply.
pub(crate) async fn of(site: &Site, limit: Duration, format: Format) -> Result<(), Failure> {
    let unreachable = |why: &str| {
        let why = format!("cannot reach {site} ({why}): is it running, and is --cluster right?");
        Failure::new(Exit::Environment, why)
    };
    let (mut summary, mut columns) = (json!({}), REPLICA_COLUMNS);
    let (health, lines) = match site.connections(1) {
        Connections::Kv(group) => {
            let nodes = replicas(&group, limit).await;
            if let (0, Some((_, Err(why)))) = (up(&nodes), nodes.first()) {
                return Err(unreachable(why));
            }
            (group_health(&nodes), replica_lines(&[(Gid::NONE, nodes)], "-"))
        }
        Connections::Shard(store) => {
            let mut master = shardmaster::Client::new(store.master().clone(), 1);
            master.budget = limit;
            let overview = master.overview().await?;
            let mut groups = vec![(Gid::NONE, replicas(store.master(), limit).await)];
            for gid in overview.map.groups.keys().copied().chain(overview.needed()) {
                groups.push((gid, replicas(&store.group(gid, &overview.map), limit).await));
            }
            (sharded_health(&overview, &groups), replica_lines(&groups, "master"))
        }
        Connections::Pb(pair) => {
            let deadline = Instant::now() + limit;
            let views = loop {
                match within(deadline - Instant::now(), pair.views()).await {
                    Err(_) if Instant::now() + RETRY_PAUSE < deadline => sleep(RETRY_PAUSE).await,
                    views => break views.map_err(|why| unreachable(&why))?,
                }
            };
            (summary, columns) = (json!(views), PAIR_COLUMNS);
            (pair_health(&views), pair_lines(&pair, &views).await)
        }
    };
    let (Ok(sentence) | Err(sentence)) = &health;
    let (objects, rows): (Vec<_>, Vec<_>) = lines.into_iter().unzip();
    if format == Format::Json {
        (summary["healthy"], summary["summary"]) = (json!(health.is_ok()), json!(sentence));
        return objects.iter().chain([&summary]).try_for_each(print::json);
    }
    let mood = if health.is_ok() { Mood::Good } else { Mood::Bad };
    print::line(print::coloured(&std::io::stdout(), mood, sentence))?;
    print::table(&Vec::from_iter(columns.split(' ')), &rows)
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, String> {
    timeout(limit, call).await.map_err(|_| "no reply in time")?.map_err(|error| error.to_string())
}

/// Asks each replica of a group for its status.
pub(crate) async fn replicas<M>(
    group: &paxosrsm::front::Connections<M>,
    limit: Duration,
) -> Replicas {
    let mut replicas = Vec::new();
    for node in group.servers() {
        replicas.push((*node, within(limit, group.status(*node)).await));
    }
    replicas
}

pub(crate) fn leads(status: &NodeStatus) -> bool {
    matches!(&status.replica.agreement.role[..], "leader" | "alone")
}

fn up(nodes: &Replicas) -> usize {
    nodes.iter().filter(|(_, status)| status.is_ok()).count()
}

/// Returns the leader of a group and how many more replicas can fail, or what the group lacks.
pub(crate) fn quorum(nodes: &Replicas) -> Result<(&NodeStatus, usize), &'static str> {
    let spare = up(nodes).checked_sub(nodes.len() / 2 + 1).ok_or("no majority")?;
    let leader = nodes.iter().flat_map(|(_, status)| status).find(|status| leads(status));
    Ok((leader.ok_or("no leader")?, spare))
}

fn group_health(nodes: &Replicas) -> Health {
    let count = format!("{} of {} nodes up", up(nodes), nodes.len());
    let (leader, spare) = quorum(nodes).map_err(|why| format!("not serving: {why}, {count}"))?;
    Ok(format!("healthy: node {} leads, {count}, {spare} more can fail", leader.replica.me.0))
}

fn sharded_health(Overview { map, reached, .. }: &Overview, groups: &[(Gid, Replicas)]) -> Health {
    let moved = map.places.iter().filter(|place| place.from.is_some());
    let moving = moved.filter(|place| reached.get(&place.gid) < Some(&place.since)).count();
    let (moving, mut spare) = (format!("shards moving: {moving}"), usize::MAX);
    for (gid, nodes) in groups {
        let name = if gid.is_some() { &gid.to_string() } else { "the shardmaster" };
        let fault = |why| format!("not serving everything: {name} has {why}; {moving}");
        spare = spare.min(quorum(nodes).map_err(fault)?.1);
    }
    match map.shards_of(Gid::NONE).count() {
        0 => Ok(format!("healthy: in each group {spare} more can fail; {moving}")),
        count => Err(format!("not serving everything: {count} shards have no group")),
    }
}

fn pair_health(status: &viewservice::Status) -> Health {
    let name = |server: &Server| format!("node {}", server.member.node.0);
    let (primary, backup) = (status.view.primary.as_ref(), status.view.backup.as_ref());
    match (&status.stuck, primary.map(name), backup.map(name)) {
        (Some(stuck), ..) if *stuck != Stuck::Nobody => Err(format!("stuck: {stuck}")),
        (_, None, _) => Err("not serving: no server has registered yet".to_owned()),
        (_, Some(primary), Some(backup)) if status.acknowledged => {
            Ok(format!("healthy: {primary} is primary, {backup} is backup; either can fail"))
        }
        (_, Some(primary), backup) => {
            let why = backup.map_or("it has no backup".into(), |it| it + " is receiving the state");
            Err(format!("{primary} is primary and must not fail: {why}"))
        }
    }
}

/// Describes every replica. `unnumbered` is the name in the table of the group without a number.
fn replica_lines(groups: &[(Gid, Replicas)], unnumbered: &str) -> Vec<Line> {
    let mut lines = Vec::new();
    for (gid, nodes) in groups {
        let group = if gid.is_some() { &gid.0.to_string() } else { unnumbered };
        for (node, status) in nodes {
            let details = status.as_ref().map(|status| (json!(status), replica_row(status)));
            let (mut object, row) = line(*node, row![group, node.0], details);
            object["group"] = json!(gid.0);
            lines.push((object, row));
        }
    }
    lines
}

fn replica_row(NodeStatus { replica, log, .. }: &NodeStatus) -> Vec<String> {
    let (paxos, log) = (&replica.agreement, log.unwrap_or_default());
    let (chosen, applied) = (paxos.settled.0, replica.applied.0);
    let batch = format!("{:.1}", paxos.batches.1 as f64 / paxos.batches.0.max(1) as f64);
    let (lag, state) = (chosen.saturating_sub(applied), format!("{:016x}", replica.chain));
    let consensus = row![paxos.role, paxos.ballot, chosen, applied, paxos.floor.0, lag];
    [consensus, row![replica.snapshot.0, log.syncs, batch, log.last_sync_us, state]].concat()
}

async fn pair_lines(pair: &pbservice::Connections, views: &viewservice::Status) -> Vec<Line> {
    let mut lines = Vec::new();
    for viewservice::ServerStatus { server, silent, .. } in &views.servers {
        pair.meet(server);
        let (node, addr) = (server.member.node, print::cell(server.addr.as_bytes()));
        let status = within(PROBE_TIMEOUT, pair.status(node)).await;
        let details = status.as_ref().map(|status| {
            let (it, syncs) = (&status.server, status.log.as_ref().map_or(0, |log| log.syncs));
            let duty = format!("{:?}", it.duty).to_lowercase();
            let state = row![duty, it.view.number, it.keys, it.bytes, it.sessions];
            (json!(status), [state, row![it.last.0, it.forwarded.0, syncs]].concat())
        });
        let heard = format!("{:.2} s ago", silent.as_secs_f64());
        lines.push(line(node, row![node.0, server.member.incarnation, addr, heard], details));
    }
    lines
}

/// Adds to a node's first cells what it replied, or why it did not.
fn line(node: NodeId, first: Vec<String>, details: Result<Line, &String>) -> Line {
    let is_up = details.is_ok();
    let (mut object, row) =
        details.unwrap_or_else(|why| (json!({"why": why}), row![format!("unreachable: {why}")]));
    (object["node"], object["up"]) = (json!(node.0), json!(is_up));
    (object, [first, row].concat())
}
