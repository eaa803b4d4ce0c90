//! A first-in, first-out queue for the effects of a core.

use std::mem::{self, ManuallyDrop};

/// The initial number of cells.
const MIN_CELLS: usize = 2;

/// A queue in which the compiler can build an item in place.
///
/// With a `VecDeque` it builds each message on the stack and then copies it, so that the message
/// can be dropped if growing the queue panics. These copies took a fifth of the Paxos core's time.
pub(crate) struct Queue<T> {
    /// The items are in `head..tail`, oldest first. All other cells are empty.
    cells: Vec<Option<T>>,
    /// Both indexes return to zero when the queue becomes empty.
    head: usize,
    tail: usize,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        Self { cells: Vec::new(), head: 0, tail: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.tail - self.head
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tail == 0
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, item: T) {
        let item = ManuallyDrop::new(item);
        if self.tail >= self.cells.len() {
            self.compact_and_resize();
        }
        let cell = &mut self.cells[self.tail];
        self.tail += 1;
        // The cell is empty, so there is nothing to drop.
        mem::forget(cell.replace(ManuallyDrop::into_inner(item)));
    }

    pub(crate) fn front(&self) -> Option<&T> {
        self.cells.get(self.head)?.as_ref()
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<T> {
        if self.is_empty() {
            return None;
        }
        let cell = &mut self.cells[self.head];
        self.head += 1;
        if self.head == self.tail {
            (self.head, self.tail) = (0, 0);
        }
        cell.take()
    }

    /// Moves the items to the front, and leaves as many empty cells behind them.
    #[cold]
    fn compact_and_resize(&mut self) {
        self.cells.drain(..self.head);
        (self.head, self.tail) = (0, self.len());
        self.cells.resize_with(MIN_CELLS.max(2 * self.tail), || None);
    }
}
