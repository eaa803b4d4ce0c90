//! Searches over the interleavings of messages and timers on three whole cores, in a few situations
//! and without crashes. `model_check.rs` has the complete check of agreement. A search that is cut
//! off before its end says so in its name.
//!
//! Cores cannot be cloned, so each state is rebuilt by replaying the choices that led to it.
//! `World::key` defines which states count as equal.

use std::{
    cell::Cell,
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
};

use bytes::Bytes;
use paxos::{
    Config, Mode, Slot,
    core::{LocalRequest, Output, Paxos, Reply, Request, Role},
};
use protocol::{Action, CallId, DurableCore, Lsn, NodeId, Time};

const NODES: usize = 3;
const EXHAUSTIVE: &str = "a search without endless timers ends before it is cut off";

/// Returns the number of states after which a search is cut off.
fn max_states() -> usize {
    if simulator::is_shallow() { 3_000 } else { 12_000 }
}
/// The maximum number of actions and timers on the way to one state.
const MAX_STEPS: u32 = 100_000;

enum Payload {
    Request(Request),
    Reply(Reply),
}

struct Envelope {
    from: usize,
    to: usize,
    call: CallId,
    payload: Payload,
}

impl Envelope {
    fn describe(&self) -> String {
        let from = self.from + 1;
        let to = self.to + 1;
        match &self.payload {
            Payload::Request(request) => format!("n{to} <- n{from}  {request:?}"),
            Payload::Reply(reply) => format!("n{to} <- n{from}  {reply:?}"),
        }
    }
}

/// A call to or from the isolated node.
struct FailedCall {
    caller: usize,
    to: NodeId,
    call: CallId,
}

/// A possible next step.
#[derive(Clone, Copy, Debug)]
enum Choice {
    /// Delivers the message at this index of `in_flight`.
    Deliver(usize),
    /// Fires this node's next timer.
    Wake(usize),
    /// Submits the second command to this node.
    AppendSecond(usize),
}

/// A peer request that awaits its reply.
struct PendingCall {
    /// The index of the node that has sent the request.
    caller: usize,
    call: CallId,
}

/// Three nodes and the messages in flight between them. Nodes are identified by index, from 0.
struct World {
    durable_cores: Vec<DurableCore<Paxos>>,
    now: Time,
    in_flight: Vec<Envelope>,
    /// The unanswered peer requests, by request id.
    pending_calls: BTreeMap<u64, PendingCall>,
    last_request_id: u64,
    /// The slot of each acknowledged command, by request id.
    acknowledged: BTreeMap<u64, Slot>,
    /// The values that each node has delivered, as `Debug` text.
    logs: Vec<Vec<(Slot, String)>>,
    /// The index of the node that is cut off.
    isolated: Option<usize>,
    /// The failed calls that have not been reported yet.
    failed_calls: Vec<FailedCall>,
    has_second_command: bool,
    /// The number of timer expirations on each node.
    wake_counts: [u32; NODES],
    steps: u32,
}

/// The request ids of the two commands.
const FIRST: u64 = 1;
const SECOND: u64 = 2;
/// The request id of all other local requests.
const OTHER: u64 = 3;

impl World {
    fn new(mode: Mode) -> Self {
        let members: Vec<NodeId> = (1..=NODES as u16).map(NodeId).collect();
        let durable_core = |me: &NodeId| {
            let mut config = Config { mode, ..Config::new(*me, members.clone()) };
            config.tuning.trailing_slots = 0;
            let core = Paxos::recover(
                config.clone(),
                u64::from(me.0),
                Slot(0),
                paxos::testing::founded(&config),
            )
            .expect("valid configuration");
            DurableCore::new(*me, core, Lsn(0))
        };

        let mut world = Self {
            durable_cores: members.iter().map(durable_core).collect(),
            now: Time::ZERO,
            in_flight: Vec::new(),
            pending_calls: BTreeMap::new(),
            last_request_id: 100, // Above the ids of local requests.
            acknowledged: BTreeMap::new(),
            logs: vec![Vec::new(); NODES],
            isolated: None,
            failed_calls: Vec::new(),
            has_second_command: false,
            wake_counts: [0; NODES],
            steps: 0,
        };

        // Only the first node's timers fire, so it wins the election.
        for round in 0.. {
            if is_leader(&world, 0) {
                break;
            }
            assert!(round < 1000, "progress: no leader is elected");
            world.wake(0);
            world.deliver_all();
        }
        world
    }

