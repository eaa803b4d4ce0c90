//! Stops a node that has lost votes, because its storage was restored from an older copy.
//!
//! The leader notes the latest vote of each member, and probes spread these notes through the group.
//! A vote is durable before it is sent, so a node that is told of a vote that it lacks has lost it.
//! The notes are kept in memory: a loss goes unnoticed if no running peer remembers the vote. A
//! restored node can also promise and vote until the first note reaches it.

use std::collections::BTreeMap;

use protocol::{NodeId, Responder, mutants};
use serde::{Deserialize, Serialize};

use super::{Accepted, Fx, LocalReply, Output, Paxos, Probe, Record, Request, RoleChangeReason};
use crate::{Ballot, RequestError, Slot};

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
    /// The latest vote that this node has received from each member.
    received: Vec<KnownVote>,
    /// The latest vote that each member was told of and has found in its log. A restored node may
    /// vote before its first probe. That vote replaces the evidence in `received`, but not here.
    checked: BTreeMap<NodeId, (Ballot, Slot)>,
    /// The highest slot with a recovered `Learned` record. Truncation may delete the vote that
    /// such a record supersedes, so up to this slot a chosen value counts in place of a vote.
    last_learned: Option<Slot>,
    /// Whether this node has lost votes. It then takes no further part in its group.
    pub(super) is_stopped: bool,
}

impl KnownVotes {
    pub(super) fn replay(&mut self, record: &Record) {
        match record {
            Record::Learned { slot, .. } => self.last_learned = self.last_learned.max(Some(*slot)),
            Record::VotesLost => self.is_stopped = !mutants::is_enabled("restart-hides-lost-votes"),
            _ => {}
        }
    }

    pub(super) fn on_accepted(&mut self, voter: NodeId, accepted: &Accepted) {
        let Accepted { ballot, slot, .. } = *accepted;
        match self.received.iter_mut().find(|latest| latest.voter == voter) {
            Some(latest) if latest.ballot == ballot && latest.slot < slot => latest.slot = slot,
            Some(latest) if latest.ballot >= ballot => return,
            Some(latest) => (latest.ballot, latest.slot) = (ballot, slot),
            None => self.received.push(KnownVote { voter, ballot, slot }),
        }
        if mutants::is_enabled("new-vote-hides-lost-votes") {
            self.checked.insert(voter, (ballot, slot));
        }
    }

    /// Returns the votes that node `me` reports to `peer`.
    pub(super) fn report(&self, me: NodeId, peer: NodeId) -> Vec<KnownVote> {
        let received = self.received.iter().filter(|vote| [me, peer].contains(&vote.voter));
        let checked =
            self.checked.iter().map(|(&voter, &(ballot, slot))| KnownVote { voter, ballot, slot });
        checked.chain(received.copied()).collect()
    }
}

impl Paxos {
    /// Notes the votes that a peer reports. Stops this node and returns `false` if it lacks one of
    /// its own.
    pub(super) fn check_votes(&mut self, votes: &[KnownVote], fx: &mut Fx) -> bool {
        for &KnownVote { voter, ballot, slot } in votes {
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
                let latest = self.known_votes.checked.entry(voter).or_default();
                *latest = (*latest).max((ballot, slot));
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
