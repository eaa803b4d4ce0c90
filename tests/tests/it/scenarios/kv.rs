//! The replicated store applies each request once, on reliable and lossy links.

use std::time::Duration;

use bytes::Bytes;
use kvpaxos::Command;
use paxosrsm::{
    ClientId, Coded, RequestNo,
    message::{Reply, Request},
    sessions,
};

use super::{kv_store, scenario_on};
use crate::{
    kv::{replay, scene::Scene},
    scene::{append, get, put, scenario, tokens},
};

#[test]
fn what_is_written_at_one_is_seen_at_all() {
    scenario_on(10, kv_store(3), |scene, _| {
        let clients = [scene.client(&[1]), scene.client(&[2]), scene.client(&[3])];
        for round in 0..10 {
            let writer = clients[round % 3];
            scene.ask(writer, put("a", format!("{round}")));
            scene.ask(clients[(round + 1) % 3], append("a", "+"));
            for reader in clients {
                let seen = scene.get(reader, "a");
                let wanted = Some(format!("{round}+").into_bytes());
                assert!(seen == wanted, "round {round}: {seen:?}");
            }
        }
        let absent = scene.get(clients[0], "nobody wrote this");
        assert!(absent.is_none(), "{absent:?}");
    });
}

/// Fifteen clients write one key at servers of their own, twenty times; everybody agrees after
/// each round.
fn rounds(seed: u64, loss: u64) {
    let mut scene = Scene::lossy(3, seed, loss);
    let clients: Vec<usize> =
        (0..15).map(|n| scene.client(&[1 + (n + (seed % 3) as u16) % 3])).collect();
    for round in 0..20 {
        for client in &clients {
            scene.begin(*client, put("a", format!("{round}.{client}")));
        }
        scene.finish(&clients, Duration::from_secs(60));
        for client in &clients[..3] {
            scene.begin(*client, get("a"));
        }
        scene.finish(&clients[..3], Duration::from_secs(60));
        let seen = |client: usize| scene.last_read(client);
        let equal = seen(clients[0]) == seen(clients[1]) && seen(clients[1]) == seen(clients[2]);
        assert!(equal, "round {round}: the servers differ");
    }
    scene.end();
}

#[test]
fn fifteen_clients_agree_after_each_round() {
    scenario(10, |seed| rounds(seed, [0, 0, 200][(seed % 3) as usize]));
}

#[test]
fn lossy_links_repeat_and_lose_nothing() {
    scenario(10, |seed| {
        let mut scene = Scene::lossy(3, seed, 150);
        let one = scene.client(&[1, 2, 3]);
        scene.ask(one, put("a", "x"));
        scene.ask(one, append("a", "y"));
        assert_eq!(scene.get(one, "a"), Some(b"xy".to_vec()));
        // Each of five clients has a key of its own, and all have one together.
        let five = scene.clients(5, &[1, 2, 3]);
        for round in 0..6 {
            for client in &five {
                let key = format!("own{client}");
                let before = scene.get(*client, &key);
                for n in 0..3 {
                    scene.ask(*client, append(&key, format!("[{round}.{n}]")));
                }
                scene.pass(Duration::from_millis(5));
                for _ in 0..2 {
                    let after = scene.get(*client, &key);
                    let grown = tokens(before.as_ref()) + 3 == tokens(after.as_ref());
                    assert!(grown, "{before:?} became {after:?}");
                }
            }
        }
        for n in 0..5 {
            for client in &five {
                scene.begin(*client, append("shared", format!("[{client}.{n}]")));
            }
            scene.finish(&five, Duration::from_secs(60));
        }
        let seen = scene.get(one, "shared");
        assert!(tokens(seen.as_ref()) == 25, "{seen:?}");
        scene.end();
    });
}

#[test]
fn twenty_five_clients_append_to_one_key() {
    scenario(10, |seed| {
        let mut scene = Scene::lossy(3, seed, 200 * (seed % 2));
        let clients = scene.clients(25, &[1, 2, 3]);
        for n in 0..5 {
            for client in &clients {
                scene.begin(*client, append("a", format!("[{client}.{n}]")));
            }
            scene.finish(&clients, Duration::from_secs(60));
        }
        let seen = scene.get(clients[0], "a");
        assert!(tokens(seen.as_ref()) == 125, "{seen:?}");
        scene.end();
    });
}

