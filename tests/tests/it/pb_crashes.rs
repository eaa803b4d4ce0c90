//! Servers that die again and again.

use std::time::Duration;

use protocol::{Rng, Time};
use sim::Fault;

use super::pb_weather::servers;
use crate::{
    pb::{Shape, scene::Scene},
    scene::{append, calm, get, put, random_action, scenario},
};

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
