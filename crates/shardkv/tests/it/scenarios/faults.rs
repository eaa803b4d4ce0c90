//! The availability of the sharded store while groups or replicas are stopped, and its disk usage
//! and throughput.
//!
//! Group 0 is the shardmaster. Replica `r` of group `g` is node `10 * g + r`. The first argument of
//! a scenario is its number of seeds. Loss rates are per mille.

use std::time::Duration;

use history_checker::{Completion, Invocation, Operation};
use layer_simulations::{
    scenarios::{NO_LOSS, scenario_on},
    shard::{
        Params,
        script::{KEYS, ShardedCluster, compacting_groups, keys, unjoined_groups},
    },
    sim_cluster::{append, get, put, scenario},
};
use net::limits::LARGE_FRAME;
use protocol::{NodeId, Rng, codec};
use simulator::reliable_plan;

#[test]
fn replicas_that_missed_configurations_catch_up() {
    scenario_on(10, unjoined_groups(3, NO_LOSS), |cluster, _| {
        cluster.join(&[1]);
        let clients = cluster.add_clients(10);
        let keys = keys(20);
        cluster.execute_per_key(&clients, &keys, |key| put(key, key));

        let mut suffix = String::new();
        for replica in 1..=3_u16 {
            for gid in 1..=3 {
                cluster.crash(10 * gid + replica);
            }

            for step in ["+2", "+3", "-1", "+1", "-2", "-3"] {
                let gid = step[1..].parse().unwrap_or_default();
                if step.starts_with('+') {
                    cluster.join(&[gid])
                } else {
                    cluster.leave(&[gid])
                };
                cluster.assert_values(&clients, &keys, |key| format!("{key}{suffix}"));
                cluster.execute_per_key(&clients, &keys, |key| append(key, step));
                suffix.push_str(step);
            }

            for gid in 1..=3 {
                cluster.restart(10 * gid + replica);
            }
        }

        cluster.assert_values(&clients, &keys, |key| format!("{key}{suffix}"));
    });
}

#[test]
fn retry_of_an_applied_large_write_is_not_logged() {
    const WRITES: usize = 30;
    scenario(3, |seed| {
        let mut params = Params::new(1, 3, 10);
        params.workload.loss = 300;
        params.workload.timeout = Duration::from_millis(200);
        // The replicas lose no messages among themselves, so they apply a write before its retry.
        let mut cluster = ShardedCluster::new(params, reliable_plan(seed));
        cluster.join(&[1]);
        cluster.wait_until_installed();
        let client = cluster.add_clients(1)[0];
        for _ in 0..WRITES {
            cluster.execute(client, put("k", vec![0; LARGE_FRAME]));
        }
        let large = cluster.applied_commands(1).filter(|command| command.len() > LARGE_FRAME);
        assert_eq!(large.count(), WRITES);
    });
}

#[test]
fn migration_survives_restart_of_all_groups() {
    scenario_on(10, compacting_groups(3, 3000, 0), |cluster, _| {
        cluster.join(&[1]);
        let clients = cluster.add_clients(10);
        let keys = keys(20);
        cluster.execute_per_key(&clients, &keys, |key| put(key, key));

        let mut suffix = String::new();
        for round in 0..6_u32 {
            // Rotate all shards through all groups.
            let joining = (round + 1) % 3 + 1;
            let leaving = round % 3 + 1;
            cluster.join(&[joining]);
            for client in &clients {
                cluster.submit(*client, append(&keys[*client], "~"));
            }

            for gid in 0..=3 {
                cluster.stop_group(gid);
                cluster.run_for(Duration::from_millis(20));
            }
            for gid in 0..=3 {
                cluster.start_group(gid);
            }
            cluster.wait_until_idle(&clients, Duration::from_secs(30));

            cluster.leave(&[leaving]);
            suffix.push('~');
            for key in &keys[10..] {
                let client = clients[0];
                cluster.execute_all(vec![(client, append(key, "~"))]);
            }
            cluster.assert_values(&clients, &keys, |key| format!("{key}{suffix}"));
        }
    });
}

