//! Simulates a counter under random faults, and catches a variant that replies without saving.
//!
//! ```text
//! cargo run -p sim --example quickstart
//! ```

use std::time::Duration;

use protocol::{Action, Core, Effects, Input, Lsn, NodeId, Time};
use sim::{FaultPlan, Io, SystemUnderTest, View, World, world::Record};

/// A core that increments its count for each request and replies with it.
struct Counter(u64, bool);

impl Core for Counter {
    type Request = ();
    type Reply = u64;
    type Record = u64;
    type Output = ();

    fn step(&mut self, _: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        let Input::Request { responder, .. } = input else { return };
        self.0 += 1;
        if !self.1 {
            fx.save(self.0);
        }
        fx.reply(responder, self.0);
    }

    fn deadline(&self) -> Option<Time> {
        None
    }
}

type CheckResult = Result<(), String>;

/// A client that sends 100 requests and checks each reply against the node's disk.
struct CounterSystem(u64, u64, bool);

impl SystemUnderTest for CounterSystem {
    type Core = Counter;

    fn recover(&mut self, _: NodeId, _seed: u64, records: Vec<Record<Counter>>) -> Counter {
        Counter(records.last().map_or(0, |(_, count)| *count), self.2)
    }
    fn on_output(&mut self, _: NodeId, (): (), _: &mut Io<Counter>) {}
    fn on_reply(&mut self, _request_id: u64, _count: u64, _: &mut Io<Counter>) {
        self.1 += 1;
    }
    fn on_timer(&mut self, _token: u64, io: &mut Io<Counter>) {
        self.0 += 1;
        io.request(Duration::ZERO, NodeId(1 + (self.0 % 3) as u16), self.0, ());
        (self.0 < 100).then(|| io.set_timer(Duration::from_millis(10), 0));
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
    fn check_invariants(&mut self, _: NodeId, _: &View<'_, Counter>) -> CheckResult {
        Ok(())
    }
    fn check_quiescent(&self, _: &View<'_, Counter>) -> CheckResult {
        if self.0 == 100 { Ok(()) } else { Err("requests remain".into()) }
    }
}

pub(crate) fn main() {
    let nodes = [1, 2, 3].map(NodeId);
    for (seed, skips_save) in [(14, false), (14, false), (20, false), (14, true)] {
        let plan = FaultPlan::random(seed, &nodes, Duration::from_secs(1));
        let mut world = World::new(CounterSystem(0, 0, skips_save), &nodes, plan);
        let result = world.run(Duration::from_secs(5));
        let (run, crashes, replies) = (world.hash(), world.crashes, world.system.1);
        println!("seed {seed}, run {run:x}: {crashes} crashes, {replies} replies: {result:?}");
        assert_eq!(result.is_err(), skips_save);
    }
}
