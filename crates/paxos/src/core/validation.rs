//! Checks that the numbers and sizes in a peer's message are in range.
//!
//! Nodes are assumed not to be Byzantine, but a huge slot or round would overflow when incremented,
//! and a node that used another node's ballot could propose a second value with it.

use std::ops::Range;

use protocol::NodeId;

use super::{
    FetchReply, ForwardReply, KnownVote, MAX_RANGES, MAX_RECORD, PeerRequest, Reply, Stamp,
    Watermark,
};
use crate::{
    Membership, Slot, Value,
    agreement::{Accepted, Ballot, MAX_ADDRESS_BYTES, Nack, Promise, Proposal},
    founding::Answer,
};

/// The highest valid round. At one campaign per microsecond, it is reached after nine years.
pub(super) const MAX_ROUND: u64 = 1 << 48;

/// The highest valid number of a membership.
const MAX_MEMBERSHIP_NUMBER: u64 = 1 << 62;

/// The maximum number of bytes that a record adds to its value.
const MAX_RECORD_OVERHEAD: u64 = 4096;

/// Returns whether `request` is in range, and its ballot belongs to `sender`.
pub(super) fn is_valid_request(sender: NodeId, stamp: &Stamp, request: &PeerRequest) -> bool {
    if matches!(stamp, Stamp::Full { membership, .. } if !is_valid_membership(membership)) {
        return false;
    }

    let is_senders = |ballot: Ballot| ballot.node == sender && is_valid_ballot(ballot);
    match request {
        PeerRequest::Prepare { prepare, .. } => {
            is_senders(prepare.ballot) && is_valid_range(&prepare.slots)
        }
        PeerRequest::Accept(accept) => {
            is_senders(accept.ballot)
                && is_valid_entry(accept.slot, &accept.value)
                && is_valid_watermark(&accept.watermark)
        }
        PeerRequest::Heartbeat(heartbeat) => {
            is_senders(heartbeat.ballot)
                && is_valid_watermark(&heartbeat.watermark)
                && is_valid_done(&heartbeat.done)
        }
        PeerRequest::Probe(probe) => is_valid_known(&probe.votes),
        PeerRequest::Fetch(_) => true,
        PeerRequest::Forward(forward) => {
            is_valid_entry(forward.slot, &forward.value) && !forward.value.is_membership()
        }
        PeerRequest::TimeoutNow(request) => is_senders(request.ballot),
    }
}

/// Returns whether `reply` is in range.
pub(super) fn is_valid_reply(reply: &Reply) -> bool {
    match reply {
        Reply::Promise(Promise { ballot, slots, votes, committed }) => {
            let is_valid_vote = |vote: &Proposal| {
                is_valid_ballot(vote.ballot) && is_valid_entry(vote.slot, &vote.value)
            };
            is_valid_ballot(*ballot)
                && is_valid_range(slots)
                && votes.iter().all(is_valid_vote)
                && *committed <= Slot::END
        }
        Reply::Nack(Nack { promised, committed }) => {
            is_valid_ballot(*promised) && *committed <= Slot::END
        }
        Reply::Accepted(Accepted { ballot, slot }) => is_valid_ballot(*ballot) && *slot < Slot::END,
        Reply::HeartbeatReply(reply) => reply.committed <= Slot::END && is_valid_done(&reply.done),
        Reply::ProbeReply(reply) => {
            is_valid_ballot(reply.ballot)
                && reply.healthy_leader.is_none_or(is_valid_ballot)
                && reply.committed.max(reply.floor) <= Slot::END
                && is_valid_known(&reply.votes)
        }
        Reply::FetchReply(FetchReply { chosen, committed, floor, snapshot }) => {
            *committed.max(floor) <= Slot::END
                && snapshot.is_none_or(|upto| upto <= Slot::END)
                && chosen.iter().all(|(slot, value)| is_valid_entry(*slot, value))
        }
        Reply::ForwardReply(ForwardReply::Chosen(slot, value)) => is_valid_entry(*slot, value),
        Reply::ForwardReply(ForwardReply::Forgotten(upto)) => *upto <= Slot::END,
        Reply::Membership(Some(membership)) | Reply::Founding(Answer::Founded(membership)) => {
            is_valid_membership(membership)
        }
        Reply::Founding(Answer::Roster(roster)) => roster.member.address.len() <= MAX_ADDRESS_BYTES,
        Reply::ForwardReply(ForwardReply::NotLeader(_))
        | Reply::Membership(None)
        | Reply::Ack
        | Reply::Durable => true,
    }
}

pub(super) fn is_valid_membership(membership: &Membership) -> bool {
    membership.number <= MAX_MEMBERSHIP_NUMBER
        && membership.check_limits().is_ok()
        && membership.learners.keys().all(|learner| !membership.is_voter(*learner))
}

fn is_valid_ballot(ballot: Ballot) -> bool {
    ballot.round <= MAX_ROUND
}

fn is_valid_range(slots: &Range<Slot>) -> bool {
    slots.start <= slots.end && slots.end <= Slot::END
}

fn is_valid_entry(slot: Slot, value: &Value) -> bool {
    slot < Slot::END
        && value.size() as u64 <= MAX_RECORD - MAX_RECORD_OVERHEAD
        && !matches!(value, Value::Membership(membership) if !is_valid_membership(membership))
}

fn is_valid_watermark(Watermark { start, end, ranges }: &Watermark) -> bool {
    is_valid_range(&(*start..*end))
        && ranges.len() <= MAX_RANGES
        && ranges.iter().all(is_valid_range)
}

fn is_valid_known(votes: &[KnownVote]) -> bool {
    votes.iter().all(|vote| is_valid_ballot(vote.ballot) && vote.slot < Slot::END)
}

fn is_valid_done(done: &[(NodeId, Slot)]) -> bool {
    done.iter().all(|(_, upto)| *upto <= Slot::END)
}
