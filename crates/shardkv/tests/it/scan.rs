//! Listing in a group, and the merge of several groups' pages.

use kvpaxos::MAX_PAGE_KEYS;
use paxosrsm::StateMachine;
use shardkv::{
    Group, KeyRange, MiniTransaction, Op, Page, Query, QueryResult, Scan, ShardId, TxnId,
};
use testkit::{TestCluster, b, direct::Harness};

use crate::fixture::{body, exec, id, prepare_command};

fn put(group: &mut Group, seq: u64, key: &str) {
    exec(group, id(seq, 1), MiniTransaction::single(b(key), Op::Put(b("v"))));
}

fn read(group: &Group, start: &str, limit: usize) -> QueryResult {
    let scan = Scan { limit, ..Scan::new(KeyRange { start: b(start), end: None }) };
    group.query(Query::Scan(vec![ShardId(0), ShardId(1)], scan))
}

/// Returns the keys of a page, and after a `>` the key at which it continues.
fn text(page: &Page) -> String {
    let keys = page.entries.iter().map(|(key, _)| key.escape_ascii().to_string());
    let next = page.next.iter().map(|key| format!(">{}", key.escape_ascii()));
    Vec::from_iter(keys.chain(next)).join(" ")
}

fn page(group: &Group, start: &str, limit: usize) -> Page {
    match read(group, start, limit) {
        QueryResult::Page(page, _) => page,
        other => panic!("expected a page: {other:?}"),
    }
}

#[test]
fn page_merges_shards_in_order_and_continues_at_the_next_key() {
    let mut harness = Harness::new(2, &[1]);
    let group = harness.group(1);
    (1..).zip(["3", "0", "2", "1"]).for_each(|(seq, key)| put(group, seq, key));
    assert_eq!(text(&page(group, "", 2)), "0 1 >2");
    assert_eq!(text(&page(group, "2", 2)), "2 3");
}

#[test]
fn page_ends_before_a_prepared_insert_and_waits_only_there() {
    let mut harness = Harness::new(2, &[1]);
    let group = harness.group(1);
    (1..).zip(["0a", "0c", "0d"]).for_each(|(seq, key)| put(group, seq, key));
    let txn: TxnId = id(9, 1);
    group.apply(prepare_command(txn, body(&[("0b", Op::Put(b("v"))), ("0d", Op::Get)]), &[0, 1]));
    assert_eq!(text(&page(group, "", 10)), "0a >0b");
    assert_eq!(read(group, "0b", 10), QueryResult::Blocked(txn));
    assert_eq!(text(&page(group, "0c", 10)), "0c 0d", "a read lock does not end a page");
}

#[test]
fn merge_hands_out_no_key_beyond_an_unread_group() {
    let mut harness = Harness::new(2, &[1, 2]);
    (1..).zip(["0a", "0b", "0c"]).for_each(|(seq, key)| put(harness.group(1), seq, key));
    put(harness.group(2), 1, "1a");
    assert!(
        matches!(read(harness.group(1), "", 1), QueryResult::Page(_, it) if it == [ShardId(1)])
    );
    let pages = vec![page(harness.group(1), "", 2), page(harness.group(2), "", 2)];
    let scan = Scan::new(KeyRange::default());
    assert_eq!(text(&scan.merge(pages.clone())), "0a 0b >0c");
    assert_eq!(text(&Scan { limit: 1, ..scan }.merge(pages)), "0a >0b");
}

#[tokio::test]
async fn listing_returns_each_key_once_while_its_shard_moves() {
    let cluster = TestCluster::sharded(&[&[1], &[2, 3]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);
    let keys = Vec::from_iter((0..3 * MAX_PAGE_KEYS).map(|number| b(&format!("key/{number:05}"))));
    for part in keys.chunks(512) {
        let ops = part.iter().map(|key| (key.clone(), Op::Put(b("v")))).collect();
        let written = client.exec(MiniTransaction { compares: Vec::new(), ops }).await;
        written.expect("a reply").expect("a commit");
    }
    let is_moved = std::cell::Cell::new(false);
    let move_shards = async {
        cluster.join(2).await;
        cluster.join(3).await;
        cluster.leave(1).await;
        is_moved.set(true);
    };
    let list_repeatedly = async {
        while !is_moved.get() {
            let (mut listed, mut scan) = (Vec::new(), Scan::new(KeyRange::prefix("key/")));
            loop {
                let page = client.scan(scan.clone()).await.expect("a page");
                listed.extend(page.entries.into_iter().map(|(key, _)| key));
                let Some(next) = page.next else { break };
                scan.range.start = next;
            }
            assert!(listed == keys, "{} of {} keys", listed.len(), keys.len());
        }
    };
    tokio::join!(move_shards, list_repeatedly);
}

#[tokio::test]
async fn prefix_with_a_hash_tag_needs_only_its_own_group() {
    let mut cluster = TestCluster::sharded(&[&[1], &[2]]).await;
    cluster.join(1).await;
    cluster.join(2).await;
    let client = cluster.shard_client(1);
    client.put(b("user{7}/a"), b("v")).await.expect("put");
    let map = client.latest_map().await.expect("a map");
    let other = 3 - map.owner(map.shard_of(b"{7}")).0;
    cluster.members(other).into_keys().for_each(|node| cluster.kill(node));
    let page = client.scan(Scan::new(KeyRange::prefix("user{7}"))).await.expect("a page");
    assert_eq!(text(&page), "user{7}/a");
}
