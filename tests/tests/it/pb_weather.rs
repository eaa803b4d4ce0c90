//! A primary and its backup at work, on reliable and on lossy links.

use std::{collections::BTreeMap, time::Duration};

use protocol::{NodeId, Rng};
use sim::Fault;

use crate::{
    pb::{Shape, scene::Scene},
    scene::{append, calm, put, scenario, tokens},
};

/// So many servers, the first primary and the second its backup, where every fifth message gets
/// lost, between nodes and between them and clients, if `lossy`.
pub fn servers(count: u16, seed: u64, lossy: bool) -> Scene {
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
