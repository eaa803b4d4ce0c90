//! Timers of a system under test, and the state of its hosts: running, down or paused.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use protocol::{Core, NodeId, Time};

use crate::{CodeProbes, Fault, FaultPlan, Io};

/// Future events, by the tokens of their timers.
#[derive(Debug)]
pub struct Timers<E> {
    last_token: u64,
    /// The scheduled events. The system removes an event when its timer fires.
    pub pending: BTreeMap<u64, E>,
}

impl<E> Timers<E> {
    /// Creates an empty set of timers. Sets with different `namespace`s never share a token.
    pub fn new(namespace: u32) -> Self {
        Self { last_token: u64::from(namespace) << 40, pending: BTreeMap::new() }
    }

    /// Sets a timer that fires after `delay`, and keeps `event` under its token.
    pub fn schedule<C: Core>(&mut self, io: &mut Io<C>, delay: Duration, event: E) {
        self.last_token += 1;
        self.pending.insert(self.last_token, event);
        io.set_timer(delay, self.last_token);
    }
}

/// Mirrors the fault state of the nodes, which a [`World`](crate::World) does not show to its system.
#[derive(Debug)]
pub struct Hosts {
    /// How often each node has started.
    pub incarnations: BTreeMap<NodeId, u64>,
    /// The nodes that have crashed and not restarted. The system adds a node when it crashes.
    pub down: BTreeSet<NodeId>,
    /// Each fault with its time.
    pub faults: Vec<(Time, Fault)>,
    fault_phase_end: Time,
    /// The pauses of a node that began before this time are over.
    restarted_at: BTreeMap<NodeId, Time>,
}

impl Hosts {
    /// Creates the state before any node of a run with `plan` has started.
    pub fn new(plan: &FaultPlan) -> Self {
        Self {
            incarnations: BTreeMap::new(),
            down: BTreeSet::new(),
            faults: plan.faults.clone(),
            fault_phase_end: plan.fault_phase_end,
            restarted_at: BTreeMap::new(),
        }
    }

    /// Notes that `node` has started or restarted.
    pub fn on_start(&mut self, node: NodeId, probes: &mut CodeProbes) {
        *self.incarnations.entry(node).or_default() += 1;
        if self.down.len() == self.incarnations.len() {
            probes.hit("restart after all nodes were down");
        }
        self.down.remove(&node);
    }

    /// Notes that `node` has restarted at the time `now`, which ends a pause.
    pub fn end_pause(&mut self, node: NodeId, now: Time) {
        self.restarted_at.insert(node, now);
    }

    /// Returns how much longer `node` is paused, or `None` if it is not paused.
    pub fn remaining_pause(&self, node: NodeId, now: Time) -> Option<Duration> {
        let (began, length) = self.faults.iter().rev().find_map(|(at, fault)| match fault {
            Fault::Pause(paused, length) if *paused == node && *at <= now => Some((*at, *length)),
            _ => None,
        })?;
        if self.restarted_at.get(&node).is_some_and(|restart| began < *restart) {
            return None;
        }
        let until = began.plus(length).min(self.fault_phase_end);
        if until > now { Some(until.since(now)) } else { None }
    }

    /// Returns whether a [`Fault::SlowDisk`] applies to `node` at the time `now`.
    pub fn has_slow_disk(&self, node: NodeId, now: Time) -> bool {
        self.faults.iter().any(|(at, fault)| {
            matches!(fault, Fault::SlowDisk(slow, length)
                if *slow == node && *at <= now && now < at.plus(*length))
        })
    }
}
