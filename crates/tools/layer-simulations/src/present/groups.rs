//! Describes replicas of Paxos groups. A [`Service`] describes their commands and their state.

use std::{any::type_name, cell::RefCell, collections::BTreeMap};

use bytes::Bytes;
use paxos::{
    Slot, Value,
    agreement::Record,
    core::{self, NodeRecord, Paxos, PeerRequest, Role},
};
use paxosrsm::{
    RequestError, StateMachine,
    consensus::MembershipChange,
    core::Replica,
    message::{ClientRequest, Reply, Request},
    snapshot::JobResult,
};
use protocol::NodeId;
use simulator::{
    SystemUnderTest,
    observation::{
        Cell, CellState, ClientView, Effect, Label, Message, NodeView, Presenter, Step, Tone,
    },
};

use super::{OPERATOR, other, rules};

/// The number of slots that a node shows.
const SHOWN_SLOTS: u64 = 10;
/// The maximum number of commands whose names a thread keeps.
const MAX_CACHED_NAMES: usize = 512;

/// The presenter of all services that run on Paxos groups.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Groups {
    /// Shows how the replicas agree.
    WithPaxos,
    /// Treats the messages within a group as routine, and shows what its leader applies.
    WithoutPaxos,
}

pub(crate) type Node = Replica<Paxos>;

/// What differs between the services. `node` is a replica of the group in question.
#[allow(unused_variables, reason = "the defaults suit most services")]
pub trait Service: SystemUnderTest<Core = Replica<Paxos>> {
    type Machine: StateMachine;

    fn group(node: NodeId) -> String {
        String::new()
    }

    fn sender(&self, request_id: u64, request: &ClientRequest) -> Option<String>;

    fn clients(&self) -> Vec<ClientView>;

    /// Returns a view with only the application's parts: its state, shards and locks.
    fn view(machine: &Self::Machine) -> NodeView;

    /// Adds a command that the leader has not answered to the waiters of the locks that block it.
    fn add_waiter(view: &mut NodeView, command: &Bytes) {}

    fn command(node: NodeId, command: &Bytes) -> Option<Label>;

    fn query(&self, node: NodeId, query: &Bytes) -> Option<Label>;

    fn result(node: NodeId, request: &ClientRequest, result: &Bytes) -> Option<Label>;

    /// Returns whether a client's read waits at `node`.
    fn is_reading(&self, node: NodeId) -> bool {
        false
    }

    /// Says what the command in `slot` has done, if there is more to say than that it was applied.
    fn applied(&self, step: &Step<'_, Node>, slot: Slot, command: &Bytes) -> Option<Effect> {
        None
    }

    /// Says why a command that has just arrived waits, or is answered without the log.
    fn received(step: &Step<'_, Node>, command: &Bytes) -> Option<Effect> {
        None
    }
}

impl<S: Service> Presenter<S> for Groups {
    fn node(&self, _: &S, node: NodeId, replica: &Node) -> NodeView {
        let paxos = replica.consensus();
        let membership = paxos.membership();
        let role = match paxos.role() {
            Role::Leader(_) => "leader",
            Role::Candidate(_) => "candidate",
            Role::Follower if membership.is_none() => "spare",
            _ if membership.is_some_and(|group| group.learners.contains_key(&node)) => "learner",
            _ if membership.is_some_and(|group| group.member(node).is_none()) => "removed",
            Role::Follower => "follower",
        };

        let mut facts = Vec::new();
        let promised = paxos.acceptor().promised();
        if *self == Self::WithPaxos && promised != paxos::agreement::Ballot::NONE {
            facts.push(format!("promised {promised}"));
        }

        NodeView {
            role: role.into(),
            is_leader: paxos.is_leader(),
            facts,
            applied: replica.applied().0,
            log: log::<S>(node, replica),
            ..replica.machine().map(S::view).unwrap_or_default()
        }
    }

    fn add_waiter(&self, view: &mut NodeView, request: &Request<core::Request>) {
        if let Request::Client(request) = request
            && request.is_command
            && view.is_leader
        {
            S::add_waiter(view, &request.bytes);
        }
    }

