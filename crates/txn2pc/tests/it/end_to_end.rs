//! End-to-end tests of transactions with real servers and log files.

use std::time::Duration;

use bytes::Bytes;
use layer_suites::{Layer, Parts, TestCluster};
use simulator::b;
use tokio::{sync::Barrier, time::Instant};
use txn2pc::{
    AbortReason, AckAt, Client, Command, Compare, Error, GlobalTxnStatus, MiniTransaction, Op,
    OpResult, ShardId, TxnHandle, layer::ShardRequest,
};

/// Starts groups 1 and 2 on three shared nodes. Group 3 runs on three others and has not joined.
/// The keys `x` and `k` are in different groups.
pub async fn start_cluster() -> TestCluster {
    start_cluster_on(Parts::fast()).await
}

pub async fn start_cluster_on(parts: Parts) -> TestCluster {
    let cluster = TestCluster::sharded_on(parts, Layer::Txn2pc, &[&[1, 2], &[3]]).await;
    cluster.join(1).await;
    cluster.join(2).await;
    let mut master = cluster.master();
    let map = master.map(None).await.expect("a map");
    let x = map.shard_of(b"x");
    let k = map.shard_of(b"k");
    if map.owner(x) == map.owner(k) {
        let num = master.move_shard(k, shardkv::Gid(3 - map.owner(x).0)).await.expect("move");
        assert_eq!(master.wait_until_installed(num, Duration::from_secs(20)).await, Ok(true));
    }
    cluster
}

fn account(number: u64) -> Bytes {
    b(&format!("account/{number}"))
}

fn transfer(from: u64, to: u64, amount: i64) -> MiniTransaction {
    let add = |delta| Op::Add { delta, min: 0, max: i64::MAX };
    MiniTransaction {
        compares: Vec::new(),
        ops: vec![(account(from), add(-amount)), (account(to), add(amount))],
    }
}

fn parse_number(value: Option<Bytes>) -> i64 {
    value.map_or(0, |value| String::from_utf8_lossy(&value).parse().expect("a number"))
}

async fn total(client: &Client) -> i64 {
    let read = client.get_many((0..10).map(account).collect()).await.expect("all accounts");
    read.into_iter().map(|read| parse_number(read.value)).sum()
}

