//! How a node becomes a member of its group, and what it does after its removal.
//!
//! A node takes part only while its newest membership lists the node with its own disk id. A node whose
//! disk was emptied has forgotten its votes. It draws a new disk id, and so cannot vote again
//! (`Config::can_found_with_majority` gives this protection up).
//!
//! A node gets its first membership by [founding](crate::founding), or from a leader that has added it
//! as a learner.

use std::sync::Arc;

use protocol::{DiskId, Input, NodeId, Responder, Rng, Time};

use super::{
    Fx, Ignored, Output, Paxos, Probe, Reply, Request, RequestError, RoleChangeReason, Stamp,
    ignore, message::OtherMembership, validation,
};
use crate::{
    Config, ConfigError, Member, Membership, Mode,
    founding::{Answer, Founding, Outcome, Refusal, Roster},
};

/// The suffix of `Config::origin` in [`Mode::Explicit`]. Founders with different origins form no group,
/// so the two modes never mix.
const EXPLICIT_ORIGIN: &str = "(instances)";

impl Paxos {
    /// Handles an input of a node that has no membership yet.
    pub(super) fn step_without_membership(&mut self, now: Time, input: Input<Self>, fx: &mut Fx) {
        match input {
            Input::Wake => self.founding.tick(now, fx),
            Input::Request { responder, request: Request::Founding(roster) } => {
                self.founding.on_request(responder, &roster, fx);
            }
            Input::Request { responder, request: Request::Peer(stamp, request) } => {
                if let Stamp::Full { membership, origin } = &stamp {
                    self.try_to_join(now, membership, *origin, fx);
                }
                if self.has_membership() {
                    self.on_peer_request(now, responder, stamp, request, fx);
                } else {
                    fx.reply_immediately(responder, OtherMembership(None));
                }
            }
            Input::Request { responder, request: Request::Local(request) } => {
                self.on_local_request(now, responder, request, fx);
            }
            Input::Reply(reply) if validation::is_valid_reply(reply.reply()) => {
                if let (origin, Reply::Founding(answer)) = reply.split() {
                    self.on_founding_answer(now, origin.from(), answer, fx);
                }
            }
            Input::Reply(_) => ignore(Ignored::Invalid, fx),
            Input::DiskHealth(health) => self.disk = health,
            Input::CallFailed { .. } => {}
        }
    }

    /// Passes another founder's answer to the founding, and acts on the outcome if there is one.
    fn on_founding_answer(&mut self, now: Time, from: NodeId, answer: Answer, fx: &mut Fx) {
        match self.founding.on_answer(now, from, answer, fx) {
            Some(Outcome::Founded(membership)) => {
                self.known_votes.ask_voters(&membership, self.config.me);
                self.start_with(now, membership, fx);
            }
            Some(Outcome::Refused(why)) => fx.output_immediately(Output::Refused(why)),
            Some(Outcome::Differs { peer, reason }) => {
                fx.output_immediately(Output::FounderDiffers { peer, reason });
            }
            None => {}
        }
    }

    /// Adopts a membership that has added this node. The membership must list the node as a learner: a
    /// node that is listed as a voter, but has no membership in its log, has lost records.
    fn try_to_join(&mut self, now: Time, membership: &Arc<Membership>, origin: u64, fx: &mut Fx) {
        let Roster { node, member, founders, .. } = self.founding.roster();
        let is_joining = founders.is_empty() && self.founding.is_durable();
        if !is_joining || !validation::is_valid_membership(membership) {
            return;
        }

        let is_added =
            membership.learners.get(node).is_some_and(|listed| listed.disk == member.disk);
        if is_added && origin != self.contacts.origin {
            // This node would apply the group's commands to another initial state.
            fx.output_immediately(Output::Refused(Refusal::OtherOrigin));
        } else if is_added {
            self.start_with(now, Arc::clone(membership), fx);
        } else if membership.member(*node).is_some() {
            fx.output_immediately(Output::Refused(Refusal::IdUsed));
        }
    }

    fn start_with(&mut self, now: Time, membership: Arc<Membership>, fx: &mut Fx) {
        self.adopt(now, membership, fx);
        self.start(now, fx);
    }

    /// Answers a node that wants to found this group: a slow founder, or one that has lost its log.
    pub(super) fn on_late_founder(&mut self, responder: Responder, roster: &Roster, fx: &mut Fx) {
        let listed = self.membership.member(roster.node);
        let has_other_disk = listed.is_some_and(|member| member.disk != roster.member.disk);
        if responder.peer() == Some(roster.node) && has_other_disk {
            self.contacts.get_mut(roster.node).is_refused = true;
        }
        fx.reply(responder, Answer::Founded(Arc::clone(&self.membership)).into());
    }

