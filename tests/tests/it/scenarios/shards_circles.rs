//! Everybody waits for somebody; anything in any order.

use std::collections::BTreeSet;

use protocol::Gid;
use shardmaster::{Change, Command, Report, ShardId, ShardMap};

use super::{scenario_on, shard_store, txn_store};
use crate::shard::script::{ShardedCluster, keys};

/// The load on two shards of each group. Balancing it moves one shard each from group 1 to 2, from
/// 2 to 3, and from 3 to 1.
const UNEVEN_LOAD: [[u32; 2]; 3] = [[80, 80], [50, 5], [20, 50]];

fn shards_lost_and_gained(gid: Gid, before: &ShardMap, after: &ShardMap) -> (usize, usize) {
    let lost = |from: &ShardMap, to: &ShardMap| {
        from.shards_of(gid).filter(|shard| to.owner(*shard) != gid).count()
    };
    (lost(before, after), lost(after, before))
}

/// Reports `UNEVEN_LOAD` until the shardmaster creates a configuration in which each group loses
/// one shard and gains one.
fn force_cyclic_rebalance(cluster: &mut ShardedCluster) {
    // The groups' real load reports can override the fake ones, so this may take several attempts.
    for attempt in 0..60 {
        cluster.wait_until_installed();
        let before = cluster.map();
        let mut reports = Vec::new();
        for (gid, work) in (1..=3).map(Gid).zip(UNEVEN_LOAD) {
            // Vary the hot shards, because the shardmaster does not move a shard straight back.
            let mut shards: Vec<ShardId> = before.shards_of(gid).collect();
            let first = attempt % shards.len().max(1);
            shards.rotate_left(first);
            let work = work.into_iter().chain(std::iter::repeat(0));
            let load: Vec<(ShardId, u32)> = shards.into_iter().zip(work).collect();
            reports.push(Command::Report(Report { gid, installed: before.num, load }));
        }
        for _ in 0..3 {
            for report in &reports {
                cluster.execute_admin(report.clone());
            }
            cluster.execute_admin(Command::Tick);
        }
        let plan = cluster
            .overview()
            .and_then(|overview| overview.rebalance_plan.ok())
            .unwrap_or_default();
        let sources: BTreeSet<Gid> = plan.iter().map(|(shard, _)| before.owner(*shard)).collect();
        if (plan.len(), sources.len()) != (3, 3) {
            continue;
        }
        cluster.execute_admin(Command::Change(Change::Rebalance));
        let after = cluster.map();
        if (1..=3).all(|gid| shards_lost_and_gained(Gid(gid), &before, &after) == (1, 1)) {
            return;
        }
    }
    panic!("the shardmaster never planned a cyclic migration")
}

/// Each group loses one shard and gains one in the same configuration. This would deadlock if a
/// group waited for its incoming shard before releasing the outgoing one.
#[test]
fn cyclic_migration_does_not_deadlock() {
    scenario_on(10, txn_store(3, 200), |cluster, _| {
        let clients = cluster.populate(10);
        for _ in 0..4 {
            force_cyclic_rebalance(cluster);
        }
        cluster.wait_until_installed();
        cluster.assert_values(&clients, &keys(10), str::to_owned);
    });
}

/// Submits three moves without waiting for the migrations in between.
#[test]
fn queued_moves_reach_their_target_groups() {
    scenario_on(10, shard_store(3, 200), |cluster, _| {
        cluster.join(&[1, 2, 3]);
        let clients = cluster.populate(10);
        for round in 0..6_u32 {
            let to = |gid: u32| 1 + (gid + round) % 3;
            for gid in 0..3_u32 {
                cluster.submit_change(Change::Move(ShardId(gid as u16), Gid(to(gid))));
            }
            cluster.wait_for_admins();
            cluster.wait_until_installed();
            let map = cluster.map();
            for gid in 0..3_u32 {
                let owner = map.owner(ShardId(gid as u16)).0;
                assert!(owner == to(gid), "round {round}: shard {gid} is with {owner}");
            }
        }
        cluster.assert_values(&clients, &keys(10), str::to_owned);
    });
}
