//! Cross-group transactions: atomicity, isolation, fairness and cost.
//!
//! Group 0 is the shardmaster. Replica `r` of group `g` is node `10 * g + r`. The first argument of
//! a scenario is its number of seeds. Loss rates are per mille.

use std::time::Duration;

use layer_simulations::{
    Layer,
    scenarios::{NO_LOSS, scenario_on},
    shard::{
        script::{KEYS, ShardedCluster, keys, serving_groups},
        txn_script::{Value, append_op, put_op, txn_of},
    },
    sim_cluster::{put, scenario},
};
use protocol::{NodeId, Rng, Time};
use simulator::{Fault, assert_choice};
use txn2pc::{MiniTransaction, Op, internals::QUEUE_TIMEOUT, layer::Outcome};

use super::faults::poll_until;

/// Converts strings to values. An empty string stands for an absent key.
pub(crate) fn expected_values(texts: &[&str]) -> Vec<Value> {
    texts.iter().map(|text| (!text.is_empty()).then(|| (*text).to_owned())).collect()
}

#[test]
fn all_operations_work_within_and_across_groups() {
    scenario(4, |seed| {
        let mut cluster =
            ShardedCluster::with_joined_groups(Layer::Txn2pc, 1 + (seed % 2) as u32, seed, NO_LOSS);
        let client = cluster.add_txn_clients(1)[0];

        cluster
            .commit(client, &txn_of(&[("0", put_op("a")), ("1", put_op("b")), ("2", put_op("c"))]));
        assert_eq!(
            cluster.snapshot_read(client, &["0", "1", "2", "3"]),
            expected_values(&["a", "b", "c", ""])
        );

        cluster.commit(client, &txn_of(&[("1", append_op("+")), ("3", append_op("new"))]));
        cluster.swap(client, "0", "1");
        cluster.commit(client, &txn_of(&[("2", Op::Delete)]));
        cluster.swap(client, "2", "3");
        cluster.swap(client, "3", "4");
        cluster.swap(client, "2", "2");

        assert_eq!(
            cluster.commit(client, &txn_of(&[("4", put_op("x")), ("0", Op::Get), ("4", Op::Get)])),
            expected_values(&["b+", "x"])
        );
        assert_eq!(
            cluster.snapshot_read(client, &["0", "1", "2", "3", "4"]),
            expected_values(&["b+", "a", "new", "", "x"])
        );
        cluster.quiesce_and_verify();
    });
}

#[test]
fn transaction_across_partition_blocks_until_healing() {
    // An external client would reach both groups, so run the coordinators on replica nodes.
    scenario_on(4, serving_groups(Layer::Txn2pc, 2, NO_LOSS), |cluster, _| {
        let [client1, client2] =
            [11, 21].map(|node| cluster.world.system.add_client(Some(NodeId(node))));
        let key_in = |gid| KEYS.into_iter().find(|key| cluster.owner(key) == gid).expect("a key");
        let first = key_in(1);
        let second = key_in(2);
        cluster.commit(client1, &txn_of(&[(first, put_op("a")), (second, put_op("a"))]));
        cluster.commit(client2, &txn_of(&[(second, put_op("a"))]));

        let nodes = |from: &[u16]| from.iter().map(|node| NodeId(*node)).collect::<Vec<_>>();
        let groups = vec![nodes(&[1, 11, 12, 13]), nodes(&[2, 3, 21, 22, 23])];
        cluster.inject_link_fault(Fault::Partition(groups));
        let cross_group = cluster
            .submit_txn(client1, txn_of(&[(first, put_op("both")), (second, put_op("both"))]));
        cluster.run_for(Duration::from_secs(5));
        assert!(!cluster.has_outcome(cross_group), "the transaction finished during the partition");

        let single_group = cluster.submit_txn(client2, txn_of(&[(second, append_op("!"))]));
        cluster.wait_for_outcomes(&[single_group], Duration::from_secs(2));

        cluster.inject_link_fault(Fault::Heal);
        cluster.wait_for_outcomes(&[cross_group], Duration::from_secs(10));

        let values = cluster.snapshot_read(client2, &[first, second]);
        let is_consistent = match cluster.outcome(cross_group) {
            Some(Outcome::Committed(_)) => values[0] == Some("both".into()),
            _ => values[0] == Some("a".into()) && values[1] == Some("a!".into()),
        };
        assert!(is_consistent, "{:?}, but read {values:?}", cluster.outcome(cross_group));
    });
}

