//! Describes the primary/backup store and its view service.

use pbservice::{
    ClientReply, Command, ForwardError, Replica, Reply, Request, RequestError, ServerRole, State,
    StreamItem,
};
use protocol::NodeId;
use simulator::observation::{ClientView, Effect, Label, Message, NodeView, Presenter, Step, Tone};
use viewservice::{MemberAddr, Ping, View, ViewService};

use super::{Node, PbStore, node::Record};
use crate::present::{
    client_views, entries, operation_text, other, rules, sender, text, value_text,
};

/// The presenter of the primary/backup store.
pub struct PrimaryBackup;

impl Presenter<PbStore> for PrimaryBackup {
    fn node(&self, store: &PbStore, node: NodeId, core: &Node) -> NodeView {
        match core {
            Node::Server(server) => server_view(server, store.disks.state(node)),
            Node::Service(service) => service_view(service),
        }
    }

    fn record_text(&self, record: &Record) -> Option<String> {
        match record {
            Record::Server(record) => Some(server_record_text(record)),
            Record::Service(_) => None,
        }
    }

    fn sender(&self, store: &PbStore, request_id: u64, _: &Request) -> Option<String> {
        sender(&store.clients, request_id)
    }

    fn clients(&self, store: &PbStore) -> Vec<ClientView> {
        client_views(&store.clients.workload, operation_text)
    }

    fn label(&self, store: &PbStore, message: &Message<Node>) -> Label {
        let label = match (&message.reply, &message.request) {
            (reply, Some(Request::View(viewservice::Request::Ping(ping)))) => {
                ping_label(store, ping, reply.as_ref())
            }
            (Some(reply), _) => reply_label(reply),
            (None, request) => request.as_ref().map(request_label).unwrap_or_default(),
        };
        label.details(message.debug_text())
    }

    fn effects(&self, _: &PbStore, step: &Step<'_, Node>) -> Vec<Effect> {
        let before = step.before;
        let after = step.after;
        let mut effects = Vec::new();
        if before.role != after.role {
            // A server's last fact is its view.
            if let Node::Server(_) = step.core
                && let Some(view) = after.facts.last()
                && before.facts.last() != Some(view)
            {
                effects.push(Effect::new(format!("learns of {view}"), None));
            }
            effects.push(role_change(&after.role));
        } else if after.role != "view service" {
            effects.extend(state_changes(before, after));
        }
        effects.extend(step.saved.iter().filter_map(|record| saved(before, record)));

        let has_answered =
            step.sent.iter().any(|sent| matches!(sent.reply, Some(Reply::Client(Ok(_)))));
        if has_answered && matches!(&*after.role, "primary, alone" | "primary, copying") {
            effects.push(Effect::new("asks no backup", rules::ALONE));
        }
        effects
    }
}

fn service_view(service: &ViewService) -> NodeView {
    let view = service.view();
    let progress =
        if service.state().is_acknowledged { "acknowledged" } else { "not acknowledged" };
    NodeView {
        role: "view service".into(),
        facts: vec![format!("view {}", view.number)],
        state: vec![
            primary_text(view),
            format!("backup {}", member_text(&view.backup)),
            progress.into(),
        ],
        ..NodeView::default()
    }
}

/// Describes a server, whose disk has the state `durable`.
fn server_view(server: &Replica, durable: Option<&State>) -> NodeView {
    let is_complete = server.state().is_complete();
    let role = match server.role() {
        ServerRole::Idle => "idle",
        ServerRole::Alone => "primary, alone",
        ServerRole::Transferring => "primary, copying",
        ServerRole::PairedPrimary => "primary",
        ServerRole::Deposed => "deposed",
        ServerRole::Backup if is_complete => "backup",
        ServerRole::Backup => "backup, incomplete",
    };
    let is_leader = matches!(
        server.role(),
        ServerRole::Alone | ServerRole::Transferring | ServerRole::PairedPrimary
    );

    let mut state = entries(server.state().iter());
    if !is_complete {
        state.push("no complete state".into());
    }
    let durable_state = durable.map(|durable| entries(durable.iter())).unwrap_or_default();

    let mut facts = Vec::new();
    if let Some(member) = server.member() {
        facts.push(member.to_string());
    }
    facts.push(format!("view {}", server.view().number));

    NodeView { role: role.into(), is_leader, facts, state, durable_state, ..NodeView::default() }
}

