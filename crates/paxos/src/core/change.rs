//! A leader's change of the membership.
//!
//! The leader stops proposing commands until all its slots are committed, and proposes the membership
//! in the next slot. Once the membership is chosen, the leader proposes commands again.
//! [`agreement`](crate::agreement) says why safety needs this order. The request is answered when the
//! change is *complete*: a majority of the new voters has the membership on disk.
//!
//! Most refusals at the end of this file only keep the group available. If n3 of three voters is down,
//! the leader refuses to remove n2, because n1 alone is no majority of n1 and n3.

use std::sync::Arc;

use protocol::{DiskHealth, NodeId, Responder, Time};

use super::{Fx, Output, Paxos, RequestError, Role, RoleChangeReason, refuse};
use crate::{ChangeError, Membership, MembershipChange, Mode};

/// A voter that lacks more committed slots than this does not count as healthy.
const MAX_VOTER_LAG_SLOTS: u64 = 1024;
/// A learner has caught up once it has been close behind in this many heartbeat replies in a row.
const CAUGHT_UP_REPLIES: u8 = 2;

/// A requested change that is not complete yet.
#[derive(Debug)]
pub(super) struct Change {
    responder: Responder,
    membership: Arc<Membership>,
    is_proposed: bool,
}

impl Paxos {
    /// Starts a change; see [`ChangeMembership`](super::LocalRequest::ChangeMembership).
    pub fn on_change(
        &mut self,
        now: Time,
        responder: Responder,
        expected: u64,
        change: &MembershipChange,
        fx: &mut Fx,
    ) {
        if !self.is_leader() {
            refuse(responder, RequestError::NotLeader(self.leader()), fx);
            return;
        }

        match self.check_change(now, expected, change) {
            Err(error) => refuse(responder, RequestError::Refused(error), fx),
            Ok(membership) if !membership.is_voter(self.config.me) => {
                // The change removes this leader. Hand the leadership over, so that the client can
                // repeat its request at the successor, and the group need not wait for an election
                // timeout.
                self.start_transfer(now, None);
                refuse(responder, RequestError::NotLeader(None), fx);
            }
            Ok(membership) => {
                let membership = Arc::new(membership);
                self.change = Some(Change { responder, membership, is_proposed: false });
            }
        }
    }

    /// Returns whether a requested membership waits for the next slot.
    pub(super) fn has_unproposed_change(&self) -> bool {
        self.change.as_ref().is_some_and(|change| !change.is_proposed)
    }

    /// Returns the requested membership, if the caller must propose it now.
    pub(super) fn take_unproposed_change(&mut self) -> Option<Arc<Membership>> {
        let change = self.change.as_mut().filter(|change| !change.is_proposed)?;
        change.is_proposed = true;
        Some(Arc::clone(&change.membership))
    }

    /// Goes on with the membership that this leader's ballot has just chosen.
    pub(super) fn on_membership_chosen(&mut self, now: Time, new: Arc<Membership>, fx: &mut Fx) {
        self.adopt(now, new, fx);
        if !self.is_voter() {
            // An earlier leader had proposed this node's removal.
            self.step_down(RoleChangeReason::NewerMembership, None, fx);
            return;
        }

        self.update_peers(now);
        // The new voters may have confirmed the pending reads already.
        self.finish_check(fx);
    }

    /// Answers the request once its change is complete, or has lost its slot to another leader.
    pub(super) fn tick_change(&mut self, fx: &mut Fx) {
        let Some(Change { membership, is_proposed: true, .. }) = &self.change else { return };
        if membership.number > self.membership.number {
            // The membership is not chosen. If the leader no longer waits for votes on it either,
            // another value has taken its slot.
            if matches!(&self.role, Role::Leader(leader) if !leader.is_changing()) {
                self.fail_change(None, fx);
            }
        } else if self.is_change_complete()
            && let Some(Change { responder, membership, .. }) = self.change.take()
        {
            fx.output_immediately(Output::Changed { responder, membership });
        }
    }

    /// Fails the request, with `successor` as the leader hint.
    pub(super) fn fail_change(&mut self, successor: Option<NodeId>, fx: &mut Fx) {
        if let Some(Change { responder, is_proposed, .. }) = self.change.take() {
            let error = if is_proposed {
                RequestError::OutcomeUnknown
            } else {
                RequestError::NotLeader(successor)
            };
            refuse(responder, error, fx);
        }
    }

