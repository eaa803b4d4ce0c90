//! Describes the primary/backup store and its view service.

use pbservice::{
    ServerRole,
    internals::{ClientReply, Command, ForwardError, Reply, Request, RequestError, StreamItem},
};
use protocol::NodeId;
use sim::observation::{ClientView, Effect, Label, Message, NodeView, Presenter, Step, Tone};
use viewservice::{MemberAddr, View};

use super::{Node, PbStore, node::Record};
use crate::simulation::present::{
    client_views, entries, operation_text, other, rules, sender, text, value_text,
};

/// The presenter of the primary/backup store.
pub struct PrimaryBackup;

impl Presenter<PbStore> for PrimaryBackup {
    fn node(&self, _: &PbStore, _: NodeId, core: &Node) -> NodeView {
        let server = match core {
            Node::Server(server) => server,
            Node::Service(service) => {
                let view = service.view();
                let is_acknowledged = service.state().is_acknowledged;
                let state = vec![
                    primary_text(view),
                    format!("backup {}", member_text(&view.backup)),
                    if is_acknowledged { "acknowledged" } else { "not acknowledged" }.into(),
                ];
                let facts = vec![format!("view {}", view.number)];
                return NodeView {
                    role: "view service".into(),
                    facts,
                    state,
                    ..NodeView::default()
                };
            }
        };
        let is_complete = server.state().is_complete();
        let (role, is_leader) = match server.role() {
            ServerRole::Idle => ("idle", false),
            ServerRole::Alone => ("primary, alone", true),
            ServerRole::Transferring => ("primary, copying", true),
            ServerRole::PairedPrimary => ("primary", true),
            ServerRole::Deposed => ("deposed", false),
            ServerRole::Backup if is_complete => ("backup", false),
            ServerRole::Backup => ("backup, incomplete", false),
        };
        let mut state = entries(server.state().iter());
        state.extend((!is_complete).then(|| "no complete state".into()));
        let mut facts = Vec::from_iter(server.member().map(|member| member.to_string()));
        facts.push(format!("view {}", server.view().number));
        NodeView { role: role.into(), is_leader, facts, state, ..NodeView::default() }
    }

    fn sender(&self, store: &PbStore, request_id: u64, _: &Request) -> Option<String> {
        sender(&store.clients, request_id)
    }

    fn clients(&self, store: &PbStore) -> Vec<ClientView> {
        client_views(&store.clients.workload, operation_text)
    }

    fn label(&self, _: &PbStore, message: &Message<Node>) -> Label {
        let label = match (&message.reply, &message.request) {
            (Some(reply), _) => reply_label(reply),
            (None, request) => request.as_ref().map(request_label).unwrap_or_default(),
        };
        label.details(message.debug_text())
    }

    fn effects(&self, _: &PbStore, step: &Step<'_, Node>) -> Vec<Effect> {
        let (before, after) = (step.before, step.after);
        let mut effects = Vec::from_iter(step.saved.iter().filter_map(|it| saved(before, it)));
        let adopted = after.facts.last().filter(|view| before.facts.last() != Some(view));
        if let (Some(view), Node::Server(_)) = (adopted, step.core)
            && before.role != after.role
        {
            effects.push(Effect::new(format!("learns of {view}"), None));
        }
        if before.role != after.role {
            effects.push(match &*after.role {
                "primary, alone" => Effect::new("serves as primary without a backup", rules::VIEW),
                "primary, copying" => {
                    Effect::new("copies its state to the backup", rules::TRANSFER)
                }
                "primary" => Effect::new("makes every reply wait for the backup", rules::REPLICATE),
                "deposed" => Effect::new("stops serving", rules::STALE_VIEW),
                "backup" => Effect::new("now has the whole state", rules::TRANSFER),
                "idle" => Effect::new("becomes idle", rules::VIEW),
                _ => Effect::new("becomes the backup", rules::VIEW),
            });
        } else if before.state != after.state && after.role != "view service" {
            effects.push(Effect::new("applies it", None));
        }
        let has_answered =
            step.sent.iter().any(|it| matches!(it.reply, Some(Reply::Client(Ok(_)))));
        if has_answered && matches!(&*after.role, "primary, alone" | "primary, copying") {
            effects.push(Effect::new("asks no backup", rules::ALONE));
        }
        effects
    }
}

fn member_text(server: &Option<MemberAddr>) -> String {
    server.as_ref().map_or("none".into(), |server| server.member.to_string())
}

fn primary_text(view: &View) -> String {
    format!("primary {}", member_text(&view.primary))
}

fn saved(before: &NodeView, record: &Record) -> Option<Effect> {
    Some(match record {
        Record::Service(viewservice::internals::Record::NewView(view)) => {
            let (number, backup) = (view.number, member_text(&view.backup));
            match before.state.contains(&primary_text(view)) {
                true => {
                    Effect::new(format!("starts view {number} with backup {backup}"), rules::VIEW)
                }
                false => {
                    let clause = format!("starts view {number} with {}", primary_text(view));
                    Effect::new(clause, if number.0 > 1 { rules::PROMOTE } else { rules::VIEW })
                }
            }
        }
        Record::Service(viewservice::internals::Record::ViewAdopted {
            view,
            is_acknowledged: true,
        }) => Effect::new(format!("notes that view {view} is acknowledged"), rules::PROMOTE),
        Record::Service(viewservice::internals::Record::IncarnationIssued(incarnation)) => {
            Effect::new(format!("issues incarnation {incarnation}"), rules::VIEW)
        }
        _ => return None,
    })
}

fn command_text(command: &Command) -> String {
    match command {
        Command::Put(key, value) => format!("put {} {}", text(key), text(value)),
        Command::Append(key, value) => format!("append {} {}", text(key), text(value)),
        Command::Delete(key) => format!("delete {}", text(key)),
    }
}

fn request_label(request: &Request) -> Label {
    let label = |text: String, rule| Label::new(Tone::Request, text).rule(rule);
    match request {
        Request::OpenSession(_) => label("open session".into(), rules::REPLICATE),
        Request::Submit(submit) => label(command_text(&submit.command), rules::REPLICATE),
        Request::Get(get) => label(format!("get {}", text(&get.key)), rules::REPLICATE),
        Request::Forward(batch) => match batch.items.iter().find(|it| **it != StreamItem::Probe) {
            Some(StreamItem::Apply { command, .. }) => {
                label(format!("Forward {}", command_text(command)), rules::REPLICATE)
            }
            Some(StreamItem::OpenSession { .. }) => {
                label("Forward session".into(), rules::REPLICATE)
            }
            None => label(format!("Probe view {}", batch.view), rules::REPLICATE),
            Some(_) => label("State".into(), rules::TRANSFER),
        },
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
        Reply::View(viewservice::Reply::Ping(Ok(reply))) => {
            Label::new(Tone::Yes, format!("view {}", reply.view.number)).routine_if(true)
        }
        Reply::View(reply) => other(&format!("{reply:?}")),
        _ => other(&format!("{reply:?}")),
    }
}
