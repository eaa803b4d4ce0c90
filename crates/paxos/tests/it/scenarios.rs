//! Scripted scenarios for a group of cores, in simulated time.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use paxos::{Config, Fate, Mode, Paxos, Request, Slot, Told, Value};
use protocol::{Desk, Lsn, NodeId, Rng, Time};
use sim::{Climate, Fault, Plan, World};

use crate::{
    group::{Group, fate},
    weather::judge_validity,
};

/// One run of a scenario.
struct Trial {
    world: World<Group>,
    rng: Rng,
    tickets: u64,
}

impl Trial {
    fn new(seed: u64, count: u16) -> Self {
        Self::with(seed, Group::new(count, Mode::Explicit), Climate::calm())
    }

    fn with(seed: u64, group: Group, climate: Climate) -> Self {
        let mut plan = Plan::calm(seed, Duration::from_secs(3600));
        plan.climate = climate;
        let mut world = group.world(plan);
        world.start();
        Self { world, rng: Rng::new(seed).fork(9), tickets: 1 }
    }

    fn run(&mut self, millis: u64) {
        let end = self.world.now().plus(Duration::from_millis(millis));
        self.world.run_until(end).expect("every invariant holds");
    }

    fn ask(&mut self, node: u16, request: Request) -> u64 {
        self.tickets += 1;
        self.world.ask(NodeId(node), self.tickets, request);
        self.tickets
    }

    fn told(&mut self, node: u16, request: Request) -> Told {
        let ticket = self.ask(node, request);
        self.run(0);
        self.world.subject.fates.get(&ticket).cloned().expect("it was answered at once")
    }

    fn start(&mut self, node: u16, slot: u64, text: &str) {
        let value = Bytes::copy_from_slice(text.as_bytes());
        self.world.subject.started.insert((Slot(slot), value.clone()));
        self.ask(node, Request::Start(Slot(slot), value));
    }

    fn fault(&mut self, fault: &Fault) {
        self.world.fault(fault);
    }

    fn split(&mut self, groups: &[&[u16]]) {
        let group = |group: &&[u16]| group.iter().copied().map(NodeId).collect();
        self.fault(&Fault::Partition(groups.iter().map(group).collect()));
    }

    fn up(&self) -> Vec<u16> {
        self.world.view().cores().map(|(node, _)| node.0).collect()
    }

    /// Who knows what was chosen in `slot`.
    fn knows(&self, slot: u64) -> Vec<(u16, Value)> {
        let known = self.up().into_iter().filter_map(|node| match fate(&self.world, node, slot) {
            Fate::Decided(value) => Some((node, value)),
            Fate::Pending | Fate::Forgotten => None,
        });
        known.collect()
    }

    /// Waits until `count` nodes know `slot`; everybody who does must agree. What it holds.
    fn learn(&mut self, slot: u64, count: usize, patience: u64) -> String {
        for _ in 0..=patience / 10 {
            let known = self.knows(slot);
            if known.len() >= count {
                let values: BTreeSet<String> =
                    known.iter().map(|(_, value)| format!("{value:?}")).collect();
                assert!(values.len() == 1, "two values in one slot");
                return values.into_iter().next().unwrap_or_default().replace('"', "");
            }
            self.run(10);
        }
        panic!("slot {slot} is known to {:?} only", self.knows(slot))
    }

    /// As [`learn`](Self::learn), and the value is this one.
    fn demand_value(&mut self, slot: u64, count: usize, value: &str) {
        let known = self.learn(slot, count, 10_000);
        assert!(known == value, "slot {slot} holds {known}, not {value}");
    }

    fn end(self) {
        judge_validity(&self.world);
    }

    fn floor(&self, node: u16) -> u64 {
        self.world.view().core(NodeId(node)).map_or(0, |core| core.ledger().floor().0)
    }

    /// The bytes of all values that all nodes keep.
    fn kept(&self) -> usize {
        let cores = self.world.view();
        let of = |slots: &paxos::Ledger| -> usize {
            slots.entries_from(Slot(0)).map(|(_, entry)| entry.value.len()).sum()
        };
        cores.cores().map(|(_, core)| of(core.ledger())).sum()
    }
}

/// Plays `scenario` with many seeds.
fn play(count: u16, scenario: impl Fn(&mut Trial)) {
    sim::seeds(10, |seed| {
        let mut trial = Trial::new(seed, count);
        scenario(&mut trial);
        trial.end();
    });
}