    fn group(&self, node: NodeId) -> String {
        S::group(node)
    }

    fn sender(&self, system: &S, id: u64, request: &Request<core::Request>) -> Option<String> {
        match request {
            Request::Client(request) => system.sender(id, request),
            Request::ChangeMembership { .. } => Some(OPERATOR.into()),
            _ => None,
        }
    }

    fn clients(&self, system: &S) -> Vec<ClientView> {
        system.clients()
    }

    fn label(&self, system: &S, message: &Message<Node>) -> Label {
        let node = message.server;
        let hides_paxos = *self == Self::WithoutPaxos;
        let label = match (&message.request, &message.reply) {
            (_, Some(Reply::Consensus(reply))) => {
                paxos_reply(system, node, reply).routine_if(hides_paxos)
            }
            (Some(Request::Consensus(request)), None) => {
                paxos_request(system, node, request).routine_if(hides_paxos)
            }
            (Some(Request::Client(request)), reply) => client_message(system, node, request, reply)
                .routine_if(hides_paxos && is_within_group::<S>(message))
                .routine_if(message.from == message.to && !request.is_command),
            (Some(Request::ChangeMembership { .. }), Some(Reply::Error(error))) => {
                Label::new(Tone::No, "not yet").rule(rules::RECONFIGURE).details(error.to_string())
            }
            (Some(Request::ChangeMembership { change, .. }), None) => {
                Label::new(Tone::Request, change_text(change)).rule(rules::RECONFIGURE)
            }
            (Some(Request::Chunk(_)), None) => {
                Label::new(Tone::Request, "Get snapshot").rule(rules::DOWNLOAD)
            }
            (_, Some(Reply::Chunk(_))) => Label::new(Tone::Yes, "Snapshot").rule(rules::DOWNLOAD),
            _ => other(&message.debug_text()),
        };

        if label.details.is_empty() { label.details(message.debug_text()) } else { label }
    }

    fn effects(&self, system: &S, step: &Step<'_, Node>) -> Vec<Effect> {
        let shows_paxos = *self == Self::WithPaxos;
        let mut effects = Vec::new();
        if let Some(effect) = role_change(step) {
            effects.push(effect);
        }
        if shows_paxos {
            effects.extend(step.saved.iter().filter_map(|record| saved::<S>(step, record)));
            if let Some(effect) = snapshot_effect(step) {
                effects.push(effect);
            }
        }
        if shows_paxos || step.after.is_leader {
            for slot in (step.before.applied..step.after.applied).map(Slot) {
                effects.extend(applied(system, step, slot, shows_paxos));
            }
        }

        if let Some(message) = step.received
            && let Message { request: Some(Request::Client(request)), reply: None, .. } = message
            && !self.label(system, message).is_routine
        {
            self.add_request_effects::<S>(step, request, &mut effects);
        }

        if shows_paxos
            && effects.is_empty()
            && let Some(effect) = counted(step)
        {
            effects.push(effect);
        }
        effects
    }
}

impl Groups {
    /// Adds what a replica has done with a client's `request` to the other `effects` of `step`.
    fn add_request_effects<S: Service>(
        self,
        step: &Step<'_, Node>,
        request: &ClientRequest,
        effects: &mut Vec<Effect>,
    ) {
        let shows_paxos = self == Self::WithPaxos;

        // Without Paxos, the forward is a routine message, so only this effect shows it.
        let is_forward = |sent: &&Message<_>| {
            sent.reply.is_none() && matches!(sent.request, Some(Request::Client(_)))
        };
        if !shows_paxos && let Some(forward) = step.sent.iter().find(is_forward) {
            effects.push(Effect::new(format!("passes it on to {}", forward.to), rules::FORWARD));
        }
        if !request.is_command {
            return;
        }

        if let Some(effect) = S::received(step, &request.bytes) {
            effects.push(effect);
        }
        if shows_paxos && step.after.is_leader && effects.is_empty() && step.sent.is_empty() {
            effects.push(Effect::new("keeps it for the next slot", rules::PROPOSE));
        }
    }
}

