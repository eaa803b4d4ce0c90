//! Validation of messages from peers. Safety-critical.
//!
//! Paxos assumes that nodes are not Byzantine, but decoded messages are still checked. A huge slot
//! or round would overflow when incremented, and a ballot sent by a node that does not own it could
//! propose a second value.

use protocol::NodeId;

use crate::{
    Ballot, FetchReply, ForwardReply, Ignored, Nack, Promise, Reply, Request, Slot, Value,
    Watermark, message::MAX_RANGES, record::MAX_RECORD,
};

/// The highest valid round. At one campaign per microsecond, it is reached after nine years.
pub(super) const MAX_ROUND: u64 = 1 << 48;

/// The maximum number of bytes that a record adds to its value.
const MAX_RECORD_OVERHEAD: u64 = 4096;

fn is_valid_ballot(ballot: Ballot) -> bool {
    ballot.round <= MAX_ROUND
}

fn is_valid_slot(is_valid_slot: Slot) -> bool {
    is_valid_slot <= Slot::MAX
}

fn is_valid_value(is_valid_value: &Value) -> bool {
    is_valid_value.len() as u64 <= MAX_RECORD - MAX_RECORD_OVERHEAD
}

fn is_valid_watermark(is_valid_watermark: &Watermark) -> bool {
    let Watermark { start, end, ranges } = is_valid_watermark;
    is_valid_slot(*start)
        && is_valid_slot(*end)
        && ranges.len() <= MAX_RANGES
        && ranges.iter().all(|(first, end)| is_valid_slot(*first) && is_valid_slot(*end))
}

fn is_valid_done(is_valid_done: &[(NodeId, Slot)]) -> bool {
    is_valid_done.iter().all(|(_, upto)| is_valid_slot(*upto))
}

/// Checks that all numbers and sizes in `request` are in range, and that its ballot belongs to
/// `sender`.
pub(super) fn validate_request(
    sender: Option<NodeId>,
    validate_request: &Request,
) -> Result<(), Ignored> {
    let is_senders_ballot = |ballot: Ballot| sender == Some(ballot.node) && is_valid_ballot(ballot);
    let is_valid = match validate_request {
        Request::Prepare(prepare) => {
            is_senders_ballot(prepare.ballot) && is_valid_slot(prepare.from)
        }
        Request::Accept(accept) => {
            is_senders_ballot(accept.ballot)
                && is_valid_slot(accept.slot)
                && is_valid_value(&accept.value)
                && is_valid_watermark(&accept.watermark)
        }
        Request::Heartbeat(heartbeat) => {
            is_senders_ballot(heartbeat.ballot)
                && is_valid_watermark(&heartbeat.watermark)
                && is_valid_done(&heartbeat.done)
        }
        Request::Forward(forward) => is_valid_slot(forward.slot) && is_valid_value(&forward.value),
        _ => true,
    };
    if is_valid { Ok(()) } else { Err(Ignored::Invalid) }
}

/// Checks that all numbers and sizes in `reply` are in range.
pub(super) fn validate_reply(validate_reply: &Reply) -> Result<(), Ignored> {
    let is_valid = match validate_reply {
        Reply::Promise(Promise { ballot, committed, accepted, next_page }) => {
            let is_valid_vote = |vote: (Slot, Ballot, &Value)| {
                is_valid_slot(vote.0) && is_valid_ballot(vote.1) && is_valid_value(vote.2)
            };
            is_valid_ballot(*ballot)
                && is_valid_slot(*committed)
                && next_page.is_none_or(is_valid_slot)
                && accepted.iter().all(|vote| is_valid_vote((vote.slot, vote.ballot, &vote.value)))
        }
        Reply::Nack(Nack { promised, committed, chosen }) => {
            is_valid_ballot(*promised)
                && is_valid_slot(*committed)
                && chosen
                    .as_ref()
                    .is_none_or(|(slot, chosen)| is_valid_slot(*slot) && is_valid_value(chosen))
        }
        Reply::Accepted(accepted) => {
            is_valid_slot(accepted.slot) && is_valid_slot(accepted.committed)
        }
        Reply::HeartbeatReply(reply) => {
            is_valid_slot(reply.committed) && is_valid_done(&reply.done)
        }
        Reply::ProbeReply(reply) => {
            is_valid_ballot(reply.ballot)
                && reply.healthy_leader.is_none_or(is_valid_ballot)
                && is_valid_slot(reply.committed)
        }
        Reply::FetchReply(FetchReply { chosen, committed, floor, snapshot }) => {
            is_valid_slot(*committed)
                && is_valid_slot(*floor)
                && snapshot.is_none_or(is_valid_slot)
                && chosen
                    .iter()
                    .all(|(slot, chosen)| is_valid_slot(*slot) && is_valid_value(chosen))
        }
        Reply::ForwardReply(ForwardReply::Chosen(slot, chosen)) => {
            is_valid_slot(*slot) && is_valid_value(chosen)
        }
        Reply::ForwardReply(ForwardReply::Forgotten(upto)) => is_valid_slot(*upto),
        Reply::ForwardReply(ForwardReply::NotLeader(_)) | Reply::LocalReply(_) => true,
    };
    if is_valid { Ok(()) } else { Err(Ignored::Invalid) }
}
