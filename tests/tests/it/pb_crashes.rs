//! Acceptance 8.2: servers that die again and again.

use std::{collections::BTreeMap, time::Duration};

use histcheck::{Action, Answer, Outcome};
use protocol::{Rng, Time};
use sim::{Fault, Trouble};
use synod_tests::{
    day::Done,
    pb::{Shape, scene::Scene},
    scene::{append, at_most_ms, get, ms, play, put},
};

use crate::pb_weather::{calm, in_order, servers, work};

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

/// Twenty seconds in which every two one of three servers loses everything and comes back a second
/// later, while `clients` do what `next` says, each told what its last operation saw.
fn crashes(
    scene: &mut Scene,
    seed: u64,
    clients: &[usize],
    mut next: impl FnMut(usize, Option<&Outcome>) -> Result<Action, String>,
) -> Result<(), Trouble> {
    let mut reaper = Reaper::new(scene, seed, Duration::from_secs(2));
    let end = scene.world.now().plus(Duration::from_secs(20));
    while scene.world.now() < end {
        if let Some(victim) = reaper.reap(scene, &[1, 2, 3]) {
            reaper.back.push((scene.world.now().plus(Duration::from_secs(1)), victim));
        }
        for client in clients {
            if !scene.busy(*client) {
                let ended = scene.world.subject.clients.ended(*client).map(|it| &it.outcome);
                let action = next(*client, ended).map_err(|what| scene.trouble(what))?;
                scene.begin(*client, action);
            }
        }
        scene.pass(Duration::from_millis(20))?;
    }
    let deaths = reaper.deaths;
    scene.demand(deaths >= 7, || format!("only {deaths} servers died"))?;
    scene.finish(clients, Duration::from_secs(10))?;
    Ok(())
}

#[test]
fn repeated_crashes_lose_nothing() {
    let name = "s8_2_13_repeated_crashes_lose_nothing";
    play(name, 0..100, at_most_ms("the longest wait"), |seed| {
        let mut scene = servers(3, seed, false)?;
        let clients = scene.clients(2);
        let mut rng = Rng::new(seed).fork(0x8213);
        // What each has put, and the key it is looking at.
        let mut put_last = BTreeMap::<(usize, u64), String>::new();
        let mut looks = BTreeMap::<usize, u64>::new();
        let mut number = 0;
        crashes(&mut scene, seed, &clients, |client, ended| {
            if let Some(key) = looks.remove(&client) {
                let wanted = put_last.get(&(client, key)).map(|it| it.clone().into_bytes());
                let seen = ended.cloned();
                if seen != Some(Outcome::Ok(Answer::Value(wanted.clone()))) {
                    return Err(format!("{client} has put {wanted:?} and sees {seen:?}"));
                }
            }
            number += 1;
            let key = rng.below(10);
            let own = format!("{client}.{key}");
            if rng.chance(500) {
                looks.insert(client, key);
                return Ok(get(&own));
            }
            put_last.insert((client, key), format!("{number}"));
            Ok(put(&own, format!("{number}")))
        })?;
        let waited = scene.longest_wait();
        scene.ask(clients[0], put("last", "1"))?;
        let seen = scene.get(clients[1], "last")?;
        scene.demand(seen == Some(b"1".to_vec()), || format!("{seen:?}"))?;
        Ok((scene.end()?, ms(waited)))
    });
}

#[test]
fn repeated_crashes_on_lossy_links_lose_nothing() {
    let name = "s8_2_14_repeated_crashes_on_lossy_links_lose_nothing";
    play(name, 0..100, at_most_ms("the longest wait"), |seed| {
        let mut scene = servers(3, seed, true)?;
        let clients = scene.clients(2);
        let mut seen = Vec::new();
        let mut counts = BTreeMap::<usize, usize>::new();
        let mut looks = BTreeMap::<usize, bool>::new();
        let mut latest = BTreeMap::<usize, Vec<u8>>::new();
        crashes(&mut scene, seed, &clients, |client, ended| {
            let look = looks.entry(client).or_default();
            if *look && let Some(Outcome::Ok(Answer::Value(value))) = ended {
                let value = value.clone().unwrap_or_default();
                let before = latest.insert(client, value.clone()).unwrap_or_default();
                if !value.starts_with(&before) {
                    return Err(format!("{before:?} became {value:?}"));
                }
                seen.push(value.len());
            }
            *look = !*look;
            if *look {
                return Ok(get("log"));
            }
            let n = counts.entry(client).or_default();
            *n += 1;
            Ok(append("log", format!("[{client}.{}]", *n - 1)))
        })?;
        let waited = scene.longest_wait();
        scene.demand(seen.len() > 20, || format!("only {} gets", seen.len()))?;
        let value = scene.get(clients[0], "log")?;
        in_order(value.as_ref(), &clients, None).map_err(|what| scene.trouble(what))?;
        Ok((scene.end()?, ms(waited)))
    });
}

/// The first three servers, and those who replace one another for thirty seconds.
const NAMES: u16 = 3 + 30;

/// The longest that a client may wait when a server dies each second.
const LIMIT: Duration = Duration::from_secs(5);