/// The bytes that one replica keeps on its disk.
#[derive(Debug)]
struct DiskUsage {
    log: u64,
    snapshot: u64,
}

/// Returns the disk usage of each replica of groups 1 to 3.
fn disk_usage(cluster: &ShardedCluster) -> Vec<(NodeId, DiskUsage)> {
    let view = cluster.world.view();
    let nodes = (1..=3).flat_map(|gid| (1..=3).map(move |node| NodeId(10 * gid + node)));
    let bytes = |record: &paxosrsm::paxos::core::NodeRecord| {
        // Each record is stored with a version byte.
        1 + codec::encode(record, paxosrsm::paxos::core::MAX_RECORD)
            .expect("within its limit")
            .len()
    };
    let of_node = |node: NodeId| {
        let log: usize = view.durable(node).iter().map(|(_, record)| bytes(record)).sum();
        (node, DiskUsage { log: log as u64, snapshot: cluster.world.system.snapshot_bytes(node) })
    };
    nodes.map(of_node).collect()
}

fn total_bytes(usage: &[(NodeId, DiskUsage)]) -> u64 {
    usage.iter().map(|(_, disk)| disk.log + disk.snapshot).sum()
}

#[test]
fn migrated_shards_are_deleted_from_disk() {
    scenario_on(10, compacting_groups(3, 500, 0), |cluster, _| {
        cluster.join(&[1]);
        let clients = cluster.add_clients(1);
        let keys = keys(30);
        let value = |key: &str| format!("{key:x<1000}");
        cluster.execute_per_key(&clients, &keys, |key| put(key, value(key)));
        cluster.run_for(Duration::from_secs(5));
        let one_group = total_bytes(&disk_usage(cluster));

        for round in 0..6_u32 {
            // All shards move to the next group, for two full rotations.
            let joining = (round + 1) % 3 + 1;
            let leaving = round % 3 + 1;
            cluster.join(&[joining]);
            cluster.drain(&[leaving]);
            cluster.assert_values(&clients, &keys, value);
            if round == 0 {
                cluster.run_for(Duration::from_secs(5));
                let two_groups = total_bytes(&disk_usage(cluster));
                assert!(
                    two_groups <= one_group + 10_000,
                    "{one_group} bytes before the migration, but {two_groups} after it"
                );
            }
        }

        // Deletion is asynchronous and must survive a power cut of all nodes.
        for gid in 0..=3 {
            cluster.stop_group(gid);
            cluster.start_group(gid);
        }
        cluster.run_for(Duration::from_secs(5));
        cluster.assert_values(&clients, &keys, value);
        cluster.run_for(Duration::from_secs(5));
        let usage = disk_usage(cluster);
        let bytes = total_bytes(&usage);
        // Allow 30% more than three replicas of 30 values of 1000 bytes.
        assert!(bytes <= 117_000, "{bytes} bytes are kept: {usage:?}");
    });
}

/// Stops one of three groups, then adds two more. All shards that the stopped group did not own
/// must be served, whether they move or not.
fn reconfigure_with_stopped_group(seed: u64) {
    let mut cluster = ShardedCluster::with_groups(5, 3, seed, NO_LOSS);
    cluster.join(&[1, 2, 3]);
    cluster.wait_until_installed();
    let clients = cluster.populate(10);
    let before = KEYS.map(|key| cluster.owner(key));

    cluster.stop_group(1);
    cluster.join(&[4, 5]);
    let mut served = Vec::new();
    let mut waiting = Vec::new();
    for ((client, key), old_owner) in clients.iter().zip(KEYS).zip(before) {
        cluster.submit(*client, append(key, "+"));
        if old_owner == 1 { waiting.push(*client) } else { served.push(*client) }
    }
    let moved =
        served.iter().filter(|index| cluster.owner(KEYS[**index]) != before[**index]).count();
    assert!((1..served.len()).contains(&moved) && !waiting.is_empty(), "{before:?}");

    cluster.wait_until_idle(&served, Duration::from_secs(5));
    cluster.run_for(Duration::from_secs(2));
    for client in waiting {
        assert!(cluster.is_busy(client), "client {client} was served without its shard");
    }
    cluster.quiesce_and_verify();
}

