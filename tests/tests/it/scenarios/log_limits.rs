//! The log stays short, whatever happens, and nothing is lost or done twice by it.

use std::time::Duration;

use histcheck::Action;
use protocol::{NodeId, Rng, codec};
use sim::Fault;

use crate::{
    kv::{Shape, scene::Scene},
    scene::{append, lossy, put, scenario, tokens},
};

const NODES: [u16; 3] = [1, 2, 3];

/// A group of three that takes a snapshot after so many bytes and keeps nothing behind it.
fn tight(snapshot_bytes: u64, loss: u64, seed: u64) -> Scene {
    let mut shape = Shape::plain(3);
    (shape.group.snapshot_bytes, shape.group.trailing, shape.load.loss) = (snapshot_bytes, 0, loss);
    Scene::new(shape, lossy(seed, loss))
}

/// The payload bytes that the log of `node` keeps, as `synod wal verify` counts them: a version
/// byte and the record, for each that is not forgotten.
fn live(scene: &Scene, node: u16) -> u64 {
    let view = scene.world.view();
    let bytes = |record: &paxos::Record| {
        1 + codec::encode(record, paxos::record::MAX_RECORD).expect("within its limit").len()
    };
    view.durable(NodeId(node)).iter().map(|(_, record)| bytes(record) as u64).sum()
}

fn short(scene: &Scene, limit: u64, when: &str) {
    let bytes: u64 = NODES.iter().map(|node| live(scene, *node)).sum();
    assert!(bytes <= limit, "{bytes} live bytes {when}, the limit is {limit}");
}

/// All lose power at once, and serve again.
fn restart_all(scene: &mut Scene, client: usize) {
    scene.fault(Fault::CrashAll);
    scene.pass(Duration::from_millis(50));
    NODES.iter().for_each(|node| scene.restart(*node));
    scene.ask(client, put("up", "again"));
}

#[test]
fn the_disk_is_bounded_by_what_is_stored() {
    scenario(4, |seed| {
        let mut scene = tight(2000, 0, seed);
        let client = scene.client(&NODES);
        let rounds = 100 + seed % 20;
        // What is not only appended to is judged here, and not token by token.
        scene.ask(client, put("small", ""));
        let mut tail = String::new();
        for round in 0..rounds {
            scene.ask(client, put("large", vec![round as u8; 1000]));
            scene.ask(client, append("small", "x"));
            tail.push('x');
            short(&scene, 20_000, "while it runs");
        }
        scene.fault(Fault::CrashAll);
        scene.pass(Duration::from_millis(50));
        short(&scene, 20_000, "after all were killed");
        restart_all(&mut scene, client);
        short(&scene, 20_000, "after the restart");
        let (large, small) = (scene.get(client, "large"), scene.get(client, "small"));
        let wanted = Some(vec![rounds as u8 - 1; 1000]);
        assert!(large == wanted && small == Some(tail.into_bytes()), "something is missing");
        scene.end();
    });
}

#[test]
fn appends_cost_what_they_add() {
    scenario(4, |seed| {
        let mut scene = tight(2000, 0, seed);
        let client = scene.client(&NODES);
        let rounds = 100 + seed % 20;
        let limit = 3 * rounds * 1000 + 20_000;
        scene.ask(client, put("a", ""));
        for round in 0..rounds {
            scene.ask(client, append("a", vec![round as u8; 1000]));
        }
        short(&scene, limit, "while it runs");
        restart_all(&mut scene, client);
        short(&scene, limit, "after the restart");
        let value = scene.get(client, "a").unwrap_or_default();
        let whole = (0..rounds).all(|round| {
            let part = value.get(round as usize * 1000..).and_then(|rest| rest.get(..1000));
            part == Some(&vec![round as u8; 1000][..])
        });
        assert!(whole && value.len() as u64 == rounds * 1000, "it changed");
        scene.end();
    });
}

/// The log of one replica, in bytes, with a snapshot every ten entries.
const SHORT: u64 = 2000;

