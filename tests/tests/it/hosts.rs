//! What a simulated store tracks beside its nodes: which are up or paused, and its timers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use protocol::{Core, NodeId, Time};
use sim::{Fault, Io, Plan};

use crate::rare::Rare;

/// Future events, by the tokens of their timers.
#[derive(Debug)]
pub struct Timers<E> {
    last: u64,
    pub set: BTreeMap<u64, E>,
}

impl<E> Timers<E> {
    /// Timers whose tokens differ from those of any other `owner`.
    pub fn new(owner: u32) -> Self {
        Self { last: u64::from(owner) << 40, set: BTreeMap::new() }
    }

    pub fn set<C: Core>(&mut self, io: &mut Io<C>, after: Duration, event: E) {
        self.last += 1;
        self.set.insert(self.last, event);
        io.timer(after, self.last);
    }
}

#[derive(Debug)]
pub struct Hosts {
    /// How often each node has started.
    pub lives: BTreeMap<NodeId, u64>,
    pub down: BTreeSet<NodeId>,
    pub faults: Vec<(Time, Fault)>,
    storm_until: Time,
}

impl Hosts {
    pub fn new(plan: &Plan) -> Self {
        let (lives, down) = Default::default();
        Self { lives, down, faults: plan.faults.clone(), storm_until: plan.storm_until }
    }

    pub fn on_start(&mut self, node: NodeId, rare: &mut Rare) {
        *self.lives.entry(node).or_default() += 1;
        if self.down.len() == self.lives.len() {
            rare.saw("all nodes down at once and back");
        }
        self.down.remove(&node);
    }

    /// How long `node` still stands still; the world does not tell its subject.
    pub fn paused(&self, node: NodeId, now: Time) -> Option<Duration> {
        let latest = self.faults.iter().rev().find_map(|(at, fault)| match fault {
            Fault::Pause(paused, length) if *paused == node && *at <= now => Some(at.plus(*length)),
            _ => None,
        })?;
        let until = latest.min(self.storm_until);
        (until > now).then(|| until.since(now))
    }

    /// Whether the disk of `node` is slow today at this time.
    pub fn slow(&self, node: NodeId, now: Time) -> bool {
        self.faults.iter().any(|(at, fault)| {
            matches!(fault, Fault::SlowDisk(slow, length)
                if *slow == node && *at <= now && now < at.plus(*length))
        })
    }
}
