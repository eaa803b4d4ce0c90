//! Stops a node that has lost votes, because its storage was restored from an older copy.
//!
//! A node that has forgotten a vote could help to choose a second value in that slot. So the leader
//! notes the latest vote of each member, and probes spread these notes through the group. Suppose that
//! n2 hears that it has voted in slot 7, but n2 has no vote there and has not committed that slot. A
//! vote is durable before it is sent, so n2 must have lost records.
//!
//! A node therefore asks before it votes. After its start it probes all voters. It neither votes nor
//! campaigns until all have answered or [`ANSWER_TIMEOUT`] has passed, and it never votes for a peer
//! that has not answered. The notes are logged, so that they outlast a restart of all nodes.
//!
//! A loss goes unnoticed if no peer that answers in time knows of a lost vote.

use std::{collections::BTreeMap, time::Duration};

use protocol::{CallId, Input, NodeId, Time};

use super::{
    Fx, KnownVote, NodeRecord, Output, Paxos, Probe, Reply, Request, RequestError,
    RoleChangeReason, refuse,
};
use crate::{Membership, Slot, agreement::Ballot};

/// How long a node waits for the answers of all peers after its start.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum time between two [`NodeRecord::KnownVotes`].
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// What a node knows about the votes of its group.
#[derive(Debug, Default)]
pub(super) struct KnownVotes {
    /// The latest known vote of each member.
    latest: BTreeMap<NodeId, KnownVote>,
    /// Whether `latest` has changed since it was saved.
    is_unsaved: bool,
    /// The earliest time at which to save `latest`.
    save_at: Time,
    /// The peers that have answered no probe since the start, each with the earliest time at which
    /// to probe it again.
    unanswered: BTreeMap<NodeId, Time>,
    /// The end of [`ANSWER_TIMEOUT`].
    wait_until: Time,
    /// Whether this node has lost votes. It then takes no further part in its group.
    pub(super) is_stopped: bool,
    /// The call whose reply shows that the record of the loss is durable.
    stop_notice: Option<CallId>,
}

impl KnownVotes {
    pub(super) fn new() -> Self {
        Self { wait_until: Time(u64::MAX), ..Self::default() }
    }

    /// Makes node `me` wait for the answers of the other voters, before it starts.
    pub(super) fn ask_voters(&mut self, membership: &Membership, me: NodeId) {
        let others = membership.voters.keys().filter(|voter| **voter != me);
        self.unanswered = others.map(|voter| (*voter, Time::ZERO)).collect();
    }

    /// Forgets the nodes that were removed.
    pub(super) fn on_membership(&mut self, membership: &Membership) {
        self.latest.retain(|node, _| membership.member(*node).is_some());
        self.unanswered.retain(|node, _| membership.is_voter(*node));
    }

    /// Applies one record during recovery.
    pub(super) fn replay(&mut self, record: &NodeRecord) {
        match record {
            NodeRecord::KnownVotes(votes) => {
                for vote in votes {
                    self.insert(*vote);
                }
                self.is_unsaved = false;
            }
            NodeRecord::VotesLost => self.is_stopped = true,
            _ => {}
        }
    }

    /// Notes `vote`, unless a later vote of the same member is known.
    pub(super) fn insert(&mut self, vote: KnownVote) {
        // Votes are ordered by ballot, and within a ballot by slot.
        let is_later = self
            .latest
            .get(&vote.voter)
            .is_none_or(|latest| (vote.ballot, vote.slot) > (latest.ballot, latest.slot));
        if is_later {
            self.latest.insert(vote.voter, vote);
            self.is_unsaved = true;
        }
    }

    /// Returns the latest known vote of each member.
    pub(super) fn report(&self) -> Vec<KnownVote> {
        self.latest.values().copied().collect()
    }

    pub(super) fn probe(&self) -> Probe {
        Probe { votes: self.report() }
    }

    /// Returns whether this node may vote for the ballots of `proposer`, which may be itself.
    pub(super) fn can_vote_for(&self, now: Time, proposer: NodeId) -> bool {
        self.unanswered.is_empty()
            || (now >= self.wait_until && !self.unanswered.contains_key(&proposer))
    }

