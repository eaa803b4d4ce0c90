//! A replicated store that has to live through whole seasons.

use std::time::Duration;

use protocol::{NodeId, Rng};
use sim::{Fault, weather::split};

use crate::{
    kv::{Shape, scene::Scene},
    scene::{calm, own_key_action, random_action, scenario},
};

/// Five seconds of calm, one in which two of five are cut off, the leader often among them, and
/// five of calm: clients that may ask anybody hardly notice.
#[test]
fn one_partition_costs_no_client_a_long_wait() {
    scenario(10, |seed| {
        let mut scene = Scene::calm(5, seed);
        let mut rng = Rng::new(seed).fork(0x8510);
        let clients = scene.clients(5, &[1, 2, 3, 4, 5]);
        let leader = scene.leader_of(&[1, 2, 3, 4, 5]);
        let mut rest: Vec<u16> = (1..=5).filter(|node| *node != leader).collect();
        let mut minor = vec![rest.remove(rng.below(4) as usize)];
        // Every third time the leader stays with the majority.
        let other = if seed % 3 == 0 { rest.remove(rng.below(3) as usize) } else { leader };
        minor.push(other);
        let major: Vec<u16> = (1..=5).filter(|node| !minor.contains(node)).collect();
        for (partition, seconds) in [(false, 5), (true, 1), (false, 5)] {
            match partition {
                true => scene.partition(&[&minor, &major]),
                false => scene.heal(),
            }
            scene.work(&clients, Duration::from_secs(seconds), &mut |client, number| {
                own_key_action(&mut rng, client, number)
            });
        }
        scene.finish(&clients, Duration::from_secs(3));
        let waited = scene.longest_wait();
        assert!(waited < Duration::from_secs(3), "somebody waited {waited:?}");
        scene.end();
    });
}

/// Messages are lost, doubled and overtaken, the servers fall apart in other ways every second,
/// logs are shortened all the while, and after each of three rounds everybody loses power at once.
#[test]
fn one_story_under_everything_at_once() {
    scenario(10, |seed| {
        let mut rng = Rng::new(seed).fork(0x8511);
        let mut plan = calm(seed);
        (plan.climate.loss, plan.climate.duplication) = (100, 200);
        // Every other time some messages take up to 2.2 s; else many are overtaken, but sooner.
        let (slowest, stragglers) = if seed % 2 == 0 { (220, 30) } else { (5, 300) };
        plan.climate.delay.1 = Duration::from_millis(slowest);
        plan.climate.stragglers = stragglers;
        plan.climate.sync.1 = Duration::from_millis(5);
        // As long as real clients and replicas wait: an answer must have a chance to arrive.
        plan.climate.patience = Duration::from_secs(1);
        let mut shape = Shape::plain(7);
        shape.load.patience = Duration::from_secs(1);
        (shape.load.loss, shape.group.snapshot_bytes, shape.group.trailing) = (100, 4000, 10);
        let mut scene = Scene::new(shape, plan);
        let clients: Vec<usize> =
            (0..15).map(|n| scene.client(&[1 + n % 7, 1 + (n + 3) % 7])).collect();
        for _ in 0..3 {
            let end = scene.world.now().plus(Duration::from_secs(5));
            while scene.world.now() < end {
                let nodes: Vec<NodeId> = (1..=7).map(NodeId).collect();
                scene.fault(Fault::Partition(split(&mut rng, &nodes)));
                let pause = rng.between(Duration::from_millis(1000), Duration::from_millis(1200));
                scene.work(&clients, pause, &mut |_, number| random_action(&mut rng, 10, number));
            }
            scene.pass(Duration::from_millis(rng.below(50)));
            scene.restart_all();
            scene.heal();
            scene.finish(&clients, Duration::from_secs(60));
        }
        scene.end();
    });
}