    /// Executes the actions of `node` until it is idle. Its records become durable immediately.
    fn process_actions(&mut self, node: usize) {
        loop {
            self.steps += 1;
            assert!(self.steps < MAX_STEPS, "progress: the nodes never become idle");
            let records = self.durable_cores[node].drain_records().count();
            if records > 0 {
                let saved = self.durable_cores[node].saved_lsn();
                self.durable_cores[node].on_durable(self.now, saved);
            }

            let Some(action) = self.durable_cores[node].next_action() else {
                if let Some(index) =
                    self.failed_calls.iter().position(|failed| failed.caller == node)
                {
                    let FailedCall { to, call, .. } = self.failed_calls.remove(index);
                    self.durable_cores[node].on_call_failed(self.now, to, call);
                    continue;
                }
                if self.durable_cores[node].deadline().is_some_and(|deadline| deadline <= self.now)
                {
                    self.durable_cores[node].wake(self.now);
                    continue;
                }
                if records == 0 {
                    return;
                }
                continue;
            };

            match action {
                Action::Send { to, call, request } => {
                    self.send(node, usize::from(to.0) - 1, call, Payload::Request(request));
                }
                Action::Reply { request_id, reply } => {
                    if let Some(PendingCall { caller, call }) =
                        self.pending_calls.remove(&request_id)
                    {
                        self.send(node, caller, call, Payload::Reply(reply));
                    }
                }
                Action::Output(Output::Decided { slot, value, responders }) => {
                    let request_ids = responders.iter().filter_map(|client| client.request_id());
                    self.acknowledged.extend(request_ids.map(|request_id| (request_id, slot)));
                    self.logs[node].push((slot, format!("{value:?}")));
                }
                Action::Output(_) | Action::TruncateLog(_) => {}
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, call: CallId, payload: Payload) {
        if self.isolated != Some(from) && self.isolated != Some(to) {
            self.in_flight.push(Envelope { from, to, call, payload });
        } else if matches!(payload, Payload::Request(_)) {
            self.failed_calls.push(FailedCall { caller: from, to: NodeId(to as u16 + 1), call });
        }
    }

    fn deliver(&mut self, index: usize) {
        let Envelope { from, to, call, payload } = self.in_flight.remove(index);
        let peer = NodeId(from as u16 + 1);
        match payload {
            Payload::Request(request) => {
                self.last_request_id += 1;
                self.pending_calls.insert(self.last_request_id, PendingCall { caller: from, call });
                self.durable_cores[to].on_request(
                    self.now,
                    self.last_request_id,
                    Some(peer),
                    request,
                );
            }
            Payload::Reply(reply) => self.durable_cores[to].on_reply(self.now, peer, call, reply),
        }
        self.process_actions(to);
    }

    fn deliver_all(&mut self) {
        while !self.in_flight.is_empty() {
            self.deliver(0);
        }
    }

    fn wake(&mut self, node: usize) {
        let Some(deadline) = self.durable_cores[node].deadline() else { return };
        self.wake_counts[node] += 1;
        self.now = self.now.max(deadline);
        self.durable_cores[node].wake(self.now);
        self.process_actions(node);
    }

    fn append(&mut self, node: usize, request_id: u64, command: &'static str) {
        let command = Bytes::from_static(command.as_bytes());
        self.submit(node, request_id, LocalRequest::Propose(command));
    }

    fn submit(&mut self, node: usize, request_id: u64, request: LocalRequest) {
        self.durable_cores[node].on_request(self.now, request_id, None, request.into());
        self.process_actions(node);
    }

    fn isolate(&mut self, isolated: usize) {
        self.isolated = Some(isolated);
        self.in_flight.retain(|message| message.from != isolated && message.to != isolated);
    }

    fn apply(&mut self, choice: Choice) {
        match choice {
            Choice::Deliver(index) => self.deliver(index),
            Choice::Wake(node) => self.wake(node),
            Choice::AppendSecond(node) => {
                self.has_second_command = true;
                self.append(node, SECOND, "second");
            }
        }
    }

    /// Returns the slot in which the request was acknowledged, if it was.
    fn acked_slot(&self, request_id: u64) -> Option<Slot> {
        self.acknowledged.get(&request_id).copied()
    }

    fn key(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for durable_core in &self.durable_cores {
            durable_core.core().acceptor().hash(&mut hasher);
            durable_core.core().chosen_log().hash(&mut hasher);
            durable_core.core().role().hash(&mut hasher);
            durable_core
                .deadline()
                .map(|deadline| deadline.0.saturating_sub(self.now.0))
                .hash(&mut hasher);
        }
        let mut messages: Vec<_> = self.in_flight.iter().map(Envelope::describe).collect();
        messages.sort_unstable();
        messages.hash(&mut hasher);
        self.acknowledged.hash(&mut hasher);
        (self.has_second_command, self.isolated, self.wake_counts, &self.logs).hash(&mut hasher);
        hasher.finish()
    }

    /// Checks that nodes agree on each slot and on the order, and that acknowledged commands are in
    /// the log.
    fn check(&self) -> Result<(), String> {
        let mut chosen = BTreeMap::new();
        for durable_core in &self.durable_cores {
            for (slot, value) in durable_core.core().chosen_log().values_from(Slot(0)) {
                if *chosen.entry(slot).or_insert(value) != value {
                    return Err(format!("agreement: two values in slot {slot}"));
                }
            }
        }

        let longest = self.logs.iter().max_by_key(|log| log.len()).expect("nodes");
        if let Some(log) = self.logs.iter().find(|log| !longest.starts_with(log)) {
            let difference = simulator::difference(log, longest);
            return Err(format!(
                "apply order: two nodes have delivered different logs\n{difference}"
            ));
        }

        let first = self.acked_slot(FIRST);
        let second = self.acked_slot(SECOND);
        if second.is_some_and(|second| first.is_none_or(|first| second <= first)) {
            return Err(format!(
                "linearizability: the second command is in {second:?}, the first in {first:?}"
            ));
        }

        for (slot, command) in [(first, "first"), (second, "second")] {
            let is_in_log = slot.is_none_or(|slot| {
                longest
                    .iter()
                    .any(|(logged_slot, value)| *logged_slot == slot && value.contains(command))
            });
            if !is_in_log {
                return Err(format!(
                    "one outcome: {command} was acknowledged and is not in its slot"
                ));
            }
        }
        Ok(())
    }
}

fn is_leader(world: &World, node: usize) -> bool {
    matches!(world.durable_cores[node].core().role(), Role::Leader(_))
}

/// The initial state, the possible steps and the goal of a search.
struct Search<'a> {
    root: &'a dyn Fn() -> World,
    choices: fn(&World) -> Vec<Choice>,
    goal: fn(&World) -> bool,
    /// How many more states may be checked before the search stops going deeper.
    budget: Cell<usize>,
}

struct State<'a> {
    search: &'a Search<'a>,
    path: Vec<Choice>,
    world: World,
}

