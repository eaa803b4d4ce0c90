//! Simulates a counter under random faults, and catches a variant that replies without saving.
//!
//! ```text
//! cargo run -p simulator --example quickstart
//! ```

use std::time::Duration;

use protocol::{Action, Core, Effects, Input, Lsn, NodeId, Time};
use simulator::{CheckResult, ClusterView, FaultPlan, Io, Record, SystemUnderTest, World};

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

/// A client that sends 100 requests and checks each reply against the node's disk.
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
        io.request(Duration::ZERO, NodeId(1 + (self.requests % 3) as u16), self.requests, ());
        if self.requests < 100 {
            io.set_timer(Duration::from_millis(10), 0);
        }
    }

    fn check_action(
        &mut self,
        _: NodeId,
        action: &Action<Counter>,
        disk: &[(Lsn, u64)],
    ) -> CheckResult {
        let saved = disk.last().map_or(0, |(_, count)| *count);
        let Action::Reply { reply, .. } = action else { return Ok(()) };
        if *reply <= saved { Ok(()) } else { Err(format!("replied {reply}, but saved {saved}")) }
    }

    fn check_invariants(&mut self, _: NodeId, _: &ClusterView<'_, Counter>) -> CheckResult {
        Ok(())
    }

    fn check_quiescent(&self, _: &ClusterView<'_, Counter>) -> CheckResult {
        if self.requests == 100 { Ok(()) } else { Err("requests remain".into()) }
    }
}

pub(crate) fn main() {
    let nodes = [1, 2, 3].map(NodeId);
    // Seed 14 runs twice to show that a seed repeats its run exactly.
    for (seed, skips_save) in [(14, false), (14, false), (20, false), (14, true)] {
        let plan = FaultPlan::random(seed, &nodes, Duration::from_secs(1));
        let system = CounterSystem { requests: 0, replies: 0, skips_save };
        let mut world = World::new(system, &nodes, plan);
        let result = world.run(Duration::from_secs(5));
        let run = world.hash();
        let crashes = world.crashes;
        let replies = world.system.replies;
        println!("seed {seed}, run {run:x}: {crashes} crashes, {replies} replies: {result:?}");
        assert_eq!(result.is_err(), skips_save);
    }
}
