//! Phase 2 between nodes: proposals, votes and refusals.
//!
//! The leader sends `Accept` to its peers and votes itself. Each vote, the leader's too, counts only
//! once it is durable. When a quorum has voted, the leader learns the value. The followers learn it
//! from the *watermark*, the range of chosen slots on a later `Accept` or heartbeat.
//!
//! `replication` decides when a leader proposes, and when each peer gets the proposal.

use protocol::{PeerReply, Responder, Time};

use super::{Accept, Fx, Ignored, KnownVote, Output, Paxos, Reply, Role, RoleChangeReason, ignore};
use crate::{
    Slot, Value,
    agreement::{Accepted, Nack, Proposal, StaleBallot},
};

impl Paxos {
    /// Phase 2a: proposes in `slot`, sends the proposal to the peers, and votes for it.
    ///
    /// The leader's own vote counts only when its reply arrives, which waits for the log like the
    /// reply to a peer. So the leader's disk works at the same time as those of its followers.
    pub(super) fn propose(&mut self, now: Time, slot: Slot, value: Value, fx: &mut Fx) {
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader proposes") };
        let proposal = leader.propose(slot, value);
        let bytes = proposal.value.size();
        self.replicate(now, &proposal, fx);

        let reply = self.vote(proposal, fx);
        let call = fx.reply_to_self(reply);
        self.replication.on_own_vote(call, slot, bytes);
    }

    /// Phase 2b: votes on a leader's proposal, and learns from its watermark.
    pub(super) fn on_accept(
        &mut self,
        now: Time,
        responder: Responder,
        accept: Accept,
        fx: &mut Fx,
    ) {
        let Accept { ballot, slot, value, watermark, .. } = accept;
        let proposal = Proposal { ballot, slot, value };
        self.election.observe_ballot(ballot);

        if self.acceptor.is_contradicted_by(&proposal) {
            fx.output_immediately(Output::Contradiction { slot });
            return;
        }
        if self.must_catch_up_first(&watermark) {
            fx.reply(responder, self.acceptor.nack().into());
            return;
        }

        if proposal.value.is_membership() {
            // An acceptor votes for a membership only if it has committed all earlier slots. So apply
            // the watermark first, which may announce the last of those slots.
            self.on_watermark(ballot, &watermark, fx);
        }
        let reply = self.vote(proposal, fx);
        let has_voted = matches!(reply, Reply::Accepted(_));
        fx.reply(responder, reply);

        if has_voted {
            self.follow(now, ballot, fx);
            self.on_watermark(ballot, &watermark, fx);
        }
    }

    /// Passes a proposal to this node's acceptor, saves the vote, and returns the reply.
    fn vote(&mut self, proposal: Proposal, fx: &mut Fx) -> Reply {
        let slot = proposal.slot;
        let bytes = proposal.value.size();
        self.instances.observe_slot(slot);

        let vote = match self.acceptor.on_proposal(proposal) {
            Ok(vote) => vote,
            Err(nack) => return Reply::Nack(nack),
        };

        // The closure runs only for a new vote, and not for a repeated proposal.
        let accepted = vote.save(|record| {
            self.compaction.save(record, fx);
            self.backlog.add(self.delivery.next, bytes);
            self.delivery.on_vote(slot);
        });
        Reply::Accepted(accepted)
    }

    /// Counts a vote, and learns the value if the vote completes a quorum.
    pub(super) fn on_accepted(&mut self, now: Time, reply: &PeerReply<Accepted>, fx: &mut Fx) {
        let voter = reply.from();
        let Accepted { ballot, slot } = *reply.reply();
        self.known_votes.insert(KnownVote { voter, ballot, slot });

        let Role::Leader(leader) = &mut self.role else {
            ignore(Ignored::StaleBallot, fx);
            return;
        };
        self.replication.on_vote(now, voter, reply.call());
        match leader.on_accepted(reply) {
            Err(StaleBallot) => ignore(Ignored::StaleBallot, fx),
            Ok(None) => {}
            Ok(Some(chosen)) => {
                self.replication.on_chosen(slot, now.plus(self.config.tuning.commit_linger));
                if leader.membership().number > self.membership.number {
                    let membership = leader.membership().clone();
                    self.on_membership_chosen(now, membership, fx);
                }
                self.learn_from_votes(&chosen, fx);
            }
        }

        // The voter now has one unanswered `Accept` fewer, so send it the proposals that had to wait.
        self.send_missing_accepts(voter, fx);
    }

    /// Handles a refusal: steps down for a higher ballot, or fetches what the acceptor has committed.
    ///
    /// During the fetch, the leader keeps collecting votes for its proposals. The refusing acceptor may
    /// fail before it has sent the values, and the other acceptors can still choose them.
    pub(super) fn on_nack(&mut self, now: Time, origin: &PeerReply<()>, nack: Nack, fx: &mut Fx) {
        self.election.observe_ballot(nack.promised);
        if self.role.ballot().is_some_and(|ballot| nack.promised > ballot) {
            self.step_down(RoleChangeReason::HigherBallot, Some(nack.promised.node), fx);
            self.election.shorten_timeout(now);
        } else if self.is_leader() {
            self.replication.on_refusal(now, origin.from(), origin.call());
            self.catch_up.note_committed(origin.from(), nack.committed, &self.config);
            self.catch_up.raise_target(nack.committed);
        } else {
            // If this node is a candidate, the acceptor may not promise yet. Ask it again.
            self.prepares.on_failed(origin.call());
        }
    }

    /// Forgets the votes in the slots that this node has committed. A leader also abandons its open
    /// proposals in those slots.
    pub(super) fn forget_committed(&mut self, fx: &mut Fx) {
        self.acceptor.forget_committed(&self.chosen_log);
        if let Role::Leader(leader) = &mut self.role {
            leader.skip_committed(self.chosen_log.committed());
            self.replication.abandon_below(leader.watermark().slots.start, fx);
        }
    }
}
