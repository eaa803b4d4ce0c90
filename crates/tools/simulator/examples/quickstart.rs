//! Simulates a counter under random faults, and catches a variant that replies without saving.
//!
//! ```text
//! cargo run -p simulator --example quickstart
//! ```

use std::time::Duration;

use protocol::{Action, Core, Effects, Input, Lsn, NodeId, Time};
use simulator::{
    CheckResult, ClusterView, FaultPlan, Io, Record, SystemUnderTest, Violation, World,
};

/// The number of requests that the client sends.
const REQUESTS: u64 = 100;

/// A core that increments its count for each request and replies with it.
struct Counter {
    count: u64,
    /// Enables the bug: the count is never written to disk.
    skips_save: bool,
}

impl Core for Counter {
    type Request = ();
    type Reply = u64;
    type Record = u64;
    type Output = ();

    fn step(&mut self, _: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        let Input::Request { responder, .. } = input else { return };
        self.count += 1;
        if !self.skips_save {
            fx.save(self.count);
        }
        fx.reply(responder, self.count);
    }

    fn deadline(&self) -> Option<Time> {
        None
    }
}

/// A client that sends requests to three nodes in turn. Each reply is checked against the disk.
struct CounterSystem {
    requests: u64,
    replies: u64,
    skips_save: bool,
}

impl SystemUnderTest for CounterSystem {
    type Core = Counter;

    fn recover(&mut self, _: NodeId, _seed: u64, records: Vec<Record<Counter>>) -> Counter {
        let count = records.last().map_or(0, |(_, count)| *count);
        Counter { count, skips_save: self.skips_save }
    }

    fn on_output(&mut self, _: NodeId, (): (), _: &mut Io<Counter>) {}

    fn on_reply(&mut self, _request_id: u64, _count: u64, _: &mut Io<Counter>) {
        self.replies += 1;
    }

    fn on_timer(&mut self, _token: u64, io: &mut Io<Counter>) {
        self.requests += 1;
        let node = NodeId(1 + (self.requests % 3) as u16);
        io.request(Duration::ZERO, node, self.requests, ());

        if self.requests < REQUESTS {
            io.set_timer(Duration::from_millis(10), 0);
        }
    }

    fn check_action(
        &mut self,
        _: NodeId,
        action: &Action<Counter>,
        disk: &[(Lsn, u64)],
    ) -> CheckResult {
        let Action::Reply { reply, .. } = action else { return Ok(()) };
        let saved = disk.last().map_or(0, |(_, count)| *count);
        if *reply > saved {
            return Err(format!("replied {reply}, but saved {saved}"));
        }
        Ok(())
    }

    fn check_invariants(&mut self, _: NodeId, _: &ClusterView<'_, Counter>) -> CheckResult {
        Ok(())
    }

    fn check_quiescent(&self, _: &ClusterView<'_, Counter>) -> CheckResult {
        if self.requests < REQUESTS {
            return Err("requests remain".into());
        }
        Ok(())
    }
}

pub(crate) fn main() {
    // Seed 14 runs twice to show that a seed repeats its run exactly.
    for seed in [14, 14, 20] {
        let correct = CounterSystem { requests: 0, replies: 0, skips_save: false };
        assert!(simulate(seed, correct).is_ok());
    }

    let buggy = CounterSystem { requests: 0, replies: 0, skips_save: true };
    assert!(simulate(14, buggy).is_err());
}

/// Runs `system` on three nodes, with the faults that `seed` chooses, and prints the result.
fn simulate(seed: u64, system: CounterSystem) -> Result<(), Violation> {
    let nodes = [1, 2, 3].map(NodeId);
    let plan = FaultPlan::random(seed, &nodes, Duration::from_secs(1));
    let mut world = World::new(system, &nodes, plan);
    let result = world.run(Duration::from_secs(5));

    let run = world.hash();
    let crashes = world.crashes;
    let replies = world.system.replies;
    println!("seed {seed}, run {run:x}: {crashes} crashes, {replies} replies: {result:?}");
    result
}
