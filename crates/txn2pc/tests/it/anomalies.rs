//! What a store that only looks serializable lets through (Martin Kleppmann's
//! *Hermitage* names the cases). Two transactions go step by step, in the order in which it would show.

use txn2pc::{AbortReason, Client, Error, MiniTransaction, Op, OpenTxn, Txn};

use crate::{end_to_end::start_cluster, test_cluster::b};

/// Whether a commit was refused because of the other one.
fn is_conflict(result: Result<Vec<txn2pc::OpResult>, Error>) -> bool {
    match result {
        Ok(_) => false,
        Err(Error::Aborted(
            AbortReason::CompareFailed(..) | AbortReason::Conflict(_) | AbortReason::Preempted,
        )) => true,
        other => panic!("it ended with {other:?}"),
    }
}

async fn value(txn: &Txn, key: &'static str) -> String {
    let value = txn.get(key).await.expect("it can be read").unwrap_or_default();
    String::from_utf8_lossy(&value).into_owned()
}

/// Keys of different groups, each with 10.
async fn reset_keys(client: &Client) {
    let set = |txn: Txn| async move {
        ["x", "k"].into_iter().for_each(|key| txn.put(key, "10"));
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

/// Whoever reads for update keeps others from being faster.
async fn check_read_for_update(client1: &Client, client2: &Client) {
    let (t1, t2) = begin(client1, client2).await;
    t1.get_for_update("x").await.expect("it can be read");
    let waiter = tokio::spawn(async move {
        let read = t2.get_for_update("x").await.expect("it can be read");
        t2.put("x", "second");
        (read, t2.commit().await)
    });
    t1.put("x", "first");
    assert!(!is_conflict(t1.commit().await), "it had the key for itself");
    let (read, result) = waiter.await.expect("no panic");
    assert_eq!((read, is_conflict(result)), (Some(b("first")), false));
}

/// Read skew with a write in place of the second read: what it overwrites is newer than what it has seen.
async fn check_read_skew_with_delete(client1: &Client, client2: &Client) {
    let (t1, t2) = begin(client1, client2).await;
    assert_eq!(value(&t1, "x").await, "10");
    ["x", "k"].into_iter().for_each(|key| t2.put(key, "20"));
    assert!(!is_conflict(t2.commit().await));
    t1.delete("k");
    assert!(
        is_conflict(t1.commit().await),
        "it saw x before the other one, and deleted k after it"
    );
    let values = client1.get_many(vec![b("x"), b("k")]).await.expect("both");
    assert!(values.iter().all(|read| read.value == Some(b("20"))), "{values:?}");
}

/// G2 with somebody who only looks: he sees one of two writers, and that settles who was first.
async fn check_read_only_anomaly(client1: &Client, client2: &Client) {
    let (t1, t2) = begin(client1, client2).await;
    assert_eq!((value(&t1, "x").await, value(&t1, "k").await), ("10".into(), "10".into()));
    t2.put("k", "20");
    assert!(!is_conflict(t2.commit().await));
    let read = client2.get_many(vec![b("x"), b("k")]).await.expect("both");
    assert_eq!((&read[0].value, &read[1].value), (&Some(b("10")), &Some(b("20"))));
    t1.put("x", "-11");
    assert!(is_conflict(t1.commit().await), "it saw k as it was before, and x was seen without it");
}

#[tokio::test]
async fn isolation_anomalies_are_prevented() {
    let cluster = start_cluster().await;
    let (client1, client2) =
        (Client::new(cluster.connections(1), 1), Client::new(cluster.connections(2), 2));
    let map = client1.store().latest_map().await.expect("a map");
    assert_ne!(map.owner(map.shard_of(&b("x"))), map.owner(map.shard_of(&b("k"))));

    // P4, lost update: both read x and write what follows from it.
    let (t1, t2) = begin(&client1, &client2).await;
    assert_eq!((value(&t1, "x").await, value(&t2, "x").await), ("10".into(), "10".into()));
    t1.put("x", "11");
    t2.put("x", "11");
    let result = [is_conflict(t1.commit().await), is_conflict(t2.commit().await)];
    assert_eq!(result, [false, true], "lost update");

    // G-single, read skew: one reads x, the other changes both, one reads k.
    let (t1, t2) = begin(&client1, &client2).await;
    assert_eq!(value(&t1, "x").await, "10");
    t2.put("x", "12");
    t2.put("k", "18");
    assert!(!is_conflict(t2.commit().await));
    client1.drain().await;
    client2.drain().await;
    assert_eq!(value(&t1, "k").await, "18");
    assert!(is_conflict(t1.commit().await), "read skew, although it only looked");

    // G-single with a dependent write: the same, and it writes because of what it saw.
    let (t1, t2) = begin(&client1, &client2).await;
    assert_eq!(value(&t1, "x").await, "10");
    t2.put("x", "12");
    assert!(!is_conflict(t2.commit().await));
    t1.put("k", "because x is 10");
    assert!(is_conflict(t1.commit().await), "read skew with a write");

    // PMP, a predicate in disguise: one sees that z is not there, the other makes it.
    let (t1, t2) = begin(&client1, &client2).await;
    assert_eq!(value(&t1, "z").await, "");
    t2.put("z", "now");
    assert!(!is_conflict(t2.commit().await));
    t1.put("x", "z is not there");
    assert!(is_conflict(t1.commit().await), "what was not there has come");

    // What came and went between a look and the commit has changed nothing: it can have been before.
    reset_keys(&client1).await;
    let t1 = client1.begin();
    assert_eq!(value(&t1, "z").await, "");
    let insert_then_delete = [("z", Op::Put(b("here"))), ("z", Op::Delete)];
    for (key, op) in insert_then_delete {
        client2.txn(MiniTransaction::single(b(key), op)).await.expect("it comes, and goes");
    }
    t1.put("x", "z was never there");
    assert!(!is_conflict(t1.commit().await), "it is not there");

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
    cluster.shutdown().await;
}