/// Thirty rounds in which somebody is missing, and what must be so in each of them.
fn thirty_rounds(scene: &mut Scene, client: usize, rng: &mut Rng) {
    for round in 0..30 {
        let victim = 1 + rng.below(3) as u16;
        let crash = rng.chance(500);
        match crash {
            true => scene.crash(victim),
            false => {
                let others: Vec<u16> = NODES.into_iter().filter(|node| *node != victim).collect();
                scene.partition(&[&[victim], &others]);
            }
        }
        for n in 0..10 + rng.below(10) {
            scene.ask(client, put(&format!("k{}", n % 5), format!("{round}.{n}")));
        }
        match crash {
            true => scene.restart(victim),
            false => scene.heal(),
        }
        scene.level(Duration::from_secs(10));
        // A snapshot under way is done in a moment.
        scene.pass(Duration::from_millis(20));
        for node in NODES {
            let bytes = live(scene, node);
            assert!(bytes < SHORT, "round {round}: {node} keeps {bytes} bytes");
        }
    }
}

fn snapshots_keep_the_log_short(loss: u64) {
    sim::seeds(4, |seed| {
        // Ten puts make about so many bytes.
        let mut scene = tight(400, loss, seed);
        let mut rng = Rng::new(seed).fork(0x8911);
        let client = scene.client(&NODES);
        thirty_rounds(&mut scene, client, &mut rng);
        let mut index = 0;
        for life in 0..5 {
            restart_all(&mut scene, client);
            scene.level(Duration::from_secs(10));
            let now = NODES.iter().filter_map(|node| scene.applied(*node)).min().unwrap_or(0);
            assert!(now > index, "restart {life}: {now} after {index}");
            index = now;
        }
        // Until a snapshot has just become durable, then twice without power.
        let newest = |scene: &Scene| {
            NODES.map(|node| {
                scene.world.subject.group.disks.newest(NodeId(node)).map(|(upto, _)| upto)
            })
        };
        let before = newest(&scene);
        let mut last = 0;
        while newest(&scene) == before {
            last += 1;
            assert!(last < 100, "no snapshot was taken");
            scene.ask(client, put("last", format!("{last}")));
        }
        restart_all(&mut scene, client);
        restart_all(&mut scene, client);
        assert_eq!(scene.get(client, "last"), Some(format!("{last}").into_bytes()));
        scene.end();
    });
}

#[test]
fn a_snapshot_every_ten_entries_keeps_the_log_short() {
    snapshots_keep_the_log_short(0);
}

#[test]
fn a_lossy_network_makes_the_log_no_longer() {
    snapshots_keep_the_log_short(100);
}

/// The longest log of these nodes.
fn longest(scene: &Scene, nodes: &[u16]) -> u64 {
    nodes.iter().map(|node| live(scene, *node)).max().unwrap_or_default()
}

/// What the newest snapshot of `node` covers, and its size.
fn snapshot(scene: &Scene, node: u16) -> (u64, u64) {
    let newest = scene.world.subject.group.disks.newest(NodeId(node));
    newest.map_or((0, 0), |(upto, image)| (upto.0, image.len() as u64))
}

/// Lets `client` do something and looks every millisecond how long the longest log of `nodes` is.
fn watched(scene: &mut Scene, client: usize, action: Action, nodes: &[u16]) -> u64 {
    let mut most = 0;
    scene.begin(client, action);
    while scene.busy(client) {
        scene.pass(Duration::from_millis(1));
        most = most.max(longest(scene, nodes));
    }
    most
}

#[test]
fn a_bounded_log_and_a_restart_from_a_snapshot() {
    scenario(10, |seed| {
        let mut scene = tight(1000, 0, seed);
        let client = scene.client(&[1, 2, 3]);
        let mut most = 0;
        for n in 1..=100 {
            let action = append("counter", format!("[{n}]"));
            most = most.max(watched(&mut scene, client, action, &[1, 2, 3]));
        }
        assert!(most <= 2000, "a log of {most} bytes");
        scene.level(Duration::from_secs(1));
        scene.restart_all();
        for node in 1..=3 {
            let (upto, applied) = (snapshot(&scene, node).0, scene.applied(node));
            let from = applied.is_some_and(|applied| applied >= upto && upto >= 50);
            assert!(from, "{node} is at {applied:?} with a snapshot of {upto}");
        }
        scene.ask(client, append("counter", "[101]"));
        let read = scene.get(client, "counter");
        assert!(tokens(read.as_ref()) == 101, "{read:?}");
        scene.end();
    });
}

