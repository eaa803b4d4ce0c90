//! Describes the sharded store. The messages of the layers above `shardkv` are in the submodules.

#[cfg(feature = "datastore")]
mod data_model;
#[cfg(feature = "txn2pc")]
mod transactions;

use std::{any::Any, fmt::Debug};

use bytes::Bytes;
use paxos::Slot;
use paxosrsm::{Codec, Service as _, message::ClientRequest, sessions};
use protocol::{Gid, NodeId};
use shardkv::layer::Fate;
use shardkv::{
    Command, ConfigNum, MigratorCommand, Query, QueryResult, Response, ShardId, WriteRequest,
    layer::{Phase, RequestId, ShardSessions},
    transfer::{TransferChunk, TransferCursor, TransferItem},
};
use shardmaster::{Change, ShardMaster};
use simulator::observation::{
    ClientView, Effect, Label, LockView, NodeView, Rule, ShardView, Step, Tone, VoteView,
};
use table::Table;

use super::{
    Node, ShardedStore,
    node::{AnyGroup, Former, Machine, Owned, gid_of},
};
use crate::{
    kv::present::command_text,
    present::{
        OPERATOR, client_name, client_views, entries, groups::Service, operation_text, other,
        rules, text, value_text,
    },
    sim_cluster::SimStore,
};

/// The maximum number of sessions, and of votes, that a shard shows.
const MAX_SHOWN_ROWS: usize = 2;

/// The latest operation of a client.
struct Activity {
    text: String,
    is_pending: bool,
}

/// Describes the messages and the state of one layer. For those of a higher one it returns nothing.
#[allow(unused_variables, reason = "the defaults have nothing to say")]
trait LayerPresenter {
    fn command(&self, bytes: &Bytes) -> Option<Label>;
    fn query(&self, bytes: &Bytes) -> Option<Label>;
    fn response(&self, bytes: &Bytes) -> Option<Label>;
    fn query_result(&self, bytes: &Bytes) -> Option<Label>;

    /// Says what a command with this label has done.
    fn applied(&self, step: &Step<'_, Node>, bytes: &Bytes, label: &Label) -> Option<Effect> {
        None
    }

    /// Says why a command that has just arrived waits.
    fn received(&self, step: &Step<'_, Node>, bytes: &Bytes) -> Option<Effect> {
        None
    }

    /// Lists the locks that the layer keeps in a shard, without their waiters.
    fn locks(&self, attachment: &dyn Any) -> Vec<LockView> {
        Vec::new()
    }

    /// Lists the votes that the layer keeps in a shard.
    fn votes(&self, attachment: &dyn Any) -> Vec<VoteView> {
        Vec::new()
    }

    /// See [`Service::add_waiter`].
    fn add_waiter(&self, view: &mut NodeView, bytes: &Bytes) {}

    /// Describes the latest operation of `client` in this layer.
    fn activity(&self, store: &ShardedStore, client: usize) -> Option<Activity> {
        None
    }
}

/// The lowest layer comes first, because a higher one also decodes its messages.
const LAYERS: &[&dyn LayerPresenter] = &[
    &Shardkv,
    #[cfg(feature = "txn2pc")]
    &transactions::Txn2pc,
    #[cfg(feature = "datastore")]
    &data_model::Datastore,
];

impl ShardedStore {
    /// Returns the indexes of the clients that do not run on a node. They are named in this order.
    fn external_clients(&self) -> impl Iterator<Item = usize> {
        (0..self.clients.len()).filter(|client| self.clients[*client].node.is_none())
    }

    /// Labels a query to the shardmaster.
    ///
    /// Each group asks for the next configuration all the time, so that query is routine unless there
    /// is one. If the lab always hid the query, the shardmaster would seem to call the group.
    fn master_query(&self, bytes: &Bytes) -> Option<Label> {
        let query = shardmaster::Query::decode(bytes)?;
        let details = format!("{query:?}");
        let label = match query {
            shardmaster::Query::NextConfig { gid, current, .. } => {
                request("Next configuration?".into(), rules::ASSIGN)
                    .routine_if(!self.has_next_config(gid, current))
            }
            _ => other(&details),
        };
        Some(label.details(details))
    }

