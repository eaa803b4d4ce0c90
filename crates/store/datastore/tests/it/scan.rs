//! Listing in a group, at its leader, and the merge of several groups' pages.

use std::assert_matches;

use datastore::{KeyRange, Page, Query, QueryResult, Scan, Store};
use paxosrsm::{Codec, RequestError, StateMachine, message::Request};
use shardkv::ShardId;
use simulator::b;
use txn2pc::{Op, internals::QUEUE_TIMEOUT};

use crate::fixture::{Harness, Leader, commit, id, prepare, put};

fn query(scan: Scan) -> Query {
    Query::Scan(vec![ShardId(0), ShardId(1)], scan)
}

fn read(group: &Store, start: &str, limit: usize) -> QueryResult {
    group.query(query(Scan { limit, ..Scan::new(KeyRange { start: b(start), end: None }) }))
}

/// Returns the keys of a page, and after a `>` the key at which it continues.
fn text(page: &Page) -> String {
    let keys = page.entries.iter().map(|(key, _)| key.escape_ascii().to_string());
    let next = page.next.iter().map(|key| format!(">{}", key.escape_ascii()));
    keys.chain(next).collect::<Vec<_>>().join(" ")
}

fn page(group: &Store, start: &str, limit: usize) -> Page {
    match read(group, start, limit) {
        QueryResult::Page(page, _) => page,
        other => panic!("expected a page: {other:?}"),
    }
}

#[test]
fn page_merges_shards_in_order_and_continues_at_the_next_key() {
    let mut harness = Harness::new(2, &[1]);
    let group = harness.group(1);
    for (client, key) in (1..).zip(["3", "0", "2", "1"]) {
        put(group, client, key, "v");
    }
    assert_eq!(text(&page(group, "", 2)), "0 1 >2");
    assert_eq!(text(&page(group, "2", 2)), "2 3");
}

#[test]
fn page_ends_before_a_prepared_insert_and_waits_only_there() {
    let mut harness = Harness::new(2, &[1]);
    let group = harness.group(1);
    for (client, key) in (1..).zip(["0a", "0c", "0d"]) {
        put(group, client, key, "v");
    }
    group.apply(prepare(9, &[("0b", Op::Put(b("v"))), ("0d", Op::Get)]));
    assert_eq!(text(&page(group, "", 10)), "0a >0b");
    assert_eq!(read(group, "0b", 10), QueryResult::Blocked(id(9)));
    assert_eq!(text(&page(group, "0c", 10)), "0c 0d", "a read lock does not end a page");
}

#[test]
fn merge_hands_out_no_key_beyond_an_unread_group() {
    let mut harness = Harness::new(2, &[1, 2]);
    for (client, key) in (1..).zip(["0a", "0b", "0c"]) {
        put(harness.group(1), client, key, "v");
    }
    put(harness.group(2), 1, "1a", "v");
    assert_matches!(read(harness.group(1), "", 1), QueryResult::Page(_, it) if it == [ShardId(1)]);
    let pages = vec![page(harness.group(1), "", 2), page(harness.group(2), "", 2)];
    let scan = Scan::new(KeyRange::default());
    assert_eq!(text(&scan.merge(pages.clone())), "0a 0b >0c");
    assert_eq!(text(&Scan { limit: 1, ..scan }.merge(pages)), "0a >0b");
}

#[test]
fn write_lock_ends_a_page_only_within_its_range() {
    let mut harness = Harness::new(2, &[1]);
    let group = harness.group(1);
    for (client, key) in (1..).zip(["0r", "0w"]) {
        put(group, client, key, "old");
    }
    group.apply(prepare(9, &[("0r", Op::Get), ("0w", Op::Put(b("new")))]));
    let scan = |prefix| group.query(query(Scan::new(KeyRange::prefix(prefix))));
    assert_eq!(scan("0w"), QueryResult::Blocked(id(9)));
    for (prefix, expected) in [("0", "0r >0w"), ("0r", "0r")] {
        let QueryResult::Page(page, _) = scan(prefix) else { panic!("no page for {prefix}") };
        assert_eq!(text(&page), expected);
    }
}

/// Returns a leader at which transaction 1 has locked `0a`, and a scan that starts at that key.
fn blocked_scan() -> (Leader, u64) {
    let mut leader = Leader::new(Harness::new(2, &[1]).group(1));
    leader.send(&prepare(1, &[("0a", Op::Put(b("v")))]));
    let scan = query(Scan::new(KeyRange::prefix("0a")));
    let request = leader.0.submit(None, Request::query(scan.to_bytes()));
    (leader, request)
}

#[test]
fn blocked_scan_runs_between_decision_and_next_prepare() {
    let (mut leader, scan) = blocked_scan();
    leader.send(&prepare(2, &[("0a", Op::Delete)]));
    assert_eq!(leader.take_reply::<QueryResult>(scan), None);
    leader.send(&commit(1));
    assert_eq!(read(leader.store(), "0a", 1), QueryResult::Blocked(id(2)));
    let Some(Ok(QueryResult::Page(page, _))) = leader.take_reply(scan) else { panic!("no page") };
    assert_eq!(text(&page), "0a");
}

#[test]
fn blocked_scan_gets_busy_at_the_timeout() {
    let (mut leader, scan) = blocked_scan();
    for expected in [None, Some(Err(RequestError::Busy))] {
        leader.0.run_until(leader.0.now.plus(QUEUE_TIMEOUT / 2));
        assert_eq!(leader.take_reply::<QueryResult>(scan), expected);
    }
}