#[test]
fn shards_independent_of_stopped_group_are_served() {
    scenario(10, reconfigure_with_stopped_group);
}

#[test]
fn dead_new_group_blocks_neither_keys_nor_configurations() {
    scenario_on(5, unjoined_groups(3, NO_LOSS), |cluster, _| {
        cluster.join(&[1]);
        let clients = cluster.populate(10);
        cluster.stop_group(2);
        for gid in [2, 3] {
            cluster.join(&[gid]);
            let new_clients = cluster.add_clients(10);
            cluster.execute_per_key(&new_clients, &keys(10), |key| append(key, gid.to_string()));
        }
        cluster.leave(&[1]);
        cluster.drain(&[2]);
        cluster.stop_group(1);
        cluster.assert_values(&clients, &keys(10), |key| format!("{key}23"));
    });
}

#[test]
fn unmoved_shards_are_served_during_migration() {
    scenario_on(2, unjoined_groups(3, NO_LOSS), |cluster, _| {
        cluster.join(&[1, 2]);
        cluster.wait_until_installed();
        let clients = cluster.populate(10);

        let before = cluster.map();
        let start = cluster.world.now();
        let mut answered = 0_u64;
        let mut max_latency = Duration::ZERO;
        let mut has_joined = false;
        let mut unmoved = KEYS.map(|_| true);
        while cluster.world.now().since(start) < Duration::from_secs(4) {
            if cluster.is_installed() {
                if has_joined {
                    cluster.leave(&[3])
                } else {
                    cluster.join(&[3])
                };
                has_joined = !has_joined;
                let current = cluster.map();
                for (unmoved, key) in unmoved.iter_mut().zip(KEYS) {
                    let shard = current.scheme.shard(key.as_bytes(), 10);
                    *unmoved &= current.owner(shard) == before.owner(shard);
                }
            }
            for (client, key) in clients.iter().zip(KEYS) {
                if !cluster.is_busy(*client) {
                    cluster.submit(*client, get(key));
                }
            }
            cluster.run_for(Duration::from_millis(5));
        }

        cluster.wait_until_idle(&clients, Duration::from_secs(5));
        for operation in cluster.history() {
            let Invocation::Get { key } = &operation.action else { continue };
            let index = KEYS.iter().position(|other| other.as_bytes() == key.as_slice());
            let is_measured =
                index.is_some_and(|index| unmoved[index]) && operation.call_time >= start.0;
            let latency =
                operation.return_time.unwrap_or(u64::MAX).saturating_sub(operation.call_time);
            max_latency =
                max_latency.max(Duration::from_nanos(if is_measured { latency } else { 0 }));
            answered += u64::from(is_measured && matches!(operation.outcome, Completion::Ok(_)));
        }
        simulator::assert_choice(answered >= 2000, "2,000 gets go to shards that no change moves");
        assert!(max_latency < Duration::from_millis(200), "a get took {max_latency:?}");
    });
}

#[test]
fn running_groups_serve_while_others_are_stopped() {
    scenario_on(10, unjoined_groups(5, NO_LOSS), |cluster, seed| {
        cluster.join(&[1, 2, 3, 4, 5]);
        cluster.wait_until_installed();
        let clients = cluster.populate(10);

        let stopped = [1 + (seed % 5) as u32, 1 + ((seed + 2) % 5) as u32];
        for gid in &stopped {
            cluster.stop_group(*gid);
        }
        let mut alive = Vec::new();
        for (client, key) in clients.iter().zip(KEYS) {
            cluster.submit(*client, get(key));
            if !stopped.contains(&cluster.owner(key)) {
                alive.push(*client);
            }
        }
        cluster.wait_until_idle(&alive, Duration::from_secs(2));

        for gid in 0..=5 {
            cluster.stop_group(gid);
        }
        for gid in 0..=5 {
            cluster.start_group(gid);
        }
        cluster.wait_until_idle(&clients, Duration::from_secs(10));
        cluster.assert_values(&clients, &keys(10), str::to_owned);
    });
}

