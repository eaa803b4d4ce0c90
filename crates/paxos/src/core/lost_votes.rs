//! Stops a node that has lost votes, because its storage was restored from an older copy.
//!
//! The leader notes the latest vote of each member, and probes spread these notes through the group.
//! A vote is durable before it is sent, so a node that is told of a vote that it lacks has lost it.
//!
//! A node therefore asks before it votes. After its start it probes all peers. It neither votes nor
//! campaigns until all have answered or [`ANSWER_TIMEOUT`] has passed, and it never votes for a peer
//! that has not answered. The notes are logged, so that they outlast a restart of all nodes.
//!
//! A loss goes unnoticed if no peer that answers in time knows of a lost vote.

use std::{collections::BTreeMap, time::Duration};

use protocol::{NodeId, Responder, Time, mutants};
use serde::{Deserialize, Serialize};

use super::{Fx, LocalReply, Output, Paxos, Probe, Record, Request, RoleChangeReason};
use crate::{Ballot, RequestError, Slot};

/// How long a node waits for the answers of all peers after its start.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum time between two [`Record::KnownVotes`].
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// A vote that a member is known to have cast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownVote {
    /// The member.
    pub voter: NodeId,
    /// The ballot of the proposal.
    pub ballot: Ballot,
    /// The slot of the proposal.
    pub slot: Slot,
}

/// What a node knows about the votes of its group.
#[derive(Debug, Default)]
pub(super) struct KnownVotes {
    /// The latest known vote of each member.
    latest: BTreeMap<NodeId, (Ballot, Slot)>,
    /// Whether `latest` has changed since it was saved.
    is_unsaved: bool,
    /// The earliest time at which to save `latest`.
    save_at: Time,
    /// The peers that have answered no probe since the start, each with the earliest time at which
    /// to probe it again.
    unanswered: BTreeMap<NodeId, Time>,
    /// The end of [`ANSWER_TIMEOUT`].
    wait_until: Time,
    /// The highest slot with a recovered `Learned` record. Truncation may delete the vote that
    /// such a record supersedes, so up to this slot a chosen value counts in place of a vote.
    last_learned: Option<Slot>,
    /// Whether this node has lost votes. It then takes no further part in its group.
    pub(super) is_stopped: bool,
}

impl KnownVotes {
    pub(super) fn new(peers: impl Iterator<Item = NodeId>) -> Self {
        let unanswered = peers.map(|peer| (peer, Time::ZERO)).collect();
        Self { unanswered, wait_until: Time(u64::MAX), ..Self::default() }
    }

    pub(super) fn replay(&mut self, record: &Record) {
        match record {
            Record::KnownVotes(votes) => {
                votes.iter().for_each(|vote| self.insert(*vote));
                self.is_unsaved = false;
            }
            Record::Learned { slot, .. } => self.last_learned = self.last_learned.max(Some(*slot)),
            Record::VotesLost => self.is_stopped = !mutants::is_enabled("restart-hides-lost-votes"),
            _ => {}
        }
    }

    pub(super) fn insert(&mut self, KnownVote { voter, ballot, slot }: KnownVote) {
        if self.latest.get(&voter).is_none_or(|latest| *latest < (ballot, slot)) {
            self.latest.insert(voter, (ballot, slot));
            self.is_unsaved = true;
        }
    }

    /// Returns the latest known vote of each member.
    pub(super) fn report(&self) -> Vec<KnownVote> {
        self.latest
            .iter()
            .map(|(&voter, &(ballot, slot))| KnownVote { voter, ballot, slot })
            .collect()
    }

    /// Returns whether this node may vote for the ballots of `owner`, which may be itself.
    pub(super) fn can_vote_for(&self, now: Time, owner: NodeId) -> bool {
        self.unanswered.is_empty()
            || (now >= self.wait_until && !self.unanswered.contains_key(&owner))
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
            fx.save(Record::KnownVotes(self.report()));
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

    /// Probes the peers whose answers this node needs before it can vote for `owner`. Each request
    /// of a peer leads here, so a lost probe needs no timer.
    pub(super) fn probe_unanswered(&mut self, now: Time, owner: NodeId, fx: &mut Fx) {
        let known = &mut self.known_votes;
        let is_needed = |peer: NodeId| peer == owner || now < known.wait_until;
        let due = known.unanswered.iter().filter(|(peer, at)| is_needed(**peer) && now >= **at);
        for peer in due.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            known.unanswered.insert(peer, now.plus(self.config.heartbeat_interval));
            fx.send_immediately(peer, Probe { is_pre_vote: false, votes: known.report() });
        }
    }

    /// Notes the votes that a peer reports. Stops this node and returns `false` if it lacks one of
    /// its own.
    pub(super) fn check_votes(&mut self, votes: &[KnownVote], fx: &mut Fx) -> bool {
        for &vote @ KnownVote { voter, ballot, slot } in votes {
            if voter == self.config.me && self.has_lost_vote(ballot, slot) {
                self.step_down(RoleChangeReason::VotesLost, None, fx);
                self.election.following = None;
                self.known_votes.is_stopped = true;
                fx.save(Record::VotesLost);
                // `on_request_while_stopped` gets this call once the record is durable.
                fx.send(voter, Probe { is_pre_vote: false, votes: votes.to_vec() }.into());
                return false;
            }
            if self.members.position(voter).is_some() {
                self.known_votes.insert(vote);
            }
        }
        true
    }

    fn has_lost_vote(&self, ballot: Ballot, slot: Slot) -> bool {
        let may_be_replaced = Some(slot) <= self.known_votes.last_learned
            && !mutants::is_enabled("replaced-vote-counts-as-lost");
        let entry = self.acceptor.entry(slot);
        slot >= self.acceptor.floor
            && !entry.is_some_and(|e| e.ballot >= ballot || (e.is_chosen && may_be_replaced))
            && !mutants::is_enabled("ignores-lost-votes")
    }

    /// Reports the loss again after a restart.
    pub(super) fn on_wake_while_stopped(&mut self, fx: &mut Fx) {
        if !self.is_started {
            self.is_started = true;
            fx.output_immediately(Output::VotesLost);
        }
    }

    /// Refuses local requests and ignores peers. Reports the loss when the node's probe to itself
    /// arrives, because the `VotesLost` record is then durable.
    #[cold]
    pub(super) fn on_request_while_stopped(
        &self,
        responder: Responder,
        request: &Request,
        fx: &mut Fx,
    ) {
        match (responder.peer(), request) {
            (Some(peer), Request::Probe(probe))
                if peer == self.config.me && !probe.votes.is_empty() =>
            {
                fx.output_immediately(Output::VotesLost);
            }
            (Some(_), _) => {}
            (None, _) => {
                fx.reply_immediately(responder, LocalReply::Error(RequestError::NotLeader(None)))
            }
        }
    }
}
