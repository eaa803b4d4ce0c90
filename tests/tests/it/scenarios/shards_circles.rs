//! Everybody waits for somebody; anything in any order.

use std::collections::BTreeSet;

use protocol::Gid;
use shardmaster::{Change, Command, Report, ShardId, ShardMap};

use super::{scenario_on, shard_store, txn_store};
use crate::shard::scene::{Town, keys};

/// The work on two shards of each group. To even it out the shardmaster sends the first shard of the first
/// group to the second, the first of the second to the third, and one of the third to the first.
const UNEVEN: [[u32; 2]; 3] = [[80, 80], [50, 5], [20, 50]];

/// How many shards a group gives and gets from one configuration to another.
fn moved(gid: Gid, before: &ShardMap, after: &ShardMap) -> (usize, usize) {
    let gone = |from: &ShardMap, to: &ShardMap| {
        from.shards_of(gid).filter(|shard| to.owner(*shard) != gid).count()
    };
    (gone(before, after), gone(after, before))
}

/// Groups say that they have this much to do, and the shardmaster balances it, until it does so in a
/// circle: each group gives a shard and gets one.
fn go_round(town: &mut Town) {
    // A group that counts what it really does in the same moment is believed as well.
    for attempt in 0..60 {
        town.installed();
        let before = town.map();
        let mut reports = Vec::new();
        for (gid, work) in (1..=3).map(Gid).zip(UNEVEN) {
            // What was moved just now would not go back.
            let mut shards: Vec<ShardId> = before.shards_of(gid).collect();
            let first = attempt % shards.len().max(1);
            shards.rotate_left(first);
            let work = work.into_iter().chain(std::iter::repeat(0));
            let work: Vec<(ShardId, u32)> = shards.into_iter().zip(work).collect();
            reports.push(Command::Report(Report { gid, reached: before.num, work }));
        }
        for _ in 0..3 {
            for report in &reports {
                town.tell(report.clone());
            }
            town.tell(Command::Tick);
        }
        let plan = town.overview().and_then(|overview| overview.plan.ok()).unwrap_or_default();
        let give: BTreeSet<Gid> = plan.iter().map(|(shard, _)| before.owner(*shard)).collect();
        if (plan.len(), give.len()) != (3, 3) {
            continue;
        }
        town.tell(Command::Change(Change::Rebalance));
        let after = town.map();
        if (1..=3).all(|gid| moved(Gid(gid), &before, &after) == (1, 1)) {
            return;
        }
    }
    panic!("no shards went round")
}

/// In one configuration each group gives a shard and gets one: nobody may wait until he has got his before
/// he gives.
#[test]
fn shards_go_round_in_a_circle() {
    scenario_on(10, txn_store(3, 200), |town, _| {
        let clients = town.fill(10);
        for _ in 0..4 {
            go_round(town);
        }
        town.installed();
        town.exact(&clients, &keys(10), str::to_owned);
    });
}

/// The same with three changes, one behind the other, of which each waits for the one before.
#[test]
fn three_changes_at_once_end_as_ordered() {
    scenario_on(10, shard_store(3, 200), |town, _| {
        town.join(&[1, 2, 3]);
        let clients = town.fill(10);
        for round in 0..6_u32 {
            let to = |gid: u32| 1 + (gid + round) % 3;
            for gid in 0..3_u32 {
                town.order(Change::Move(ShardId(gid as u16), Gid(to(gid))));
            }
            town.ordered();
            town.installed();
            let map = town.map();
            for gid in 0..3_u32 {
                let owner = map.owner(ShardId(gid as u16)).0;
                assert!(owner == to(gid), "round {round}: shard {gid} is with {owner}");
            }
        }
        town.exact(&clients, &keys(10), str::to_owned);
    });
}
