//! Transactions over several groups, while shards move, nodes die and clients vanish.

use std::time::Duration;

use protocol::NodeId;
use shardkv::{Body, Op};
use sim::Fault;
use txn2pc::Outcome;

use super::{scenario_on, txn_store};
use crate::{
    scene::scenario,
    shard::{
        market::{Value, grow, ops, set},
        scene::{KEYS, Town},
    },
};

/// Values as they are shown; nothing where there is none.
pub(crate) fn some(all: &[&str]) -> Vec<Value> {
    all.iter().map(|text| (!text.is_empty()).then(|| (*text).to_owned())).collect()
}

#[test]
fn all_kinds_of_commands_over_one_group_and_two() {
    scenario(4, |seed| {
        let mut town = Town::market(1 + (seed % 2) as u32, seed, 0);
        let one = town.traders(1)[0];
        town.commit(one, &ops(&[("0", set("a")), ("1", set("b")), ("2", set("c"))]));
        assert_eq!(town.view(one, &["0", "1", "2", "3"]), some(&["a", "b", "c", ""]));
        town.commit(one, &ops(&[("1", grow("+")), ("3", grow("new"))]));
        town.swap(one, "0", "1");
        town.commit(one, &ops(&[("2", Op::Delete)]));
        town.swap(one, "2", "3");
        town.swap(one, "3", "4");
        town.swap(one, "2", "2");
        assert_eq!(
            town.commit(one, &ops(&[("4", set("x")), ("0", Op::Get), ("4", Op::Get)])),
            some(&["b+", "x"])
        );
        assert_eq!(town.view(one, &["0", "1", "2", "3", "4"]), some(&["b+", "a", "new", "", "x"]));
        town.end();
    });
}

#[test]
fn groups_that_cannot_reach_each_other_commit_nothing_together() {
    // The client that reaches both could commit: so the coordinator lives on a node of one of them.
    scenario_on(4, txn_store(2, 0), |town, _| {
        let [one, two] = [11, 21].map(|node| town.world.subject.add_client(Some(NodeId(node))));
        town.commit(one, &ops(&[("0", set("a")), ("1", set("a"))]));
        town.commit(two, &ops(&[("1", set("a"))]));
        let all = |from: &[u16]| from.iter().map(|node| NodeId(*node)).collect::<Vec<_>>();
        let groups = vec![all(&[1, 11, 12, 13]), all(&[2, 3, 21, 22, 23])];
        town.strike(Fault::Partition(groups));
        let mine = |town: &Town, gid| KEYS.into_iter().find(|key| town.owner(key) == gid);
        let (first, second) = (mine(town, 1).unwrap_or("0"), mine(town, 2).unwrap_or("1"));
        let both = town.deal(one, ops(&[(first, set("both")), (second, set("both"))]));
        town.pass(Duration::from_secs(5));
        assert!(!town.is_told(both), "it has an end without the other group");
        let alone = town.deal(two, ops(&[(second, grow("!"))]));
        town.dealt(&[alone], Duration::from_secs(2));
        town.strike(Fault::Heal);
        town.dealt(&[both], Duration::from_secs(10));
        let seen = town.view(two, &[first, second]);
        let fits = match town.outcome(both) {
            Some(Outcome::Committed(_)) => seen[0] == Some("both".into()),
            _ => seen[0] == Some("a".into()) && seen[1] == Some("a!".into()),
        };
        assert!(fits, "{:?}, and then {seen:?}", town.outcome(both));
    });
}

#[test]
fn what_is_written_together_is_read_together() {
    scenario_on(4, txn_store(3, 0), |town, _| {
        let all = town.traders(8);
        let mut looked = 0;
        town.commit(all[0], &ops(&KEYS.map(|key| (key, set("start")))));
        for round in 0..25 {
            let mut orders = Vec::new();
            for (at, trader) in all.iter().enumerate() {
                let value = format!("{round}.{at}");
                orders.push(match at % 2 {
                    0 => town.deal(*trader, ops(&KEYS.map(|key| (key, set(&value))))),
                    _ => town.glance(*trader, &KEYS),
                });
            }
            town.dealt(&orders, Duration::from_secs(10));
            for order in orders {
                let Some(seen) = town.seen(order) else { continue };
                let same = seen.iter().all(|value| *value == seen[0]);
                assert!(same, "half of a transaction: {seen:?}");
                looked += 1;
            }
        }
        assert!(looked > 50, "only {looked} looks showed anything");
    });
}

