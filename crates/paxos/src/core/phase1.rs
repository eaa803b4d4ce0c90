//! Phase 1 between nodes: campaigns, and promises that arrive in pages.
//!
//! A candidate sends `Prepare` to all voters, and repeats the calls that fail. An acceptor may have
//! more votes than fit in a message, so each promise reports one *page* of slots. If the candidate asks
//! for the slots from 10 on, and only the votes in 10 to 14 fit, the promise covers `10..15`, and the
//! candidate asks again from 15. An acceptor counts toward the quorum only after its last page, because
//! any page may hold the vote for a chosen value.

use protocol::{CallId, NodeId, PeerReply, Responder, Time};

use super::{
    Fx, Ignored, Output, Paxos, PeerRequest, Role, RoleChangeReason, catch_up::next_page,
    diagnosis::Diagnosis, ignore, validation::MAX_ROUND,
};
use crate::{
    Mode, Slot,
    agreement::{Ballot, Candidate, Prepare, Promise},
};

/// The maximum number of gaps that a new leader fills with no-ops in `Append` mode.
///
/// A leader has few slots in flight, so only a faulty peer's vote leaves more gaps, and filling them
/// could take forever. Ignoring the vote would be unsafe, because it might be the only trace of a
/// chosen value. The candidate gives up instead.
const MAX_NOOPS: u64 = 1 << 20;

/// A candidate's `Prepare` calls.
#[derive(Debug, Default)]
pub(super) struct Prepares {
    /// The unanswered calls.
    pending: Vec<PendingPrepare>,
    /// The acceptors whose call has failed.
    failed: Vec<NodeId>,
    /// The time at which to call the acceptors in `failed` again.
    pub(super) retry_at: Time,
}

/// A `Prepare` that has no reply yet.
#[derive(Debug)]
struct PendingPrepare {
    call: CallId,
    acceptor: NodeId,
    /// The first slot whose vote the `Prepare` asks for.
    first_slot: Slot,
}

impl Prepares {
    /// Schedules another attempt if `call` was a `Prepare`.
    pub(super) fn on_failed(&mut self, call: CallId) {
        if let Some(prepare) = self.finish(call) {
            self.failed.push(prepare.acceptor);
        }
    }

    /// Removes `call` from the unanswered calls, and returns it if it was among them.
    fn finish(&mut self, call: CallId) -> Option<PendingPrepare> {
        let index = self.pending.iter().position(|prepare| prepare.call == call)?;
        Some(self.pending.swap_remove(index))
    }
}

impl Paxos {
    /// Phase 1a: becomes a candidate, and asks all voters for their promises.
    pub(super) fn campaign(&mut self, now: Time, fx: &mut Fx) {
        let me = self.config.me;
        let seen = self.election.highest_round;
        if seen >= MAX_ROUND {
            // Only a faulty peer can exhaust the rounds. This node remains an acceptor.
            self.election.timeout_at = now.plus(self.config.tuning.election_timeout);
            return;
        }

        let released = self.election.released;
        let reason = if released.is_some() && released == self.election.following {
            RoleChangeReason::TakingOver
        } else {
            RoleChangeReason::CampaignStarted
        };

        let candidate = Candidate::new(self.membership.clone(), me, &mut self.acceptor, seen)
            .save(|record| self.compaction.save(record, fx));
        let ballot = candidate.ballot();
        self.role = Role::Candidate(candidate);
        self.election.on_campaign(now, ballot, &self.config);
        self.catch_up.most_advanced = None;
        fx.output_immediately(Output::RoleChanged { ballot, is_leader: false, reason });

        // No voter has a `Prepare` in flight yet, so the first calls are made like retries. The
        // voters include this node.
        let failed = self.membership.voters.keys().copied().collect();
        self.prepares = Prepares { failed, ..Prepares::default() };
        self.retry_prepares(now, fx);
    }

    /// Sends `Prepare` to the acceptors that have none in flight and owe a reply.
    pub(super) fn retry_prepares(&mut self, now: Time, fx: &mut Fx) {
        self.prepares.retry_at = now.plus(self.config.tuning.heartbeat_interval);
        for acceptor in std::mem::take(&mut self.prepares.failed) {
            self.send_prepare(acceptor, fx);
        }
    }

