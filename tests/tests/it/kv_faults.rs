//! A replicated store that is cut in pieces.

use std::time::Duration;

use protocol::{NodeId, Rng};
use sim::Fault;

use crate::{
    kv::scene::Scene,
    scene::{get, own_key_action, put, scenario},
};

#[test]
fn a_minority_waits_and_then_speaks_the_truth() {
    scenario(10, |seed| {
        let mut scene = Scene::calm(5, seed);
        let everybody = scene.client(&[1, 2, 3, 4, 5]);
        scene.ask(everybody, put("1", "13"));
        scene.partition(&[&[1, 2], &[3, 4, 5]]);
        scene.leader_of(&[3, 4, 5]);
        let major = scene.client(&[3, 4, 5]);
        scene.ask(major, put("1", "14"));
        let (putter, getter) = (scene.client(&[1]), scene.client(&[2]));
        scene.begin(putter, put("1", "15"));
        scene.begin(getter, get("1"));
        scene.pass(Duration::from_secs(1));
        let blocked = scene.busy(putter) && scene.busy(getter);
        assert!(blocked, "a minority answered");
        scene.ask(major, put("1", "16"));
        // The putter's server comes back, the getter's does not.
        scene.partition(&[&[1, 3, 4, 5], &[2]]);
        scene.finish(&[putter], Duration::from_secs(3));
        let seen = scene.get(major, "1");
        assert!(seen == Some(b"15".to_vec()), "{seen:?}");
        let blocked = scene.busy(getter);
        assert!(blocked, "a server that is cut off answered a get");
        scene.heal();
        scene.finish(&[getter], Duration::from_secs(10));
        assert_eq!(scene.last_read(getter), Some(b"15".to_vec()));
        scene.end();
    });
}

#[test]
fn a_majority_goes_on_without_those_that_were_busy() {
    scenario(10, |seed| {
        let mut scene = Scene::calm(5, seed);
        let (ours, major) = (scene.clients(10, &[1, 2]), scene.client(&[3, 4, 5]));
        for round in 0..5 {
            scene.heal();
            scene.ask(major, put("q", format!("{round}")));
            for n in 0..20 {
                scene.keep_busy(&ours, &mut |client, _| {
                    put(&format!("k{client}"), format!("{round}.{n}"))
                });
                scene.pass(Duration::from_millis(20));
            }
            scene.partition(&[&[1, 2], &[3, 4, 5]]);
            let seen = scene.get(major, "q");
            let wanted = Some(format!("{round}").into_bytes());
            assert!(seen == wanted, "round {round}: {seen:?}");
            scene.ask(major, put("q", format!("{round}b")));
            scene.pass(Duration::from_secs(2));
            scene.heal();
            scene.finish(&ours, Duration::from_secs(5));
        }
        scene.end();
    });
}

#[test]
fn many_partitions_end_in_one_story() {
    scenario(10, |seed| {
        let mut scene = Scene::lossy(5, seed, 150);
        let mut rng = Rng::new(seed).fork(0x8508);
        let clients: Vec<usize> = (0..10).map(|n| scene.client(&[1 + n % 5])).collect();
        while Duration::from_nanos(scene.world.now().0) < Duration::from_secs(20) {
            let mut groups = vec![Vec::new(); 3];
            for node in 1..=5 {
                groups[rng.below(3) as usize].push(NodeId(node));
            }
            scene.fault(Fault::Partition(groups));
            scene.keep_busy(&clients, &mut |client, number| {
                own_key_action(&mut rng, client, number)
            });
            scene.pass(rng.between(Duration::from_millis(1), Duration::from_millis(200)));
        }
        scene.heal();
        scene.finish(&clients, Duration::from_secs(20));
        scene.end();
    });
}

#[test]
fn a_server_that_switches_sides_carries_the_truth() {
    scenario(10, |seed| {
        let mut scene = Scene::calm(5, seed);
        scene.partition(&[&[1, 2, 3], &[4, 5]]);
        let writer = scene.client(&[1, 2]);
        scene.ask(writer, put("a", "one"));
        scene.partition(&[&[1, 2], &[3, 4, 5]]);
        let reader = scene.client(&[4, 5]);
        assert_eq!(scene.get(reader, "a"), Some(b"one".to_vec()));
        scene.ask(reader, put("a", "two"));
        scene.partition(&[&[1, 2, 3], &[4, 5]]);
        assert_eq!(scene.get(writer, "a"), Some(b"two".to_vec()));
        scene.end();
    });
}

#[test]
fn a_server_in_the_minority_never_answers_a_get() {
    scenario(10, |seed| {
        let mut scene = Scene::calm(5, seed);
        let everybody = scene.client(&[1, 2, 3, 4, 5]);
        scene.ask(everybody, put("a", "old"));
        let leader = scene.leader_of(&[1, 2, 3, 4, 5]);
        let rest: Vec<u16> = (1..=5).filter(|node| *node != leader).collect();
        // A follower may share its fate; the others are three.
        scene.partition(&[&[leader, rest[0]], &rest[1..]]);
        let readers = [scene.client(&[leader]), scene.client(&[leader]), scene.client(&[rest[0]])];
        // At once, while the leader cannot know yet, and later.
        scene.begin(readers[0], get("a"));
        scene.begin(readers[2], get("a"));
        let major = scene.client(&rest[1..]);
        scene.ask(major, put("a", "new"));
        scene.begin(readers[1], get("a"));
        scene.pass(Duration::from_secs(5));
        let answered = readers.iter().any(|r| !scene.busy(*r));
        assert!(!answered, "a server in the minority answered");
        scene.heal();
        scene.finish(&readers, Duration::from_secs(10));
        for reader in readers {
            assert_eq!(scene.last_read(reader), Some(b"new".to_vec()));
        }
        scene.end();
    });
}