/// The design has conflicts wait by age instead of aborting at once; what the rule was for is kept:
/// nobody waits for ever, and everybody gets on. All groups are asked at once, so the order in which
/// somebody gets his keys is the order in which his words arrive, and differs each time.
#[test]
fn four_keys_in_any_order_and_everybody_has_his_turn() {
    scenario_on(4, txn_store(3, 0), |town, _| {
        let traders = town.traders(10);
        let begun = town.world.now();
        let mut open: Vec<(usize, u64)> = Vec::new();
        let mut done = std::collections::BTreeMap::new();
        while done.len() < traders.len() {
            for trader in &traders {
                if open.iter().all(|(whose, _)| whose != trader) {
                    let all = [0, 1, 2, 3].map(|at| (KEYS[at], grow(".")));
                    open.push((*trader, town.deal(*trader, ops(&all))));
                }
            }
            town.pass(Duration::from_millis(2));
            for (trader, order) in &open {
                if let Some(Outcome::Committed(_)) = town.outcome(*order) {
                    *done.entry(*trader).or_insert(0) += 1;
                }
            }
            open.retain(|(_, order)| !town.is_told(*order));
            let waited = town.world.now().since(begun);
            assert!(waited < Duration::from_secs(10), "{done:?} after {waited:?}");
        }
    });
}

#[test]
fn a_transaction_that_is_tried_again_happens_once() {
    scenario_on(10, txn_store(2, 200), |town, _| {
        let one = town.traders(1)[0];
        let mut wanted = [String::new(), String::new()];
        for round in 0..12 {
            let tail = format!("[{round}]");
            let order = town.deal(one, ops(&[("0", grow(&tail)), ("1", grow(&tail))]));
            match round % 4 {
                1 => town.shift(0, 1 + (round / 4) % 2).0,
                2 => {
                    let leader = town.leader(1).unwrap_or(NodeId(11)).0;
                    town.crash(leader);
                    town.pass(Duration::from_millis(5));
                    town.restart(leader);
                    0
                }
                _ => 0,
            };
            town.dealt(&[order], Duration::from_secs(10));
            if let Some(Outcome::Committed(_)) = town.outcome(order) {
                wanted.iter_mut().for_each(|value| value.push_str(&tail));
            }
        }
        let committed = wanted[0].matches('[').count();
        assert!(committed >= 6, "{committed} of 12 were committed");
        let seen = town.view(one, &["0", "1"]);
        let fits = seen.iter().zip(&wanted).all(|(a, b)| a.as_deref().unwrap_or("") == b);
        assert!(fits, "{seen:?} instead of {wanted:?}");
    });
}

/// Slots that each group has applied.
fn applied(town: &Town) -> Vec<u64> {
    let view = town.world.view();
    let of = |gid: u16| {
        let cores = view.cores().filter(move |(node, _)| node.0 / 10 == gid);
        cores.map(|(_, core)| core.applied().0).max().unwrap_or_default()
    };
    (1..=2).map(of).collect()
}

/// Looking at several groups costs no entry in any log. It does cost messages, more than an entry would:
/// each leader asks twice whether it still leads.
#[test]
fn one_group_needs_one_entry_and_looking_needs_none() {
    scenario_on(2, txn_store(2, 0), |town, _| {
        let one = town.traders(1)[0];
        let mine: Vec<&str> = KEYS.into_iter().filter(|key| town.owner(key) == 1).take(2).collect();
        let theirs = KEYS.into_iter().find(|key| town.owner(key) == 2).unwrap_or("1");
        town.commit(one, &ops(&[(mine[0], set("a")), (theirs, set("a"))]));
        town.pass(Duration::from_millis(50));
        // Among twenty times is one at which nobody else had anything to say.
        let sent = |town: &mut Town, body: &Body| -> u64 {
            let mut least = u64::MAX;
            for _ in 0..20 {
                let before = town.world.messages;
                town.commit(one, body);
                least = least.min(town.world.messages - before);
            }
            least
        };
        let (plain, whole) = (
            sent(town, &ops(&[(mine[0], set("a"))])),
            sent(town, &ops(&[(mine[0], set("a")), (mine[1], set("a"))])),
        );
        assert!(whole <= plain, "{whole} messages, {plain} for a put");
        let entries = |town: &mut Town, body| -> Vec<u64> {
            let before = applied(town);
            match body {
                Some(body) => drop(town.commit(one, &body)),
                None => drop(town.view(one, &[mine[0], theirs])),
            }
            town.pass(Duration::from_millis(50));
            applied(town).iter().zip(before).map(|(now, then)| now - then).collect()
        };
        let single = entries(town, Some(ops(&[(mine[0], set("b")), (mine[1], set("b"))])));
        assert!(single == [1, 0], "one group: {single:?}");
        let looked = entries(town, None);
        assert!(looked == [0, 0], "looking: {looked:?}");
        let both = entries(town, Some(ops(&[(mine[0], set("c")), (theirs, set("c"))])));
        assert!(both == [2, 2], "two groups: {both:?}");
    });
}