#[test]
fn snapshot_reads_never_see_partial_transactions() {
    scenario_on(4, serving_groups(Layer::Txn2pc, 3, NO_LOSS), |cluster, _| {
        let clients = cluster.add_txn_clients(8);
        let mut reads = 0;
        cluster.commit(clients[0], &txn_of(&KEYS.map(|key| (key, put_op("start")))));

        for round in 0..25 {
            let mut txn_ids = Vec::new();
            for (index, client) in clients.iter().enumerate() {
                let value = format!("{round}.{index}");
                txn_ids.push(match index % 2 {
                    0 => {
                        cluster.submit_txn(*client, txn_of(&KEYS.map(|key| (key, put_op(&value)))))
                    }
                    _ => cluster.submit_snapshot_read(*client, &KEYS),
                });
            }
            cluster.wait_for_outcomes(&txn_ids, Duration::from_secs(10));
            for txn in txn_ids {
                let Some(values) = cluster.values_read(txn) else { continue };
                let is_equal = values.iter().all(|value| *value == values[0]);
                assert!(is_equal, "read a partial transaction: {values:?}");
                reads += 1;
            }
        }

        assert!(reads > 0, "no read succeeded");
        assert_choice(reads > 50, "most reads succeed at their first attempt");
    });
}

/// Conflicting transactions wait in order of age, so none deadlocks or starves. Prepares go to all
/// groups in parallel, so the order in which keys are locked varies.
#[test]
fn contending_clients_all_commit_eventually() {
    scenario_on(4, serving_groups(Layer::Txn2pc, 3, NO_LOSS), |cluster, _| {
        let clients = cluster.add_txn_clients(10);
        let start = cluster.world.now();
        let mut pending: Vec<(usize, u64)> = Vec::new();
        let mut commits = std::collections::BTreeMap::new();

        while commits.len() < clients.len() {
            for client in &clients {
                if pending.iter().all(|(caller, _)| caller != client) {
                    let appends = [0, 1, 2, 3].map(|index| (KEYS[index], append_op(".")));
                    pending.push((*client, cluster.submit_txn(*client, txn_of(&appends))));
                }
            }
            cluster.run_for(Duration::from_millis(2));

            for (client, txn) in &pending {
                if let Some(Outcome::Committed(_)) = cluster.outcome(*txn) {
                    *commits.entry(*client).or_insert(0) += 1;
                }
            }
            pending.retain(|(_, txn)| !cluster.has_outcome(*txn));

            let waited = cluster.world.now().since(start);
            assert!(waited < Duration::from_secs(10), "{commits:?} after {waited:?}");
        }
    });
}

#[test]
fn retried_transaction_is_applied_once() {
    scenario_on(10, serving_groups(Layer::Txn2pc, 2, 200), |cluster, _| {
        let client = cluster.add_txn_clients(1)[0];
        let mut expected = [String::new(), String::new()];

        for round in 0..12 {
            let tail = format!("[{round}]");
            let txn = cluster
                .submit_txn(client, txn_of(&[("0", append_op(&tail)), ("1", append_op(&tail))]));

            match round % 4 {
                1 => {
                    let shard = cluster.map().shard_of(b"0");
                    let other_group = 3 - cluster.owner("0");
                    cluster.move_shard(shard.0, other_group);
                }
                2 => {
                    let leader = cluster.leader(1).unwrap_or(NodeId(11)).0;
                    cluster.crash(leader);
                    cluster.run_for(Duration::from_millis(5));
                    cluster.restart(leader);
                }
                _ => {}
            };

            cluster.wait_for_outcomes(&[txn], Duration::from_secs(10));
            if let Some(Outcome::Committed(_)) = cluster.outcome(txn) {
                for value in &mut expected {
                    value.push_str(&tail);
                }
            }
        }

        let committed = expected[0].matches('[').count();
        assert!(committed > 0, "no transaction was committed");
        assert_choice(committed >= 6, "half of the transactions commit despite the faults");
        let values = cluster.snapshot_read(client, &["0", "1"]);
        let is_consistent =
            values.iter().zip(&expected).all(|(a, b)| a.as_deref().unwrap_or("") == b);
        assert!(is_consistent, "{values:?} instead of {expected:?}");
    });
}

/// Returns the number of slots that each group has applied.
fn applied(cluster: &ShardedCluster) -> Vec<u64> {
    let view = cluster.world.view();
    let applied_by = |gid: u16| {
        let cores = view.cores().filter(move |(node, _)| node.0 / 10 == gid);
        cores.map(|(_, core)| core.applied().0).max().unwrap_or_default()
    };
    (1..=2).map(applied_by).collect()
}

