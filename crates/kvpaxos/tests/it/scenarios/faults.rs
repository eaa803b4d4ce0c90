//! The replicated store under partitions and crashes.

use std::time::Duration;

use layer_simulations::{
    kv::{
        Params,
        script::{KvCluster, kv_replicas},
    },
    scenarios::scenario_on,
    sim_cluster::{append, count_tokens, get, own_key_action, put, random_action, scenario},
};
use protocol::{NodeId, Rng};
use simulator::{Fault, random_partition, reliable_plan};

#[test]
fn minority_blocks_until_partition_heals() {
    scenario_on(10, kv_replicas(5), |cluster, _| {
        let client = cluster.add_client(&[1, 2, 3, 4, 5]);
        cluster.execute(client, put("1", "13"));

        cluster.partition(&[&[1, 2], &[3, 4, 5]]);
        cluster.wait_for_leader(&[3, 4, 5]);
        let majority_client = cluster.add_client(&[3, 4, 5]);
        cluster.execute(majority_client, put("1", "14"));

        let writer = cluster.add_client(&[1]);
        let reader = cluster.add_client(&[2]);
        cluster.submit(writer, put("1", "15"));
        cluster.submit(reader, get("1"));
        cluster.run_for(Duration::from_secs(1));
        let is_blocked = cluster.is_busy(writer) && cluster.is_busy(reader);
        assert!(is_blocked, "a minority answered");
        cluster.execute(majority_client, put("1", "16"));

        // Reconnect the writer's server, but not the reader's.
        cluster.partition(&[&[1, 3, 4, 5], &[2]]);
        cluster.wait_until_idle(&[writer], Duration::from_secs(3));
        let value = cluster.get(majority_client, "1");
        assert!(value == Some(b"15".to_vec()), "{value:?}");
        let is_blocked = cluster.is_busy(reader);
        assert!(is_blocked, "a server that is cut off answered a get");

        cluster.heal();
        cluster.wait_until_idle(&[reader], Duration::from_secs(10));
        assert_eq!(cluster.last_read(reader), Some(b"15".to_vec()));
    });
}

#[test]
fn majority_progresses_after_busy_replicas_are_partitioned() {
    scenario_on(10, kv_replicas(5), |cluster, _| {
        let minority_clients = cluster.add_clients(10, &[1, 2]);
        let majority_client = cluster.add_client(&[3, 4, 5]);

        for round in 0..5 {
            cluster.heal();
            cluster.execute(majority_client, put("q", format!("{round}")));
            for n in 0..20 {
                cluster.submit_if_idle(&minority_clients, &mut |client, _| {
                    put(&format!("k{client}"), format!("{round}.{n}"))
                });
                cluster.run_for(Duration::from_millis(20));
            }

            cluster.partition(&[&[1, 2], &[3, 4, 5]]);
            let value = cluster.get(majority_client, "q");
            let expected = Some(format!("{round}").into_bytes());
            assert!(value == expected, "round {round}: {value:?}");
            cluster.execute(majority_client, put("q", format!("{round}b")));
            cluster.run_for(Duration::from_secs(2));

            cluster.heal();
            cluster.wait_until_idle(&minority_clients, Duration::from_secs(5));
        }
    });
}

#[test]
fn history_is_linearizable_under_changing_partitions() {
    scenario(10, |seed| {
        let mut cluster = KvCluster::lossy(5, seed, 150);
        let mut rng = Rng::new(seed).fork(0x8508);
        let clients: Vec<usize> = (0..10).map(|n| cluster.add_client(&[1 + n % 5])).collect();
        while Duration::from_nanos(cluster.world.now().0) < Duration::from_secs(20) {
            let mut groups = vec![Vec::new(); 3];
            for node in 1..=5 {
                groups[rng.below(3) as usize].push(NodeId(node));
            }
            cluster.inject(Fault::Partition(groups));
            cluster.submit_if_idle(&clients, &mut |client, number| {
                own_key_action(&mut rng, client, number)
            });
            cluster.run_for(rng.between(Duration::from_millis(1), Duration::from_millis(200)));
        }
        cluster.heal();
        cluster.wait_until_idle(&clients, Duration::from_secs(20));
        cluster.quiesce_and_verify();
    });
}

#[test]
fn overlapping_majorities_see_latest_write() {
    scenario_on(10, kv_replicas(5), |cluster, _| {
        cluster.partition(&[&[1, 2, 3], &[4, 5]]);
        let writer = cluster.add_client(&[1, 2]);
        cluster.execute(writer, put("a", "one"));
        cluster.partition(&[&[1, 2], &[3, 4, 5]]);
        let reader = cluster.add_client(&[4, 5]);
        assert_eq!(cluster.get(reader, "a"), Some(b"one".to_vec()));
        cluster.execute(reader, put("a", "two"));
        cluster.partition(&[&[1, 2, 3], &[4, 5]]);
        assert_eq!(cluster.get(writer, "a"), Some(b"two".to_vec()));
    });
}

