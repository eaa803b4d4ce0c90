//! The primary/backup store under crashes, partitions, slow servers and message loss.

use std::{collections::BTreeMap, time::Duration};

use pbservice::Duty;
use protocol::{NodeId, Rng, Time};
use sim::{Fault, weather::SLOWNESS};
use viewservice::PING_INTERVAL;

use super::{pb_pair, scenario_on};
use crate::{
    pb::{Shape, scene::Scene},
    scene::{append, calm, get, put, random_action, scenario, tokens},
};

#[test]
fn the_backup_takes_over_with_everything() {
    scenario_on(10, pb_pair(2), |scene, seed| {
        let client = scene.client();
        for n in 0..30 {
            scene.ask(client, put(&format!("k{n}"), format!("{n}")));
        }
        scene.pass(Duration::from_micros(Rng::new(seed).fork(0x8204).below(100_000)));
        let number = scene.safety().map_or(0, |safety| safety.view.number.0);
        scene.crash(1);
        scene.begin(client, put("after", "1"));
        let limit = PING_INTERVAL * 10;
        scene.until(limit, "a successor", |scene| scene.members() == (2, 0));
        let now = scene.safety().map_or(0, |safety| safety.view.number.0);
        assert!(now == number + 1, "view {now} after view {number}");
        scene.finish(&[client], limit);
        for n in 0..30 {
            let seen = scene.get(client, &format!("k{n}"));
            assert!(seen == Some(format!("{n}").into()), "k{n}: {seen:?}");
        }
    });
}

#[test]
fn a_put_right_after_a_death_returns_and_stays() {
    scenario_on(10, pb_pair(3), |scene, seed| {
        let client = scene.client();
        scene.ask(client, put("before", "0"));
        scene.pass(Duration::from_micros(Rng::new(seed).fork(0x8206).below(100_000)));
        for (victim, key, members) in [(2, "one", (1, 3)), (1, "two", (3, 0))] {
            scene.crash(victim);
            scene.ask(client, put(key, key));
            let limit = Duration::from_secs(2);
            scene.until(limit, "the next view", |scene| {
                scene.members() == members && scene.safety().is_some_and(|it| it.acknowledged)
            });
            let seen = scene.get(client, key);
            assert!(seen == Some(key.into()), "{key}: {seen:?}");
        }
        for (key, value) in [("before", "0"), ("one", "one"), ("two", "two")] {
            let seen = scene.get(client, key);
            assert!(seen == Some(value.into()), "{key}: {seen:?}");
        }
    });
}

/// Delays a get by `delay` seconds, while the primary is cut off from the view service and its
/// successor overwrites the value. Returns the reader, the writer, and when the get began.
fn replace_primary_during_get(
    scene: &mut Scene,
    seed: u64,
    delay: u64,
    patience: u64,
) -> (usize, usize, Time) {
    let (reader, writer) = (scene.client(), scene.client());
    scene.ask(reader, put("a", "1"));
    scene.ask(reader, get("a"));
    match seed % 2 {
        0 => scene.cut(1, 0),
        _ => scene.fault(Fault::Cut(NodeId(1), NodeId(0))),
    }
    let (begun, delay) = (scene.world.now(), Duration::from_secs(delay));
    let client = &mut scene.world.subject.clients.all[reader];
    client.delays.insert(NodeId(1), (delay, delay + Duration::from_millis(200)));
    client.patience = Duration::from_secs(patience);
    scene.begin(reader, get("a"));
    scene.until(PING_INTERVAL * 10, "a successor", |scene| scene.members().0 == 2);
    scene.ask(writer, put("a", "111"));
    (reader, writer, begun)
}

#[test]
fn an_old_primary_serves_no_old_value() {
    scenario_on(10, pb_pair(2), |scene, seed| {
        let (late, _, begun) = replace_primary_during_get(scene, seed, 4, 10);
        // Without the answers of the view service it still believes in its view.
        let believes = scene.server(1, |server| server.duty());
        if seed.is_multiple_of(2) {
            assert!(believes == Some(Duty::Paired), "it is {believes:?}");
        }
        scene.finish(&[late], Duration::from_secs(10));
        let took = scene.world.now().since(begun);
        assert_eq!(scene.last_read(late), Some(b"111".to_vec()));
        assert!(took < Duration::from_secs(10), "it took {took:?}");
        if seed.is_multiple_of(2) {
            let fenced = scene.world.subject.rare.count("primary fenced by its backup");
            assert!(fenced > 0, "nobody was fenced");
        }
    });
}

