//! The chosen log: how a node finds out which values are chosen (*Paxos Made Simple*, section 2.3).
//!
//! The leader counts the votes and names the chosen slots.
//! A node that voted for the leader's proposal has the value already. Any other asks a peer for it.

use std::collections::BTreeMap;

use super::{Chosen, Proposal, Record, Slot};
use crate::Value;

/// The chosen values that a node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ChosenLog {
    /// The values from `floor` on.
    values: BTreeMap<Slot, Value>,
    /// The first slot that is not truncated.
    floor: Slot,
    /// The first slot from `floor` on whose value is unknown.
    committed: Slot,
}

/// The error for a second chosen value in a slot. It proves that some node has broken a rule, for
/// example by losing a vote. The chosen log keeps the first value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contradiction;

impl ChosenLog {
    /// Learns the value of this node's `vote` if `chosen` covers it. Returns whether that is news.
    ///
    /// Only a vote at the leader's ballot is known to hold the leader's value. An older vote may be
    /// for a proposal that failed.
    ///
    /// # Errors
    ///
    /// If another value is known to be chosen.
    pub fn on_chosen(&mut self, chosen: &Chosen, vote: &Proposal) -> Result<bool, Contradiction> {
        if vote.ballot != chosen.ballot || !chosen.slots.contains(&vote.slot) {
            return Ok(false);
        }
        self.insert(vote.slot, &vote.value)
    }

    /// Learns a value from a peer's chosen log. If that is news, returns a record to append at once.
    ///
    /// Without the record, a restart could take an older vote in the slot for the chosen value.
    ///
    /// # Errors
    ///
    /// If another value is known to be chosen.
    pub fn on_value(&mut self, slot: Slot, value: Value) -> Result<Option<Record>, Contradiction> {
        Ok(self.insert(slot, &value)?.then_some(Record::Learned { slot, value }))
    }

    /// Discards the values below `floor`, which the application no longer needs. Those slots then
    /// count as committed.
    pub fn truncate_below(&mut self, floor: Slot) {
        self.floor = self.floor.max(floor);
        self.values = self.values.split_off(&self.floor);
        self.committed = self.committed.max(self.floor);
        self.advance_committed();
    }

    /// Notes a chosen value, unless its slot is truncated. Returns whether it is news.
    fn insert(&mut self, slot: Slot, value: &Value) -> Result<bool, Contradiction> {
        if let Some(known) = self.values.get(&slot) {
            return if known == value { Ok(false) } else { Err(Contradiction) };
        }
        if slot < self.floor {
            return Ok(false);
        }

        self.values.insert(slot, value.clone());
        self.advance_committed();
        Ok(true)
    }

    fn advance_committed(&mut self) {
        while self.values.contains_key(&self.committed) {
            self.committed = self.committed.next();
        }
    }

    /// Returns the chosen value of `slot`, if it is known and not truncated.
    #[must_use]
    pub fn value(&self, slot: Slot) -> Option<&Value> {
        self.values.get(&slot)
    }

    /// Returns the known values of `from` and later slots, in order.
    pub fn values_from(&self, from: Slot) -> impl Iterator<Item = (Slot, &Value)> {
        self.values.range(from..).map(|(slot, value)| (*slot, value))
    }

    /// Returns the end (exclusive) of the committed prefix: the slots before the first gap.
    #[must_use]
    pub fn committed(&self) -> Slot {
        self.committed
    }

    /// Returns the first slot that is not truncated.
    #[must_use]
    pub fn floor(&self) -> Slot {
        self.floor
    }
}
