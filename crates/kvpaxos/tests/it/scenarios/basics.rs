//! The replicated store applies each request once, on reliable and lossy links.

use std::{assert_matches, time::Duration};

use bytes::Bytes;
use kvpaxos::Command;
use layer_simulations::{
    kv::{
        replay,
        script::{KvCluster, kv_replicas},
    },
    scenarios::scenario_on,
    sim_cluster::{append, count_tokens, get, put, scenario},
};
use paxosrsm::{
    ClientId, Codec, SeqNum,
    message::{Reply, Request},
    sessions,
};

#[test]
fn write_is_visible_through_every_replica() {
    scenario_on(10, kv_replicas(3), |cluster, _| {
        let clients =
            [cluster.add_client(&[1]), cluster.add_client(&[2]), cluster.add_client(&[3])];
        for round in 0..10 {
            let writer = clients[round % 3];
            cluster.execute(writer, put("a", format!("{round}")));
            cluster.execute(clients[(round + 1) % 3], append("a", "+"));
            for reader in clients {
                let value = cluster.get(reader, "a");
                let expected = Some(format!("{round}+").into_bytes());
                assert!(value == expected, "round {round}: {value:?}");
            }
        }
        let absent = cluster.get(clients[0], "missing");
        assert!(absent.is_none(), "{absent:?}");
    });
}

/// Runs rounds in which 15 clients put one key concurrently. After each round, reads through all
/// three servers must agree.
fn run_concurrent_puts(seed: u64, loss: u64) {
    let mut cluster = KvCluster::lossy(3, seed, loss);
    let clients: Vec<usize> =
        (0..15).map(|n| cluster.add_client(&[1 + (n + (seed % 3) as u16) % 3])).collect();

    for round in 0..20 {
        for client in &clients {
            cluster.submit(*client, put("a", format!("{round}.{client}")));
        }
        cluster.wait_until_idle(&clients, Duration::from_secs(60));

        for client in &clients[..3] {
            cluster.submit(*client, get("a"));
        }
        cluster.wait_until_idle(&clients[..3], Duration::from_secs(60));
        let read = |client: usize| cluster.last_read(client);
        for client in &clients[1..3] {
            simulator::assert_same!(
                read(*client),
                read(clients[0]),
                "round {round}: the servers differ"
            );
        }
    }

    cluster.quiesce_and_verify();
}

#[test]
fn reads_agree_after_concurrent_puts() {
    scenario(10, |seed| run_concurrent_puts(seed, [0, 0, 200][(seed % 3) as usize]));
}

#[test]
fn appends_apply_exactly_once_on_lossy_links() {
    scenario(10, |seed| {
        let mut cluster = KvCluster::lossy(3, seed, 150);
        let main_client = cluster.add_client(&[1, 2, 3]);
        cluster.execute(main_client, put("a", "x"));
        cluster.execute(main_client, append("a", "y"));
        assert_eq!(cluster.get(main_client, "a"), Some(b"xy".to_vec()));

        // Each client appends to its own key first, then all append to a shared key.
        let clients = cluster.add_clients(5, &[1, 2, 3]);
        for round in 0..6 {
            for client in &clients {
                let key = format!("own{client}");
                let before = cluster.get(*client, &key);
                for n in 0..3 {
                    cluster.execute(*client, append(&key, format!("[{round}.{n}]")));
                }
                cluster.run_for(Duration::from_millis(5));
                for _ in 0..2 {
                    let after = cluster.get(*client, &key);
                    let has_grown =
                        count_tokens(before.as_ref()) + 3 == count_tokens(after.as_ref());
                    assert!(has_grown, "{before:?} became {after:?}");
                }
            }
        }

        for n in 0..5 {
            for client in &clients {
                cluster.submit(*client, append("shared", format!("[{client}.{n}]")));
            }
            cluster.wait_until_idle(&clients, Duration::from_secs(60));
        }
        let value = cluster.get(main_client, "shared");
        assert!(count_tokens(value.as_ref()) == 25, "{value:?}");

        cluster.quiesce_and_verify();
    });
}

#[test]
fn concurrent_appends_to_one_key_all_apply() {
    scenario(10, |seed| {
        let mut cluster = KvCluster::lossy(3, seed, 200 * (seed % 2));
        let clients = cluster.add_clients(25, &[1, 2, 3]);
        for n in 0..5 {
            for client in &clients {
                cluster.submit(*client, append("a", format!("[{client}.{n}]")));
            }
            cluster.wait_until_idle(&clients, Duration::from_secs(60));
        }
        let value = cluster.get(clients[0], "a");
        assert!(count_tokens(value.as_ref()) == 125, "{value:?}");
        cluster.quiesce_and_verify();
    });
}

