//! Tests of the simulator's determinism, idempotence and liveness checks, using defective cores.
//!
//! The first two checks use a *twin*: a second copy of a core that gets the same inputs.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use protocol::{Action, Core, Effects, Input, Lsn, NodeId, Time};

use super::Count;
use simulator::{
    CheckResult, ClusterView, Fault, FaultPlan, Io, Record, SystemUnderTest, WATCHDOG_TIMEOUT,
    World,
};

/// A source of nondeterminism: a core and its twin get different values.
static NEXT_INSTANCE_ID: AtomicU64 = AtomicU64::new(0);

/// A deliberate defect in an [`Accumulator`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Defect {
    /// The core is correct.
    None,
    /// Replies depend on state that does not come from the inputs.
    Nondeterministic,
    /// A request that is declared idempotent takes effect each time.
    NotIdempotent,
}

/// A core that keeps the maximum of its requests, or their sum with [`Defect::NotIdempotent`].
#[derive(Debug)]
struct Accumulator {
    defect: Defect,
    instance_id: u64,
    value: u64,
}

impl Core for Accumulator {
    type Request = u64;
    type Reply = Count;
    type Record = u64;
    type Output = ();

    fn step(&mut self, _: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        let Input::Request { responder, request } = input else { return };
        match self.defect {
            Defect::NotIdempotent => self.value += request,
            Defect::Nondeterministic | Defect::None => self.value = self.value.max(request),
        }
        // Send to a peer, because the idempotence check duplicates only requests between nodes.
        if request > 0 {
            fx.send(NodeId(1 + (request % 3) as u16), request / 2);
        }
        let noise = if self.defect == Defect::Nondeterministic { self.instance_id } else { 0 };
        fx.reply(responder, Count(self.value + noise));
    }

    fn deadline(&self) -> Option<Time> {
        None
    }
}

struct AccumulatorSystem {
    defect: Defect,
    requests: u64,
    is_stuck: bool,
}

impl SystemUnderTest for AccumulatorSystem {
    type Core = Accumulator;

    fn recover(&mut self, _: NodeId, _: u64, _: Vec<Record<Accumulator>>) -> Accumulator {
        Accumulator {
            defect: self.defect,
            instance_id: NEXT_INSTANCE_ID.fetch_add(1, Ordering::Relaxed),
            value: 0,
        }
    }

    fn recover_twin(&self, _: NodeId, _: u64, _: Vec<Record<Accumulator>>) -> Option<Accumulator> {
        Some(Accumulator {
            defect: self.defect,
            instance_id: NEXT_INSTANCE_ID.fetch_add(1, Ordering::Relaxed),
            value: 0,
        })
    }

    fn is_idempotent(&self, _: &u64) -> bool {
        true
    }

    fn idempotent_state(&self, core: &Accumulator) -> String {
        core.value.to_string()
    }

    fn describe(&self, _: NodeId, core: &Accumulator) -> String {
        format!("an accumulator at {}", core.value)
    }

    fn pending_work(&self, _: Time) -> Vec<String> {
        vec!["a waiting client".into()]
    }

    fn on_output(&mut self, _: NodeId, (): (), _: &mut Io<Accumulator>) {}

    fn on_reply(&mut self, _: u64, _: Count, _: &mut Io<Accumulator>) {}

    fn on_timer(&mut self, _: u64, io: &mut Io<Accumulator>) {
        self.requests += 1;
        if self.requests < 2000 {
            io.request(Duration::ZERO, NodeId(1 + (self.requests % 3) as u16), 1, self.requests);
            io.set_timer(Duration::from_millis(1), 0);
        }
    }

    fn check_action(
        &mut self,
        _: NodeId,
        _: &Action<Accumulator>,
        _: &[(Lsn, u64)],
    ) -> CheckResult {
        Ok(())
    }

    fn check_invariants(&mut self, _: NodeId, _: &ClusterView<'_, Accumulator>) -> CheckResult {
        Ok(())
    }

    fn check_quiescent(&self, _: &ClusterView<'_, Accumulator>) -> CheckResult {
        if self.is_stuck { Err("deliberately stuck".into()) } else { Ok(()) }
    }
}

