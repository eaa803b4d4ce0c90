//! The histories of a group's shards: transactions, moves, the budget and shrinking.

use std::assert_matches;

use bytes::Bytes;
use datastore::{
    Command, KeyRange, MAX_HISTORY_BYTES, MAX_PAUSE, MAX_VALUE, Query, QueryResult, Response,
    Store, Version, Write,
    internals::{BackupCommand, BackupId},
    watch::{Changes, ChangesQuery},
};
use paxosrsm::{Metered, StateMachine, message::Request};
use shardkv::{Gid, ShardId, transfer::TransferCursor};
use simulator::b;
use txn2pc::Op;

use crate::fixture::{Ending, Harness, Leader, decide, exec, prepare, put, write};

fn start_watch(group: &mut Store, shards: &[u16]) {
    let response = group.apply(Command::StartWatch(shards.iter().copied().map(ShardId).collect()));
    assert_matches!(response, Response::LastVersions(_));
}

fn changes(group: &Store, after: &[(u16, u64)]) -> Changes {
    let after = after.iter().map(|(shard, version)| (ShardId(*shard), Version(*version))).collect();
    let query = ChangesQuery { range: KeyRange::default(), after, can_wait: false };
    match group.query(Query::Changes(query)) {
        QueryResult::Changes(changes) => changes,
        other => panic!("expected changes: {other:?}"),
    }
}

fn versions(changes: &Changes) -> Vec<u64> {
    assert!(!changes.is_compacted);
    changes.changes.iter().map(|(_, change)| change.version.0).collect()
}

#[test]
fn transaction_is_recorded_at_its_commit_and_an_abort_never() {
    let mut harness = Harness::new(2, &[1, 2]);
    let group = harness.group(1);
    start_watch(group, &[0]);

    for (client, ending) in [(1, Ending::Abort), (2, Ending::Commit)] {
        group.apply(prepare(client, &[("0a", Op::Append(b("x")))]));
        assert!(changes(group, &[(0, 0)]).is_idle());
        // A repeated decision adds no change.
        group.apply(decide(client, ending));
        group.apply(decide(client, ending));
    }

    let [(ShardId(0), change)] = &changes(group, &[(0, 0)]).changes[..] else {
        panic!("one change")
    };
    assert_eq!(
        (change.version, &change.write),
        (Version(1), &Write::Set { value: b("x"), deadline: None })
    );
}

#[test]
fn new_owner_continues_the_history_and_has_most_of_it_before_the_freeze() {
    let mut harness = Harness::new(2, &[1, 2]);
    put(harness.group(1), 1, "0before the watch", "v");
    start_watch(harness.group(1), &[0]);
    let large = Bytes::from(vec![7; 40 << 10]);
    for client in 2..=30 {
        put(harness.group(1), client, "0a", large.clone());
    }
    harness.begin_migration(0);
    while matches!(harness.copy_chunk().next, TransferCursor::History { .. }) {}
    let (_, copy) = harness.groups[&Gid(2)].group().owned().next().expect("an incoming shard");
    assert!(copy.shard.table().history().expect("a history").bytes() > 29 * large.len());
    assert_eq!(changes(harness.group(2), &[(0, 1), (1, 0)]).moved, [ShardId(0)]);

    put(harness.group(1), 31, "0during the move", "v");
    harness.finish_migrations();
    put(harness.group(2), 32, "0after the move", "v");
    assert_eq!(versions(&changes(harness.group(2), &[(0, 29)])), [30, 31, 32]);
    assert_eq!(versions(&changes(harness.group(2), &[(0, 1)]))[..2], [2, 3]);
    assert!(changes(harness.group(2), &[(0, 0)]).is_compacted);
}

