//! A linked list with constant-time removal and undo, for backtracking (Knuth's dancing links).

/// The end of a list.
const NONE: u32 = u32::MAX;

/// A doubly linked list over a subset of `0..n`. Removals must be undone in reverse order.
#[derive(Clone, Debug)]
pub(crate) struct DancingLinks {
    /// Index `n` is the sentinel before the first and after the last member.
    next: Vec<u32>,
    prev: Vec<u32>,
    is_member: Vec<bool>,
}

impl DancingLinks {
    /// Creates a list of `members`, in order. Each must be less than `n`.
    pub(crate) fn new(n: usize, members: impl IntoIterator<Item = u32>) -> Self {
        let head = n as u32;
        let mut links =
            Self { next: vec![head; n + 1], prev: vec![head; n + 1], is_member: vec![false; n] };
        let mut last = head;
        for member in members {
            links.link(last, member);
            links.is_member[member as usize] = true;
            last = member;
        }
        links.link(last, NONE);
        links
    }

    /// Returns the first member.
    pub(crate) fn first(&self) -> Option<u32> {
        self.successor(self.is_member.len() as u32)
    }

    /// Returns the member after `index`.
    pub(crate) fn successor(&self, index: u32) -> Option<u32> {
        let next = self.next[index as usize];
        (next != NONE).then_some(next)
    }

    /// Removes `index`. Does nothing if it was never a member.
    pub(crate) fn remove(&mut self, index: u32) {
        if self.is_member[index as usize] {
            self.link(self.prev[index as usize], self.next[index as usize]);
        }
    }

    /// Undoes the most recent removal, which must be that of `index`.
    pub(crate) fn restore(&mut self, index: u32) {
        if self.is_member[index as usize] {
            self.link(self.prev[index as usize], index);
            self.link(index, self.next[index as usize]);
        }
    }

    /// Makes `next` the successor of `prev`.
    fn link(&mut self, prev: u32, next: u32) {
        self.next[prev as usize] = next;
        let next = if next == NONE { self.is_member.len() } else { next as usize };
        self.prev[next] = prev;
    }
}
