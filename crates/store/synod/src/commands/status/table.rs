//! The text of `synod status`: the verdict, a table, each node's memory, and the reason for each missing
//! reply.

use std::{collections::BTreeMap, io};

use bytesize::ByteSize;
use cluster::{
    health::{GroupStatus, HealthLevel, IdleNode, MemberState, NoReply, Report, describe_overhead},
    registry::GroupId,
};
use paxosrsm::{consensus::Status, memory::MemoryUse, message::NodeStatus};
use protocol::NodeId;

use crate::{
    color::{Color, colorize},
    error::CliError,
    flags::Format,
    inspection::Inspection,
    next_steps,
    output::{self, row},
    pair::Pair,
};

/// The widest line of text, in columns.
const MAX_WIDTH: usize = 100;
const NO_BREAK_SPACE: &str = "\u{a0}";

/// The headings of a table, separated by spaces.
#[derive(Default)]
struct Columns {
    always: &'static str,
    /// The further columns of `--verbose`.
    verbose: &'static str,
}

const REPLICA_COLUMNS: Columns = Columns {
    always: "NODE ROLE STATE BEHIND CONTACT ADDRESS",
    verbose: "TERM COMMITTED APPLIED TRUNCATED LAG SNAPSHOT SYNCS BATCH SYNC-US HASH",
};
const GROUP_COLUMNS: Columns =
    Columns { always: "GROUP NODE ROLE STATE BEHIND CONTACT ADDRESS", ..REPLICA_COLUMNS };
const PB_COLUMNS: Columns = Columns {
    always: "NODE ROLE VIEW KEYS BYTES LAST-PING ADDRESS",
    verbose: "INCARNATION SESSIONS LAST CONFIRMED SYNCS",
};

pub(super) fn print(
    Inspection { report, pair }: &Inspection,
    format: Format,
    is_verbose: bool,
) -> Result<(), CliError> {
    print_verdict(report)?;

    let mut table = Table::default();
    for (id, group) in &report.groups {
        table.add_group(*id, group);
    }
    for node in &report.idle {
        table.add_idle_node(node);
    }
    if let Some(pair) = pair {
        table.add_pair(pair);
    }
    let Table { columns, mut rows, errors } = table;
    if rows.is_empty() {
        return Ok(());
    }

    let mut heading: Vec<_> = columns.always.split(' ').collect();
    if is_verbose {
        heading.extend(columns.verbose.split(' '));
    }
    for cells in &mut rows {
        cells.resize(heading.len(), "-".to_owned());
    }
    output::print_table(format, &heading, &rows)?;

    for (node, memory) in report.memory() {
        output::print_line(describe_memory(node, memory))?;
    }
    if let Some(cluster) = report.cluster {
        output::print_line(format!("cluster id: {cluster}"))?;
    }
    for ((NodeId(id), addr), error) in &errors {
        let text = format!("no reply from node {id} at {addr}: {error}");
        output::print_line(wrap("", &next_steps::make_specific(&text)))?;
    }
    Ok(())
}

/// Prints the verdict in color, and below it the findings.
fn print_verdict(report: &Report) -> Result<(), CliError> {
    let verdict = report.health.to_string();
    // A sentence that does not fit gets a line for each of its parts.
    let parts = if verdict.len() > MAX_WIDTH { usize::MAX } else { 1 };
    let mut lines = verdict.splitn(parts, "; ").chain(report.findings.iter().map(String::as_str));

    let color = if report.health.level == HealthLevel::Healthy { Color::Green } else { Color::Red };
    let first = wrap("", lines.next().unwrap_or_default());
    output::print_line(colorize(&io::stdout(), color, &first))?;
    for line in lines {
        output::print_line(wrap("  ", line))?;
    }
    Ok(())
}

fn describe_memory(NodeId(id): NodeId, memory: MemoryUse) -> String {
    let share = |used, limit| format!("{} of {}", ByteSize(used), ByteSize(limit));
    let data = share(memory.data_bytes, memory.data_limit_bytes);
    let resident = share(memory.resident_bytes, memory.limit_bytes);
    let remark = if memory.data_bytes >= memory.data_limit_bytes {
        "; too much data"
    } else if memory.resident_bytes >= memory.resident_limit_bytes() {
        "; over 7/8 resident"
    } else {
        ""
    };
    let line = format!("memory of node {id}: data {data}, resident {resident}{remark}");
    match describe_overhead(memory) {
        Some(overhead) => format!("{line}\n{}", wrap("  ", &overhead)),
        None => line,
    }
}

#[derive(Default)]
struct Table {
    columns: Columns,
    /// The cells of each node of each group. Missing cells at the end are dashes.
    rows: Vec<Vec<String>>,
    /// The first error of each node and address, however many groups it is in.
    errors: BTreeMap<(NodeId, String), String>,
}

