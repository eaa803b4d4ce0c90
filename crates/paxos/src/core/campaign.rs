//! Phase 1 from the candidate's side: when to ask whom. What the promises oblige to is `leader`'s.

use protocol::{NodeId, PeerReply, Time, mutants};

use super::{
    Fx, Paxos, Role,
    proposer::{Candidate, PromiseResult},
    replication::Replication,
    validate::MAX_ROUND,
};
use crate::{Ballot, Ignored, Output, Prepare, Promise, Record, RoleChangeReason, Slot};

impl Paxos {
    /// Phase 1a: a ballot of our own, above all we have heard of. Our promise of it is saved first
    /// and the desk holds the Prepare until it is durable, so no later life can use it again.
    pub(super) fn campaign(&mut self, now: Time, fx: &mut Fx) {
        let mut round = self.election.highest_round.max(self.acceptor.promised.round) + 1;
        if mutants::is_enabled("ballot-reused-after-restart") {
            round = self.election.campaigns + 1;
        }
        let ballot = Ballot { round, node: self.config.me };
        if round > MAX_ROUND {
            // Only a broken node can have used the rounds up; this one keeps voting.
            self.election.timeout_at = now.plus(self.config.election_timeout);
            return;
        }
        self.election.observe_ballot(ballot);
        self.election.campaigns += 1;
        self.election.following = None;
        self.election.pre_vote = None;
        self.election.prepares_to_retry.clear();
        self.election.pending_prepares.clear();
        self.election.timeout_at = now.plus(self.config.probe_timeout * 4);
        self.election.probe_at = now.plus(self.config.heartbeat_interval);
        if !mutants::is_enabled("ballot-reused-after-restart") {
            self.acceptor.promise(ballot);
            fx.save(Record::Promised { ballot });
        }
        let from = self.acceptor.committed;
        self.role = Role::Candidate(Candidate::new(ballot, from));
        fx.output_immediately(Output::RoleChanged {
            ballot,
            is_leader: false,
            reason: RoleChangeReason::CampaignStarted,
        });
        for node in self.members.iter().collect::<Vec<_>>() {
            self.send_prepare(node, ballot, from, fx);
        }
    }

    pub(super) fn send_prepare(&mut self, to: NodeId, ballot: Ballot, from: Slot, fx: &mut Fx) {
        let call = fx.send(to, Prepare { ballot, from }.into());
        self.election.pending_prepares.push((call, to, from));
    }

    /// A promise came, or a page of one.
    pub(super) fn on_promise(
        &mut self,
        now: Time,
        origin: &PeerReply<()>,
        promise: Promise,
        fx: &mut Fx,
    ) {
        let Role::Candidate(candidate) = &mut self.role else {
            return self.ignore(Ignored::StaleBallot, fx);
        };
        let ballot = candidate.ballot;
        let position =
            self.election.pending_prepares.iter().position(|(call, _, _)| *call == origin.call());
        let from = position.map(|index| self.election.pending_prepares.swap_remove(index).2);
        if promise.ballot == ballot && from.is_none() {
            // A copy of a page that was counted, or of one that is asked for again. Following it
            // would double the pages under way, and each copy of those would double them again.
            return self.ignore(Ignored::Duplicate, fx);
        }
        let last_covered = promise.accepted.last().map(|accepted| accepted.slot).max(from);
        if promise.next_page.is_some_and(|next| last_covered.is_none_or(|from| next <= from)) {
            return self.ignore(Ignored::Invalid, fx); // Its pages lead nowhere.
        }
        self.catch_up.observe_committed(origin.from(), promise.committed);
        match candidate.on_promise(&self.members, origin, promise, self.config.mode) {
            PromiseResult::Ignore(reason) => self.ignore(reason, fx),
            PromiseResult::NextPage(next) => {
                // It is getting somewhere: a long report must not end the campaign.
                self.election.timeout_at = now.plus(self.config.probe_timeout * 4);
                self.send_prepare(origin.from(), ballot, next, fx);
            }
            PromiseResult::Pending => {}
            PromiseResult::Won => self.become_leader(now, fx),
            PromiseResult::GapTooLarge => {
                self.step_down(RoleChangeReason::CampaignFailed, fx);
                self.election.timeout_at = now.plus(self.election.random_timeout(&self.config));
            }
        }
    }

    /// Takes office with what the promises oblige to.
    fn become_leader(&mut self, now: Time, fx: &mut Fx) {
        let Role::Candidate(candidate) = std::mem::replace(&mut self.role, Role::Follower) else {
            return;
        };
        let leader = candidate.into_leader(self.config.mode);
        let (ballot, start) = (leader.ballot, leader.start);
        let batches = self.replication.batches;
        self.replication = Replication::new(now, &self.config, &self.members);
        self.replication.batches = batches;
        self.catch_up.target = self.catch_up.target.max(start);
        self.election.following = Some(ballot);
        // Nothing to suspect while it leads; when that ends, the moment is counted from then.
        self.election.timeout_at = Time(u64::MAX);
        self.election.last_commit_progress = (self.acceptor.committed, now);
        self.role = Role::Leader(leader);
        fx.output_immediately(Output::RoleChanged {
            ballot,
            is_leader: true,
            reason: RoleChangeReason::Elected,
        });
    }
}
