//! The histories of a group's shards: transactions, moves and the budget.

use bytes::Bytes;
use kvpaxos::{
    MAX_HISTORY_BYTES, MAX_VALUE,
    watch::{Changes, ChangesQuery},
};
use paxosrsm::StateMachine;
use shardkv::{
    Command, Decision, Gid, Group, KeyRange, Op, ParticipantCommand, Query, QueryResult, Response,
    ShardId, TransferCursor, Version, Write,
};
use testkit::{TestCluster, b, direct::Harness};

use crate::fixture::{body, exec, id, prepare_command};

fn start_watch(group: &mut Group, shards: &[u16]) {
    let response = group.apply(Command::StartWatch(shards.iter().copied().map(ShardId).collect()));
    assert!(matches!(response, Response::Clocks(_)), "{response:?}");
}

fn put(group: &mut Group, client: u64, key: &str, value: Bytes) {
    exec(group, id(client, 1), body(&[(key, Op::Put(value))]));
}

fn changes(group: &Group, after: &[(u16, u64)]) -> Changes {
    let after = after.iter().map(|(shard, version)| (*shard, Version(*version))).collect();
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
    for (client, commit) in [(1, false), (2, true)] {
        let id = id(client, 1);
        group.apply(prepare_command(id, body(&[("0a", Op::Append(b("x")))]), &[0, 1]));
        assert!(changes(group, &[(0, 0)]).is_idle());
        let participants = vec![ShardId(0), ShardId(1)];
        let decisions = vec![Decision { id, shard: ShardId(0), commit, participants }; 2];
        group
            .apply(Command::Participant(ParticipantCommand::Decide { decisions, can_wait: false }));
    }
    let [(0, change)] = &changes(group, &[(0, 0)]).changes[..] else { panic!("one change") };
    assert_eq!((change.version, &change.write), (Version(1), &Write::Set(b("x"), None)));
}

#[test]
fn new_owner_continues_the_history_and_has_most_of_it_before_the_freeze() {
    let mut harness = Harness::new(2, &[1, 2]);
    put(harness.group(1), 1, "0before the watch", b("v"));
    start_watch(harness.group(1), &[0]);
    let large = Bytes::from(vec![7; 40 << 10]);
    (2..=30).for_each(|client| put(harness.group(1), client, "0a", large.clone()));
    harness.begin_migration(0);
    while matches!(harness.copy_chunk().next, TransferCursor::History(..)) {}
    let (_, copy) = harness.groups[&Gid(2)].owned().next().expect("an incoming shard");
    assert!(copy.shard.table().history().expect("a history").bytes() > 29 * large.len());
    assert_eq!(changes(harness.group(2), &[(0, 1), (1, 0)]).moved, [0]);

    put(harness.group(1), 31, "0during the move", b("v"));
    harness.finish_migrations();
    put(harness.group(2), 32, "0after the move", b("v"));
    assert_eq!(versions(&changes(harness.group(2), &[(0, 29)])), [30, 31, 32]);
    assert_eq!(versions(&changes(harness.group(2), &[(0, 1)]))[..2], [2, 3]);
    assert!(changes(harness.group(2), &[(0, 0)]).is_compacted);
}

#[test]
fn group_discards_its_oldest_changes_whichever_shard_has_the_most() {
    let mut harness = Harness::new(2, &[1]);
    let group = harness.group(1);
    start_watch(group, &[0, 1]);
    put(group, 1, "1old", b("v"));
    let value = Bytes::from(vec![7; MAX_VALUE]);
    let fit = (MAX_HISTORY_BYTES / MAX_VALUE) as u64 - 1;
    (0..fit).for_each(|number| put(group, 2 + number, "0busy", value.clone()));
    assert_eq!(versions(&changes(group, &[(1, 0), (0, 0)])), [1, 1]);
    put(group, 2 + fit, "0busy", value);
    assert!(changes(group, &[(0, 0)]).is_compacted && changes(group, &[(1, 0)]).is_compacted);
    assert_eq!(versions(&changes(group, &[(1, 1), (0, 1)])), [2]);
}

#[test]
fn unwatched_shard_keeps_no_history_even_after_a_move() {
    let mut harness = Harness::new(2, &[1, 2]);
    put(harness.group(1), 1, "0a", b("v"));
    harness.begin_migration(0);
    harness.finish_migrations();
    assert!(harness.group(2).owned().all(|(_, owned)| owned.shard.table().history().is_none()));
}

#[tokio::test]
async fn watch_follows_moves_and_a_failover_and_resumes_from_its_position() {
    let mut cluster = TestCluster::sharded(&[&[1], &[2, 3]]).await;
    cluster.join(1).await;
    let client = cluster.shard_client(1);
    let mut watch = client.watch(KeyRange::prefix("key/"), None).await.expect("a watch");
    for round in 0..5 {
        let mut written = Vec::new();
        let write = async {
            for number in 0..40 {
                let key = b(&format!("key/{number:02}"));
                written.push((key.clone(), client.put(key, b("v")).await.expect("put")));
                client.put(b(&format!("other/{number}")), b("v")).await.expect("put");
            }
        };
        let mut seen = Vec::new();
        let read = async {
            while seen.len() < 40 {
                let change = watch.next().await.expect("a change");
                seen.push((change.key, change.version));
            }
        };
        let disturb = async {
            match round {
                0 | 1 => cluster.join(round + 2).await,
                2 => cluster.leave(1).await,
                _ => {}
            }
        };
        tokio::join!(write, read, disturb);
        seen.sort();
        assert_eq!(seen, written);
        if round == 2 {
            let map = client.latest_map().await.expect("a map");
            let group = cluster.shard_connections(2).group(Gid(2), &map);
            let status = group.status(group.servers()[0]).await.expect("a status");
            cluster.kill(status.replica.consensus.leader.expect("a leader"));
        } else if round == 3 {
            let saved = watch.position().to_string().parse().ok();
            watch = client.watch(KeyRange::prefix("key/"), saved).await.expect("a watch");
        }
    }
}
