//! A map keyed by slot, optimized for consecutive slots.

use std::{
    collections::BTreeMap,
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
    /// Consecutive rows, starting with that of `base`. Truncated slots are `None`.
    rows: Vec<Box<[Option<T>; ROW_LEN]>>,
    /// The entries beyond the last row.
    sparse: BTreeMap<u64, Option<T>>,
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Self { base: 0, rows: Vec::new(), sparse: BTreeMap::new() }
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

    /// Returns the row and column of `slot`, or `None` if no row covers it.
    #[inline]
    fn position(&self, slot: u64) -> Option<(usize, usize)> {
        let row = (slot / ROW_LEN as u64).wrapping_sub(self.base / ROW_LEN as u64);
        (row < self.rows.len() as u64).then_some((row as usize, slot as usize % ROW_LEN))
    }

    /// Returns the first slot beyond the rows.
    fn end(&self) -> u64 {
        (self.base / ROW_LEN as u64 + self.rows.len() as u64) * ROW_LEN as u64
    }

    /// Returns the value at `slot`.
    #[must_use]
    #[inline]
    pub fn get(&self, slot: Slot) -> Option<&T> {
        match self.position(slot.0) {
            Some((row, column)) => self.rows[row][column].as_ref(),
            None => cold(move || self.sparse.get(&slot.0)?.as_ref()),
        }
    }

    /// Returns a mutable reference to the value at `slot`.
    #[inline]
    pub fn get_mut(&mut self, slot: Slot) -> Option<&mut T> {
        match self.position(slot.0) {
            Some((row, column)) => self.rows[row][column].as_mut(),
            None => cold(move || self.sparse.get_mut(&slot.0)?.as_mut()),
        }
    }

    /// Stores `value` at `slot` and returns the previous value.
    ///
    /// # Panics
    ///
    /// If `slot` was truncated.
    #[inline]
    pub fn insert(&mut self, slot: Slot, value: T) -> Option<T> {
        self.cell(slot).replace(value)
    }

    /// Returns the place for the value of `slot`, which must not be truncated.
    #[inline]
    pub(super) fn cell(&mut self, slot: Slot) -> &mut Option<T> {
        assert!(slot.0 >= self.base, "the slot was truncated");
        match self.position(slot.0) {
            Some((row, column)) => &mut self.rows[row][column],
            None => self.cell_beyond_rows(slot),
        }
    }

    /// Discards all entries below `slot`. The base never decreases.
    #[inline(always)]
    pub fn truncate_below(&mut self, slot: Slot) {
        match self.position(slot.0) {
            _ if slot.0 <= self.base => {}
            // A leader usually discards one tally at a time.
            Some((0, column)) if slot.0 == self.base + 1 => {
                self.rows[0][column - 1] = None;
                self.base = slot.0;
            }
            _ => self.truncate_rows_below(slot),
        }
    }

    #[inline(never)]
    fn truncate_rows_below(&mut self, slot: Slot) {
        let rows = self.position(slot.0).map_or(self.rows.len(), |(row, _)| row);
        let mut first_column = self.base as usize % ROW_LEN;
        if rows > 0 {
            self.rows.drain(..rows);
            first_column = 0;
        }
        if let Some(row) = self.rows.first_mut() {
            row[first_column..slot.0 as usize % ROW_LEN].fill_with(|| None);
        }
        self.base = slot.0;
        if !self.sparse.is_empty() {
            self.sparse = self.sparse.split_off(&slot.0);
        }
    }

    /// Returns the entries of `from` and later slots, in order.
    pub fn iter_from(&self, from: Slot) -> impl Iterator<Item = (Slot, &T)> {
        let from = from.0.max(self.base);
        let dense = (from..self.end()).filter_map(|slot| {
            let (row, column) = self.position(slot)?;
            Some((Slot(slot), self.rows[row][column].as_ref()?))
        });
        dense.chain(
            self.sparse
                .range(from..)
                .filter_map(|(slot, value)| Some((Slot(*slot), value.as_ref()?))),
        )
    }

    /// Returns the first slot from `from` on that has an entry.
    #[cold]
    pub(super) fn first_from(&self, from: Slot) -> Option<Slot> {
        self.iter_from(from).next().map(|(slot, _)| slot)
    }

    /// Returns the number of entries. Takes linear time.
    #[must_use]
    pub fn count(&self) -> usize {
        self.iter_from(Slot(0)).count()
    }

    /// Adds rows up to that of `slot`, unless it is too far ahead, and returns its place.
    #[cold]
    fn cell_beyond_rows(&mut self, slot: Slot) -> &mut Option<T> {
        if slot.0 - self.end() >= MAX_DENSE_GAP {
            return self.sparse.entry(slot.0).or_default();
        }
        while self.end() <= slot.0 {
            self.rows.push(Box::new([const { None }; ROW_LEN]));
        }
        let beyond = self.sparse.split_off(&self.end());
        for (slot, value) in std::mem::replace(&mut self.sparse, beyond) {
            *self.cell(Slot(slot)) = value;
        }
        self.cell(slot)
    }
}

/// Keeps a rare lookup out of line, so that its caller is small enough to be inlined.
#[cold]
#[inline(never)]
fn cold<R>(lookup: impl FnOnce() -> R) -> R {
    lookup()
}
