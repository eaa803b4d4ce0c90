//! Scripted scenarios for a group of cores, in simulated time.
//!
//! Min is the lowest slot that is not forgotten, and Max the highest slot seen.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use paxos::{
    Config, Fate, Mode, Slot, Value,
    core::{LocalRequest, Paxos},
};
use protocol::{DurableCore, Lsn, NodeId, Rng, Time};
use simulator::{DurationRange, Fault, FaultPlan, LinkProfile, World};

use crate::{
    random_runs::check_validity,
    sim_cluster::{SimCluster, fate},
};

/// Separates a scenario's random choices from the simulator's.
const RNG_FORK: u64 = 9;

/// One run of a scenario.
struct Scenario {
    world: World<SimCluster>,
    rng: Rng,
    last_request_id: u64,
}

impl Scenario {
    fn new(seed: u64, count: u16) -> Self {
        Self::with_cluster(seed, SimCluster::new(count, Mode::Explicit), LinkProfile::reliable())
    }

    fn with_cluster(seed: u64, cluster: SimCluster, profile: LinkProfile) -> Self {
        let mut plan = FaultPlan::fault_free(seed, Duration::from_secs(3600));
        plan.profile = profile;
        let mut world = cluster.into_world(plan);
        world.start();
        Self { world, rng: Rng::new(seed).fork(RNG_FORK), last_request_id: 1 }
    }

    fn run_millis(&mut self, millis: u64) {
        let end = self.world.now().plus(Duration::from_millis(millis));
        self.world.run_until(end).unwrap_or_else(|error| panic!("{error}"));
    }

    fn submit(&mut self, node: u16, request: LocalRequest) {
        self.last_request_id += 1;
        self.world.submit(NodeId(node), self.last_request_id, request.into());
    }

    /// Asks `node` to start agreement on `text` in `slot`.
    fn start(&mut self, node: u16, slot: u64, text: &str) {
        let value = Bytes::copy_from_slice(text.as_bytes());
        self.world.system.started.insert((Slot(slot), value.clone()));
        self.submit(node, LocalRequest::Start(Slot(slot), value));
    }

    fn inject(&mut self, fault: &Fault) {
        self.world.inject(fault);
    }

    fn partition(&mut self, groups: &[&[u16]]) {
        let group = |group: &&[u16]| group.iter().copied().map(NodeId).collect();
        self.inject(&Fault::Partition(groups.iter().map(group).collect()));
    }

    fn min_and_max(&self, node: u16) -> (Slot, Option<Slot>) {
        let view = self.world.view();
        let core = view.core(NodeId(node)).expect("the node is up");
        (core.chosen_log().floor(), core.max_slot())
    }

    fn live_nodes(&self) -> Vec<u16> {
        self.world.view().cores().map(|(node, _)| node.0).collect()
    }

    /// Returns the live nodes that have decided `slot`, with their values.
    fn decided_nodes(&self, slot: u64) -> Vec<(u16, Value)> {
        let decided =
            self.live_nodes().into_iter().filter_map(|node| match fate(&self.world, node, slot) {
                Fate::Decided(value) => Some((node, Value::Data(value))),
                Fate::Pending | Fate::Forgotten => None,
            });
        decided.collect()
    }

    /// Waits until `count` nodes have decided `slot`, and returns the value they agree on.
    #[track_caller]
    fn wait_decided(&mut self, slot: u64, count: usize, timeout_millis: u64) -> String {
        for _ in 0..=timeout_millis / 10 {
            let decided = self.decided_nodes(slot);
            if decided.len() >= count {
                let values: BTreeSet<String> =
                    decided.iter().map(|(_, value)| format!("{value:?}")).collect();
                assert!(values.len() == 1, "agreement: slot {slot} has the values {values:?}");
                return values.into_iter().next().unwrap_or_default().replace('"', "");
            }
            self.run_millis(10);
        }
        panic!("timed out: slot {slot} is decided only on {:?}", self.decided_nodes(slot))
    }

