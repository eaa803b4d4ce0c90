//! Many transactions at once, each with a mark of its own, and at the end
//! every mark is where its client was told that it is.

use std::time::Duration;

use bytes::Bytes;
use protocol::{Rng, Time};
use shardkv::{Body, Cond, Op};
use sim::Fault;
use txn2pc::{Failure, Outcome};

use crate::{
    scene::scenario,
    shard::{
        Shape,
        market::{Mark, ops, set, shown},
        scene::{KEYS, Town, keys},
    },
};

/// Five clients with random keys for so long.
fn busy(seed: u64, loss: u64, moves: bool) {
    let mut town = Town::market(3, seed, loss);
    let (traders, mut rng, all) = (town.traders(5), Rng::new(seed), keys(100));
    let (mut open, mut longest) = (Vec::<(u64, u64, Time, Vec<&str>)>::new(), Duration::ZERO);
    let (begun, mut marks) = (town.world.now(), Vec::new());
    let mut moved = begun;
    while town.world.now().since(begun) < Duration::from_secs(50) {
        for trader in &traders {
            if open.iter().any(|(whose, ..)| whose == trader) {
                continue;
            }
            let keys = [0; 3].map(|_| all[rng.below(100) as usize].as_str());
            let now = town.world.now();
            if rng.chance(333) {
                open.push((*trader, town.glance(*trader, &keys), now, keys.to_vec()));
            } else {
                marks.push(town.mark(*trader, &keys));
                open.push((*trader, marks.last().map_or(0, |mark| mark.order), now, Vec::new()));
            }
        }
        town.pass(Duration::from_millis(20));
        let now = town.world.now();
        for (_, order, since, _) in &open {
            if now.since(*since) > Duration::from_secs(4) {
                panic!("order {order} takes too long\n{}", town.world.report());
            }
        }
        for (_, order, since, keys) in open.extract_if(.., |(_, order, ..)| town.is_told(*order)) {
            longest = longest.max(now.since(since));
            // There are thousands of marks by and by: some of the looks are enough.
            let seen = town.seen(order).filter(|_| !keys.is_empty() && rng.chance(100));
            if let Some(seen) = seen {
                town.whole(&keys, &seen, &marks);
            }
        }
        if moves && now.since(moved) >= Duration::from_secs(4) {
            moved = now;
            let to = 1 + rng.below(3) as u32;
            town.shift(rng.below(10) as u16, to);
        }
    }
    let open: Vec<u64> = open.into_iter().map(|(_, order, ..)| order).collect();
    longest = longest.max(town.dealt(&open, Duration::from_secs(4)));
    assert!(longest < Duration::from_secs(4), "somebody waited {longest:?}");
    let committed = town.marked(traders[0], &marks);
    assert!(committed * 2 > marks.len(), "{committed} of {} are committed", marks.len());
    town.end();
}

#[test]
fn random_keys_for_fifty_seconds_and_nobody_waits_long() {
    scenario(2, |seed| busy(seed, 200 * (seed % 2), false));
}

#[test]
fn the_same_while_shards_move() {
    scenario(2, |seed| busy(seed, 200, true));
}

/// The design has migration that does not wait: what is prepared moves with its shard.
#[test]
fn a_shard_moves_while_a_transaction_is_prepared_on_it() {
    let moved = sim::seeds(10, |seed| {
        let mut town = Town::market(3, seed, 0);
        let traders = town.traders(12);
        let (mut longest, mut marks) = (Duration::ZERO, Vec::new());
        for round in 0..4 {
            let mut orders = Vec::new();
            for (at, trader) in traders.iter().enumerate().skip(round) {
                marks.push(town.mark(*trader, &[KEYS[at % 10], KEYS[(at + 3) % 10]]));
                orders.extend(marks.last().map(|mark| mark.order));
            }
            // Somebody dies with something prepared, just before the shards move, and what he still had to
            // say gets lost.
            town.pass(Duration::from_micros(300 + 50 * (seed * 7 % 20)));
            town.world.subject.bury_with(traders[round], |_| true);
            let begun = town.world.now();
            for shard in 0..10 {
                town.shift(shard, 1 + (u32::from(shard) + round as u32) % 3);
            }
            town.installed();
            longest = longest.max(town.world.now().since(begun));
            town.dealt(&orders[1..], Duration::from_secs(10));
        }
        assert!(longest < Duration::from_secs(2), "the moves took {longest:?}");
        town.marked(traders[11], &marks);
        town.end().count("prepared transaction moved")
    });
    let enough = sim::is_replay() || moved.iter().sum::<u64>() > 0;
    assert!(enough, "nothing was ever prepared on a shard that moved");
}

