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
    /// Phase 1a: becomes a candidate with a ballot above all that this node has seen.
    ///
    /// The node saves its own promise first, and `fx.send` holds each `Prepare` until that record
    /// is durable. No later incarnation can therefore reuse the ballot.
    pub(super) fn campaign(&mut self, now: Time, fx: &mut Fx) {
        let mut round = self.election.highest_round.max(self.acceptor.promised.round) + 1;
        if mutants::is_enabled("ballot-reused-after-restart") {
            round = self.election.campaigns + 1;
        }
        let ballot = Ballot { round, node: self.config.me };
        if round > MAX_ROUND {
            // Only a faulty peer can exhaust the rounds. This node remains an acceptor.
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

    /// Handles one page of a promise.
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
            // This page was already handled or has been requested again. Requesting the next page
            // for every duplicate would multiply the pages in flight.
            return self.ignore(Ignored::Duplicate, fx);
        }
        let last_covered = promise.accepted.last().map(|accepted| accepted.slot).max(from);
        if promise.next_page.is_some_and(|next| last_covered.is_none_or(|from| next <= from)) {
            return self.ignore(Ignored::Invalid, fx); // Paging would never end.
        }
        self.catch_up.observe_committed(origin.from(), promise.committed);
        match candidate.on_promise(&self.members, origin, promise, self.config.mode) {
            PromiseResult::Ignore(reason) => self.ignore(reason, fx),
            PromiseResult::NextPage(next) => {
                // Extend the timeout, so that a promise with many pages can complete.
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

    /// Turns the candidate into a leader after a quorum has promised.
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
        // A leader has no election timeout.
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
