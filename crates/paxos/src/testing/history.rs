//! The requests and committed commands of a run, against which each event is checked.
//!
//! Each failure starts with the name of the invariant that was violated.

use std::{collections::BTreeMap, ops::Bound};

use protocol::NodeId;

use super::State;
use crate::config::MAX_COMMAND_BYTES;

/// The number of a proposal. A repeated command gets a new one.
pub(super) type ProposalId = u32;

/// The size of the [`ProposalId`] in front of each command, in bytes.
const ID_BYTES: usize = size_of::<ProposalId>();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Pending,
    Committed,
    NotApplied,
}

struct Proposal {
    command: Vec<u8>,
    outcome: Outcome,
}

/// A committed command, and the state of the first replica that applied it.
struct Entry {
    proposal: ProposalId,
    node: NodeId,
    state: Box<dyn State>,
}

#[derive(Default)]
pub(super) struct History {
    /// The proposals, indexed by their ids.
    proposals: Vec<Proposal>,
    /// The committed commands, by index.
    log: BTreeMap<u64, Entry>,
}

impl History {
    /// Records a proposal. Returns its id and the bytes to propose, which start with that id.
    pub(super) fn propose(&mut self, command: Vec<u8>) -> (ProposalId, Vec<u8>) {
        let id = self.proposals.len() as ProposalId;
        let bytes = [&id.to_le_bytes(), &command[..]].concat();
        assert!(bytes.len() <= MAX_COMMAND_BYTES, "a command is too large: stay well below 1 MiB");
        self.proposals.push(Proposal { command, outcome: Outcome::Pending });
        (id, bytes)
    }

    pub(super) fn command(&self, id: ProposalId) -> &[u8] {
        &self.proposals[id as usize].command
    }

    pub(super) fn committed_count(&self) -> u64 {
        self.log.len() as u64
    }

    /// Returns the highest index that any replica has applied.
    pub(super) fn last_index(&self) -> u64 {
        self.log.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// Returns a copy of the state after the command at `index`, if there is such a command.
    pub(super) fn state_at(&self, index: u64) -> Option<Box<dyn State>> {
        self.log.get(&index).map(|entry| entry.state.boxed_clone())
    }

    /// Returns whether the batch of the command at `index` has further commands.
    pub(super) fn is_within_batch(&self, index: u64) -> bool {
        index > 0 && self.log.contains_key(&(index + 1))
    }

    /// Checks the command that `node` got after the one at `applied`, and applies it to `state`.
    pub(super) fn on_committed(
        &mut self,
        node: NodeId,
        applied: u64,
        index: u64,
        bytes: &[u8],
        state: &mut dyn State,
    ) -> ProposalId {
        let (id, command) = bytes.split_first_chunk::<ID_BYTES>().expect("validity: no id");
        let proposal = ProposalId::from_le_bytes(*id);
        assert!(command == self.command(proposal), "validity: {node} got an altered command");
        assert!(index > applied, "apply order: {node} got index {index} after {applied}");

        let next = self.log.range((Bound::Excluded(applied), Bound::Unbounded)).next();
        let Some((next_index, entry)) = next else {
            // No replica has got this far before, so this one defines the history.
            self.set_outcome(proposal, Outcome::Committed);
            state.apply_and_check(command);
            self.log.insert(index, Entry { proposal, node, state: state.boxed_clone() });
            return proposal;
        };

        // Another replica was here first. This one must get the same command, and the same state.
        assert!(
            index == *next_index && proposal == entry.proposal,
            "agreement: after index {applied}, {node} got proposal {proposal} at {index}, but {} \
             got proposal {} at {next_index}",
            entry.node,
            entry.proposal,
        );
        state.apply_and_check(command);
        assert!(
            entry.state.is_equal(&*state),
            "deterministic apply: the command \"{:.200}\" turned equal states into different \
             ones; look for hash order, clocks, random numbers or global variables in `apply`",
            command.escape_ascii().to_string(),
        );
        proposal
    }

    /// Records that a node reported the proposal as certainly not applied.
    pub(super) fn on_not_applied(&mut self, id: ProposalId) {
        self.set_outcome(id, Outcome::NotApplied);
    }

    fn set_outcome(&mut self, id: ProposalId, outcome: Outcome) {
        let earlier = std::mem::replace(&mut self.proposals[id as usize].outcome, outcome);
        assert!(
            earlier == Outcome::Pending,
            "one outcome: proposal {id} was {earlier:?} and is now {outcome:?}"
        );
    }
}
