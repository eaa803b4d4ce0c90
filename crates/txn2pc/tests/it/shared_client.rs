//! Fairness among the many tasks of one client, and towards other clients. The keys `x` and `k` are
//! in different groups.
//!
//! The tests run in virtual time, because the wait in a long queue would otherwise depend on the machine.

use std::time::Duration;

use futures_util::{FutureExt, future::join_all};
use layer_suites::{Parts, TestCluster};
use simulator::b;
use tokio::sync::Notify;
use txn2pc::{Op, StartTimestamp, Version, internals::wall_clock};

use crate::{
    end_to_end::{start_cluster_on, wait_until},
    fixture::on_each_key,
};

async fn start_cluster() -> TestCluster {
    start_cluster_on(Parts::default().without_threads()).await
}

#[virtual_time::test]
async fn many_tasks_on_one_key_all_commit() {
    let mut cluster = start_cluster().await;
    let client = cluster.txn_client(1);
    let extend = |_| {
        client.run(|txn| async move {
            let length = txn.get_for_update("x").await?.unwrap_or_default().len();
            txn.put("x", vec![0; length + 1]);
            Ok(length)
        })
    };
    let results = join_all((0..128).map(extend)).await;
    let mut lengths: Vec<_> = results.into_iter().map(|result| result.expect("a commit")).collect();
    lengths.sort_unstable();
    assert_eq!(lengths, (0..128).collect::<Vec<_>>());
    cluster.stop_all().await;
}

#[virtual_time::test]
async fn commit_overtakes_requests_that_wait_for_it() {
    let mut cluster = start_cluster().await;
    let client = cluster.txn_client(1);
    let holder = client.begin();
    holder.get_for_update("x").await.expect("the lock");
    // These reads are polled only once, so they keep all `shardkv::Limits::DEFAULT.max_waiting_calls` permits.
    let others: Vec<_> =
        (0..2 * shardkv::Limits::DEFAULT.max_waiting_calls).map(|_| client.begin()).collect();
    let mut waiting: Vec<_> = others.iter().map(|txn| txn.get_for_update("x").boxed()).collect();
    for read in &mut waiting {
        assert!(tokio::task::unconstrained(read).now_or_never().is_none());
    }
    holder.get("x/other").await.expect("a read");
    holder.put("x", "first");
    holder.commit().await.expect("a commit");
    cluster.stop_all().await;
}

#[virtual_time::test]
async fn open_transaction_does_not_stop_others() {
    const BATCH: usize = 64;
    let mut cluster = start_cluster().await;
    let client = cluster.txn_client(1);
    let open = client.begin();
    open.get_for_update("k").await.expect("the lock");
    for _ in 0..=shardkv::Limits::DEFAULT.max_responses / BATCH {
        let appends = (0..BATCH).map(|_| client.txn(on_each_key(&["x"], Op::Append(b(".")))));
        assert_eq!(join_all(appends).await.into_iter().find_map(Result::err), None);
    }
    assert_eq!(
        open.get("x").await.expect("a read").expect("a value").len(),
        shardkv::Limits::DEFAULT.max_responses + BATCH
    );
    open.put("k", "late");
    open.commit().await.expect("the open transaction keeps its id");
    cluster.stop_all().await;
}

#[virtual_time::test]
async fn slow_client_takes_the_time_of_the_leader() {
    const HOUR_MICROS: u64 = 3_600_000_000;
    let mut cluster = start_cluster().await;
    for is_locking in [false, true] {
        let mut client = cluster.txn_client(1);
        client.clock = Some(|| StartTimestamp(wall_clock().0 - HOUR_MICROS));

        // A new leader accepts any timestamp until it has read its clock, hence the repetition.
        let is_corrected = async || {
            let txn = client.begin();
            if is_locking {
                tokio::try_join!(txn.get_for_update("x"), txn.get_for_update("k")).expect("locks");
            }
            let before = txn.get("x").await.expect("a read").unwrap_or_default().len();
            for key in ["x", "k"] {
                txn.append(key, ".");
            }
            txn.commit().await.expect("the caller does not see the refusal");
            for read in client.get_many(vec![b("x"), b("k")]).await.expect("both") {
                assert_eq!(read.value.expect("a value").len(), before + 1);
            }
            client.txn_start().timestamp.0.abs_diff(wall_clock().0) < HOUR_MICROS / 60
        };
        wait_until("the clock is corrected", is_corrected).await;
    }
    cluster.stop_all().await;
}

/// The transaction holds `k` and waits for `x`, whose older holder then takes and writes `k` too.
#[virtual_time::test]
async fn wounded_transaction_runs_again_without_a_failed_commit() {
    let mut cluster = start_cluster().await;
    let client = cluster.txn_client(1);
    let older = client.begin();
    older.get_for_update("x").await.expect("the lock");
    let first_id = client.shardkv().open_request().await.expect("an id").id();

    let has_locked = &Notify::new();
    let younger = client.run(|txn| async move {
        let read = txn.get_for_update("k").await?;
        has_locked.notify_one();
        txn.get_for_update("x").await?;
        txn.put("x", read.unwrap_or_default());
        Ok(())
    });

    let wound = async {
        has_locked.notified().await;
        // Longer than a read that does not wait.
        tokio::time::sleep(Duration::from_millis(2)).await;
        older.put("k", "older");
        older.put("x", "");
        older.commit().await
    };

    tokio::try_join!(younger, wound).expect("both commit");
    let next_id = client.shardkv().open_request().await.expect("an id").id();
    assert_eq!(next_id.seq.0, first_id.seq.0 + 2, "a failed commit uses up an id");
    assert_eq!(client.begin().get("x").await, Ok(Some(b("older"))));
    cluster.stop_all().await;
}

/// Each transaction gets the value of the one before it, which often has no version yet.
#[virtual_time::test]
async fn values_that_are_passed_on_are_validated_and_get_their_version() {
    let mut cluster = start_cluster().await;
    let client = cluster.txn_client(1);

    let extend = |number: usize| {
        client.run(move |txn| async move {
            let value = txn.get_for_update("x").await?;
            let length = value.as_ref().map_or(0, |value| value.len());
            if number % 3 == 1 && value.is_some() {
                assert_ne!(txn.get_stored("x").await?.version, Version(0));
            }
            if number % 3 != 2 {
                for key in ["x", "k"] {
                    txn.put(key, vec![0; length + 1]);
                }
            }
            Ok(())
        })
    };

    assert_eq!(join_all((0..60).map(extend)).await.into_iter().find_map(Result::err), None);
    assert_eq!(client.begin().get("k").await, Ok(Some(vec![0; 40].into())));
    cluster.stop_all().await;
}