/// Groups come and go, and everybody writes, swaps and looks: in any order, all of it or nothing.
fn anything(seed: u64) {
    let replicas = [1, 3][(seed % 2) as usize];
    let mut town = Town::market_of(Shape::plain(3, replicas, 10), seed, 50 * (seed / 2 % 2));
    let (traders, mut rng) = (town.traders(4), Rng::new(seed));
    let (mut there, mut open) = (vec![1, 2, 3], Vec::<(u64, u64, Vec<&str>)>::new());
    let mut marks: Vec<Mark> = Vec::new();
    for _ in 0..250 {
        let trader = traders[rng.below(4) as usize];
        let mut some = KEYS.to_vec();
        some.retain(|_| rng.chance(300));
        match rng.below(20) {
            0 if there.len() > 1 => {
                let gone = there.swap_remove(rng.below(there.len() as u64) as usize);
                town.leave(&[gone]);
            }
            1 => {
                let absent = (1..=3).find(|gid| !there.contains(gid));
                if let Some(gid) = absent {
                    town.join(&[gid]);
                    there.push(gid);
                }
            }
            _ if some.is_empty() || open.iter().any(|(whose, ..)| *whose == trader) => {
                town.pass(Duration::from_micros(100 << rng.below(8)));
            }
            2..11 => {
                marks.push(town.mark(trader, &some));
                open.push((trader, marks.last().map_or(0, |mark| mark.order), Vec::new()));
            }
            _ => open.push((trader, town.glance(trader, &some), some)),
        }
        for (_, order, keys) in open.extract_if(.., |(_, order, _)| town.is_told(*order)) {
            let seen = town.seen(order).filter(|_| !keys.is_empty());
            if let Some(seen) = seen {
                town.whole(&keys, &seen, &marks);
            }
        }
    }
    let open: Vec<u64> = open.into_iter().map(|(_, order, _)| order).collect();
    town.dealt(&open, Duration::from_secs(20));
    town.marked(traders[0], &marks);
    town.end();
}

#[test]
fn whatever_happens_in_whatever_order_nothing_is_done_by_half() {
    scenario(10, anything);
}

/// The design has whoever is in the way of another wait by age instead of being refused at once. So of
/// those who want the same, all but the few who would wait for each other get it at the first try.
#[test]
fn a_prepare_that_conflicts_waits_for_its_turn() {
    scenario(10, |seed| {
        let mut town = Town::market(2, seed, 0);
        let traders = town.traders(8);
        let mine = |town: &Town, gid| KEYS.into_iter().find(|key| town.owner(key) == gid);
        let both = [1, 2].map(|gid| mine(&town, gid).unwrap_or("0"));
        let mut marks = Vec::new();
        for trader in &traders {
            marks.push(town.mark(*trader, &both));
            town.pass(Duration::from_micros(100 * (seed % 4)));
        }
        let orders: Vec<u64> = marks.iter().map(|mark| mark.order).collect();
        town.dealt(&orders, Duration::from_secs(2));
        let committed = town.marked(traders[0], &marks);
        assert!(committed >= 5, "{committed} of 8 had their turn");
        town.end();
    });
}

/// What somebody with a lock does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Take(usize),
    Guard(usize),
    Stay,
    Look(usize),
    Free(usize),
}

/// Two locks, and a key that only the holder of each may write.
const LOCKS: [(&str, &str); 2] = [("0", "1"), ("2", "3")];

