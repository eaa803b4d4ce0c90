//! Tests that the simulator and the test tools detect the bugs they are built for.

mod depth;
mod self_checks;
mod traces;

use std::time::Duration;

use protocol::{Action, Core, Effects, Immediate, Input, Lsn, NodeId, Responder, Time};

use simulator::{
    CheckResult, ClusterView, DurationRange, Fault, FaultPlan, Io, Record, SystemUnderTest, World,
    shrink,
};

/// A counter that broadcasts each increment. With `replies_early`, it replies before the count is
/// durable.
struct Counter {
    me: NodeId,
    peers: Vec<NodeId>,
    count: u64,
    replies_early: bool,
    needs_wake: bool,
}

#[derive(Clone, Debug)]
enum Request {
    Increment,
    Update(u64),
}

#[derive(Clone, Debug)]
struct Count(u64);
impl Immediate for Count {
    const SAFE_BECAUSE: &'static str = "deliberately unsafe: the simulator must detect it";
}

impl Core for Counter {
    type Request = Request;
    type Reply = Count;
    type Record = u64;
    type Output = u64;

    fn step(&mut self, _: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        let is_woken = !self.needs_wake || matches!(input, Input::Wake);
        assert!(is_woken, "the first input of every incarnation must be Wake");
        match input {
            Input::Request { responder, request: Request::Increment } => {
                self.count += 1;
                fx.save(self.count);
                for peer in self.peers.iter().filter(|peer| **peer != self.me) {
                    fx.send(*peer, Request::Update(self.count));
                }
                self.reply(responder, fx);
            }
            Input::Request { responder, request: Request::Update(count) } => {
                self.count = self.count.max(count);
                fx.save(self.count);
                self.reply(responder, fx);
            }
            Input::Wake => self.needs_wake = false,
            _ => {}
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.needs_wake.then_some(Time::ZERO)
    }
}

impl Counter {
    fn reply(&self, responder: Responder, fx: &mut Effects<Self>) {
        if self.replies_early {
            fx.reply_immediately(responder, Count(self.count));
        } else {
            fx.reply(responder, Count(self.count));
        }
    }
}

struct CounterSystem {
    nodes: Vec<NodeId>,
    replies_early: bool,
    record_bytes: u64,
    replies: u64,
    requests: u64,
}

impl SystemUnderTest for CounterSystem {
    type Core = Counter;

    fn recover(&mut self, node: NodeId, _: u64, records: Vec<Record<Counter>>) -> Counter {
        let count = records.last().map_or(0, |(_, count)| *count);
        Counter {
            me: node,
            peers: self.nodes.clone(),
            count,
            replies_early: self.replies_early,
            needs_wake: true,
        }
    }

    fn on_output(&mut self, _: NodeId, _: u64, _: &mut Io<Counter>) {}

    fn on_reply(&mut self, _: u64, _: Count, _: &mut Io<Counter>) {
        self.replies += 1;
    }

    fn on_timer(&mut self, _: u64, io: &mut Io<Counter>) {
        if self.requests < 200 {
            self.requests += 1;
            let node = io.rng.pick(&self.nodes);
            io.request(Duration::ZERO, node, self.requests, Request::Increment);
            io.set_timer(Duration::from_millis(5), 0);
        }
    }

    fn size(&self, _: simulator::Payload<'_, Counter>) -> u64 {
        self.record_bytes
    }

    fn check_action(
        &mut self,
        node: NodeId,
        action: &Action<Counter>,
        durable: &[(Lsn, u64)],
    ) -> CheckResult {
        match action {
            Action::Reply { reply: Count(count), .. }
                if durable.last().is_none_or(|(_, saved)| saved < count) =>
            {
                Err(format!("{node} replied before its sync"))
            }
            _ => Ok(()),
        }
    }

    fn check_invariants(&mut self, _: NodeId, _: &ClusterView<'_, Counter>) -> CheckResult {
        Ok(())
    }

