//! What can be done to the world, and the count of what really was.

use std::time::Duration;

use protocol::{NodeId, Time};

use super::{SystemUnderTest, World};
use crate::Fault;

/// Counts of the effects that faults had, so that a test can check that it exercised them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultStats {
    /// Messages lost at random.
    pub lost: u64,
    /// Messages dropped on a cut link.
    pub cut: u64,
    /// Messages dropped on a cut link during a partition into three or more groups.
    pub cut_in_three_way_partition: u64,
    /// Requests dropped by [`Fault::Deaf`].
    pub dropped_by_deaf_node: u64,
    /// Messages sent over a delayed link.
    pub delayed: u64,
    /// Crashes that kept only some of the unsynced records.
    pub torn_writes: u64,
    /// Crashes that lost all unsynced records.
    pub lost_writes: u64,
    /// Events delayed by a slow node.
    pub slowed: u64,
    /// Restarts refused because the disk was missing.
    pub refused_starts: u64,
    /// Events that were also delivered to a twin.
    pub twin_events: u64,
    /// Comparisons of a node's full state with its twin's.
    pub twin_comparisons: u64,
    /// Requests delivered twice to a twin without effect.
    pub repeated_requests: u64,
}

impl<S: SystemUnderTest> World<S> {
    /// Injects `fault` at the current time.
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

    /// Returns a slow node and its clock to normal speed.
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
