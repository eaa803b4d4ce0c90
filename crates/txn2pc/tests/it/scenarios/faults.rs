//! Transactions that are interrupted by the crash of their coordinator or of a participant.
//!
//! Group 0 is the shardmaster. Replica `r` of group `g` is node `10 * g + r`. The first argument of
//! a scenario is its number of seeds. Loss rates are per mille.

use std::time::Duration;

use history_checker::Invocation;
use layer_simulations::{
    Layer,
    scenarios::{NO_LOSS, scenario_on},
    shard::{
        node::Machine,
        script::{ShardedCluster, serving_groups},
        txn_script::{put_op, txn_of},
    },
    sim_cluster::{get, put, scenario},
};
use protocol::NodeId;
use simulator::Fault;
use txn2pc::{AbortReason, Op, layer::Outcome};

use super::basics::expected_values;

/// Returns the time from the start of a transaction to the fault: 0 to 2.4 ms, depending on `seed`.
fn fault_delay(seed: u64) -> Duration {
    Duration::from_micros(20 * (seed * 37 % 120))
}

/// Injects a fault `delay` after a transaction begins. Asserts that both groups and the client
/// agree on the outcome.
///
/// `inject_fault` receives the client, which is also the transaction's coordinator.
fn assert_atomic_after_fault(
    seed: u64,
    delay: Duration,
    inject_fault: impl FnOnce(&mut ShardedCluster, usize),
) {
    let mut cluster = ShardedCluster::with_joined_groups(Layer::Txn2pc, 2, seed, NO_LOSS);
    let client = cluster.add_txn_clients(1)[0];
    let reader = cluster.add_txn_clients(1)[0];
    cluster.commit(client, &txn_of(&[("0", put_op("a")), ("1", put_op("a"))]));
    cluster.commit(reader, &txn_of(&[("2", put_op("a"))]));

    let txn = cluster.submit_txn(client, txn_of(&[("0", put_op("b")), ("1", put_op("b"))]));
    // A submitted transaction begins when the simulation next polls its clients.
    cluster.wait_until(Duration::from_millis(20), "the transaction to begin", |cluster| {
        cluster.has_begun(txn)
    });
    cluster.run_for(delay);
    let early_outcome = cluster.outcome(txn);

    inject_fault(&mut cluster, client);

    let results = cluster.snapshot_read(reader, &["0", "1"]);
    assert!(results[0] == results[1], "the transaction was partially applied: {results:?}");
    let outcome = cluster.outcome(txn).or(early_outcome);
    let is_applied = results[0] == Some("b".into());
    let is_consistent = match outcome {
        Some(Outcome::Committed(_)) => is_applied,
        Some(Outcome::Aborted(_)) => !is_applied,
        _ => true,
    };
    assert!(is_consistent, "the outcome was {outcome:?}, but a read returned {results:?}");
    cluster.quiesce_and_verify();
}

#[test]
fn commit_is_atomic_when_coordinator_crashes() {
    scenario(24, |seed| {
        assert_atomic_after_fault(seed, fault_delay(seed), |cluster, client| {
            // The seed selects which in-flight requests are lost: none, some or all.
            cluster.world.system.kill_client(client, |index| (seed >> (index % 2)) & 1 == 1);
            if seed % 3 == 0 {
                // All nodes lose power too, and must recover their votes from disk.
                cluster.inject(Fault::CrashAll);
                cluster.run_for(Duration::from_millis(1));
                for gid in 0..=2 {
                    cluster.start_group(gid);
                }
            }
        });
    });
}

#[test]
fn commit_is_atomic_when_participant_leader_crashes() {
    scenario(24, |seed| {
        assert_atomic_after_fault(seed, fault_delay(seed), |cluster, _| {
            let gid = 1 + (seed % 2) as u32;
            let leader = cluster.leader(gid).unwrap_or(NodeId(11)).0;
            cluster.crash(leader);
            cluster.run_for(Duration::from_millis(1 + seed % 5));
            cluster.restart(leader);
        });
    });
}

/// Waits for `condition` in steps so short that the messages just sent are still in flight.
pub fn poll_until(cluster: &mut ShardedCluster, condition: impl Fn(&ShardedCluster) -> bool) {
    for _ in 0..100_000 {
        if condition(cluster) {
            return;
        }
        cluster.run_for(Duration::from_micros(20));
    }
    panic!("timed out waiting for the condition")
}

