//! The administrator: lets groups join and leave and moves shards, by a script or at random.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use paxosrsm::{Clerk, Coded};
use protocol::{Gid, Time};
use shardmaster::{Change, Command, Members, Question, ShardId};

use super::{Callback, Io, Shape, Sharded, post::PATIENCE};

/// What an administrator says to the shardmaster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// Something to do, once.
    Tell(Command),
    /// Something to answer.
    Ask(Question),
}

pub struct Admin {
    /// `None` while a request is under way.
    clerk: Option<Clerk>,
    pub orders: VecDeque<Order>,
    /// The answer to the latest order, if one came.
    pub answer: Option<Bytes>,
}

impl Admin {
    pub fn is_done(&self) -> bool {
        self.orders.is_empty() && self.clerk.is_some()
    }
}

impl Sharded {
    /// Adds an administrator. The first one also makes the random changes.
    pub fn hire(&mut self) -> usize {
        let clerk = Some(Clerk::new(self.shape.members(Gid::NONE), self.rng.next_u64()));
        self.admins.push(Admin { clerk, orders: VecDeque::new(), answer: None });
        self.admins.len() - 1
    }

    pub fn run_admins(&mut self, io: &mut Io) {
        if self.admins[0].is_done()
            && let Some(change) = self.random_change(io.now)
        {
            self.admins[0].orders.push_back(Order::Tell(Command::Change(change)));
        }
        // A script needs every answer.
        let deadline = io.now.plus(PATIENCE * if self.shape.changes.is_some() { 1 } else { 20 });
        for number in 0..self.admins.len() {
            let Admin { clerk, orders, .. } = &mut self.admins[number];
            let Some(mut clerk) = clerk.take_if(|_| !orders.is_empty()) else { continue };
            let first = match orders.pop_front().expect("an order") {
                Order::Tell(command) => clerk.submit(command),
                Order::Ask(question) => clerk.query(question.to_bytes()),
            };
            let then: Callback<_> = Box::new(move |store, _, (clerk, answer)| {
                (store.admins[number].clerk, store.admins[number].answer) = (Some(clerk), answer);
            });
            self.retry(io, None, (first, clerk), deadline, then);
        }
    }

    /// The groups that are not in the newest configuration.
    pub fn absent(&self) -> Vec<Gid> {
        let newest = self.maps.values().next_back();
        self.shape
            .gids()
            .filter(|gid| newest.is_none_or(|it| !it.groups.contains_key(gid)))
            .collect()
    }

    /// The next change, if one is due. When the faults have ended, all groups join.
    fn random_change(&mut self, now: Time) -> Option<Change> {
        let (pause, absent, shape) = (self.shape.changes?, self.absent(), &self.shape);
        if now >= self.storm_until || shape.steady && !absent.is_empty() {
            return (!absent.is_empty()).then(|| joining(shape, &absent));
        }
        if now < self.next_change {
            return None;
        }
        self.next_change = now.plus(self.rng.between(Duration::ZERO, pause * 2));
        let gid = Gid(1 + self.rng.below(shape.groups.into()) as u32);
        Some(if absent.len() < shape.groups as usize && (shape.steady || self.rng.chance(500)) {
            Change::Move(ShardId(self.rng.below(shape.shards.into()) as u16), gid)
        } else if absent.contains(&gid) {
            joining(shape, &[gid])
        } else {
            Change::Leave([gid].into())
        })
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
