//! A replicated shardmaster, asked by many, some of its replicas cut off or dead.

use std::{collections::BTreeSet, time::Duration};

use paxosrsm::Coded;
use protocol::{Gid, NodeId, codec};
use shardmaster::{
    Answer, Change, Command, ConfigNum, Question, Refusal, Response, ShardId, core::gids,
};
use sim::Fault;

use crate::{
    scene::{append, get, put, scenario},
    shard::{
        Shape,
        admin::{Order, joining},
        scene::{KEYS, Town, keys},
    },
};

fn change(change: Change) -> Order {
    Order::Tell(Command::Change { change, only: None })
}

/// The numbers of all groups that are there.
fn there(town: &Town) -> BTreeSet<u32> {
    gids(&town.map()).into_iter().map(|gid| gid.0).collect()
}

/// What this configuration is, according to whoever answers.
fn at(town: &mut Town, num: u64) -> Answer {
    town.question(Question::Map(Some(ConfigNum(num))))
}

#[test]
fn history_stays_what_it_was_with_any_replica_down() {
    scenario(10, |seed| {
        let mut town = Town::town(0, 3, seed, 0);
        for gid in 1..=5 {
            town.join(&[gid]);
        }
        town.leave(&[2, 3]);
        let mut told = Vec::new();
        for num in 0..=6 {
            let answer = at(&mut town, num);
            let right = matches!(&answer, Answer::Map(map) if map.num == ConfigNum(num));
            assert!(right, "{num} is {answer:?}");
            told.push(answer);
        }
        for node in 1..=3 {
            town.crash(node);
            for (num, before) in (0..).zip(&told) {
                let now = at(&mut town, num);
                assert!(now == *before, "{num} was {before:?}, is {now:?}");
            }
            town.restart(node);
        }
        town.end();
    });
}