impl Table {
    fn add_group(&mut self, id: Option<GroupId>, group: &GroupStatus) {
        self.columns = if id.is_some() { GROUP_COLUMNS } else { REPLICA_COLUMNS };
        for (node, reply) in &group.nodes {
            let health = group.member_health(*node);
            let role = match reply {
                _ if group.is_learner(*node) => "learner".to_owned(),
                Ok(status) => status.replica.consensus.role.to_string(),
                Err(_) => "-".to_owned(),
            };
            let addr = output::or_dash(group.addrs.get(node));
            self.note_error(*node, &addr, reply.as_ref().err());

            let contact = health.last_contact.map(|time| format!("{:.2}s", time.as_secs_f64()));
            let behind = output::or_dash(health.behind);
            let contact = output::or_dash(contact);
            let addr = output::escape_cell(addr.as_bytes());
            let mut cells: Vec<_> = id.map(GroupId::label).into_iter().collect();
            cells.extend(row![node.0, role, health.state.name(), behind, contact, addr]);
            if let Ok(status) = reply {
                cells.extend(verbose_cells(status));
            }
            self.rows.push(cells);
        }
    }

    fn add_idle_node(&mut self, IdleNode { node, address, role, state }: &IdleNode) {
        let addr = output::escape_cell(address.as_bytes());
        self.rows.push(row!["-", node.0, role, state.name(), "-", "-", addr]);
    }

    fn add_pair(&mut self, Pair { view_status, servers }: &Pair) {
        self.columns = PB_COLUMNS;
        for (entry, (node, reply)) in view_status.servers.iter().zip(servers) {
            let viewservice::ServerStatus { server, since_last_ping, .. } = entry;
            self.note_error(*node, &server.addr, reply.as_ref().err());
            let (state, verbose) = match reply {
                Err(error) => {
                    let is_down = error.is_port_closed;
                    let state = if is_down { MemberState::Down } else { MemberState::NotReached };
                    (row![state.name(), "-", "-", "-"], Vec::new())
                }
                Ok(pbservice::NodeStatus { server, log, .. }) => {
                    let role = match server.role {
                        pbservice::ServerRole::PairedPrimary => "paired".to_owned(),
                        role => format!("{role:?}").to_lowercase(),
                    };
                    let syncs = log.as_ref().map_or(0, |log| log.syncs);
                    (
                        row![role, server.view.number, server.keys, server.bytes],
                        row![server.sessions, server.last.0, server.confirmed.0, syncs],
                    )
                }
            };

            let last_ping = format!("{:.2}s", since_last_ping.as_secs_f64());
            let addr = output::escape_cell(server.addr.as_bytes());
            let seen = row![last_ping, addr, server.member.incarnation];
            self.rows.push([row![node.0], state, seen, verbose].concat());
        }
    }

    /// Keeps the reason for a missing reply, for the lines below the table.
    fn note_error(&mut self, node: NodeId, addr: &str, error: Option<&NoReply>) {
        if let Some(error) = error {
            let cause = error.cause.trim_start_matches(&format!("not connected to {addr}: "));
            self.errors.entry((node, addr.to_owned())).or_insert_with(|| cause.to_owned());
        }
    }
}

/// Breaks `text` into lines of at most [`MAX_WIDTH`] columns. It may quote a node, so it is escaped.
fn wrap(indent: &str, text: &str) -> String {
    let options = textwrap::Options::new(MAX_WIDTH)
        .initial_indent(indent)
        .subsequent_indent("    ")
        .word_splitter(textwrap::WordSplitter::NoHyphenation);

    // A command in backticks stays on one line, so that it can be copied.
    // Every second part is between backticks.
    let escaped = output::escape_cell(text.as_bytes());
    let parts = escaped.split('`').zip([" ", NO_BREAK_SPACE].into_iter().cycle());
    let parts: Vec<_> = parts.map(|(part, space)| part.replace(' ', space)).collect();
    textwrap::fill(&parts.join("`"), options).replace(NO_BREAK_SPACE, " ")
}

fn verbose_cells(NodeStatus { replica, log, .. }: &NodeStatus) -> Vec<String> {
    let Status { term, committed, floor, .. } = replica.consensus;
    let log = log.unwrap_or_default();
    let committed = committed.0;
    let applied = replica.applied.0;
    let batch = format!("{:.1}", replica.commands as f64 / replica.entries.max(1) as f64);
    let lag = committed.saturating_sub(applied);
    let hash = format!("{:016x}", replica.applied_hash);
    let consensus = row![term, committed, applied, floor.0, lag];
    [consensus, row![replica.snapshot.0, log.syncs, batch, log.last_sync_us, hash]].concat()
}