#[test]
fn an_old_primary_whose_backup_is_gone_serves_nothing() {
    scenario(10, |seed| {
        let mut scene = Scene::with(Shape::plain(3), calm(seed), &[2, 3]);
        scene.until(Duration::from_secs(1), "a primary", |scene| scene.members() == (1, 0));
        scene.restart(2);
        scene.paired(Duration::from_secs(2));
        let (late, other, begun) = replace_primary_during_get(&mut scene, seed, 5, 6);
        scene.restart(3);
        scene.until(Duration::from_secs(2), "another backup", |scene| {
            scene.is_paired() && scene.members() == (2, 3)
        });
        scene.ask(other, put("a", "2"));
        scene.crash(2);
        scene.until(PING_INTERVAL * 10, "the next successor", |scene| scene.members().0 == 3);
        scene.finish(&[late], Duration::from_secs(10));
        let took = scene.world.now().since(begun);
        assert_eq!(scene.last_read(late), Some(b"2".to_vec()));
        assert!(took < Duration::from_secs(10), "it took {took:?}");
        let newcomer = scene.client();
        assert_eq!(scene.get(newcomer, "a"), Some(b"2".to_vec()));
        scene.end();
    });
}

/// Everybody works at a primary that becomes ten times slower, its clock as well: it is given up,
/// and what it still says to those who stay with it is an error or true.
#[test]
fn a_slow_primary_is_fenced_and_serves_nothing_old() {
    scenario(10, |seed| {
        let mut rng = Rng::new(seed).fork(0x8223);
        let mut scene = Scene::one_and_two(Shape::plain(2 + seed as u16 % 2), calm(seed));
        let (loyal, other) = (scene.clients(3), scene.client());
        for client in &loyal {
            scene.ask(*client, put(&format!("own{client}"), "0"));
        }
        scene.pass(rng.between(Duration::ZERO, Duration::from_millis(100)));
        scene.fault(Fault::Slow(NodeId(1), SLOWNESS));
        let begun = scene.world.now();
        let mut number = 0;
        while scene.world.now().since(begun) < Duration::from_secs(4) {
            if scene.members().0 == 2 && !scene.busy(other) {
                number += 1;
                scene.begin(other, put("shared", format!("{number}")));
            }
            scene.keep_busy(&loyal, &mut |client, number| match rng.below(3) {
                0 => append(&format!("own{client}"), format!("[{number}]")),
                _ => get("shared"),
            });
            scene.pass(rng.between(Duration::from_millis(1), Duration::from_millis(30)));
        }
        scene.fault(Fault::Quick(NodeId(1)));
        scene.finish(&loyal, Duration::from_secs(5));
        assert!(number > 0, "the slow primary was not replaced");
        scene.end();
    });
}

/// So many servers, the first primary and the second its backup, where every fifth message gets
/// lost, between nodes and between them and clients, if `lossy`.
fn servers(count: u16, seed: u64, lossy: bool) -> Scene {
    let loss = if lossy { 200 } else { 0 };
    let mut plan = calm(seed);
    plan.climate.loss = loss;
    // Whoever waits long for each lost message does little in a day.
    plan.climate.patience = Duration::from_millis(100);
    let mut shape = Shape::plain(count);
    (shape.load.loss, shape.load.patience) = (loss, Duration::from_millis(100));
    Scene::one_and_two(shape, plan)
}

/// The primary dies; its backup must hold under each of `keys` what was read before, and say so.
fn fail_over(scene: &mut Scene, client: usize, keys: &[&str]) {
    let (primary, backup) = scene.paired(Duration::from_secs(10));
    let mut values = BTreeMap::new();
    for key in keys {
        values.insert(*key, scene.get(client, key));
    }
    scene.crash(primary);
    for (key, value) in values {
        let held = scene.held(backup, key);
        assert!(held == value, "{key}: {value:?} was read, {held:?} is left");
        let seen = scene.get(client, key);
        assert!(seen == value, "{key}: first {value:?}, then {seen:?}");
    }
}