fn lossy() -> Climate {
    Climate { loss: 140, ..Climate::calm() }
}

#[test]
fn single_proposer() {
    play(3, |trial| {
        trial.start(1, 0, "hello");
        trial.demand_value(0, 3, "hello");
    });
}

#[test]
fn many_proposers_one_value() {
    play(3, |trial| {
        (1..=3).for_each(|node| trial.start(node, 1, "77"));
        trial.demand_value(1, 3, "77");
    });
}

#[test]
fn many_proposers_different_values() {
    play(3, |trial| {
        (1..=3).for_each(|node| trial.start(node, 2, &format!("{}", 99 + node)));
        trial.learn(2, 3, 10_000);
    });
}

#[test]
fn out_of_order() {
    play(3, |trial| {
        trial.start(1, 7, "700");
        trial.start(1, 6, "600");
        trial.start(2, 5, "500");
        trial.demand_value(7, 3, "700");
        trial.start(1, 4, "400");
        trial.start(2, 3, "300");
        for (slot, value) in [(6, "600"), (5, "500"), (4, "400"), (3, "300")] {
            trial.demand_value(slot, 3, value);
        }
        for node in 1..=3 {
            let told = trial.told(node, Request::Bounds);
            assert!(told == Told::Bounds { min: Slot(0), max: Some(Slot(7)) }, "Max is 7");
        }
    });
}

#[test]
fn deaf_peers_learn_by_their_own_proposals() {
    play(5, |trial| {
        trial.start(2, 0, "goodbye");
        trial.demand_value(0, 5, "goodbye");
        trial.fault(&Fault::Deaf(NodeId(1)));
        trial.fault(&Fault::Deaf(NodeId(5)));
        trial.run(3000);
        trial.start(2, 1, "old");
        trial.demand_value(1, 3, "old");
        trial.run(1000);
        assert!(trial.knows(1).len() == 3, "exactly three know");
        for (deaf, know) in [(1, 4), (5, 5)] {
            trial.start(deaf, 1, &format!("rival {deaf}"));
            trial.demand_value(1, know, "old");
            trial.run(1000);
            assert!(trial.knows(1).len() == know, "nobody else learned");
        }
    });
}

#[test]
fn late_peer_learns_the_old_value() {
    play(5, |trial| {
        trial.fault(&Fault::Crash(NodeId(1)));
        trial.fault(&Fault::Crash(NodeId(5)));
        trial.start(2, 1, "111");
        trial.demand_value(1, 3, "111");
        trial.fault(&Fault::Restart(NodeId(1)));
        trial.start(1, 1, "222");
        trial.demand_value(1, 4, "111");
    });
}

#[test]
fn forgetting_needs_everybody() {
    play(6, |trial| {
        for slot in [0, 1, 2, 6, 7] {
            trial.start((slot % 6) as u16 + 1, slot, &format!("v{slot}"));
            trial.learn(slot, 6, 10_000);
        }
        for node in 1..=6 {
            assert!((1..=6).all(|node| trial.floor(node) == 0), "Min is 0 until all are done");
            trial.ask(node, Request::Done(Slot(0)));
            if node < 6 {
                trial.ask(node, Request::Done(Slot(1)));
            }
            trial.run(200);
        }
        (1..=6).for_each(|node| trial.start(node, 7 + u64::from(node), "poke"));
        let asked = trial.world.now();
        while (1..=6).any(|node| trial.floor(node) != 1) {
            assert!(trial.world.now().since(asked) < Duration::from_secs(12), "Min is 1 in 12 s",);
            trial.run(10);
        }
        trial.run(1000);
        assert!((1..=6).all(|node| trial.floor(node) == 1), "Min stays exactly 1");
    });
}

