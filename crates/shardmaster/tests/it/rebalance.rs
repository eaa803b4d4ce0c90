//! Load-based rebalancing and its rules against oscillation.
//!
//! An imbalance must last 3 ticks before shards move, and a shard may move back after 30 ticks.
//! `report` takes a group id, its installed configuration number, and pairs of shard id and load.

use std::assert_matches;

use paxosrsm::Service;
use protocol::Gid;

use crate::fixture::{apply, assert_applied, join, report};
use shardmaster::{
    Change, Command, NoRebalance, Query, QueryResult, Refusal, Response, Scheme, ShardId,
    ShardMaster,
};

/// Returns a shardmaster with two groups, where group 1 has all the load.
fn imbalanced_master() -> ShardMaster {
    let mut master = ShardMaster::new(Scheme::HashTag, 8);
    assert_applied(&mut master, join(&[1, 2]));
    let load: Vec<(u16, u32)> = master
        .latest()
        .shards_of(Gid(1))
        .map(|shard| (shard.0, 100 + u32::from(shard.0)))
        .collect();
    report(&mut master, 1, 1, &load);
    master
}

/// Advances the clock while both groups keep reporting.
fn advance(master: &mut ShardMaster, ticks: u64) {
    for _ in 0..ticks {
        for gid in 1..=2 {
            report(master, gid, 0, &[]);
        }
        assert_eq!(master.apply(Command::Tick), Response::Ok);
    }
}

fn no_rebalance(reason: NoRebalance) -> Response {
    Response::Refused(Refusal::NoRebalance(reason))
}

#[test]
fn sustained_imbalance_moves_planned_shards() {
    let mut master = imbalanced_master();
    assert_eq!(
        apply(&mut master, Change::Rebalance),
        no_rebalance(NoRebalance::ImbalanceTooRecent)
    );

    advance(&mut master, 3);
    let QueryResult::Overview(overview) = master.query(Query::Overview) else {
        panic!("expected Overview")
    };
    let plan = overview.rebalance_plan.expect("a rebalance is due");

    let before = master.latest().clone();
    let after = assert_applied(&mut master, Change::Rebalance);
    let moved: Vec<(ShardId, Gid)> = after
        .shards()
        .filter(|(shard, assignment)| before.owner(*shard) != assignment.gid)
        .map(|(shard, assignment)| (shard, assignment.gid))
        .collect();
    assert_eq!((moved.len(), plan.len()), (2, 2), "half of the busy shards move");
    assert!(plan.iter().all(|planned| moved.contains(planned)));

    assert_eq!(apply(&mut master, Change::Rebalance), no_rebalance(NoRebalance::Balanced));
}

#[test]
fn rebalance_avoids_reverse_and_useless_moves() {
    let mut master = imbalanced_master();
    advance(&mut master, 3);
    let after = assert_applied(&mut master, Change::Rebalance);

    // Now all load is on the shards that group 2 has just received.
    let shards_of = |gid| after.shards_of(Gid(gid)).map(|shard| shard.0);
    let moved: Vec<u16> = shards_of(2)
        .filter(|shard| after.assignments[usize::from(*shard)].previous_owner == Gid(1))
        .collect();
    let idle: Vec<(u16, u32)> = shards_of(1).map(|shard| (shard, 0)).collect();
    let hot: Vec<(u16, u32)> = moved.iter().map(|shard| (*shard, 500)).collect();
    report(&mut master, 1, 2, &idle);
    report(&mut master, 2, 2, &hot);
    assert_eq!(
        apply(&mut master, Change::Rebalance),
        no_rebalance(NoRebalance::ImbalanceTooRecent)
    );

    advance(&mut master, 2);
    assert_eq!(
        apply(&mut master, Change::Rebalance),
        no_rebalance(NoRebalance::ImbalanceTooRecent)
    );

    advance(&mut master, 1);
    assert_eq!(
        apply(&mut master, Change::Rebalance),
        no_rebalance(NoRebalance::NoUsefulMove),
        "shards may not move back yet"
    );

    advance(&mut master, 30);
    assert_matches!(apply(&mut master, Change::Rebalance), Response::Changed(_));

    // Moving a single hot shard would only move the imbalance.
    let mut master = imbalanced_master();
    let load: Vec<(u16, u32)> = master
        .latest()
        .shards_of(Gid(1))
        .zip([900, 0, 0, 0])
        .map(|(shard, ops)| (shard.0, ops))
        .collect();
    report(&mut master, 1, 1, &load);
    advance(&mut master, 5);
    assert_eq!(apply(&mut master, Change::Rebalance), no_rebalance(NoRebalance::NoUsefulMove));
}

#[test]
fn missing_report_blocks_rebalance() {
    let mut master = imbalanced_master();
    advance(&mut master, 3);
    for _ in 0..2 {
        report(&mut master, 1, 1, &[]);
        master.apply(Command::Tick);
    }
    assert_eq!(
        apply(&mut master, Change::Rebalance),
        no_rebalance(NoRebalance::NoRecentReport(Gid(2)))
    );
    report(&mut master, 2, 1, &[]);
    assert_matches!(apply(&mut master, Change::Rebalance), Response::Changed(_));
}

#[test]
fn auto_rebalance_runs_only_when_enabled() {
    let mut master = imbalanced_master();
    advance(&mut master, 10);
    assert_eq!(master.latest().num.0, 1, "automatic rebalancing is off");
    assert_eq!(master.apply(Command::SetAutoRebalance(true)), Response::Ok);
    advance(&mut master, 1);
    assert_eq!(master.latest().num.0, 2);
    advance(&mut master, 20);
    assert_eq!(master.latest().num.0, 2, "one rebalance is enough");
}