    /// Returns whether the shardmaster has a configuration after `current` for group `gid`. It has
    /// none for a group that has not joined.
    fn has_next_config(&self, gid: Gid, current: ConfigNum) -> bool {
        let Some(latest) = self.maps.values().next_back() else { return false };
        latest.num > current && latest.since(gid).is_some()
    }
}

impl Service for ShardedStore {
    type Machine = Machine;

    fn group(node: NodeId) -> String {
        if gid_of(node) == Gid::NONE { "shardmaster".into() } else { gid_of(node).to_string() }
    }

    fn sender(&self, request_id: u64, request: &ClientRequest) -> Option<String> {
        if let Some(node) = self.pending.senders.get(&request_id) {
            return Some(node.to_string());
        }
        let has_sent = |client: usize| self.clients[client].sent.binary_search(&request_id).is_ok();
        if let Some(number) = self.external_clients().position(has_sent) {
            return Some(client_name(number));
        }
        change_of(&request.bytes).map(|_| OPERATOR.to_owned())
    }

    fn clients(&self) -> Vec<ClientView> {
        let callers = client_views(self.workload(), operation_text);
        let mut views = Vec::new();
        for (number, client) in self.external_clients().enumerate() {
            let mut view = match self.caller_clients.iter().position(|other| *other == client) {
                Some(caller) => callers[caller].clone(),
                None => ClientView::default(),
            };
            view.name = client_name(number);
            view.is_down = self.clients[client].is_dead;

            // A finished operation of a higher layer does not hide the client's plain operation.
            if let Some(higher) = LAYERS.iter().find_map(|layer| layer.activity(self, client))
                && (higher.is_pending || view.activity.is_empty())
            {
                view.activity = higher.text;
                view.is_busy = higher.is_pending;
            }
            views.push(view);
        }
        views
    }

    fn view(machine: &Machine) -> NodeView {
        match machine.master() {
            Some(master) => NodeView { state: master_state(master), ..NodeView::default() },
            None => machine.group().map(group_view).unwrap_or_default(),
        }
    }

    fn add_waiter(view: &mut NodeView, command: &Bytes) {
        for layer in LAYERS {
            layer.add_waiter(view, command);
        }
    }

    fn command(node: NodeId, bytes: &Bytes) -> Option<Label> {
        if gid_of(node) == Gid::NONE {
            return master_command(bytes);
        }
        LAYERS.iter().find_map(|layer| layer.command(bytes))
    }

    fn query(&self, node: NodeId, bytes: &Bytes) -> Option<Label> {
        if gid_of(node) == Gid::NONE {
            return self.master_query(bytes);
        }
        LAYERS.iter().find_map(|layer| layer.query(bytes))
    }

    fn result(node: NodeId, request: &ClientRequest, result: &Bytes) -> Option<Label> {
        if gid_of(node) == Gid::NONE {
            return master_result(request, result);
        }
        if request.is_command {
            LAYERS.iter().find_map(|layer| layer.response(result))
        } else {
            LAYERS.iter().find_map(|layer| layer.query_result(result))
        }
    }

    fn applied(&self, step: &Step<'_, Node>, _: Slot, bytes: &Bytes) -> Option<Effect> {
        if let Some(master) = step.core.machine::<Machine>()?.master() {
            return master_effect(step, master, bytes);
        }
        let label = Self::command(step.node, bytes)?;
        LAYERS.iter().find_map(|layer| layer.applied(step, bytes, &label))
    }

    fn received(step: &Step<'_, Node>, bytes: &Bytes) -> Option<Effect> {
        LAYERS.iter().find_map(|layer| layer.received(step, bytes))
    }
}

struct Shardkv;

