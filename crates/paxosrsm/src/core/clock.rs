//! The group's wall-clock time: the lower median of the voters' clocks.
//!
//! A core may not read a clock, so each node tells its replica the time, and the replicas tell each
//! other. A minority of wrong clocks then changes nothing. Safety never depends on this time: only
//! a [`Scheduler`](crate::Scheduler) sees it, which can write it into commands.

use std::{collections::BTreeMap, time::Duration};

use protocol::{Effects, NodeId, Time};

use super::{Application, ReplicaCore};
use crate::{consensus::Consensus, message::PeerClock};

/// A reading that was delayed looks like a slow clock. The time is therefore set back only by more
/// than this, and only after [`SET_BACK_AFTER`].
const MAX_READING_DELAY: Duration = Duration::from_millis(100);
/// How far the two middle ones of an even number of readings may differ.
const MAX_DISAGREEMENT: Duration = Duration::from_secs(5);
/// The time for which the readings must agree before the time is set back.
const SET_BACK_AFTER: Duration = Duration::from_secs(2);

/// The readings of a group's clocks. Each is kept as the Unix time that it implies for
/// [`Time::ZERO`], so it does not age, and that of a voter which is down still counts.
#[derive(Debug, Default)]
pub struct GroupClock {
    readings: BTreeMap<NodeId, Duration>,
    /// The group's Unix time at [`Time::ZERO`], or `None` until a majority has reported.
    epoch: Option<Duration>,
    /// Since when the median has been too far below `epoch`.
    slow_since: Option<Time>,
}

impl GroupClock {
    /// Notes that the clock of `node` shows `unix`. Returns the group's Unix time at [`Time::ZERO`],
    /// once a majority of `voters` has reported and the readings have a median.
    pub fn on_reading(
        &mut self,
        now: Time,
        (node, unix): (NodeId, Duration),
        voters: &[NodeId],
    ) -> Option<Duration> {
        let old = self.readings.insert(node, unix.saturating_sub(now.since(Time::ZERO)));
        self.readings.retain(|node, _| voters.contains(node));
        if self.readings.len() <= voters.len() / 2 {
            return self.epoch;
        }
        let mut ascending = Vec::from_iter(self.readings.values().copied());
        ascending.sort_unstable();
        let median = ascending[(ascending.len() - 1) / 2];
        if ascending[ascending.len() / 2] - median > MAX_DISAGREEMENT {
            // Half of the clocks are wrong, and nothing says which half.
            return self.epoch;
        }
        let is_slow = self.epoch.is_some_and(|it| it.saturating_sub(median) > MAX_READING_DELAY);
        self.slow_since = is_slow.then(|| self.slow_since.unwrap_or(now));
        // A group that grows from one voter must not keep the time of that one.
        let is_new_voter = old.is_none() && voters.contains(&node);
        let is_confirmed = |since| is_new_voter || now.since(since) >= SET_BACK_AFTER;
        if self.epoch < Some(median) || self.slow_since.is_some_and(is_confirmed) {
            (self.epoch, self.slow_since) = (Some(median), None);
        }
        self.epoch
    }
}

impl<C: Consensus, S: Application + ?Sized> ReplicaCore<C, S> {
    /// Handles a reading of the clock of `node`. Passes this node's own on to the other voters.
    pub(super) fn on_clock(
        &mut self,
        now: Time,
        (node, unix): (NodeId, Duration),
        fx: &mut Effects<Self>,
    ) {
        let Some(membership) = self.consensus.membership() else { return };
        let voters = Vec::from_iter(membership.voters.keys().copied());
        if node == self.config.me {
            for peer in voters.iter().filter(|peer| **peer != node) {
                fx.send_immediately(*peer, PeerClock(unix));
            }
        }
        if let Some(epoch) = self.clock.on_reading(now, (node, unix), &voters) {
            self.application.set_clock(epoch);
        }
    }
}