    /// Waits until `count` nodes have decided `value` in `slot`.
    #[track_caller]
    fn expect_decided(&mut self, slot: u64, count: usize, value: &str) {
        let decided = self.wait_decided(slot, count, 10_000);
        assert!(decided == value, "slot {slot} holds {decided}, not {value}");
    }

    fn finish(self) {
        check_validity(&self.world);
    }

    fn min_slot(&self, node: u16) -> u64 {
        self.world.view().core(NodeId(node)).map_or(0, |core| core.chosen_log().floor().0)
    }

    /// Returns the total size of the values stored on all nodes.
    fn retained_bytes(&self) -> usize {
        let view = self.world.view();
        let value_bytes = |core: &Paxos| -> usize {
            let votes = core.acceptor().votes(Slot(0)..Slot::END).map(|vote| &vote.value);
            let chosen = core.chosen_log().values_from(Slot(0)).map(|(_, value)| value);
            votes.chain(chosen).map(Value::size).sum()
        };
        view.cores().map(|(_, core)| value_bytes(core)).sum()
    }
}

/// Runs `body` on a group of `count` nodes, once per seed.
fn run_scenario(count: u16, body: impl Fn(&mut Scenario)) {
    simulator::seeds(10, |seed| {
        let mut scenario = Scenario::new(seed, count);
        body(&mut scenario);
        scenario.finish();
    });
}

/// Returns a network that loses 14% of all messages.
fn lossy() -> LinkProfile {
    LinkProfile { loss: 140, ..LinkProfile::reliable() }
}

#[test]
fn value_of_single_proposer_is_chosen() {
    run_scenario(3, |scenario| {
        scenario.start(1, 0, "hello");
        scenario.expect_decided(0, 3, "hello");
    });
}

#[test]
fn proposers_with_same_value_agree() {
    run_scenario(3, |scenario| {
        for node in 1..=3 {
            scenario.start(node, 1, "77");
        }
        scenario.expect_decided(1, 3, "77");
    });
}

#[test]
fn proposers_with_different_values_agree() {
    run_scenario(3, |scenario| {
        for node in 1..=3 {
            scenario.start(node, 2, &format!("{}", 99 + node));
        }
        scenario.wait_decided(2, 3, 10_000);
    });
}

#[test]
fn slots_are_decided_out_of_order() {
    run_scenario(3, |scenario| {
        scenario.start(1, 7, "700");
        scenario.start(1, 6, "600");
        scenario.start(2, 5, "500");
        scenario.expect_decided(7, 3, "700");
        scenario.start(1, 4, "400");
        scenario.start(2, 3, "300");
        for (slot, value) in [(6, "600"), (5, "500"), (4, "400"), (3, "300")] {
            scenario.expect_decided(slot, 3, value);
        }
        for node in 1..=3 {
            assert_eq!(scenario.min_and_max(node), (Slot(0), Some(Slot(7))));
        }
    });
}

/// A deaf node receives no requests, but still gets the replies to its own.
#[test]
fn deaf_peers_learn_by_their_own_proposals() {
    run_scenario(5, |scenario| {
        scenario.start(2, 0, "goodbye");
        scenario.expect_decided(0, 5, "goodbye");

        scenario.inject(&Fault::Deaf(NodeId(1)));
        scenario.inject(&Fault::Deaf(NodeId(5)));
        scenario.run_millis(3000);

        scenario.start(2, 1, "old");
        scenario.expect_decided(1, 3, "old");
        scenario.run_millis(1000);
        assert!(scenario.decided_nodes(1).len() == 3, "the deaf nodes have not decided");

        for (deaf, decided_count) in [(1, 4), (5, 5)] {
            scenario.start(deaf, 1, &format!("rival {deaf}"));
            scenario.expect_decided(1, decided_count, "old");
            scenario.run_millis(1000);
            assert!(
                scenario.decided_nodes(1).len() == decided_count,
                "a deaf node learns only by proposing"
            );
        }
    });
}

#[test]
fn restarted_peer_learns_chosen_value() {
    run_scenario(5, |scenario| {
        scenario.inject(&Fault::Crash(NodeId(1)));
        scenario.inject(&Fault::Crash(NodeId(5)));
        scenario.start(2, 1, "111");
        scenario.expect_decided(1, 3, "111");
        scenario.inject(&Fault::Restart(NodeId(1)));
        scenario.start(1, 1, "222");
        scenario.expect_decided(1, 4, "111");
    });
}

