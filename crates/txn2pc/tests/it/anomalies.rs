//! Interleaves two interactive transactions to provoke isolation anomalies. Labels such as P4 and
//! G2 are those of Martin Kleppmann's *Hermitage* test suite.

use simulator::b;
use txn2pc::{AbortReason, Client, Error, MiniTransaction, Op, OpenTxn, Txn};

use crate::end_to_end::start_cluster;

/// Returns whether a commit failed because of a concurrent transaction.
fn is_conflict(result: Result<Vec<txn2pc::OpResult>, Error>) -> bool {
    match result {
        Ok(_) => false,
        Err(Error::Aborted(
            AbortReason::CompareFailed { .. } | AbortReason::Conflict(_) | AbortReason::Preempted,
        )) => true,
        other => panic!("unexpected result: {other:?}"),
    }
}

async fn value(txn: &Txn, key: &'static str) -> String {
    let value = txn.get(key).await.expect("read").unwrap_or_default();
    String::from_utf8_lossy(&value).into_owned()
}

/// Sets `x` and `k`, which are in different groups, to 10, and deletes `z`.
async fn reset_keys(client: &Client) {
    let set = |txn: Txn| async move {
        for key in ["x", "k"] {
            txn.put(key, "10");
        }
        txn.delete("z");
        Ok(())
    };
    client.run(set).await.expect("two keys");
}

/// Resets the keys and begins a transaction for each client.
async fn begin(client1: &Client, client2: &Client) -> (OpenTxn, OpenTxn) {
    reset_keys(client1).await;
    (client1.begin(), client2.begin())
}

/// A second read for update waits until the first transaction commits.
async fn check_read_for_update(client1: &Client, client2: &Client) {
    let (t1, t2) = begin(client1, client2).await;
    t1.get_for_update("x").await.expect("read");
    let waiter = tokio::spawn(async move {
        let read = t2.get_for_update("x").await.expect("read");
        t2.put("x", "second");
        (read, t2.commit().await)
    });
    t1.put("x", "first");
    assert!(!is_conflict(t1.commit().await), "t1 held the lock");
    let (read, result) = waiter.await.expect("no panic");
    assert_eq!((read, is_conflict(result)), (Some(b("first")), false));
}

/// Read skew in which a delete replaces the second read.
async fn check_read_skew_with_delete(client1: &Client, client2: &Client) {
    let (t1, t2) = begin(client1, client2).await;
    assert_eq!(value(&t1, "x").await, "10");
    for key in ["x", "k"] {
        t2.put(key, "20");
    }
    assert!(!is_conflict(t2.commit().await));
    t1.delete("k");
    assert!(is_conflict(t1.commit().await), "t1 read x before t2, but deleted k after it");
    let values = client1.get_many(vec![b("x"), b("k")]).await.expect("both");
    assert!(values.iter().all(|read| read.value == Some(b("20"))), "{values:?}");
}

/// G2 with a read-only transaction, which sees t2 but not t1 and so fixes their order.
async fn check_read_only_anomaly(client1: &Client, client2: &Client) {
    let (t1, t2) = begin(client1, client2).await;
    assert_eq!((value(&t1, "x").await, value(&t1, "k").await), ("10".into(), "10".into()));
    t2.put("k", "20");
    assert!(!is_conflict(t2.commit().await));
    let read = client2.get_many(vec![b("x"), b("k")]).await.expect("both");
    assert_eq!((&read[0].value, &read[1].value), (&Some(b("10")), &Some(b("20"))));
    t1.put("x", "-11");
    assert!(is_conflict(t1.commit().await), "t1 would be both before and after t2");
}

#[tokio::test]
async fn isolation_anomalies_are_prevented() {
    let mut cluster = start_cluster().await;
    let client1 = cluster.txn_client(1);
    let client2 = cluster.txn_client(2);
    let map = client1.shardkv().latest_map().await.expect("a map");
    assert_ne!(map.owner(map.shard_of(&b("x"))), map.owner(map.shard_of(&b("k"))));

    // P4, lost update: both transactions read and increment x.
    let (t1, t2) = begin(&client1, &client2).await;
    assert_eq!((value(&t1, "x").await, value(&t2, "x").await), ("10".into(), "10".into()));
    t1.put("x", "11");
    t2.put("x", "11");
    let result = [is_conflict(t1.commit().await), is_conflict(t2.commit().await)];
    assert_eq!(result, [false, true], "lost update");

    // G-single, read skew: t1 reads x, t2 changes both keys, t1 reads k.
    let (t1, t2) = begin(&client1, &client2).await;
    assert_eq!(value(&t1, "x").await, "10");
    t2.put("x", "12");
    t2.put("k", "18");
    assert!(!is_conflict(t2.commit().await));
    client1.drain().await;
    client2.drain().await;
    assert_eq!(value(&t1, "k").await, "18");
    assert!(is_conflict(t1.commit().await), "read skew in a read-only transaction");

    // G-single with a write that depends on the outdated read.
    let (t1, t2) = begin(&client1, &client2).await;
    assert_eq!(value(&t1, "x").await, "10");
    t2.put("x", "12");
    assert!(!is_conflict(t2.commit().await));
    t1.put("k", "because x is 10");
    assert!(is_conflict(t1.commit().await), "read skew with a write");

    // PMP, a phantom: t1 sees that z is missing, then t2 creates it.
    let (t1, t2) = begin(&client1, &client2).await;
    assert_eq!(value(&t1, "z").await, "");
    t2.put("z", "now");
    assert!(!is_conflict(t2.commit().await));
    t1.put("x", "z is not there");
    assert!(is_conflict(t1.commit().await), "phantom");

    // A key that is created and deleted between the read and the commit is not a conflict.
    reset_keys(&client1).await;
    let t1 = client1.begin();
    assert_eq!(value(&t1, "z").await, "");
    let insert_then_delete = [("z", Op::Put(b("here"))), ("z", Op::Delete)];
    for (key, op) in insert_then_delete {
        client2.txn(MiniTransaction::single(b(key), op)).await.expect("commit");
    }
    t1.put("x", "z was never there");
    assert!(!is_conflict(t1.commit().await), "z is still missing");

    // G2-item, write skew: each reads both and writes one.
    let (t1, t2) = begin(&client1, &client2).await;
    for txn in [&t1, &t2] {
        assert_eq!((value(txn, "x").await, value(txn, "k").await), ("10".into(), "10".into()));
    }
    t1.put("x", "0");
    t2.put("k", "0");
    let result = [is_conflict(t1.commit().await), is_conflict(t2.commit().await)];
    assert_eq!(result, [false, true], "write skew");

    check_read_skew_with_delete(&client1, &client2).await;
    check_read_only_anomaly(&client1, &client2).await;
    check_read_for_update(&client1, &client2).await;
    cluster.stop_all().await;
}

/// A deposed leader answers a locking read too, so even a single one proves nothing.
#[tokio::test]
async fn single_locking_read_is_validated() {
    let mut cluster = start_cluster().await;
    let client = cluster.txn_client(1);
    let (older, younger) = begin(&client, &client).await;
    // A value that is not applied yet would be read again in any case.
    client.drain().await;
    assert_eq!(younger.get_for_update("x").await, Ok(Some(b("10"))));
    older.put("x", "11");
    assert!(!is_conflict(older.commit().await));
    assert!(is_conflict(younger.commit().await), "the read is outdated");
    cluster.stop_all().await;
}
