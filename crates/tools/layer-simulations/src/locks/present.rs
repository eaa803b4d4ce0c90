//! Puts the simulated lock service into words, for the lab: its locks, commands and replies.

use bytes::Bytes;
use history_checker::Invocation;
use lockmgr::{
    Command, LockMode, LockStateMachine, Refusal, Reply,
    internals::{LockServiceReply, LogEntry, Query},
};
use paxos::Slot;
use paxosrsm::{Codec, message::ClientRequest};
use protocol::NodeId;
use simulator::observation::{ClientView, Effect, Label, LockView, NodeView, Step, Tone};

use super::{LockService, lock_name, mode_of};
use crate::present::{
    client_views,
    groups::{Node, Service},
    rules, sender, text, variant_name,
};

impl Service for LockService {
    type Machine = LockStateMachine;

    fn sender(&self, request_id: u64, _: &ClientRequest) -> Option<String> {
        sender(&self.clients, request_id)
    }

    fn clients(&self) -> Vec<ClientView> {
        client_views(&self.clients.workload, |action| {
            let name = text(lock_name(action));
            match (mode_of(action), action) {
                (Some(mode), _) => format!("acquire {name} {mode}"),
                (None, Invocation::Delete { .. }) => format!("release {name}"),
                (None, _) => "renew".into(),
            }
        })
    }

    fn view(machine: &LockStateMachine) -> NodeView {
        let mut view = NodeView::default();
        for lock in machine.state().view().locks {
            let name = lock.name.to_string();
            let mut holders = Vec::new();
            let mut waiters = Vec::new();
            for holder in &lock.holders {
                let locker = holder.locker;
                let mode = holder.mode;
                let token = holder.token.map_or(0, |token| token.0);
                view.state.push(format!("session {locker} holds {name} {mode}, token {token}"));
                holders.push(format!("session {locker} ({mode}, token {token})"));
            }

            for waiter in &lock.queue {
                view.state.push(format!("session {} waits for {name}", waiter.locker));
                waiters.push(format!("session {} ({})", waiter.locker, waiter.mode));
            }

            let is_shared = lock.holders.iter().all(|holder| holder.mode == LockMode::S);
            view.locks.push(LockView { name, is_shared, holders, waiters });
        }
        view
    }

    fn command(_: NodeId, command: &Bytes) -> Option<Label> {
        let entry = LogEntry::decode(command)?;
        let (name, rule) = match &entry {
            LogEntry::Client(Command::Open { .. }) => ("open session".into(), rules::LEASE),
            LogEntry::Client(Command::Acquire(acquire)) => {
                let spec = acquire.specs.first()?;
                (format!("acquire {} {}", spec.name, spec.mode), rules::GRANT)
            }
            LogEntry::Client(Command::Release(release)) => {
                (format!("release {}", release.name), rules::GRANT)
            }
            LogEntry::Client(command) => (variant_name(&format!("{command:?}")), rules::GRANT),
            LogEntry::NewEpoch(_) => ("restart leases".into(), rules::LEASE),
            LogEntry::SkipTokens(_) => ("skip tokens".into(), rules::GRANT),
            LogEntry::Timeouts { commands, .. } => match commands.first()? {
                Command::BreakDeadlocks(_) => ("break deadlocks".into(), rules::DEADLOCK),
                Command::Cancel { .. } => ("end a wait".into(), rules::GRANT),
                _ => ("expire lease".into(), rules::LEASE),
            },
        };
        Some(Label::new(Tone::Request, name).rule(rule).details(format!("{entry:?}")))
    }

    fn query(&self, _: NodeId, query: &Bytes) -> Option<Label> {
        let query = Query::decode(query)?;
        let label = match query {
            Query::Renew(_) => Label::new(Tone::Request, "renew").rule(rules::LEASE),
            _ => Label::new(Tone::Request, "a long poll").routine(),
        };
        Some(label.details(format!("{query:?}")))
    }

    fn result(_: NodeId, _: &ClientRequest, result: &Bytes) -> Option<Label> {
        let reply = LockServiceReply::decode(result)?;
        let label = match &reply {
            LockServiceReply::Outcome(Reply::Opened(locker)) => {
                Label::new(Tone::Yes, format!("session {locker}"))
            }
            LockServiceReply::Outcome(Reply::Granted(grants)) => {
                Label::new(Tone::Yes, format!("token {}", grants.first()?.token?.0))
                    .rule(rules::GRANT)
            }
            LockServiceReply::Outcome(Reply::Waiting) => Label::new(Tone::Request, "waiting"),
            LockServiceReply::Outcome(Reply::Refused(refusal)) => match refusal {
                Refusal::Deadlock(_) => Label::new(Tone::No, "deadlock").rule(rules::DEADLOCK),
                Refusal::UnknownLocker(_) => Label::new(Tone::No, "expired").rule(rules::LEASE),
                _ => Label::new(Tone::No, variant_name(&format!("{refusal:?}"))).rule(rules::GRANT),
            },
            _ => Label::new(Tone::Yes, "ok"),
        };
        Some(label.details(format!("{reply:?}")))
    }

    fn applied(&self, step: &Step<'_, Node>, _: Slot, command: &Bytes) -> Option<Effect> {
        let label = Self::command(step.node, command)?;

        // `view` has a line for each holder and waiter, so a new line is what the command has caused.
        // A command that adds no line gets no sentence.
        let new = step.after.state.iter().find(|line| !step.before.state.contains(line))?;
        Some(Effect::new(format!("applies “{}” (now {new})", label.text), label.rule))
    }
}
