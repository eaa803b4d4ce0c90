//! The output of `synod status`: the verdict, a table, and the reason for each missing reply.

use std::{collections::BTreeMap, io};

use paxosrsm::{consensus::Status, message::NodeStatus};
use protocol::{Gid, NodeId};
use serde_json::{Value, json};
use shardkv::ShardId;

use super::{
    Replies,
    health::{GroupStatus, Health, HealthLevel, MemberHealth, MemberState},
};
use crate::{
    color::{Color, colorize},
    error::{CliError, Exit},
    flags::Format,
    output::{self, row},
};

/// The widest line of text, in columns.
const MAX_WIDTH: usize = 100;
const NO_BREAK_SPACE: &str = "\u{a0}";

/// The columns that are always shown, and those of `--verbose`.
type Columns = [&'static str; 2];

const REPLICA_COLUMNS: Columns = [
    "NODE ROLE STATE BEHIND CONTACT ADDRESS",
    "TERM COMMITTED APPLIED TRUNCATED LAG SNAPSHOT SYNCS BATCH SYNC-US HASH",
];
const GROUP_COLUMNS: Columns = ["GROUP NODE ROLE STATE BEHIND CONTACT ADDRESS", REPLICA_COLUMNS[1]];
const PB_COLUMNS: Columns =
    ["NODE ROLE VIEW KEYS BYTES LAST-PING ADDRESS", "INCARNATION SESSIONS LAST ACKED SYNCS"];

/// Where the shards of a store are.
#[derive(Default)]
pub(super) struct ShardView {
    /// The owner of each shard in the latest configuration.
    pub(super) owners: Vec<Gid>,
    /// The previous owner of each shard that its new owner does not serve yet.
    pub(super) moving: BTreeMap<ShardId, Gid>,
    /// The number of keys in each group that has answered.
    pub(super) keys: BTreeMap<Gid, u64>,
}

/// The result of inspecting a store once.
pub(crate) struct Report {
    pub(super) health: Health,
    /// Sentences that explain the verdict, each for a line of its own.
    pub(super) findings: Vec<String>,
    /// Whether the store is making a change for which `--wait` waits.
    pub(super) is_changing: bool,
    /// Additional fields for the last line of JSON.
    details: Value,
    columns: Columns,
    /// Each node of each group, as a JSON object and as cells. Missing cells at the end are dashes.
    rows: Vec<(Value, Vec<String>)>,
    /// The first error of each node and address, however many groups it is in.
    errors: BTreeMap<(NodeId, String), String>,
}

impl Report {
    pub(super) fn new(health: Health) -> Self {
        Self {
            health,
            findings: Vec::new(),
            is_changing: false,
            details: json!({}),
            columns: REPLICA_COLUMNS,
            rows: Vec::new(),
            errors: BTreeMap::new(),
        }
    }

    /// Adds a row for each node of a group. `label` is `None` if the service has no other group.
    pub(super) fn add_group(&mut self, label: Option<&str>, group: &GroupStatus) {
        self.columns = if label.is_some() { GROUP_COLUMNS } else { REPLICA_COLUMNS };
        for (node, reply) in &group.nodes {
            let health = group.member_health(*node);
            let is_learner = group.membership().is_some_and(|m| m.learners.contains_key(node));
            let role = match reply {
                _ if is_learner => "learner".to_owned(),
                Ok(status) => status.replica.consensus.role.to_string(),
                Err(_) => "-".to_owned(),
            };
            let addr = output::or_dash(group.addrs.get(node));
            let mut object = self.note_reply(*node, &addr, reply.as_ref().map(|it| json!(it)));
            object["group"] = json!(group.gid.0);
            object["learner"] = json!(is_learner);
            add_health(&mut object, &health);
            if let Some(name) = label.filter(|_| !group.gid.is_some()) {
                object["service"] = json!(name);
            }
            let [behind, contact] = health.cells();
            let addr = output::escape_cell(addr.as_bytes());
            let mut cells = Vec::from_iter(label.map(str::to_owned));
            cells.extend(row![node.0, role, health.state.name(), behind, contact, addr]);
            cells.extend(reply.iter().flat_map(verbose_cells));
            self.rows.push((object, cells));
        }
    }

    /// Adds the places of the shards, which only JSON shows.
    pub(super) fn add_shards(&mut self, ShardView { owners, moving, keys }: &ShardView) {
        self.details["shards"] = json!({"owners": owners, "moving_from": moving, "keys": keys});
    }

    /// Adds the nodes of `synod start` that the verdict counts as down, which only JSON lists.
    pub(super) fn add_down(&mut self, nodes: Vec<&NodeId>) {
        self.details["down"] = json!(nodes);
    }

    /// Adds a row for a node of `synod start` that runs no replica.
    pub(super) fn add_idle_node(&mut self, node: NodeId, addr: &str, role: &str, is_up: bool) {
        let state = if is_up { MemberState::Up } else { MemberState::Unreachable }.name();
        let object =
            json!({"node": node.0, "address": addr, "up": is_up, "state": state, "role": role});
        let addr = output::escape_cell(addr.as_bytes());
        self.rows.push((object, row!["-", node.0, role, state, "-", "-", addr]));
    }

    /// Adds a row for each server of a primary/backup store.
    pub(super) fn add_pair(
        &mut self,
        view_status: &viewservice::Status,
        servers: &Replies<pbservice::NodeStatus>,
    ) {
        (self.columns, self.details) = (PB_COLUMNS, json!(view_status));
        for (entry, (node, reply)) in view_status.servers.iter().zip(servers) {
            let viewservice::ServerStatus { server, since_last_ping, .. } = entry;
            let object = self.note_reply(*node, &server.addr, reply.as_ref().map(|it| json!(it)));
            let (state, verbose) = match reply {
                Err(_) => (row![MemberState::Unreachable.name(), "-", "-", "-"], Vec::new()),
                Ok(pbservice::NodeStatus { server, log, .. }) => {
                    let role = match server.role {
                        pbservice::ServerRole::PairedPrimary => "paired".to_owned(),
                        role => format!("{role:?}").to_lowercase(),
                    };
                    let syncs = log.as_ref().map_or(0, |log| log.syncs);
                    (
                        row![role, server.view.number, server.keys, server.bytes],
                        row![server.sessions, server.last.0, server.acked.0, syncs],
                    )
                }
            };
            let last_ping = format!("{:.2}s", since_last_ping.as_secs_f64());
            let addr = output::escape_cell(server.addr.as_bytes());
            let seen = row![last_ping, addr, server.member.incarnation];
            self.rows.push((object, [row![node.0], state, seen, verbose].concat()));
        }
    }

    /// Returns the JSON object for a node's reply, and keeps an error for the lines below the table.
    fn note_reply(&mut self, node: NodeId, addr: &str, reply: Result<Value, &String>) -> Value {
        let is_up = reply.is_ok();
        let mut object = reply.unwrap_or_else(|error| {
            let cause = error.trim_start_matches(&format!("not connected to {addr}: "));
            self.errors.entry((node, addr.to_owned())).or_insert_with(|| cause.to_owned());
            json!({"error": error})
        });
        object["node"] = json!(node.0);
        object["address"] = json!(addr);
        object["up"] = json!(is_up);
        object
    }

    /// Prints the report. Fails if the store does not serve; the error repeats the verdict only if
    /// that could not be printed.
    pub(super) fn print(&self, format: Format, is_verbose: bool) -> Result<(), CliError> {
        let printed = match format {
            Format::Json => self.to_json().iter().try_for_each(output::print_json),
            _ => self.print_text(format, is_verbose),
        };
        match printed {
            _ if self.health.is_serving() => printed,
            Ok(()) => Err(CliError::silent(Exit::CheckFailed)),
            Err(_) => Err(CliError::new(Exit::CheckFailed, self.summary())),
        }
    }

    fn summary(&self) -> String {
        [&[self.health.to_string()], &self.findings[..]].concat().join("; ")
    }

    /// Returns an object for each row, and then one for the verdict.
    pub(crate) fn to_json(&self) -> Vec<Value> {
        let mut details = self.details.clone();
        details["healthy"] = json!(self.health.0 == HealthLevel::Healthy);
        details["state"] = json!(self.health.0.name());
        details["summary"] = json!(self.summary());
        self.rows.iter().map(|(object, _)| object.clone()).chain([details]).collect()
    }

    fn print_text(&self, format: Format, is_verbose: bool) -> Result<(), CliError> {
        let verdict = self.health.to_string();
        // A sentence that does not fit gets a line for each of its parts.
        let parts = if verdict.len() > MAX_WIDTH { usize::MAX } else { 1 };
        let mut lines = verdict.splitn(parts, "; ").chain(self.findings.iter().map(String::as_str));
        let color = if self.health.0 == HealthLevel::Healthy { Color::Green } else { Color::Red };
        let first = wrap("", lines.next().unwrap_or_default());
        output::print_line(colorize(&io::stdout(), color, &first))?;
        lines.try_for_each(|line| output::print_line(wrap("  ", line)))?;
        if self.rows.is_empty() {
            return Ok(());
        }
        let shown = &self.columns[..=usize::from(is_verbose)];
        let heading = Vec::from_iter(shown.iter().flat_map(|names| names.split(' ')));
        let mut rows = Vec::from_iter(self.rows.iter().map(|(_, cells)| cells.clone()));
        rows.iter_mut().for_each(|cells| cells.resize(heading.len(), "-".to_owned()));
        output::print_table(format, &heading, &rows)?;
        self.errors.iter().try_for_each(|((NodeId(id), addr), error)| {
            output::print_line(wrap("", &format!("no reply from node {id} at {addr}: {error}")))
        })
    }
}

/// Breaks `text` into lines of at most [`MAX_WIDTH`] columns. It may quote a node, so it is escaped.
fn wrap(indent: &str, text: &str) -> String {
    let options = textwrap::Options::new(MAX_WIDTH)
        .initial_indent(indent)
        .subsequent_indent("    ")
        .word_splitter(textwrap::WordSplitter::NoHyphenation);
    // A command in backticks stays on one line, so that it can be copied.
    let text = output::escape_cell(text.as_bytes());
    let parts = text.split('`').zip([" ", NO_BREAK_SPACE].into_iter().cycle());
    let text = Vec::from_iter(parts.map(|(part, space)| part.replace(' ', space))).join("`");
    textwrap::fill(&text, options).replace(NO_BREAK_SPACE, " ")
}

/// Adds a member's health to its line of JSON.
pub(crate) fn add_health(object: &mut Value, health: &MemberHealth) {
    object["state"] = json!(health.state.name());
    object["behind"] = json!(health.behind);
    object["last_contact_ms"] = json!(health.last_contact.map(|time| time.as_millis() as u64));
}

fn verbose_cells(NodeStatus { replica, log, .. }: &NodeStatus) -> Vec<String> {
    let Status { term, committed, floor, .. } = replica.consensus;
    let log = log.unwrap_or_default();
    let (committed, applied) = (committed.0, replica.applied.0);
    let batch = format!("{:.1}", replica.commands as f64 / replica.entries.max(1) as f64);
    let lag = committed.saturating_sub(applied);
    let hash = format!("{:016x}", replica.applied_hash);
    let consensus = row![term, committed, applied, floor.0, lag];
    [consensus, row![replica.snapshot.0, log.syncs, batch, log.last_sync_us, hash]].concat()
}
