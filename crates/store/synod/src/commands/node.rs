//! `synod node`: lists, checks, removes and recovers the nodes of a cluster of `synod start`.

mod recover;

use std::{collections::BTreeMap, str::FromStr, time::Duration};

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use cluster::{
    Admin, AdminError,
    health::{StopObstacle, check_stop},
    inspect::group_overview,
    overview::Overview,
    planner::{Finding, RemovalRefusal, Severity, findings},
    registry::{FIRST_SET, GroupId, Phase},
};
use futures_util::future::join_all;
use net::{Addr, HostPort, Identity, limits::FIRST_CALL_TIMEOUT};
use protocol::{Gid, NodeId};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    endpoints::{NodeKind, Retry},
    error::{CliError, Exit},
    flags::{ClientFlags, Format, parse_duration},
    inspection::Inspection,
    output::{self, row},
    security,
};

const COLUMNS: [&str; 9] =
    ["NODE", "ADDRESS", "ZONE", "STATE", "REPLICAS", "KEYS", "BYTES", "VERSION", "WIRE"];
/// The indexes of the zone and the replicas, which continue on further lines if the table would be too wide.
const WRAPPED_COLUMNS: [usize; 2] = [2, 4];
/// The width below which neither of these is narrowed, in columns.
const MIN_WRAPPED_WIDTH: usize = "shardmaster*,".len();
/// The width of the table, in columns.
const MAX_WIDTH: usize = 100;
/// The time between two looks at a removal.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two inspections for `safe-to-stop`.
const INSPECTION_INTERVAL: Duration = Duration::from_millis(200);
/// How long a removal may be blocked before the command gives up. It covers a restart or an election.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);

/// The arguments of `synod node`.
#[derive(Args, Clone, Debug)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct NodeArgs {
    #[command(subcommand)]
    command: NodeCommand,
    #[command(flatten)]
    client: ClientFlags,
}

/// The subcommands of `synod node`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the nodes with their replicas, and the repair in progress.
    #[command(after_help = LIST_HELP)]
    List,
    /// Wait until the store can do without a node, as before its restart.
    #[command(after_help = SAFE_TO_STOP_HELP)]
    SafeToStop {
        /// Check the node with this id or address.
        #[arg(value_name = "ID|ADDR")]
        node: NodeName,
        /// Wait up to this long for the other nodes to be up and to catch up.
        #[arg(long, default_value = "10m", value_parser = parse_duration)]
        #[arg(value_name = "DURATION")]
        wait: Duration,
    },
    /// Move a node's replicas to other nodes, and remove it for good.
    #[command(after_help = REMOVE_HELP)]
    Remove {
        /// Remove the node with this id or address, dead or alive.
        #[arg(value_name = "ID|ADDR")]
        node: NodeName,
        /// Wait up to this long for the replicas to move.
        #[arg(long, default_value = "10m", value_parser = parse_duration)]
        #[arg(value_name = "DURATION")]
        wait: Duration,
        /// Keep the node after all, if its removal has not gone too far.
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
    },
    /// Continue with one stopped node after a majority is lost for good. This can lose writes.
    #[command(after_help = recover::HELP)]
    Recover(recover::RecoverFlags),
    /// Print the keys in the directory of a stopped node, also of one that was removed.
    #[command(after_help = recover::EXPORT_HELP)]
    Export(recover::Directory),
}

/// A node as the operator names it.
#[derive(Clone, Debug)]
pub(crate) enum NodeName {
    Id(NodeId),
    Address(Addr),
}

impl FromStr for NodeName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(id) = text.parse() {
            Ok(Self::Id(NodeId(id)))
        } else if let Ok(HostPort(addr)) = text.parse() {
            Ok(Self::Address(addr))
        } else {
            Err("expected an id or a HOST:PORT from `synod node list`")
        }
    }
}