#[test]
fn the_backup_has_what_was_last_read() {
    scenario(10, |seed| {
        let mut scene = servers(2, seed, seed % 2 == 1);
        let clients = scene.clients(3);
        let mut rng = Rng::new(seed).fork(0x8209);
        let mut puts = |_, number| put(["a", "b"][rng.below(2) as usize], format!("{number}"));
        if seed % 2 == 1 {
            for _ in 0..100 {
                scene.keep_busy(&clients, &mut puts);
                scene.finish(&clients, Duration::from_secs(30));
            }
        } else {
            scene.work(&clients, Duration::from_secs(5), &mut puts);
        }
        scene.finish(&clients, Duration::from_secs(30));
        fail_over(&mut scene, clients[0], &["a", "b"]);
        scene.end();
    });
}

#[test]
fn appends_are_there_once_and_in_order() {
    scenario(10, |seed| {
        let mut scene = servers(2, seed, seed % 2 == 1);
        let clients = scene.clients(3);
        for n in 0..100 {
            for client in &clients {
                scene.begin(*client, append("log", format!("[{client}.{n}]")));
            }
            scene.finish(&clients, Duration::from_secs(30));
        }
        let seen = scene.get(clients[0], "log");
        assert_eq!(tokens(seen.as_ref()), 300);
        fail_over(&mut scene, clients[1], &["log"]);
        scene.end();
    });
}

#[test]
fn lossy_servers_append_exactly_once() {
    scenario(10, |seed| {
        // Everything is lossy, or what concerns the backup only, or the primary only.
        let mut scene = servers(2, seed, seed % 3 == 0);
        if seed % 3 > 0 {
            let node = NodeId(1 + (seed % 3) as u16 % 2);
            scene.fault(Fault::Lossy(node, 200));
            scene.world.subject.clients.lossy.insert(node, 200);
        }
        let client = scene.client();
        let mut wanted = String::new();
        for n in 0..100 {
            scene.ask(client, append("log", format!("[{n}]")));
            wanted.push_str(&format!("[{n}]"));
        }
        assert_eq!(scene.get(client, "log"), Some(wanted.into_bytes()));
        let lost = scene.world.toll.lost;
        assert!(lost > 0, "nothing got lost between the servers");
        scene.end();
    });
}

#[test]
fn replicas_are_equal_after_lossy_appends() {
    scenario(10, |seed| {
        let mut scene = servers(2, seed, true);
        let clients = scene.clients(10);
        scene.work(&clients, Duration::from_secs(5), &mut |_, number| {
            append("log", format!("[{number}]"))
        });
        scene.finish(&clients, Duration::from_secs(30));
        fail_over(&mut scene, clients[0], &["log"]);
        scene.end();
    });
}

/// Every so often one server dies, never before another has everything and the service knows that:
/// more nobody can promise who keeps things in memory.
struct Reaper {
    rng: Rng,
    every: Duration,
    next: Time,
    /// Who is to come back, and when.
    back: Vec<(Time, u16)>,
    /// Deaths so far.
    deaths: u64,
}

impl Reaper {
    fn new(scene: &Scene, seed: u64, every: Duration) -> Self {
        let (rng, next) = (Rng::new(seed).fork(0x8213), scene.world.now().plus(every));
        Self { rng, every, next, back: Vec::new(), deaths: 0 }
    }

    /// Whom it takes now, if it is time and somebody may die. Whoever is due comes back.
    fn reap(&mut self, scene: &mut Scene, alive: &[u16]) -> Option<u16> {
        let now = scene.world.now();
        for (at, node) in std::mem::take(&mut self.back) {
            if at <= now {
                scene.restart(node);
            } else {
                self.back.push((at, node));
            }
        }
        if now < self.next || !scene.is_paired() || !self.back.is_empty() {
            return None;
        }
        self.next = now.plus(self.every);
        let victim = alive[self.rng.below(alive.len() as u64) as usize];
        scene.crash(victim);
        self.deaths += 1;
        Some(victim)
    }
}