#[test]
fn min_advances_only_when_all_nodes_are_done() {
    run_scenario(6, |scenario| {
        for slot in [0, 1, 2, 6, 7] {
            scenario.start((slot % 6) as u16 + 1, slot, &format!("v{slot}"));
            scenario.wait_decided(slot, 6, 10_000);
        }

        for node in 1..=6 {
            assert!(
                (1..=6).all(|node| scenario.min_slot(node) == 0),
                "Min is 0 until all are done"
            );
            scenario.submit(node, LocalRequest::Done(Slot(0)));
            // Node 6 never releases slot 1.
            if node < 6 {
                scenario.submit(node, LocalRequest::Done(Slot(1)));
            }
            scenario.run_millis(200);
        }

        for node in 1..=6 {
            scenario.start(node, 7 + u64::from(node), "poke");
        }
        let started_at = scenario.world.now();
        while (1..=6).any(|node| scenario.min_slot(node) != 1) {
            assert!(
                scenario.world.now().since(started_at) < Duration::from_secs(12),
                "Min is 1 in 12 s",
            );
            scenario.run_millis(10);
        }

        scenario.run_millis(1000);
        assert!((1..=6).all(|node| scenario.min_slot(node) == 1), "Min stays exactly 1");
    });
}

#[test]
fn forgetting_frees_memory() {
    simulator::seeds(1, |seed| {
        let mut scenario = Scenario::new(seed, 3);
        let big = "x".repeat(1_000_000);
        for slot in 0..10 {
            scenario.start(slot as u16 % 3 + 1, slot, &big);
        }
        for slot in 0..10 {
            scenario.wait_decided(slot, 3, 10_000);
        }
        assert!(scenario.retained_bytes() >= 30_000_000);

        for node in 1..=3 {
            scenario.submit(node, LocalRequest::Done(Slot(10)));
        }
        for slot in 0..3 {
            scenario.start(slot as u16 + 1, 11 + slot, "tiny");
        }
        scenario.run_millis(3000);
        assert!((1..=3).all(|node| scenario.min_slot(node) == 11), "Min is 11 everywhere in 3 s");
        assert!(scenario.retained_bytes() < 1_000_000, "less than 1 MB is kept");

        for slot in 0..3 {
            scenario.start(2, slot, "again");
        }
        scenario.run_millis(1000);
        for slot in 0..3 {
            let fate = fate(&scenario.world, 2, slot);
            assert!(fate == Fate::Forgotten, "a start below Min has no effect");
        }
        scenario.finish();
    });
}

#[test]
fn max_is_kept_after_slots_are_forgotten() {
    run_scenario(3, |scenario| {
        for slot in 0..=10 {
            scenario.start(1, slot, "v");
        }
        for slot in 0..=10 {
            scenario.wait_decided(slot, 3, 10_000);
        }
        for node in 1..=3 {
            scenario.submit(node, LocalRequest::Done(Slot(10)));
        }
        scenario.run_millis(1000);
        for node in 1..=3 {
            assert_eq!(scenario.min_and_max(node), (Slot(11), Some(Slot(10))));
        }
    });
}

/// Lets all three nodes compete for each slot, with at most `window` slots undecided.
fn decide_slots(scenario: &mut Scenario, slots: u64, window: u64) {
    for slot in 0..slots {
        if slot >= window {
            scenario.wait_decided(slot - window, 3, 20_000);
        }
        for node in 1..=3 {
            scenario.start(node, slot, &format!("{slot}-{node}"));
        }
    }
    for slot in 0..slots {
        scenario.wait_decided(slot, 3, 20_000);
    }
}

#[test]
fn many_concurrent_instances_are_decided() {
    simulator::seeds(10, |seed| {
        let mut scenario = Scenario::new(seed, 3);
        decide_slots(&mut scenario, 50, 5);
        scenario.finish();
        let cluster = SimCluster::new(3, Mode::Explicit);
        let mut scenario = Scenario::with_cluster(seed, cluster, lossy());
        decide_slots(&mut scenario, 50, 3);
        scenario.finish();
    });
}

