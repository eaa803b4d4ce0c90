//! The order of the changes that replace one member by another, free of I/O.
//!
//! ```text
//! add NEW as a learner ─▶ wait until it has caught up ─▶ does OLD answer?
//!     yes: promote NEW, remove OLD     (3 → 4 → 3 voters)
//!     no:  remove OLD, promote NEW     (3 → 2 → 3 voters)
//! ```
//!
//! With OLD dead, the voters {1, 2, OLD} and {1, 2} both need 1 and 2, while {1, 2, OLD, NEW} would
//! also need NEW. If NEW has OLD's address, OLD is removed before NEW is added.
//!
//! Each step follows from the leader's status alone, so an interrupted replacement can be repeated.
//! [`Handle::replace`](crate::server::Handle::replace) takes all steps in one call.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{ChangeError, Member, Membership, MembershipChange, NodeId, PeerHealth};

/// A peer that has been silent for longer than this counts as dead.
const MAX_SILENCE: Duration = Duration::from_millis(500);
/// A learner that lacks at most this many slots has caught up.
const MAX_LAG_SLOTS: u64 = 64;

/// The plan to make the node `new` a voter, and to remove the node `old`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The member that leaves.
    pub old: NodeId,
    /// An id that the group has never used.
    pub new: NodeId,
    /// The disk and address of `new`, from its own status.
    pub member: Member,
}

/// What a [`Replacement`] needs next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ask for this change, with the membership's number as `expected`. Then plan again, also after
    /// [`ChangeError::Pending`], [`ChangeError::Lagging`] and [`ChangeError::Outdated`].
    Change(MembershipChange),
    /// The new node is catching up. Plan again in a moment.
    Wait {
        /// The number of slots that it lacks, or `None` if it does not answer the leader. With 0, it
        /// has yet to apply the slots.
        lag: Option<u64>,
    },
    /// The new node is a voter, and the old one is removed.
    Done,
}

impl Replacement {
    /// Returns the next step. `membership` and `peers` must come from the status of the leader.
    ///
    /// # Errors
    ///
    /// If `old` was never a member, if the id `new` belongs to another disk, or if the membership
    /// has no room for the new node.
    pub fn next_step(
        &self,
        membership: &Membership,
        peers: &[PeerHealth],
    ) -> Result<Step, ChangeError> {
        let old = membership.member(self.old);
        if old.is_none() && !membership.is_retired(self.old) {
            return Err(ChangeError::NoSuchMember(self.old));
        }
        let Some(new) = membership.member(self.new) else { return self.add(membership) };
        if self.new == self.old || new.disk != self.member.disk {
            return Err(ChangeError::IdUsed(self.new));
        }

        let promote = MembershipChange::Promote(self.new);
        let remove = MembershipChange::Remove(self.old);
        // The only member that is not among the leader's peers is the leader.
        let is_old_dead = peers.iter().any(|peer| peer.node == self.old && !answers(peer));

        if membership.is_voter(self.new) {
            // The new node may have to take the leadership over, which it refuses while it is behind.
            let behind = peers.iter().find(|peer| peer.node == self.new && peer.is_behind);
            return Ok(match behind {
                _ if old.is_none() => Step::Done,
                Some(peer) if answers(peer) && !is_old_dead => Step::Wait { lag: peer.lag },
                _ => Step::Change(remove),
            });
        }
        if let Some(wait) = wait_for_learner(self.new, peers) {
            return Ok(wait);
        }

        let is_full = membership.apply(&promote).is_err();
        if old.is_some() && (is_old_dead || is_full) {
            Ok(Step::Change(remove))
        } else {
            Ok(Step::Change(promote))
        }
    }

    /// Returns the step that adds the new node as a learner, or that first frees its address.
    fn add(&self, membership: &Membership) -> Result<Step, ChangeError> {
        let add = MembershipChange::AddLearner(self.new, self.member.clone());
        match membership.apply(&add) {
            Err(ChangeError::AddressInUse(by)) if by == self.old => {
                let remove = MembershipChange::Remove(self.old);
                // The old node stays if the new one could not be added afterwards either.
                membership.apply(&remove)?.apply(&add)?;
                Ok(Step::Change(remove))
            }
            Err(error) => Err(error),
            Ok(_) => Ok(Step::Change(add)),
        }
    }
}

/// Returns [`Step::Wait`], unless the leader's `peers` show that `learner` has caught up.
#[must_use]
pub fn wait_for_learner(learner: NodeId, peers: &[PeerHealth]) -> Option<Step> {
    match peers.iter().find(|peer| peer.node == learner && answers(peer)) {
        Some(peer) if has_caught_up(peer) => None,
        Some(peer) => Some(Step::Wait { lag: peer.lag }),
        None => Some(Step::Wait { lag: None }),
    }
}

/// Returns whether a peer of the leader answers, and is close enough to be promoted: it has nearly
/// all slots, and has nearly applied them.
#[must_use]
pub fn has_caught_up(peer: &PeerHealth) -> bool {
    answers(peer) && !peer.is_behind && peer.lag.is_some_and(|slots| slots <= MAX_LAG_SLOTS)
}

fn answers(peer: &PeerHealth) -> bool {
    let is_recent = peer.last_contact.is_some_and(|silence| silence <= MAX_SILENCE);
    is_recent && !peer.is_refused && !peer.is_disk_stalled
}