    fn check_quiescent(&self, _: &ClusterView<'_, Counter>) -> CheckResult {
        if self.requests == 200 { Ok(()) } else { Err("still counting".into()) }
    }
}

#[derive(PartialEq)]
enum Replies {
    AfterSync,
    Early,
}

fn world(seed: u64, replies: Replies) -> World<CounterSystem> {
    let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
    let plan = FaultPlan::random(seed, &nodes, Duration::from_secs(2));
    let system = CounterSystem {
        nodes: nodes.clone(),
        replies_early: replies == Replies::Early,
        record_bytes: 8,
        replies: 0,
        requests: 0,
    };
    World::new(system, &nodes, plan)
}

#[test]
fn same_seed_gives_same_run() {
    simulator::seeds(20, |seed| {
        let runs: Vec<(u64, u64)> = (0..2)
            .map(|_| {
                let mut world = world(seed, Replies::AfterSync);
                world.run(Duration::from_secs(5)).expect("a correct counter passes");
                (world.hash(), world.events)
            })
            .collect();
        assert_eq!(runs[0], runs[1], "seed {seed}");
    });
}

#[test]
fn reply_before_sync_is_detected() {
    let violation = world(1, Replies::Early)
        .run(Duration::from_secs(5))
        .expect_err("the counter replies early");
    assert!(violation.message.contains("replied before its sync"), "{violation:?}");
}

#[test]
fn records_that_pile_up_before_a_slow_disk_are_detected() {
    let nodes = [NodeId(1)];
    for (sync_millis, is_detected) in [(1, false), (300, true)] {
        let mut plan = FaultPlan::fault_free(1, Duration::from_secs(2));
        plan.profile.sync_latency = DurationRange::new(
            Duration::from_millis(sync_millis),
            Duration::from_millis(sync_millis + 1),
        );
        let system = CounterSystem {
            nodes: nodes.into(),
            replies_early: false,
            record_bytes: 1 << 20,
            replies: 0,
            requests: 0,
        };

        match World::new(system, &nodes, plan).run(Duration::from_secs(5)) {
            Ok(()) => assert!(!is_detected, "60 MiB waited for the disk without a violation"),
            Err(violation) => assert!(
                is_detected && violation.message.starts_with("bounded memory"),
                "{violation:?}"
            ),
        }
    }
}

#[test]
fn failing_plan_shrinks_to_causing_fault() {
    let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
    let mut plans = (0..).map(|seed| FaultPlan::random(seed, &nodes, Duration::from_secs(9)));
    let plan = plans.find(|plan| plan.faults.len() > 12).expect("a plan with many faults");
    let culprit = plan.faults[7].clone();
    let shrunk = shrink(plan, 500, |plan| plan.faults.contains(&culprit));
    assert_eq!(shrunk.faults, [culprit]);
}

/// Inputs for a paused node are postponed. If it restarts during the pause, they must not arrive
/// before its first `Wake`.
#[test]
fn restart_during_pause_delivers_wake_first() {
    let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
    let mut plan = FaultPlan::fault_free(7, Duration::from_secs(2));
    let at = |ms| Time::ZERO.plus(Duration::from_millis(ms));
    plan.faults = vec![
        (at(100), Fault::Pause(NodeId(1), Duration::from_millis(50))),
        (at(120), Fault::Crash(NodeId(1))),
        (at(130), Fault::Restart(NodeId(1))),
    ];
    let system = CounterSystem {
        nodes: nodes.clone(),
        replies_early: false,
        record_bytes: 8,
        replies: 0,
        requests: 0,
    };
    World::new(system, &nodes, plan).run(Duration::from_secs(5)).expect("a correct counter passes");
}

/// A system that took a running node for paused would hold back that node's timers.
#[test]
fn hosts_know_that_a_restart_ends_a_pause() {
    let node = NodeId(1);
    let at = |ms| Time::ZERO.plus(Duration::from_millis(ms));
    let mut plan = FaultPlan::fault_free(7, Duration::from_secs(2));
    plan.faults =
        [100, 300].map(|ms| (at(ms), Fault::Pause(node, Duration::from_millis(50)))).into();
    let mut hosts = simulator::Hosts::new(&plan);
    assert!(hosts.remaining_pause(node, at(130)).is_some());

    hosts.end_pause(node, at(120));
    assert_eq!(hosts.remaining_pause(node, at(130)), None);
    assert_eq!(hosts.remaining_pause(node, at(330)), Some(Duration::from_millis(20)));
}

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main();
}

#[test]
#[should_panic(expected = "no golden bytes")]
fn variant_without_golden_bytes_is_detected() {
    let variants = simulator::variants!(Option<u8>: "some" => Some(_), "none" => None);
    simulator::Golden::new("never").add_messages(&[Some(1)], variants);
}

#[test]
#[should_panic(expected = "cargo xtask replay -p simulator failing_seed_is_named --seed ")]
fn failing_seed_is_named() {
    simulator::seeds(5, |seed| assert_ne!(seed % 5, 3));
}