/// Every two seconds one of three servers loses its state, and restarts a second later. Odd seeds
/// also lose messages.
#[test]
fn repeated_crashes_lose_nothing() {
    scenario(10, |seed| {
        let mut scene = servers(3, seed, seed % 2 == 1);
        let (clients, mut rng) = (scene.clients(2), Rng::new(seed));
        let mut reaper = Reaper::new(&scene, seed, Duration::from_secs(2));
        for _ in 0..1000 {
            if let Some(victim) = reaper.reap(&mut scene, &[1, 2, 3]) {
                reaper.back.push((scene.world.now().plus(Duration::from_secs(1)), victim));
            }
            scene.keep_busy(&clients, &mut |_, number| match rng.below(3) {
                0 => get("log"),
                1 => append("log", format!("[{number}]")),
                _ => random_action(&mut rng, 10, number),
            });
            scene.pass(Duration::from_millis(20));
        }
        assert!(reaper.deaths >= 7 && scene.history().len() > 60);
        scene.finish(&clients, Duration::from_secs(10));
        scene.get(clients[0], "log");
        scene.end();
    });
}

/// The first three servers, and those who replace one another for thirty seconds.
const NAMES: u16 = 3 + 30;

/// The longest that a client may wait when a server dies each second.
const LIMIT: Duration = Duration::from_secs(5);

/// Thirty seconds in which each second one of three servers dies for ever and a new one comes.
fn replacements(seed: u64, loss: u64) {
    let mut plan = calm(seed);
    // Whoever hears nothing asks again soon: an answer takes a quarter of a millisecond.
    (plan.climate.loss, plan.climate.patience) = (loss, Duration::from_millis(10));
    let mut shape = Shape::plain(NAMES);
    (shape.load.loss, shape.load.patience) = (loss, Duration::from_millis(50));
    let absent: Vec<u16> = (4..=NAMES).collect();
    let mut scene = Scene::with(shape, plan, &absent);
    scene.paired(Duration::from_secs(5));
    let clients = scene.clients(3);
    let mut rng = Rng::new(seed).fork(0x8215);
    let mut reaper = Reaper::new(&scene, seed, Duration::from_secs(1));
    let mut alive = vec![1, 2, 3];
    let mut fresh = 4..=NAMES;
    let end = scene.world.now().plus(Duration::from_secs(30));
    while scene.world.now() < end {
        if let Some(victim) = reaper.reap(&mut scene, &alive) {
            let newcomer = fresh.next().unwrap_or(victim);
            alive.retain(|node| *node != victim);
            alive.push(newcomer);
            scene.restart(newcomer);
        }
        scene.keep_busy(&clients, &mut |_, number| random_action(&mut rng, 5, number));
        scene.pass(Duration::from_millis(20));
    }
    scene.finish(&clients, LIMIT);
    let (waited, deaths) = (scene.longest_wait(), reaper.deaths);
    assert!(deaths >= 15, "only {deaths} servers died");
    assert!(waited < LIMIT, "somebody waited {waited:?}");
    scene.end();
}

#[test]
fn servers_are_replaced_by_new_ones_each_second() {
    scenario(10, |seed| replacements(seed, 0));
}

#[test]
fn servers_are_replaced_each_second_on_lossy_links() {
    scenario(10, |seed| replacements(seed, 200));
}

/// Servers with disks, and everybody, the view service too, loses power at once, again and again:
/// whatever was acknowledged is there, and the pair goes on by itself.
#[test]
fn disks_bring_everything_back() {
    scenario(10, |seed| {
        let mut rng = Rng::new(seed).fork(0x8225);
        let mut plan = calm(seed);
        plan.climate.sync.1 = Duration::from_millis(1 << rng.below(5));
        let shape = Shape {
            durable: true,
            checkpoint_bytes: 500 << rng.below(6),
            ..Shape::plain(2 + (seed % 2) as u16)
        };
        let nodes: Vec<u16> = (0..=shape.servers).collect();
        let mut scene = Scene::one_and_two(shape, plan);
        let clients = scene.clients(4);
        for round in 0..8 {
            let length = rng.between(Duration::from_millis(5), Duration::from_millis(600));
            scene.work(&clients, length, &mut |_, number| match rng.below(4) {
                0 => get("log"),
                1 => put("last", format!("{number}")),
                _ => append("log", format!("[{number}]")),
            });
            scene.fault(Fault::CrashAll);
            let mut order = nodes.clone();
            while !order.is_empty() {
                scene.pass(rng.between(Duration::ZERO, Duration::from_millis(700)));
                let node = order.swap_remove(rng.below(order.len() as u64) as usize);
                scene.restart(node);
            }
            scene.finish(&clients, Duration::from_secs(5));
            scene.ask(clients[0], append("log", format!("[{round}.again]")));
        }
        scene.end();
    });
}
