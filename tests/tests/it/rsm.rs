//! A replicated machine whose replicas nobody disturbs.

use std::time::Duration;

use bytes::Bytes;
use kvpaxos::Command;
use paxosrsm::{
    ClientId, Coded, RequestNo,
    message::{Reply, Request},
    sessions,
};

use crate::{
    kv::{replay, scene::Scene},
    scene::{append, scenario, tokens},
};

#[test]
fn an_answer_means_decided_and_applied() {
    scenario(10, |seed| {
        let mut scene = Scene::calm(3, seed);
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
        scene.end();
    });
}

#[test]
fn fifty_at_once_are_applied_once_each() {
    scenario(10, |seed| {
        let mut scene = Scene::calm(3, seed);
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
        scene.end();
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
