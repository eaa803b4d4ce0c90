//! A replicated machine whose replicas are cut off, die and come back.

use std::time::Duration;

use crate::{
    kv::{Shape, scene::Scene},
    scene::{append, calm, put, scenario, tokens},
};

/// The other nodes of three.
fn others(node: u16) -> [u16; 2] {
    [1 + node % 3, 1 + (node + 1) % 3]
}

#[test]
fn a_leader_that_is_cut_off_agrees_again() {
    scenario(10, |seed| {
        let mut scene = Scene::calm(3, seed);
        let old = scene.leader_of(&[1, 2, 3]);
        let rest = others(old);
        let (mine, theirs) = (scene.client(&[old]), scene.client(&rest));
        scene.ask(theirs, append("log", "[1]"));
        scene.partition(&[&[old], &rest]);
        scene.begin(mine, append("log", "[2]"));
        scene.leader_of(&rest);
        for n in 3..10 {
            scene.ask(theirs, append("log", format!("[{n}]")));
        }
        let busy = scene.busy(mine);
        assert!(busy, "a leader that is cut off answered");
        scene.heal();
        scene.finish(&[mine], Duration::from_secs(5));
        scene.level(Duration::from_secs(5));
        for node in 1..=3 {
            let there = scene.held(node, "log");
            assert!(tokens(there.as_ref()) == 9, "{there:?} at {node}");
        }
        scene.end();
    });
}

#[test]
fn a_hundred_at_an_isolated_replica_wait_and_then_return() {
    scenario(10, |seed| {
        let mut scene = Scene::calm(3, seed);
        let leader = scene.leader_of(&[1, 2, 3]);
        // Every other time it is the leader that is isolated.
        let alone = if seed % 2 == 0 { leader } else { others(leader)[0] };
        let rest = others(alone);
        let theirs = scene.client(&rest);
        scene.partition(&[&[alone], &rest]);
        let hundred = scene.clients(100, &[alone]);
        for client in &hundred {
            scene.begin(*client, append("log", format!("[{client}]")));
        }
        scene.ask(theirs, put("other", "x"));
        scene.get(theirs, "other");
        scene.pass(Duration::from_secs(2));
        let busy = hundred.iter().filter(|c| scene.busy(**c)).count();
        assert!(busy == 100, "{} of them returned", 100 - busy);
        scene.heal();
        scene.finish(&hundred, Duration::from_secs(1));
        scene.end();
    });
}

/// Messages get lost and the leader dies in the middle of a burst, so slots stay open before ones
/// that were voted for. That nothing is applied past a hole is demanded after every event.
#[test]
fn a_hole_is_finished_or_closed() {
    scenario(10, |seed| {
        let mut plan = calm(seed);
        plan.climate.loss = 100;
        plan.climate.delay.1 = Duration::from_millis(3);
        let mut shape = Shape::plain(3);
        (shape.group.window, shape.group.batch_commands) = (8, 1);
        let mut scene = Scene::new(shape, plan);
        let mut leader = scene.leader_of(&[1, 2, 3]);
        let mut clients = scene.clients(10, &[1, 2, 3]);
        for round in 0..3 {
            for client in &clients {
                scene.begin(*client, append("log", format!("[{round}.{client}]")));
            }
            scene.pass(Duration::from_micros(1500 + 700 * (seed % 7)));
            scene.crash(leader);
            let rest = others(leader);
            let next = scene.leader_of(&rest);
            scene.finish(&clients, Duration::from_secs(20));
            scene.restart(leader);
            leader = next;
            clients.truncate(8);
        }
        scene.end();
    });
}

#[test]
fn restarts_lose_nothing_and_confuse_nothing() {
    scenario(10, |seed| {
        let mut scene = Scene::calm(3, seed);
        let client = scene.client(&[1, 2, 3]);
        for n in 1..=100 {
            scene.ask(client, append("counter", format!("[{n}]")));
        }
        scene.restart_all();
        scene.ask(client, append("counter", "[101]"));
        let read = scene.get(client, "counter");
        assert!(tokens(read.as_ref()) == 101, "{read:?}");
        // A hundred others are under way when everybody loses power once more.
        let hundred = scene.clients(100, &[1, 2, 3]);
        for other in &hundred {
            scene.begin(*other, append("pending", format!("[p{other}]")));
        }
        scene.pass(Duration::from_micros(1200 + 100 * (seed % 20)));
        scene.restart_all();
        scene.ask(client, append("counter", "[102]"));
        scene.finish(&hundred, Duration::from_secs(20));
        let (counter, pending) = (scene.get(client, "counter"), scene.get(client, "pending"));
        assert_eq!((tokens(counter.as_ref()), tokens(pending.as_ref())), (102, 100));
        scene.end();
    });
}