/// Says what a server does or knows now that it has this `role`.
fn role_change(role: &str) -> Effect {
    match role {
        "primary, alone" => Effect::new("serves as primary without a backup", rules::VIEW),
        "primary, copying" => Effect::new("copies its state to the backup", rules::TRANSFER),
        "primary" => Effect::new("knows that the backup has the whole state", rules::REPLICATE),
        "deposed" => Effect::new("stops serving", rules::STALE_VIEW),
        "backup" => Effect::new("now has the whole state", rules::TRANSFER),
        "idle" => Effect::new("becomes idle", rules::VIEW),
        _ => Effect::new("becomes the backup", rules::VIEW),
    }
}

fn member_text(server: &Option<MemberAddr>) -> String {
    server.as_ref().map_or("none".into(), |server| server.member.to_string())
}

fn primary_text(view: &View) -> String {
    format!("primary {}", member_text(&view.primary))
}

/// Names the values that are new in a server's memory, and those that are new on its disk.
fn state_changes(before: &NodeView, after: &NodeView) -> Vec<Effect> {
    let set = new_values(&before.state, &after.state);
    let synced = new_values(&before.durable_state, &after.durable_state);

    let mut effects = Vec::new();
    if !set.is_empty() {
        effects.push(Effect::new(format!("sets {}", set.join(" and ")), None));
    }
    if !synced.is_empty() {
        effects.push(Effect::new(format!("now has {} on disk", synced.join(" and ")), rules::SYNC));
    }
    effects
}

/// Returns the lines of `after` that give a key a value, and that `before` lacks.
fn new_values(before: &[String], after: &[String]) -> Vec<String> {
    after.iter().filter(|line| line.contains('=') && !before.contains(line)).cloned().collect()
}

fn saved(before: &NodeView, record: &Record) -> Option<Effect> {
    Some(match record {
        Record::Service(viewservice::Record::NewView(view)) => {
            let number = view.number;
            let primary = primary_text(view);
            let backup = match &view.backup {
                Some(backup) => format!("backup {}", backup.member),
                None => "no backup".into(),
            };
            let is_takeover = number.0 > 1 && !before.state.contains(&primary);
            let rule = if is_takeover { rules::PROMOTE } else { rules::VIEW };
            Effect::new(format!("starts view {number} with {primary} and {backup}"), rule)
        }
        Record::Service(viewservice::Record::ViewAdopted { view, is_acknowledged: true }) => {
            Effect::new(format!("notes that view {view} is acknowledged"), rules::PROMOTE)
        }
        Record::Service(viewservice::Record::IncarnationIssued(incarnation)) => {
            Effect::new(format!("issues incarnation {incarnation}"), rules::VIEW)
        }
        Record::Server(pbservice::Record::Items(items)) => {
            Effect::new(format!("appends “{}” to its log", commands_text(items)?), rules::SYNC)
        }
        _ => return None,
    })
}

/// Names a record of a server's log, in few enough letters for a cell.
fn server_record_text(record: &pbservice::Record) -> String {
    match record {
        pbservice::Record::Joined(incarnation) => format!("incarnation {incarnation}"),
        pbservice::Record::StartedEmpty(_) => "empty state".into(),
        pbservice::Record::Wiped(_) => "state given up".into(),
        pbservice::Record::Checkpoint(_) => "checkpoint".into(),
        pbservice::Record::ViewAdopted(view) => format!("view {view}"),
        pbservice::Record::Items(items) => {
            if let Some(commands) = commands_text(items) {
                return commands;
            }
            match items.iter().find(|item| **item != StreamItem::Probe) {
                Some(StreamItem::OpenSession { .. }) => "open session".into(),
                Some(_) => "copy of state".into(),
                None => "probe".into(),
            }
        }
    }
}

fn command_text(command: &Command) -> String {
    match command {
        Command::Put(key, value) => format!("put {} {}", text(key), text(value)),
        Command::Append(key, value) => format!("append {} {}", text(key), text(value)),
        Command::Delete(key) => format!("delete {}", text(key)),
    }
}