/// Runs a subcommand of `synod node`.
pub(crate) async fn run(flags: &NodeArgs, requested: Option<Format>) -> Result<(), CliError> {
    let format = output::resolve_format(requested);
    let NodeArgs { command, client } = flags;
    match command {
        NodeCommand::List => list(&connect(client).await?.overview().await, format).await,
        NodeCommand::SafeToStop { node, wait } => safe_to_stop(client, node, *wait, format).await,
        NodeCommand::Remove { node, cancel: true, .. } => {
            cancel_removal(&mut connect(client).await?, node, format).await
        }
        NodeCommand::Remove { node, wait, .. } => {
            remove(&mut connect(client).await?, node, *wait, format).await
        }
        NodeCommand::Recover(flags) => recover::run(flags, client, format).await,
        // Only JSON has the versions, with which `load` keeps newer writes.
        NodeCommand::Export(directory) => {
            recover::export(directory, requested.unwrap_or(Format::Json))
        }
    }
}

async fn connect(flags: &ClientFlags) -> Result<Admin, CliError> {
    let for_serve = "its members are fixed, and `synod status` lists them; `synod node` is for a \
                     cluster of `synod start`";
    connect_or(flags, for_serve).await
}

/// Connects to a cluster. `for_serve` says what to do if the address is that of a layer that runs alone.
pub(super) async fn connect_or(flags: &ClientFlags, for_serve: &str) -> Result<Admin, CliError> {
    let contact =
        flags.endpoints().contact(flags.cluster(), flags.timeout, Retry::UntilTimeLimit).await?;
    if contact.kind != NodeKind::Node {
        let addr = contact.addr;
        let kind = contact.kind.name();
        return Err(CliError::usage(format!(
            "{addr}: this is {kind} of `synod serve`: {for_serve}"
        )));
    }

    let network = security::network();
    Ok(Admin::connect_to(&network, &contact.given, contact.cluster, flags.timeout).await?)
}

async fn list(view: &Overview, format: Format) -> Result<(), CliError> {
    let key_counts = count_keys(view).await;
    let mut rows = Vec::new();
    for (&node, entry) in &view.registry.nodes {
        let set = view.registry.set_of(node);
        let groups: Vec<_> = set.into_iter().flat_map(GroupId::of_set).collect();
        let is_leader = |group| view.leader(group).is_some_and(|leader| leader.node == node);
        let reports = groups.iter().filter_map(|group| view.replica(*group, node));
        let bytes = reports.map(|report| report.bytes).reduce(|sum, bytes| sum + bytes);
        let has_keys = |gid: &Gid| view.has_data(GroupId::Shards(*gid), node);
        let keys = set.filter(has_keys).and_then(|gid| key_counts.get(&gid));
        let state = state(view, node);

        let names: Vec<_> = groups.iter().map(ToString::to_string).collect();
        let leads: Vec<_> =
            groups.iter().filter(|group| is_leader(**group)).map(ToString::to_string).collect();
        let object = json!({
            "node": node.0, "address": entry.address, "zone": entry.zone, "state": state,
            "group": set.map(|gid| gid.0), "replicas": names,
            "leads": leads, "keys": keys, "bytes": bytes,
            "version": entry.build.version, "wire_versions": entry.build.wire,
        });
        output::print_if_json(format, &object)?;

        let starred =
            |group: &GroupId| format!("{group}{}", if is_leader(*group) { "*" } else { "" });
        let cell = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
        let address = output::escape_cell(entry.address.as_bytes());
        let zone = output::escape_cell(entry.zone.as_bytes());
        let version = output::escape_cell(entry.build.version.as_bytes());
        let replicas = cell(&output::comma_separated(groups.iter().map(starred)));
        let bytes = match format {
            Format::Table => output::or_dash(bytes.map(ByteSize)),
            _ => output::or_dash(bytes),
        };
        rows.push(row![
            node.0,
            address,
            cell(&zone),
            state,
            replicas,
            output::or_dash(keys),
            bytes,
            version,
            entry.build.wire
        ]);
    }

    let rows = if format == Format::Table { fit_width(rows) } else { rows };
    output::print_table(format, &COLUMNS, &rows)?;
    print_findings(view, rows.len(), format)
}