/// Returns whether a message is between two replicas of one group.
fn is_within_group<S: Service>(message: &Message<Node>) -> bool {
    let name = if message.reply.is_some() { &message.to } else { &message.from };
    let caller = name.strip_prefix('n').and_then(|id| id.parse().ok()).map(NodeId);
    caller.is_some_and(|caller| {
        caller != message.server && S::group(caller) == S::group(message.server)
    })
}

/// Describes the last slots of a replica's log.
fn log<S: Service>(node: NodeId, replica: &Node) -> Vec<Cell> {
    let acceptor = replica.consensus().acceptor();
    let chosen_log = replica.consensus().chosen_log();
    let votes = acceptor.votes(chosen_log.committed()..Slot::END).map(|vote| vote.slot.0 + 1);
    let end = votes.last().unwrap_or(chosen_log.committed().0);

    let cell = |slot: Slot| {
        let (value, state) = match (chosen_log.value(slot), acceptor.vote(slot)) {
            _ if slot < chosen_log.floor() => (None, CellState::Compacted),
            (Some(value), _) if slot < replica.applied() => (Some(value), CellState::Applied),
            (Some(value), _) => (Some(value), CellState::Chosen),
            (None, Some(vote)) => (Some(&vote.value), CellState::Accepted(vote.ballot.to_string())),
            (None, None) => return None,
        };
        let text = value.map(|value| value_text::<S>(node, value)).unwrap_or_default();
        Some(Cell { slot: slot.0, text, state })
    };
    (end.saturating_sub(SHOWN_SLOTS)..end).map(Slot).filter_map(cell).collect()
}

/// Names a command. A node's log is described before and after each event, so without the cache,
/// decoding its commands would take half the time of a run.
fn command_name<S: Service>(node: NodeId, command: &Bytes) -> String {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    struct CacheKey {
        node: NodeId,
        command: Bytes,
        service: &'static str,
    }
    thread_local! {
            static NAMES: RefCell<BTreeMap<CacheKey, String>> = RefCell::default();
    }

    NAMES.with_borrow_mut(|names| {
        if names.len() == MAX_CACHED_NAMES {
            names.clear();
        }
        let name = || S::command(node, command).map_or("?".into(), |label| label.text);
        let key = CacheKey { node, command: command.clone(), service: type_name::<S>() };
        names.entry(key).or_insert_with(name).clone()
    })
}

fn value_text<S: Service>(node: NodeId, value: &Value) -> String {
    let text = |command| command_name::<S>(node, command);
    match (value, value.commands().as_deref()) {
        (Value::Membership(membership), _) => format!("membership {}", membership.number),
        (_, Some([command])) => text(command),
        (_, Some([first, rest @ ..])) => format!("{} +{}", text(first), rest.len()),
        _ => "no-op".into(),
    }
}

fn paxos_request<S: Service>(system: &S, node: NodeId, request: &core::Request) -> Label {
    let label = |text: String, rule| Label::new(Tone::Request, text).rule(rule);
    match request {
        core::Request::Peer(_, PeerRequest::Prepare { prepare, .. }) => {
            label(format!("Prepare {}", prepare.ballot), rules::PREPARE)
        }
        core::Request::Peer(_, PeerRequest::Accept(accept)) => label(
            format!("Accept {} at {}", value_text::<S>(node, &accept.value), accept.ballot),
            rules::PROPOSE,
        ),
        core::Request::Peer(_, PeerRequest::Heartbeat(heartbeat))
            if system.is_reading(heartbeat.ballot.node) =>
        {
            label("Heartbeat".into(), rules::READ_INDEX)
        }
        core::Request::Peer(_, PeerRequest::Fetch(fetch)) => {
            label(format!("Fetch from slot {}", fetch.from), rules::LEARN)
        }
        _ => other(&format!("{request:?}")),
    }
}

