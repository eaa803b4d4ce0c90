//! Random days, judged after every step, each repeatable from its seed.

use std::time::Duration;

use paxos::{Mode, Value, Why};
use sim::{Plan, World};

use crate::group::{Group, judge_logs};

/// Random runs of each mode.
const SEEDS: u64 = 200;
/// What must have happened on some day of a log: a sunny week proves nothing.
const RARE: [&str; 7] = [
    "a value was chosen by a second leader",
    "a hole was filled by a no-op",
    "a promise came in pages",
    "a nack taught an outcome",
    "a leader was stuck",
    "somebody caught up by fetching",
    "a campaign was given up",
];

fn plan(seed: u64) -> Plan {
    Plan::storm(seed, &group(seed, Mode::Append).nodes, Duration::from_secs(4))
}

fn group(seed: u64, mode: Mode) -> Group {
    let count = [1, 3, 3, 3, 5][(seed % 5) as usize];
    let mut group = Group::new(count, mode);
    group.workload = 300;
    // Every other group is jumpy: leaders change often, half-done work is taken over.
    let jumpy = (seed / 5) % 2 == 1;
    group.timeout = jumpy.then(|| Duration::from_millis(20 << (seed / 10 % 4)));
    if seed.is_multiple_of(3) {
        // Promises in many pages, and leaders that lose patience with what they cannot fetch.
        group.tune = |config| {
            config.page_bytes = 40;
            config.stall = Duration::from_millis(8);
        };
    }
    group
}

/// One run with faults. Every invariant is checked after every step.
fn run(seed: u64, mode: Mode) -> World<Group> {
    let mut world = group(seed, mode).world(plan(seed));
    world.run(Duration::from_secs(30)).expect("every invariant holds");
    judge_validity(&world);
    if mode == Mode::Append {
        judge_logs(&world);
    }
    world
}

/// S2 where callers name the slots: each chosen value was proposed for its slot.
pub fn judge_validity(world: &World<Group>) {
    let group = &world.subject;
    for (slot, value) in group.judge.decisions().filter(|_| group.mode == Mode::Explicit) {
        let Value::Data(bytes) = value else { panic!("a no-op in slot {slot}") };
        assert!(group.started.contains(&(slot, bytes.clone())), "{value:?} in slot {slot}");
    }
}

/// Whether most runs did enough to prove something.
fn most(runs: &[bool]) -> bool {
    sim::is_replay() || 2 * runs.iter().filter(|is_busy| **is_busy).count() >= runs.len()
}

#[test]
fn log_survives_random_faults() {
    let mut missing = RARE.map(Some);
    let runs = sim::seeds(SEEDS, |seed| {
        let World { subject: group, events, .. } = run(seed, Mode::Append);
        let changed = |why| group.role_changes.iter().any(|(_, it)| *it == why);
        let reached = [
            group.judge.takeovers > 0,
            group.judge.decisions().any(|(_, value)| *value == Value::Noop),
            group.pages > 0,
            group.lessons > 0,
            changed(Why::Stuck),
            group.fetched > 0,
            changed(Why::GaveUp),
        ];
        for (state, is_reached) in missing.iter_mut().zip(reached) {
            state.take_if(|_| is_reached);
        }
        events >= 2000 && group.acknowledged.len() >= 50
    });
    assert!(most(&runs));
    assert!(
        !sim::is_soak() || sim::is_replay() || missing == [None; 7],
        "never reached: {missing:?}"
    );
}

#[test]
fn instances_survive_random_faults() {
    assert!(most(&sim::seeds(SEEDS, |seed| run(seed, Mode::Explicit).events >= 2000)));
}

/// Fails if a core reads a clock or iterates over a hash map.
#[test]
fn same_seed_gives_the_same_run() {
    sim::seeds(5, |seed| {
        for mode in [Mode::Append, Mode::Explicit] {
            assert_eq!(run(seed, mode).hash(), run(seed, mode).hash(), "{mode:?}");
        }
    });
}
