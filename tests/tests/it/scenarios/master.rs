//! A replicated shardmaster, asked by many, some of its replicas cut off or dead.

use std::{collections::BTreeSet, time::Duration};

use paxosrsm::Coded;
use protocol::{Gid, NodeId};
use shardmaster::{Answer, Change, Command, ConfigNum, Question};
use sim::Fault;

use super::{compacting_store, scenario_on, shard_store};
use crate::{
    scene::{put, scenario},
    shard::{
        Shape,
        admin::{Order, joining},
        scene::{Town, keys},
    },
};

fn change(change: Change) -> Order {
    Order::Tell(Command::Change(change))
}

/// The numbers of all groups that are there.
fn there(town: &Town) -> BTreeSet<u32> {
    town.map().groups.keys().map(|gid| gid.0).collect()
}

/// What this configuration is, according to whoever answers.
fn at(town: &mut Town, num: u64) -> Answer {
    town.question(Question::Map(Some(ConfigNum(num))))
}

#[test]
fn history_stays_what_it_was_with_any_replica_down() {
    scenario_on(10, shard_store(0, 0), |town, _| {
        for gid in 1..=5 {
            town.join(&[gid]);
        }
        town.leave(&[2, 3]);
        let mut told = Vec::new();
        for num in 0..=6 {
            let answer = at(town, num);
            let right = matches!(&answer, Answer::Map(map) if map.num == ConfigNum(num));
            assert!(right, "{num} is {answer:?}");
            told.push(answer);
        }
        for node in 1..=3 {
            town.crash(node);
            for (num, before) in (0..).zip(&told) {
                let now = at(town, num);
                assert!(now == *before, "{num} was {before:?}, is {now:?}");
            }
            town.restart(node);
        }
    });
}

#[test]
fn nobody_answers_with_an_old_configuration() {
    scenario_on(10, shard_store(0, 0), |town, _| {
        town.join(&[1]);
        let others: Vec<usize> = (0..3).map(|_| town.world.subject.hire()).collect();
        for gid in 2..=6 {
            // Whoever led hears nobody any more, but may still be asked.
            if let Some(leader) = town.leader(0) {
                town.strike(Fault::Deaf(leader));
            }
            let num = town.join(&[gid]);
            for admin in &others {
                let beyond = (gid % 2 == 0).then_some(ConfigNum(u64::MAX));
                town.order_of(*admin, Order::Ask(Question::Map(beyond)));
            }
            town.ordered();
            for admin in &others {
                let Some(Answer::Map(map)) = town.said(*admin).and_then(Answer::decode) else {
                    panic!("no map");
                };
                assert!(map.num == num, "{} is told, {num} there", map.num);
            }
            town.strike(Fault::Heal);
        }
    });
}

#[test]
fn ten_and_twenty_at_once_with_one_replica_deaf() {
    scenario(10, |seed| {
        let mut town = Town::town(0, 3, seed, 100 * (seed % 2));
        let count = 10 * (1 + seed as u32 / 2 % 2);
        town.strike(Fault::Deaf(NodeId(1)));
        let shape = town.world.subject.shape.clone();
        for gid in 1..=count {
            let admin = town.world.subject.hire();
            town.order_of(admin, change(joining(&shape, &[Gid(gid + 1000)])));
            town.order_of(admin, change(joining(&shape, &[Gid(gid)])));
            town.order_of(admin, change(Change::Leave([Gid(gid + 1000)].into())));
        }
        town.ordered();
        let (wanted, there) = ((1..=count).collect(), there(&town));
        assert!(there == wanted, "{there:?}");
        let num = town.map().num;
        assert!(num == ConfigNum(3 * u64::from(count)), "{num}");
        town.end();
    });
}

#[test]
fn every_replica_makes_the_same_configurations() {
    scenario(10, |seed| {
        let mut shape = Shape::plain(0, 3, 100);
        shape.group.snapshot_bytes = 2000;
        let mut town = Town::built(shape, seed);
        for gid in 1..=40 {
            town.join(&[gid]);
            if gid % 10 == 0 {
                let Some(leader) = town.leader(0) else { continue };
                town.crash(leader.0);
                town.leave(&[gid - 5]);
                town.restart(leader.0);
            }
        }
        // At the end the images of all replicas are compared, to the letter.
        town.end();
    });
}

/// The same group comes and goes a hundred times, whichever replica is asked; each call makes one
/// configuration.
fn again_and_again(seed: u64, loss: u64) {
    let mut town = Town::town(0, 3, seed, loss);
    town.join(&[1]);
    for round in 0..100 {
        if round % 25 == 24
            && let Some(leader) = town.leader(0)
        {
            town.crash(leader.0);
            town.join(&[2]);
            town.restart(leader.0);
        } else {
            town.join(&[2]);
        }
        town.leave(&[2]);
    }
    let num = town.map().num;
    assert!(num == ConfigNum(201), "201 calls made {num}");
    town.end();
}

#[test]
fn each_call_makes_one_configuration() {
    scenario(10, |seed| again_and_again(seed, 200 * (seed % 2)));
}

#[test]
fn ten_thousand_commands_leave_a_short_log() {
    scenario_on(1, compacting_store(0, 4000, 50), |town, _| {
        let admins: Vec<usize> = (0..20).map(|_| town.world.subject.hire()).collect();
        let mut most = 0;
        for round in 0..500 {
            for admin in &admins {
                town.order_of(*admin, Order::Tell(Command::Automatic(round % 2 == 0)));
            }
            town.ordered();
            most =
                (1..=3).map(|node| town.world.durable(NodeId(node))).max().unwrap_or(0).max(most);
        }
        assert!(most < 1000, "{most} records are kept");
    });
}

#[test]
fn whoever_was_drained_can_be_killed_at_once() {
    scenario(10, |seed| {
        let mut town = Town::town(3, 3, seed, 20 * (seed % 3));
        town.join(&[1, 2]);
        let (clients, keys) = (town.guests(5), keys(20));
        town.each(&clients, &keys, |key| put(key, key));
        for (comes, goes) in [(3, 1), (1, 2), (2, 3), (3, 2)] {
            town.join(&[comes]);
            town.drain(&[goes]);
            town.stop(goes);
            town.exact(&clients, &keys, str::to_owned);
            town.start(goes);
        }
        town.end();
    });
}

#[test]
fn a_move_goes_on_whichever_replica_dies() {
    scenario_on(10, shard_store(2, 0), |town, seed| {
        town.join(&[1]);
        town.installed();
        let clients = town.fill(5);
        town.join(&[2]);
        // Any replica, at any moment of what follows.
        town.pass(Duration::from_millis(2 * (seed * 7 % 34)));
        let node = 1 + (seed % 3) as u16;
        town.crash(node);
        town.installed();
        town.exact(&clients, &keys(10), str::to_owned);
    });
}

#[test]
fn a_change_waits_for_a_group_and_goes_on_when_it_is_back() {
    scenario(10, |seed| {
        let mut town = Town::town(2, 3, seed, 0);
        town.join(&[1]);
        town.installed();
        let clients = town.fill(5);
        let gone = 1 + (seed % 2) as u32;
        town.stop(gone);
        town.join(&[2]);
        town.pass(Duration::from_secs(5));
        assert!(!town.is_installed(), "complete without one who is needed");
        town.start(gone);
        let took = town.installed();
        assert!(took < Duration::from_secs(2), "{took:?} after the return");
        town.exact(&clients, &keys(10), str::to_owned);
        town.end();
    });
}
