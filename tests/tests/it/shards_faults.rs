//! Acceptance 8.7, second half: groups that are dead for a while or for ever, and what is left behind.

use std::time::Duration;

use histcheck::{Action, Operation, Outcome};
use protocol::{NodeId, Rng, codec};
use sim::{Fault, Plan, Trouble};
use synod_tests::{
    day::Done,
    play::play,
    scene::{append, at_most_ms, get, ms, put},
    shard::{
        Shape, day,
        scene::{KEYS, Town, keys},
    },
};

#[test]
fn replicas_that_missed_configurations_catch_up() {
    let name = "s8_7_10_replicas_that_missed_configurations_catch_up";
    play(name, 0..80, at_most_ms("everything"), |seed| {
        let mut town = Town::town(3, 3, seed, 0);
        town.join(&[1])?;
        let (clients, keys) = (town.guests(10), keys(20));
        town.each(&clients, &keys, |key| put(key, key))?;
        let mut grown = String::new();
        for dead in 1..=3_u16 {
            for gid in 1..=3 {
                town.crash(10 * gid + dead);
            }
            for step in ["+2", "+3", "-1", "+1", "-2", "-3"] {
                let gid = step[1..].parse().unwrap_or_default();
                if step.starts_with('+') {
                    town.join(&[gid])?
                } else {
                    town.leave(&[gid])?
                };
                town.each(&clients, &keys, |key| append(key, step))?;
                grown.push_str(step);
            }
            for gid in 1..=3 {
                town.restart(10 * gid + dead);
            }
        }
        town.exact(&clients, &keys, |key| format!("{key}{grown}"))?;
        let took = ms(Duration::from_nanos(town.world.now().0));
        Ok((town.end()?, took))
    });
}

#[test]
fn every_group_is_stopped_and_comes_back() {
    let name = "s8_7_11_every_group_is_stopped_and_comes_back";
    play(name, 0..100, at_most_ms("everything"), |seed| {
        let mut shape = Shape::plain(3, 3, 10);
        (shape.snapshot_bytes, shape.trailing) = (3000, 0);
        let mut town = Town::built(shape, seed);
        town.join(&[1])?;
        let (clients, keys) = (town.guests(10), keys(20));
        town.each(&clients, &keys, |key| put(key, key))?;
        let mut grown = String::new();
        for round in 0..6_u32 {
            // Every shard has been everywhere in the end.
            let (comes, goes) = ((round + 1) % 3 + 1, round % 3 + 1);
            town.join(&[comes])?;
            for client in &clients {
                town.begin(*client, append(&keys[*client], "~"));
            }
            for gid in 0..=3 {
                town.stop(gid);
                town.pass(Duration::from_millis(20))?;
            }
            for gid in 0..=3 {
                town.start(gid);
            }
            town.finish(&clients, Duration::from_secs(30))?;
            town.leave(&[goes])?;
            grown.push('~');
            for key in &keys[10..] {
                let client = clients[0];
                town.together(vec![(client, append(key, "~"))])?;
            }
            town.exact(&clients, &keys, |key| format!("{key}{grown}"))?;
        }
        let took = ms(Duration::from_nanos(town.world.now().0));
        Ok((town.end()?, took))
    });
}

/// Random operations of many clients on few keys while groups come and go and messages get lost.
fn chaos(seed: u64, clients: usize, length: Duration, groups: u32) -> Result<(Done, u64), Trouble> {
    let mut shape = Shape::plain(groups, if groups > 3 { 1 } else { 3 }, 10);
    (shape.clients, shape.keys, shape.think) = (clients, 6, Duration::from_millis(60));
    shape.changes = Some(Duration::from_millis(300));
    let mut plan = Plan::calm(seed, length);
    if seed % 2 == 1 {
        // Everywhere one of five messages gets lost, one of ten comes twice, and one of twenty late.
        shape.loss = 200;
        let climate = &mut plan.climate;
        (climate.loss, climate.duplication, climate.stragglers) = (200, 100, 50);
        // Where much gets lost nobody waits long before he says it again.
        (climate.patience, shape.patience) = (Duration::from_millis(20), Duration::from_millis(80));
    }
    let done = day::live(shape, plan, None)?;
    let acknowledged = done.acknowledged;
    Ok((done, acknowledged))
}