    /// Returns whether this leader has finished its recovery and all changes, and is not handing over.
    pub(crate) fn can_start_change(&self) -> bool {
        let is_busy = self.change.is_some() || self.replication.transfer.is_some();
        !is_busy && self.has_recovered() && self.is_change_complete()
    }

    /// Returns the next membership, unless this leader must refuse the change.
    pub(crate) fn check_change(
        &self,
        now: Time,
        expected: u64,
        change: &MembershipChange,
    ) -> Result<Membership, ChangeError> {
        let current = self.membership.number;
        if self.config.mode != Mode::Append {
            return Err(ChangeError::Unsupported);
        }
        if !self.can_start_change() {
            return Err(ChangeError::Pending);
        }
        if expected != current {
            return Err(ChangeError::Outdated { current });
        }

        let next = self.membership.apply(change)?;
        if let MembershipChange::Promote(learner) = change {
            self.check_caught_up(now, *learner)?;
        }

        // A `Move` to a wrong address cuts the moved node off. The other voters must then be a quorum
        // without that node, or they could not correct the address.
        let moved = match change {
            MembershipChange::Move { node, addr: address } if !self.is_only_voter() => {
                let is_new = address != self.addresses.get(*node, &self.membership);
                is_new.then_some(*node)
            }
            _ => None,
        };

        // Both memberships need a healthy majority: the present voters must choose the change, and the
        // new voters must choose the commands that follow.
        self.check_majority(now, &self.membership, None)?;
        self.check_majority(now, &next, moved)?;
        Ok(next)
    }

    /// Checks that the healthy voters of `membership` are a quorum, not counting the voter `without`.
    fn check_majority(
        &self,
        now: Time,
        membership: &Membership,
        without: Option<NodeId>,
    ) -> Result<(), ChangeError> {
        let is_healthy = |node| self.is_healthy_member(now, node);
        if membership.is_quorum(|node| Some(node) != without && is_healthy(node)) {
            return Ok(());
        }

        // A new leader has not heard from its peers yet. If their first replies could still complete
        // the quorum, the refusal is only temporary.
        let may_yet_reply = |node| {
            self.replication.peers.get(&node).is_some_and(|peer| {
                peer.lag.is_none()
                    && now < peer.last_reply_at.plus(self.config.tuning.election_timeout)
            })
        };
        let may_count = |node| Some(node) != without && (is_healthy(node) || may_yet_reply(node));
        if membership.is_quorum(may_count) {
            return Err(ChangeError::Pending);
        }

        // If all voters are healthy, the quorum has failed only for lack of `without`.
        match membership.voters.keys().find(|voter| !is_healthy(**voter)) {
            Some(&unhealthy) => Err(ChangeError::NoMajority { unhealthy }),
            None => Err(ChangeError::Needed(without.expect("all voters are a quorum"))),
        }
    }

    /// Returns whether this leader has delivered all slots in which earlier leaders may have chosen a
    /// value.
    fn has_recovered(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if self.next_needed() >= leader.reproposal_end())
    }

    /// Checks that `learner` has caught up and may become a voter. A voter that lags would stall the
    /// group if a majority needed its vote.
    fn check_caught_up(&self, now: Time, learner: NodeId) -> Result<(), ChangeError> {
        let progress = &self.replication.peers[&learner];
        let has_caught_up = progress.close_replies >= CAUGHT_UP_REPLIES
            && self.is_healthy_member(now, learner)
            && self.durable_membership(learner) >= self.membership.number;
        if !has_caught_up {
            let slots = progress.lag.unwrap_or(self.chosen_log.committed().0);
            return Err(ChangeError::Lagging { learner, slots });
        }
        Ok(())
    }

    fn is_healthy_member(&self, now: Time, node: NodeId) -> bool {
        let Some(peer) = self.replication.peers.get(&node) else {
            // The only member that is no peer is this leader.
            return self.disk != DiskHealth::Hung && !self.has_quorum_with_better_disks(now);
        };
        now < peer.last_reply_at.plus(self.config.tuning.election_timeout)
            && !peer.is_disk_stalled()
            && peer.lag.is_some_and(|slots| slots <= MAX_VOTER_LAG_SLOTS)
    }
}
