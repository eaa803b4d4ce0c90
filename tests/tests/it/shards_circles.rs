//! Acceptance 8.7-22 and 8.7-23: everybody waits for somebody; anything in any order.

use std::{collections::BTreeSet, time::Duration};

use paxosrsm::ClientId;
use protocol::Gid;
use shardmaster::{Change, Command, Report, ShardId, ShardMap};
use sim::Trouble;
use synod_tests::{
    play::play,
    scene::{at_most_ms, ms, put},
    shard::{
        Shape, day,
        scene::{Town, keys},
    },
};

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
fn go_round(town: &mut Town) -> Result<(), Trouble> {
    // A group that counts what it really does in the same moment is believed as well.
    for attempt in 0..60 {
        town.installed()?;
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
        // Time passes quickly here, and its clients are alive.
        town.tell(Command::Renew((1..=99).map(ClientId).collect()))?;
        for _ in 0..3 {
            for report in &reports {
                town.tell(report.clone())?;
            }
            town.tell(Command::Tick)?;
        }
        let plan = town.overview().and_then(|overview| overview.plan.ok()).unwrap_or_default();
        let give: BTreeSet<Gid> = plan.iter().map(|(shard, _)| before.owner(*shard)).collect();
        if (plan.len(), give.len()) != (3, 3) {
            continue;
        }
        town.tell(Command::Change { change: Change::Rebalance, only: Some(before.num) })?;
        let after = town.map();
        if (1..=3).all(|gid| moved(Gid(gid), &before, &after) == (1, 1)) {
            return Ok(());
        }
    }
    Err(town.trouble("no shards went round".into()))
}

/// In one configuration each group gives a shard and gets one: nobody may wait until he has got his before
/// he gives.
#[test]
fn shards_go_round_in_a_circle() {
    let name = "s8_7_22_shards_go_round_in_a_circle";
    play(name, 0..100, at_most_ms("four circles at 20 % loss"), |seed| {
        let mut town = Town::market(3, seed, 200)?;
        let clients = town.guests(10);
        town.each(&clients, &keys(10), |key| put(key, key))?;
        for _ in 0..4 {
            go_round(&mut town)?;
        }
        town.installed()?;
        town.exact(&clients, &keys(10), str::to_owned)?;
        let took = ms(Duration::from_nanos(town.world.now().0));
        Ok((town.end()?, took))
    });
}

/// The same with three changes, one behind the other, of which each waits for the one before.
#[test]
fn three_changes_at_once_end_as_ordered() {
    let name = "s8_7_22_three_changes_at_once_end_as_ordered";
    play(name, 0..30, at_most_ms("six times at 20 % loss"), |seed| {
        let mut town = Town::town(3, 3, seed, 200);
        town.join(&[1, 2, 3])?;
        let clients = town.guests(10);
        town.each(&clients, &keys(10), |key| put(key, key))?;
        for round in 0..6_u32 {
            let to = |gid: u32| 1 + (gid + round) % 3;
            for gid in 0..3_u32 {
                town.order(Change::Move(ShardId(gid as u16), Gid(to(gid))));
            }
            town.ordered()?;
            town.installed()?;
            let map = town.map();
            for gid in 0..3_u32 {
                let owner = map.owner(ShardId(gid as u16)).0;
                town.demand(owner == to(gid), || {
                    format!("round {round}: shard {gid} is with {owner}")
                })?;
            }
        }
        town.exact(&clients, &keys(10), str::to_owned)?;
        let took = ms(Duration::from_nanos(town.world.now().0));
        Ok((town.end()?, took))
    });
}

/// `shardkv::suite::moves` searches small worlds in every order, with a group that stands for its log. Here
/// groups have one replica or three, and the order is random.
#[test]
fn four_clients_and_groups_of_one_and_of_three() {
    let name = "s8_7_23_four_clients_and_groups_of_one_and_of_three";
    let figure = |all: &[u64]| {
        let least = all.first().copied().unwrap_or_default();
        format!("at least {least} operations acknowledged")
    };
    play(name, 0..100, figure, |seed| {
        let mut shape = Shape::of_seed(seed);
        (shape.clients, shape.replicas) = (4, [1, 3][(seed % 2) as usize]);
        let plan = day::plan(seed, &shape);
        let done = day::live(shape, plan, None)?;
        let acknowledged = done.acknowledged;
        Ok((done, acknowledged))
    });
}
