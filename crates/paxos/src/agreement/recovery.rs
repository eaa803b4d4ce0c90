//! The restart of a node from its log (*Paxos Made Simple*, section 2.5).

use std::collections::BTreeMap;

use super::{Acceptor, Ballot, ChosenLog, Proposal, Record, Slot};

/// Rebuilds a node's acceptor and chosen log from its records, oldest first. A new node has none.
///
/// - The chosen log gets the floor of the last checkpoint, and each [`Learned`](Record::Learned) value.
///   Any other slot below the highest saved `committed` has the value of the node's latest vote there.
///   What else the node knew, it learns again.
/// - The acceptor gets the highest ballot in any record as its promise, and its latest vote in each
///   slot. It [forgets](Acceptor::forget_committed) those that the chosen log has committed.
pub fn recover(records: impl IntoIterator<Item = Record>) -> (Acceptor, ChosenLog) {
    let mut promised = Ballot::NONE;
    let mut votes = BTreeMap::new();
    let mut chosen_log = ChosenLog::default();
    let mut learned_below = Slot(0);

    // Ballots and `committed` never decrease along the log, so the last record of each kind wins.
    for record in records {
        match record {
            Record::Promised { ballot } => promised = ballot,
            Record::Accepted { ballot, slot, value, committed } => {
                promised = ballot;
                learned_below = committed;
                votes.insert(slot, Proposal { ballot, slot, value });
            }
            // `on_value` returns this same record, which is already saved.
            Record::Learned { slot, value } => {
                let _ = chosen_log.on_value(slot, value);
            }
            Record::Checkpoint { promised: ballot, floor, committed } => {
                promised = ballot;
                learned_below = committed;
                chosen_log.truncate_below(floor);
            }
        }
    }

    // A vote in a `Learned` slot may be for a proposal that failed, so a contradiction is expected.
    for (slot, vote) in votes.range(..learned_below) {
        let _ = chosen_log.on_value(*slot, vote.value.clone());
    }

    let mut acceptor = Acceptor::restore(promised, votes);
    acceptor.forget_committed(&chosen_log);
    (acceptor, chosen_log)
}

/// Returns a record that must be durable before the records of truncated slots are deleted. One of
/// them may be the only trace of the promise.
#[must_use]
pub fn checkpoint(acceptor: &Acceptor, chosen_log: &ChosenLog) -> Record {
    Record::Checkpoint {
        promised: acceptor.promised(),
        floor: chosen_log.floor(),
        committed: chosen_log.committed(),
    }
}
