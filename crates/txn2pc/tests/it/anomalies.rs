//! What a store that only looks serializable lets through (Martin Kleppmann's
//! *Hermitage* names the cases). Two transactions go step by step, in the order in which it would show.

use txn2pc::{Body, Client, Error, Failure, Op, OpenTxn, Txn};

use crate::{served::town, town::b};

/// Whether a commit was refused because of the other one.
fn lost(ended: Result<Vec<txn2pc::Out>, Error>) -> bool {
    match ended {
        Ok(_) => false,
        Err(Error::Aborted(Failure::Condition(..) | Failure::Conflict(_) | Failure::Stopped)) => {
            true
        }
        other => panic!("it ended with {other:?}"),
    }
}

async fn value(txn: &Txn, key: &'static str) -> String {
    let value = txn.get(key).await.expect("it can be read").unwrap_or_default();
    String::from_utf8_lossy(&value).into_owned()
}

/// Keys of different groups, each with 10.
async fn fresh(client: &Client) {
    let set = |txn: Txn| async move {
        ["x", "k"].into_iter().for_each(|key| txn.put(key, "10"));
        txn.delete("z");
        Ok(())
    };
    client.run(set).await.expect("two keys");
}

/// Resets the keys and begins a transaction for each client.
async fn begin(one: &Client, two: &Client) -> (OpenTxn, OpenTxn) {
    fresh(one).await;
    (one.begin(), two.begin())
}

/// Whoever reads for update keeps others from being faster.
async fn first_come_first_served(one: &Client, two: &Client) {
    let (a, b_) = begin(one, two).await;
    a.get_for_update("x").await.expect("it can be read");
    let late = tokio::spawn(async move {
        let seen = b_.get_for_update("x").await.expect("it can be read");
        b_.put("x", "second");
        (seen, b_.commit().await)
    });
    a.put("x", "first");
    assert!(!lost(a.commit().await), "it had the key for itself");
    let (seen, ended) = late.await.expect("no panic");
    assert_eq!((seen, lost(ended)), (Some(b("first")), false));
}

/// Read skew with a write in place of the second read: what it overwrites is newer than what it has seen.
async fn skewed_by_a_write(one: &Client, two: &Client) {
    let (a, b_) = begin(one, two).await;
    assert_eq!(value(&a, "x").await, "10");
    ["x", "k"].into_iter().for_each(|key| b_.put(key, "20"));
    assert!(!lost(b_.commit().await));
    a.delete("k");
    assert!(lost(a.commit().await), "it saw x before the other one, and deleted k after it");
    let left = one.get_many(vec![b("x"), b("k")]).await.expect("both");
    assert!(left.iter().all(|seen| seen.value == Some(b("20"))), "{left:?}");
}

/// G2 with somebody who only looks: he sees one of two writers, and that settles who was first.
async fn seen_in_between(one: &Client, two: &Client) {
    let (a, b_) = begin(one, two).await;
    assert_eq!((value(&a, "x").await, value(&a, "k").await), ("10".into(), "10".into()));
    b_.put("k", "20");
    assert!(!lost(b_.commit().await));
    let seen = two.get_many(vec![b("x"), b("k")]).await.expect("both");
    assert_eq!((&seen[0].value, &seen[1].value), (&Some(b("10")), &Some(b("20"))));
    a.put("x", "-11");
    assert!(lost(a.commit().await), "it saw k as it was before, and x was seen without it");
}

#[tokio::test]
async fn no_anomaly_gets_through() {
    let town = town().await;
    let (one, two) = (Client::new(town.connections(1), 1), Client::new(town.connections(2), 2));
    let map = one.store().newest_map().await.expect("a map");
    assert_ne!(map.owner(map.shard_of(&b("x"))), map.owner(map.shard_of(&b("k"))));

    // P4, lost update: both read x and write what follows from it.
    let (a, b_) = begin(&one, &two).await;
    assert_eq!((value(&a, "x").await, value(&b_, "x").await), ("10".into(), "10".into()));
    a.put("x", "11");
    b_.put("x", "11");
    let ended = [lost(a.commit().await), lost(b_.commit().await)];
    assert_eq!(ended, [false, true], "lost update");

    // G-single, read skew: one reads x, the other changes both, one reads k.
    let (a, b_) = begin(&one, &two).await;
    assert_eq!(value(&a, "x").await, "10");
    b_.put("x", "12");
    b_.put("k", "18");
    assert!(!lost(b_.commit().await));
    one.quiet().await;
    two.quiet().await;
    assert_eq!(value(&a, "k").await, "18");
    assert!(lost(a.commit().await), "read skew, although it only looked");

    // G-single with a dependent write: the same, and it writes because of what it saw.
    let (a, b_) = begin(&one, &two).await;
    assert_eq!(value(&a, "x").await, "10");
    b_.put("x", "12");
    assert!(!lost(b_.commit().await));
    a.put("k", "because x is 10");
    assert!(lost(a.commit().await), "read skew with a write");

    // PMP, a predicate in disguise: one sees that z is not there, the other makes it.
    let (a, b_) = begin(&one, &two).await;
    assert_eq!(value(&a, "z").await, "");
    b_.put("z", "now");
    assert!(!lost(b_.commit().await));
    a.put("x", "z is not there");
    assert!(lost(a.commit().await), "what was not there has come");

    // What came and went between a look and the commit has changed nothing: it can have been before.
    fresh(&one).await;
    let a = one.begin();
    assert_eq!(value(&a, "z").await, "");
    let comes_and_goes = [("z", Op::Put(b("here"))), ("z", Op::Delete)];
    for (key, op) in comes_and_goes {
        two.txn(Body::one(b(key), op)).await.expect("it comes, and goes");
    }
    a.put("x", "z was never there");
    assert!(!lost(a.commit().await), "it is not there");

    // G2-item, write skew: each reads both and writes one.
    let (a, b_) = begin(&one, &two).await;
    for txn in [&a, &b_] {
        assert_eq!((value(txn, "x").await, value(txn, "k").await), ("10".into(), "10".into()));
    }
    a.put("x", "0");
    b_.put("k", "0");
    let ended = [lost(a.commit().await), lost(b_.commit().await)];
    assert_eq!(ended, [false, true], "write skew");

    skewed_by_a_write(&one, &two).await;
    seen_in_between(&one, &two).await;
    first_come_first_served(&one, &two).await;
    town.close().await;
}
