//! Many transactions at once, each with a mark of its own, and at the end
//! every mark is where its client was told that it is.

use std::time::Duration;

use protocol::{Rng, Time};

use super::{scenario_on, txn_store, txns_faults::at_once};
use crate::{
    scene::scenario,
    shard::scene::{KEYS, Town, keys},
};

/// Five clients with random keys for so long.
fn busy(seed: u64, loss: u64, moves: bool) {
    let mut town = Town::market(3, seed, loss);
    let (traders, mut rng, all) = (town.traders(5), Rng::new(seed), keys(100));
    let (mut open, mut longest) = (Vec::<(usize, u64, Time, Vec<&str>)>::new(), Duration::ZERO);
    let (begun, mut marks) = (town.world.now(), Vec::new());
    let mut moved = begun;
    while town.world.now().since(begun) < Duration::from_secs(50) {
        for trader in &traders {
            if open.iter().any(|(whose, ..)| whose == trader) {
                continue;
            }
            let keys = [0; 3].map(|_| all[rng.below(100) as usize].as_str());
            let now = town.world.now();
            if rng.chance(333) {
                open.push((*trader, town.glance(*trader, &keys), now, keys.to_vec()));
            } else {
                marks.push(town.mark(*trader, &keys));
                open.push((*trader, marks.last().map_or(0, |mark| mark.order), now, Vec::new()));
            }
        }
        town.pass(Duration::from_millis(20));
        let now = town.world.now();
        for (_, order, since, _) in &open {
            if now.since(*since) > Duration::from_secs(4) {
                panic!("order {order} takes too long\n{}", town.world.report());
            }
        }
        for (_, order, since, keys) in open.extract_if(.., |(_, order, ..)| town.is_told(*order)) {
            longest = longest.max(now.since(since));
            // There are thousands of marks by and by: some of the looks are enough.
            let seen = town.seen(order).filter(|_| !keys.is_empty() && rng.chance(100));
            if let Some(seen) = seen {
                town.whole(&keys, &seen, &marks);
            }
        }
        if moves && now.since(moved) >= Duration::from_secs(4) {
            moved = now;
            let to = 1 + rng.below(3) as u32;
            town.shift(rng.below(10) as u16, to);
        }
    }
    let open: Vec<u64> = open.into_iter().map(|(_, order, ..)| order).collect();
    longest = longest.max(town.dealt(&open, Duration::from_secs(4)));
    assert!(longest < Duration::from_secs(4), "somebody waited {longest:?}");
    let committed = town.marked(traders[0], &marks);
    assert!(committed * 2 > marks.len(), "{committed} of {} are committed", marks.len());
    town.end();
}

#[test]
fn random_keys_for_fifty_seconds_and_nobody_waits_long() {
    scenario(2, |seed| busy(seed, 200 * (seed % 2), false));
}

#[test]
fn the_same_while_shards_move() {
    scenario(2, |seed| busy(seed, 200, true));
}

/// The design has migration that does not wait: what is prepared moves with its shard.
#[test]
fn a_shard_moves_while_a_transaction_is_prepared_on_it() {
    let moved = sim::seeds(10, |seed| {
        let mut town = Town::market(3, seed, 0);
        let traders = town.traders(12);
        let (mut longest, mut marks) = (Duration::ZERO, Vec::new());
        for round in 0..4 {
            let mut orders = Vec::new();
            for (at, trader) in traders.iter().enumerate().skip(round) {
                let suffix = if at == round { " alone" } else { "" };
                let [one, other] = [at, at + 1].map(|at| format!("{}{suffix}", KEYS[at % 10]));
                marks.push(town.mark(*trader, &[&one, &other]));
                orders.extend(marks.last().map(|mark| mark.order));
            }
            // A client dies after its prepares, just before the shards move. No other transaction wants
            // its keys, so they stay locked until the warden's timeout.
            at_once(&mut town, |town| town.has_begun(orders[0]));
            town.pass(Duration::from_micros(300 + 50 * (seed * 7 % 20)));
            town.world.subject.kill(traders[round], |_| true);
            let begun = town.world.now();
            for shard in 0..10 {
                town.shift(shard, 1 + (u32::from(shard) + round as u32) % 3);
            }
            town.installed();
            longest = longest.max(town.world.now().since(begun));
            town.dealt(&orders[1..], Duration::from_secs(10));
        }
        assert!(longest < Duration::from_secs(2), "the moves took {longest:?}");
        town.marked(traders[11], &marks);
        town.end().count("prepared transaction moved")
    });
    let enough = sim::is_replay() || moved.iter().sum::<u64>() > 0;
    assert!(enough, "nothing was ever prepared on a shard that moved");
}

/// The design has whoever is in the way of another wait by age instead of being refused at once. So of
/// those who want the same, all but the few who would wait for each other get it at the first try.
#[test]
fn a_prepare_that_conflicts_waits_for_its_turn() {
    scenario_on(10, txn_store(2, 0), |town, seed| {
        let traders = town.traders(8);
        let mine = |town: &Town, gid| KEYS.into_iter().find(|key| town.owner(key) == gid);
        let both = [1, 2].map(|gid| mine(town, gid).unwrap_or("0"));
        let mut marks = Vec::new();
        for trader in &traders {
            marks.push(town.mark(*trader, &both));
            town.pass(Duration::from_micros(100 * (seed % 4)));
        }
        let orders: Vec<u64> = marks.iter().map(|mark| mark.order).collect();
        town.dealt(&orders, Duration::from_secs(2));
        let committed = town.marked(traders[0], &marks);
        assert!(committed >= 5, "{committed} of 8 had their turn");
    });
}
