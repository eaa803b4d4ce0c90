//! The replicated store under partitions and crashes.

use std::time::Duration;

use protocol::{NodeId, Rng};
use sim::{Fault, weather::split};

use super::{kv_store, scenario_on};
use crate::{
    kv::{Shape, scene::Scene},
    scene::{append, calm, get, own_key_action, put, random_action, scenario, tokens},
};

#[test]
fn a_minority_waits_and_then_speaks_the_truth() {
    scenario_on(10, kv_store(5), |scene, _| {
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
    });
}

#[test]
fn a_majority_goes_on_without_those_that_were_busy() {
    scenario_on(10, kv_store(5), |scene, _| {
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
    scenario_on(10, kv_store(5), |scene, _| {
        scene.partition(&[&[1, 2, 3], &[4, 5]]);
        let writer = scene.client(&[1, 2]);
        scene.ask(writer, put("a", "one"));
        scene.partition(&[&[1, 2], &[3, 4, 5]]);
        let reader = scene.client(&[4, 5]);
        assert_eq!(scene.get(reader, "a"), Some(b"one".to_vec()));
        scene.ask(reader, put("a", "two"));
        scene.partition(&[&[1, 2, 3], &[4, 5]]);
        assert_eq!(scene.get(writer, "a"), Some(b"two".to_vec()));
    });
}

#[test]
fn a_server_in_the_minority_never_answers_a_get() {
    scenario_on(10, kv_store(5), |scene, _| {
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
    });
}

/// The other nodes of three.
fn others(node: u16) -> [u16; 2] {
    [1 + node % 3, 1 + (node + 1) % 3]
}

#[test]
fn a_leader_that_is_cut_off_agrees_again() {
    scenario_on(10, kv_store(3), |scene, _| {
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
    scenario_on(10, kv_store(3), |scene, seed| {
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
    });
}

/// Five seconds of calm, one in which two of five are cut off, the leader often among them, and
/// five of calm: clients that may ask anybody hardly notice.
#[test]
fn one_partition_costs_no_client_a_long_wait() {
    scenario_on(10, kv_store(5), |scene, seed| {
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
