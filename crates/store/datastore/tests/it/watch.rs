//! Watches: the query, the leader's waiting queries, and the client's position.

use std::assert_matches;

use datastore::Query;
use datastore::watch::{
    Changes, ChangesQuery, MAX_EXAMINED_CHANGES, MAX_HELD_QUERIES, MAX_HELD_QUERY_BYTES, MAX_HOLD,
    Position, WatchEnded, WatchProgress, Watchers,
};
use paxosrsm::{
    Codec,
    scheduler::{Action, Pending},
};
use protocol::{ClusterId, Time};
use shardkv::ShardId;
use simulator::b;
use table::{KeyRange, Table, Version, Write};

fn watched_table() -> Table {
    let mut table = Table::default();
    table.start_history();
    table
}

fn put(table: &mut Table, key: &str) {
    table.write(key.as_bytes(), &Write::Set { value: b("v"), deadline: None });
}

fn query(prefix: &str, after: u64) -> ChangesQuery {
    let after = vec![(ShardId(0), Version(after))];
    ChangesQuery { range: KeyRange::prefix(b(prefix)), after, can_wait: true }
}

fn origin(shards: usize) -> Position {
    Position::new(ClusterId(7), &KeyRange::default(), ShardId(0), vec![Version(0); shards])
}

#[test]
fn full_replies_skip_nothing_and_starve_no_shard() {
    let mut tables = [watched_table(), watched_table()];
    for number in 0..2 * MAX_EXAMINED_CHANGES {
        put(&mut tables[0], &number.to_string());
    }
    put(&mut tables[1], "quiet");
    let mut progress = WatchProgress::new(KeyRange::default(), origin(2), None).expect("a watch");
    let shards = [0, 1].map(ShardId);
    let mut rounds = Vec::new();
    loop {
        let reply = progress.query(&shards).read(|shard| tables.get(usize::from(shard.0)));
        if reply.is_idle() {
            break;
        }
        progress.on_reply(&shards, reply);
        rounds.push(std::iter::from_fn(|| progress.next_change().unwrap()).collect::<Vec<_>>());
    }
    assert!(rounds[..2].iter().flatten().any(|change| change.key == "quiet"));
    let busy = rounds.iter().flatten().filter(|change| change.key != "quiet");
    assert!(busy.map(|change| change.version.0).eq(1..=2 * MAX_EXAMINED_CHANGES as u64));
}

#[test]
fn version_outside_the_history_is_compacted() {
    let mut table = watched_table();
    for key in ["a", "b", "c"] {
        put(&mut table, key);
    }
    table.trim_history(table.history().expect("a history").bytes() - 1);
    let is_compacted = |table: &Table, after| query("", after).read(|_| Some(table)).is_compacted;
    assert_eq!([0, 1, 3, 4].map(|after| is_compacted(&table, after)), [true, false, false, true]);
    table.skip_to(Version(100));
    assert_eq!([3, 100].map(|after| is_compacted(&table, after)), [true, false]);
}

/// Removes the actions, and returns the queries that they evaluate.
fn released(out: &mut Vec<Action>) -> Vec<ChangesQuery> {
    let decode = |action| {
        let Action::Evaluate(request) = action else { panic!("{action:?}") };
        let Some(Query::Changes(query)) = Query::decode(&request.bytes) else { panic!("a query") };
        query
    };
    out.drain(..).map(decode).collect()
}

#[test]
fn held_query_is_released_by_its_own_change_or_by_time() {
    let mut table = watched_table();
    let mut watchers = Watchers::default();
    let out = &mut Vec::new();
    for prefix in ["a", "b"] {
        watchers.hold(Pending::own(&()), query(prefix, 0), |_| Some(&table), out);
    }
    for key in ["other", "a1"] {
        assert!(out.is_empty());
        put(&mut table, key);
        watchers.on_entry_applied(|_| Some(&table), out);
    }
    assert_eq!(released(out), [ChangesQuery { can_wait: false, ..query("a", 1) }]);
    watchers.advance(Time::ZERO.plus(MAX_HOLD), out);
    assert_eq!(released(out), [ChangesQuery { can_wait: false, ..query("b", 2) }]);
}

#[test]
fn held_queries_are_bounded_and_released_when_their_shard_leaves() {
    let table = watched_table();
    let mut watchers = Watchers::default();
    let out = &mut Vec::new();
    for _ in 0..=MAX_HELD_QUERIES {
        watchers.hold(Pending::own(&()), query("a", 0), |_| Some(&table), out);
    }
    assert_matches!(std::mem::take(out)[..], [Action::Reject(_)]);
    watchers.on_entry_applied(|_| None, out);
    assert_eq!(released(out).len(), MAX_HELD_QUERIES);
}

#[test]
fn held_queries_of_many_shards_are_bounded_by_their_size() {
    let table = watched_table();
    let mut watchers = Watchers::default();
    let after: Vec<_> = (0..4096).map(|shard| (ShardId(shard), Version(0))).collect();
    let expected = MAX_HELD_QUERY_BYTES / size_of_val(after.as_slice());
    let wide = ChangesQuery { after, ..query("a", 0) };

    // The second round shows that released queries no longer count.
    for _ in 0..2 {
        let mut out = Vec::new();
        let held = (0..MAX_HELD_QUERIES).find(|_| {
            watchers.hold(Pending::own(&()), wide.clone(), |_| Some(&table), &mut out);
            !out.is_empty()
        });
        assert_eq!(held, Some(expected));
        watchers.on_entry_applied(|_| None, &mut out);
    }
}

#[test]
fn moved_shard_is_asked_for_apart_until_it_is_found() {
    let mut progress = WatchProgress::new(KeyRange::default(), origin(3), None).expect("a watch");
    let [first, moved, last] = [0, 1, 2].map(ShardId);
    let sets = |progress: &WatchProgress| progress.shard_sets(|shards| vec![shards.to_vec()]);
    progress.on_reply(&[first, moved, last], Changes { moved: vec![moved], ..Changes::default() });
    assert_eq!(sets(&progress), [vec![first, last], vec![moved]]);
    assert!(progress.query(&[first, last]).can_wait && !progress.query(&[moved]).can_wait);
    progress.on_reply(&[moved], Changes::default());
    assert_eq!(sets(&progress), [[first, moved, last]]);
}

#[test]
fn position_is_refused_if_it_is_cut_or_foreign() {
    let saved = Position { versions: vec![Version(5), Version(12)], ..origin(2) };
    let text = saved.to_string();
    assert_eq!(text.parse(), Ok(saved.clone()));
    assert!((0..text.len()).all(|length| text[..length].parse::<Position>().is_err()));
    let other_range =
        Position::new(ClusterId(7), &KeyRange::prefix("a"), ShardId(0), origin(2).versions);
    for current in [origin(1), other_range, Position { cluster: ClusterId(8), ..origin(2) }] {
        let resumed = WatchProgress::new(KeyRange::default(), current, Some(saved.clone()));
        assert_eq!(resumed.err(), Some(WatchEnded::ForeignPosition));
    }
}