fn world(seed: u64, defect: Defect) -> World<AccumulatorSystem> {
    let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
    let mut plan = FaultPlan::fault_free(seed, Duration::from_secs(2));
    // Only a few incarnations get a twin, so restart often.
    for millis in (20..1900).step_by(20) {
        let at = Time::ZERO.plus(Duration::from_millis(millis));
        let node = NodeId(1 + (millis / 20 % 3) as u16);
        plan.faults.push((at, Fault::Crash(node)));
        plan.faults.push((at, Fault::Restart(node)));
    }
    World::new(AccumulatorSystem { defect, requests: 0, is_stuck: false }, &nodes, plan)
}

/// Runs twenty seeds. Returns the number of violations and the first one's message.
fn count_violations(defect: Defect) -> (usize, String) {
    let violations = (0..20).filter_map(|seed| world(seed, defect).run(WATCHDOG_TIMEOUT).err());
    let messages: Vec<String> = violations.map(|violation| violation.message).collect();
    (messages.len(), messages.first().cloned().unwrap_or_default())
}

#[test]
fn nondeterministic_core_is_detected() {
    assert_eq!(count_violations(Defect::None).0, 0, "a correct core passes");
    let (count, message) = count_violations(Defect::Nondeterministic);
    assert!(count >= 15 && message.contains("determinism"), "{count}: {message}");
}

#[test]
fn non_idempotent_request_is_detected() {
    let (count, message) = count_violations(Defect::NotIdempotent);
    assert!(count >= 10 && message.contains("repeated"), "{count}: {message}");
}

#[test]
fn watchdog_reports_node_states_without_quiescence() {
    let mut world = world(1, Defect::None);
    world.system.is_stuck = true;
    let violation = world.run(Duration::MAX).expect_err("the system is stuck");
    assert!(
        violation.at.since(Time::ZERO) <= WATCHDOG_TIMEOUT + Duration::from_secs(3),
        "{}",
        violation.at
    );
    for expected in
        ["progress: after the faults", "an accumulator at", "records durable", "a waiting client"]
    {
        assert!(
            violation.message.contains(expected),
            "{expected} is not in:\n{}",
            violation.message
        );
    }
}

#[test]
fn watchdog_stops_loop_at_single_instant() {
    struct Loop(AccumulatorSystem);

    impl SystemUnderTest for Loop {
        type Core = Accumulator;

        fn recover(
            &mut self,
            node: NodeId,
            seed: u64,
            records: Vec<Record<Accumulator>>,
        ) -> Accumulator {
            self.0.recover(node, seed, records)
        }

        fn on_output(&mut self, _: NodeId, (): (), _: &mut Io<Accumulator>) {}

        fn on_reply(&mut self, _: u64, _: Count, _: &mut Io<Accumulator>) {}

        fn on_timer(&mut self, _: u64, io: &mut Io<Accumulator>) {
            io.set_timer(Duration::ZERO, 0);
        }

        fn check_action(
            &mut self,
            _: NodeId,
            _: &Action<Accumulator>,
            _: &[(Lsn, u64)],
        ) -> CheckResult {
            Ok(())
        }

        fn check_invariants(&mut self, _: NodeId, _: &ClusterView<'_, Accumulator>) -> CheckResult {
            Ok(())
        }

        fn check_quiescent(&self, _: &ClusterView<'_, Accumulator>) -> CheckResult {
            Ok(())
        }
    }

    let system = AccumulatorSystem { defect: Defect::None, requests: 0, is_stuck: false };
    let mut world =
        World::new(Loop(system), &[NodeId(1)], FaultPlan::fault_free(1, Duration::from_secs(1)));
    let violation = world.run(WATCHDOG_TIMEOUT).expect_err("time never advances");
    assert!(violation.message.starts_with("livelock"), "{}", violation.message);
}

#[test]
fn difference_of_large_states_is_short_and_names_its_place() {
    let state = |version| {
        let filler = r#""a \" {": Entry { version: 1 }, "#.repeat(1000);
        format!(r#"Shard {{ keys: {{{filler}"é": Entry {{ size: 1, version: {version} }}}} }}"#)
    };
    let expected = [
        r#"      in: Shard > keys > "é": Entry"#,
        "   found: version: 12 }} }",
        "expected: version: 13 }} }",
    ];
    assert_eq!(simulator::text_difference(&state(12), &state(13)), expected.join("\n"));
    let value = |middle| format!("{0}{middle}{0}", "é".repeat(10_000));
    let text = simulator::difference(&value("old"), &value("new"));
    assert!(text.len() < 1000 && text.contains("old") && text.contains("new"), "{text}");
}
