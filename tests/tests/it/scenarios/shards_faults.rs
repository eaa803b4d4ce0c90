//! Groups that are dead for a while or for ever, and what is left behind.

use std::time::Duration;

use histcheck::{Action, Operation, Outcome};
use protocol::{NodeId, Rng, codec};

use super::{compacting_store, scenario_on, shard_store};
use crate::{
    scene::{append, get, put, scenario},
    shard::scene::{KEYS, Town, keys},
};

#[test]
fn replicas_that_missed_configurations_catch_up() {
    scenario_on(10, shard_store(3, 0), |town, _| {
        town.join(&[1]);
        let (clients, keys) = (town.guests(10), keys(20));
        town.each(&clients, &keys, |key| put(key, key));
        let mut grown = String::new();
        for dead in 1..=3_u16 {
            for gid in 1..=3 {
                town.crash(10 * gid + dead);
            }
            for step in ["+2", "+3", "-1", "+1", "-2", "-3"] {
                let gid = step[1..].parse().unwrap_or_default();
                if step.starts_with('+') {
                    town.join(&[gid])
                } else {
                    town.leave(&[gid])
                };
                town.exact(&clients, &keys, |key| format!("{key}{grown}"));
                town.each(&clients, &keys, |key| append(key, step));
                grown.push_str(step);
            }
            for gid in 1..=3 {
                town.restart(10 * gid + dead);
            }
        }
        town.exact(&clients, &keys, |key| format!("{key}{grown}"));
    });
}

#[test]
fn every_group_is_stopped_and_comes_back() {
    scenario_on(10, compacting_store(3, 3000, 0), |town, _| {
        town.join(&[1]);
        let (clients, keys) = (town.guests(10), keys(20));
        town.each(&clients, &keys, |key| put(key, key));
        let mut grown = String::new();
        for round in 0..6_u32 {
            // Every shard has been everywhere in the end.
            let (comes, goes) = ((round + 1) % 3 + 1, round % 3 + 1);
            town.join(&[comes]);
            for client in &clients {
                town.begin(*client, append(&keys[*client], "~"));
            }
            for gid in 0..=3 {
                town.stop(gid);
                town.pass(Duration::from_millis(20));
            }
            for gid in 0..=3 {
                town.start(gid);
            }
            town.finish(&clients, Duration::from_secs(30));
            town.leave(&[goes]);
            grown.push('~');
            for key in &keys[10..] {
                let client = clients[0];
                town.together(vec![(client, append(key, "~"))]);
            }
            town.exact(&clients, &keys, |key| format!("{key}{grown}"));
        }
    });
}

/// What the disks of three groups keep: the log of each node, and its image.
fn kept(town: &Town) -> Vec<(NodeId, u64, u64)> {
    let view = town.world.view();
    let nodes = (1..=3).flat_map(|gid| (1..=3).map(move |node| NodeId(10 * gid + node)));
    let bytes = |record: &paxos::Record| {
        1 + codec::encode(record, paxos::record::MAX_RECORD).expect("within its limit").len()
    };
    let of_node = |node: NodeId| {
        let log: usize = view.durable(node).iter().map(|(_, record)| bytes(record)).sum();
        (node, log as u64, town.world.subject.image_bytes(node))
    };
    nodes.map(of_node).collect()
}

fn sum(kept: &[(NodeId, u64, u64)]) -> u64 {
    kept.iter().map(|(_, log, image)| log + image).sum()
}

