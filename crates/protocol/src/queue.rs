//! A first-in, first-out queue for the effects of a core.

use std::mem::{self, ManuallyDrop};

/// The initial number of cells.
const MIN_CELLS: usize = 2;

/// A ring buffer in which the compiler can build an item in place.
///
/// With a `VecDeque` it builds each message on the stack and then copies it, so that the message
/// can be dropped if growing the queue panics. These copies took a fifth of the Paxos core's time.
pub(crate) struct Queue<T> {
    /// The length is zero or a power of two.
    cells: Vec<Option<T>>,
    /// The index of the oldest item.
    head: usize,
    len: usize,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        Self { cells: Vec::new(), head: 0, len: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, item: T) {
        let item = ManuallyDrop::new(item);
        if self.len == self.cells.len() {
            self.grow();
        }
        let index = self.index(self.len);
        self.len += 1;
        // The cell is empty, so there is nothing to drop.
        mem::forget(self.cells[index].replace(ManuallyDrop::into_inner(item)));
    }

    pub(crate) fn front(&self) -> Option<&T> {
        self.cells.get(self.head)?.as_ref()
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<T> {
        self.len = self.len.checked_sub(1)?;
        let head = self.head;
        self.head = self.index(1);
        self.cells[head].take()
    }

    fn index(&self, offset: usize) -> usize {
        self.head.wrapping_add(offset) & self.cells.len().wrapping_sub(1)
    }

    #[cold]
    fn grow(&mut self) {
        self.cells.resize_with(MIN_CELLS.max(2 * self.len), || None);
        // The items before `head` are the newest. Move them into the new cells.
        (0..self.head).for_each(|index| self.cells.swap(index, self.len + index));
    }
}
