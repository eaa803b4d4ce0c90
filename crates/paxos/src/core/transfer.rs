//! Leadership transfer on request (Raft thesis, section 3.10).
//!
//! Once the successor has nearly caught up, the leader stops proposing. When the successor has
//! committed every proposal, the leader steps down, which gives up its lease, and sends
//! [`TimeoutNow`]. The successor then campaigns at once. Both steps wait for a heartbeat reply from
//! the successor, so a dead or lagging successor does not interrupt the leader.
//!
//! A leader also starts a transfer by itself if its application stays far behind, because it answers
//! no request in that time. It waits for a voter that can take over, and so is not behind too.

use protocol::{DiskHealth, NodeId, Responder, Time};

use super::{
    Fx, HeartbeatReply, Paxos, Probe, RequestError, RoleChangeReason, TimeoutNow,
    election::Election,
};
use crate::agreement::Ballot;

/// A peer is *close* behind the leader if it lacks at most this many committed slots. The leader stops
/// proposing once its successor is close behind.
pub(super) const CLOSE_LAG_SLOTS: u64 = 64;
/// The time allowed for each of the two steps, in election timeouts.
const STEP_TIMEOUTS: u32 = 2;
/// The number of election timeouts for which a leader's application must be behind before the leader
/// hands over. A burst of commands puts it behind for a moment.
const BEHIND_TIMEOUTS: u32 = 2;
/// The number of election timeouts before a node hands over for that reason again. The cause may be a
/// load that follows the leadership, such as reads, and would otherwise chase it around the group.
const BEHIND_PAUSE_TIMEOUTS: u32 = 40;

/// A transfer that the leader has started.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    /// The successor, or `None` for the first voter that can take over.
    to: Option<NodeId>,
    /// The time at which the leader abandons the transfer.
    deadline: Time,
    /// Whether the leader has stopped proposing.
    pub(super) is_draining: bool,
}

impl Paxos {
    /// Starts a transfer in place of any other one. A transfer to the leader itself only cancels.
    ///
    /// # Errors
    ///
    /// If this node does not lead, or `to` is no voter.
    pub fn on_transfer(&mut self, now: Time, to: NodeId) -> Result<(), RequestError> {
        if !self.membership.is_voter(to) {
            return Err(RequestError::Malformed);
        }
        if !self.is_leader() {
            return Err(RequestError::NotLeader(self.leader()));
        }

        self.start_transfer(now, Some(to));
        if to == self.config.me {
            self.replication.transfer = None;
        }
        Ok(())
    }

    /// Gives up leading for good; see [`Resign`](super::LocalRequest::Resign).
    pub fn on_resign(&mut self, now: Time) {
        self.election.has_resigned = true;
        if self.is_leader() && self.replication.transfer.is_none() {
            self.start_transfer(now, None);
        }
    }

    /// Starts a transfer, and makes the next heartbeats due at once, because only the replies to
    /// heartbeats advance a transfer.
    pub(super) fn start_transfer(&mut self, now: Time, to: Option<NodeId>) {
        self.replication.transfer = Some(self.new_transfer(now, to));
        self.replication.heartbeat_at = now;
    }

    fn new_transfer(&self, now: Time, to: Option<NodeId>) -> Transfer {
        let deadline = now.plus(self.config.tuning.election_timeout * STEP_TIMEOUTS);
        Transfer { to, deadline, is_draining: false }
    }

    /// Abandons an overdue transfer, and tries again if the leader has resigned. This needs
    /// no deadline, because heartbeats wake the leader.
    pub(super) fn tick_transfer(&mut self, now: Time) {
        // The open proposals cannot be chosen in time if the disks are slow. So the time for that step
        // runs from the end of a stall, which comes soon because the leader proposes nothing new.
        if let Some(transfer) = self.replication.transfer
            && transfer.is_draining
            && self.disk == DiskHealth::Stalled
        {
            let deadline = self.new_transfer(now, transfer.to).deadline;
            self.replication.transfer = Some(Transfer { deadline, ..transfer });
        }

        if self.replication.transfer.is_some_and(|transfer| now >= transfer.deadline) {
            self.replication.transfer = None;
        }
        if self.election.has_resigned {
            self.on_resign(now);
        }
    }

    /// Takes the next step of a transfer to the sender of `reply`.
    pub(super) fn advance_transfer(
        &mut self,
        now: Time,
        from: NodeId,
        reply: &HeartbeatReply,
        fx: &mut Fx,
    ) {
        let lag = self.chosen_log.committed().0.saturating_sub(reply.committed.0);
        let can_take_over = reply.can_take_over && !self.disk.is_better_than(reply.disk);
        let is_ready = can_take_over && lag <= CLOSE_LAG_SLOTS;
        if is_ready && self.should_give_way(now) && self.replication.transfer.is_none() {
            self.start_transfer(now, Some(from));
        }

        let Some(transfer) = self.replication.transfer else { return };
        if self.election.has_resigned && transfer.to == Some(from) && !can_take_over {
            // This leader is about to stop, and the named successor may never be able to lead.
            self.start_transfer(now, None);
            return;
        }

        let is_successor = transfer.to.is_none_or(|to| to == from);
        if !is_successor || !is_ready {
            return;
        }

        if lag == 0 && self.replication.undecided.is_empty() {
            let reason = if self.should_give_way(now) {
                self.election.gave_way_at = Some(now);
                RoleChangeReason::FellBehind
            } else {
                RoleChangeReason::Transferred
            };
            self.step_down(reason, Some(from), fx);
            self.send(from, TimeoutNow { ballot: reply.ballot }, fx);
            // If the successor does not campaign, this node does. The successor's `Prepare` takes a
            // round trip and a sync to arrive, and a campaign before then would compete with it.
            self.election.timeout_at = now.plus(self.config.tuning.election_timeout);
        } else if !transfer.is_draining {
            // The successor is close behind. Stop proposing, so that it can catch up entirely.
            let transfer = Transfer { is_draining: true, ..self.new_transfer(now, Some(from)) };
            self.replication.transfer = Some(transfer);
        }
    }

    /// Returns whether this leader should hand over because its application is behind.
    fn should_give_way(&self, now: Time) -> bool {
        let Election { behind_since, gave_way_at, .. } = self.election;
        let timeout = self.config.tuning.election_timeout;
        behind_since.is_some_and(|since| now.since(since) >= timeout * BEHIND_TIMEOUTS)
            && gave_way_at.is_none_or(|at| now.since(at) >= timeout * BEHIND_PAUSE_TIMEOUTS)
    }

    /// Returns whether this follower could take over from the leader of `ballot` now.
    pub(super) fn can_take_over(&self, now: Time, ballot: Ballot) -> bool {
        self.healthy_leader(now) == Some(ballot)
            && self.can_campaign(now)
            && self.disk != DiskHealth::Hung
            && !self.delivery.is_paused
            && self.election.behind_since.is_none()
            && self.next_needed() >= self.chosen_log.floor()
            && now >= self.leases.grants_end(Some(ballot))
    }

    /// Campaigns without a pre-vote, unless the group has moved on to another ballot.
    pub(super) fn on_timeout_now(
        &mut self,
        now: Time,
        responder: Responder,
        TimeoutNow { ballot }: TimeoutNow,
        fx: &mut Fx,
    ) {
        if self.can_take_over(now, ballot) {
            self.election.released = Some(ballot);
            self.campaign(now, fx);
        }

        // Whether or not the node campaigns, it replies as it would to a probe.
        self.on_probe(now, responder, &Probe::default(), fx);
    }
}
