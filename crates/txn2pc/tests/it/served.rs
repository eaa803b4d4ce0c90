//! Transactions over real bytes and real files, while groups come, and after their clients have gone.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use net::Memory;
use protocol::NodeId;
use shardkv::{
    Answer, Birth, Command, Question, ShardId,
    admission::PATIENCE,
    clerk::{Parcel, Said},
    votes::Standing,
};
use tokio::{sync::Barrier, time::Instant};
use txn2pc::{AckAt, Body, Client, Cond, Error, Failure, Op, Out, Receipt, Resolving, Ruling};

use crate::town::{Town, b};

pub async fn town() -> Town {
    let town = Town::with(Arc::new(Memory::new()), &[&[1, 2], &[3]], Arc::new(Resolving)).await;
    town.join(1).await;
    town.join(2).await;
    town
}

fn account(number: u64) -> Bytes {
    b(&format!("account/{number}"))
}

fn transfer(from: u64, to: u64, sum: i64) -> Body {
    let add = |delta| Op::Add { delta, min: 0, max: i64::MAX };
    Body { conds: Vec::new(), ops: vec![(account(from), add(-sum)), (account(to), add(sum))] }
}

fn number(value: Option<Bytes>) -> i64 {
    value.map_or(0, |value| String::from_utf8_lossy(&value).parse().expect("a number"))
}

async fn total(client: &Client) -> i64 {
    let seen = client.get_many((0..10).map(account).collect()).await.expect("all accounts");
    seen.into_iter().map(|seen| number(seen.value)).sum()
}

#[tokio::test]
async fn money_is_neither_made_nor_lost_while_a_group_comes() {
    let town = town().await;
    let bank = Client::new(town.connections(1), 1);
    let open = (0..10).map(|number| (account(number), Op::Put(b("100"))));
    bank.txn(Body { conds: Vec::new(), ops: open.collect() }).await.expect("ten accounts");
    let mut tellers = tokio::task::JoinSet::new();
    for teller in 0..6_u64 {
        let mut client = Client::new(town.connections(10 + teller), 10 + teller);
        client.ack_at = [AckAt::Votes, AckAt::HomeSettled][teller as usize % 2];
        tellers.spawn(async move {
            for round in 0..40 {
                let (from, to) = ((teller + round) % 10, (teller * 3 + round * 7) % 10);
                match client.txn(transfer(from, to, 7)).await {
                    Ok(_) | Err(Error::Aborted(Failure::Bounds(_))) => {}
                    other => panic!("a transfer ended so: {other:?}"),
                }
            }
            client.quiet().await;
        });
    }
    for _ in 0..10 {
        assert_eq!(total(&bank).await, 1000);
    }
    town.join(3).await;
    while let Some(teller) = tellers.join_next().await {
        teller.expect("no panic");
        assert_eq!(total(&bank).await, 1000);
    }
    town.close().await;
}

#[tokio::test]
async fn nobody_overwrites_what_he_has_not_seen() {
    let town = town().await;
    let mut tellers = tokio::task::JoinSet::new();
    for teller in 0..6_u64 {
        let client = Client::new(town.connections(teller), teller);
        tellers.spawn(async move {
            for _ in 0..10 {
                let counted = client.run(|txn| async move {
                    let seen = number(txn.get("counter").await?);
                    let mirror = number(txn.get("mirror").await?);
                    assert_eq!(number(txn.get("counter").await?), seen);
                    txn.put("counter", (seen + 1).to_string());
                    txn.put("mirror", (mirror - 1).to_string());
                    assert_eq!(number(txn.get("counter").await?), seen + 1);
                    Ok(seen)
                });
                counted.await.expect("its turn comes");
            }
            client.quiet().await;
        });
    }
    tellers.join_all().await;
    let client = Client::new(town.connections(99), 99);
    let seen = client.get_many(vec![b("counter"), b("mirror")]).await.expect("both");
    let seen: Vec<i64> = seen.into_iter().map(|seen| number(seen.value)).collect();
    assert_eq!(seen, [60, -60]);
    town.close().await;
}