/// Returns the number of operations completed in two seconds, with four clients per group.
fn throughput(seed: u64, groups: u32) -> u64 {
    let mut cluster = ShardedCluster::with_groups(groups, 3, seed, NO_LOSS);
    cluster.join(&(1..=groups).collect::<Vec<_>>());
    cluster.wait_until_installed();
    let before = cluster.map();
    let clients = cluster.add_clients(4 * groups as usize);

    let start = cluster.world.now();
    while cluster.world.now().since(start) < Duration::from_secs(2) {
        for client in &clients {
            if !cluster.is_busy(*client) {
                // Each client writes to one group only.
                let gid = protocol::Gid(1 + *client as u32 % groups);
                let shard = before.shards_of(gid).next().map_or(0, |shard| shard.0);
                // A key's shard is its first byte modulo 10. '0' is 48, so key "2" is in shard 0.
                let key = KEYS[usize::from(shard + 2) % 10];
                cluster.submit(*client, put(key, format!("{client}")));
            }
        }
        cluster.run_for(Duration::from_millis(1));
    }

    cluster.wait_until_idle(&clients, Duration::from_secs(5));
    for client in &clients {
        cluster.submit(*client, get(KEYS[client % 10]));
    }
    cluster.wait_until_idle(&clients, Duration::from_secs(5));

    let history = cluster.history();
    for gid in before.groups.keys() {
        let is_owned = |operation: &&Operation| match &operation.action {
            Invocation::Put { key, .. } => before.owner(before.shard_of(key)) == *gid,
            _ => false,
        };
        let owned = history.iter().filter(is_owned).count();
        let total = history.len();
        assert!(
            owned * 2 * groups as usize > total,
            "{gid} served only {owned} of {total} operations"
        );
    }

    let acknowledged = history.len() as u64;
    cluster.quiesce_and_verify();
    acknowledged
}

#[test]
fn throughput_scales_with_group_count() {
    let seeds = if simulator::is_shallow() { 1 } else { 4 };
    scenario(seeds, |seed| {
        let one_group = throughput(seed, 1);
        let three_groups = throughput(seed, 3);
        let percent = 100 * three_groups / one_group.max(1);
        assert!(percent >= 220, "{one_group} operations with one group, {three_groups} with three");
    });
}

#[test]
fn disk_usage_is_bounded_under_constant_migration() {
    scenario_on(1, compacting_groups(3, 20_000, 0), |cluster, seed| {
        cluster.join(&[1, 2, 3]);
        let clients = cluster.add_clients(10);
        let keys = keys(30);
        let mut rng = Rng::new(seed);
        let mut samples = Vec::new();
        let seconds = if simulator::is_shallow() { 200 } else { 600 };
        for second in 0..seconds {
            cluster.move_shard(rng.below(10) as u16, 1 + rng.below(3) as u32);
            cluster
                .execute_per_key(&clients, &keys[..10], |key| put(key, format!("{second:0100}")));
            cluster.run_for(Duration::from_millis(900));
            samples.push(total_bytes(&disk_usage(cluster)));
        }
        cluster.assert_values(&clients, &keys[..10], |_| format!("{:0100}", seconds - 1));

        // The first tenth of the run fills the logs, so it is left out.
        let window = seconds * 4 / 10;
        let average = |samples: &[u64]| samples.iter().sum::<u64>() / window as u64;
        let early = average(&samples[seconds / 10..][..window]);
        let late = average(&samples[seconds - window..]);
        assert!(late <= early * 11 / 10, "{early} bytes on average, later {late}");
        // A log is half full on average, and by chance all may be full at once.
        let peak = samples.into_iter().max().unwrap();
        assert!(peak <= 2 * early, "{early} bytes on average, and {peak} at most");
    });
}