#[test]
fn nobody_answers_with_an_old_configuration() {
    scenario(10, |seed| {
        let mut town = Town::town(0, 3, seed, 0);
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
        town.end();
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
fn ten_join_three_and_let_two_leave_at_once() {
    scenario(10, |seed| {
        let mut town = Town::town(0, 3, seed, 0);
        let shape = town.world.subject.shape.clone();
        for first in (0..10).map(|admin| 10 * admin + 1) {
            let admin = town.world.subject.hire();
            let three = [Gid(first), Gid(first + 1), Gid(first + 2)];
            town.order_of(admin, change(joining(&shape, &three)));
            town.order_of(admin, change(Change::Leave([three[0], three[2]].into())));
        }
        town.ordered();
        let (wanted, there) = ((0..10).map(|admin| 10 * admin + 2).collect(), there(&town));
        assert!(there == wanted, "{there:?}");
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
fn a_group_that_left_comes_again_and_again() {
    scenario(10, |seed| again_and_again(seed, 0));
}

#[test]
fn each_call_makes_one_configuration() {
    scenario(10, |seed| again_and_again(seed, 200));
}

#[test]
fn ten_thousand_commands_leave_a_short_log() {
    scenario(1, |seed| {
        let mut shape = Shape::plain(0, 3, 10);
        (shape.group.snapshot_bytes, shape.group.trailing) = (4000, 50);
        let mut town = Town::built(shape, seed);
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
        town.end();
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
    scenario(10, |seed| {
        let mut town = Town::town(2, 3, seed, 0);
        town.join(&[1]);
        town.installed();
        let clients = town.guests(5);
        town.each(&clients, &keys(10), |key| put(key, key));
        town.join(&[2]);
        // Any replica, at any moment of what follows.
        town.pass(Duration::from_millis(2 * (seed * 7 % 34)));
        let node = 1 + (seed % 3) as u16;
        town.crash(node);
        town.installed();
        town.exact(&clients, &keys(10), str::to_owned);
        town.end();
    });
}

#[test]
fn of_several_who_change_the_same_configuration_one_succeeds() {
    scenario(10, |seed| {
        let mut town = Town::town(3, 3, seed, 100 * (seed % 2));
        town.join(&[1, 2, 3]);
        let admins: Vec<usize> = (0..2 + seed % 3).map(|_| town.world.subject.hire()).collect();
        for round in 0..20 {
            let (newest, shard) = (town.map(), ShardId(round % 10));
            let next = newest.owner(shard).0 % 3 + 1;
            for admin in &admins {
                let change = Change::Move(shard, Gid(next));
                let only = Some(newest.num);
                town.order_of(*admin, Order::Tell(Command::Change { change, only }));
            }
            town.ordered();
            let (mut won, next) = (0, newest.num.next());
            for admin in &admins {
                match town.said(*admin).and_then(Response::decode) {
                    Some(Response::Changed(num)) if num == next => won += 1,
                    Some(Response::Refused(Refusal::Overtaken(num))) if num == next => {}
                    other => panic!("told {other:?}"),
                }
            }
            assert!(won == 1, "round {round}: {won} succeeded");
        }
        town.end();
    });
}

/// Somebody is cut off while he changes something. The next one sees to the end of it, or does it himself;
/// and who returns with what he knew changes nothing.
#[test]
fn who_returns_with_an_old_configuration_is_refused() {
    scenario(10, |seed| {
        let mut town = Town::town(3, 3, seed, 0);
        town.join(&[1, 2, 3]);
        let clients = town.guests(if seed % 2 == 1 { 5 } else { 0 });
        for round in 0..5 {
            let (first, old) = (town.world.subject.hire(), town.map());
            let shard = ShardId(round);
            let to = Gid(old.owner(shard).0 % 3 + 1);
            let order = |only| {
                let change = Change::Move(shard, to);
                Order::Tell(Command::Change { change, only: Some(only) })
            };
            for client in &clients {
                town.begin(*client, append(KEYS[*client], format!("[{round}]")));
            }
            town.order_of(first, order(old.num));
            town.pass(Duration::from_micros(6000 + 100 * (seed * 11 % 100)));
            // He hears nothing any more; the shardmaster may have heard him, or not.
            town.world.subject.dismiss(first);
            let second = town.world.subject.hire();
            let found = town.map();
            if found.num == old.num {
                town.order_of(second, order(old.num));
            }
            town.ordered();
            town.installed();
            let owner = town.map().owner(shard);
            assert!(owner == to, "round {round}: {shard} is with {owner}");
            let back = town.world.subject.hire();
            town.order_of(back, order(old.num));
            town.ordered();
            let said = town.said(back).and_then(Response::decode);
            let refused = matches!(said, Some(Response::Refused(Refusal::Overtaken(_))));
            assert!(refused, "round {round}: who returned was told {said:?}");
            town.finish(&clients, Duration::from_secs(10));
        }
        town.end();
    });
}

#[test]
fn a_change_waits_for_a_group_and_goes_on_when_it_is_back() {
    scenario(10, |seed| {
        let mut town = Town::town(2, 3, seed, 0);
        town.join(&[1]);
        town.installed();
        let clients = town.guests(5);
        town.each(&clients, &keys(10), |key| put(key, key));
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

#[test]
fn what_everybody_has_passed_can_be_forgotten() {
    scenario(10, |seed| {
        let mut town = Town::town(2, 3, seed, 0);
        town.join(&[1, 2]);
        town.installed();
        town.stop(2);
        for round in 0..20 {
            town.shift(round % 10, 1 + u32::from(round / 10));
        }
        let newest = town.map().num;
        let refused = town.tell(Command::Forget(newest));
        // The first group cannot go on without the second either, so either may be named.
        let needed = |gid| Response::Refused(Refusal::Needed(Gid(gid)));
        let lags = refused == needed(1) || refused == needed(2);
        assert!(lags, "{refused:?}");
        town.start(2);
        town.installed();
        let size = |town: &Town| {
            let view = town.world.view();
            let (_, core) = view.cores().find(|(_, core)| core.machine().master().is_some())?;
            core.machine().master().map(codec::size)
        };
        let before = size(&town).unwrap_or(0);
        assert_eq!(town.tell(Command::Forget(newest)), Response::Noted);
        if let Some(leader) = town.leader(0) {
            town.crash(leader.0);
        }
        assert_eq!(at(&mut town, newest.0 - 1), Answer::Gone(newest));
        let there = at(&mut town, newest.0);
        assert!(matches!(there, Answer::Map(_)), "{there:?}");
        let less = before.saturating_sub(size(&town).unwrap_or(before));
        assert!(less > 1000, "only {less} bytes less");
        let client = town.guests(1);
        for key in KEYS {
            town.together(vec![(client[0], append(key, "x"))]);
            town.together(vec![(client[0], get(key))]);
        }
        town.end();
    });
}