#[test]
fn minority_partitions_decide_nothing() {
    run_scenario(5, |scenario| {
        let delay = scenario.rng.below(700);
        scenario.run_millis(delay);
        scenario.partition(&[&[1, 3], &[2, 4], &[5]]);
        scenario.start(2, 1, "111");
        scenario.run_millis(3000);
        assert!(scenario.world.system.checker.chosen_count() == 0, "no majority, no decision");
    });
}

#[test]
fn minority_learns_decision_after_partition_heals() {
    run_scenario(5, |scenario| {
        scenario.partition(&[&[1, 3], &[2, 4], &[5]]);
        scenario.start(2, 1, "111");
        scenario.run_millis(1000);
        scenario.partition(&[&[2, 3, 4], &[1], &[5]]);
        scenario.expect_decided(1, 3, "111");
        scenario.start(1, 1, "1000");
        scenario.start(5, 1, "1004");
        scenario.run_millis(500);
        assert!(scenario.decided_nodes(1).len() == 3, "the isolated nodes have not decided");
        scenario.inject(&Fault::Heal);
        scenario.expect_decided(1, 5, "111");
    });
}

/// In each round, nodes 1 to 3 decide a slot. Node 3 then joins nodes 4 and 5, which must learn the
/// value.
fn switch_partitions(scenario: &mut Scenario, rounds: u64, proposers: &[u16]) {
    for round in 0..rounds {
        scenario.partition(&[&[1, 2, 3], &[4, 5]]);
        let majority_values: Vec<String> = (1..=3).map(|node| format!("{round}-{node}")).collect();
        for &node in proposers {
            scenario.start(node, round, &format!("{round}-{node}"));
        }
        let value = scenario.wait_decided(round, 3, 20_000);
        assert!(majority_values.contains(&value), "the value comes from the majority partition");
        assert!(scenario.decided_nodes(round).len() <= 3, "the minority has not decided yet");
        scenario.partition(&[&[1, 2], &[3, 4, 5]]);
        scenario.wait_decided(round, 5, 20_000);
    }
}

#[test]
fn decision_spreads_when_peer_switches_partitions() {
    simulator::seeds(10, |seed| {
        let mut scenario = Scenario::new(seed, 5);
        switch_partitions(&mut scenario, 20, &[1, 4]);
        scenario.finish();
    });
    simulator::seeds(10, |seed| {
        let mut scenario =
            Scenario::with_cluster(seed, SimCluster::new(5, Mode::Explicit), lossy());
        switch_partitions(&mut scenario, 20, &[1, 2, 3, 4, 5]);
        scenario.finish();
    });
}

/// Measures wall-clock time, so it checks the 99th percentile against a generous bound.
#[test]
fn timing_start_returns_immediately() {
    let members = (1..=5).map(NodeId);
    let config = Config::explicit(NodeId(1), members);
    let core = Paxos::recover(config.clone(), 1, Slot(0), paxos::testing::founded(&config))
        .expect("valid configuration");
    let mut durable_core = DurableCore::new(NodeId(1), core, Lsn(0));
    durable_core.wake(Time(0));
    while durable_core.next_action().is_some() {} // The first probes.

    let mut latencies: Vec<Duration> = (0..1000)
        .map(|slot| {
            let value = Bytes::from_static(b"a value that stays pending");
            let before = Instant::now();
            durable_core.on_request(
                Time(slot),
                slot,
                None,
                LocalRequest::Start(Slot(slot), value).into(),
            );
            assert_eq!(durable_core.core().fate(Slot(slot)), Fate::Pending);
            before.elapsed()
        })
        .collect();

    latencies.sort_unstable();
    let replies = std::iter::from_fn(|| durable_core.next_action()).count() as u64;
    assert_eq!(replies, 1000, "every request is answered without contacting a peer");
    assert!(latencies[990] < Duration::from_millis(1), "99th percentile: {:?}", latencies[990]);
}