#[test]
fn what_was_given_away_is_gone_from_every_disk() {
    scenario_on(10, compacting_store(3, 500, 0), |town, _| {
        town.join(&[1]);
        let (clients, keys) = (town.guests(1), keys(30));
        let value = |key: &str| format!("{key:x<1000}");
        town.each(&clients, &keys, |key| put(key, value(key)));
        town.pass(Duration::from_secs(5));
        let alone = sum(&kept(town));
        for round in 0..6_u32 {
            // All of it goes from one to the next: two full rotations.
            let (comes, goes) = ((round + 1) % 3 + 1, round % 3 + 1);
            town.join(&[comes]);
            town.drain(&[goes]);
            town.exact(&clients, &keys, value);
            if round == 0 {
                town.pass(Duration::from_secs(5));
                let both = sum(&kept(town));
                assert!(both <= alone + 10_000, "one had {alone} bytes, two together have {both}");
            }
        }
        // Deleting may wait for a moment, and must survive that everybody loses power.
        for gid in 0..=3 {
            town.stop(gid);
            town.start(gid);
        }
        town.pass(Duration::from_secs(5));
        town.exact(&clients, &keys, value);
        town.pass(Duration::from_secs(5));
        let kept = kept(town);
        let bytes = sum(&kept);
        assert!(bytes <= 117_000, "{bytes} bytes are kept: {kept:?}");
    });
}

/// Three groups, of which the first dies for ever; then two more come and should have some of all of
/// them. Whoever does not need the dead one is served: shards that stay, and shards that move.
fn served(seed: u64) {
    let mut town = Town::town(5, 3, seed, 0);
    town.join(&[1, 2, 3]);
    town.installed();
    let clients = town.fill(10);
    let before = KEYS.map(|key| town.owner(key));
    town.stop(1);
    town.join(&[4, 5]);
    let (mut served, mut waiting) = (Vec::new(), Vec::new());
    for ((client, key), was) in clients.iter().zip(KEYS).zip(before) {
        town.begin(*client, append(key, "+"));
        if was == 1 { waiting.push(*client) } else { served.push(*client) }
    }
    let moved = served.iter().filter(|at| town.owner(KEYS[**at]) != before[**at]).count();
    assert!((1..served.len()).contains(&moved) && !waiting.is_empty(), "{before:?}");
    town.finish(&served, Duration::from_secs(5));
    town.pass(Duration::from_secs(2));
    for client in waiting {
        assert!(town.busy(client), "client {client} heard of a dead group");
    }
    town.end();
}

#[test]
fn shards_that_do_not_need_a_dead_group_are_served() {
    scenario(10, served);
}

#[test]
fn who_does_not_move_is_served_all_the_while() {
    scenario_on(2, shard_store(3, 0), |town, _| {
        town.join(&[1, 2]);
        town.installed();
        let clients = town.fill(10);
        let before = town.map();
        let (begun, mut answered) = (town.world.now(), 0_u64);
        let mut longest = Duration::ZERO;
        let mut there = false;
        let mut stayed = KEYS.map(|_| true);
        while town.world.now().since(begun) < Duration::from_secs(4) {
            if town.is_installed() {
                if there {
                    town.leave(&[3])
                } else {
                    town.join(&[3])
                };
                there = !there;
                let now = town.map();
                for (stayed, key) in stayed.iter_mut().zip(KEYS) {
                    let shard = shardmaster::Partitioner::shard(&now.scheme, key.as_bytes(), 10);
                    *stayed &= now.owner(shard) == before.owner(shard);
                }
            }
            for (client, key) in clients.iter().zip(KEYS) {
                if !town.busy(*client) {
                    town.begin(*client, get(key));
                }
            }
            town.pass(Duration::from_millis(5));
        }
        town.finish(&clients, Duration::from_secs(5));
        for operation in town.history() {
            let Action::Get { key } = &operation.action else { continue };
            let at = KEYS.iter().position(|it| it.as_bytes() == key.as_slice());
            let still = at.is_some_and(|at| stayed[at]) && operation.call >= begun.0;
            let wait = operation.finish.unwrap_or(u64::MAX).saturating_sub(operation.call);
            longest = longest.max(Duration::from_nanos(if still { wait } else { 0 }));
            answered += u64::from(still && matches!(operation.outcome, Outcome::Ok(_)));
        }
        assert!(answered >= 2000, "only {answered} were answered");
        assert!(longest < Duration::from_millis(200), "one waited {longest:?}");
    });
}

