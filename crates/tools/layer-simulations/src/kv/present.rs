//! Describes the key/value store on one group.

use bytes::Bytes;
use kvpaxos::{Command, Expect, Query, QueryResult, Response, Store};
use paxos::Slot;
use paxosrsm::{
    Codec,
    message::{ClientRequest, Reply, Request},
    sessions::{self, Sessions},
};
use protocol::NodeId;
use simulator::observation::{ClientView, Effect, Label, NodeView, Step, Tone};

use super::KvStore;
use crate::present::{
    cas_text, client_views, entries,
    groups::{Node, Service},
    operation_text, rules, sender, text, value_text,
};

/// The request id of all [`proposal`]s. The clients' ids are lower.
const PROPOSAL_ID: u64 = 1 << 32;

/// Returns the id and the bytes of a command that is shown as just `value`, for a reader who
/// studies Paxos alone. It is a put of an empty value without a session.
pub fn proposal(value: &str) -> (u64, Bytes) {
    let put = Command::Put(value.to_owned().into(), Bytes::new());
    (PROPOSAL_ID, sessions::Command::Idempotent(put).to_bytes())
}

impl Service for KvStore {
    type Machine = Sessions<Store>;

    fn sender(&self, request_id: u64, _: &ClientRequest) -> Option<String> {
        sender(&self.clients, request_id).or_else(|| Some("client".into()))
    }

    fn clients(&self) -> Vec<ClientView> {
        client_views(&self.clients.workload, operation_text)
    }

    fn view(machine: &Sessions<Store>) -> NodeView {
        let pairs = machine.service().table().iter_from(&[]);
        let pairs = pairs.map(|(key, entry)| (key.clone(), entry.value.clone()));
        let state = entries(pairs.filter(|(_, value)| !value.is_empty()));
        NodeView { state, ..NodeView::default() }
    }

    fn command(_: NodeId, command: &Bytes) -> Option<Label> {
        let decoded = sessions::Command::<Command>::decode(command)?;
        let label = match &decoded {
            sessions::Command::Register { .. } => {
                Label::new(Tone::Request, "open session").rule(rules::SESSION)
            }
            sessions::Command::Idempotent(Command::Put(value, _)) => {
                Label::new(Tone::Request, text(value)).rule(rules::FORWARD)
            }
            sessions::Command::Idempotent(command) | sessions::Command::Execute { command, .. } => {
                Label::new(Tone::Request, command_text(command)).rule(rules::FORWARD)
            }
        };
        Some(label.details(format!("{decoded:?}")))
    }

    fn query(&self, _: NodeId, query: &Bytes) -> Option<Label> {
        let decoded = Query::decode(query)?;
        let name = if let Query::Get(key) = &decoded {
            format!("get {}", text(key))
        } else {
            "read".into()
        };
        Some(
            Label::new(Tone::Request, name).rule(rules::READ_INDEX).details(format!("{decoded:?}")),
        )
    }

    fn result(_: NodeId, request: &ClientRequest, result: &Bytes) -> Option<Label> {
        if !request.is_command {
            let QueryResult::One(found) = QueryResult::decode(result)? else { return None };
            let name = value_text(found.as_ref().map(|(value, _)| value));
            return Some(Label::new(Tone::Yes, name).details(format!("{found:?}")));
        }

        let response = sessions::Response::<Response>::decode(result)?;
        let label = match response {
            sessions::Response::Registered(_) => Label::new(Tone::Yes, "a session"),
            sessions::Response::Done(Response::Written(_) | Response::Existed(_)) => {
                Label::new(Tone::Yes, "ok").rule(rules::APPLY)
            }
            sessions::Response::Done(Response::CompareFailed(_)) => {
                Label::new(Tone::No, "compare failed").rule(rules::APPLY)
            }
            _ => Label::new(Tone::No, "refused").rule(rules::APPLY),
        };
        Some(label.details(format!("{response:?}")))
    }

    fn is_reading(&self, node: NodeId) -> bool {
        self.clients.pending.values().any(|pending| {
            pending.to == node
                && matches!(&pending.request, Request::Client(request) if !request.is_command)
        })
    }

    fn received(step: &Step<'_, Node>, _: &Bytes) -> Option<Effect> {
        let is_answered = step.sent.iter().any(|sent| matches!(sent.reply, Some(Reply::Done(_))));
        is_answered.then(|| Effect::new("finds the response in the session", rules::SESSION))
    }

    fn applied(&self, step: &Step<'_, Node>, slot: Slot, command: &Bytes) -> Option<Effect> {
        let sessions::Command::<Command>::Execute { command: write, .. } = Codec::decode(command)?
        else {
            return None;
        };

        let mut earlier = self.group.checker.log.iter().take(slot.0 as usize).rev();
        if !earlier.any(|entry| entry.commands.contains(command)) {
            let is_idle =
                matches!(write, Command::Cas { .. }) && step.before.state == step.after.state;
            let result = if is_idle { " (no value changes)" } else { "" };
            let clause = format!("applies “{}”{result}", command_text(&write));
            return Some(Effect::new(clause, rules::APPLY));
        }

        // With several slots in one step, a change may come from another.
        let is_alone = step.after.applied == step.before.applied + 1;
        Some(if step.before.state != step.after.state && is_alone {
            Effect::new("applies it a second time", rules::SESSION)
        } else {
            Effect::new("skips it as a retry", rules::SESSION)
        })
    }
}

pub(crate) fn command_text(command: &Command) -> String {
    match command {
        Command::Put(key, value) => format!("put {} {}", text(key), text(value)),
        Command::Append(key, value) => format!("append {} {}", text(key), text(value)),
        Command::Delete(key) => format!("delete {}", text(key)),
        Command::Cas { key, expect: Expect::Value(old), value: new } => cas_text(key, old, new),
        Command::Cas { key, value, .. } => format!("cas {} {}", text(key), text(value)),
        Command::PutMany(pairs) => format!("put {} keys", pairs.len()),
    }
}
