//! The node of the example `multi_paxos` keeps the guarantees of a log under random faults.
//!
//! The checks use only its messages, outputs and disks, so they do not rely on its own state.

#[path = "../../examples/multi_paxos.rs"]
pub mod example;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use example::{Node, Reply, Request};
use paxos::{
    Bytes, NodeId, Rng, Slot, Time, Value,
    agreement::{Ballot, Record},
};
use protocol::{Action, Lsn};
use simulator::{CheckResult, ClusterView, Fault, FaultPlan, Io, SystemUnderTest, World};

const SEEDS: u64 = 300;
const FAULT_PHASE: Duration = Duration::from_secs(2);
/// The limit for progress after the faults. A sync that began on a slow node can take 35 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);
/// The time between the client's commands to each node.
const COMMAND_INTERVAL: Duration = Duration::from_millis(20);
/// The number of commands that must succeed after the faults. It exceeds the leader's window.
const FINAL_COMMANDS: usize = 40;

#[derive(Default)]
struct Group {
    nodes: Vec<NodeId>,
    /// The number of commands sent. Each command is its own request id.
    sent: u64,
    /// The commands that were sent, and are neither refused nor in `log`.
    pending: BTreeSet<Bytes>,
    acknowledged: Vec<(Slot, Value)>,
    /// The client stops at this number of acknowledgments. It is set when the faults end.
    goal: Option<usize>,
    /// The first value that any node delivered in each slot.
    log: Vec<Value>,
    /// The number of slots that each node has delivered since its start.
    delivered: BTreeMap<NodeId, usize>,
    leaders: BTreeSet<Ballot>,
    restarts: u64,
}

fn command(request_id: u64) -> Bytes {
    request_id.to_string().into()
}

impl Group {
    fn check_delivery(&mut self, node: NodeId, slot: Slot, value: &Value) -> CheckResult {
        let broken = |rule| format!("{rule}, but {node} delivered {value:?} in slot {slot}");
        let next = self.delivered[&node];
        self.delivered.insert(node, next + 1);
        if slot != Slot(next as u64) {
            return Err(broken("A node delivers slots in order") + &format!(" instead of {next}"));
        }
        if next == self.log.len() {
            if *value != Value::Noop && !self.pending.remove(value.as_bytes()) {
                return Err(broken("Only a proposed command is chosen, and only once"));
            }
            self.log.push(value.clone());
        }
        let first = &self.log[next];
        if first != value {
            return Err(broken("A slot has one chosen value") + &format!(", which had {first:?}"));
        }
        Ok(())
    }
}

impl SystemUnderTest for Group {
    type Core = Node;

    fn recover(&mut self, node: NodeId, seed: u64, records: Vec<(Lsn, Record)>) -> Node {
        self.restarts += u64::from(!records.is_empty());
        self.delivered.insert(node, 0);
        Node::recover(
            node,
            &self.nodes,
            records.into_iter().map(|(_, record)| record).collect(),
            seed,
        )
    }

    // Every node gets a different command, so that rival leaders propose different values.
    fn on_timer(&mut self, _: u64, io: &mut Io<Node>) {
        for &node in &self.nodes {
            self.sent += 1;
            self.pending.insert(command(self.sent));
            let delay = io.rng.between(Duration::ZERO, COMMAND_INTERVAL);
            io.request(delay, node, self.sent, Request::Command(command(self.sent)));
        }
        if self.goal.is_none_or(|goal| self.acknowledged.len() < goal) {
            io.set_timer(COMMAND_INTERVAL, 0);
        }
    }

    fn on_reply(&mut self, request_id: u64, reply: Reply, _: &mut Io<Node>) {
        let command = command(request_id);
        match reply {
            Reply::Command(Some(slot)) => self.acknowledged.push((slot, Value::Data(command))),
            _ => assert!(self.pending.remove(&command), "A refused command is never chosen"),
        }
    }

    fn on_output(&mut self, _: NodeId, _: (Slot, Value), _: &mut Io<Node>) {}

    fn check_action(
        &mut self,
        node: NodeId,
        action: &Action<Node>,
        disk: &[(Lsn, Record)],
    ) -> CheckResult {
        let (sent, voted_in) = match action {
            Action::Output((slot, value)) => return self.check_delivery(node, *slot, value),
            Action::Send { request: Request::Heartbeat(chosen), .. } => {
                self.leaders.insert(chosen.ballot);
                return Ok(());
            }
            Action::Send { request: Request::Prepare(prepare), .. } => (prepare.ballot, None),
            Action::Reply { reply: Reply::Promise(promise), .. } => (promise.ballot, None),
            Action::Reply { reply: Reply::Accepted(vote), .. } => (vote.ballot, Some(vote.slot)),
            _ => return Ok(()),
        };

        let is_durable = disk.iter().rev().any(|(_, record)| match *record {
            Record::Promised { ballot } => ballot == sent && voted_in.is_none(),
            Record::Accepted { ballot, slot, .. } => {
                ballot == sent && voted_in.is_none_or(|voted| voted == slot)
            }
            _ => false,
        });
        let rule = "Promises and votes are durable before they are sent";
        if !is_durable {
            return Err(format!("{rule}, but {node} lacks one at {sent}"));
        }
        Ok(())
    }