impl LayerPresenter for Shardkv {
    fn command(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, command_label)
    }

    fn query(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, query_label)
    }

    fn response(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, response_label)
    }

    fn query_result(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, result_label)
    }

    fn applied(&self, step: &Step<'_, Node>, bytes: &Bytes, label: &Label) -> Option<Effect> {
        let group = step.core.machine::<Machine>()?.group()?;
        let serves = |shard| group.served_table(shard).is_some();

        let clause = match Command::decode(bytes)? {
            Command::Migrator(MigratorCommand::Reconfigure(map)) => format!("adopts {}", map.num),
            Command::Migrator(
                MigratorCommand::Freeze { shard, .. } | MigratorCommand::FreezeWithin { shard, .. },
            ) if !serves(shard) => {
                format!("stops serving {shard}")
            }
            Command::Migrator(MigratorCommand::Install { shard, .. }) => {
                if serves(shard) {
                    format!("serves {shard} from now on")
                } else {
                    format!("stores a chunk of {shard}")
                }
            }
            Command::Migrator(MigratorCommand::Drop { shard, .. }) => {
                format!("drops its copy of {shard}")
            }
            Command::Write(write) if !serves(group.map().shard_of(write.op.key()?)) => {
                lacks_shard(label)
            }
            Command::Write(write) => return write_effect(step, &write, label),
            _ => return None,
        };
        Some(Effect::new(clause, label.rule))
    }
}

/// Says whether a write was added to its session, or was found there.
fn write_effect(step: &Step<'_, Node>, write: &WriteRequest, label: &Label) -> Option<Effect> {
    let line = session_text(write.id);
    let seq = write.id.seq.0;
    let has_response =
        |view: &NodeView| view.shards.iter().any(|shard| shard.sessions.contains(&line));
    let clause = match (has_response(step.before), has_response(step.after)) {
        (false, true) => format!("applies “{}” as request {seq}", label.text),
        (true, _) if step.before.shards == step.after.shards => {
            format!("finds request {seq} in the session")
        }
        _ => return None,
    };
    Some(Effect::new(clause, rules::SHARD_SESSION))
}

fn session_text(id: RequestId) -> String {
    format!("session {}: request {}", id.client.number, id.seq.0)
}

/// Decodes a message and labels it, with its `Debug` text as the details.
fn describe<T: Codec + Debug>(bytes: &Bytes, label: fn(&T) -> Label) -> Option<Label> {
    let message = T::decode(bytes)?;
    Some(label(&message).details(format!("{message:?}")))
}

fn change_of(bytes: &Bytes) -> Option<Change> {
    match Codec::decode(bytes)? {
        sessions::Command::Execute { command: shardmaster::Command::Change(change), .. } => {
            Some(change)
        }
        _ => None,
    }
}

fn master_command(bytes: &Bytes) -> Option<Label> {
    let command = sessions::Command::<shardmaster::Command>::decode(bytes)?;
    let label = match (change_of(bytes), &command) {
        (Some(Change::Move(shard, gid)), _) => {
            Label::new(Tone::Request, format!("Move {shard} to {gid}"))
        }
        (Some(Change::Join(groups)), _) => {
            let names: Vec<_> = groups.keys().map(Gid::to_string).collect();
            Label::new(Tone::Request, format!("Join {}", names.join(", ")))
        }
        (Some(change), _) => Label::new(Tone::Request, other(&format!("{change:?}")).text),
        (_, sessions::Command::Idempotent(command)) => other(&format!("{command:?}")),
        _ => other("Register"),
    };
    Some(label.rule(rules::ASSIGN).details(format!("{command:?}")))
}

/// Labels the shardmaster's `result` of `request`.
fn master_result(request: &ClientRequest, result: &Bytes) -> Option<Label> {
    if !request.is_command {
        return Some(match Codec::decode(result) {
            Some(shardmaster::QueryResult::NextConfig(Some(map), _)) => {
                Label::new(Tone::Yes, map.num.to_string()).rule(rules::ASSIGN)
            }
            // A configuration that is created while this reply is on its way makes the query
            // notable, but the reply still brings nothing.
            Some(shardmaster::QueryResult::NextConfig(None, _)) => {
                Label::new(Tone::Yes, "no new configuration").routine()
            }
            _ => Label::new(Tone::Yes, "a result"),
        });
    }

    Some(match sessions::Response::decode(result)? {
        sessions::Response::Done(shardmaster::Response::Changed(num)) => {
            Label::new(Tone::Yes, num.to_string())
        }
        sessions::Response::Done(shardmaster::Response::Refused(refusal)) => {
            Label::new(Tone::No, "refused").details(refusal.to_string())
        }
        _ => Label::new(Tone::Yes, "ok"),
    })
}

