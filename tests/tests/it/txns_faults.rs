//! Acceptance 8.8 again: transactions whose coordinator, client or leader dies in the middle.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use histcheck::Action;
use protocol::NodeId;
use shardkv::Op;
use sim::{Fault, Trouble};
use synod_tests::{
    day::Done,
    play::play,
    scene::{at_most_ms, get, ms, put},
    shard::{
        market::{ops, set},
        scene::Town,
    },
};
use txn2pc::{Failure, Outcome};

use crate::txns::some;

/// Something happens so many microseconds after a transaction began; then all must agree how it ended.
fn cut_short(
    seed: u64,
    after: Duration,
    blow: impl FnOnce(&mut Town, u64) -> Result<(), Trouble>,
) -> Result<(Done, u64), Trouble> {
    let mut town = Town::market(2, seed, 0)?;
    let (one, other) = (town.traders(1)[0], town.traders(1)[0]);
    town.commit(one, &ops(&[("0", set("a")), ("1", set("a"))]))?;
    town.commit(other, &ops(&[("2", set("a"))]))?;
    let order = town.deal(one, ops(&[("0", set("b")), ("1", set("b"))]));
    // Scripts begin what they want on the next pulse.
    town.until(Duration::from_millis(20), "begun", |town| {
        town.world.subject.deals_ordered.name(order).is_some()
    })?;
    town.pass(after)?;
    let told = town.outcome(order);
    blow(&mut town, one)?;
    let begun = town.world.now();
    let seen = town.view(other, &["0", "1"])?;
    let took = ms(town.world.now().since(begun));
    town.demand(seen[0] == seen[1], || format!("half of it happened: {seen:?}"))?;
    let outcome = town.outcome(order).or(told);
    let done = seen[0] == Some("b".into());
    let fits = match outcome {
        Some(Outcome::Committed(_)) => done,
        Some(Outcome::Aborted(_)) => !done,
        _ => true,
    };
    town.demand(fits, || format!("its client heard {outcome:?}, and then {seen:?}"))?;
    Ok((town.end()?, took))
}

#[test]
fn the_coordinator_dies_at_every_step() {
    let name = "s8_8_11_the_coordinator_dies_at_every_step";
    play(name, 0..120, at_most_ms("until the keys are free again"), |seed| {
        cut_short(seed, Duration::from_micros(20 * seed), |town, trader| {
            // What it had sent arrives, or gets lost with it, or a part of it does.
            town.world.subject.bury_with(trader, |letter| (seed >> (letter % 2)) & 1 == 1);
            if seed % 3 == 0 {
                // Everybody else loses power as well, and what was voted for is on the disks.
                town.fault(Fault::CrashAll);
                town.pass(Duration::from_millis(1))?;
                (0..=2).for_each(|gid| town.start(gid));
            }
            Ok(())
        })
    });
}

#[test]
fn the_leader_of_a_participant_dies_at_every_step() {
    let name = "s8_8_12_the_leader_of_a_participant_dies_at_every_step";
    play(name, 0..120, at_most_ms("until the keys can be read"), |seed| {
        cut_short(seed, Duration::from_micros(20 * seed), |town, _| {
            let gid = 1 + (seed % 2) as u32;
            let leader = town.leader(gid).unwrap_or(NodeId(11)).0;
            town.crash(leader);
            town.pass(Duration::from_millis(1 + seed % 5))?;
            town.restart(leader);
            Ok(())
        })
    });
}

/// Waits until it is so, and looks so often that what was said then is still on its way.
fn at_once(town: &mut Town, so: impl Fn(&Town) -> bool) -> Result<(), Trouble> {
    for _ in 0..100_000 {
        if so(town) {
            return Ok(());
        }
        town.pass(Duration::from_micros(20))?;
    }
    Err(town.trouble("it never came to that".into()))
}

