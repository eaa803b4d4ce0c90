//! Transactions whose coordinator, client or leader dies in the middle.

use std::time::Duration;

use histcheck::Action;
use protocol::NodeId;
use shardkv::Op;
use sim::Fault;
use txn2pc::{Failure, Outcome};

use super::{scenario_on, txn_store, txns::some};
use crate::{
    scene::{get, put, scenario},
    shard::{
        market::{ops, set},
        scene::Town,
    },
};

/// Something happens so many microseconds after a transaction began; then all must agree how it ended.
fn cut_short(seed: u64, after: Duration, blow: impl FnOnce(&mut Town, usize)) {
    let mut town = Town::market(2, seed, 0);
    let (one, other) = (town.traders(1)[0], town.traders(1)[0]);
    town.commit(one, &ops(&[("0", set("a")), ("1", set("a"))]));
    town.commit(other, &ops(&[("2", set("a"))]));
    let order = town.deal(one, ops(&[("0", set("b")), ("1", set("b"))]));
    // Scripts begin what they want on the next pulse.
    town.until(Duration::from_millis(20), "begun", |town| town.has_begun(order));
    town.pass(after);
    let told = town.outcome(order);
    blow(&mut town, one);
    let seen = town.view(other, &["0", "1"]);
    assert!(seen[0] == seen[1], "half of it happened: {seen:?}");
    let outcome = town.outcome(order).or(told);
    let done = seen[0] == Some("b".into());
    let fits = match outcome {
        Some(Outcome::Committed(_)) => done,
        Some(Outcome::Aborted(_)) => !done,
        _ => true,
    };
    assert!(fits, "its client heard {outcome:?}, and then {seen:?}");
    town.end();
}

#[test]
fn the_coordinator_dies_at_every_step() {
    scenario(24, |seed| {
        cut_short(seed, Duration::from_micros(20 * (seed * 37 % 120)), |town, trader| {
            // What it had sent arrives, or gets lost with it, or a part of it does.
            town.world.subject.kill(trader, |letter| (seed >> (letter % 2)) & 1 == 1);
            if seed % 3 == 0 {
                // Everybody else loses power as well, and what was voted for is on the disks.
                town.fault(Fault::CrashAll);
                town.pass(Duration::from_millis(1));
                (0..=2).for_each(|gid| town.start(gid));
            }
        })
    });
}

#[test]
fn the_leader_of_a_participant_dies_at_every_step() {
    scenario(24, |seed| {
        cut_short(seed, Duration::from_micros(20 * (seed * 37 % 120)), |town, _| {
            let gid = 1 + (seed % 2) as u32;
            let leader = town.leader(gid).unwrap_or(NodeId(11)).0;
            town.crash(leader);
            town.pass(Duration::from_millis(1 + seed % 5));
            town.restart(leader);
        })
    });
}

/// Waits until it is so, and looks so often that what was said then is still on its way.
pub fn at_once(town: &mut Town, so: impl Fn(&Town) -> bool) {
    for _ in 0..100_000 {
        if so(town) {
            return;
        }
        town.pass(Duration::from_micros(20));
    }
    panic!("it never came to that")
}

#[test]
fn whoever_reads_later_finds_what_was_decided() {
    let undone = sim::seeds(10, |seed| {
        let mut town = Town::market(2, seed, 0);
        let (one, guests) = (town.traders(1)[0], town.guests(2));
        town.commit(one, &ops(&[("0", set("a")), ("1", set("a"))]));
        let order = town.deal(one, ops(&[("0", set("b")), ("1", set("b"))]));
        let decided = seed % 2 == 0;
        if decided {
            at_once(&mut town, |town| town.is_told(order));
        } else {
            at_once(&mut town, |town| town.has_begun(order));
        }
        // Nobody hears how it ended: its client dies, and what it said last gets lost, or a part of it.
        let lost = town.world.subject.kill(one, |letter| decided || letter as u64 == seed / 2 % 2);
        assert!(lost > 0, "nothing was on its way");
        let begun = town.world.now();
        let both = vec![(guests[0], get("0")), (guests[1], get("1"))];
        let seen = town.together(both);
        let took = town.world.now().since(begun).as_millis();
        let values: Vec<_> = seen.iter().map(|operation| operation.outcome.clone()).collect();
        assert!(values[0] == values[1], "{values:?}");
        let wanted = if decided { b"b".to_vec() } else { b"a".to_vec() };
        let wanted = histcheck::Outcome::Ok(histcheck::Answer::Value(Some(wanted)));
        assert!(!decided || values[0] == wanted, "decided, and then {values:?}");
        // Who reads before anything is prepared finds nobody in his way.
        let resolved = !decided || town.world.subject.rare.count("transaction ended by others") > 0;
        assert!(resolved, "nobody had to look after it");
        assert!(took < 2000, "the keys were not free for {took} ms");
        town.each(&guests, &["0".into(), "1".into()], |key| put(key, "c"));
        town.end();
        values[0] == wanted && !decided
    });
    assert!(sim::is_replay() || undone.contains(&true) && undone.contains(&false), "{undone:?}");
}

/// What a prepared transaction keeps is read off the log after a restart, before anybody new gets in.
#[test]
fn what_is_prepared_is_kept_across_a_restart() {
    scenario_on(10, txn_store(2, 0), |town, _| {
        let (one, guest) = (town.traders(1)[0], town.guests(1)[0]);
        town.commit(one, &ops(&[("0", set("a")), ("1", set("a"))]));
        let order = town.deal(one, ops(&[("0", set("b")), ("1", set("b"))]));
        town.until(Duration::from_secs(1), "told", |town| town.is_told(order));
        town.world.subject.kill(one, |_| false);
        let prepared = |town: &Town| {
            let view = town.world.view();
            let groups = view.cores().filter_map(|(_, core)| core.machine().group());
            groups.map(|group| group.prepared().len()).sum::<usize>()
        };
        let before = prepared(town);
        town.fault(Fault::CrashAll);
        town.pass(Duration::from_millis(2));
        (0..=2).for_each(|gid| town.start(gid));
        // It asks for the key before anybody leads, and must not get what was there before.
        town.begin(guest, Action::Append { key: b"0".to_vec(), value: b"!".to_vec() });
        town.finish(&[guest], Duration::from_secs(10));
        assert!(before > 0, "nothing was prepared when the power went");
        let reader = town.traders(1)[0];
        assert_eq!(town.view(reader, &["0", "1"]), some(&["b!", "b"]));
    });
}

#[test]
fn a_condition_that_fails_in_one_group_stops_the_other() {
    scenario_on(2, txn_store(2, 0), |town, _| {
        let one = town.traders(1)[0];
        town.commit(one, &ops(&[("0", set("a")), ("1", set("7"))]));
        let add = Op::Add { delta: 1, min: 0, max: 7 };
        let outcome = town.trade(one, &ops(&[("0", set("b")), ("1", add)]));
        let refused = matches!(&outcome, Outcome::Aborted(Failure::Bounds(_)));
        assert!(refused, "{outcome:?}");
        assert_eq!(town.view(one, &["0", "1"]), some(&["a", "7"]));
    });
}