#[tokio::test]
async fn transfers_conserve_total_while_group_joins() {
    let mut cluster = start_cluster().await;
    let bank = cluster.txn_client(1);
    let deposits = (0..10).map(|number| (account(number), Op::Put(b("100"))));
    bank.txn(MiniTransaction { compares: Vec::new(), ops: deposits.collect() })
        .await
        .expect("ten accounts");

    let mut workers = tokio::task::JoinSet::new();
    for worker in 0..6_u64 {
        let mut client = cluster.txn_client(10 + worker);
        client.ack_at = [AckAt::Votes, AckAt::DecisionLogged][worker as usize % 2];
        workers.spawn(async move {
            for round in 0..40 {
                let from = (worker + round) % 10;
                let to = (worker * 3 + round * 7) % 10;
                match client.txn(transfer(from, to, 7)).await {
                    Ok(_) | Err(Error::Aborted(AbortReason::OutOfBounds(_))) => {}
                    other => panic!("unexpected result: {other:?}"),
                }
            }
            client.drain().await;
        });
    }

    for _ in 0..10 {
        assert_eq!(total(&bank).await, 1000);
    }

    cluster.join(3).await;
    while let Some(worker) = workers.join_next().await {
        worker.expect("no panic");
        assert_eq!(total(&bank).await, 1000);
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn concurrent_increments_lose_no_update() {
    let mut cluster = start_cluster().await;

    let mut workers = tokio::task::JoinSet::new();
    for worker in 0..6_u64 {
        let client = cluster.txn_client(worker);
        workers.spawn(async move {
            for _ in 0..10 {
                let counted = client.run(|txn| async move {
                    let read = parse_number(txn.get("counter").await?);
                    let mirror = parse_number(txn.get("mirror").await?);
                    assert_eq!(parse_number(txn.get("counter").await?), read);
                    txn.put("counter", (read + 1).to_string());
                    txn.put("mirror", (mirror - 1).to_string());
                    assert_eq!(parse_number(txn.get("counter").await?), read + 1);
                    Ok(read)
                });
                counted.await.expect("no transaction starves");
            }
            client.drain().await;
        });
    }
    workers.join_all().await;

    let client = cluster.txn_client(99);
    let read = client.get_many(vec![b("counter"), b("mirror")]).await.expect("both");
    let read: Vec<i64> = read.into_iter().map(|read| parse_number(read.value)).collect();
    assert_eq!(read, [60, -60]);
    cluster.stop_all().await;
}

#[tokio::test]
async fn canceled_calls_conserve_total_and_release_session() {
    let mut cluster = start_cluster().await;
    let bank = cluster.txn_client(1);
    let deposits = (0..10).map(|number| (account(number), Op::Put(b("100"))));
    bank.txn(MiniTransaction { compares: Vec::new(), ops: deposits.collect() })
        .await
        .expect("ten accounts");
    for round in 0..300_u64 {
        let timeout = Duration::from_micros(round * 37 % 3000);
        let transfer = transfer(round % 10, round * 7 % 10, 1);
        let _ = tokio::time::timeout(timeout, bank.txn(transfer)).await;
    }
    bank.drain().await;
    assert_eq!(total(&bank).await, 1000);
    let next = bank.shardkv().open_request().await.expect("an id").id();
    let is_open = |seq| bank.shardkv().is_open(txn2pc::TxnId { seq: shardkv::SeqNum(seq), ..next });
    wait_until("all earlier ids are closed", async || !(1..next.seq.0).any(is_open)).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn timing_crashed_client_leaves_nothing_locked() {
    let mut cluster = start_cluster().await;
    let client = cluster.txn_client(1);
    client.txn(transfer(0, 0, 0)).await.expect("the first transaction registers");

    let store = client.shardkv();
    let map = store.latest_map().await.expect("a map");
    let shard = |number| map.shard_of(&account(number));
    let other = (1..10).find(|number| map.owner(shard(*number)) != map.owner(shard(0)));
    let other = other.expect("not all accounts are in one group");
    let mut participants: Vec<ShardId> = vec![shard(0), shard(other)];
    participants.sort();

    for prepared_shards in [1, 2] {
        let id = store.open_request().await.expect("an id").id();
        for number in [0, other].into_iter().take(prepared_shards) {
            let body = MiniTransaction::single(account(number), Op::Put(b("7")));
            let first_incomplete = id.seq;
            let participants = participants.clone();
            let prepare = Command::Prepare {
                leader_time: None,
                id,
                first_incomplete,
                body,
                participants,
                start: client.txn_start().timestamp.into(),
            };
            client
                .request(ShardRequest::Command(vec![shard(number)], prepare))
                .await
                .expect("a vote");
        }

        // No decision is sent, as if the client had crashed. The read blocks until recovery
        // resolves the transaction.
        let started = Instant::now();
        let read = client.shardkv().get(account(0)).await.expect("the lock is released");
        let took = started.elapsed();
        println!("{prepared_shards} of 2 prepared: unlocked after {took:?}");
        assert!(took < Duration::from_secs(3), "{took:?}");
        let expected = if prepared_shards == 2 { "7" } else { "0" };
        assert_eq!(read.map(|(value, _)| value), Some(b(expected)));

        let handle = TxnHandle { id, participants: Vec::new() };
        let status = if prepared_shards == 2 {
            GlobalTxnStatus::Committed
        } else {
            GlobalTxnStatus::Aborted
        };
        assert_eq!(client.status(&handle).await, Ok(Some(status)));
        assert_eq!(client.resolve(&handle).await, Ok(Some(status)));
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn failed_transaction_leaves_no_writes_or_locks() {
    let mut cluster = start_cluster().await;
    let client = cluster.txn_client(1);
    let put = |key: &str, value: &str| (b(key), Op::Put(b(value)));
    client
        .txn(MiniTransaction { compares: Vec::new(), ops: vec![put("a", "x"), put("b", "y")] })
        .await
        .expect("ok");

    let compare = |key: &str, compare| MiniTransaction {
        compares: vec![(b(key), compare)],
        ops: vec![put("a", "no"), put("b", "no")],
    };
    let failed = client.txn(compare("c", Compare::Exists)).await;
    assert_eq!(
        failed,
        Err(Error::Aborted(AbortReason::CompareFailed { key: b("c"), version: None }))
    );

    let add = Op::Add { delta: 1, min: 0, max: 9 };
    let ops = vec![(b("a"), add), put("b", "no"), put("c", "no")];
    let failed = client.txn(MiniTransaction { compares: Vec::new(), ops }).await;
    assert_eq!(failed, Err(Error::Aborted(AbortReason::NotANumber(b("a")))));

    assert_eq!(client.txn(MiniTransaction::default()).await, Err(Error::TooLarge));
    let many = (0..=txn2pc::MAX_OPERATIONS).map(|number| (b(&format!("k{number}")), Op::Get));
    assert_eq!(
        client.txn(MiniTransaction { compares: Vec::new(), ops: many.collect() }).await,
        Err(Error::TooLarge)
    );
    let long = Bytes::from(vec![b'x'; 1025]);
    let ops = vec![(long, Op::Get), put("a", "no")];
    assert_eq!(
        client.txn(MiniTransaction { compares: Vec::new(), ops }).await,
        Err(Error::TooLarge)
    );

    let ops = ["a", "b"].map(|key| (b(key), Op::Get)).into();
    let read =
        client.txn(MiniTransaction { compares: Vec::new(), ops }).await.expect("nothing is locked");
    let read = read.into_iter().map(|result| match result {
        OpResult::Read(read) => read.value,
        other => panic!("{other:?}"),
    });
    assert_eq!(read.collect::<Vec<_>>(), [Some(b("x")), Some(b("y"))]);

    let unknown =
        TxnHandle { id: "99.1".parse::<TxnHandle>().expect("a handle").id, participants: vec![] };
    assert_eq!(client.resolve(&unknown).await, Ok(None));
    cluster.stop_all().await;
}

#[tokio::test]
async fn timing_oversized_or_canceled_transaction_releases_locks() {
    let mut cluster = start_cluster().await;
    let client1 = cluster.txn_client(1);
    let client2 = cluster.txn_client(2);
    let large = Bytes::from(vec![7; 900_000]);

    for _ in 0..3 {
        let txn = client1.begin();
        txn.get_for_update("first").await.expect("read");
        for key in ["first", "second", "third"] {
            txn.put(key, large.clone());
        }
        assert_eq!(txn.commit().await, Err(Error::TooLarge));

        let started = Instant::now();
        client2
            .txn(MiniTransaction::single(b("first"), Op::Put(b("free"))))
            .await
            .expect("the key is unlocked");
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    }

    let canceled = client1.run(|txn| async move {
        let read = txn.get_for_update("first").await?;
        txn.put("first", "changed");
        txn.discard_writes();
        Ok(read)
    });
    assert_eq!(canceled.await, Ok(Some(b("free"))));
    let read = client2.shardkv().get(b("first")).await.expect("get").expect("the key exists");
    assert_eq!(read.0, b("free"));
    cluster.stop_all().await;
}

/// Each of two transactions locks one key, and then wants the other's key in another group.
#[tokio::test]
async fn transactions_that_wait_for_each_other_both_commit() {
    let mut cluster = start_cluster().await;
    let client = cluster.txn_client(1);
    let map = client.shardkv().latest_map().await.expect("a map");
    assert_ne!(map.owner(map.shard_of(b"x")), map.owner(map.shard_of(b"k")));

    let barrier = Barrier::new(2);
    let increment = |first: &'static str, second: &'static str| {
        let mut barrier = Some(&barrier);
        client.run(move |txn| {
            let first_attempt = barrier.take();
            async move {
                txn.put(first, (parse_number(txn.get_for_update(first).await?) + 1).to_string());
                if let Some(barrier) = first_attempt {
                    barrier.wait().await;
                }
                txn.put(second, (parse_number(txn.get_for_update(second).await?) + 1).to_string());
                Ok(())
            }
        })
    };

    for _ in 0..4 {
        assert_eq!(tokio::join!(increment("x", "k"), increment("k", "x")), (Ok(()), Ok(())));
    }
    let read = client.get_many(vec![b("x"), b("k")]).await.expect("both");
    assert!(read.iter().all(|read| read.value == Some(b("8"))), "{read:?}");
    cluster.stop_all().await;
}

pub async fn wait_until(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds().await {
        assert!(Instant::now() < deadline, "timed out: {what}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn write_with_stale_fencing_token_is_aborted() {
    let mut cluster = start_cluster().await;
    let client = cluster.txn_client(1);
    let write = |token| {
        let add = Op::Add { delta: 1, min: 0, max: i64::MAX };
        let ops = vec![(b("lock"), Op::Token(txn2pc::Token(token))), (account(0), add)];
        client.txn(MiniTransaction { compares: Vec::new(), ops })
    };
    write(2).await.expect("the newest token");
    assert_eq!(write(1).await, Err(Error::Aborted(AbortReason::StaleToken(b("lock")))));
    assert_eq!(total(&client).await, 1);
    cluster.stop_all().await;
}