/// Prints the step of the repair that is in progress, or why none is possible.
fn print_findings(view: &Overview, node_count: usize, format: Format) -> Result<(), CliError> {
    let texts: Vec<_> = findings(view).into_iter().map(|finding| finding.text).collect();
    match format {
        Format::Json => output::print_json(&json!({"nodes": node_count, "findings": texts}))?,
        // Each line of plain output is a node.
        Format::Plain => {
            for text in &texts {
                eprintln!("{text}");
            }
        }
        Format::Table => {
            for line in texts.iter().flat_map(|text| wrap(text, MAX_WIDTH)) {
                output::print_line(line)?;
            }
        }
    }
    Ok(())
}

/// Returns the word for `node` in the column STATE.
fn state(view: &Overview, node: NodeId) -> &'static str {
    if !view.registry.is_staying(node) {
        return "leaving";
    }
    if !view.is_up(node) {
        return view.absence(node);
    }
    let Some(gid) = view.registry.set_of(node) else { return "spare" };

    let lacks_membership = view
        .replica(GroupId::Shards(gid), node)
        .is_some_and(|replica| replica.membership.is_none());
    let lacks_vote = GroupId::of_set(gid)
        .filter_map(|group| view.leader(group))
        .any(|leader| !leader.membership.is_voter(node));
    if lacks_membership || lacks_vote { "learner" } else { "up" }
}

/// Returns the number of keys of each group that answers.
async fn count_keys(view: &Overview) -> BTreeMap<Gid, u64> {
    let identity = Identity::client_of(view.registry.cluster);
    let seed = std::process::id().into();
    let store = shardkv::Connections::with_identity(security::network(), identity, [].into(), seed);
    let count = async |&gid: &Gid| {
        let leader = view.leader(GroupId::Shards(gid))?.node;
        let addr = Addr::from(view.registry.nodes.get(&leader)?.address.as_str());
        let overview =
            group_overview(store.group_at(gid, [(leader, addr)].into()), 2 * FIRST_CALL_TIMEOUT)
                .await?;
        Some((gid, overview.serving.iter().map(|(_, keys)| keys).sum()))
    };
    join_all(view.registry.sets.keys().map(count)).await.into_iter().flatten().collect()
}

/// Continues the replicas on further rows where there is too little room, and then also the zone.
fn fit_width(rows: Vec<Vec<String>>) -> Vec<Vec<String>> {
    let width = |column: usize| {
        rows.iter().map(|row| row[column].chars().count()).fold(COLUMNS[column].len(), usize::max)
    };
    let [zone, replicas] = WRAPPED_COLUMNS;
    let others = (0..COLUMNS.len()).filter(|column| !WRAPPED_COLUMNS.contains(column));
    let room = (MAX_WIDTH - 2).saturating_sub(others.map(|column| width(column) + 2).sum());
    let zone_width = width(zone).min(room.saturating_sub(MIN_WRAPPED_WIDTH).max(MIN_WRAPPED_WIDTH));

    let mut fitted = Vec::new();
    for mut row in rows {
        let letters: Vec<_> = row[zone].chars().collect();
        let mut zones = letters.chunks(zone_width).map(String::from_iter);
        let mut groups = wrap(&row[replicas], room.saturating_sub(zone_width)).into_iter();
        for _ in 0..zones.len().max(groups.len()) {
            row[zone] = zones.next().unwrap_or_default();
            row[replicas] = groups.next().unwrap_or_default();
            fitted.push(std::mem::replace(&mut row, vec![String::new(); COLUMNS.len()]));
        }
    }
    fitted
}

/// Breaks `text` after a comma wherever a line would exceed `width`.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for part in text.split_inclusive(", ") {
        match lines.last_mut() {
            Some(line) if line.len() + part.trim_end().len() <= width => *line += part,
            _ => lines.push(part.to_owned()),
        }
    }
    lines.iter().map(|line| line.trim_end().to_owned()).collect()
}