/// Somebody who takes a lock, or two in this order, and gives them back in any.
struct Visitor {
    trader: u64,
    todo: Vec<Next>,
    open: Option<u64>,
    until: Time,
    turns: u32,
}

impl Visitor {
    /// The next turn, its last step first.
    fn plan(&mut self, rng: &mut Rng) {
        let which = [vec![0], vec![1], vec![0, 1]][rng.below(3) as usize].clone();
        let mut free: Vec<Next> = which.iter().map(|lock| Next::Free(*lock)).collect();
        if rng.chance(500) {
            free.reverse();
        }
        let take = which.iter().flat_map(|lock| [Next::Take(*lock), Next::Guard(*lock)]);
        let look = which.iter().map(|lock| Next::Look(*lock));
        let all = take.chain([Next::Stay]).chain(look).chain(free);
        self.todo = all.collect();
        self.todo.reverse();
    }

    /// Goes on if it can.
    fn step(&mut self, town: &mut Town, rng: &mut Rng) {
        let now = town.world.now();
        if self.todo.is_empty() {
            self.plan(rng);
        }
        let Some(next) = self.todo.last().copied() else { return };
        let name = format!("client {}", self.trader);
        if let Some(order) = self.open {
            let Some(outcome) = town.outcome(order) else { return };
            self.open = None;
            let retry = match (&outcome, next) {
                (Outcome::Aborted(Failure::Condition(..)), Next::Take(_)) => true,
                (Outcome::Aborted(Failure::Conflict(_) | Failure::Stopped), _) => true,
                (Outcome::Committed(_), Next::Look(_)) => {
                    let seen = shown(&outcome);
                    assert!(seen == [Some(name)], "two held it: {seen:?}");
                    false
                }
                (Outcome::Committed(_), _) => false,
                _ => panic!("{next:?} of {name} ended with {outcome:?}"),
            };
            if !retry {
                self.todo.pop();
                self.turns += u32::from(self.todo.is_empty());
                self.until = now.plus(Duration::from_millis(10));
            }
            return;
        }
        let cond = |lock: usize, cond: Cond, op: Op| Body {
            conds: vec![(Bytes::from(LOCKS[lock].0), cond)],
            ops: vec![(Bytes::from(LOCKS[lock].0), op)],
        };
        let body = match next {
            Next::Take(lock) => cond(lock, Cond::Absent, set(&name)),
            Next::Free(lock) => cond(lock, Cond::Value(Bytes::from(name)), Op::Delete),
            Next::Guard(lock) => ops(&[(LOCKS[lock].1, set(&name))]),
            Next::Look(lock) => ops(&[(LOCKS[lock].1, Op::Get)]),
            Next::Stay => {
                if now >= self.until {
                    self.todo.pop();
                }
                return;
            }
        };
        self.open = Some(town.deal(self.trader, body));
    }
}

#[test]
fn a_lock_made_of_conditions_has_one_holder() {
    scenario(4, |seed| {
        let mut town = Town::market(2, seed, 200 * (seed % 2));
        let count = if seed / 2 % 4 == 0 { 1 } else { 10 };
        let mut rng = Rng::new(seed);
        let visitor =
            |trader| Visitor { trader, todo: Vec::new(), open: None, until: Time::ZERO, turns: 0 };
        let mut visitors: Vec<Visitor> = town.traders(count).into_iter().map(visitor).collect();
        let begun = town.world.now();
        loop {
            let took = town.world.now().since(begun);
            let served = visitors.iter().all(|visitor| visitor.turns > 0);
            if served && took >= Duration::from_secs(2) {
                break;
            }
            assert!(took < Duration::from_secs(60), "somebody never had a turn");
            for visitor in &mut visitors {
                visitor.step(&mut town, &mut rng);
            }
            town.pass(Duration::from_millis(1));
        }
        let open: Vec<u64> = visitors.iter().filter_map(|visitor| visitor.open).collect();
        town.strike(Fault::Heal);
        town.dealt(&open, Duration::from_secs(10));
        town.end();
    });
}