impl simulator::Model for State<'_> {
    type Action = Choice;

    fn actions(&self) -> Vec<Choice> {
        let is_over = self.search.budget.get() == 0 || (self.search.goal)(&self.world);
        if is_over { Vec::new() } else { (self.search.choices)(&self.world) }
    }

    fn successor(&self, choice: &Choice) -> Self {
        let path = [self.path.as_slice(), &[*choice]].concat();
        Self { search: self.search, world: replay((self.search.root)(), &path), path }
    }

    fn key(&self) -> impl Hash {
        self.world.key()
    }

    fn describe(&self, choice: &Choice) -> String {
        if self.path.is_empty() {
            for (node, durable_core) in (1..).zip(&self.world.durable_cores) {
                let core = durable_core.core();
                simulator::event!(
                    "after the setup, n{node} has {}",
                    crate::scripts::describe(core)
                );
            }
        }
        match *choice {
            Choice::Deliver(index) => self.world.in_flight[index].describe(),
            Choice::Wake(node) => format!("the timer of n{} fires", node + 1),
            Choice::AppendSecond(node) => format!("n{} gets the second command", node + 1),
        }
    }
}

fn replay(mut world: World, path: &[Choice]) -> World {
    for choice in path {
        world.apply(*choice);
    }
    world
}

/// The result of a [`search`].
struct Found {
    /// A shortest path to the goal.
    path: Vec<Choice>,
    /// Whether the search ended before it was cut off.
    is_exhaustive: bool,
}

/// Searches breadth-first from `root`. Each state must satisfy `goal` or have a next step.
fn search(
    root: &dyn Fn() -> World,
    choices: fn(&World) -> Vec<Choice>,
    goal: fn(&World) -> bool,
) -> Found {
    let search = Search { root, choices, goal, budget: Cell::new(max_states()) };
    let start = State { search: &search, path: Vec::new(), world: root() };
    let mut shortest_path = None;
    let states = simulator::explore(start, usize::MAX, |State { world, path, .. }| {
        search.budget.update(|left| left.saturating_sub(1));
        if goal(world) {
            shortest_path.get_or_insert_with(|| path.clone());
        } else if choices(world).is_empty() {
            return Err("progress: no step is possible, but the goal is not reached".into());
        }
        world.check()
    });

    Found {
        path: shortest_path.expect("progress: no order of events reaches the goal"),
        is_exhaustive: states < max_states(),
    }
}

fn deliveries(world: &World) -> Vec<Choice> {
    (0..world.in_flight.len()).map(Choice::Deliver).collect()
}

