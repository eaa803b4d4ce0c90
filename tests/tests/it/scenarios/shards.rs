//! Groups come and go, shards move, clients go on.

use std::time::Duration;

use histcheck::Outcome;
use protocol::{NodeId, Rng, Time};
use sim::{Fault, Plan};

use super::{scenario_on, shard_store, txn_store};
use crate::{
    scene::{append, get, put, scenario},
    shard::{
        Shape,
        scene::{KEYS, Town, keys},
    },
};

/// Asks for all ten keys at once and demands that exactly those are answered that `alive` serves.
fn answered_by(town: &mut Town, clients: &[usize], alive: &[u32]) {
    for (client, key) in clients.iter().zip(KEYS) {
        town.begin(*client, get(key));
    }
    town.pass(Duration::from_secs(10));
    for (client, key) in clients.iter().zip(KEYS) {
        let (answered, owner) = (!town.busy(*client), town.owner(key));
        assert!(
            answered == alive.contains(&owner),
            "{key} is with group {owner}, answered: {answered}"
        );
    }
}

#[test]
fn a_dead_group_takes_its_own_keys_along_and_no_others() {
    scenario_on(10, shard_store(2, 0), |town, seed| {
        town.join(&[1, 2]);
        let clients = town.fill(10);
        let dead = 1 + (seed % 2) as u32;
        town.stop(dead);
        answered_by(town, &clients, &[3 - dead]);
        town.start(dead);
        town.finish(&clients, Duration::from_secs(10));
    });
}

#[test]
fn a_shard_that_moved_does_not_need_its_old_group() {
    scenario_on(10, shard_store(2, 0), |town, seed| {
        town.join(&[1]);
        let clients = town.fill(10);
        town.join(&[2]);
        if seed % 2 == 1 {
            let mut rng = Rng::new(seed);
            for shard in 0..10 {
                town.shift(shard, 1 + rng.below(2) as u32);
            }
        }
        town.installed();
        town.stop(1);
        answered_by(town, &clients, &[2]);
        town.start(1);
        town.finish(&clients, Duration::from_secs(10));
        town.exact(&clients, &keys(10), str::to_owned);
    });
}

#[test]
fn everybody_limps_and_leavers_are_killed_at_once() {
    scenario_on(10, shard_store(3, 0), |town, seed| {
        // One replica of each group, and of the shardmaster, is dead from the beginning.
        for gid in 0..=3 {
            town.crash(10 * gid + 1 + (seed % 3) as u16);
        }
        town.join(&[1]);
        let (clients, keys) = (town.guests(10), keys(20));
        town.each(&clients, &keys, |key| put(key, key));
        for (comes, goes) in [(2, 1), (3, 2)] {
            town.join(&[comes]);
            town.exact(&clients, &keys, str::to_owned);
            town.drain(&[goes]);
            town.stop(goes);
            town.exact(&clients, &keys, str::to_owned);
        }
    });
}

/// Clients append and look in turn while anybody moves any shard; each client must be done in time.
fn rounds(
    (seed, loss): (u64, u64),
    (clients, rounds): (usize, usize),
    mut between: impl FnMut(&mut Town, &mut Rng),
) {
    let mut town = Town::town(3, 3, seed, loss);
    town.join(&[1, 2, 3]);
    let (clients, mut rng) = (town.guests(clients), Rng::new(seed));
    for round in 0..rounds {
        for client in &clients {
            town.begin(*client, append(KEYS[client % 10], format!("[{client}.{round}]")));
        }
        between(&mut town, &mut rng);
        town.finish(&clients, Duration::from_secs(30));
        for client in &clients {
            town.begin(*client, get(KEYS[client % 10]));
        }
        town.finish(&clients, Duration::from_secs(30));
    }
    town.ordered();
    let unknown = town.history().iter();
    let unknown = unknown.filter(|operation| operation.outcome == Outcome::Unknown).count();
    assert!(unknown == 0, "{unknown} outcomes are unknown");
    town.end();
}

fn any_move(town: &mut Town, rng: &mut Rng) {
    town.shift(rng.below(10) as u16, 1 + rng.below(3) as u32);
}

#[test]
fn eleven_clients_and_random_moves() {
    scenario(10, |seed| rounds((seed, 100 * (seed % 2)), (11, 3), any_move));
}

#[test]
fn a_hundred_clients_and_five_waves() {
    scenario(10, |seed| {
        let mut wave = 0;
        rounds((seed, 0), (100, 5), |town, _| {
            wave += 1;
            let goes = 1 + wave % 3;
            town.leave(&[goes]);
            town.join(&[goes]);
        })
    });
}

#[test]
fn one_hot_key_moves_hundreds_of_times() {
    scenario_on(1, txn_store(3, 150), |town, _| {
        let clients = town.guests(5);
        for number in 0..if sim::is_soak() { 1000_u32 } else { 250 } {
            for client in &clients {
                if !town.busy(*client) {
                    let token = format!("[{number}.{client}]");
                    let action = if (number + *client as u32).is_multiple_of(4) {
                        append("7", token)
                    } else {
                        get("7")
                    };
                    town.begin(*client, action);
                }
            }
            town.shift(5, 1 + number % 3);
            if number % 10 == 9 {
                town.installed();
            }
        }
        town.finish(&clients, Duration::from_secs(30));
    });
}

/// Runs the random workload, and asserts that no client waits as long as `limit`.
fn long_day(shape: Shape, plan: Plan, limit: Duration) {
    let length = plan.storm_until.since(Time::ZERO);
    let mut town = Town::new(shape, plan);
    town.pass(length);
    town.end();
    assert!(town.longest_wait() < limit, "a client waited {:?}", town.longest_wait());
}

/// Five clients with a short pause after each thing they do.
fn five(loss: u64) -> Shape {
    let mut shape = Shape::plain(3, 3, 10);
    (shape.load.clients, shape.load.mix.keys, shape.load.think) =
        (5, 10, Duration::from_millis(100));
    (shape.load.loss, shape.steady) = (loss, true);
    shape
}

#[test]
fn fifty_seconds_of_constant_movement() {
    scenario(2, |seed| {
        let mut shape = five(200 * (seed % 2));
        shape.changes = Some(Duration::from_secs(2));
        let mut plan = Plan::calm(seed, Duration::from_secs(50));
        plan.climate.loss = shape.load.loss;
        if shape.load.loss > 0 {
            // Where much gets lost nobody waits long before he says it again.
            plan.climate.patience = Duration::from_millis(20);
            shape.load.patience = Duration::from_millis(80);
        }
        long_day(shape, plan, Duration::from_secs(4))
    });
}

#[test]
fn fifty_seconds_with_another_replica_dead_every_two() {
    scenario(2, |seed| {
        let mut shape = five(0);
        shape.changes = Some(Duration::from_secs(4));
        let (mut plan, mut rng) = (Plan::calm(seed, Duration::from_secs(50)), Rng::new(seed));
        for turn in 1..24 {
            let at = Time::ZERO.plus(Duration::from_secs(2 * turn));
            for gid in 0..=3 {
                let node = NodeId(10 * gid + 1 + rng.below(3) as u16);
                plan.faults.push((at, Fault::Crash(node)));
                plan.faults.push((at.plus(Duration::from_millis(1900)), Fault::Restart(node)));
            }
        }
        plan.faults.sort_by_key(|(at, _)| *at);
        long_day(shape, plan, Duration::from_secs(2))
    });
}