/// A megabyte that is asked to be written and never is: large in the log, nothing in the state.
fn futile() -> Action {
    let expect = Some(b"what nobody wrote".to_vec());
    Action::Cas { key: b"k".to_vec(), expect, value: vec![b'x'; 1_000_000] }
}

#[test]
fn large_commands_are_let_go() {
    // A handful of seeds: each moves forty megabytes through three logs.
    scenario(2, |seed| {
        let mut scene = tight(500_000, 0, seed);
        let client = scene.client(&[1, 2, 3]);
        scene.ask(client, put("k", "small"));
        // While one is being voted on, the one before may still be on its way into a snapshot.
        let (mut most, mut retained) = (0, 0);
        for _ in 0..20 {
            most = most.max(watched(&mut scene, client, futile(), &[1, 2, 3]));
            scene.pass(Duration::from_millis(10));
            retained = retained.max(longest(&scene, &[1, 2, 3]));
        }
        let so = most < 3_000_000 && retained < 2_000_000;
        assert!(so, "a log of {most} bytes, then of {retained}");
        // One is away, and nobody keeps a log for it.
        let away = 1 + (seed % 3) as u16;
        let rest = [1 + away % 3, 1 + (away + 1) % 3];
        scene.partition(&[&[away], &rest]);
        let others = scene.client(&rest);
        scene.leader_of(&rest);
        for _ in 0..20 {
            scene.ask(others, futile());
        }
        scene.heal();
        scene.pass(Duration::from_secs(4));
        let kept = longest(&scene, &[1, 2, 3]);
        assert!(kept < 2_000_000, "{kept} bytes, 4 s after healing");
        scene.level(Duration::ZERO);
        scene.end();
    });
}

#[test]
fn lagging_server_catches_up_by_image() {
    const LIMIT: u64 = 1000;
    scenario(10, |seed| {
        let mut scene = tight(LIMIT, 0, seed);
        let everybody = scene.client(&[1, 2, 3]);
        scene.ask(everybody, put("k", "first"));
        scene.level(Duration::from_secs(1));
        let away = 1 + (seed % 3) as u16;
        let rest = [1 + away % 3, 1 + (away + 1) % 3];
        scene.partition(&[&[away], &rest]);
        scene.leader_of(&rest);
        let client = scene.client(&rest);
        for n in 0..800 {
            scene.ask(client, put("k", format!("{n}")));
            let log = longest(&scene, &rest);
            assert!(log <= 8 * LIMIT, "after {n}: a log of {log} bytes");
            if n % 100 == 50 {
                let seen = scene.get(client, "k");
                let wanted = Some(format!("{n}").into_bytes());
                assert!(seen == wanted, "after {n}: {seen:?}");
            }
        }
        let before = scene.world.subject.rare.count("snapshot installed from a peer");
        scene.heal();
        scene.level(Duration::from_secs(5));
        let after = scene.world.subject.rare.count("snapshot installed from a peer");
        assert!(after > before, "it was not sent a snapshot");
        let there = scene.held(away, "k");
        assert!(there == Some(b"799".to_vec()), "{there:?} at {away}");
        for node in 1..=3 {
            let size = snapshot(&scene, node).1;
            assert!((1..=500).contains(&size), "an image of {size} bytes");
        }
        scene.end();
    });
}

/// Every other seed with a snapshot every few dozen of them.
#[test]
fn a_thousand_puts_one_after_another() {
    scenario(4, |seed| {
        let bytes = if seed % 2 == 0 { 64 << 20 } else { 2000 };
        let mut scene = tight(bytes, 0, seed);
        let client = scene.client(&[1, 2, 3]);
        scene.ask(client, put("k", "first"));
        let begun = scene.world.now();
        for n in 0..1000 {
            scene.ask(client, put("k", format!("{n}")));
            let put = &scene.history()[n + 1];
            let took = put.finish.unwrap_or(u64::MAX) - put.call;
            assert!(took <= 33_000_000, "the put of {n} took {took} ns");
        }
        let passed = scene.world.now().since(begun);
        assert_eq!(scene.get(client, "k"), Some(b"999".to_vec()));
        assert!(passed <= Duration::from_secs(33), "all took {passed:?}");
        let taken = scene.world.subject.rare.count("snapshot taken");
        assert!((seed % 2 == 1) == (taken > 20), "{taken} snapshots");
        scene.end();
    });
}