/// Returns a state in which node 0 leads and has proposed the first command, and node 2 is
/// isolated.
fn first_command_in_flight() -> World {
    let mut world = World::new(Mode::Append);
    world.isolate(2);
    world.append(0, FIRST, "first");
    world
}

#[test]
fn majority_decides_in_every_order_of_messages() {
    // Without timers, the majority decides in every message order.
    let Found { path, is_exhaustive } =
        search(&first_command_in_flight, deliveries, |world| world.acked_slot(FIRST).is_some());
    simulator::assert_choice(is_exhaustive, EXHAUSTIVE);

    // The same leader commits a second command while messages about the first command are still in
    // flight.
    let after_first = || replay(first_command_in_flight(), &path);
    let same_leader = || replay(after_first(), &[Choice::AppendSecond(0)]);
    let Found { is_exhaustive, .. } =
        search(&same_leader, deliveries, |world| world.acked_slot(SECOND).is_some());
    simulator::assert_choice(is_exhaustive, EXHAUSTIVE);
}

/// With timers and the leader isolated, the other two must elect a leader and keep the command that
/// only one of them has voted for. Timers make the states endless, so these searches are cut off.
#[test]
fn new_leader_keeps_the_command_in_a_search_that_is_cut_off() {
    let Found { path, .. } =
        search(&first_command_in_flight, deliveries, |world| world.acked_slot(FIRST).is_some());
    let after_first = || replay(first_command_in_flight(), &path);

    let leader_isolated = || {
        let mut world = after_first();
        world.isolate(0);
        world
    };
    let with_timer_of_node_1 = |world: &World| [deliveries(world), vec![Choice::Wake(1)]].concat();
    let Found { path, .. } =
        search(&leader_isolated, with_timer_of_node_1, |world| is_leader(world, 1));

    let with_both_timers = |world: &World| {
        let mut choices = deliveries(world);
        choices.extend((1..NODES).map(Choice::Wake));
        let can_append = |node: &usize| !world.has_second_command && is_leader(world, *node);
        choices.extend((1..NODES).filter(can_append).map(Choice::AppendSecond));
        choices
    };
    search(&|| replay(leader_isolated(), &path), with_both_timers, |world| {
        world.acked_slot(SECOND).is_some()
    });
}

/// Completes the leader's work while node 2 is isolated, then isolates the leader instead.
fn isolate_leader_when_idle(mut world: World) -> World {
    world.deliver_all();
    world.wake(0); // Announces what was chosen.
    world.deliver_all();
    world.isolate(0);
    world
}

/// Returns all deliveries or, if there is none, the earliest timer among `nodes`.
fn deliveries_then_timer(world: &World, nodes: &[usize]) -> Vec<Choice> {
    let next = nodes.iter().min_by_key(|node| world.durable_cores[**node].deadline());
    match next {
        Some(node) if world.in_flight.is_empty() => vec![Choice::Wake(*node)],
        _ => deliveries(world),
    }
}

#[test]
fn node_that_needs_a_snapshot_does_not_win_the_election() {
    let root = || {
        let mut world = isolate_leader_when_idle(first_command_in_flight());
        world.submit(1, OTHER, LocalRequest::Compact(Slot(1)));
        // Node 2 times out first.
        world.now = world.now.plus(std::time::Duration::from_secs(1));
        world.wake(2);
        world
    };
    let Found { is_exhaustive, .. } = search(
        &root,
        |world| deliveries_then_timer(world, &[1, 2]),
        |world| {
            assert!(!is_leader(world, 2));
            is_leader(world, 1)
        },
    );
    simulator::assert_choice(is_exhaustive, EXHAUSTIVE);
}

/// Slot 0 stays unused, and slot 1 is chosen while node 2 is isolated. Node 2 then starts a
/// different value in slot 1, and must learn the chosen one.
#[test]
fn value_chosen_above_a_gap_reaches_all_nodes() {
    let start = |text: &'static str| LocalRequest::Start(Slot(1), Bytes::from(text));
    let root = || {
        let mut world = World::new(Mode::Explicit);
        world.isolate(2);
        world.submit(0, OTHER, start("chosen"));
        let mut world = isolate_leader_when_idle(world);
        world.submit(2, OTHER, start("rival"));
        world
    };
    let timers: [fn(&World) -> Vec<Choice>; 2] =
        [|world| deliveries_then_timer(world, &[1, 2]), |world| deliveries_then_timer(world, &[2])];
    for choices in timers {
        let Found { is_exhaustive, .. } = search(&root, choices, |world| !world.logs[2].is_empty());
        simulator::assert_choice(is_exhaustive, EXHAUSTIVE);
    }
}