#[test]
fn whoever_reads_later_finds_what_was_decided() {
    let name = "s8_8_13_whoever_reads_later_finds_what_was_decided";
    let [done, undone] = [const { AtomicU64::new(0) }; 2];
    play(name, 0..40, at_most_ms("until a reader had it"), |seed| {
        let mut town = Town::market(2, seed, 0)?;
        let (one, guests) = (town.traders(1)[0], town.guests(2));
        town.commit(one, &ops(&[("0", set("a")), ("1", set("a"))]))?;
        let order = town.deal(one, ops(&[("0", set("b")), ("1", set("b"))]));
        let decided = seed % 2 == 0;
        if decided {
            at_once(&mut town, |town| town.is_told(order))?;
        } else {
            at_once(&mut town, |town| town.world.subject.deals_ordered.name(order).is_some())?;
        }
        // Nobody hears how it ended: its client dies, and what it said last gets lost, or a part of it.
        let lost =
            town.world.subject.bury_with(one, |letter| decided || letter as u64 == seed / 2 % 2);
        town.demand(lost > 0, || "nothing was on its way".into())?;
        let begun = town.world.now();
        let both = vec![(guests[0], get("0")), (guests[1], get("1"))];
        let seen = town.together(both)?;
        let took = ms(town.world.now().since(begun));
        let values: Vec<_> = seen.iter().map(|operation| operation.outcome.clone()).collect();
        town.demand(values[0] == values[1], || format!("{values:?}"))?;
        let wanted = if decided { b"b".to_vec() } else { b"a".to_vec() };
        let wanted = histcheck::Outcome::Ok(histcheck::Answer::Value(Some(wanted)));
        town.demand(!decided || values[0] == wanted, || format!("decided, and then {values:?}"))?;
        // Who reads before anything is prepared finds nobody in his way.
        let resolved = !decided || town.world.subject.resolved() > 0;
        town.demand(resolved, || "nobody had to look after it".into())?;
        let which = if values[0] == wanted && !decided { &undone } else { &done };
        which.fetch_add(1, Relaxed);
        town.demand(took < 2000, || format!("the keys were not free for {took} ms"))?;
        town.each(&guests, &["0".into(), "1".into()], |key| put(key, "c"))?;
        Ok((town.end()?, took))
    });
    let (done, undone) = (done.into_inner(), undone.into_inner());
    // One seed by itself is one of both.
    assert!(done + undone < 20 || done > 0 && undone > 0, "{done} done, {undone} taken back");
}

/// What a prepared transaction keeps is read off the log after a restart, before anybody new gets in.
#[test]
fn what_is_prepared_is_kept_across_a_restart() {
    let name = "s8_10_12_what_is_prepared_is_kept_across_a_restart";
    play(name, 0..40, at_most_ms("until the key was free again"), |seed| {
        let mut town = Town::market(2, seed, 0)?;
        let (one, guest) = (town.traders(1)[0], town.guests(1)[0]);
        town.commit(one, &ops(&[("0", set("a")), ("1", set("a"))]))?;
        let order = town.deal(one, ops(&[("0", set("b")), ("1", set("b"))]));
        town.until(Duration::from_secs(1), "told", |town| town.is_told(order))?;
        town.world.subject.bury(one);
        let prepared = |town: &Town| {
            let view = town.world.view();
            let groups = view.cores().filter_map(|(_, core)| core.machine().group());
            groups.map(|group| group.prepared().len()).sum::<usize>()
        };
        let before = prepared(&town);
        town.fault(Fault::CrashAll);
        town.pass(Duration::from_millis(2))?;
        (0..=2).for_each(|gid| town.start(gid));
        let begun = town.world.now();
        // It asks for the key before anybody leads, and must not get what was there before.
        town.begin(guest, Action::Append { key: b"0".to_vec(), value: b"!".to_vec() });
        town.finish(&[guest], Duration::from_secs(10))?;
        let took = ms(town.world.now().since(begun));
        town.demand(before > 0, || "nothing was prepared when the power went".into())?;
        let reader = town.traders(1)[0];
        let seen = town.view(reader, &["0", "1"])?;
        town.demand(seen == some(&["b!", "b"]), || format!("{seen:?}"))?;
        Ok((town.end()?, took))
    });
}

#[test]
fn a_condition_that_fails_in_one_group_stops_the_other() {
    play(
        "a_condition_that_fails_in_one_group_stops_the_other",
        0..10,
        at_most_ms("the refusal"),
        |seed| {
            let mut town = Town::market(2, seed, 0)?;
            let one = town.traders(1)[0];
            town.commit(one, &ops(&[("0", set("a")), ("1", set("7"))]))?;
            let begun = town.world.now();
            let add = Op::Add { delta: 1, min: 0, max: 7 };
            let outcome = town.trade(one, &ops(&[("0", set("b")), ("1", add)]))?;
            let took = ms(town.world.now().since(begun));
            let refused = matches!(&outcome, Outcome::Aborted(Failure::Bounds(_)));
            town.demand(refused, || format!("{outcome:?}"))?;
            let seen = town.view(one, &["0", "1"])?;
            town.demand(seen == some(&["a", "7"]), || format!("{seen:?}"))?;
            Ok((town.end()?, took))
        },
    );
}