#[test]
fn forgetting_frees_memory() {
    sim::seeds(1, |seed| {
        let mut trial = Trial::new(seed, 3);
        let big = "x".repeat(1_000_000);
        (0..10).for_each(|slot| trial.start(slot as u16 % 3 + 1, slot, &big));
        (0..10).for_each(|slot| drop(trial.learn(slot, 3, 10_000)));
        assert!(trial.kept() >= 30_000_000);
        (1..=3).for_each(|node| {
            trial.ask(node, Request::Done(Slot(10)));
        });
        (0..3).for_each(|slot| trial.start(slot as u16 + 1, 11 + slot, "tiny"));
        trial.run(3000);
        assert!((1..=3).all(|node| trial.floor(node) == 11), "Min is 11 everywhere in 3 s");
        assert!(trial.kept() < 1_000_000, "less than 1 MB is kept");
        (0..3).for_each(|slot| trial.start(2, slot, "again"));
        trial.run(1000);
        for slot in 0..3 {
            let told = trial.told(2, Request::Fate(Slot(slot)));
            assert!(told == Told::Fate(Fate::Forgotten), "a start below Min has no effect");
        }
        trial.end();
    });
}

#[test]
fn max_outlives_forgetting() {
    play(3, |trial| {
        (0..=10).for_each(|slot| trial.start(1, slot, "v"));
        (0..=10).for_each(|slot| drop(trial.learn(slot, 3, 10_000)));
        (1..=3).for_each(|node| {
            trial.ask(node, Request::Done(Slot(10)));
        });
        trial.run(1000);
        for node in 1..=3 {
            let told = trial.told(node, Request::Bounds);
            assert!(told == Told::Bounds { min: Slot(11), max: Some(Slot(10)) }, "Max is 10");
        }
    });
}

fn many(trial: &mut Trial, slots: u64, window: u64) {
    for slot in 0..slots {
        if slot >= window {
            trial.learn(slot - window, 3, 20_000);
        }
        (1..=3).for_each(|node| trial.start(node, slot, &format!("{slot}-{node}")));
    }
    (0..slots).for_each(|slot| drop(trial.learn(slot, 3, 20_000)));
}

#[test]
fn many_instances() {
    sim::seeds(10, |seed| {
        let mut trial = Trial::new(seed, 3);
        many(&mut trial, 50, 5);
        trial.end();
        let group = Group::new(3, Mode::Explicit);
        let mut trial = Trial::with(seed, group, lossy());
        many(&mut trial, 50, 3);
        trial.end();
    });
}

#[test]
fn partition_decides_nothing() {
    play(5, |trial| {
        let before = trial.rng.below(700);
        trial.run(before);
        trial.split(&[&[1, 3], &[2, 4], &[5]]);
        trial.start(2, 1, "111");
        trial.run(3000);
        assert!(trial.world.subject.judge.chosen() == 0, "no majority, no decision");
    });
}

#[test]
fn majority_decides_and_rivals_learn() {
    play(5, |trial| {
        trial.split(&[&[1, 3], &[2, 4], &[5]]);
        trial.start(2, 1, "111");
        trial.run(1000);
        trial.split(&[&[2, 3, 4], &[1], &[5]]);
        trial.demand_value(1, 3, "111");
        trial.start(1, 1, "1000");
        trial.start(5, 1, "1004");
        trial.run(500);
        assert!(trial.knows(1).len() == 3, "the rivals know nothing");
        trial.fault(&Fault::Heal);
        trial.demand_value(1, 5, "111");
    });
}

fn switching(trial: &mut Trial, rounds: u64, everybody: bool) {
    for round in 0..rounds {
        trial.split(&[&[1, 2, 3], &[4, 5]]);
        let majority: Vec<String> = (1..=3).map(|node| format!("{round}-{node}")).collect();
        for node in 1..=5 {
            if everybody || node == 1 || node == 4 {
                trial.start(node, round, &format!("{round}-{node}"));
            }
        }
        let value = trial.learn(round, 3, 20_000);
        assert!(majority.contains(&value), "the majority's value");
        assert!(trial.knows(round).len() <= 3, "at most three know before the switch");
        trial.split(&[&[1, 2], &[3, 4, 5]]);
        trial.learn(round, 5, 20_000);
    }
}

#[test]
fn one_peer_switches_sides() {
    sim::seeds(10, |seed| {
        let mut trial = Trial::new(seed, 5);
        switching(&mut trial, 20, false);
        trial.end();
    });
    sim::seeds(10, |seed| {
        let mut trial = Trial::with(seed, Group::new(5, Mode::Explicit), lossy());
        switching(&mut trial, 20, true);
        trial.end();
    });
}