#[test]
fn append_logs_only_its_argument() {
    // One seed only, because each append processes a 1 MiB value.
    scenario_on(1, kv_replicas(3), |cluster, _| {
        let client = cluster.add_client(&[1, 2, 3]);
        cluster.execute(client, put("a", vec![b'x'; (1 << 20) - 2000]));
        let bytes = |cluster: &KvCluster| replay(&cluster.world.system).0.count("command byte");
        let before = bytes(cluster);
        for _ in 0..100 {
            cluster.execute(client, append("a", "0123456789"));
        }
        let len = cluster.get(client, "a").map_or(0, |value| value.len());
        assert!(len == (1 << 20) - 1000, "the value has {len} bytes");
        let growth = bytes(cluster) - before;
        assert!(growth < 64 << 10, "100 appends cost {growth} bytes");
    });
}

#[test]
fn acknowledged_write_is_committed_and_applied() {
    scenario_on(10, kv_replicas(3), |cluster, _| {
        let clients =
            [cluster.add_client(&[1]), cluster.add_client(&[2]), cluster.add_client(&[3])];
        for n in 1..=10 {
            cluster.execute(clients[n % 3], append("counter", format!("[{n}]")));
            let leader = cluster.wait_for_leader(&[1, 2, 3]);
            let local = cluster.local_value(leader, "counter");
            assert!(count_tokens(local.as_ref()) == n, "{n}: {local:?} at the leader");
            cluster.wait_until_caught_up(Duration::from_millis(200));
            for node in 1..=3 {
                let local = cluster.local_value(node, "counter");
                let is_equal = count_tokens(local.as_ref()) == n;
                assert!(is_equal, "{n}: {local:?} at {node}");
                let read = cluster.get(clients[usize::from(node) - 1], "counter");
                assert!(count_tokens(read.as_ref()) == n, "{n}: read {read:?}");
            }
        }
    });
}

#[test]
fn concurrent_appends_apply_once_on_every_replica() {
    scenario_on(10, kv_replicas(3), |cluster, _| {
        cluster.wait_for_leader(&[1, 2, 3]);
        let clients: Vec<usize> = (0..50).map(|n| cluster.add_client(&[1 + n % 3])).collect();
        for client in &clients {
            cluster.submit(*client, append("counter", format!("[{client}]")));
        }
        cluster.wait_until_idle(&clients, Duration::from_secs(5));
        cluster.wait_until_caught_up(Duration::from_secs(1));
        for node in 1..=3 {
            let local = cluster.local_value(node, "counter");
            assert!(count_tokens(local.as_ref()) == 50, "{local:?} at {node}");
        }
    });
}

/// Encodes an append to `counter` with a given session id and sequence number.
fn raw_append(client: u64, seq: u64, token: &str) -> Bytes {
    let command =
        Command::Append(Bytes::from_static(b"counter"), Bytes::copy_from_slice(token.as_bytes()));
    let client = ClientId::lowest(client);
    let seq = SeqNum(seq);
    sessions::Command::Execute { client, seq, command }.to_bytes()
}

#[test]
fn duplicates_are_detected_by_sequence_number() {
    scenario(10, |seed| {
        let mut cluster = KvCluster::reliable(3, seed);
        let leader = cluster.wait_for_leader(&[1, 2, 3]);
        let register = sessions::Command::<Command>::Register { nonce: 0 }.to_bytes();
        cluster.call_raw(leader, Request::command(register));

        // Requests 1 and 2 have equal contents, and both are applied. Retries of request 2 are not,
        // whichever replica receives them.
        let follower = 1 + leader % 3;
        for (node, seq) in [(leader, 1), (follower, 2), (follower, 2), (leader, 2)] {
            let reply = cluster.call_raw(node, Request::command(raw_append(1, seq, "[x]")));
            assert_matches!(reply, Reply::Done(_));
        }

        cluster.wait_until_caught_up(Duration::from_secs(1));
        let local = cluster.local_value(leader, "counter");
        assert!(count_tokens(local.as_ref()) == 2, "{local:?}");
        assert_eq!(
            replay(&cluster.world.system).0.count("retry answered from the session"),
            0,
            "a retry reached the log"
        );
    });
}
