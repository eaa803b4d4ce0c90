//! The group's wall-clock time: the lower median of its members' clocks.
//!
//! A core may not read a clock, so each node tells its replica the time, and the replicas tell each
//! other. One wrong clock then changes nothing, or in doubt leaves the group without a time. Safety
//! never depends on this time: only a [`Scheduler`](crate::scheduler::Scheduler) sees it, which can write it
//! into commands.

use std::{collections::BTreeMap, time::Duration};

use protocol::{Effects, NodeId, Time};

use crate::{
    consensus::{Consensus, Membership},
    core::Replica,
    message::{ClockStatus, PeerClock},
};

/// How far two clocks may differ, and both count as right.
pub const MAX_CLOCK_OFFSET: Duration = Duration::from_millis(500);
/// A reading that was delayed looks like a slow clock, so the time is set back only by more than this.
const MAX_READING_DELAY: Duration = Duration::from_millis(100);
/// How long a reading counts. An older one may be of a wrong clock that has since been set right.
const MAX_READING_AGE: Duration = Duration::from_secs(1);
/// How long the readings must agree before the time is set back, or ahead by more than
/// [`MAX_CLOCK_OFFSET`]. No single reading counts for that long.
const STEP_AFTER: Duration = MAX_READING_AGE.saturating_mul(2);

/// The latest reading of one member's clock.
#[derive(Debug)]
struct Reading {
    /// The Unix time that the reading implies for [`Time::ZERO`].
    epoch: Duration,
    arrived_at: Time,
}

/// The readings of a group's clocks, and the time that follows from them.
#[derive(Debug, Default)]
pub struct GroupClock {
    readings: BTreeMap<NodeId, Reading>,
    /// The group's Unix time at [`Time::ZERO`]. It stays while the readings have no median.
    epoch: Option<Duration>,
    /// The voter whose clock alone has set `epoch`.
    lone_voter: Option<NodeId>,
    /// Since when the median has been too far from `epoch`.
    differs_since: Option<Time>,
}

impl GroupClock {
    /// Notes that the clock of `node` shows `unix`. Returns the group's Unix time at [`Time::ZERO`],
    /// once enough clocks have agreed.
    ///
    /// That takes as many as are a majority of the voters, and at least two. Only a lone voter with at
    /// most one learner uses its own clock, because no third clock could settle a difference.
    pub fn on_reading(
        &mut self,
        now: Time,
        node: NodeId,
        unix: Duration,
        membership: &Membership,
    ) -> Option<Duration> {
        let epoch = unix.saturating_sub(now.since(Time::ZERO));
        self.readings.insert(node, Reading { epoch, arrived_at: now });
        self.readings.retain(|node, reading| {
            membership.member(*node).is_some() && now.since(reading.arrived_at) <= MAX_READING_AGE
        });

        let Membership { voters, learners, .. } = membership;
        let is_alone = voters.len() == 1 && learners.len() <= 1;
        // A group that grows must not keep the time of its first voter.
        if self.lone_voter.is_some() && !is_alone {
            self.epoch = None;
        }
        self.lone_voter = if is_alone { voters.keys().next().copied() } else { None };

        let median = match self.lone_voter {
            Some(voter) => self.readings.get(&voter).map(|reading| reading.epoch),
            None => self.median((voters.len() / 2 + 1).max(2)),
        };
        let (Some(epoch), Some(median)) = (self.epoch, median) else {
            self.epoch = self.epoch.or(median);
            self.differs_since = None;
            return self.epoch;
        };
        self.follow_median(now, epoch, median);

        // A deadline that counted from the old time could pass with the coming step ahead.
        self.epoch.filter(|epoch| median.saturating_sub(*epoch) <= MAX_CLOCK_OFFSET)
    }

    /// Moves the group's time from `epoch` to `median`. A small step ahead happens at once, and a
    /// small step back never. A large step in either direction waits for [`STEP_AFTER`].
    fn follow_median(&mut self, now: Time, epoch: Duration, median: Duration) {
        let is_far = epoch.saturating_sub(median) > MAX_READING_DELAY
            || median.saturating_sub(epoch) > MAX_CLOCK_OFFSET;
        if !is_far {
            self.epoch = Some(epoch.max(median));
            self.differs_since = None;
            return;
        }

        let since = *self.differs_since.get_or_insert(now);
        if now.since(since) >= STEP_AFTER {
            self.epoch = Some(median);
            self.differs_since = None;
        }
    }

    /// Returns the lower median, unless there are too few readings or two halves of them disagree.
    fn median(&self, min_readings: usize) -> Option<Duration> {
        if self.readings.len() < min_readings {
            return None;
        }

        let mut ascending: Vec<_> = self.readings.values().map(|reading| reading.epoch).collect();
        ascending.sort_unstable();
        let median = ascending[(ascending.len() - 1) / 2];
        let is_agreed = ascending[ascending.len() / 2] - median <= MAX_CLOCK_OFFSET;
        is_agreed.then_some(median)
    }

    /// Returns what the replica `me` knows of the clocks, or `None` if it has not read its own.
    pub(in crate::core) fn status(&self, me: NodeId) -> Option<ClockStatus> {
        let own = self.readings.get(&me)?;
        let base = self.epoch.unwrap_or(own.epoch).as_millis() as i64;

        let mut offset_millis = BTreeMap::new();
        for (node, reading) in &self.readings {
            offset_millis.insert(*node, (reading.epoch.as_millis() as i64).saturating_sub(base));
        }
        Some(ClockStatus { has_time: self.epoch.is_some(), offset_millis })
    }
}

impl<C: Consensus> Replica<C> {
    /// Handles a reading of the clock of `node`. Passes this node's own on to the other members.
    pub(in crate::core) fn on_clock(
        &mut self,
        now: Time,
        node: NodeId,
        unix: Duration,
        fx: &mut Effects<Self>,
    ) {
        let Some(membership) = self.consensus.membership() else { return };
        if node == self.config.me {
            let members = membership.voters.keys().chain(membership.learners.keys());
            for peer in members.filter(|peer| **peer != node) {
                fx.send_immediately(*peer, PeerClock(unix));
            }
        }

        self.group_epoch = self.clock.on_reading(now, node, unix, membership);
        self.wake_scheduler(now, fx);
    }
}