/// Real time, so the figure is a percentile and the bound generous for what it measures.
#[test]
fn timing_start_returns_at_once() {
    let members = (1..=5).map(NodeId).collect();
    let config = Config::explicit(NodeId(1), members);
    let core = Paxos::recover(config, 1, Slot(0), []).expect("sound knobs");
    let mut desk = Desk::new(NodeId(1), core, Lsn(0));
    desk.wake(Time(0));
    let mut took: Vec<Duration> = (0..1000)
        .map(|slot| {
            let value = Bytes::from_static(b"nobody is there to hear it");
            let before = Instant::now();
            desk.request(Time(slot), slot, None, Request::Start(Slot(slot), value));
            desk.request(Time(slot), slot + 5000, None, Request::Fate(Slot(slot)));
            before.elapsed()
        })
        .collect();
    took.sort_unstable();
    let answers = std::iter::from_fn(|| desk.next_word()).count() as u64;
    assert_eq!(answers, 2000, "each is answered in its own step, with all peers gone");
    assert!(took[990] < Duration::from_millis(1), "99 of 100 took up to {:?}", took[990]);
}

/// Rounds of: the leader proposes, then is cut off or loses power before it may have told anybody.
fn depose_leaders(trial: &mut Trial, rounds: u64) {
    for round in 0..rounds {
        let leader =
            trial.world.view().cores().find(|(_, core)| core.leads()).map(|(node, _)| node);
        if let Some(node) = leader {
            trial.world.subject.proposed.insert(Bytes::from(format!("r{round}")));
            trial.ask(node.0, Request::Append(Bytes::from(format!("r{round}"))));
        }
        let pause = if trial.rng.chance(100) { trial.rng.below(500) } else { trial.rng.below(13) };
        trial.run(pause);
        if let Some(node) = leader {
            if trial.rng.chance(500) {
                trial.fault(&Fault::Crash(node));
            } else {
                for other in (1..=5).map(NodeId) {
                    trial.fault(&Fault::Cut(node, other));
                    trial.fault(&Fault::Cut(other, node));
                }
            }
        }
        let up = trial.world.view().cores().count();
        if up < 3 || trial.rng.chance(300) {
            let node = NodeId(1 + trial.rng.below(5) as u16);
            trial.fault(&Fault::Restart(node));
            (1..=5).for_each(|node| {
                if up < 3 {
                    trial.fault(&Fault::Restart(NodeId(node)))
                }
            });
        }
        if trial.rng.chance(400) {
            trial.fault(&Fault::Heal);
        }
        let pause = trial.rng.below(300);
        trial.run(pause);
    }
    trial.world.calm();
    trial.run(10_000);
    let settled: Vec<Slot> =
        trial.world.view().cores().map(|(_, core)| core.ledger().settled()).collect();
    assert!(settled.iter().all(|slot| *slot == settled[0]), "all agree after healing");
}

fn jumpy() -> Group {
    let mut group = Group::new(5, Mode::Append);
    group.timeout = Some(Duration::from_millis(60));
    group
}

/// Figure 8 of the Raft paper.
#[test]
fn value_of_a_deposed_leader_is_never_replaced_once_chosen() {
    let mut takeovers = 0;
    let far = (Duration::from_micros(40), Duration::from_millis(30));
    let reordering = Climate { delay: far, stragglers: 60, duplication: 50, ..Climate::calm() };
    for climate in [Climate::calm(), reordering] {
        sim::seeds(10, |seed| {
            let rounds = if seed.is_multiple_of(100) { 1000 } else { 50 };
            let mut trial = Trial::with(seed, jumpy(), climate.clone());
            depose_leaders(&mut trial, rounds);
            takeovers += trial.world.subject.judge.takeovers;
            trial.end();
        });
    }
    assert!(takeovers > 0 || sim::is_replay(), "no value of an earlier leader was taken over");
}

#[test]
fn group_of_one() {
    let mut trial = Trial::with(0, Group::new(1, Mode::Append), Climate::calm());
    trial.run(100);
    for number in 0..100 {
        let records = trial.world.durable(NodeId(1));
        let command = Bytes::from(format!("c{number}"));
        trial.world.subject.proposed.insert(command.clone());
        trial.ask(1, Request::Append(command));
        trial.run(2);
        assert!(trial.world.durable(NodeId(1)) == records + 1, "one record each");
        let chosen = trial.world.subject.judge.chosen();
        assert!(chosen == number + 1, "each command is decided in one local step");
    }
    assert!(trial.world.messages == 0, "nobody else is asked");
    trial.end();
}