/// Names the first two commands among `items`. Returns `None` if there is no command.
fn commands_text(items: &[StreamItem]) -> Option<String> {
    let mut commands = items.iter().filter_map(|item| match item {
        StreamItem::Apply { command, .. } => Some(command_text(command)),
        _ => None,
    });
    let first = commands.next()?;
    let Some(second) = commands.next() else { return Some(first) };
    let more = if commands.next().is_some() { ", …" } else { "" };
    Some(format!("{first}, {second}{more}"))
}

/// Labels a ping or its `reply`. Either is routine unless it brings news to its receiver.
fn ping_label(store: &PbStore, ping: &Ping, reply: Option<&Reply>) -> Label {
    let service = store.checker.view_state.as_ref();
    let is_awaited =
        service.is_some_and(|state| state.view.number == ping.view && !state.is_acknowledged);
    match reply {
        Some(Reply::View(viewservice::Reply::Ping(Ok(reply)))) => {
            Label::new(Tone::Yes, format!("Ping reply: view {}", reply.view.number))
                .rule(rules::VIEW)
                .routine_if(reply.view.number == ping.view)
        }
        Some(reply) => reply_label(reply),
        None if ping.is_backup_initialized => {
            Label::new(Tone::Request, format!("Ping: acknowledge view {}", ping.view))
                .rule(rules::PROMOTE)
                .routine_if(!is_awaited)
        }
        None => other("Ping").rule(rules::VIEW),
    }
}

fn request_label(request: &Request) -> Label {
    let label = |text: String, rule| Label::new(Tone::Request, text).rule(rule);
    match request {
        Request::OpenSession(_) => label("open session".into(), rules::REPLICATE),
        Request::Submit(submit) => label(command_text(&submit.command), rules::REPLICATE),
        Request::Get(get) => label(format!("get {}", text(&get.key)), rules::REPLICATE),
        Request::Forward(batch) => {
            match batch.items.iter().find(|item| **item != StreamItem::Probe) {
                Some(StreamItem::Apply { .. }) => {
                    let commands = commands_text(&batch.items).unwrap_or_default();
                    label(format!("Forward {commands}"), rules::REPLICATE)
                }
                Some(StreamItem::OpenSession { .. }) => {
                    label("Forward session".into(), rules::REPLICATE)
                }
                None => label(format!("Probe view {}", batch.view), rules::REPLICATE),
                Some(_) => label("State".into(), rules::TRANSFER),
            }
        }
        Request::View(viewservice::Request::Get) => label("Get view".into(), rules::VIEW),
        Request::View(request) => other(&format!("{request:?}")).rule(rules::VIEW),
        _ => other(&format!("{request:?}")),
    }
}

fn reply_label(reply: &Reply) -> Label {
    let yes = |text: &str| Label::new(Tone::Yes, text);
    match reply {
        Reply::Client(Ok(ClientReply::SessionOpened(_))) => yes("a session"),
        Reply::Client(Ok(ClientReply::Applied(_))) => yes("ok"),
        Reply::Client(Ok(ClientReply::Value(value))) => yes(&value_text(value.as_ref())),
        Reply::Client(Err(RequestError::NotPrimary(_))) => {
            Label::new(Tone::No, "not the primary").rule(rules::VIEW)
        }
        Reply::Client(Err(error)) => Label::new(Tone::No, other(&format!("{error:?}")).text),
        Reply::Forward(Ok(_)) => yes("Ack").rule(rules::REPLICATE),
        Reply::Forward(Err(ForwardError::StaleView { known, .. })) => {
            Label::new(Tone::No, format!("Refusal (view {known})")).rule(rules::STALE_VIEW)
        }
        Reply::Forward(Err(_)) => Label::new(Tone::No, "not the backup").rule(rules::VIEW),
        Reply::View(viewservice::Reply::View(view)) => {
            Label::new(Tone::Yes, format!("view {}", view.number)).rule(rules::VIEW)
        }
        Reply::View(reply) => other(&format!("{reply:?}")),
        _ => other(&format!("{reply:?}")),
    }
}