/// A single-group transaction takes one log entry, and a cross-group transaction two per group. A
/// snapshot read (a read-only transaction without locks) takes none.
#[test]
fn transactions_use_minimal_log_entries() {
    scenario_on(2, serving_groups(Layer::Txn2pc, 2, NO_LOSS), |cluster, _| {
        let client = cluster.add_txn_clients(1)[0];
        let group1_keys: Vec<&str> =
            KEYS.into_iter().filter(|key| cluster.owner(key) == 1).take(2).collect();
        let group2_key = KEYS.into_iter().find(|key| cluster.owner(key) == 2).unwrap_or("1");
        cluster
            .commit(client, &txn_of(&[(group1_keys[0], put_op("a")), (group2_key, put_op("a"))]));
        cluster.run_for(Duration::from_millis(50));

        // Take the minimum of 20 runs to exclude background traffic.
        let min_messages = |cluster: &mut ShardedCluster, txn: &MiniTransaction| -> u64 {
            let mut min = u64::MAX;
            for _ in 0..20 {
                let before = cluster.world.messages;
                cluster.commit(client, txn);
                min = min.min(cluster.world.messages - before);
            }
            min
        };

        let one_key = min_messages(cluster, &txn_of(&[(group1_keys[0], put_op("a"))]));
        let two_keys = min_messages(
            cluster,
            &txn_of(&[(group1_keys[0], put_op("a")), (group1_keys[1], put_op("a"))]),
        );
        assert_choice(two_keys <= one_key, "a second key in the same group costs no message");

        let entries = |cluster: &mut ShardedCluster, txn| -> Vec<u64> {
            let before = applied(cluster);
            if let Some(txn) = txn {
                cluster.commit(client, &txn);
            } else {
                cluster.snapshot_read(client, &[group1_keys[0], group2_key]);
            }
            cluster.run_for(Duration::from_millis(50));
            applied(cluster).iter().zip(before).map(|(new, old)| new - old).collect()
        };

        let single = entries(
            cluster,
            Some(txn_of(&[(group1_keys[0], put_op("b")), (group1_keys[1], put_op("b"))])),
        );
        assert!(single == [1, 0], "one group: {single:?}");

        let read_only = entries(cluster, None);
        assert!(read_only == [0, 0], "snapshot read: {read_only:?}");

        let cross_group = entries(
            cluster,
            Some(txn_of(&[(group1_keys[0], put_op("c")), (group2_key, put_op("c"))])),
        );
        assert!(cross_group == [2, 2], "two groups: {cross_group:?}");
    });
}

/// A transaction or snapshot read that has no outcome yet.
struct PendingTxn<'a> {
    client: usize,
    id: u64,
    started_at: Time,
    /// The keys of a snapshot read; empty for a write.
    read_keys: Vec<&'a str>,
}

#[derive(Clone, Copy, PartialEq)]
enum Shards {
    Stay,
    Move,
}

/// Runs five clients on random keys, and checks atomicity and latency.
fn run_random_transactions(seed: u64, loss: u64, shards: Shards) {
    let mut cluster = ShardedCluster::with_joined_groups(Layer::Txn2pc, 3, seed, loss);
    let clients = cluster.add_txn_clients(5);
    let mut rng = Rng::new(seed);
    let all_keys = keys(100);
    let mut pending: Vec<PendingTxn<'_>> = Vec::new();
    let mut max_latency = Duration::ZERO;
    let start = cluster.world.now();
    let mut txns = Vec::new();
    let mut last_move = start;
    let duration = Duration::from_secs(if simulator::is_shallow() { 10 } else { 50 });

    while cluster.world.now().since(start) < duration {
        for client in &clients {
            if pending.iter().any(|txn| txn.client == *client) {
                continue;
            }
            let keys = [0; 3].map(|_| all_keys[rng.below(100) as usize].as_str());
            let started_at = cluster.world.now();
            let (id, read_keys) = if rng.chance(333) {
                (cluster.submit_snapshot_read(*client, &keys), keys.to_vec())
            } else {
                txns.push(cluster.submit_tagged(*client, &keys));
                (txns.last().map_or(0, |txn| txn.id), Vec::new())
            };
            pending.push(PendingTxn { client: *client, id, started_at, read_keys });
        }

        cluster.run_for(Duration::from_millis(20));
        let now = cluster.world.now();
        for PendingTxn { id, started_at, .. } in &pending {
            if now.since(*started_at) > Duration::from_secs(4) {
                panic!("transaction {id} timed out\n{}", cluster.world.report());
            }
        }
        for txn in pending.extract_if(.., |txn| cluster.has_outcome(txn.id)) {
            max_latency = max_latency.max(now.since(txn.started_at));
            // Each check covers thousands of transactions, so check only a sample of the reads.
            if let Some(values) = cluster.values_read(txn.id)
                && !txn.read_keys.is_empty()
                && rng.chance(100)
            {
                cluster.assert_atomic(&txn.read_keys, &values, &txns);
            }
        }

        if shards == Shards::Move && now.since(last_move) >= Duration::from_secs(4) {
            last_move = now;
            let to = 1 + rng.below(3) as u32;
            cluster.move_shard(rng.below(10) as u16, to);
        }
    }

    let pending: Vec<u64> = pending.into_iter().map(|txn| txn.id).collect();
    max_latency = max_latency.max(cluster.wait_for_outcomes(&pending, Duration::from_secs(4)));
    assert!(max_latency < Duration::from_secs(4), "a client waited {max_latency:?}");
    let committed = cluster.verify_tagged(clients[0], &txns);
    assert!(committed * 2 > txns.len(), "{committed} of {} are committed", txns.len());
    cluster.quiesce_and_verify();
}