/// Prints each new obstacle, until the node is safe to stop or `wait` has passed.
async fn safe_to_stop(
    client: &ClientFlags,
    name: &NodeName,
    wait: Duration,
    format: Format,
) -> Result<(), CliError> {
    let start = Instant::now();
    let mut shown = String::new();
    loop {
        let (reason, error) = match inspect_for_stop(client, name).await {
            Ok((NodeId(id), Ok(()))) => {
                let object = json!({"node": id, "safe_to_stop": true});
                let text = format!("node {id} is safe to stop");
                return output::print_result(format, &object, "", &text);
            }
            Ok((NodeId(id), Err(StopObstacle::Never(reason)))) => {
                let message = format!("node {id} is never safe to stop, because {reason}");
                return Err(CliError::new(Exit::Refused, message));
            }
            Ok((NodeId(id), Err(StopObstacle::NotYet(reason)))) => {
                let message =
                    format!("node {id} is not safe to stop: {reason}; see `synod status`");
                (reason, CliError::new(Exit::CheckFailed, message))
            }
            // The only given address may be that of the node that has just been restarted.
            Err(error) if error.exit == Exit::Environment => (error.message.clone(), error),
            Err(error) => return Err(error),
        };

        if start.elapsed() >= wait {
            return Err(error);
        }
        if reason != shown {
            eprintln!("{}", reason.trim_start_matches("not applied: "));
            shown = reason;
        }
        sleep(INSPECTION_INTERVAL).await;
    }
}

async fn inspect_for_stop(
    client: &ClientFlags,
    name: &NodeName,
) -> Result<(NodeId, Result<(), StopObstacle>), CliError> {
    let view = connect(client).await?.overview().await;
    let node = find(&view, name)?;
    let registry = &view.registry;
    // An id with a typing error votes in no group, and would be safe.
    if !registry.nodes.contains_key(&node) {
        return Err(AdminError::from(RemovalRefusal::NoSuchNode(node)).into());
    }
    let inspection =
        Inspection::of(&client.endpoints(), Some(registry.cluster), client.timeout).await?;
    Ok((node, check_stop(registry, &inspection.report, node)))
}

async fn remove(
    admin: &mut Admin,
    name: &NodeName,
    wait: Duration,
    format: Format,
) -> Result<(), CliError> {
    let view = admin.overview().await;
    let node = find(&view, name)?;
    if !view.registry.retired.contains(&node) {
        let blocks_first_set =
            |finding: &Finding| finding.set == FIRST_SET && has_no_majority(&view, finding);
        if let Some(finding) = findings(&view).into_iter().find(blocks_first_set) {
            return Err(CliError::new(Exit::Refused, format!("not applied: {}", finding.text)));
        }
        admin.remove(node).await?;
        wait_until_retired(admin, node, wait).await?;
    }

    let fate = if admin.registry().displaced.contains(&node) {
        "may hold writes that the cluster lacks: see `synod node export --help`"
    } else {
        "is no longer needed, unless its set was recovered without it"
    };
    let text = format!("node {} is removed; its data directory {fate}", node.0);
    output::print_result(format, &json!({"node": node.0, "removed": true}), "", &text)
}

async fn cancel_removal(
    admin: &mut Admin,
    name: &NodeName,
    format: Format,
) -> Result<(), CliError> {
    let node = find(&admin.overview().await, name)?;
    admin.cancel_removal(node).await?;
    let text = format!("node {} stays", node.0);
    output::print_result(format, &json!({"node": node.0, "removed": false}), "", &text)
}

/// Returns the id of a node. Of several with one address, it is the one that is up, or else the newest.
fn find(view: &Overview, name: &NodeName) -> Result<NodeId, CliError> {
    let addr = match name {
        NodeName::Id(node) => return Ok(*node),
        NodeName::Address(addr) => addr,
    };
    let nodes = view.registry.nodes.iter().filter(|(_, entry)| entry.address == addr.as_str());
    let Some((node, _)) = nodes.max_by_key(|(node, _)| view.is_up(**node)) else {
        let message = format!("not applied: there is no node at {addr}: see `synod node list`");
        return Err(CliError::new(Exit::NotFound, message));
    };
    Ok(*node)
}

