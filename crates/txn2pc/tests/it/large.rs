//! Transactions with many keys, and reads in bulk, in virtual time.

use std::{
    assert_matches,
    cell::Cell,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::try_join_all;
use layer_suites::{Layer, Parts, TestCluster};
use paxosrsm::{StateMachine, consensus::MAX_COMMAND_BYTES};
use protocol::codec;
use shardkv::{
    CloseRequest, SeqNum,
    layer::{Attachment, ClosedRequests, MAX_OPEN_REQUESTS},
};
use simulator::b;
use table::{MAX_VALUE, Timestamp};
use txn2pc::{
    AbortReason, Error, Expiry, MAX_OPERATIONS, MiniTransaction, Op, OpResult, ReadResult,
    Response, ShardId, StartTimestamp, Txn, commit::Vote, layer::Outcome,
};

use crate::fixture::{Harness, exec, id, prepare_command};

async fn start_groups(count: u32) -> TestCluster {
    let parts = Parts::default().in_memory().replicas(1);
    let cluster = TestCluster::sharded_on(parts, Layer::Txn2pc, &[&[1, 2]]).await;
    for gid in 1..=count {
        cluster.join(gid).await;
    }
    cluster
}

fn keys(count: usize) -> Vec<Bytes> {
    (0..count).map(|number| format!("{number:020}").into()).collect()
}

fn on_each(keys: &[Bytes], ops: &[Op]) -> MiniTransaction {
    let ops = keys.iter().flat_map(|key| ops.iter().map(|op| (key.clone(), op.clone())));
    MiniTransaction { compares: Vec::new(), ops: ops.collect() }
}

#[derive(Clone, Copy)]
enum Read {
    Plain,
    ForUpdate,
}

async fn read_all(txn: &Txn, keys: Vec<Bytes>, read: Read) -> Result<Vec<ReadResult>, Error> {
    match read {
        Read::Plain => txn.get_many_stored(keys).await,
        Read::ForUpdate => txn.get_many_stored_for_update(keys).await,
    }
}

#[virtual_time::test]
async fn contended_transactions_on_ten_thousand_keys_are_atomic() {
    for groups in [1, 2] {
        let cluster = start_groups(groups).await;
        let client = cluster.txn_client(1);
        let keys = &keys(10_000);
        let extend = |read| {
            client.run(move |txn| async move {
                read_all(&txn, keys.clone(), read).await?;
                for key in keys {
                    let length = txn.get(key.clone()).await?.unwrap_or_default().len();
                    txn.put(key.clone(), vec![0; length + 10]);
                }
                Ok(())
            })
        };

        let read = client.get_many(keys.clone());
        let (.., reads) = tokio::try_join!(
            extend(Read::ForUpdate),
            extend(Read::Plain),
            extend(Read::ForUpdate),
            read
        )
        .unwrap();
        assert!(reads.iter().all(|read| read.value == reads[0].value));

        let results = client.txn(on_each(keys, &[Op::Get, Op::Delete])).await.unwrap();
        let reads = results.into_iter().filter_map(OpResult::into_read);
        assert_eq!(
            reads.filter(|read| read.value.as_deref() == Some(&[0; 30])).count(),
            keys.len()
        );
    }
}

#[virtual_time::test]
async fn bulk_read_splits_large_replies_until_the_read_set_is_full() {
    let cluster = start_groups(1).await;
    let client = cluster.txn_client(1);
    let keys = keys(8);
    for (byte, key) in (0..).zip(&keys) {
        let put = Op::Put(vec![byte; MAX_VALUE].into());
        client.txn(MiniTransaction::single(key.clone(), put)).await.unwrap();
    }

    for kind in [Read::Plain, Read::ForUpdate] {
        let txn = client.begin();
        let order = [4, 0, 3, 0, 1];
        let some = order.map(|index: u8| keys[usize::from(index)].clone());
        let reads = read_all(&txn, some.into(), kind).await.unwrap();
        assert!(reads.into_iter().map(|read| read.value.unwrap()[0]).eq(order));
        assert_eq!(read_all(&txn, keys.clone(), kind).await.err(), Some(Error::TooLarge));
    }
}

/// A clock that never repeats, and that is behind no leader's.
fn counting_clock() -> StartTimestamp {
    static NEXT: AtomicU64 = AtomicU64::new(1 << 60);
    StartTimestamp(NEXT.fetch_add(1, Ordering::Relaxed))
}

/// With `width` keys in two groups, the commit has two phases.
#[virtual_time::test]
async fn clients_take_turns_on_a_hot_key_again_after_an_abort() {
    const TURNS: usize = 30;
    for (width, millis) in [(0, 0), (0, 3), (8, 0), (8, 3)] {
        let cluster = start_groups(2).await;
        let attempts = &Cell::new(0);
        let older = Cell::new(Some(cluster.txn_client(9).begin()));

        let take_turn = async |txn: Txn| {
            let read = txn.get_many_stored_for_update(vec![b("hot")]).await?.remove(0);
            assert!(!read.lacks_version());
            if attempts.replace(attempts.get() + 1) == 5 {
                let older = older.take().unwrap();
                older.expire("hot", Expiry::Never);
                older.commit().await?;
            }
            tokio::time::sleep(Duration::from_millis(millis)).await;
            for key in keys(width) {
                txn.put(key, "");
            }
            txn.put("hot", vec![0; read.value.unwrap_or_default().len() + 1]);
            Ok(())
        };

        let take_turns = async |seed| {
            let mut client = cluster.txn_client(seed);
            client.clock = Some(counting_clock);
            for _ in 0..TURNS {
                client.run(&take_turn).await?;
            }
            Ok::<_, Error>(())
        };

        try_join_all((1..=3).map(take_turns)).await.unwrap();
        let value = cluster.txn_client(4).begin().get("hot").await.unwrap();
        assert_eq!(value.unwrap().len(), 3 * TURNS);
        let aborts = attempts.get() - 3 * TURNS;
        assert!(aborts <= 3, "{aborts} aborts with {width} more keys and {millis} ms of work");
    }
}

#[test]
fn largest_statuses_and_intents_fit_into_an_install() {
    let mut harness = Harness::new(1, &[1]);
    let group = harness.group(1);
    let keys = keys(MAX_OPERATIONS);

    let get_many_times = |size, group: &mut _| {
        exec(group, id(size, 1), on_each(&[b("k")], &[Op::Put(vec![0; size as usize].into())]));
        exec(group, id(size, 2), on_each(&vec![b("k"); MAX_OPERATIONS], &[Op::Get]))
    };
    assert_matches!(get_many_times(27, group), Response::Outcome(Outcome::Committed(_)));
    let too_large = Response::Outcome(Outcome::Aborted(AbortReason::TooLarge));
    assert!(get_many_times(28, group) == too_large);

    let ops = [Op::Put(vec![0; 30].into()), Op::Expire(Expiry::At(Timestamp(u64::MAX)))];
    let mut prepare = prepare_command(id(1, 1), on_each(&keys[..12_000], &ops), &[0]);
    let txn2pc::Command::Prepare { leader_time, .. } = &mut prepare else { unreachable!() };
    *leader_time = Some(Timestamp(1));
    let response = group.apply(prepare);
    assert_matches!(
        response,
        Response::Votes(votes) if matches!(votes[..], [(_, Vote::Yes(_)), ..])
    );

    let mut items = group.group().serving(ShardId(0)).unwrap().attachment.items(0);
    assert!(items.all(|item| codec::size(&item) + 1024 < MAX_COMMAND_BYTES as u64));
}

#[test]
fn longest_list_of_open_requests_and_a_large_status_each_fit_into_an_install() {
    let mut harness = Harness::new(1, &[1]);
    let group = harness.group(1);
    let read = id(1, 1);
    exec(group, id(2, 1), on_each(&[b("k")], &[Op::Put(vec![0; MAX_VALUE].into())]));
    exec(group, read, on_each(&[b("k")], &[Op::Get]));
    // Sequence numbers of this size have the longest encoding.
    let others = (1..MAX_OPEN_REQUESTS as u64).map(|number| SeqNum((1 << 60) + number));
    let except = [read.seq].into_iter().chain(others).collect();
    let closed = ClosedRequests { below: SeqNum(1 << 61), except };
    let close = CloseRequest { client: read.client, closed, shards: vec![ShardId(0)] };
    group.apply(shardkv::Command::Close(close).into());
    let items = group.group().serving(ShardId(0)).unwrap().attachment.items(0);
    let sizes: Vec<_> = items.map(|item| codec::size(&item) as usize).collect();
    assert!(sizes.iter().sum::<usize>() > MAX_COMMAND_BYTES, "both are stored: {sizes:?}");
    assert!(sizes.iter().all(|size| size + 1024 < MAX_COMMAND_BYTES), "{sizes:?}");
}