#[tokio::test]
async fn who_does_not_wait_for_the_answer_loses_no_money_and_is_not_locked_out() {
    let town = town().await;
    let bank = Client::new(town.connections(1), 1);
    let open = (0..10).map(|number| (account(number), Op::Put(b("100"))));
    bank.txn(Body { conds: Vec::new(), ops: open.collect() }).await.expect("ten accounts");
    for round in 0..300_u64 {
        let patience = Duration::from_micros(round * 37 % 3000);
        let transfer = transfer(round % 10, round * 7 % 10, 1);
        let _ = tokio::time::timeout(patience, bank.txn(transfer)).await;
    }
    bank.quiet().await;
    assert_eq!(total(&bank).await, 1000);
    // A shard remembers 1,024 answers for one client; what nobody waits for is none of them.
    for round in 0..1100_u32 {
        let put = bank.store().put(account(0), Bytes::from(round.to_string()));
        put.await.expect("there is room for one more");
    }
    town.close().await;
}

#[tokio::test]
async fn timing_a_client_that_vanishes_leaves_nothing_locked() {
    let town = town().await;
    let client = Client::new(town.connections(1), 1);
    client.txn(transfer(0, 0, 0)).await.expect("it has a map and a name");
    let store = client.store();
    let map = store.newest_map().await.expect("a map");
    let shard = |number| map.shard_of(&account(number));
    let other = (1..10).find(|number| map.owner(shard(*number)) != map.owner(shard(0)));
    let other = other.expect("not all accounts are in one group");
    let mut participants: Vec<ShardId> = vec![shard(0), shard(other)];
    participants.sort();
    for prepared in [1, 2] {
        let id = store.open().await.expect("a number");
        for number in [0, other].into_iter().take(prepared) {
            let body = Body::one(account(number), Op::Put(b("7")));
            let (floor, participants) = (id.seq, participants.clone());
            let prepare = Command::Prepare { id, floor, body, participants, birth: Birth(1) };
            store.bring(Parcel::Tell(vec![shard(number)], prepare)).await.expect("a vote");
        }
        // Now its client is gone. Whoever comes next finds it in the way.
        let begun = Instant::now();
        let seen = client.store().get(account(0)).await.expect("it is free again");
        let took = begun.elapsed();
        println!("{prepared} of 2 prepared: free again after {took:?}");
        assert!(took < Duration::from_secs(3), "{took:?}");
        let wanted = if prepared == 2 { "7" } else { "0" };
        assert_eq!(seen.map(|(value, _)| value), Some(b(wanted)));
        let receipt = Receipt { id, participants: Vec::new() };
        let ruling = if prepared == 2 { Ruling::Done } else { Ruling::NotDone };
        assert_eq!(client.status(&receipt).await, Ok(Some(ruling)));
        assert_eq!(client.resolve(&receipt).await, Ok(Some(ruling)));
    }
    town.close().await;
}

#[tokio::test]
async fn what_cannot_be_is_refused_and_leaves_nothing_behind() {
    let town = town().await;
    let client = Client::new(town.connections(1), 1);
    let put = |key: &str, value: &str| (b(key), Op::Put(b(value)));
    client
        .txn(Body { conds: Vec::new(), ops: vec![put("a", "x"), put("b", "y")] })
        .await
        .expect("ok");
    let cond = |key: &str, cond| Body {
        conds: vec![(b(key), cond)],
        ops: vec![put("a", "no"), put("b", "no")],
    };
    let failed = client.txn(cond("c", Cond::Exists)).await;
    assert_eq!(failed, Err(Error::Aborted(Failure::Condition(b("c"), None))));
    let add = Op::Add { delta: 1, min: 0, max: 9 };
    let ops = vec![(b("a"), add), put("b", "no"), put("c", "no")];
    let failed = client.txn(Body { conds: Vec::new(), ops }).await;
    assert_eq!(failed, Err(Error::Aborted(Failure::NoNumber(b("a")))));
    assert_eq!(client.txn(Body::default()).await, Err(Error::TooLarge));
    let many = (0..1025).map(|number| (b(&format!("k{number}")), Op::Get));
    assert_eq!(
        client.txn(Body { conds: Vec::new(), ops: many.collect() }).await,
        Err(Error::TooLarge)
    );
    let long = Bytes::from(vec![b'x'; 1025]);
    let ops = vec![(long, Op::Get), put("a", "no")];
    assert_eq!(client.txn(Body { conds: Vec::new(), ops }).await, Err(Error::TooLarge));
    let ops = ["a", "b"].map(|key| (b(key), Op::Get)).into();
    let seen = client.txn(Body { conds: Vec::new(), ops }).await.expect("nothing is locked");
    let seen = seen.into_iter().map(|out| match out {
        Out::Seen(seen) => seen.value,
        other => panic!("{other:?}"),
    });
    assert_eq!(seen.collect::<Vec<_>>(), [Some(b("x")), Some(b("y"))]);
    let unknown =
        Receipt { id: "99.1".parse::<Receipt>().expect("a name").id, participants: vec![] };
    assert_eq!(client.resolve(&unknown).await, Ok(None));
    town.close().await;
}

