//! A set of slots, stored as ranges.

use std::collections::BTreeMap;

use crate::Slot;

/// Maps the end (exclusive) of each range to its first slot. Ranges neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct SlotRanges(BTreeMap<Slot, Slot>);

impl SlotRanges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn insert(&mut self, slot: Slot) {
        let end = match self.iter_from(slot).next() {
            Some((first, _)) if first == slot => return,
            Some((first, end)) if first == slot.next() => end,
            _ => slot.next(),
        };
        let first = self.0.remove(&slot).unwrap_or(slot);
        self.0.insert(end, first);
    }

    /// Returns the ranges of the slots from `from` on, in order.
    pub(super) fn iter_from(&self, from: Slot) -> impl Iterator<Item = (Slot, Slot)> {
        self.0.range(from.next()..).map(move |(end, first)| (from.max(*first), *end))
    }

    /// Returns the first range within `from..end` whose slots are not in the set.
    pub(super) fn first_gap(&self, mut from: Slot, mut end: Slot) -> Option<(Slot, Slot)> {
        for (range_first, range_end) in self.iter_from(from) {
            if range_first > from {
                end = end.min(range_first);
                break;
            }
            from = range_end;
        }
        (from < end).then_some((from, end))
    }

    /// Removes the ranges that lie entirely below `slot`.
    pub(super) fn truncate_below(&mut self, slot: Slot) {
        if !self.0.is_empty() {
            self.remove_below(slot);
        }
    }

    #[cold]
    fn remove_below(&mut self, slot: Slot) {
        while self.0.first_key_value().is_some_and(|(end, _)| *end <= slot) {
            self.0.pop_first();
        }
    }
}
