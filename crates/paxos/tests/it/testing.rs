//! Random runs of `RawNode` through `paxos::testing`, and the flaws that it must find for its users.

use std::{collections::BTreeSet, fmt::Debug};

use paxos::{
    Rng,
    testing::{Coverage, simulate, simulate_with_replacements},
};
use simulator::{assert_choice, panic_message};
use tracing::{Event, Metadata, Subscriber, field::Field, span, subscriber::with_default};

/// The number of random runs with fixed members.
const SEEDS: u64 = 150;
/// The number of random runs with replacements.
const SEEDS_WITH_REPLACEMENTS: u64 = 80;

fn random_command(rng: &mut Rng) -> Vec<u8> {
    rng.next_u64().to_le_bytes().to_vec()
}

fn number(command: &[u8]) -> u64 {
    u64::from_le_bytes(command.try_into().expect("eight bytes"))
}

/// The replicated state is a hash of all commands.
fn apply(hash: &mut u64, command: &[u8]) {
    *hash = hash.rotate_left(7) ^ number(command);
}

/// Prints the simulator's events if the test is traced.
struct Printer;

impl Subscriber for Printer {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        simulator::is_tracing()
    }
    fn event(&self, event: &Event<'_>) {
        event.record(&mut |_: &Field, text: &dyn Debug| simulator::event!("{text:?}"));
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

fn run(seed: u64) -> Coverage {
    with_default(Printer, || simulate([seed], random_command, apply, |_| {}))
}

fn run_with_replacements(seed: u64) -> Coverage {
    with_default(Printer, || simulate_with_replacements([seed], random_command, apply, |_| {}))
}

/// Asserts that `situation` occurred in at least `percent` of the runs.
fn assert_share(reports: &[Coverage], percent: usize, situation: &str, occurs: Occurs) {
    let runs = reports.iter().filter(|report| occurs(report)).count();
    println!("{runs} of {} runs had {situation}", reports.len());
    let is_enough = 100 * runs >= percent * reports.len();
    assert_choice(
        simulator::has_few_seeds() || is_enough,
        &format!("{percent} % of the runs have {situation}"),
    );
}

type Occurs = fn(&Coverage) -> bool;

#[test]
fn node_keeps_its_guarantees_under_random_faults() {
    let reports = simulator::seeds(SEEDS, run);
    let assert_common = |situation, occurs: Occurs| assert_share(&reports, 25, situation, occurs);
    assert_common("100 commands", |report| report.commands >= 100);
    assert_common("100 reads", |report| report.reads >= 100);
    assert_common("a repeated command", |report| report.repeated_commands > 0);
    assert_common("an unreachable node", |report| report.unreachable_reports > 0);
    assert_common("a false report of one", |report| report.false_unreachable_reports > 0);
    assert_common("a torn write", |report| report.torn_writes > 0);
    assert_common("a restart within a batch", |report| report.restarts_within_batch > 0);
    assert_common("a restart without state", |report| report.restarts_without_state > 0);
    assert_common("a snapshot", |report| report.snapshots > 0);
    assert_common("a refused node", |report| report.refused_nodes > 0);
    assert_common("a program that hangs", |report| report.hangs > 0);
    assert_common("a leader that hangs", |report| report.hung_leaders > 0);

    let assert_rare = |situation, occurs: Occurs| assert_share(&reports, 5, situation, occurs);
    assert_rare("a slow load", |report| report.slow_loads > 0);
    assert_rare("a refused snapshot", |report| report.refused_snapshots > 0);
    assert_rare("a deferred compaction", |report| report.deferred_compactions > 0);
    assert_rare("an exceeded hold", |report| report.exceeded_holds > 0);
}

/// Covers what the model check of changes lacks: founding, clocks and unsynced votes.
///
/// Under faults, an operator replaces nodes that were lost for good or still run, and lets the group
/// grow and shrink. The median run must replace three lost nodes, with 50 acknowledged operations
/// after each.
#[test]
fn node_keeps_its_guarantees_while_members_are_replaced() {
    let reports = simulator::seeds(SEEDS_WITH_REPLACEMENTS, run_with_replacements);
    let situations: [(usize, &str, Occurs); 10] = [
        (25, "a running node replaced", |report| report.replaced_running_nodes > 0),
        (25, "a voter added", |report| report.added_voters > 0),
        (25, "a voter removed", |report| report.removed_voters > 0),
        (25, "a leader lost for good", |report| report.lost_leaders > 0),
        (25, "a removed node that stopped", |report| report.stopped_nodes > 0),
        (25, "a recovered membership", |report| report.recovered_memberships > 0),
        (25, "a snapshot across a change", |report| report.snapshots_across_changes > 0),
        (5, "a promotion after two elections", |report| report.promotions_after_two_elections > 0),
        (5, "a restart ahead of the membership", |report| report.restarts_ahead_of_membership > 0),
        (50, "three lost nodes replaced", |report| report.replaced_lost_nodes >= 3),
    ];
    for (percent, situation, occurs) in situations {
        assert_share(&reports, percent, situation, occurs);
    }
}

#[test]
fn same_seed_gives_same_report() {
    simulator::seeds(2, |seed| {
        assert_eq!(run_with_replacements(seed), run_with_replacements(seed));
    });
    simulator::seeds(5, |seed| assert_eq!(run(seed), run(seed)));
}

/// The invariant holds without faults. It breaks when a client repeats a committed command.
#[test]
fn broken_invariant_is_found_and_its_seed_repeats_it() {
    type Orders = (BTreeSet<u64>, usize);
    let apply = |(orders, charges): &mut Orders, command: &[u8]| {
        orders.insert(number(command));
        *charges += 1;
    };
    let check = |(orders, charges): &Orders| assert_eq!(orders.len(), *charges, "charged twice");
    let failure = |seeds| {
        panic_message("a broken invariant", || _ = simulate(seeds, random_command, apply, check))
    };
    let message = failure(100..120);
    assert!(message.contains("charged twice"), "{message}");
    let seed = message.split(' ').nth(1).and_then(|word| word.parse().ok()).expect("a seed");
    assert_eq!(failure(seed..seed + 1), message);
}

#[test]
#[expect(clippy::disallowed_types, reason = "hash order is the flaw to find")]
fn dependence_on_hash_order_is_found() {
    let apply = |cache: &mut std::collections::HashSet<u64>, command: &[u8]| {
        cache.insert(number(command));
        if cache.len() > 8
            && let Some(&victim) = cache.iter().next()
        {
            cache.remove(&victim);
        }
    };
    let message =
        panic_message("hash order", || _ = simulate(0..20, random_command, apply, |_| {}));
    assert!(message.starts_with("seed ") && message.contains("deterministic apply"), "{message}");
}

#[test]
#[should_panic = "at least one seed"]
fn empty_range_of_seeds_does_not_pass() {
    simulate([], random_command, |(): &mut (), _| {}, |()| {});
}