/// Thirty seconds in which each second one of three servers dies for ever and a new one comes.
/// What the longest wait of three clients was.
fn replacements(seed: u64, loss: u64) -> Result<(Done, u64), Trouble> {
    let mut plan = calm(seed);
    // Whoever hears nothing asks again soon: an answer takes a quarter of a millisecond.
    (plan.climate.loss, plan.climate.patience) = (loss, Duration::from_millis(10));
    let client_patience = Duration::from_millis(50);
    let shape = Shape { client_loss: loss, client_patience, ..Shape::plain(NAMES) };
    let absent: Vec<u16> = (4..=NAMES).collect();
    let mut scene = Scene::with(shape, plan, &absent);
    scene.paired(Duration::from_secs(5))?;
    let clients = scene.clients(3);
    let mut rng = Rng::new(seed).fork(0x8215);
    let mut reaper = Reaper::new(&scene, seed, Duration::from_secs(1));
    let mut alive = vec![1, 2, 3];
    let (mut fresh, mut number) = (4..=NAMES, 0);
    let end = scene.world.now().plus(Duration::from_secs(30));
    while scene.world.now() < end {
        if let Some(victim) = reaper.reap(&mut scene, &alive) {
            let newcomer = fresh.next().unwrap_or(victim);
            alive.retain(|node| *node != victim);
            alive.push(newcomer);
            scene.restart(newcomer);
        }
        for client in &clients {
            if !scene.busy(*client) {
                number += 1;
                let key = format!("k{}", rng.below(5));
                let action = match rng.below(3) {
                    0 => get(&key),
                    1 => append(&key, format!("[{number}]")),
                    _ => put(&key, format!("({number})")),
                };
                scene.begin(*client, action);
            }
        }
        scene.pass(Duration::from_millis(20))?;
    }
    scene.finish(&clients, LIMIT)?;
    let (waited, deaths) = (scene.longest_wait(), reaper.deaths);
    scene.demand(deaths >= 15, || format!("only {deaths} servers died"))?;
    scene.demand(waited < LIMIT, || format!("somebody waited {waited:?}"))?;
    Ok((scene.end()?, ms(waited)))
}

/// The waits of all seeds: the median, the longest, and how many were as short as is aimed at.
fn waits(all: &[u64]) -> String {
    let median = all.get(all.len() / 2).copied().unwrap_or_default();
    let longest = all.last().copied().unwrap_or_default();
    let short = all.iter().filter(|waited| **waited <= 1500).count();
    let seeds = all.len();
    format!(
        "the longest wait: {longest} virtual ms, {median} in the median seed, at most 1500 in \
         {short} of {seeds}"
    )
}

#[test]
fn servers_are_replaced_by_new_ones_each_second() {
    let name = "s8_2_15_servers_are_replaced_by_new_ones_each_second";
    play(name, 0..100, waits, |seed| replacements(seed, 0));
}

#[test]
fn servers_are_replaced_each_second_on_lossy_links() {
    let name = "s8_2_15_servers_are_replaced_each_second_on_lossy_links";
    play(name, 0..100, waits, |seed| replacements(seed, 200));
}

/// Servers with disks, and everybody, the view service too, loses power at once, again and again:
/// whatever was acknowledged is there, and the pair goes on by itself.
#[test]
fn disks_bring_everything_back() {
    let name = "s8_2_13_disks_bring_everything_back";
    play(name, 0..100, at_most_ms("served again after everybody was back"), |seed| {
        let mut rng = Rng::new(seed).fork(0x8225);
        let mut plan = calm(seed);
        plan.climate.sync.1 = Duration::from_millis(1 << rng.below(5));
        let shape = Shape {
            durable: true,
            checkpoint_bytes: 500 << rng.below(6),
            ..Shape::plain(2 + (seed % 2) as u16)
        };
        let nodes: Vec<u16> = (0..=shape.servers).collect();
        let mut scene = Scene::one_and_two(shape, plan)?;
        let clients = scene.clients(4);
        let (mut number, mut slowest) = (0, 0);
        for _ in 0..8 {
            let length = rng.between(Duration::from_millis(5), Duration::from_millis(600));
            let end = scene.world.now().plus(length);
            work(&mut scene, &clients, end, |_| {
                number += 1;
                match rng.below(4) {
                    0 => get("log"),
                    1 => put("last", format!("{number}")),
                    _ => append("log", format!("[{number}]")),
                }
            })?;
            scene.fault(Fault::CrashAll);
            let mut order = nodes.clone();
            while !order.is_empty() {
                scene.pass(rng.between(Duration::ZERO, Duration::from_millis(700)))?;
                let node = order.swap_remove(rng.below(order.len() as u64) as usize);
                scene.restart(node);
            }
            let back = scene.world.now();
            scene.finish(&clients, Duration::from_secs(5))?;
            scene.ask(clients[0], append("log", format!("[{number}.again]")))?;
            slowest = slowest.max(ms(scene.world.now().since(back)));
        }
        Ok((scene.end()?, slowest))
    });
}