    fn send_prepare(&mut self, to: NodeId, fx: &mut Fx) {
        let Role::Candidate(candidate) = &self.role else { return };
        let prepare = candidate.prepare(to);
        let first_slot = prepare.slots.start;
        let request = PeerRequest::Prepare { prepare, released: self.election.released };
        let call = fx.send(to, self.contacts.stamp(&self.membership, to, request).into());
        self.prepares.pending.push(PendingPrepare { call, acceptor: to, first_slot });
    }

    /// Phase 1b: replies with a promise and one page of votes, unless a lease forbids that.
    pub(super) fn on_prepare(
        &mut self,
        now: Time,
        responder: Responder,
        mut prepare: Prepare,
        released: Option<Ballot>,
        fx: &mut Fx,
    ) {
        let ballot = prepare.ballot;
        let is_new = prepare.ballot > self.acceptor.promised();
        self.election.observe_ballot(ballot);
        if self.leases.forbid_promise(now, ballot, released) {
            fx.reply(responder, self.acceptor.nack().into());
            return;
        }

        // Shorten the request to the votes that fit in one reply. The candidate asks for the rest.
        let votes = self.acceptor.votes(prepare.slots.clone()).map(|vote| (vote.slot, &vote.value));
        if let Some(page_end) = next_page(votes, &self.config) {
            prepare.slots.end = page_end;
        }

        match self.acceptor.on_prepare(prepare) {
            Err(nack) => fx.reply(responder, nack.into()),
            Ok(promise) => {
                let promise = promise.save(|record| self.compaction.save(record, fx));
                if is_new {
                    self.follow(now, ballot, fx);
                }
                fx.reply(responder, promise.into());
            }
        }
    }

    /// Counts one page of a promise. Then leads, or asks for the next page.
    pub(super) fn on_promise(&mut self, now: Time, reply: PeerReply<Promise>, fx: &mut Fx) {
        let Role::Candidate(candidate) = &mut self.role else {
            ignore(Ignored::StaleBallot, fx);
            return;
        };

        let from = reply.from();
        let call = reply.call();
        let page_end = reply.reply().slots.end;
        let committed = reply.reply().committed;
        if candidate.on_promise(reply).is_err() {
            ignore(Ignored::StaleBallot, fx);
            return;
        }
        self.catch_up.note_committed(from, committed, &self.config);

        if candidate.has_won() {
            self.become_leader(now, fx);
            return;
        }

        match self.prepares.finish(call) {
            // Asking for the next page after every duplicate would multiply the pages in flight.
            None => ignore(Ignored::Duplicate, fx),
            // This acceptor has reported all its votes.
            Some(_) if page_end == Slot::END => {}
            // After a page without slots, the candidate would repeat the same request forever.
            Some(prepare) if page_end <= prepare.first_slot => ignore(Ignored::Invalid, fx),
            Some(_) => {
                // Extend the timeout, so that a promise with many pages can complete.
                self.election.restart_campaign_timer(now, &self.config);
                self.send_prepare(from, fx);
            }
        }
    }

    /// Turns a candidate that has won into a leader, unless it would have to fill too many gaps.
    fn become_leader(&mut self, now: Time, fx: &mut Fx) {
        let Role::Candidate(candidate) = std::mem::replace(&mut self.role, Role::Follower) else {
            unreachable!("only a candidate wins an election");
        };
        let leader = candidate.into_leader();
        let ballot = leader.ballot();
        let start = leader.watermark().slots.start;
        let gaps = leader.reproposal_end().0 - start.0 - leader.slots_to_repropose().len() as u64;
        let is_state_ahead = self.delivery.next > leader.reproposal_end();
        self.role = Role::Leader(leader);

        if self.config.mode == Mode::Append && gaps > MAX_NOOPS {
            self.step_down(RoleChangeReason::CampaignFailed, None, fx);
            self.election.postpone(now, 1, &self.config);
            return;
        }

        self.start_replication(now, start);
        self.forget_committed(fx);
        if is_state_ahead && self.is_only_voter() {
            // The application's state covers slots that the log lacks, as it can when the membership
            // was forced (`ForceMembership`). No peer has those slots, so commit them without their
            // values.
            self.skip_applied(self.delivery.next, fx);
        }

        // The leader proposes nothing below `start`, so it must fetch what it lacks there.
        self.election.on_elected(now, ballot, self.next_needed());
        self.catch_up.raise_target(start);
        self.redirect_catch_up();

        self.diagnosis = Diagnosis::default();
        fx.output_immediately(Output::RoleChanged {
            ballot,
            is_leader: true,
            reason: RoleChangeReason::Elected,
        });
    }
}
