//! SAFETY: what one node must know, and nothing that a clock or chance had a part in.

use protocol::mutants;

use crate::{Ballot, Record, Slot, Slots, Value};

/// An acceptor's state for one slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The ballot of the latest vote, or [`Ballot::NONE`] if the value was only learned.
    pub ballot: Ballot,
    /// The value voted for, or the chosen one.
    pub value: Value,
    /// Whether `value` is known to be chosen.
    pub is_chosen: bool,
}

/// The state of an acceptor: one promise for all slots, and an entry per slot.
///
/// It contains no time or randomness, so model checks can hash it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct AcceptorState {
    /// The highest ballot promised. Lower ballots are rejected.
    pub(crate) promised: Ballot,
    /// The first retained slot. Earlier ones are in a snapshot, or all members are done with them.
    pub(crate) floor: Slot,
    /// The end of the committed prefix: all slots below it are chosen.
    pub(crate) committed: Slot,
    /// The entries from `floor` on.
    pub(crate) slots: Slots<Entry>,
}

impl AcceptorState {
    /// Returns the highest ballot promised.
    #[must_use]
    pub fn promised(&self) -> Ballot {
        self.promised
    }

    /// Returns the first slot that has not been truncated.
    #[must_use]
    pub fn floor(&self) -> Slot {
        self.floor
    }

    /// Returns the end (exclusive) of the committed prefix.
    #[must_use]
    pub fn committed(&self) -> Slot {
        self.committed
    }

    /// Returns the entry of `slot`.
    #[must_use]
    pub fn entry(&self, slot: Slot) -> Option<&Entry> {
        self.slots.get(slot)
    }

    /// Returns the entries of `from` and later slots, in order.
    pub fn entries_from(&self, from: Slot) -> impl Iterator<Item = (Slot, &Entry)> {
        self.slots.iter_from(from)
    }

    /// Returns the chosen value of `slot`, if it is known and not truncated.
    #[must_use]
    pub fn chosen(&self, slot: Slot) -> Option<&Value> {
        self.entry(slot).filter(|entry| entry.is_chosen).map(|entry| &entry.value)
    }

    /// Applies one record during recovery. Records must be replayed in log order.
    pub(crate) fn replay(&mut self, record: &Record) {
        match record {
            Record::Promised { ballot } => self.promised = self.promised.max(*ballot),
            Record::Accepted { ballot, slot, value, committed } => {
                self.promised = self.promised.max(*ballot);
                if *slot >= self.floor {
                    let is_chosen = self.chosen(*slot).is_some();
                    let value = match self.entry(*slot) {
                        // A learned value is the chosen one; a later vote can only repeat it.
                        Some(entry) if is_chosen => entry.value.clone(),
                        _ => value.clone(),
                    };
                    self.slots.insert(*slot, Entry { ballot: *ballot, value, is_chosen });
                }
                self.commit_up_to(*committed);
            }
            Record::Learned { slot, value } => {
                if *slot >= self.floor {
                    let ballot = self.entry(*slot).map_or(Ballot::NONE, |entry| entry.ballot);
                    let entry = Entry { ballot, value: value.clone(), is_chosen: true };
                    self.slots.insert(*slot, entry);
                    self.advance_committed();
                }
            }
            Record::Checkpoint { promised, floor, committed, .. } => {
                self.promised = self.promised.max(*promised);
                self.truncate_below(*floor);
                self.commit_up_to(*committed);
            }
        }
    }

    /// Marks the slots below `committed` as chosen, stopping at the first missing entry.
    fn commit_up_to(&mut self, committed: Slot) {
        while self.committed < committed {
            let Some(entry) = self.slots.get_mut(self.committed) else { return };
            entry.is_chosen = true;
            self.committed = self.committed.next();
        }
    }

    /// Advances `committed` over consecutive chosen slots.
    pub(crate) fn advance_committed(&mut self) {
        while self.slots.get(self.committed).is_some_and(|entry| entry.is_chosen) {
            self.committed = self.committed.next();
        }
        if mutants::is_enabled("commits-across-a-gap")
            && let Some((slot, _)) = self.slots.iter_from(self.committed).find(|(_, e)| e.is_chosen)
        {
            self.committed = slot.next();
        }
    }

    /// Discards all slots below `floor` and treats them as committed. The floor never decreases.
    pub(crate) fn truncate_below(&mut self, floor: Slot) {
        if floor > self.floor {
            self.floor = floor;
            self.slots.truncate_below(floor);
            self.committed = self.committed.max(floor);
            self.advance_committed();
        }
    }
}