/// One who took a key and then wants too much at once, and one who finds that there is nothing to do.
#[tokio::test]
async fn timing_who_writes_nothing_after_all_keeps_nobody_waiting() {
    let town = town().await;
    let (one, two) = (Client::new(town.connections(1), 1), Client::new(town.connections(2), 2));
    let large = Bytes::from(vec![7; 900_000]);
    for _ in 0..3 {
        let txn = one.begin();
        txn.get_for_update("first").await.expect("it can be read");
        ["first", "second", "third"].into_iter().for_each(|key| txn.put(key, large.clone()));
        assert_eq!(txn.commit().await, Err(Error::TooLarge));
        let begun = Instant::now();
        two.txn(Body::one(b("first"), Op::Put(b("free")))).await.expect("it is free");
        assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
    }
    let poor = one.run(|txn| async move {
        let seen = txn.get_for_update("first").await?;
        txn.put("first", "changed");
        txn.cancel();
        Ok(seen)
    });
    assert_eq!(poor.await, Ok(Some(b("free"))));
    let seen = two.store().get(b("first")).await.expect("get").expect("it is there");
    assert_eq!(seen.0, b("free"));
    town.close().await;
}

/// Each of two transactions locks one key, and then wants the other's key in another group.
#[tokio::test]
async fn transactions_that_wait_for_each_other_both_commit() {
    let town = town().await;
    let client = Client::new(town.connections(1), 1);
    let map = client.store().newest_map().await.expect("a map");
    assert_ne!(map.owner(map.shard_of(b"x")), map.owner(map.shard_of(b"k")));
    let barrier = Barrier::new(2);
    let increment = |first: &'static str, second: &'static str| {
        let mut barrier = Some(&barrier);
        client.run(move |txn| {
            let first_attempt = barrier.take();
            async move {
                txn.put(first, (number(txn.get_for_update(first).await?) + 1).to_string());
                if let Some(barrier) = first_attempt {
                    barrier.wait().await;
                }
                txn.put(second, (number(txn.get_for_update(second).await?) + 1).to_string());
                Ok(())
            }
        })
    };
    for _ in 0..4 {
        assert_eq!(tokio::join!(increment("x", "k"), increment("k", "x")), (Ok(()), Ok(())));
    }
    let seen = client.get_many(vec![b("x"), b("k")]).await.expect("both");
    assert!(seen.iter().all(|seen| seen.value == Some(b("8"))), "{seen:?}");
    town.close().await;
}

const MAJORITY: [NodeId; 2] = [NodeId(11), NodeId(12)];

/// Stops the shardmaster and [`MAJORITY`], and lets `count` writes end with an unknown outcome.
async fn time_out_writes(town: &mut Town, client: &Client, count: usize) -> Vec<Receipt> {
    town.stop_masters().await;
    for node in MAJORITY {
        town.stop(node).await;
    }
    let mut impatient = client.clone();
    impatient.budget = Duration::ZERO;
    let write = async |_| match impatient.txn(Body::one(account(0), Op::Put(b("1")))).await {
        Err(Error::Unknown(receipt)) => receipt,
        other => panic!("{other:?}"),
    };
    join_all((0..count).map(write)).await
}