fn acknowledged(all: &[u64]) -> String {
    format!("at least {} operations acknowledged", all.first().copied().unwrap_or_default())
}

#[test]
fn clients_do_anything_while_groups_come_and_go() {
    let name = "s8_7_12_clients_do_anything_while_groups_come_and_go";
    play(name, 0..70, acknowledged, |seed| {
        chaos(seed, if seed % 4 < 2 { 10 } else { 1 }, Duration::from_secs(6), 3)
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
    let name = "s8_7_13_what_was_given_away_is_gone_from_every_disk";
    let figure = |all: &[u64]| format!("at most {} bytes", all.last().copied().unwrap_or_default());
    play(name, 0..40, figure, |seed| {
        let mut shape = Shape::plain(3, 3, 10);
        (shape.snapshot_bytes, shape.trailing) = (500, 0);
        let mut town = Town::built(shape, seed);
        town.join(&[1])?;
        let (clients, keys) = (town.guests(1), keys(30));
        let value = |key: &str| format!("{key:x<1000}");
        town.each(&clients, &keys, |key| put(key, value(key)))?;
        town.pass(Duration::from_secs(5))?;
        let alone = sum(&kept(&town));
        for round in 0..6_u32 {
            // All of it goes from one to the next: two full rotations.
            let (comes, goes) = ((round + 1) % 3 + 1, round % 3 + 1);
            town.join(&[comes])?;
            town.drain(&[goes])?;
            town.exact(&clients, &keys, value)?;
            if round == 0 {
                town.pass(Duration::from_secs(5))?;
                let both = sum(&kept(&town));
                town.demand(both <= alone + 10_000, || {
                    format!("one had {alone} bytes, two together have {both}")
                })?;
            }
        }
        // Deleting may wait for a moment, and must survive that everybody loses power.
        for gid in 0..=3 {
            town.stop(gid);
            town.start(gid);
        }
        town.pass(Duration::from_secs(5))?;
        town.exact(&clients, &keys, value)?;
        town.pass(Duration::from_secs(5))?;
        let kept = kept(&town);
        let bytes = sum(&kept);
        town.demand(bytes <= 117_000, || format!("{bytes} bytes are kept: {kept:?}"))?;
        Ok((town.end()?, bytes))
    });
}

/// Three groups, of which the first dies for ever; then two more come and should have some of all of
/// them. Whoever does not need the dead one is served: who stayed, or who `moved`.
fn served(seed: u64, moved: bool) -> Result<(Done, u64), Trouble> {
    let mut town = Town::town(5, 3, seed, 0);
    town.join(&[1, 2, 3])?;
    town.installed()?;
    let clients = town.guests(10);
    town.each(&clients, &keys(10), |key| put(key, key))?;
    let before = KEYS.map(|key| town.owner(key));
    town.stop(1);
    town.join(&[4, 5])?;
    let (mut served, mut waiting) = (Vec::new(), Vec::new());
    for ((client, key), was) in clients.iter().zip(KEYS).zip(before) {
        town.begin(*client, append(key, "+"));
        let now = town.owner(key);
        if was == 1 {
            waiting.push(*client);
        } else if (was != now) == moved {
            served.push(*client);
        }
    }
    town.demand(!served.is_empty() && !waiting.is_empty(), || format!("{before:?}"))?;
    let took = town.finish(&served, Duration::from_secs(5))?;
    town.pass(Duration::from_secs(2))?;
    for client in waiting {
        town.demand(town.busy(client), || format!("client {client} heard of a dead group"))?;
    }
    Ok((town.end()?, ms(took)))
}

#[test]
fn whoever_stays_is_served_although_another_is_dead_for_ever() {
    let name = "s8_7_14_whoever_stays_is_served_although_another_is_dead_for_ever";
    play(name, 0..100, at_most_ms("all of them"), |seed| served(seed, false));
}

#[test]
fn what_has_arrived_is_served_although_the_rest_is_stuck() {
    let name = "s8_7_15_what_has_arrived_is_served_although_the_rest_is_stuck";
    play(name, 0..100, at_most_ms("all of them"), |seed| served(seed, true));
}

#[test]
fn who_does_not_move_is_served_all_the_while() {
    let name = "s8_7_16_who_does_not_move_is_served_all_the_while";
    let figure =
        |all: &[u64]| format!("at least {} in 4 s", all.first().copied().unwrap_or_default());
    play(name, 0..10, figure, |seed| {
        let mut town = Town::town(3, 3, seed, 0);
        town.join(&[1, 2])?;
        town.installed()?;
        let clients = town.guests(10);
        town.each(&clients, &keys(10), |key| put(key, key))?;
        let before = town.map();
        let (begun, mut answered) = (town.world.now(), 0_u64);
        let mut longest = Duration::ZERO;
        let mut there = false;
        let mut stayed = KEYS.map(|_| true);
        while town.world.now().since(begun) < Duration::from_secs(4) {
            if town.is_installed() {
                if there {
                    town.leave(&[3])?
                } else {
                    town.join(&[3])?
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
            town.pass(Duration::from_millis(5))?;
        }
        town.finish(&clients, Duration::from_secs(5))?;
        for operation in &town.world.subject.clients.history {
            let Action::Get { key } = &operation.action else { continue };
            let at = KEYS.iter().position(|it| it.as_bytes() == key.as_slice());
            let still = at.is_some_and(|at| stayed[at]) && operation.call >= begun.0;
            let wait = operation.finish.unwrap_or(u64::MAX).saturating_sub(operation.call);
            longest = longest.max(Duration::from_nanos(if still { wait } else { 0 }));
            answered += u64::from(still && matches!(operation.outcome, Outcome::Ok(_)));
        }
        town.demand(answered >= 2000, || format!("only {answered} were answered"))?;
        town.demand(longest < Duration::from_millis(200), || format!("one waited {longest:?}"))?;
        Ok((town.end()?, answered))
    });
}

#[test]
fn two_of_five_groups_are_dead_and_the_others_answer() {
    let name = "s8_7_17_two_of_five_groups_are_dead_and_the_others_answer";
    play(name, 0..100, at_most_ms("all keys of the living"), |seed| {
        let mut town = Town::town(5, 3, seed, 0);
        town.join(&[1, 2, 3, 4, 5])?;
        town.installed()?;
        let clients = town.guests(10);
        town.each(&clients, &keys(10), |key| put(key, key))?;
        let dead = [1 + (seed % 5) as u32, 1 + ((seed + 2) % 5) as u32];
        dead.iter().for_each(|gid| town.stop(*gid));
        let mut alive = Vec::new();
        for (client, key) in clients.iter().zip(KEYS) {
            town.begin(*client, get(key));
            if !dead.contains(&town.owner(key)) {
                alive.push(*client);
            }
        }
        let took = town.finish(&alive, Duration::from_secs(2))?;
        for gid in 0..=5 {
            town.stop(gid);
        }
        for gid in 0..=5 {
            town.start(gid);
        }
        town.finish(&clients, Duration::from_secs(10))?;
        town.exact(&clients, &keys(10), str::to_owned)?;
        Ok((town.end()?, ms(took)))
    });
}

#[test]
fn eight_groups_for_twenty_seconds() {
    let name = "s8_7_18_eight_groups_for_twenty_seconds";
    play(name, 0..30, acknowledged, |seed| {
        chaos(seed, if seed % 4 < 2 { 1 } else { 10 }, Duration::from_secs(20), 8)
    });
}

/// How many operations are acknowledged in two seconds, with so many clients for each group.
fn throughput(seed: u64, groups: u32) -> Result<(Done, u64), Trouble> {
    let mut town = Town::town(groups, 3, seed, 0);
    town.join(&(1..=groups).collect::<Vec<_>>())?;
    town.installed()?;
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
        town.pass(Duration::from_millis(1))?;
    }
    town.finish(&clients, Duration::from_secs(5))?;
    for client in &clients {
        town.begin(*client, get(KEYS[client % 10]));
    }
    town.finish(&clients, Duration::from_secs(5))?;
    let history = &town.world.subject.clients.history;
    for gid in before.groups.keys() {
        let own = |operation: &&Operation| match &operation.action {
            Action::Put { key, .. } => before.owner(before.shard_of(key)) == *gid,
            _ => false,
        };
        let (own, all) = (history.iter().filter(own).count(), history.len());
        town.demand(own * 2 * groups as usize > all, || format!("{gid} did {own} of {all}"))?;
    }
    let acknowledged = history.len() as u64;
    Ok((town.end()?, acknowledged))
}

#[test]
fn three_groups_do_more_than_one() {
    let name = "s8_7_24_three_groups_do_more_than_one";
    let figure = |all: &[u64]| {
        let least = all.first().copied().unwrap_or_default();
        format!("three groups do at least {}.{:02} times as much", least / 100, least % 100)
    };
    play(name, 0..20, figure, |seed| {
        let (_, one) = throughput(seed, 1)?;
        let (done, three) = throughput(seed, 3)?;
        let ratio = 100 * three / one.max(1);
        assert!(ratio >= 220, "one group did {one}, three did {three}");
        Ok((done, ratio))
    });
}

#[test]
fn ten_minutes_of_moves_leave_short_logs() {
    let name = "s8_7_25_ten_minutes_of_moves_leave_short_logs";
    let figure = |all: &[u64]| format!("at most {} bytes", all.last().copied().unwrap_or_default());
    play(name, 0..1, figure, |seed| {
        let mut shape = Shape::plain(3, 3, 10);
        (shape.snapshot_bytes, shape.trailing) = (20_000, 0);
        let mut town = Town::built(shape, seed);
        town.join(&[1, 2, 3])?;
        let (clients, keys, mut rng) = (town.guests(10), keys(30), Rng::new(seed));
        let mut early = 0;
        let mut most = 0;
        for second in 0..600 {
            town.shift(rng.below(10) as u16, 1 + rng.below(3) as u32)?;
            town.each(&clients, &keys[..10], |key| put(key, format!("{second:0100}")))?;
            town.pass(Duration::from_millis(900))?;
            let now = sum(&kept(&town));
            if second < 60 { early = now.max(early) } else { most = now.max(most) }
        }
        town.exact(&clients, &keys[..10], |_| format!("{:0100}", 599))?;
        town.demand(most <= early * 5 / 4 + 10_000, || format!("{early} bytes, later {most}"))?;
        Ok((town.end()?, most))
    });
}

#[test]
fn storms_and_moves_leave_each_shard_with_one_owner() {
    let name = "s8_7_21_storms_and_moves_leave_each_shard_with_one_owner";
    play(name, 0..40, acknowledged, |seed| {
        let mut shape = Shape::of_seed(seed);
        (shape.replicas, shape.changes) = (3, Some(Duration::from_millis(15)));
        let mut plan = day::plan(seed, &shape);
        plan.faults.retain(|(_, fault)| !matches!(fault, Fault::LoseDisk(_) | Fault::FindDisk(_)));
        let done = day::live(shape, plan, None)?;
        let acknowledged = done.acknowledged;
        Ok((done, acknowledged))
    });
}