fn paxos_reply<S: Service>(system: &S, node: NodeId, reply: &core::Reply) -> Label {
    let yes = |text: String, rule| Label::new(Tone::Yes, text).rule(rule);
    match reply {
        core::Reply::Promise(promise) => {
            let votes = promise.votes.last().map(|last| {
                format!(" (voted {} at {})", value_text::<S>(node, &last.value), last.ballot)
            });
            yes(format!("Promise {}{}", promise.ballot, votes.unwrap_or_default()), rules::PROMISE)
        }
        core::Reply::Accepted(vote) => yes(format!("Accepted slot {}", vote.slot), rules::VOTE),
        core::Reply::Nack(nack) => {
            Label::new(Tone::No, format!("Nack (promised {})", nack.promised)).rule(rules::REFUSE)
        }
        core::Reply::HeartbeatReply(reply) if system.is_reading(reply.ballot.node) => {
            yes("HeartbeatReply".into(), rules::READ_INDEX)
        }
        core::Reply::FetchReply(page) => match (page.chosen.first(), page.chosen.last()) {
            (Some((first, _)), Some((last, _))) if first == last => {
                yes(format!("Slot {first}"), rules::LEARN)
            }
            (Some((first, _)), Some((last, _))) => {
                yes(format!("Slots {first} to {last}"), rules::LEARN)
            }
            _ => {
                Label::new(Tone::No, format!("Log starts at {}", page.floor)).rule(rules::DOWNLOAD)
            }
        },
        _ => other(&format!("{reply:?}")),
    }
}

/// Labels a command or query, or its `reply`. The reply to a routine request is routine, unless it
/// names a rule.
fn client_message<S: Service>(
    system: &S,
    node: NodeId,
    request: &ClientRequest,
    reply: &Option<Reply<core::Reply>>,
) -> Label {
    let asked = if request.is_command {
        S::command(node, &request.bytes)
    } else {
        system.query(node, &request.bytes)
    };
    let asked = asked.unwrap_or_else(|| other("Malformed"));

    let label = match reply {
        None => return asked,
        Some(Reply::Done(done)) => {
            let label = S::result(node, request, &done.bytes).unwrap_or_else(|| other("Malformed"));
            if label.rule.is_some() {
                return label;
            }
            Label { rule: asked.rule, ..label }
        }
        Some(Reply::Error(RequestError::NotLeader { .. })) => {
            Label::new(Tone::No, "not the leader").rule(rules::FORWARD)
        }
        Some(Reply::Error(RequestError::OutcomeUnknown)) => Label::new(Tone::No, "outcome unknown"),
        Some(Reply::Error(error)) => Label::new(Tone::No, other(&format!("{error:?}")).text),
        Some(_) => Label::new(Tone::No, "new members").rule(rules::RECONFIGURE),
    };
    label.routine_if(asked.is_routine)
}

fn change_text(change: &MembershipChange) -> String {
    match change {
        MembershipChange::AddLearner(node, _) => format!("Add learner {node}"),
        MembershipChange::Promote(node) => format!("Promote {node}"),
        MembershipChange::Remove(node) => format!("Remove {node}"),
        MembershipChange::Move { node, .. } => format!("Move {node}"),
    }
}

fn role_change(step: &Step<'_, Node>) -> Option<Effect> {
    let outranked = step.received.map(|_| rules::REFUSE);
    Some(match (&*step.before.role, &*step.after.role) {
        (before, after) if before == after => return None,
        (_, "leader") => Effect::new("becomes the leader with a majority of promises", rules::LEAD),
        ("leader", _) => Effect::new("stops leading", outranked),
        ("candidate", _) => Effect::new("gives up its ballot", outranked),
        (_, "candidate") => Effect::new("finds no leader", None),
        (_, "learner") => Effect::new("joins as a learner", rules::RECONFIGURE),
        (_, "removed") => Effect::new("learns of its removal", rules::RECONFIGURE),
        _ => Effect::new("becomes a voter", rules::RECONFIGURE),
    })
}