#[test]
fn reads_resolve_transaction_of_crashed_coordinator() {
    let aborted = simulator::seeds(10, |seed| {
        let mut cluster = ShardedCluster::with_joined_groups(Layer::Txn2pc, 2, seed, NO_LOSS);
        let client = cluster.add_txn_clients(1)[0];
        let readers = cluster.add_clients(2);
        cluster.commit(client, &txn_of(&[("0", put_op("a")), ("1", put_op("a"))]));

        let txn = cluster.submit_txn(client, txn_of(&[("0", put_op("b")), ("1", put_op("b"))]));
        let is_decided = seed % 2 == 0;
        if is_decided {
            poll_until(&mut cluster, |cluster| cluster.has_outcome(txn));
        } else {
            poll_until(&mut cluster, |cluster| cluster.has_begun(txn));
        }

        // Kill the coordinator and drop its decisions, or one of its prepares.
        let lost = cluster
            .world
            .system
            .kill_client(client, |index| is_decided || index as u64 == seed / 2 % 2);
        assert!(lost > 0, "no request was in flight");

        let start = cluster.world.now();
        let reads = vec![(readers[0], get("0")), (readers[1], get("1"))];
        let results = cluster.execute_all(reads);
        let elapsed = cluster.world.now().since(start).as_millis();
        let values: Vec<_> = results.iter().map(|operation| operation.outcome.clone()).collect();
        assert!(values[0] == values[1], "{values:?}");
        let expected = if is_decided { b"b".to_vec() } else { b"a".to_vec() };
        let expected =
            history_checker::Completion::Ok(history_checker::ReturnValue::Value(Some(expected)));
        assert!(!is_decided || values[0] == expected, "committed, but read {values:?}");
        assert!(elapsed < 2000, "the keys stayed locked for {elapsed} ms");

        cluster.execute_per_key(&readers, &["0".into(), "1".into()], |key| put(key, "c"));
        // The code probe is hit only when all participants have confirmed the resolver's decision,
        // which can be after the reads return.
        let resolved = cluster.quiesce_and_verify().count("transaction resolved by recovery");
        // If the coordinator died before deciding, the reads may arrive before any prepare and need
        // no recovery.
        assert!(!is_decided || resolved > 0, "no recovery manager resolved the transaction");
        values[0] == expected && !is_decided
    });

    let is_covered =
        simulator::has_few_seeds() || aborted.contains(&true) && aborted.contains(&false);
    simulator::assert_choice(is_covered, "these seeds reach both a commit and an abort");
}

/// A restarted group restores the locks of prepared transactions before it admits new requests.
#[test]
fn prepared_transaction_keeps_locks_across_restart() {
    scenario_on(10, serving_groups(Layer::Txn2pc, 2, NO_LOSS), |cluster, _| {
        let client = cluster.add_txn_clients(1)[0];
        let writer = cluster.add_clients(1)[0];
        cluster.commit(client, &txn_of(&[("0", put_op("a")), ("1", put_op("a"))]));

        let txn = cluster.submit_txn(client, txn_of(&[("0", put_op("b")), ("1", put_op("b"))]));
        cluster
            .wait_until(Duration::from_secs(1), "the outcome", |cluster| cluster.has_outcome(txn));
        cluster.world.system.kill_client(client, |_| false);

        let prepared = |cluster: &ShardedCluster| {
            let view = cluster.world.view();
            let groups =
                view.cores().filter_map(|(_, core)| core.machine::<Machine>()?.participant());
            groups.map(|group| group.prepared().len()).sum::<usize>()
        };

        let before = prepared(cluster);
        cluster.inject(Fault::CrashAll);
        cluster.run_for(Duration::from_millis(2));
        for gid in 0..=2 {
            cluster.start_group(gid);
        }

        // This append is sent before a leader is elected, and must not apply to the old value.
        cluster.submit(writer, Invocation::Append { key: b"0".to_vec(), value: b"!".to_vec() });
        cluster.wait_until_idle(&[writer], Duration::from_secs(10));
        simulator::assert_choice(before > 0, "the transaction is still prepared at the power cut");
        let reader = cluster.add_txn_clients(1)[0];
        assert_eq!(cluster.snapshot_read(reader, &["0", "1"]), expected_values(&["b!", "b"]));
    });
}

#[test]
fn failed_condition_aborts_all_participants() {
    scenario_on(2, serving_groups(Layer::Txn2pc, 2, NO_LOSS), |cluster, _| {
        let client = cluster.add_txn_clients(1)[0];
        cluster.commit(client, &txn_of(&[("0", put_op("a")), ("1", put_op("7"))]));
        let add = Op::Add { delta: 1, min: 0, max: 7 };
        let outcome = cluster.execute_txn(client, &txn_of(&[("0", put_op("b")), ("1", add)]));
        let refused = matches!(&outcome, Outcome::Aborted(AbortReason::OutOfBounds(_)));
        assert!(refused, "{outcome:?}");
        assert_eq!(cluster.snapshot_read(client, &["0", "1"]), expected_values(&["a", "7"]));
    });
}