fn has_no_majority(view: &Overview, finding: &Finding) -> bool {
    finding.severity == Severity::Blocked && view.memberships(finding.set).is_none()
}

/// Prints each new step, until the registry has retired `node` or waiting cannot help.
async fn wait_until_retired(
    admin: &mut Admin,
    node: NodeId,
    wait: Duration,
) -> Result<(), CliError> {
    let start = Instant::now();
    let mut unblocked_at = start;
    let mut shown = Vec::new();
    let mut has_left = false;
    loop {
        let view = admin.overview().await;
        if view.registry.retired.contains(&node) {
            return Ok(());
        }
        if view.registry.is_staying(node) && has_left {
            let message = format!("the removal of node {} was cancelled", node.0);
            return Err(CliError::new(Exit::Refused, message));
        }
        has_left = !view.registry.is_staying(node);

        let found = findings(&view);
        let steps: Vec<_> = found
            .iter()
            .filter(|finding| finding.severity == Severity::InProgress)
            .map(|finding| finding.text.clone())
            .collect();
        for step in steps.iter().filter(|step| !shown.contains(*step)) {
            eprintln!("{step}");
        }

        // A node that is down does not stop the steps, as long as its group has a majority.
        let is_draining = view.registry.sets.values().any(|set| set.phase == Phase::Draining);
        let is_needed =
            |set| is_draining || set == FIRST_SET || view.registry.set_of(node) == Some(set);
        let blocker = found
            .iter()
            .filter(|finding| finding.severity == Severity::Blocked && is_needed(finding.set))
            .find(|finding| steps.is_empty() || has_no_majority(&view, finding));
        match blocker {
            None => unblocked_at = Instant::now(),
            Some(finding) if unblocked_at.elapsed() >= BLOCKED_TIMEOUT => {
                return Err(unfinished_removal(node, &finding.text));
            }
            Some(_) => {}
        }
        if start.elapsed() >= wait {
            return Err(unfinished_removal(node, "repeat the command to keep waiting"));
        }

        shown = steps;
        sleep(POLL_INTERVAL).await;
    }
}

fn unfinished_removal(NodeId(id): NodeId, reason: &str) -> CliError {
    let message =
        format!("the removal of node {id} is unfinished, and goes on by itself: {reason}");
    CliError::new(Exit::Unknown, message)
}

const LIST_HELP: &str = "\
Examples:
  synod node list
  synod node list --addr db1:7001 -o json

A node is up, down, not-reached, failing although it answers, a spare without replicas, a learner
that does not vote yet, or leaving. * marks the leader of a group. VERSION and WIRE are the release
and the wire versions that it last reported. The lines below the table name the step in progress, or
why none is possible.";

const SAFE_TO_STOP_HELP: &str = "\
Examples:
  synod node safe-to-stop db2:7001 && ssh db2 systemctl restart synod
  synod node safe-to-stop 2 --wait 0s

A node is safe to stop if each group in which it votes has a majority of other voters that have
all that was committed, have room, and reach each other. If no majority has room anyway, they need
none. The command stops nothing and reserves nothing: stop one node at a time. A node that
is stopping counts as up, so wait until its process has exited.

Exit codes: 0 safe, 1 not safe when --wait has passed, 3 no such node, 4 never safe because the node
is the only voter, 6 no node answers.";

const REMOVE_HELP: &str = "\
Examples:
  synod node remove 2
  synod node remove db2:7001 --addr db1:7001
  synod node remove 2 --cancel

A spare takes the node's place. Without one, a group hands its shards to the others. If they have no
room for them, the command is refused. The node exits with 0, and its id is never used again.

--cancel lets the node stay and the group keep its shards, unless a spare is already taking over.

Exit codes: 0 removed, 3 no such node, 4 refused, 5 unfinished. An unfinished or interrupted removal
goes on by itself; repeat the command to wait for it.";