#[test]
fn minority_never_serves_reads() {
    scenario_on(10, kv_replicas(5), |cluster, _| {
        let client = cluster.add_client(&[1, 2, 3, 4, 5]);
        cluster.execute(client, put("a", "old"));

        let leader = cluster.wait_for_leader(&[1, 2, 3, 4, 5]);
        let others: Vec<u16> = (1..=5).filter(|node| *node != leader).collect();
        cluster.partition(&[&[leader, others[0]], &others[1..]]);
        let readers = [
            cluster.add_client(&[leader]),
            cluster.add_client(&[leader]),
            cluster.add_client(&[others[0]]),
        ];

        // Read both before and after the leader can notice the partition.
        cluster.submit(readers[0], get("a"));
        cluster.submit(readers[2], get("a"));
        let majority_client = cluster.add_client(&others[1..]);
        cluster.execute(majority_client, put("a", "new"));
        cluster.submit(readers[1], get("a"));
        cluster.run_for(Duration::from_secs(5));
        let answered = readers.iter().any(|r| !cluster.is_busy(*r));
        assert!(!answered, "a server in the minority answered");

        cluster.heal();
        cluster.wait_until_idle(&readers, Duration::from_secs(10));
        for reader in readers {
            assert_eq!(cluster.last_read(reader), Some(b"new".to_vec()));
        }
    });
}

/// Returns the other two nodes of a three-node group.
fn peers_of(node: u16) -> [u16; 2] {
    [1 + node % 3, 1 + (node + 1) % 3]
}

#[test]
fn isolated_leader_catches_up_after_healing() {
    scenario_on(10, kv_replicas(3), |cluster, _| {
        let old_leader = cluster.wait_for_leader(&[1, 2, 3]);
        let others = peers_of(old_leader);
        let isolated_client = cluster.add_client(&[old_leader]);
        let majority_client = cluster.add_client(&others);
        cluster.execute(majority_client, append("log", "[1]"));

        cluster.partition(&[&[old_leader], &others]);
        cluster.submit(isolated_client, append("log", "[2]"));
        cluster.wait_for_leader(&others);
        for n in 3..10 {
            cluster.execute(majority_client, append("log", format!("[{n}]")));
        }
        let is_busy = cluster.is_busy(isolated_client);
        assert!(is_busy, "a leader that is cut off answered");

        cluster.heal();
        cluster.wait_until_idle(&[isolated_client], Duration::from_secs(5));
        cluster.wait_until_caught_up(Duration::from_secs(5));
        for node in 1..=3 {
            let local = cluster.local_value(node, "log");
            assert!(count_tokens(local.as_ref()) == 9, "{local:?} at {node}");
        }
    });
}

#[test]
fn requests_at_isolated_replica_complete_after_healing() {
    scenario(10, |seed| {
        let mut cluster = KvCluster::reliable(3, seed);
        let leader = cluster.wait_for_leader(&[1, 2, 3]);
        let isolated = if seed % 2 == 0 { leader } else { peers_of(leader)[0] };
        let others = peers_of(isolated);
        let majority_client = cluster.add_client(&others);
        cluster.partition(&[&[isolated], &others]);

        let clients = cluster.add_clients(100, &[isolated]);
        for client in &clients {
            cluster.submit(*client, append("log", format!("[{client}]")));
        }
        cluster.execute(majority_client, put("other", "x"));
        cluster.get(majority_client, "other");
        cluster.run_for(Duration::from_secs(2));
        let blocked = clients.iter().filter(|c| cluster.is_busy(**c)).count();
        assert!(blocked == 100, "{} requests completed at the isolated replica", 100 - blocked);

        cluster.heal();
        cluster.wait_until_idle(&clients, Duration::from_secs(1));
        cluster.quiesce_and_verify();
    });
}

/// Message loss and a leader crash during a burst leave gaps before accepted slots. The apply order
/// invariant checks that no replica applies past a gap.
#[test]
fn new_leader_fills_log_gaps() {
    scenario(10, |seed| {
        let mut plan = reliable_plan(seed);
        plan.profile.loss = 100;
        plan.profile.delay.max = Duration::from_millis(3);
        let mut params = Params::new(3);
        params.group.max_in_flight_batches = 8;
        params.group.max_batch_commands = 1;
        let mut cluster = KvCluster::new(params, plan);
        let mut leader = cluster.wait_for_leader(&[1, 2, 3]);
        let mut clients = cluster.add_clients(10, &[1, 2, 3]);

        for round in 0..3 {
            for client in &clients {
                cluster.submit(*client, append("log", format!("[{round}.{client}]")));
            }

            // The seed selects the point of the burst at which the leader crashes.
            cluster.run_for(Duration::from_micros(1500 + 700 * (seed % 7)));
            cluster.crash(leader);
            let others = peers_of(leader);
            let next = cluster.wait_for_leader(&others);
            cluster.wait_until_idle(&clients, Duration::from_secs(20));

            cluster.restart(leader);
            leader = next;
            clients.truncate(8);
        }

        cluster.quiesce_and_verify();
    });
}

