//! Many transactions at once, each with a mark of its own, and at the end
//! every mark is where its client was told that it is.

use std::time::Duration;

use protocol::{Rng, Time};

use super::{scenario_on, txn_store, txns_faults::poll_until};
use crate::{
    shard::script::{KEYS, ShardedCluster, keys},
    sim_cluster::scenario,
};

/// Runs five clients on random keys for 50 seconds, and checks atomicity and latency.
fn run_random_transactions(seed: u64, loss: u64, has_moves: bool) {
    let mut cluster = ShardedCluster::with_joined_groups(3, seed, loss);
    let (clients, mut rng, all_keys) = (cluster.add_txn_clients(5), Rng::new(seed), keys(100));
    let (mut pending, mut max_latency) =
        (Vec::<(usize, u64, Time, Vec<&str>)>::new(), Duration::ZERO);
    let (start, mut txns) = (cluster.world.now(), Vec::new());
    let mut last_move = start;
    while cluster.world.now().since(start) < Duration::from_secs(50) {
        for client in &clients {
            if pending.iter().any(|(owner, ..)| owner == client) {
                continue;
            }
            let keys = [0; 3].map(|_| all_keys[rng.below(100) as usize].as_str());
            let now = cluster.world.now();
            if rng.chance(333) {
                pending.push((
                    *client,
                    cluster.submit_snapshot_read(*client, &keys),
                    now,
                    keys.to_vec(),
                ));
            } else {
                txns.push(cluster.submit_tagged(*client, &keys));
                pending.push((*client, txns.last().map_or(0, |txn| txn.id), now, Vec::new()));
            }
        }
        cluster.run_for(Duration::from_millis(20));
        let now = cluster.world.now();
        for (_, id, since, _) in &pending {
            if now.since(*since) > Duration::from_secs(4) {
                panic!("transaction {id} timed out\n{}", cluster.world.report());
            }
        }
        for (_, id, since, keys) in pending.extract_if(.., |(_, id, ..)| cluster.has_outcome(*id)) {
            max_latency = max_latency.max(now.since(since));
            // Each check covers thousands of transactions, so check only a sample of the reads.
            let values = cluster.values_read(id).filter(|_| !keys.is_empty() && rng.chance(100));
            if let Some(values) = values {
                cluster.assert_atomic(&keys, &values, &txns);
            }
        }
        if has_moves && now.since(last_move) >= Duration::from_secs(4) {
            last_move = now;
            let to = 1 + rng.below(3) as u32;
            cluster.move_shard(rng.below(10) as u16, to);
        }
    }
    let pending: Vec<u64> = pending.into_iter().map(|(_, id, ..)| id).collect();
    max_latency = max_latency.max(cluster.wait_for_outcomes(&pending, Duration::from_secs(4)));
    assert!(max_latency < Duration::from_secs(4), "somebody waited {max_latency:?}");
    let committed = cluster.verify_tagged(clients[0], &txns);
    assert!(committed * 2 > txns.len(), "{committed} of {} are committed", txns.len());
    cluster.quiesce_and_verify();
}

#[test]
fn random_transactions_have_bounded_latency() {
    scenario(2, |seed| run_random_transactions(seed, 200 * (seed % 2), false));
}

#[test]
fn random_transactions_have_bounded_latency_during_migration() {
    scenario(2, |seed| run_random_transactions(seed, 200, true));
}

/// Migration does not wait for prepared transactions to finish.
#[test]
fn prepared_transaction_migrates_with_its_shard() {
    let moved = sim::seeds(10, |seed| {
        let mut cluster = ShardedCluster::with_joined_groups(3, seed, 0);
        let clients = cluster.add_txn_clients(12);
        let (mut max_latency, mut txns) = (Duration::ZERO, Vec::new());
        for round in 0..4 {
            let mut txn_ids = Vec::new();
            for (index, client) in clients.iter().enumerate().skip(round) {
                let suffix = if index == round { " alone" } else { "" };
                let [first, second] =
                    [index, index + 1].map(|index| format!("{}{suffix}", KEYS[index % 10]));
                txns.push(cluster.submit_tagged(*client, &[&first, &second]));
                txn_ids.extend(txns.last().map(|txn| txn.id));
            }
            // A client crashes after its prepares, just before the shards move. No other
            // transaction needs its keys, so they stay locked until the recovery manager's timeout.
            poll_until(&mut cluster, |cluster| cluster.has_begun(txn_ids[0]));
            cluster.run_for(Duration::from_micros(300 + 50 * (seed * 7 % 20)));
            cluster.world.system.kill_client(clients[round], |_| true);
            let start = cluster.world.now();
            for shard in 0..10 {
                cluster.move_shard(shard, 1 + (u32::from(shard) + round as u32) % 3);
            }
            cluster.wait_until_installed();
            max_latency = max_latency.max(cluster.world.now().since(start));
            cluster.wait_for_outcomes(&txn_ids[1..], Duration::from_secs(10));
        }
        assert!(max_latency < Duration::from_secs(2), "the moves took {max_latency:?}");
        cluster.verify_tagged(clients[11], &txns);
        cluster.quiesce_and_verify().count("prepared transaction moved")
    });
    let is_covered = sim::is_replay() || moved.iter().sum::<u64>() > 0;
    assert!(is_covered, "no shard migrated with a prepared transaction");
}

/// Conflicting transactions wait in order of age. Only those that would deadlock abort, so most
/// commit at the first attempt.
#[test]
fn conflicting_prepare_waits_instead_of_aborting() {
    scenario_on(10, txn_store(2, 0), |cluster, seed| {
        let clients = cluster.add_txn_clients(8);
        let key_in =
            |cluster: &ShardedCluster, gid| KEYS.into_iter().find(|key| cluster.owner(key) == gid);
        let hot_keys = [1, 2].map(|gid| key_in(cluster, gid).unwrap_or("0"));
        let mut txns = Vec::new();
        for client in &clients {
            txns.push(cluster.submit_tagged(*client, &hot_keys));
            cluster.run_for(Duration::from_micros(100 * (seed % 4)));
        }
        let txn_ids: Vec<u64> = txns.iter().map(|txn| txn.id).collect();
        cluster.wait_for_outcomes(&txn_ids, Duration::from_secs(2));
        let committed = cluster.verify_tagged(clients[0], &txns);
        assert!(committed >= 5, "only {committed} of 8 committed");
    });
}
