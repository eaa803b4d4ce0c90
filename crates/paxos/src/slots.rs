//! One thing per slot, for slots that are mostly dense: rows of them, with a tree for the far ones.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{Hash, Hasher},
};

use crate::Slot;

/// How far beyond the last dense slot an entry may lie and still extend the rows, in slots. One
/// that lies farther goes to the tree, so that a single distant slot cannot allocate a desert.
const MAX_DENSE_GAP: u64 = 1024;

/// Slots in a row. Rows are allocated one by one and never moved, so that a long log grows without
/// being copied; a row that was released serves again as the next one.
const ROW_LEN: usize = 64;

/// One `T` per slot from [`base`](Self::base) up. Dense slots live in rows, far ones in a tree.
#[derive(Clone, Debug)]
pub struct Slots<T> {
    base: u64,
    /// Behind the last dense slot.
    end: u64,
    /// The rows from the one that holds `base` to the one that holds the slot before `end`.
    rows: VecDeque<Box<[Option<T>]>>,
    spare_row: Option<Box<[Option<T>]>>,
    sparse: BTreeMap<u64, T>,
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Self { base: 0, end: 0, rows: VecDeque::new(), spare_row: None, sparse: BTreeMap::new() }
    }
}

/// Equal if they hold the same things in the same slots, whatever their rows have been through.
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
    /// The first slot that can be held.
    #[must_use]
    pub fn base(&self) -> Slot {
        Slot(self.base)
    }

    /// Row and place of a dense slot; `None` for a released or a far one.
    #[inline]
    fn position(&self, slot: u64) -> Option<(usize, usize)> {
        if slot < self.base || slot >= self.end {
            return None;
        }
        let row = slot / ROW_LEN as u64 - self.base / ROW_LEN as u64;
        Some((row as usize, (slot % ROW_LEN as u64) as usize))
    }

    /// What stands at `slot`.
    #[must_use]
    #[inline]
    pub fn get(&self, slot: Slot) -> Option<&T> {
        match self.position(slot.0) {
            Some((row, column)) => self.rows[row][column].as_ref(),
            None => self.sparse.get(&slot.0),
        }
    }

    /// What stands at `slot`, to change it.
    #[inline]
    pub fn get_mut(&mut self, slot: Slot) -> Option<&mut T> {
        match self.position(slot.0) {
            Some((row, column)) => self.rows[row][column].as_mut(),
            None => self.sparse.get_mut(&slot.0),
        }
    }

    /// Puts `value` at `slot` and returns what stood there.
    ///
    /// # Panics
    ///
    /// If `slot` was released.
    pub fn insert(&mut self, slot: Slot, value: T) -> Option<T> {
        assert!(slot.0 >= self.base, "slot {slot} was released: the base is {}", self.base);
        if slot.0 - self.base >= self.end - self.base + MAX_DENSE_GAP {
            return self.sparse.insert(slot.0, value);
        }
        if slot.0 >= self.end {
            self.extend(slot.0 + 1);
        }
        let (row, column) =
            self.position(slot.0).expect("the rows reach as far as was just seen to");
        self.rows[row][column].replace(value)
    }

    /// Takes out what stands at `slot`.
    pub fn remove(&mut self, slot: Slot) -> Option<T> {
        match self.position(slot.0) {
            Some((row, column)) => self.rows[row][column].take(),
            None => self.sparse.remove(&slot.0),
        }
    }

    /// Lets go of everything below `slot`; the base never moves back.
    pub fn truncate_below(&mut self, slot: Slot) {
        if slot.0 <= self.base {
            return;
        }
        let (first_row, new) = (self.base / ROW_LEN as u64, slot.0 / ROW_LEN as u64);
        // Rows that are wholly below; emptied before they serve again.
        for _ in first_row..new {
            let Some(mut row) = self.rows.pop_front() else { break };
            if self.spare_row.is_none() {
                row.fill_with(|| None);
                self.spare_row = Some(row);
            }
        }
        let first_column = if new == first_row { (self.base % ROW_LEN as u64) as usize } else { 0 };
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

    /// Everything from `from` on, in order.
    pub fn iter_from(&self, from: Slot) -> impl Iterator<Item = (Slot, &T)> {
        let from = from.0.max(self.base);
        let dense = (from..self.end).filter_map(|slot| {
            let (row, column) = self.position(slot)?;
            Some((Slot(slot), self.rows[row][column].as_ref()?))
        });
        dense.chain(self.sparse.range(from..).map(|(slot, value)| (Slot(*slot), value)))
    }

    /// The highest slot that holds anything.
    #[must_use]
    pub fn last(&self) -> Option<Slot> {
        if let Some((slot, _)) = self.sparse.last_key_value() {
            return Some(Slot(*slot));
        }
        (self.base..self.end).rev().map(Slot).find(|slot| self.get(*slot).is_some())
    }

    /// How many slots hold something. Linear in the dense part.
    #[must_use]
    pub fn count(&self) -> usize {
        self.iter_from(Slot(0)).count()
    }

    /// Makes the rows reach up to `end`.
    fn extend(&mut self, end: u64) {
        self.end = end;
        let rows = (end.div_ceil(ROW_LEN as u64) - self.base / ROW_LEN as u64) as usize;
        while self.rows.len() < rows {
            let row = self.spare_row.take();
            self.rows.push_back(row.unwrap_or_else(|| (0..ROW_LEN).map(|_| None).collect()));
        }
        self.move_sparse_to_rows();
    }

    /// Moves far entries that the rows now cover into them.
    fn move_sparse_to_rows(&mut self) {
        while let Some(entry) = self.sparse.first_entry() {
            let slot = *entry.key();
            if slot >= self.end {
                return;
            }
            let value = entry.remove();
            let (row, column) = self.position(slot).expect("it is covered");
            self.rows[row][column] = Some(value);
        }
    }
}
