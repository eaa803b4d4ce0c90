//! What can be done to the world, and the count of what really was.

use std::time::Duration;

use protocol::{NodeId, Time};

use super::{SystemUnderTest, World};
use crate::Fault;

/// What really happened because of faults: a fault that hits nobody proves nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultStats {
    /// Messages that got lost by chance.
    pub lost: u64,
    /// Messages that a cut swallowed.
    pub cut: u64,
    /// Of these, messages swallowed while the nodes were in three groups or more.
    pub cut_in_three_way_partition: u64,
    /// Messages that a deaf node did not hear.
    pub dropped_by_deaf_node: u64,
    /// Messages that took a delayed path.
    pub delayed: u64,
    /// Power cuts that left a part of what was being written.
    pub torn_writes: u64,
    /// Power cuts that left nothing of what was being written.
    pub lost_writes: u64,
    /// Events that waited their turn at a slow node.
    pub slowed: u64,
    /// Starts that a node refused because its disk was gone.
    pub refused_starts: u64,
    /// Events of a node that its twin lived through as well.
    pub twin_events: u64,
    /// Whole states that were compared with a twin's.
    pub twin_comparisons: u64,
    /// Messages that a twin heard twice and that changed nothing the second time.
    pub repeated_requests: u64,
}

impl<S: SystemUnderTest> World<S> {
    /// Does something to the world now.
    pub fn inject(&mut self, inject: &Fault) {
        match inject {
            Fault::Crash(node) => self.crash(*node),
            Fault::Restart(node) => self.restart(*node),
            Fault::CrashAll => {
                for node in self.nodes.keys().copied().collect::<Vec<_>>() {
                    self.crash(node);
                }
            }
            Fault::Cut(from, to) => {
                self.cuts.insert((*from, *to));
            }
            Fault::Partition(groups) => self.partition(groups),
            Fault::Deaf(node) => {
                self.deaf.insert(*node);
            }
            Fault::Lossy(node, loss) => {
                self.lossy.insert(*node, *loss);
            }
            Fault::Delay(from, to, range) => {
                self.delayed.insert((*from, *to), *range);
            }
            Fault::Heal => {
                self.cuts.clear();
                self.partition_count = 0;
                self.deaf.clear();
                self.lossy.clear();
                self.delayed.clear();
            }
            Fault::Reconnect(node) => self.cuts.retain(|(from, to)| from != node && to != node),
            Fault::Pause(node, duration) => {
                self.set_fault_end(*node, *duration, |state, end| state.paused_until = end)
            }
            Fault::SlowDisk(node, duration) => {
                self.set_fault_end(*node, *duration, |state, end| state.slow_disk_until = end);
            }
            Fault::Slow(node, slowdown) => {
                let now = self.now;
                if let Some(state) = self.nodes.get_mut(node) {
                    state.slowdown = (*slowdown).max(1);
                    state.clock.set_slowdown(now, state.slowdown);
                }
                self.schedule_wake(*node, true);
            }
            Fault::RestoreSpeed(node) => self.restore_speed(*node),
            Fault::LoseDisk(node) => {
                self.crash(*node);
                if let Some(state) = self.nodes.get_mut(node) {
                    state.is_disk_lost = true;
                }
            }
            Fault::RestoreDisk(node) => {
                if let Some(state) = self.nodes.get_mut(node) {
                    state.is_disk_lost = false;
                }
            }
        }
    }

    fn set_fault_end(
        &mut self,
        node: NodeId,
        duration: Duration,
        set: impl FnOnce(&mut super::SimNode<S::Core>, Time),
    ) {
        let end = self.now.plus(duration);
        if let Some(state) = self.nodes.get_mut(&node) {
            set(state, end);
        }
    }

    fn partition(&mut self, groups: &[Vec<NodeId>]) {
        self.cuts.clear();
        self.partition_count = groups.iter().filter(|group| !group.is_empty()).count();
        let group_of = |node| groups.iter().position(|group| group.contains(node));
        for from in self.nodes.keys() {
            for to in self.nodes.keys() {
                if group_of(from) != group_of(to) {
                    self.cuts.insert((*from, *to));
                }
            }
        }
    }

    /// A slow node works and counts time as usual again.
    pub(super) fn restore_speed(&mut self, node: NodeId) {
        let now = self.now;
        let Some(state) = self.nodes.get_mut(&node) else { return };
        if state.slowdown > 1 {
            state.slowdown = 1;
            state.clock.set_slowdown(now, 1);
            self.schedule_wake(node, true);
        }
    }
}
