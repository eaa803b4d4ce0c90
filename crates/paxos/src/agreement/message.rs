//! The messages of the two phases, and the records that must be durable before they are sent.
//!
//! Any message may be lost, delayed, reordered or delivered several times.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{Ballot, Slot};
use crate::Value;

/// Phase 1a: asks an acceptor to reject lower ballots in all slots, and to report its votes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Prepare {
    /// The candidate's ballot.
    pub ballot: Ballot,
    /// The slots whose votes to report.
    pub slots: Range<Slot>,
}

/// Phase 1b: an acceptor's promise, with its votes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Promise {
    /// The ballot promised.
    pub ballot: Ballot,
    /// The slots that this message reports on. To keep a message small, a node may hand its acceptor
    /// a `Prepare` for fewer slots. The candidate then asks again for the rest.
    pub slots: Range<Slot>,
    /// The acceptor's latest vote in each of `slots` in which it has one.
    pub votes: Vec<Proposal>,
    /// The acceptor has forgotten its votes below this slot, so the candidate must not propose there.
    pub committed: Slot,
}

/// Phase 2a: asks an acceptor to vote for `value` in `slot`. The paper's *accept request*.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Proposal {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The slot.
    pub slot: Slot,
    /// The only value that this ballot ever proposes in the slot.
    pub value: Value,
}

/// Phase 2b: an acceptor's vote for a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accepted {
    /// The ballot of the proposal.
    pub ballot: Ballot,
    /// The slot of the proposal.
    pub slot: Slot,
}

/// An acceptor's refusal to promise or to vote. Agreement would hold without it, but it tells a
/// proposer to stop waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Nack {
    /// The acceptor rejects lower ballots.
    pub promised: Ballot,
    /// The acceptor rejects lower slots.
    pub committed: Slot,
}

/// A leader's notice that its proposals in some slots were chosen. It does not repeat their values.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Chosen {
    /// The ballot of the proposals.
    pub ballot: Ballot,
    /// The slots.
    pub slots: Range<Slot>,
}

/// A record in a node's log. A crash may lose the last records, but none before one that it keeps.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Record {
    /// A promise.
    Promised {
        /// The ballot promised.
        ballot: Ballot,
    },
    /// A vote, which is also a promise of its ballot.
    Accepted {
        /// The ballot of the proposal.
        ballot: Ballot,
        /// The slot of the proposal.
        slot: Slot,
        /// The value voted for.
        value: Value,
        /// The node had learned all slots below this one. That spares a `Learned` record for each.
        committed: Slot,
    },
    /// A chosen value that came from a peer, and not from the node's own vote.
    Learned {
        /// The slot.
        slot: Slot,
        /// The chosen value.
        value: Value,
    },
    /// Replaces all earlier records, except those of the slots from `floor` on.
    Checkpoint {
        /// The highest ballot promised.
        promised: Ballot,
        /// The first slot whose value the node keeps.
        floor: Slot,
        /// The node had learned all slots below this one.
        committed: Slot,
    },
}

/// A result that must not leave the node before its record is durable.
///
/// An acceptor that forgot a promise or a vote in a crash could join two quorums that contradict
/// each other (section 2.5). Only [`save`](Self::save) yields the result, so a caller cannot overlook
/// the record. Nor can it send the result early: a message waits until all records so far are synced,
/// unless its type is marked [`Immediate`](protocol::Immediate), and these types are not.
#[derive(Debug)]
#[must_use = "the record must be saved"]
pub struct AfterSave<T> {
    /// `None` for a repeated request. Its reply still waits for the record of the first.
    record: Option<Record>,
    result: T,
}

impl<T> AfterSave<T> {
    pub(super) fn new(record: Option<Record>, result: T) -> Self {
        Self { record, result }
    }

    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> AfterSave<U> {
        AfterSave { record: self.record, result: convert(self.result) }
    }

    /// Passes the record to `append`, which must add it to the log, and returns the result.
    pub fn save(self, append: impl FnOnce(Record)) -> T {
        if let Some(record) = self.record {
            append(record);
        }
        self.result
    }
}