/// In each round the leader proposes a command, then crashes or is isolated, often before it has
/// finished replicating. `chance(n)` is true `n` times in 1000.
fn depose_leaders(scenario: &mut Scenario, rounds: u64) {
    for round in 0..rounds {
        let leader =
            scenario.world.view().cores().find(|(_, core)| core.is_leader()).map(|(node, _)| node);
        if let Some(node) = leader {
            scenario.world.system.proposed.insert(Bytes::from(format!("r{round}")));
            scenario.submit(node.0, LocalRequest::Propose(Bytes::from(format!("r{round}"))));
        }

        let pause =
            if scenario.rng.chance(100) { scenario.rng.below(500) } else { scenario.rng.below(13) };
        scenario.run_millis(pause);
        if let Some(node) = leader {
            if scenario.rng.chance(500) {
                scenario.inject(&Fault::Crash(node));
            } else {
                for peer in (1..=5).map(NodeId) {
                    scenario.inject(&Fault::Cut { from: node, to: peer });
                    scenario.inject(&Fault::Cut { from: peer, to: node });
                }
            }
        }

        let live_count = scenario.world.view().cores().count();
        if live_count < 3 || scenario.rng.chance(300) {
            let node = NodeId(1 + scenario.rng.below(5) as u16);
            scenario.inject(&Fault::Restart(node));
            if live_count < 3 {
                for node in 1..=5 {
                    scenario.inject(&Fault::Restart(NodeId(node)));
                }
            }
        }
        if scenario.rng.chance(400) {
            scenario.inject(&Fault::Heal);
        }

        let pause = scenario.rng.below(300);
        scenario.run_millis(pause);
    }

    scenario.world.heal_all();
    scenario.run_millis(10_000);
    let committed: Vec<Slot> =
        scenario.world.view().cores().map(|(_, core)| core.chosen_log().committed()).collect();
    assert!(
        committed.iter().all(|slot| *slot == committed[0]),
        "progress: the committed prefixes end at {committed:?}"
    );
}

fn cluster_with_short_timeout() -> SimCluster {
    let mut cluster = SimCluster::new(5, Mode::Append);
    cluster.election_timeout = Some(Duration::from_millis(60));
    cluster
}

/// Leaders fail with partly replicated commands, as in figure 8 of the Raft paper.
#[test]
fn chosen_value_survives_leader_changes() {
    let mut recovered = 0;
    let delay = DurationRange::new(Duration::from_micros(40), Duration::from_millis(30));
    let reordering =
        LinkProfile { delay, stragglers: 60, duplication: 50, ..LinkProfile::reliable() };
    for profile in [LinkProfile::reliable(), reordering] {
        simulator::seeds(10, |seed| {
            let is_long = seed.is_multiple_of(100) && !simulator::is_shallow();
            let rounds = if is_long { 1000 } else { 50 };
            let mut scenario =
                Scenario::with_cluster(seed, cluster_with_short_timeout(), profile.clone());
            depose_leaders(&mut scenario, rounds);
            recovered += scenario.world.system.checker.recovered_slots;
            scenario.finish();
        });
    }
    simulator::assert_choice(
        recovered > 0 || simulator::has_few_seeds(),
        "some run recovers an earlier leader's value",
    );
}

#[test]
fn single_node_commits_without_messages() {
    let mut scenario =
        Scenario::with_cluster(0, SimCluster::new(1, Mode::Append), LinkProfile::reliable());
    scenario.run_millis(100);
    for number in 0..100 {
        let records = scenario.world.durable_count(NodeId(1));
        let command = Bytes::from(format!("c{number}"));
        scenario.world.system.proposed.insert(command.clone());
        scenario.submit(1, LocalRequest::Propose(command));
        scenario.run_millis(2);
        let saved = scenario.world.durable_count(NodeId(1)) - records;
        simulator::assert_choice(saved == 1, "a single node saves one record for each command");
        let chosen = scenario.world.system.checker.chosen_count();
        assert!(chosen == number + 1, "each command is decided in one local step");
    }
    assert!(scenario.world.messages == 0, "a single node sends no messages");
    scenario.finish();
}