#[test]
fn group_discards_its_oldest_changes_whichever_shard_has_the_most() {
    let mut harness = Harness::new(2, &[1]);
    let group = harness.group(1);
    start_watch(group, &[0, 1]);
    put(group, 1, "1old", "v");
    let value = Bytes::from(vec![7; MAX_VALUE]);
    let fit = (MAX_HISTORY_BYTES / MAX_VALUE) as u64 - 1;
    for number in 0..fit {
        put(group, 2 + number, "0busy", value.clone());
    }
    assert_eq!(versions(&changes(group, &[(1, 0), (0, 0)])), [1, 1]);
    put(group, 2 + fit, "0busy", value);
    assert!(changes(group, &[(0, 0)]).is_compacted && changes(group, &[(1, 0)]).is_compacted);
    assert_eq!(versions(&changes(group, &[(1, 1), (0, 1)])), [2]);
}

#[test]
fn unwatched_shard_keeps_no_history_even_after_a_move() {
    let mut harness = Harness::new(2, &[1, 2]);
    put(harness.group(1), 1, "0a", "v");
    harness.begin_migration(0);
    harness.finish_migrations();
    assert!(
        harness.group(2).group().owned().all(|(_, owned)| owned.shard.table().history().is_none())
    );
}

#[test]
fn arriving_history_counts_toward_the_budget_at_once() {
    let mut harness = Harness::new(2, &[1, 2]);
    let value = Bytes::from(vec![7; MAX_VALUE]);
    start_watch(harness.group(1), &[0]);
    put(harness.group(1), 1, "0a", value.clone());
    start_watch(harness.group(2), &[1]);
    for client in 1..(MAX_HISTORY_BYTES / MAX_VALUE) as u64 {
        put(harness.group(2), client, "1a", value.clone());
    }
    assert!(!changes(harness.group(2), &[(1, 0)]).is_compacted);
    harness.begin_migration(0);
    harness.finish_migrations();
    assert!(changes(harness.group(2), &[(1, 0)]).is_compacted);
    assert_eq!(versions(&changes(harness.group(2), &[(1, 1)])), [2]);
    assert_eq!(versions(&changes(harness.group(2), &[(0, 0)])), [1]);
}

#[test]
fn shrinking_cuts_the_largest_history_and_waits_for_the_end_of_a_pause() {
    let mut harness = Harness::new(2, &[1]);
    let group = harness.group(1);
    start_watch(group, &[0, 1]);
    put(group, 1, "1small", "v");
    for client in 2..=4 {
        put(group, client, "0large", vec![7; 1000]);
    }
    assert_eq!(group.shrink_command(4000), None);
    let backup = BackupId { number: 1, nonce: 0 };
    group.apply(Command::Backup(BackupCommand::Pause(backup, MAX_PAUSE)));
    assert_eq!(group.shrink_command(2000), None);
    group.end_backup();
    group.apply(group.shrink_command(2000).expect("the histories are too large"));
    assert!(group.usage().freed_bytes > 2000);
    assert!(changes(group, &[(0, 1)]).is_compacted);
    assert_eq!(versions(&changes(group, &[(1, 0), (0, 2)])), [1, 3]);
}

/// A delete adds to the history what it frees, until the history has reached its share.
#[test]
fn full_group_keeps_a_history_of_at_most_two_percent_of_its_data() {
    let mut harness = Harness::new(1, &[1]);
    start_watch(harness.group(1), &[0]);
    let mut leader = Leader::new(harness.group(1));
    for client in 1..=300 {
        let put = kvpaxos::Command::Put(b(&format!("0 {client}")), vec![7; 2000].into());
        leader.send(&write(client, put));
    }

    leader.0.call(None, Request::Headroom { disk: 0, memory: None });
    leader.0.sync();
    let usage = leader.store().usage();
    let per_mille = usage.overhead.cache_bytes * 1000 / usage.data_bytes;
    assert!((10..=20).contains(&per_mille), "{usage:?}");
}

#[test]
fn shrinking_also_discards_the_values_kept_for_retries() {
    let mut harness = Harness::new(1, &[1]);
    let group = harness.group(1);
    put(group, 1, "a", vec![7; 10_000]);
    group.apply(exec((2, 0), &[("a", Op::Get), ("b", Op::Put(b("v")))]));
    group.apply(group.shrink_command(1000).expect("the kept value is too large"));
    assert_eq!(group.shrink_command(1000), None);
}