    pub(super) fn on_answer(&mut self, peer: NodeId) {
        self.unanswered.remove(&peer);
    }

    /// Saves new notes. This needs no deadline, because heartbeats and probes wake every node.
    pub(super) fn tick(&mut self, now: Time, fx: &mut Fx) {
        if self.is_unsaved && now >= self.save_at {
            self.save_at = now.plus(SAVE_INTERVAL);
            self.save(fx);
        }
    }

    pub(super) fn save(&mut self, fx: &mut Fx) {
        if !self.latest.is_empty() {
            self.is_unsaved = false;
            fx.save(NodeRecord::KnownVotes(self.report()));
        }
        // The log is about to be truncated, and must still stop this node after a restart.
        if self.is_stopped {
            fx.save(NodeRecord::VotesLost);
        }
    }
}

impl Paxos {
    /// Sends the first probes after a start.
    pub(super) fn start_vote_check(&mut self, now: Time, fx: &mut Fx) {
        self.known_votes.wait_until = now.plus(ANSWER_TIMEOUT);
        self.known_votes.save_at = now.plus(SAVE_INTERVAL);
        self.probe_unanswered(now, self.config.me, fx);
    }

    /// Probes the peers whose answers this node needs before it can vote for `proposer`. Each request
    /// of a peer leads here, so a lost probe needs no timer.
    pub(super) fn probe_unanswered(&mut self, now: Time, proposer: NodeId, fx: &mut Fx) {
        let known = &mut self.known_votes;
        let mut due = Vec::new();
        for (&peer, &probe_at) in &known.unanswered {
            // After `ANSWER_TIMEOUT`, only the answer of the ballot's proposer is still needed.
            let is_needed = peer == proposer || now < known.wait_until;
            if is_needed && now >= probe_at {
                due.push(peer);
            }
        }

        for peer in due {
            known.unanswered.insert(peer, now.plus(self.config.tuning.heartbeat_interval));
            fx.send_immediately(peer, self.contacts.stamp(&self.membership, peer, known.probe()));
        }
    }

    /// Notes the votes that a peer reports. If the peer knows of a vote that this node has cast and
    /// lost, stops this node and returns `false`.
    pub(super) fn check_votes(&mut self, votes: &[KnownVote], fx: &mut Fx) -> bool {
        for &vote in votes {
            let KnownVote { voter, ballot, slot } = vote;
            if voter == self.config.me && self.has_lost_vote(ballot, slot) {
                self.stop_for_lost_votes(fx);
                return false;
            }
            if self.membership.member(voter).is_some() {
                self.known_votes.insert(vote);
            }
        }
        true
    }

    /// Ends this node's part in its group for good. The record also stops the node after a restart.
    fn stop_for_lost_votes(&mut self, fx: &mut Fx) {
        self.step_down(RoleChangeReason::VotesLost, None, fx);
        self.election.following = None;
        self.known_votes.is_stopped = true;
        fx.save(NodeRecord::VotesLost);
        self.known_votes.stop_notice = Some(fx.reply_to_self(Reply::Durable));
    }

    /// Returns whether this node lacks a vote that it has cast. A node may forget its votes in
    /// committed slots, and may replace a vote with one at a higher ballot.
    fn has_lost_vote(&self, ballot: Ballot, slot: Slot) -> bool {
        slot >= self.chosen_log.committed()
            && self.acceptor.vote(slot).is_none_or(|vote| vote.ballot < ballot)
    }

    /// Refuses local requests and ignores peers. Reports the loss once its record is durable, and
    /// again after each restart.
    pub(super) fn step_while_stopped(&mut self, input: Input<Self>, fx: &mut Fx) {
        match input {
            Input::Wake if !self.is_started => {
                self.is_started = true;
                fx.output_immediately(Output::VotesLost);
            }
            Input::Reply(reply) if Some(reply.call()) == self.known_votes.stop_notice => {
                fx.output_immediately(Output::VotesLost);
            }
            Input::Request { responder, request: Request::Local(_) } => {
                refuse(responder, RequestError::NotLeader(None), fx);
            }
            _ => {}
        }
    }
}