#[test]
fn two_of_five_groups_are_dead_and_the_others_answer() {
    scenario_on(10, shard_store(5, 0), |town, seed| {
        town.join(&[1, 2, 3, 4, 5]);
        town.installed();
        let clients = town.fill(10);
        let dead = [1 + (seed % 5) as u32, 1 + ((seed + 2) % 5) as u32];
        dead.iter().for_each(|gid| town.stop(*gid));
        let mut alive = Vec::new();
        for (client, key) in clients.iter().zip(KEYS) {
            town.begin(*client, get(key));
            if !dead.contains(&town.owner(key)) {
                alive.push(*client);
            }
        }
        town.finish(&alive, Duration::from_secs(2));
        for gid in 0..=5 {
            town.stop(gid);
        }
        for gid in 0..=5 {
            town.start(gid);
        }
        town.finish(&clients, Duration::from_secs(10));
        town.exact(&clients, &keys(10), str::to_owned);
    });
}

/// How many operations are acknowledged in two seconds, with so many clients for each group.
fn throughput(seed: u64, groups: u32) -> u64 {
    let mut town = Town::town(groups, 3, seed, 0);
    town.join(&(1..=groups).collect::<Vec<_>>());
    town.installed();
    let before = town.map();
    let clients = town.guests(4 * groups as usize);
    let begun = town.world.now();
    while town.world.now().since(begun) < Duration::from_secs(2) {
        for client in &clients {
            if !town.busy(*client) {
                // Each stays with its group.
                let gid = protocol::Gid(1 + *client as u32 % groups);
                let shard = before.shards_of(gid).next().map_or(0, |shard| shard.0);
                let key = KEYS[usize::from(shard + 2) % 10]; // '0' is 48.
                town.begin(*client, put(key, format!("{client}")));
            }
        }
        town.pass(Duration::from_millis(1));
    }
    town.finish(&clients, Duration::from_secs(5));
    for client in &clients {
        town.begin(*client, get(KEYS[client % 10]));
    }
    town.finish(&clients, Duration::from_secs(5));
    let history = town.history();
    for gid in before.groups.keys() {
        let own = |operation: &&Operation| match &operation.action {
            Action::Put { key, .. } => before.owner(before.shard_of(key)) == *gid,
            _ => false,
        };
        let (own, all) = (history.iter().filter(own).count(), history.len());
        assert!(own * 2 * groups as usize > all, "{gid} did {own} of {all}");
    }
    let acknowledged = history.len() as u64;
    town.end();
    acknowledged
}

#[test]
fn three_groups_do_more_than_one() {
    scenario(4, |seed| {
        let one = throughput(seed, 1);
        let three = throughput(seed, 3);
        let ratio = 100 * three / one.max(1);
        assert!(ratio >= 220, "one group did {one}, three did {three}");
    });
}

#[test]
fn ten_minutes_of_moves_leave_short_logs() {
    scenario_on(1, compacting_store(3, 20_000, 0), |town, seed| {
        town.join(&[1, 2, 3]);
        let (clients, keys, mut rng) = (town.guests(10), keys(30), Rng::new(seed));
        let mut early = 0;
        let mut most = 0;
        for second in 0..600 {
            town.shift(rng.below(10) as u16, 1 + rng.below(3) as u32);
            town.each(&clients, &keys[..10], |key| put(key, format!("{second:0100}")));
            town.pass(Duration::from_millis(900));
            let now = sum(&kept(town));
            if second < 60 { early = now.max(early) } else { most = now.max(most) }
        }
        town.exact(&clients, &keys[..10], |_| format!("{:0100}", 599));
        assert!(most <= early * 5 / 4 + 10_000, "{early} bytes, later {most}");
    });
}
