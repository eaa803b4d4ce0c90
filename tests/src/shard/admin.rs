//! The administrator: lets groups join and leave and moves shards, by a script or at random.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use paxosrsm::{Clerk, Coded};
use protocol::{Gid, Rng, Time};
use shardmaster::{Change, Command, Members, Question, Response, ShardId};

use super::Shape;

/// What an administrator says to the shardmaster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// Something to do, once.
    Tell(Command),
    /// Something to answer.
    Ask(Question),
}

/// The administrator.
#[derive(Debug)]
pub struct Admin {
    /// His clerk; away while he waits for an answer.
    pub(crate) clerk: Option<Clerk>,
    /// What a script still wants.
    pub orders: VecDeque<Order>,
    /// What he was told, in order; `None` if nobody answered.
    pub told: Vec<(Order, Option<Bytes>)>,
    under_way: Option<Order>,
    /// Groups that are there, as far as he knows.
    there: Vec<Gid>,
    shape: Shape,
    rng: Rng,
    storm_until: Time,
    next_at: Time,
    /// Everybody shall be there in the end.
    final_call: bool,
}

impl Admin {
    pub(crate) fn new(shape: &Shape, seed: u64, storm_until: Time) -> Self {
        let mut rng = Rng::new(seed).fork(0xAD_41_17);
        Self {
            clerk: Some(Clerk::new(shape.members(Gid::NONE), rng.next_u64())),
            orders: VecDeque::new(),
            told: Vec::new(),
            under_way: None,
            there: Vec::new(),
            shape: shape.clone(),
            rng,
            storm_until,
            next_at: Time::ZERO,
            final_call: shape.changes.is_some(),
        }
    }

    /// One who does what a script orders, and nothing else.
    pub(crate) fn idle(shape: &Shape, seed: u64) -> Self {
        let shape = Shape { changes: None, ..shape.clone() };
        Self::new(&shape, seed, Time::ZERO)
    }

    /// Whether nothing is ordered or under way.
    pub fn is_done(&self) -> bool {
        self.orders.is_empty() && self.under_way.is_none() && !self.final_call
    }

    /// What to ask now, if it is time.
    pub(crate) fn next(&mut self, now: Time) -> Option<Order> {
        if self.under_way.is_some() || self.clerk.is_none() {
            return None;
        }
        let order = match self.orders.pop_front() {
            Some(order) => order,
            None => Order::Tell(Command::Change(self.choose(now)?)),
        };
        self.under_way = Some(order.clone());
        Some(order)
    }

    fn choose(&mut self, now: Time) -> Option<Change> {
        let pause = self.shape.changes?;
        if now >= self.storm_until {
            let absent: Vec<Gid> =
                self.shape.gids().filter(|gid| !self.there.contains(gid)).collect();
            self.final_call = !absent.is_empty();
            return self.final_call.then(|| joining(&self.shape, &absent));
        }
        if now < self.next_at {
            return None;
        }
        self.next_at = now.plus(self.rng.between(Duration::ZERO, pause * 2));
        let any = |rng: &mut Rng, shape: &Shape| Gid(1 + rng.below(u64::from(shape.groups)) as u32);
        let gid = any(&mut self.rng, &self.shape);
        if self.there.is_empty() {
            let first = match self.shape.steady {
                true => self.shape.gids().collect(),
                false => vec![gid],
            };
            return Some(joining(&self.shape, &first));
        }
        Some(match self.rng.below(10) {
            choice if choice < 5 || self.shape.steady => {
                let shard = ShardId(self.rng.below(u64::from(self.shape.shards)) as u16);
                Change::Move(shard, gid)
            }
            5..8 if !self.there.contains(&gid) => joining(&self.shape, &[gid]),
            _ if self.there.contains(&gid) => Change::Leave([gid].into()),
            _ => joining(&self.shape, &[gid]),
        })
    }

    /// The shardmaster has answered, or nobody did.
    pub(crate) fn heard(&mut self, clerk: Clerk, answer: Option<Bytes>) {
        self.clerk = Some(clerk);
        let Some(order) = self.under_way.take() else { return };
        if let Order::Tell(Command::Change(change)) = &order {
            self.learn(change, answer.as_ref().and_then(Response::decode));
        }
        self.told.push((order, answer));
    }

    fn learn(&mut self, change: &Change, response: Option<Response>) {
        // Whoever heard nothing finds out with the next change that is refused.
        let there = |gids: &mut Vec<Gid>, gid: Gid, is: bool| {
            gids.retain(|other| *other != gid);
            if is {
                gids.push(gid);
            }
        };
        match (change, &response) {
            (Change::Join(groups), Some(Response::Changed(_))) => {
                groups.keys().for_each(|gid| there(&mut self.there, *gid, true));
            }
            (Change::Leave(gids), Some(Response::Changed(_))) => {
                gids.iter().for_each(|gid| there(&mut self.there, *gid, false));
            }
            (_, Some(Response::Refused(shardmaster::Refusal::Present(gid)))) => {
                there(&mut self.there, *gid, true);
            }
            (_, Some(Response::Refused(shardmaster::Refusal::Absent(gid)))) => {
                there(&mut self.there, *gid, false);
            }
            _ => {}
        }
    }
}

/// The replicas of a group, as the shardmaster is told.
pub fn members(shape: &Shape, gid: Gid) -> Members {
    shape.members(gid).into_iter().map(|node| (node, format!("node:{}", node.0))).collect()
}

/// These groups come.
pub fn joining(shape: &Shape, gids: &[Gid]) -> Change {
    Change::Join(gids.iter().map(|gid| (*gid, members(shape, *gid))).collect())
}
