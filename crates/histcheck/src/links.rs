//! A list one can leave and re-enter: what makes trying and taking back cost the same.

/// The end of a list.
const NONE: u32 = u32::MAX;

/// A doubly linked list over the numbers `0..n`. Members leave in any order and come back in the
/// opposite one.
#[derive(Clone, Debug)]
pub(crate) struct Links {
    /// Slot `n` stands before the first and after the last member.
    next: Vec<u32>,
    before: Vec<u32>,
    member: Vec<bool>,
}

impl Links {
    /// A list of `members`, in this order, out of `0..n`.
    pub(crate) fn new(n: usize, members: impl IntoIterator<Item = u32>) -> Self {
        let head = n as u32;
        let mut links =
            Self { next: vec![head; n + 1], before: vec![head; n + 1], member: vec![false; n] };
        let mut last = head;
        for member in members {
            links.link(last, member);
            links.member[member as usize] = true;
            last = member;
        }
        links.link(last, NONE);
        links
    }

    /// The first member.
    pub(crate) fn first(&self) -> Option<u32> {
        self.after(self.member.len() as u32)
    }

    /// The member after `this`.
    pub(crate) fn after(&self, this: u32) -> Option<u32> {
        let next = self.next[this as usize];
        (next != NONE).then_some(next)
    }

    /// Takes `this` out, if it ever was a member.
    pub(crate) fn leave(&mut self, this: u32) {
        if self.member[this as usize] {
            self.link(self.before[this as usize], self.next[this as usize]);
        }
    }

    /// Puts the member that left last back where it was.
    pub(crate) fn return_last(&mut self, this: u32) {
        if self.member[this as usize] {
            self.link(self.before[this as usize], this);
            self.link(this, self.next[this as usize]);
        }
    }

    /// Makes `next` the successor of `before`.
    fn link(&mut self, before: u32, next: u32) {
        self.next[before as usize] = next;
        let next = if next == NONE { self.member.len() } else { next as usize };
        self.before[next] = before;
    }
}
