//! The records in an acceptor's log.

use serde::{Deserialize, Serialize};

use crate::{Ballot, Slot, Value};

/// A record in an acceptor's log. Ballots never decrease along the log, so on replay the last
/// record of a slot wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// A promise to reject lower ballots (phase 1b).
    Promised {
        /// The ballot promised.
        ballot: Ballot,
    },
    /// A vote (phase 2b). It also counts as a promise of its ballot.
    Accepted {
        /// The ballot of the proposal.
        ballot: Ballot,
        /// The slot of the proposal.
        slot: Slot,
        /// The value voted for.
        value: Value,
        /// The end of the committed prefix at the time of the vote. After a restart, the node need
        /// not fetch those slots.
        committed: Slot,
    },
    /// A chosen value that this node did not vote for. Losing this record in a crash is harmless.
    Learned {
        /// The slot.
        slot: Slot,
        /// The chosen value.
        value: Value,
    },
    /// Written before the log is truncated. Replaces all earlier records except those of slots from
    /// `floor` on.
    Checkpoint {
        /// The highest ballot promised.
        promised: Ballot,
        /// The first retained slot. Earlier ones are in a snapshot, or all members are done with
        /// them.
        floor: Slot,
        /// The end of the committed prefix.
        committed: Slot,
        /// The end (exclusive) of the application's snapshot, if it has one.
        snapshot: Option<Slot>,
    },
}

/// The maximum size of an encoded record, in bytes.
pub const MAX_RECORD: u64 = 4 << 20;