#[test]
fn full_restarts_neither_lose_nor_duplicate_appends() {
    scenario_on(10, kv_replicas(3), |cluster, seed| {
        let client = cluster.add_client(&[1, 2, 3]);
        for n in 1..=100 {
            cluster.execute(client, append("counter", format!("[{n}]")));
        }

        cluster.restart_all();
        cluster.execute(client, append("counter", "[101]"));
        let read = cluster.get(client, "counter");
        assert!(count_tokens(read.as_ref()) == 101, "{read:?}");

        // Cut the power again while 100 appends are in flight.
        let clients = cluster.add_clients(100, &[1, 2, 3]);
        for writer in &clients {
            cluster.submit(*writer, append("pending", format!("[p{writer}]")));
        }
        cluster.run_for(Duration::from_micros(1200 + 100 * (seed % 20)));
        cluster.restart_all();
        cluster.execute(client, append("counter", "[102]"));
        cluster.wait_until_idle(&clients, Duration::from_secs(20));

        let counter = cluster.get(client, "counter");
        let pending = cluster.get(client, "pending");
        assert_eq!((count_tokens(counter.as_ref()), count_tokens(pending.as_ref())), (102, 100));
    });
}

/// Partitions two of five replicas for one second. Clients that know all servers fail over quickly.
#[test]
fn short_partition_keeps_latency_bounded() {
    scenario_on(10, kv_replicas(5), |cluster, seed| {
        let mut rng = Rng::new(seed).fork(0x8510);
        let clients = cluster.add_clients(5, &[1, 2, 3, 4, 5]);

        let leader = cluster.wait_for_leader(&[1, 2, 3, 4, 5]);
        let mut followers: Vec<u16> = (1..=5).filter(|node| *node != leader).collect();
        let mut minority = vec![followers.remove(rng.below(4) as usize)];
        // With every third seed the leader stays in the majority.
        let second_node =
            if seed % 3 == 0 { followers.remove(rng.below(3) as usize) } else { leader };
        minority.push(second_node);
        let majority: Vec<u16> = (1..=5).filter(|node| !minority.contains(node)).collect();

        for (is_partitioned, seconds) in [(false, 5), (true, 1), (false, 5)] {
            if is_partitioned {
                cluster.partition(&[&minority, &majority]);
            } else {
                cluster.heal();
            }
            cluster.run_workload(&clients, Duration::from_secs(seconds), &mut |client, number| {
                own_key_action(&mut rng, client, number)
            });
        }

        cluster.wait_until_idle(&clients, Duration::from_secs(3));
        let waited = cluster.max_latency();
        assert!(waited < Duration::from_secs(3), "a client waited {waited:?}");
    });
}

/// Combines message loss, duplication and reordering with a new partition every second and frequent
/// log truncation. Each round ends with a power cut of all replicas.
#[test]
fn history_is_linearizable_under_combined_faults() {
    scenario(10, |seed| {
        let mut rng = Rng::new(seed).fork(0x8511);
        let mut plan = reliable_plan(seed);
        plan.profile.loss = 100;
        plan.profile.duplication = 200;
        // Even seeds delay a few messages by up to 2.2 s. Odd seeds delay many, but briefly.
        let (max_delay, stragglers) = if seed % 2 == 0 { (220, 30) } else { (5, 300) };
        plan.profile.delay.max = Duration::from_millis(max_delay);
        plan.profile.stragglers = stragglers;
        plan.profile.sync_latency.max = Duration::from_millis(5);
        // Use production timeouts, so that slow replies can still arrive.
        plan.profile.call_timeout = Duration::from_secs(1);

        let mut params = Params::new(7);
        params.workload.timeout = Duration::from_secs(1);
        params.workload.loss = 100;
        params.group.snapshot_bytes = 4000;
        params.group.trailing_slots = 10;
        let mut cluster = KvCluster::new(params, plan);
        let clients: Vec<usize> =
            (0..15).map(|n| cluster.add_client(&[1 + n % 7, 1 + (n + 3) % 7])).collect();

        for _ in 0..3 {
            let end = cluster.world.now().plus(Duration::from_secs(5));
            while cluster.world.now() < end {
                let nodes: Vec<NodeId> = (1..=7).map(NodeId).collect();
                cluster.inject(Fault::Partition(random_partition(&mut rng, &nodes)));
                let pause = rng.between(Duration::from_millis(1000), Duration::from_millis(1200));
                cluster.run_workload(&clients, pause, &mut |_, number| {
                    random_action(&mut rng, 10, number)
                });
            }

            cluster.run_for(Duration::from_millis(rng.below(50)));
            cluster.restart_all();
            cluster.heal();
            cluster.wait_until_idle(&clients, Duration::from_secs(60));
        }

        cluster.quiesce_and_verify();
    });
}