#[test]
fn an_append_costs_the_log_its_argument_only() {
    // A handful of seeds: each moves a megabyte a hundred times through the machine.
    scenario_on(1, kv_store(3), |scene, _| {
        let client = scene.client(&[1, 2, 3]);
        scene.ask(client, put("a", vec![b'x'; (1 << 20) - 2000]));
        let bytes = |scene: &Scene| replay(&scene.world.subject).0.count("command byte");
        let before = bytes(scene);
        for _ in 0..100 {
            scene.ask(client, append("a", "0123456789"));
        }
        let whole = scene.get(client, "a").map_or(0, |value| value.len());
        assert!(whole == (1 << 20) - 1000, "{whole} bytes are there");
        let grown = bytes(scene) - before;
        assert!(grown < 64 << 10, "100 appends cost {grown} bytes");
    });
}

#[test]
fn an_answer_means_decided_and_applied() {
    scenario_on(10, kv_store(3), |scene, _| {
        let clients = [scene.client(&[1]), scene.client(&[2]), scene.client(&[3])];
        for n in 1..=10 {
            scene.ask(clients[n % 3], append("counter", format!("[{n}]")));
            let leader = scene.leader_of(&[1, 2, 3]);
            let there = scene.held(leader, "counter");
            assert!(tokens(there.as_ref()) == n, "{n}: {there:?} at the leader");
            scene.level(Duration::from_millis(200));
            for node in 1..=3 {
                let there = scene.held(node, "counter");
                let equal = tokens(there.as_ref()) == n;
                assert!(equal, "{n}: {there:?} at {node}");
                let read = scene.get(clients[usize::from(node) - 1], "counter");
                assert!(tokens(read.as_ref()) == n, "{n}: read {read:?}");
            }
        }
    });
}

#[test]
fn fifty_at_once_are_applied_once_each() {
    scenario_on(10, kv_store(3), |scene, _| {
        scene.leader_of(&[1, 2, 3]);
        let clients: Vec<usize> = (0..50).map(|n| scene.client(&[1 + n % 3])).collect();
        for client in &clients {
            scene.begin(*client, append("counter", format!("[{client}]")));
        }
        scene.finish(&clients, Duration::from_secs(5));
        scene.level(Duration::from_secs(1));
        for node in 1..=3 {
            let there = scene.held(node, "counter");
            assert!(tokens(there.as_ref()) == 50, "{there:?} at {node}");
        }
    });
}

fn raw_append(client: u64, request: u64, token: &str) -> Bytes {
    let command =
        Command::Append(Bytes::from_static(b"counter"), Bytes::copy_from_slice(token.as_bytes()));
    let (client, request) = (ClientId(client), RequestNo(request));
    sessions::Command::Do { client, request, command }.to_bytes()
}

#[test]
fn identity_is_the_number_and_not_the_contents() {
    scenario(10, |seed| {
        let mut scene = Scene::calm(3, seed);
        let leader = scene.leader_of(&[1, 2, 3]);
        let register = sessions::Command::<Command>::Register.to_bytes();
        scene.ask_raw(leader, Request::command(register));
        // Two numbers, equal contents; then the second number again, at another replica, twice.
        let other = 1 + leader % 3;
        for (node, number) in [(leader, 1), (other, 2), (other, 2), (leader, 2)] {
            let reply = scene.ask_raw(node, Request::command(raw_append(1, number, "[x]")));
            assert!(matches!(reply, Reply::Done(_)), "{reply:?}");
        }
        scene.level(Duration::from_secs(1));
        let there = scene.held(leader, "counter");
        assert!(tokens(there.as_ref()) == 2, "{there:?}");
        assert_eq!(
            replay(&scene.world.subject).0.count("retry answered from the session"),
            0,
            "a retry reached the log"
        );
    });
}