fn wrong_group() -> Label {
    Label::new(Tone::No, "wrong group").rule(rules::OWNER)
}

fn not_yet() -> Label {
    Label::new(Tone::No, "not yet").rule(rules::ADOPT_CONFIG)
}

fn request(text: String, rule: Rule) -> Label {
    Label::new(Tone::Request, text).rule(rule)
}

/// Labels a reply by the name of its variant.
fn other_reply(reply: &impl Debug) -> Label {
    Label::new(Tone::No, other(&format!("{reply:?}")).text)
}

fn lacks_shard(command: &Label) -> String {
    format!("does not serve the shard for “{}”", command.text)
}

fn command_label(command: &Command) -> Label {
    match command {
        Command::Close(_) => other(&format!("{command:?}")),
        Command::Write(write) => request(command_text(&write.op), rules::OWNER),
        Command::Migrator(MigratorCommand::Reconfigure(map)) => {
            request(map.num.to_string(), rules::ADOPT_CONFIG)
        }
        Command::Migrator(
            MigratorCommand::Freeze { shard, .. } | MigratorCommand::FreezeWithin { shard, .. },
        ) => request(format!("Freeze {shard}"), rules::FREEZE),
        Command::Migrator(MigratorCommand::Install { shard, .. }) => {
            request(format!("Install {shard}"), rules::COPY)
        }
        Command::Migrator(MigratorCommand::Drop { shard, .. }) => {
            request(format!("Drop {shard}"), rules::DROP)
        }
        Command::Migrator(command) => other(&format!("{command:?}")),
    }
}

fn query_label(query: &Query) -> Label {
    match query {
        Query::Get(key) => request(format!("get {}", text(key)), rules::OWNER),
        Query::Chunk { shard, .. } => request(format!("Copy {shard}"), rules::COPY),
        _ => other(&format!("{query:?}")),
    }
}

fn response_label(response: &Response) -> Label {
    use kvpaxos::Response::{Existed, Written};
    match response {
        Response::Ok | Response::Done(Written(_) | Existed(_)) => Label::new(Tone::Yes, "ok"),
        Response::Done(_) => Label::new(Tone::No, "refused"),
        Response::WrongGroup(_) => wrong_group(),
        Response::ConfigNotReached => not_yet(),
        _ => other_reply(response),
    }
}

fn result_label(result: &QueryResult) -> Label {
    match result {
        QueryResult::Value(found) => {
            Label::new(Tone::Yes, value_text(found.as_ref().map(|(value, _)| value)))
        }
        QueryResult::WrongGroup(_) => wrong_group(),
        QueryResult::Chunk(chunk) => Label::new(Tone::Yes, chunk_text(chunk)),
        QueryResult::ConfigNotReached => not_yet(),
        QueryResult::Rest(_) => Label::new(Tone::Yes, "size of the rest").routine(),
        _ => other_reply(result),
    }
}

/// Says what a chunk carries, such as `last chunk: a = 1, sessions`.
fn chunk_text(chunk: &TransferChunk) -> String {
    let mut parts = entries(chunk.items.iter().filter_map(|item| match item {
        TransferItem::Key(key, entry) => Some((key, &entry.value)),
        _ => None,
    }));
    if parts.len() > 1 {
        parts = vec!["keys".into()];
    }
    parts.extend(chunk.items.iter().filter_map(|item| match item {
        TransferItem::Session(_) => Some("sessions".into()),
        TransferItem::Attachment(_) => Some("votes".into()),
        _ => None,
    }));
    parts.dedup();

    let name = if chunk.next == TransferCursor::End { "last chunk" } else { "chunk" };
    if parts.is_empty() { name.into() } else { format!("{name}: {}", parts.join(", ")) }
}

