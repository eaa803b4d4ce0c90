//! Leader leases, with which a leader answers reads without asking a quorum. Linearizable reads
//! then depend on clocks; agreement never does.
//!
//! 1. A follower *grants* a lease in its reply to a heartbeat: for one election timeout by its own
//!    clock, it promises no other node's ballot and does not campaign.
//! 2. The leader counts that time from sending the heartbeat, less what the clocks may drift.
//! 3. No other leader can be elected while the grants of a quorum last. The leader counts itself
//!    while it has promised no higher ballot.
//! 4. Grants are not saved, so a restarted node promises nothing for one lease. It takes the length
//!    from its log, because its configuration may have changed.
//!
//! For example, a heartbeat leaves at 0 ms and arrives at 20 ms. With an election timeout of 500 ms,
//! the follower is bound until 520 ms, but the leader relies on the grant only until 450 ms.
//!
//! A leader that steps down gives up its lease. It may tell a successor, whose `Prepare` then names the
//! old leader's ballot as *released*. The followers need not wait for the end of their grants to that
//! ballot.

use std::{collections::BTreeMap, time::Duration};

use protocol::{CallId, NodeId, Time};

use super::{Fx, Heartbeat, HeartbeatReply, NodeRecord, Paxos, Reply};
use crate::agreement::Ballot;

/// By how much the leader's clock may run slower than a follower's, in percent.
pub const MAX_CLOCK_DRIFT_PERCENT: u32 = 10;

/// The leases that this node has granted, and those that it holds as the leader.
#[derive(Debug, Default)]
pub(super) struct Leases {
    /// The highest ballot whose leader has got a grant from this node. The election of that leader
    /// shows that all earlier leases are over.
    grantee: Ballot,
    /// The end of the latest grant.
    granted_until: Time,
    /// The end of any grant from before the restart.
    forgotten_until: Time,
    /// The length in the latest [`NodeRecord::Lease`].
    saved_length: Duration,
    /// The call whose reply shows that the length of this node's grants is durable. The node grants no
    /// lease until that reply has set the field to `None`.
    durable_notice: Option<CallId>,
    /// The end of each peer's grant to this leader's ballot, by the leader's clock.
    held_until: BTreeMap<NodeId, Time>,
}

impl Paxos {
    /// Step 1: grants a lease if the heartbeat asks for one. Returns its end by the leader's clock.
    pub(super) fn grant_lease(&mut self, now: Time, heartbeat: &Heartbeat) -> Option<Time> {
        let sent_at = heartbeat.sent_at?;
        if !self.config.leader_lease {
            return None;
        }

        // A leader that can only send heartbeats must not keep the group from replacing it.
        let is_healthy = self.healthy_leader(now) == Some(heartbeat.ballot);
        if !is_healthy || self.leases.durable_notice.is_some() {
            return None;
        }

        let length = self.lease_length();
        self.leases.grantee = self.leases.grantee.max(heartbeat.ballot);
        self.leases.granted_until = now.plus(length);
        Some(sent_at.plus(length / 100 * (100 - MAX_CLOCK_DRIFT_PERCENT)))
    }

    /// Step 2: notes a peer's grant, if it is for this leader's ballot.
    pub(super) fn count_grant(&mut self, from: NodeId, reply: &HeartbeatReply) {
        if self.role.ballot() == Some(reply.ballot) {
            let until = self.leases.held_until.entry(from).or_default();
            *until = reply.lease_until.unwrap_or_default().max(*until);
        }
    }

    /// Step 3: returns whether this leader holds a lease at `now`.
    pub(super) fn has_lease(&self, now: Time) -> bool {
        let has_granted = |node| {
            if node == self.config.me {
                self.role.ballot().is_some_and(|ballot| self.can_confirm(ballot))
            } else {
                self.leases.held_until.get(&node).is_some_and(|until| now < *until)
            }
        };
        self.config.leader_lease && self.membership.is_quorum(has_granted)
    }

    /// Step 4: starts the wait for the grants from before the restart, and saves a longer length.
    pub(super) fn start_leases(&mut self, now: Time, fx: &mut Fx) {
        self.leases.forgotten_until = now.plus(self.leases.saved_length);
        if self.lease_length() > self.leases.saved_length {
            self.leases.save_length(self.lease_length(), fx);
            self.leases.durable_notice = Some(fx.reply_to_self(Reply::Durable));
        }
    }

    /// Saves a shorter length once the grants of the previous length are over.
    pub(super) fn tick_leases(&mut self, now: Time, fx: &mut Fx) {
        if self.lease_length() < self.leases.saved_length && now >= self.leases.forgotten_until {
            self.leases.save_length(self.lease_length(), fx);
        }
    }

    /// Returns the length of this node's grants, which is zero if it makes none.
    fn lease_length(&self) -> Duration {
        if self.config.leader_lease { self.config.tuning.election_timeout } else { Duration::ZERO }
    }
}

impl Leases {
    /// Returns whether a promise of `ballot` would break a grant.
    pub(super) fn forbid_promise(
        &self,
        now: Time,
        ballot: Ballot,
        released: Option<Ballot>,
    ) -> bool {
        // A grant does not forbid a newer ballot of the node that holds the grant. That node campaigns
        // only after it has stepped down, and so has given up its lease.
        let released = if ballot.node == self.grantee.node { Some(ballot) } else { released };
        now < self.grants_end(released)
    }

    /// Returns the time from which this node may promise any ballot, given that the leader of
    /// `released` has stepped down.
    pub(super) fn grants_end(&self, released: Option<Ballot>) -> Time {
        let is_released = released.is_some_and(|ballot| ballot >= self.grantee);
        if is_released {
            self.forgotten_until
        } else {
            self.forgotten_until.max(self.granted_until)
        }
    }

    /// Gives up the lease when this node steps down.
    pub(super) fn release(&mut self) {
        self.held_until.clear();
    }

    /// Applies one record during recovery.
    pub(super) fn replay(&mut self, record: &NodeRecord) {
        if let NodeRecord::Lease(length) = *record {
            self.saved_length = length;
            // `start_leases` sets the real end, once there is a clock.
            self.forgotten_until = Time(u64::MAX);
        }
    }

    pub(super) fn on_durable(&mut self, call: CallId) {
        if self.durable_notice == Some(call) {
            self.durable_notice = None;
        }
    }

    /// Saves the length again, because the log is about to be truncated.
    pub(super) fn save_length_again(&mut self, fx: &mut Fx) {
        if !self.saved_length.is_zero() {
            self.save_length(self.saved_length, fx);
        }
    }

    fn save_length(&mut self, length: Duration, fx: &mut Fx) {
        self.saved_length = length;
        fx.save(NodeRecord::Lease(length));
    }
}