    fn check_invariants(&mut self, _: NodeId, _: &ClusterView<'_, Node>) -> CheckResult {
        Ok(())
    }

    fn check_quiescent(&self, view: &ClusterView<'_, Node>) -> CheckResult {
        if self.goal.is_none_or(|goal| self.acknowledged.len() < goal) {
            return Err("Commands succeed once the faults end, but the client still waits".into());
        }
        let logged = |slot: &Slot| self.log.get(slot.0 as usize);
        if let Some((slot, value)) = self.acknowledged.iter().find(|(s, v)| logged(s) != Some(v)) {
            let rule = "An acknowledged command is delivered in its slot";
            let found = logged(slot);
            return Err(format!("{rule}, but slot {slot} has {found:?} instead of {value:?}"));
        }
        match view.cores().find(|(node, _)| self.delivered[node] < self.log.len()) {
            Some((node, _)) => Err(format!(
                "Every node catches up once the faults end, but {node} lacks slot {}",
                self.delivered[&node]
            )),
            None => Ok(()),
        }
    }
}

/// Returns random faults, with further partitions that last long enough for an election.
fn plan(seed: u64, nodes: &[NodeId]) -> FaultPlan {
    let mut plan = FaultPlan::random(seed, nodes, FAULT_PHASE);
    let mut rng = Rng::new(seed);
    for _ in 0..rng.below(12) {
        let at = Time::ZERO.plus(rng.between(Duration::ZERO, FAULT_PHASE));
        let (left, right) = nodes.iter().partition(|_| rng.chance(500));
        plan.faults.push((at, Fault::Partition(vec![left, right])));
        // Heavy loss leaves gaps, and nodes that know more than their next leader.
        let node = rng.pick(nodes);
        plan.faults.push((at, Fault::Lossy { node, rate: rng.below(600) }));
    }
    plan.faults.sort_by_key(|(at, _)| *at);
    plan
}

/// Runs one simulation, and returns how often each kind of event happened.
fn run(seed: u64) -> [(&'static str, u64); 7] {
    let nodes: Vec<_> = (1..=[3, 3, 5][seed as usize % 3]).map(NodeId).collect();
    let group = Group { nodes: nodes.clone(), ..Group::default() };
    let mut world = World::new(group, &nodes, plan(seed, &nodes));
    let advance = |world: &mut World<Group>, duration| {
        let result = world.run_until(world.now().plus(duration));
        result.unwrap_or_else(|violation| panic!("{} (at {})", violation.message, violation.at));
    };
    world.start();
    advance(&mut world, FAULT_PHASE);

    // A majority must be enough, so in half of the runs a minority never returns.
    if seed.is_multiple_of(2) {
        for node in &nodes[..nodes.len() / 2] {
            world.destroy(*node);
        }
    }
    world.heal_all();
    world.system.goal = Some(world.system.acknowledged.len() + FINAL_COMMANDS);
    let deadline = world.now().plus(RECOVERY_TIMEOUT);
    while let Err(message) = world.system.check_quiescent(&world.view()) {
        assert!(world.now() < deadline, "{message}");
        advance(&mut world, COMMAND_INTERVAL);
    }

    let group = &world.system;
    let view = world.view();
    let records = nodes.iter().flat_map(|node| view.durable(*node));
    let fetched = records.filter(|(_, record)| matches!(record, Record::Learned { .. }));
    [
        ("a change of leader", group.leaders.len() as u64 - 1),
        ("a restart", group.restarts),
        ("a catch-up", fetched.count() as u64),
        ("a no-op", group.log.iter().filter(|value| **value == Value::Noop).count() as u64),
        ("a lost message", world.stats.lost),
        ("a partition", world.stats.cut),
        ("a crash that lost records", world.stats.lost_writes + world.stats.torn_writes),
    ]
}

#[test]
fn example_agrees_under_faults_and_progresses_after_them() {
    let mut runs_with = BTreeMap::<&str, u64>::new();
    for (event, count) in simulator::seeds(SEEDS, run).into_iter().flatten() {
        *runs_with.entry(event).or_default() += u64::from(count > 0);
    }
    let is_varied = runs_with.values().all(|runs| *runs >= SEEDS / 20);
    assert!(
        is_varied || simulator::has_few_seeds(),
        "too few runs had some of these events: {runs_with:?}"
    );
}
