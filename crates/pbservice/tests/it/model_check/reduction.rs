//! State-space reduction: drops messages that can have no effect and hashes the cluster.

use pbservice::{ForwardBatch, Reply, Request, ServerRole};
use protocol::NodeId;

use super::{
    actors::{CallKind, Endpoint, Message, Payload},
    canonical::digest,
    state::ModelState,
};

/// What identifies a message. Equivalent messages have equal keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct MessageKey {
    from: Endpoint,
    to: Endpoint,
    call: CallKind,
    digest: u64,
}

impl ModelState {
    /// Applies the reductions and recomputes the digest.
    ///
    /// Identical messages are merged, since the budget controls duplication.
    pub(crate) fn canonicalize(&mut self) {
        while self.reductions.instant_pings
            && let Some(index) =
                self.messages.iter().position(|message| self.is_routine_ping(message))
        {
            let message = self.messages.remove(index);
            if !self.is_blocked(&message) {
                self.deliver(&message, 0);
            }
        }
        for process in &mut self.processes {
            process.canonicalize();
        }
        let mut messages = std::mem::take(&mut self.messages);
        messages.retain(|message| self.can_have_effect(message));
        let mut keyed: Vec<_> =
            messages.into_iter().map(|message| (self.message_key(&message), message)).collect();
        keyed.sort_by_key(|(key, _)| *key);
        keyed.dedup_by_key(|(key, _)| *key);
        let keys: Vec<_> = keyed.iter().map(|(key, _)| *key).collect();
        self.messages = keyed.into_iter().map(|(_, message)| message).collect();

        let service = self.service_digest();
        let processes: Vec<_> = self
            .processes
            .iter()
            .map(|process| {
                if process.is_up {
                    (process.node, Some(process.digest()))
                } else {
                    (process.node, None)
                }
            })
            .collect();
        let violations = (self.has_stateless_primary, self.has_lost_session);
        let clients = (&self.clients, &self.history, violations, self.isolated, &self.budget);
        self.digest = digest(&(keys, service, processes, clients));
    }

    fn message_key(&self, message: &Message) -> MessageKey {
        let caller = match (message.from, message.to) {
            (_, Endpoint::Client(_)) => None,
            (Endpoint::Process(process), Endpoint::Service | Endpoint::Server(_)) => Some(process),
            (_, Endpoint::Process(process)) => Some(process),
            _ => None,
        };
        let call = caller
            .map_or(CallKind::Abandoned, |process| self.processes[process].call_kind(message.call));
        MessageKey { from: message.from, to: message.to, call, digest: message.digest }
    }

    /// Returns whether `message` is a ping, or a ping reply without new information.
    fn is_routine_ping(&self, message: &Message) -> bool {
        match (&*message.payload, message.to) {
            (_, Endpoint::Service) => true,
            (Payload::Reply(reply @ Reply::View(_)), Endpoint::Process(to))
                if self.processes[to].is_up =>
            {
                !self.has_new_information(to, reply)
            }
            _ => false,
        }
    }

    /// Returns whether the sender or recipient is isolated.
    fn is_blocked(&self, message: &Message) -> bool {
        let is_isolated = |endpoint: Endpoint| match endpoint {
            Endpoint::Process(process) => self.isolated == Some(self.processes[process].node),
            Endpoint::Server(node) => self.isolated == Some(node),
            Endpoint::Service | Endpoint::Client(_) => false,
        };
        is_isolated(message.from) || is_isolated(message.to)
    }

    /// Returns whether delivering `message` could still change any state.
    fn can_have_effect(&self, message: &Message) -> bool {
        if self.is_blocked(message) {
            return false;
        }
        match (&*message.payload, message.from, message.to) {
            (Payload::ClientReply { op_index, .. }, _, Endpoint::Client(client)) => {
                self.clients[client].completed == *op_index
            }
            (
                Payload::Request(Request::Forward(forward)),
                Endpoint::Process(from),
                Endpoint::Server(to),
            ) if self.reductions.drop_stale_forwards => {
                let caller = &self.processes[from];
                let is_awaited =
                    caller.is_up && caller.call_kind(message.call) != CallKind::Abandoned;
                is_awaited || self.has_new_items(forward, to)
            }
            (Payload::Reply(reply), _, Endpoint::Process(to)) => {
                let process = &self.processes[to];
                let is_awaited =
                    process.is_up && process.call_kind(message.call) != CallKind::Abandoned;
                let is_stale = !is_awaited && !self.has_new_information(to, reply);
                process.is_up && !(is_stale && self.reductions.drop_stale_replies)
            }
            _ => true,
        }
    }

    /// Returns whether `forward` carries a view or items that a process of node `to` lacks.
    fn has_new_items(&self, forward: &ForwardBatch, to: NodeId) -> bool {
        self.processes.iter().filter(|process| process.is_up && process.node == to).any(|process| {
            let core = process.core();
            let received = core.last_op_num();
            let up_to = forward.first.0 + forward.items.len() as u64 - 1;
            forward.view > core.view().number
                || forward.view == core.view().number
                    && core.role() == ServerRole::Backup
                    && up_to > received.0
        })
    }

    /// Returns whether `reply` would affect `process` even if its call was abandoned.
    fn has_new_information(&self, process: usize, reply: &Reply) -> bool {
        use viewservice::Reply::{Join, Ping};
        let core = self.processes[process].core();
        match reply {
            Reply::View(Join(_)) => core.member().is_none(),
            Reply::View(Ping(Ok(reply))) => reply.view.number > core.view().number,
            Reply::View(Ping(Err(_))) => true,
            _ => false,
        }
    }
}