async fn wait_until(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds().await {
        assert!(Instant::now() < deadline, "timed out: {what}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn only_the_oldest_unknown_outcome_beyond_the_limit_is_forgotten() {
    let mut town = town().await;
    let mut store = town.client(1);
    store.put(account(0), b("0")).await.expect("it has a map and an id");
    store.budget = Duration::from_secs(1);
    let client = Client::over(store.clone(), 1);
    let mut receipts = time_out_writes(&mut town, &client, txn2pc::client::MAX_UNKNOWN + 1).await;
    receipts.sort_by_key(|receipt| receipt.id);
    for node in MAJORITY {
        town.start(node).await;
    }
    let standing = async |at: usize| {
        let (id, shard) = (receipts[at].id, receipts[at].participants[0]);
        let _ = store.put(account(0), b("0")).await; // It carries the client's floor.
        match store.bring(Parcel::Ask(vec![shard], Question::Inspect(id, shard))).await {
            Ok(Said::Answer(Answer::Standing(standing))) => Some(standing),
            _ => None,
        }
    };
    wait_until("the oldest is forgotten", async || standing(0).await == Some(Standing::Over)).await;
    let is_kept = async || matches!(standing(1).await, Some(Standing::Done | Standing::NotDone));
    wait_until("the next is kept", is_kept).await;
    town.close().await;
}

#[tokio::test]
async fn client_takes_a_new_id_after_an_outage_and_can_query_the_unknown_outcome() {
    let mut town = town().await;
    let client = Client::new(town.connections(1), 1);
    client.txn(transfer(0, 1, 0)).await.expect("it has a map and a name");
    let (store, receipt) = (client.store(), time_out_writes(&mut town, &client, 1).await.remove(0));
    // This call waits behind the rename at the deadline, so that has failed too.
    store.newest_map().await.expect_err("the shardmaster is down");
    for node in 1..=3 {
        town.start_master(NodeId(node)).await;
    }
    wait_until("the shardmaster is back", async || store.newest_map().await.is_ok()).await;
    for node in MAJORITY {
        town.start(node).await;
    }
    let has_new_id = async || store.open().await.is_ok_and(|id| id.client != receipt.id.client);
    wait_until("a new id", has_new_id).await;
    client.resolve(&receipt).await.expect("the groups are back");
    client.quiet().await;
    client.txn(transfer(0, 1, 0)).await.expect("nothing is locked");
    let ruling = if total(&client).await == 1 { Ruling::Done } else { Ruling::NotDone };
    assert_eq!(client.status(&receipt).await, Ok(Some(ruling)));
    town.close().await;
}

#[tokio::test]
async fn write_with_an_outdated_fencing_token_is_aborted() {
    let town = town().await;
    let client = Client::new(town.connections(1), 1);
    let write = |token| {
        let add = Op::Add { delta: 1, min: 0, max: i64::MAX };
        let ops = vec![(b("lock"), Op::Token(txn2pc::Token(token))), (account(0), add)];
        client.txn(Body { conds: Vec::new(), ops })
    };
    write(2).await.expect("the newest token");
    assert_eq!(write(1).await, Err(Error::Aborted(Failure::Late(b("lock")))));
    assert_eq!(total(&client).await, 1);
    town.close().await;
}

#[tokio::test]
async fn blocked_read_that_is_too_large_for_a_transaction_is_repeated() {
    // Without a resolver, the key stays locked until the test resolves the transaction.
    let town = Town::new(&[&[1]]).await;
    town.join(1).await;
    let client = Client::over(town.client(1), 1);
    let (store, large) = (client.store(), b(&"v".repeat(64 << 10)));
    let id = store.open().await.expect("a number");
    let shards = vec![store.map().expect("a map").shard_of(b"a")];
    let (body, participants) = (Body::one(b("a"), Op::Put(large.clone())), shards.clone());
    let prepare = Command::Prepare { id, floor: id.seq, body, participants, birth: store.birth() };
    store.bring(Parcel::Tell(shards.clone(), prepare)).await.expect("a vote");
    let (seen, _) = tokio::join!(client.get_many(vec![b("a"); 20]), async {
        tokio::time::sleep(2 * PATIENCE).await;
        client.resolve(&Receipt { id, participants: shards }).await
    });
    assert!(seen.expect("the values").into_iter().map(|it| it.value).eq(vec![Some(large); 20]));
    town.close().await;
}