fn saved<S: Service>(step: &Step<'_, Node>, record: &NodeRecord) -> Option<Effect> {
    let NodeRecord::Agreement(record) = record else { return None };
    Some(match (record, step.core.consensus().role()) {
        (Record::Promised { ballot }, _) if ballot.node == step.node => {
            Effect::new(format!("becomes a candidate with ballot {ballot}"), rules::PREPARE)
        }
        (Record::Promised { ballot }, _) => {
            Effect::new(format!("promises to refuse ballots below {ballot}"), rules::PROMISE)
        }
        (Record::Accepted { slot, value, .. }, role) => {
            let text = value_text::<S>(step.node, value);
            let (action, rule) = match (role, value) {
                (Role::Leader(_), Value::Noop) => ("fills a gap with", rules::FILL),
                (Role::Leader(leader), _) if *slot < leader.reproposal_end() => {
                    ("proposes the reported value", rules::REPROPOSE)
                }
                (Role::Leader(_), _) => ("proposes", rules::PROPOSE),
                _ => ("votes for", rules::VOTE),
            };
            Effect::new(format!("{action} “{text}” in slot {slot}"), rule)
        }
        _ => return None,
    })
}

fn snapshot_effect(step: &Step<'_, Node>) -> Option<Effect> {
    if let Some(Message { request: Some(Request::JobDone(result)), .. }) = step.received
        && let JobResult::Restored(upto, _) = result
    {
        return Some(Effect::new(format!("installs a snapshot of {upto} slots"), rules::DOWNLOAD));
    }

    let last_compacted = |view: &NodeView| {
        view.log.iter().rfind(|cell| cell.state == CellState::Compacted).map(|cell| cell.slot)
    };
    let last = last_compacted(step.after)?;
    if last_compacted(step.before).is_some_and(|before| before >= last) {
        return None;
    }
    let clause = format!("drops the slots up to {last}, which its snapshot covers");
    Some(Effect::new(clause, rules::SNAPSHOT))
}

/// Describes the application of `slot`, unless it came with a snapshot.
fn applied<S: Service>(
    system: &S,
    step: &Step<'_, Node>,
    slot: Slot,
    shows_paxos: bool,
) -> Vec<Effect> {
    let Some(value) = step.core.consensus().chosen_log().value(slot) else { return Vec::new() };
    let mut effects = Vec::new();
    for command in value.commands().unwrap_or_default() {
        if let Some(effect) = system.applied(step, slot, &command) {
            effects.push(effect);
        } else if !shows_paxos
            && let Some(label) = S::command(step.node, &command)
            && !label.is_routine
        {
            effects.push(Effect::new(format!("applies “{}”", label.text), label.rule));
        }
    }

    if shows_paxos {
        let text = value_text::<S>(step.node, value);
        let (clause, rule) = if step.after.is_leader {
            (format!("has a majority for “{text}” in slot {slot}"), rules::CHOOSE)
        } else {
            (format!("learns that “{text}” is chosen in slot {slot}"), rules::LEARN)
        };
        let rule = if value.is_membership() { rules::RECONFIGURE } else { rule };
        // The rule of the service is the more specific one.
        let rule = if effects.is_empty() { Some(rule) } else { None };
        effects.insert(0, Effect::new(clause, rule));
    }
    effects
}

/// Says why a promise or a vote has changed nothing.
fn counted(step: &Step<'_, Node>) -> Option<Effect> {
    let Some(Reply::Consensus(reply)) = &step.received?.reply else { return None };
    let paxos = step.core.consensus();
    let is_needed = match (reply, paxos.role()) {
        (core::Reply::Promise(promise), Role::Candidate(candidate)) => {
            candidate.ballot() == promise.ballot
        }
        (core::Reply::Accepted(vote), Role::Leader(leader)) => {
            leader.ballot() == vote.ballot && paxos.chosen_log().value(vote.slot).is_none()
        }
        (core::Reply::Promise(_) | core::Reply::Accepted(_), _) => false,
        _ => return None,
    };

    let clause = if is_needed { "still waits for a majority" } else { "no longer needs it" };
    let rule = if let core::Reply::Promise(_) = reply { rules::LEAD } else { rules::CHOOSE };
    Some(Effect::new(clause, rule))
}