#[test]
fn random_transactions_have_bounded_latency() {
    scenario(2, |seed| run_random_transactions(seed, 200 * (seed % 2), Shards::Stay));
}

#[test]
fn random_transactions_have_bounded_latency_during_migration() {
    scenario(2, |seed| run_random_transactions(seed, 200, Shards::Move));
}

/// Migration does not wait for prepared transactions to finish.
#[test]
fn prepared_transaction_migrates_with_its_shard() {
    let moved = simulator::seeds(10, |seed| {
        let mut cluster = ShardedCluster::with_joined_groups(Layer::Txn2pc, 3, seed, NO_LOSS);
        let clients = cluster.add_txn_clients(12);
        let mut max_latency = Duration::ZERO;
        let mut txns = Vec::new();

        for round in 0..4 {
            let mut txn_ids = Vec::new();
            for (index, client) in clients.iter().enumerate().skip(round) {
                // The client that will crash gets keys of its own.
                let suffix = if index == round { " alone" } else { "" };
                let [first, second] =
                    [index, index + 1].map(|index| format!("{}{suffix}", KEYS[index % 10]));
                txns.push(cluster.submit_tagged(*client, &[&first, &second]));
                txn_ids.extend(txns.last().map(|txn| txn.id));
            }

            // The client crashes after sending its prepares, just before the shards move. No other
            // transaction needs its keys, so they stay locked until a recovery manager resolves its
            // transaction after a timeout.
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

    let is_covered = simulator::has_few_seeds() || moved.iter().sum::<u64>() > 0;
    assert_choice(is_covered, "these seeds move a shard with a prepared transaction");
}

/// Conflicting transactions wait in order of age. Only those that would deadlock abort, so most
/// commit at the first attempt.
#[test]
fn conflicting_prepare_waits_instead_of_aborting() {
    scenario_on(10, serving_groups(Layer::Txn2pc, 2, NO_LOSS), |cluster, seed| {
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
        assert!(committed > 1, "only {committed} of 8 committed");
        assert_choice(committed >= 5, "five of eight conflicting transactions commit at once");
    });
}

/// A put has no timestamp of its own. Behind many clients it waits longer than [`QUEUE_TIMEOUT`], and
/// must not lose its place when it is retried.
#[test]
fn put_of_hot_key_ends_under_constant_transactions() {
    scenario_on(2, serving_groups(Layer::Txn2pc, 2, NO_LOSS), |cluster, seed| {
        let (count, min_wait) = [(8, Duration::ZERO), (800, QUEUE_TIMEOUT)][seed as usize % 2];
        let clients = cluster.add_txn_clients(count);
        let writer = cluster.add_clients(1)[0];
        let hot_keys = [1, 2]
            .map(|gid| KEYS.into_iter().find(|key| cluster.owner(key) == gid).expect("a key"));
        let txn = txn_of(&hot_keys.map(|key| (key, put_op("txn"))));
        let mut pending = vec![None; count];

        let mut run_transactions = |cluster: &mut ShardedCluster| {
            for (client, id) in clients.iter().zip(&mut pending) {
                if id.is_none_or(|id| cluster.has_outcome(id)) {
                    *id = Some(cluster.submit_txn(*client, txn.clone()));
                }
            }
            cluster.run_for(Duration::from_millis(2));
        };

        for _ in 0..50 {
            run_transactions(cluster);
        }

        cluster.submit(writer, put(hot_keys[0], "plain"));
        let start = cluster.world.now();
        let mut waited = Duration::ZERO;
        while cluster.is_busy(writer) {
            run_transactions(cluster);
            waited = cluster.world.now().since(start);
            assert!(waited < Duration::from_secs(3), "the put starves behind {count} clients");
        }
        assert_choice(waited > min_wait, "a put behind 800 clients has to be retried");
    });
}