/// Says that the shardmaster has created a configuration, or has learned that it is installed.
fn master_effect(step: &Step<'_, Node>, master: &ShardMaster, bytes: &Bytes) -> Option<Effect> {
    let map = master.latest();
    if step.before.state == step.after.state {
        return None;
    }

    if change_of(bytes).is_none() {
        if !is_installed(master) {
            return None;
        }
        let clause = format!("learns that all groups have installed {}", map.num);
        return Some(Effect::new(clause, rules::INSTALLED));
    }

    let previous = master.map(ConfigNum(map.num.0.checked_sub(1)?))?;
    let mut clause = format!("creates {}", map.num);
    for gid in map.groups.keys() {
        let gained = map.shards_of(*gid).filter(|shard| previous.owner(*shard) != *gid);
        if let Some(shards) = shards_text(gained) {
            clause += &format!(" ({shards} to {gid})");
        }
    }
    Some(Effect::new(clause, rules::ASSIGN))
}

fn is_installed(master: &ShardMaster) -> bool {
    match master.query(shardmaster::Query::Overview) {
        shardmaster::QueryResult::Overview(overview) => overview.is_installed(overview.map.num),
        _ => false,
    }
}

fn shards_text(shards: impl Iterator<Item = ShardId>) -> Option<String> {
    let numbers: Vec<_> = shards.map(|shard| shard.0.to_string()).collect();
    match &numbers[..] {
        [] => None,
        [shard] => Some(format!("shard {shard}")),
        shards => Some(format!("shards {}", shards.join(", "))),
    }
}

fn master_state(master: &ShardMaster) -> Vec<String> {
    let map = master.latest();
    let progress = if is_installed(master) { ", installed" } else { "" };
    let mut lines = vec![format!("{}{progress}", map.num)];
    for gid in map.groups.keys() {
        let shards = shards_text(map.shards_of(*gid)).unwrap_or("no shards".into());
        lines.push(format!("{gid}: {shards}"));
    }
    lines
}

fn shard_view(
    id: ShardId,
    phase: &'static str,
    to: Option<Gid>,
    table: &Table,
    sessions: &ShardSessions<kvpaxos::Response>,
    attachment: &dyn Any,
) -> ShardView {
    let latest = sessions.iter().filter_map(|(client, session)| {
        let (seq, _) = session.responses().last()?;
        Some(RequestId { client, seq: *seq })
    });
    ShardView {
        id: id.0,
        phase,
        to: to.map(|gid| gid.to_string()),
        entries: entries(table.iter_from(&[]).map(|(key, entry)| (key, entry.value))),
        locks: LAYERS.iter().flat_map(|layer| layer.locks(attachment)).collect(),
        sessions: latest.take(MAX_SHOWN_ROWS).map(session_text).collect(),
        votes: LAYERS.iter().flat_map(|layer| layer.votes(attachment)).collect(),
    }
}

fn group_view(group: &dyn AnyGroup) -> NodeView {
    let mut shards = Vec::new();
    for (id, Owned { phase, table, sessions, attachment }) in group.owned() {
        let (phase, to) = match phase {
            Phase::Serving => ("serving", None),
            Phase::Outgoing { to, .. } => ("outgoing", Some(*to)),
            Phase::Incoming { .. } => ("incoming", None),
        };
        shards.push(shard_view(id, phase, to, table, sessions, attachment));
    }
    for (id, Former { fate, table, sessions, attachment, .. }) in group.former() {
        let to = match fate {
            Fate::FrozenFor(to) => to,
            Fate::Unassigned => Gid::NONE,
            Fate::Dropped => continue,
        };
        shards.push(shard_view(id, "frozen", Some(to), table, sessions, attachment));
    }
    NodeView { state: vec![group.map().num.to_string()], shards, ..NodeView::default() }
}