    /// Tells the voters of this node's removal, until the change is complete.
    pub(super) fn tick_removed(&mut self, now: Time, fx: &mut Fx) {
        if now < self.election.timeout_at {
            return;
        }
        if self.is_change_complete() {
            self.election.timeout_at = Time(u64::MAX);
            let output = if self.is_left_behind { Output::LeftBehind } else { Output::Removed };
            fx.output_immediately(output);
            return;
        }

        // A probe's stamp carries the membership to each voter that may lack it, and the reply says
        // whether the membership is durable there.
        self.election.timeout_at = now.plus(self.config.tuning.heartbeat_interval);
        for voter in self.other_voters() {
            self.send(voter, Probe::default(), fx);
        }
    }

    /// Makes this node the only voter; see [`ForceMembership`](super::LocalRequest::ForceMembership).
    pub(super) fn on_force(&mut self, now: Time, fx: &mut Fx) -> Result<(), RequestError> {
        if !self.can_force() {
            return Err(RequestError::Malformed);
        }

        self.step_down(RoleChangeReason::NewerMembership, None, fx);
        // Commit the slots that only the application's state covers, because no peer is left to supply
        // them. Do so before saving the membership, so that not even a crash lets the node lead without
        // these slots.
        self.skip_applied(self.delivery.next, fx);
        self.adopt(now, Arc::new(self.membership.forced(self.config.me)), fx);
        self.election.shorten_timeout(now);
        Ok(())
    }

    pub(crate) fn can_force(&self) -> bool {
        let has_state = self.delivery.next >= self.chosen_log.floor() && !self.delivery.is_paused;
        self.is_member() && has_state && self.config.can_lead && self.config.mode == Mode::Append
    }

    /// Returns the origin with which this node has founded or joined its group.
    pub(crate) fn origin(&self) -> &str {
        &self.founding.roster().origin
    }

    pub(super) fn has_membership(&self) -> bool {
        !self.membership.voters.is_empty()
    }

    /// Returns whether this node is a voter or a learner.
    pub(super) fn is_member(&self) -> bool {
        let disk = self.founding.roster().member.disk;
        self.membership.member(self.config.me).is_some_and(|member| member.disk == disk)
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.membership.is_voter(self.config.me) && self.is_member()
    }
}

/// Returns whether a [forced](Membership::forced) membership lies between `old` and `new`, and `node` has
/// not survived it. Only a forced membership makes the numbers jump.
pub(super) fn leaves_behind(node: NodeId, old: &Membership, new: &Membership) -> bool {
    let is_removed = old.member(node).is_some() && new.member(node).is_none();
    // The survivor may have missed some changes, so half of the smallest jump is enough.
    let smallest_jump = old.forced(NodeId(0)).number - old.number;
    is_removed && new.number >= old.number + smallest_jump / 2
}

/// Returns the founding of a node with the `saved` roster. A new node draws its disk id from `seed`.
pub(super) fn recover_founding(
    config: &Config,
    seed: u64,
    saved: Option<Roster>,
    membership: &Membership,
) -> Result<Founding, ConfigError> {
    if let Some(saved) = &saved {
        let was_explicit = saved.origin.ends_with(EXPLICIT_ORIGIN);
        let is_explicit = config.mode == Mode::Explicit;
        if saved.node != config.me || was_explicit != is_explicit {
            return Err(ConfigError::WrongLog);
        }
    }

    let disk = DiskId(Rng::new(seed).fork(config.me.0.into()).next_u64());
    let mut configured = new_roster(config, disk);
    if config.can_found_with_majority && !config.members.is_empty() {
        configured.compute_list(&config.addresses);
    }

    let origin = configured.origin.clone();
    let mut founding = Founding::new(saved, configured);
    if membership.voters.is_empty() {
        founding.correct_origin(origin);
    }
    Ok(founding)
}

/// Returns the roster of a node whose log is empty.
pub(crate) fn new_roster(config: &Config, disk: DiskId) -> Roster {
    let address = config.addresses.get(&config.me).cloned().unwrap_or_default();
    let mode = if config.mode == Mode::Explicit { EXPLICIT_ORIGIN } else { "" };
    Roster {
        node: config.me,
        member: Member::new(disk, address),
        founders: config.members.iter().copied().collect(),
        origin: config.origin.clone() + mode,
        ..Roster::default()
    }
}
