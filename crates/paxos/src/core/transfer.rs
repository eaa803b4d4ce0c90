//! Leadership transfer, on request or to a peer of higher priority (Raft thesis, section 3.10).
//!
//! Once the successor has nearly caught up, the leader stops proposing. When the successor has
//! committed every proposal, the leader steps down, which gives up its lease, and sends
//! [`TimeoutNow`]. The successor then campaigns at once. Both steps wait for a heartbeat reply from
//! the successor, so a dead or lagging successor does not interrupt the leader.

use protocol::{NodeId, Responder, Time, mutants};

use super::{Fx, HeartbeatReply, LocalReply, Paxos, Probe, RoleChangeReason, TimeoutNow};
use crate::{Ballot, RequestError};

/// The leader stops proposing once its successor lacks at most this many committed slots.
const MAX_SUCCESSOR_LAG_SLOTS: u64 = 64;
/// The time allowed for each of the two steps, in election timeouts.
const STEP_TIMEOUTS: u32 = 2;
/// The time before a priority may repeat a transfer, in election timeouts.
const RETRY_TIMEOUTS: u32 = 60;

/// A transfer that the leader has started.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    to: NodeId,
    /// The time at which the leader abandons the transfer.
    deadline: Time,
    /// Whether the leader has stopped proposing.
    pub(super) is_draining: bool,
}

impl Paxos {
    /// Starts a transfer in place of any other one. A transfer to the leader itself only cancels.
    pub(super) fn on_transfer(&mut self, now: Time, responder: Responder, to: NodeId, fx: &mut Fx) {
        let reply = if self.members.position(to).is_none() {
            LocalReply::Error(RequestError::Malformed)
        } else if self.is_leader() {
            self.replication.transfer = (to != self.config.me).then(|| self.new_transfer(now, to));
            self.replication.heartbeat_at = now;
            LocalReply::Ack
        } else {
            LocalReply::Error(RequestError::NotLeader(self.leader()))
        };
        fx.reply_immediately(responder, reply);
    }

    fn new_transfer(&self, now: Time, to: NodeId) -> Transfer {
        let deadline = now.plus(self.config.election_timeout * STEP_TIMEOUTS);
        Transfer { to, deadline, is_draining: false }
    }

    /// Abandons an overdue transfer. This needs no deadline, because heartbeats wake the leader.
    pub(super) fn tick_transfer(&mut self, now: Time) {
        if self.replication.transfer.take_if(|transfer| now >= transfer.deadline).is_some()
            && !mutants::is_enabled("failed-transfer-repeats")
        {
            self.priorities_ignored_until = now.plus(self.config.election_timeout * RETRY_TIMEOUTS);
        }
    }

    /// Takes the next step of a transfer if the sender of `reply` should lead.
    pub(super) fn advance_transfer(
        &mut self,
        now: Time,
        from: NodeId,
        reply: &HeartbeatReply,
        fx: &mut Fx,
    ) {
        let Some(priority) = reply.priority else { return };
        let is_successor = match self.replication.transfer {
            Some(transfer) => transfer.to == from,
            None => priority > self.config.priority && now >= self.priorities_ignored_until,
        };
        let lag = self.acceptor.committed.0.saturating_sub(reply.committed.0);
        if !is_successor || lag > MAX_SUCCESSOR_LAG_SLOTS {
            return;
        }
        if lag == 0 && self.replication.undecided.is_empty() {
            if !mutants::is_enabled("transfer-keeps-lease") {
                self.step_down(RoleChangeReason::Transferred, Some(from), fx);
            }
            fx.send_immediately(from, TimeoutNow { ballot: reply.ballot });
            self.own_priority_withheld_until = Time::ZERO;
            // If the successor does not campaign, this node does. The successor's `Prepare` takes a
            // round trip and a sync to arrive, and a campaign before then would compete with it.
            self.election.timeout_at = now.plus(self.config.election_timeout);
        } else if self.replication.transfer.is_none_or(|transfer| !transfer.is_draining) {
            let transfer = Transfer { is_draining: true, ..self.new_transfer(now, from) };
            self.replication.transfer = Some(transfer);
        }
    }

    /// Returns the priority that this follower reports to the leader of `ballot`, or `None` if it
    /// could not take over now.
    pub(super) fn successor_priority(&self, now: Time, ballot: Ballot) -> Option<u8> {
        let can_take_over = self.healthy_leader(now) == Some(ballot)
            && self.known_votes.can_vote_for(now, self.config.me)
            && self.election.is_disk_healthy
            && !self.is_delivery_paused
            && self.next_needed() >= self.acceptor.floor
            && now >= self.grants.end(Some(ballot));
        let priority =
            if now < self.own_priority_withheld_until { 0 } else { self.config.priority };
        can_take_over.then_some(priority)
    }

    /// Campaigns without a pre-vote, unless the group has moved on to another ballot.
    pub(super) fn on_timeout_now(
        &mut self,
        now: Time,
        responder: Responder,
        TimeoutNow { ballot }: TimeoutNow,
        fx: &mut Fx,
    ) {
        if self.successor_priority(now, ballot).is_some() {
            // A node that cannot win or cannot lead must not displace one leader after another.
            self.own_priority_withheld_until =
                now.plus(self.config.election_timeout * RETRY_TIMEOUTS);
            self.election.released = Some(ballot);
            self.campaign(now, fx);
        }
        self.on_probe(now, responder, &Probe::default(), fx);
    }
}
