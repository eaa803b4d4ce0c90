//! The group's wall-clock time: the lower median of the voters' clocks.
//!
//! A core may not read a clock, so each node tells its replica the time, and the replicas tell each
//! other. A minority of wrong clocks then changes nothing. Safety never depends on this time: only
//! a [`Scheduler`](crate::Scheduler) sees it, which can write it into commands.

use std::{collections::BTreeMap, time::Duration};

use protocol::{Effects, NodeId, Responder, Time};

use super::{Application, ReplicaCore};
use crate::{consensus::Consensus, message::PeerClock};

/// A reading that was delayed looks like a slow clock. The time is therefore set back only by more
/// than this, and only after [`SLOW_READINGS`].
const MAX_READING_DELAY: Duration = Duration::from_millis(100);
/// The number of consecutive readings that must agree before the time is set back.
const SLOW_READINGS: u8 = 8;

/// Each clock is kept as its *epoch*: the Unix time that it showed at [`Time::ZERO`].
#[derive(Debug, Default)]
pub(super) struct GroupClock {
    readings: BTreeMap<NodeId, Duration>,
    /// `None` until a majority has reported.
    epoch: Option<Duration>,
    slow_readings: u8,
}

impl<C: Consensus, S: Application + ?Sized> ReplicaCore<C, S> {
    /// Handles a reading of this node's clock, and passes it on to the other voters.
    pub(super) fn on_wall_clock(&mut self, now: Time, unix: Duration, fx: &mut Effects<Self>) {
        let Some(membership) = self.consensus.membership() else { return };
        for peer in membership.voters.keys().filter(|node| **node != self.config.me) {
            fx.send_immediately(*peer, PeerClock(unix));
        }
        self.clock.readings.insert(self.config.me, unix.saturating_sub(now.since(Time::ZERO)));
        self.update_clock();
    }

    /// Notes a reading of a peer's clock. A client cannot report one.
    pub(super) fn on_peer_clock(&mut self, now: Time, sender: &Responder, unix: Duration) {
        let epoch = unix.saturating_sub(now.since(Time::ZERO));
        self.clock.readings.extend(sender.peer().map(|peer| (peer, epoch)));
        if self.clock.epoch.is_none() {
            self.update_clock();
        }
    }

    fn update_clock(&mut self) {
        let Some(membership) = self.consensus.membership() else { return };
        let GroupClock { readings, epoch, slow_readings } = &mut self.clock;
        // The last reading of a voter that is down still counts: an epoch does not age.
        readings.retain(|node, _| membership.voters.contains_key(node));
        if readings.len() <= membership.voters.len() / 2 {
            return;
        }
        let mut ascending = Vec::from_iter(readings.values().copied());
        ascending.sort_unstable();
        let median = ascending[(ascending.len() - 1) / 2];
        let is_slow = epoch.is_some_and(|it| it.saturating_sub(median) > MAX_READING_DELAY);
        *slow_readings = if is_slow { *slow_readings + 1 } else { 0 };
        if *epoch < Some(median) || *slow_readings == SLOW_READINGS {
            (*epoch, *slow_readings) = (Some(median), 0);
            self.application.set_clock(median);
        }
    }
}
