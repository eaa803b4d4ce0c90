//! Leader leases, with which a leader answers reads without asking a majority. Linearizable reads
//! depend on this module and on clocks; agreement does not.
//!
//! A follower *grants* a lease in its reply to a heartbeat: for one election timeout by its own
//! clock, it promises no higher ballot. No other leader can be elected while the grants of a
//! majority last. The leader counts itself, because it steps down when it promises a higher ballot.
//!
//! Grants are not saved, so a restarted node promises nothing for one lease. It takes the length
//! from its log, because its configuration may have changed.

use std::time::Duration;

use protocol::{CallId, Time, mutants};

use super::{Fx, Heartbeat, Paxos, Probe, Record};
use crate::Ballot;

/// By how much the leader's clock may run slower than a follower's, in percent.
pub const MAX_CLOCK_DRIFT_PERCENT: u32 = 10;

/// The leases that this node has granted.
#[derive(Debug, Default)]
pub(super) struct Grants {
    /// The ballot of the latest grant. Its election shows that all earlier leases are over.
    holder: Ballot,
    /// The end of the latest grant.
    until: Time,
    /// The end of any grant from before the restart.
    forgotten_until: Time,
    /// The length in the latest [`Record::Lease`].
    saved_length: Duration,
    /// A call of this node to itself, which is answered once that record is durable.
    pub(super) pending_save: Option<CallId>,
}

impl Grants {
    /// Applies one record during recovery.
    pub(super) fn replay(&mut self, record: &Record) {
        if let Record::Lease { length } = *record
            && !mutants::is_enabled("restart-forgets-lease")
        {
            self.saved_length = length;
            // `start_leases` sets the real end, once there is a clock.
            self.forgotten_until = Time(u64::MAX);
        }
    }

    /// Saves the length again, because the log is about to be truncated.
    pub(super) fn checkpoint(&self, fx: &mut Fx) {
        if !self.saved_length.is_zero() && !mutants::is_enabled("truncation-forgets-lease") {
            fx.save(Record::Lease { length: self.saved_length });
        }
    }

    /// Returns the time from which this node may promise any ballot, given that the leader of
    /// `released` has stepped down.
    pub(super) fn end(&self, released: Option<Ballot>) -> Time {
        let is_released = released.is_some_and(|released| {
            released >= self.holder || mutants::is_enabled("transfer-releases-any-lease")
        });
        if is_released { self.forgotten_until } else { self.forgotten_until.max(self.until) }
    }

    /// Returns whether a promise of `ballot` would break a grant.
    pub(super) fn forbid(&self, now: Time, ballot: Ballot, released: Option<Ballot>) -> bool {
        // A leader that campaigns has stepped down from its earlier ballots.
        let released = if ballot.node == self.holder.node { Some(ballot) } else { released };
        now < self.end(released) && !mutants::is_enabled("promises-during-lease")
    }
}

impl Paxos {
    /// Returns the length of this node's grants, which is zero if it makes none.
    fn lease_length(&self) -> Duration {
        let is_enabled = self.config.leader_lease && self.has_peers();
        if is_enabled { self.config.election_timeout } else { Duration::ZERO }
    }

    /// Starts the wait for the grants from before the restart, and saves a longer length.
    pub(super) fn start_leases(&mut self, now: Time, fx: &mut Fx) {
        self.grants.forgotten_until = now.plus(self.grants.saved_length);
        if self.lease_length() > self.grants.saved_length {
            self.save_lease_length(fx);
            let probe = Probe::default();
            self.grants.pending_save = Some(fx.send(self.config.me, probe.into()));
        }
    }

    /// Saves a shorter length once the grants of the previous length are over.
    pub(super) fn tick_leases(&mut self, now: Time, fx: &mut Fx) {
        if self.lease_length() < self.grants.saved_length && now >= self.grants.forgotten_until {
            self.save_lease_length(fx);
        }
    }

    fn save_lease_length(&mut self, fx: &mut Fx) {
        self.grants.saved_length = self.lease_length();
        fx.save(Record::Lease { length: self.grants.saved_length });
    }

    /// Grants a lease if the heartbeat asks for one. Returns its end by the leader's clock.
    pub(super) fn grant_lease(&mut self, now: Time, heartbeat: &Heartbeat) -> Option<Time> {
        let sent_at = heartbeat.sent_at.filter(|_| self.config.leader_lease)?;
        let is_saved = self.is_started && self.grants.pending_save.is_none();
        if !is_saved && !mutants::is_enabled("grants-before-save") {
            return None;
        }
        // A leader that can only send heartbeats must not keep the group from replacing it.
        let is_healthy = self.healthy_leader(now) == Some(heartbeat.ballot)
            || mutants::is_enabled("unhealthy-leader-keeps-lease");
        if !is_healthy || heartbeat.ballot < self.grants.holder {
            return None;
        }
        let length = self.lease_length();
        self.grants.holder = heartbeat.ballot;
        self.grants.until = now.plus(length);
        if mutants::is_enabled("lease-ignores-drift") {
            return Some(sent_at.plus(length));
        }
        Some(sent_at.plus(length / 100 * (100 - MAX_CLOCK_DRIFT_PERCENT)))
    }

    /// Returns whether this leader holds a lease at `now`.
    pub(super) fn has_lease(&self, now: Time) -> bool {
        let grants = self.replication.peers.iter().filter(|peer| {
            let is_stale = mutants::is_enabled("lease-checked-at-earlier-time");
            peer.lease_until > if is_stale { peer.last_reply_at } else { now }
        });
        self.config.leader_lease && self.is_quorum_with(grants.count())
    }
}
