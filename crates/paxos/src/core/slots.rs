//! A map keyed by slot, optimized for consecutive slots.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{Hash, Hasher},
};

use crate::Slot;

/// The maximum distance, in slots, by which one insertion extends the rows. Entries further ahead
/// go into the sparse map, which bounds the allocation.
const MAX_DENSE_GAP: u64 = 1024;

/// The number of slots per row. Rows are allocated separately, so a growing log is never copied.
const ROW_LEN: usize = 64;

/// A map from slots to `T` whose prefix can be truncated.
///
/// Consecutive slots are stored in fixed-size rows, and distant ones in a B-tree.
#[derive(Clone, Debug)]
pub struct Slots<T> {
    /// The first slot that has not been truncated.
    base: u64,
    /// The end (exclusive) of the dense range.
    end: u64,
    /// The rows that cover `base..end`.
    rows: VecDeque<Box<[Option<T>; ROW_LEN]>>,
    /// A truncated row, kept to save an allocation.
    spare_row: Option<Box<[Option<T>; ROW_LEN]>>,
    /// The entries at or beyond `end`.
    sparse: BTreeMap<u64, T>,
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Self { base: 0, end: 0, rows: VecDeque::new(), spare_row: None, sparse: BTreeMap::new() }
    }
}

/// Compares the base and the entries, regardless of how they are stored.
impl<T: PartialEq> PartialEq for Slots<T> {
    fn eq(&self, other: &Self) -> bool {
        self.base == other.base && self.iter_from(Slot(0)).eq(other.iter_from(Slot(0)))
    }
}

impl<T: Eq> Eq for Slots<T> {}

impl<T: Hash> Hash for Slots<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.base, self.count()).hash(state);
        for (slot, value) in self.iter_from(Slot(0)) {
            (slot, value).hash(state);
        }
    }
}

impl<T> Slots<T> {
    /// Returns the first slot that has not been truncated.
    #[must_use]
    pub fn base(&self) -> Slot {
        Slot(self.base)
    }

    /// Returns the row and column of `slot`, or `None` if it is outside the dense range.
    #[inline]
    fn position(&self, slot: u64) -> Option<(usize, usize)> {
        if slot < self.base || slot >= self.end {
            return None;
        }
        let row = slot / ROW_LEN as u64 - self.base / ROW_LEN as u64;
        Some((row as usize, (slot % ROW_LEN as u64) as usize))
    }

    /// Returns the value at `slot`.
    #[must_use]
    #[inline]
    pub fn get(&self, slot: Slot) -> Option<&T> {
        match self.position(slot.0) {
            Some((row, column)) => self.rows[row][column].as_ref(),
            None => self.sparse.get(&slot.0),
        }
    }

    /// Returns a mutable reference to the value at `slot`.
    #[inline]
    pub fn get_mut(&mut self, slot: Slot) -> Option<&mut T> {
        match self.position(slot.0) {
            Some((row, column)) => self.rows[row][column].as_mut(),
            None => self.sparse.get_mut(&slot.0),
        }
    }

    /// Stores `value` at `slot` and returns the previous value.
    ///
    /// # Panics
    ///
    /// If `slot` was truncated.
    #[inline]
    pub fn insert(&mut self, slot: Slot, value: T) -> Option<T> {
        match self.position(slot.0).or_else(|| self.extend(slot)) {
            Some((row, column)) => self.rows[row][column].replace(value),
            None => self.sparse.insert(slot.0, value),
        }
    }

    /// Discards all entries below `slot`. The base never decreases.
    pub fn truncate_below(&mut self, slot: Slot) {
        if slot.0 <= self.base {
            return;
        }
        let (first_row, new_first_row) = (self.base / ROW_LEN as u64, slot.0 / ROW_LEN as u64);
        // Drop the rows that lie entirely below `slot`, keeping one for reuse.
        for _ in first_row..new_first_row {
            let Some(mut row) = self.rows.pop_front() else { break };
            if self.spare_row.is_none() {
                row.fill_with(|| None);
                self.spare_row = Some(row);
            }
        }
        // Clear the truncated part of the new first row.
        let first_column =
            if new_first_row == first_row { (self.base % ROW_LEN as u64) as usize } else { 0 };
        if let Some(row) = self.rows.front_mut() {
            row[first_column..(slot.0 % ROW_LEN as u64) as usize].fill_with(|| None);
        }
        self.base = slot.0;
        self.end = self.end.max(slot.0);
        if !self.sparse.is_empty() {
            self.sparse = self.sparse.split_off(&slot.0);
            self.move_sparse_to_rows();
        }
    }

    /// Returns the entries of `from` and later slots, in order.
    pub fn iter_from(&self, from: Slot) -> impl Iterator<Item = (Slot, &T)> {
        let from = from.0.max(self.base);
        let dense = (from..self.end).filter_map(|slot| {
            let (row, column) = self.position(slot)?;
            Some((Slot(slot), self.rows[row][column].as_ref()?))
        });
        dense.chain(self.sparse.range(from..).map(|(slot, value)| (Slot(*slot), value)))
    }

    /// Returns the first slot in `from..end` that has an entry.
    #[inline]
    pub(super) fn first_in(&self, from: Slot, end: Slot) -> Option<Slot> {
        if from >= end {
            None
        } else if self.get(from).is_some() {
            Some(from)
        } else {
            self.iter_from(from).next().map(|(slot, _)| slot).filter(|slot| *slot < end)
        }
    }

    /// Returns the number of entries. Takes linear time.
    #[must_use]
    pub fn count(&self) -> usize {
        self.iter_from(Slot(0)).count()
    }

    /// Adds rows up to that of `slot` and returns its position, unless `slot` is too far ahead.
    #[cold]
    fn extend(&mut self, slot: Slot) -> Option<(usize, usize)> {
        assert!(slot.0 >= self.base, "slot {slot} was truncated: the base is {}", self.base);
        if slot.0 - self.end >= MAX_DENSE_GAP {
            return None;
        }
        self.end = slot.next().0.next_multiple_of(ROW_LEN as u64);
        let rows = (self.end / ROW_LEN as u64 - self.base / ROW_LEN as u64) as usize;
        while self.rows.len() < rows {
            let row = self.spare_row.take();
            self.rows.push_back(row.unwrap_or_else(|| Box::new([const { None }; ROW_LEN])));
        }
        self.move_sparse_to_rows();
        self.position(slot.0)
    }

    /// Moves the sparse entries that now lie in the dense range into the rows.
    fn move_sparse_to_rows(&mut self) {
        while let Some(entry) = self.sparse.first_entry() {
            let slot = *entry.key();
            if slot >= self.end {
                return;
            }
            let value = entry.remove();
            let (row, column) = self.position(slot).expect("the slot is in the dense range");
            self.rows[row][column] = Some(value);
        }
    }
}
